//! The TLS settings: version 1.3 only, no resumption. Both sides present a certificate,
//! except for a joining node, which has none yet.
//!
//! Resumption would keep tickets and session caches in memory, and would let a revoked node return
//! without showing its certificate. Users of this crate pass in the verifiers that decide who may
//! connect.

use std::sync::Arc;

use rustls::{
    ClientConfig, ConnectionCommon, ServerConfig,
    client::{ResolvesClientCert, Resumption, danger::ServerCertVerifier},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer},
    server::{NoServerSessionStorage, ResolvesServerCert, danger::ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
    version::TLS13,
};

/// The DNS name in every node's certificate. A URI name in the same certificate identifies the
/// individual node.
pub const SERVER_NAME: &str = "node.disco";
/// A second DNS name, which appears only in the server certificates of managers.
pub const MANAGER_NAME: &str = "manager.disco";

/// The label used to derive a [`Session`], a value that only the two ends of a connection know (RFC
/// 8446, 7.5).
const SESSION_LABEL: &[u8] = b"EXPORTER-disco-join";

/// A value that identifies one TLS connection, and that only its two ends know. A signature over
/// this value is not valid on any other connection.
pub type Session = [u8; 32];

/// Derives the [`Session`] value of a connection whose handshake is complete.
pub(crate) fn session_of<Data>(connection: &ConnectionCommon<Data>) -> Session {
    connection
        .export_keying_material([0; 32], SESSION_LABEL, None)
        .expect("the handshake is complete, and TLS allows 32 bytes")
}

/// Returns the cryptography provider for all TLS connections, including connections with other
/// settings than this module's.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but AWS-LC is much C code")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Server settings. `cert` provides the certificate for each handshake, and `clients` checks the
/// callers.
pub fn server_config(
    cert: Arc<dyn ResolvesServerCert>,
    clients: Arc<dyn ClientCertVerifier>,
) -> Arc<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .expect("ring's provider has TLS 1.3 suites")
        .with_client_cert_verifier(clients)
        .with_cert_resolver(cert);
    config.alpn_protocols =
        [crate::transfer::PROTOCOL, crate::standby::PROTOCOL, b"h2"].map(<[u8]>::to_vec).into();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Client settings. `identity` is the certificate to show; a joining node has none. `servers`
/// checks the server's certificate.
///
/// # Errors
/// The `ring` crate cannot sign with this kind of key, or the key does not belong to the
/// certificate.
pub fn client_config(
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    servers: Arc<dyn ServerCertVerifier>,
) -> Result<Arc<ClientConfig>, rustls::Error> {
    let Some((chain, key)) = identity else {
        return Ok(client_config_with(Arc::new(NoIdentity), servers));
    };
    let certified = CertifiedKey::from_der(chain, key, &crypto_provider())?;
    Ok(client_config_with(Arc::new(SingleCertAndKey::from(certified)), servers))
}

/// Like [`client_config`], but looks up the certificate for each handshake, so that a renewed
/// certificate needs no new settings.
pub fn client_config_with(
    identity: Arc<dyn ResolvesClientCert>,
    servers: Arc<dyn ServerCertVerifier>,
) -> Arc<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .expect("ring's provider has TLS 1.3 suites")
        .dangerous()
        .with_custom_certificate_verifier(servers)
        .with_client_cert_resolver(identity);
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

#[derive(Debug)]
struct NoIdentity;

impl ResolvesClientCert for NoIdentity {
    fn resolve(
        &self,
        _hints: &[&[u8]],
        _schemes: &[rustls::SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}
