//! The cluster's certificate authority (CA). The first node or `disco init --image` creates it.
//! Every Raft member, voting or not, holds the CA's private key in its keyring (the file with the
//! cluster's secret keys).
//!
//! A node's certificate is deterministic. It depends only on the CA, the node, the node's key and
//! the time stamp of the log entry that admitted the node. This works because ed25519 signatures
//! have no randomness (RFC 8032, 5.1.6), and because the serial number and the validity period are
//! computed from these inputs. So if the reply to a join request is lost, any other manager can
//! issue exactly the same certificate again.

use super::{PkiError, ca_digest, identity::Subject};
use disco_model::{
    base::{
        ids::{ClusterId, NodeId},
        limits::{ADMIN_CERTIFICATE_TTL_MS, CERTIFICATE_BACKDATE_MS, CERTIFICATE_TTL_MS},
    },
    projects::{permissions::Permissions, project::ProjectName},
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData,
    SanType, SerialNumber, SignatureAlgorithm, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use std::time::Duration;

/// The CA of one cluster, with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: Vec<u8>,
    cluster: ClusterId,
}

impl Authority {
    /// Creates the CA of a new cluster. Its certificate is valid from a day before `now_ms` and
    /// never expires (RFC 5280, 4.1.2.5: 99991231235959Z).
    pub fn create(cluster: ClusterId, now_ms: u64) -> Authority {
        let key = KeyPair::generate_for(&PKCS_ED25519)
            .expect("the kernel has random bytes once it has booted");

        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(ca_name(cluster));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        params.not_before =
            date_time_ymd(1970, 1, 1) + seconds(now_ms.saturating_sub(CERTIFICATE_BACKDATE_MS));
        params.not_after = date_time_ymd(9999, 12, 31) + Duration::from_secs(24 * 3600 - 1);

        let issuer =
            CertifiedIssuer::self_signed(params, key).expect("rcgen accepts these names and times");
        let certificate = issuer.der().to_vec();
        Authority::open(issuer.key().serialized_der(), &certificate)
            .expect("the key and certificate were just created")
    }

    /// Opens a CA from its private key (as stored in a keyring) and its certificate.
    ///
    /// # Errors
    /// The key or the certificate is damaged, or they are not a pair.
    pub fn open(key: &[u8], certificate: &[u8]) -> Result<Authority, PkiError> {
        let key =
            KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(key), &PKCS_ED25519)
                .map_err(|error| PkiError::Damaged { what: "CA key", why: error.to_string() })?;
        let cluster = ca_cluster(certificate)?;
        if super::identity::raw_public_key(certificate, "CA certificate")? != key.public_key_raw() {
            return Err(PkiError::KeyDiffers("CA key"));
        }

