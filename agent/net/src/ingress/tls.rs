//! The settings of TLS, for visitors and for tasks.

use super::table::LiveTable;
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, ServerConfig, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::ring::Ticketer,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::NoServerSessionStorage,
    version::{TLS12, TLS13},
};
use std::{io, sync::Arc};

/// Returns the TLS server settings for visitors. TLS 1.2 is allowed for older browsers and
/// programs.
///
/// # Errors
/// The system's random number generator has failed.
pub(super) fn for_visitors(certificates: Arc<LiveTable>) -> io::Result<Arc<ServerConfig>> {
    let mut config = ServerConfig::builder_with_provider(proto::crypto_provider())
        .with_protocol_versions(&[&TLS12, &TLS13])
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_cert_resolver(certificates);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];

    // Sessions are resumed with tickets, which the visitors store. So this process needs no memory
    // for a session cache.
    config.ticketer = Ticketer::new().map_err(io::Error::other)?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 1;
    Ok(Arc::new(config))
}

/// Returns the TLS client settings for connections to tasks. `protocol` is the ALPN name.
///
/// # Errors
/// ring lacks a version of TLS.
pub(super) fn for_tasks(protocol: &[u8]) -> Result<Arc<ClientConfig>, Error> {
    let config = ClientConfig::builder_with_provider(proto::crypto_provider())
        .with_protocol_versions(&[&TLS12, &TLS13])?;
    let mut config = config
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    (config.alpn_protocols, config.resumption) = (vec![protocol.to_vec()], Resumption::disabled());
    Ok(Arc::new(config))
}

/// Accepts any certificate. Tasks sign their own certificates, often in forms that webpki cannot
/// read. `discod links` already guarantees that the connection leads to the right task.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer,
        _: &[CertificateDer],
        _: &ServerName,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        proto::crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}
