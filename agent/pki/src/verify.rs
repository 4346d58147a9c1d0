//! Decides which certificates TLS accepts.
//!
//! The cluster's CA must have signed the certificate, and the certificate must name the cluster.
//! Administrator, deploy and read-only certificates must be valid now. An expired node
//! certificate is accepted, because nodes authenticate each other by the keys in the node list, and
//! their clocks may be wrong. TLS also accepts callers without a certificate, because a joining
//! node has none. The gRPC services let such callers do nothing but join.

use super::{
    ExpectedServer, PkiError, ca_cluster, ca_digest,
    check::{ALGORITHMS, check},
    trust::{CurrentCertificate, TlsTrust},
};
use disco_model::io::AllowedCallers;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    ServerConfig, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::verify_tls13_signature,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use std::sync::Arc;
use webpki::KeyUsage;

/// SHA-256 of a CA certificate, from a join token.
pub type CaDigest = [u8; 32];

/// TLS settings for a joining node, which knows only the CA digest in its token. Before the node
/// sends anything, the server must present two certificates: the CA certificate that has this
/// digest, and a manager's certificate signed by this CA.
pub fn joiner_tls(ca: CaDigest) -> Arc<ClientConfig> {
    proto::client_config(None, Arc::new(ByDigest(ca)))
        .expect("this can only fail if a client key is given")
}

/// TLS settings that accept any server. They are only for fetching a statement of the fleet key,
/// which is public and has a signature of its own.
pub fn unverified_tls() -> Arc<ClientConfig> {
    proto::client_config(None, Arc::new(AnyServer))
        .expect("this can only fail if a client key is given")
}

impl TlsTrust {
    /// TLS settings for the listening sockets.
    pub fn server_tls(self: &Arc<TlsTrust>) -> Arc<ServerConfig> {
        proto::server_config(
            Arc::new(CurrentCertificate(Arc::clone(self))),
            Arc::new(Clients(Arc::clone(self))),
        )
    }

    /// TLS settings for connections to a node of the cluster.
    pub fn client_tls(self: &Arc<TlsTrust>, expected: ExpectedServer) -> Arc<ClientConfig> {
        let servers = Servers { trust: Arc::clone(self), expected };
        proto::client_config_with(Arc::new(CurrentCertificate(Arc::clone(self))), Arc::new(servers))
    }
}

/// Converts the reason for a refusal into rustls's error.
fn refused(error: PkiError) -> Error {
    Error::InvalidCertificate(match error {
        PkiError::Expired => CertificateError::Expired,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}

/// Checks the certificates of callers.
#[derive(Debug)]
pub(super) struct Clients(pub Arc<TlsTrust>);

impl ClientCertVerifier for Clients {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let (authorities, cluster) = self.0.authorities_to_check().map_err(refused)?;
        check(end_entity, &authorities, cluster, KeyUsage::client_auth(), now).map_err(refused)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(rustls::PeerIncompatible::Tls12NotOffered))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

/// Checks the certificate of the called server: it must be the expected node of the cluster.
#[derive(Debug)]
pub(super) struct Servers {
    pub trust: Arc<TlsTrust>,
    pub expected: ExpectedServer,
}

impl Servers {
    fn check(&self, certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), PkiError> {
        let (authorities, cluster) = self.trust.authorities_to_check()?;
        let server = check(certificate, &authorities, cluster, KeyUsage::server_auth(), now)?;
        self.expected.check(&server, &self.trust.nodes())
    }
}

/// Checks the server's certificate for a joining node.
#[derive(Debug)]
struct ByDigest(CaDigest);

impl ByDigest {
    /// Verifies a server for a joining node, which knows only the digest of the cluster's CA, from
    /// its join token. Finds that CA in the server's `chain`, and checks that it signed
    /// `certificate` for a manager.
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), PkiError> {
        let ByDigest(expected_digest) = self;
        let ca = chain
            .iter()
            .find(|candidate| ca_digest(candidate) == *expected_digest)
            .ok_or(PkiError::OtherCa)?;

        // Verify the certificate's signature, and read the identity in it.
        let server = check(
            certificate,
            std::slice::from_ref(ca),
            ca_cluster(ca)?,
            KeyUsage::server_auth(),
            now,
        )?;
        // Accept any manager. A joining node has no node list to compare the server with.
        ExpectedServer::Manager(None).check(&server, &AllowedCallers::default())
    }
}

#[derive(Debug)]
struct AnyServer;

macro_rules! server_verifier {
    ($name:ident, |$self:ident, $leaf:ident, $chain:ident, $now:ident| $check:expr) => {
        impl ServerCertVerifier for $name {
            fn verify_server_cert(
                &$self,
                $leaf: &CertificateDer<'_>,
                $chain: &[CertificateDer<'_>],
                _name: &ServerName<'_>,
                _ocsp: &[u8],
                $now: UnixTime,
            ) -> Result<ServerCertVerified, Error> {
                $check.map_err(refused)?;
                Ok(ServerCertVerified::assertion())
            }

            fn verify_tls12_signature(
                &self,
                _: &[u8],
                _: &CertificateDer<'_>,
                _: &DigitallySignedStruct,
            ) -> Result<HandshakeSignatureValid, Error> {
                Err(Error::PeerIncompatible(rustls::PeerIncompatible::Tls12NotOffered))
            }

            fn verify_tls13_signature(
                &self,
                message: &[u8],
                certificate: &CertificateDer<'_>,
                signature: &DigitallySignedStruct,
            ) -> Result<HandshakeSignatureValid, Error> {
                verify_tls13_signature(message, certificate, signature, &ALGORITHMS)
            }

            fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
                ALGORITHMS.supported_schemes()
            }
        }
    };
}

server_verifier!(Servers, |self, leaf, _chain, now| self.check(leaf, now));
server_verifier!(AnyServer, |self, _leaf, _chain, _now| Ok::<(), PkiError>(()));
server_verifier!(ByDigest, |self, leaf, chain, now| self.check(leaf, chain, now));