        let issuer =
            Issuer::from_ca_cert_der(&CertificateDer::from(certificate), key).map_err(|error| {
                PkiError::Damaged { what: "CA certificate", why: error.to_string() }
            })?;
        Ok(Authority { issuer, certificate: certificate.to_vec(), cluster })
    }

    /// Returns the CA's private key as PKCS#8 DER, for the keyring.
    pub fn key(&self) -> Vec<u8> {
        self.issuer.key().serialize_der()
    }

    /// The CA's own certificate, DER.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// The cluster of this CA.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Signs a node's certificate (DER) for its raw ed25519 key. Its lifetime counts from
    /// `stamp_ms`, in milliseconds since 1970. The same arguments give the same bytes.
    ///
    /// # Errors
    /// The key is not 32 bytes long.
    pub fn sign_node(
        &self,
        node: NodeId,
        public_key: &[u8],
        stamp_ms: u64,
    ) -> Result<Vec<u8>, PkiError> {
        let serial = [&node.0.to_be_bytes()[..], &stamp_ms.to_be_bytes()[..]].concat();
        self.sign(
            Subject::Node(node),
            &[proto::SERVER_NAME],
            public_key,
            &serial,
            stamp_ms,
            CERTIFICATE_TTL_MS,
        )
    }

    /// Signs the certificate (DER) that a manager's server presents. The certificate has the
    /// additional DNS name `proto::MANAGER_NAME`, which clients take as proof that the owner holds
    /// this CA's key. So a manager must sign such a certificate only for itself.
    ///
    /// # Errors
    /// The key is not 32 bytes long.
    pub fn sign_manager(
        &self,
        node: NodeId,
        public_key: &[u8],
        now_ms: u64,
    ) -> Result<Vec<u8>, PkiError> {
        let serial = [b"manager", &node.0.to_be_bytes()[..], &now_ms.to_be_bytes()[..]].concat();
        let names = [proto::SERVER_NAME, proto::MANAGER_NAME];
        self.sign(Subject::Node(node), &names, public_key, &serial, now_ms, CERTIFICATE_TTL_MS)
    }

    /// Signs an administrator's certificate (DER), which is named after its key and valid for a
    /// year. The same arguments give the same bytes.
    ///
    /// # Errors
    /// The key is not 32 bytes long.
    pub fn sign_admin(&self, public_key: &[u8], stamp_ms: u64) -> Result<Vec<u8>, PkiError> {
        let id = super::admin_id(public_key);
        let serial = [&id.0.to_be_bytes()[..], &stamp_ms.to_be_bytes()[..]].concat();
        self.sign(
            Subject::Admin(id.to_string()),
            &[proto::SERVER_NAME],
            public_key,
            &serial,
            stamp_ms,
            ADMIN_CERTIFICATE_TTL_MS,
        )
    }

    /// Signs a certificate (DER) that allows its owner to apply one project and nothing else. It is
    /// valid for a year.
    ///
    /// # Errors
    /// The key is not 32 bytes long.
    pub fn sign_deploy(
        &self,
        public_key: &[u8],
        project: &ProjectName,
        permissions: Option<Permissions>,
        stamp_ms: u64,
    ) -> Result<Vec<u8>, PkiError> {
        let id = super::admin_id(public_key);
        let serial =
            [&id.0.to_be_bytes()[..], &stamp_ms.to_be_bytes()[..], project.name().as_bytes()]
                .concat();
        let subject = Subject::Deploy(id.to_string(), project.clone(), permissions);
        self.sign(
            subject,
            &[proto::SERVER_NAME],
            public_key,
            &serial,
            stamp_ms,
            ADMIN_CERTIFICATE_TTL_MS,
        )
    }

    /// Signs a read-only certificate (DER) for monitoring. It is valid for a year.
    ///
    /// # Errors
    /// The key is not 32 bytes long.
    pub(crate) fn sign_reader(
        &self,
        public_key: &[u8],
        stamp_ms: u64,
    ) -> Result<Vec<u8>, PkiError> {
        let id = super::admin_id(public_key);
        let serial = [b"read", &id.0.to_be_bytes()[..], &stamp_ms.to_be_bytes()[..]].concat();
        self.sign(
            Subject::Read(id.to_string()),
            &[proto::SERVER_NAME],
            public_key,
            &serial,
            stamp_ms,
            ADMIN_CERTIFICATE_TTL_MS,
        )
    }

    /// Signs a certificate (DER) for `subject` that expires `ttl_ms` after `from_ms`. It is valid
    /// from a day before `from_ms`, so that a machine whose clock is behind accepts it. Its serial
    /// number is derived from `serial`.
    fn sign(
        &self,
        subject: Subject,
        dns_names: &[&str],
        public_key: &[u8],
        serial: &[u8],
        from_ms: u64,
        ttl_ms: u64,
    ) -> Result<Vec<u8>, PkiError> {
        let key = RawKey(public_key.try_into().map_err(|_| PkiError::OtherKeyKind("public key"))?);

        // Name the owner.
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(subject.to_string());
        if let Some(unit) = subject.unit() {
            params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
        }
        let uri = subject.uri(self.cluster).try_into().expect("a URI of ours is ASCII");
        let dns = dns_names
            .iter()
            .map(|name| SanType::DnsName((*name).try_into().expect("our DNS names are ASCII")));
        params.subject_alt_names = std::iter::once(SanType::URI(uri)).chain(dns).collect();

        // Set the usage and the validity period.
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.serial_number = Some(serial_number(serial));
        params.not_before =
            date_time_ymd(1970, 1, 1) + seconds(from_ms.saturating_sub(CERTIFICATE_BACKDATE_MS));
        params.not_after = date_time_ymd(1970, 1, 1) + seconds(from_ms.saturating_add(ttl_ms));
        params.use_authority_key_identifier_extension = true;

        let certificate = params.signed_by(&key, &self.issuer).map_err(|error| {
            PkiError::Damaged { what: "certificate to sign", why: error.to_string() }
        })?;
        Ok(certificate.der().to_vec())
    }
}

/// The cluster that a CA certificate (DER) names.
///
/// # Errors
/// The certificate is damaged, or is not a disco cluster's CA.
pub(crate) fn ca_cluster(certificate: &[u8]) -> Result<ClusterId, PkiError> {
    let damaged =
        |reason: &str| PkiError::Damaged { what: "CA certificate", why: reason.to_owned() };
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|error| damaged(&error.to_string()))?;

    let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    let id = name
        .and_then(|name| name.strip_prefix("disco "))
        .ok_or_else(|| damaged("it contains no cluster id"))?;
    id.parse().map_err(|_| damaged("it contains no cluster id"))
}

fn ca_name(cluster: ClusterId) -> String {
    format!("disco {cluster}")
}

fn common_name(name: String) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

/// Derives a serial number from `seed`. It is the first 16 bytes of the seed's digest, with the
/// first bit cleared and the second set. So the number is positive and always has the same length
/// (RFC 5280, 4.1.2.2).
fn serial_number(seed: &[u8]) -> SerialNumber {
    let mut bytes = ca_digest(seed)[..16].to_vec();
    bytes[0] = bytes[0] & 0x3f | 0x40;
    SerialNumber::from(bytes)
}

/// The time since 1970-01-01. Certificates store whole seconds. Times after the year 9000 are
/// clamped to that year.
fn seconds(ms: u64) -> Duration {
    const YEAR_9000_SECS: u64 = 221_845_392_000;
    Duration::from_secs((ms / 1000).min(YEAR_9000_SECS))
}

/// A raw ed25519 public key, in a form that rcgen can put into a certificate.
struct RawKey([u8; 32]);

impl PublicKeyData for RawKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}
