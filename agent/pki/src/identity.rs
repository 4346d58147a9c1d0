//! The content of a certificate: its owner (the type `Subject`), the cluster, the key and the
//! validity period. Reading a certificate does not prove that it is genuine; `check.rs` does that.
//!
//! The owner is a URI among the alternative names: `disco://<cluster id>/`, followed by `node/<node
//! id>`, `admin/<hex>`, `read/<hex>` or `deploy/<hex>/<project>`.

use super::PkiError;
use disco_model::{
    base::ids::{ClusterId, NodeId},
    projects::{permissions::Permissions, project::ProjectName},
};
use std::fmt;
use x509_parser::{extensions::GeneralName, prelude::X509Certificate};

/// The prefix of the organizational unit that holds a deploy certificate's permissions.
const ALLOW: &str = "allow:";

/// The owner of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A node.
    Node(NodeId),
    /// An administrator. The text is the id in the certificate.
    Admin(String),
    /// The owner of a deploy certificate, who may apply this project and do nothing else. The text
    /// is the id in the certificate. Older releases do not know this form of name and refuse the
    /// certificate.
    Deploy(String, ProjectName, Option<Permissions>),
    /// The owner of a certificate for monitoring. The text is the id in the certificate.
    Read(String),
}

impl Subject {
    pub(super) fn uri(&self, cluster: ClusterId) -> String {
        match self {
            Subject::Node(node) => format!("disco://{cluster}/node/{node}"),
            Subject::Admin(name) => format!("disco://{cluster}/admin/{name}"),
            Subject::Deploy(name, project, _) => {
                format!("disco://{cluster}/deploy/{name}/{}", project.name())
            }
            Subject::Read(name) => format!("disco://{cluster}/read/{name}"),
        }
    }

    /// Returns the organizational unit that holds a deploy certificate's permissions.
    pub(super) fn unit(&self) -> Option<String> {
        if let Subject::Deploy(_, _, Some(permissions)) = self {
            Some(format!("{ALLOW}{permissions}"))
        } else {
            None
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Node(node) => write!(f, "node {node}"),
            Subject::Admin(name) => write!(f, "admin {name}"),
            Subject::Deploy(name, ..) => write!(f, "deploy {name}"),
            Subject::Read(name) => write!(f, "read {name}"),
        }
    }
}

/// The content of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster for which it was issued.
    pub cluster: ClusterId,
    /// The owner.
    pub subject: Subject,
    /// Raw ed25519 key, 32 bytes.
    pub public_key: Vec<u8>,
    /// Whether it is a manager's server certificate. It then contains `proto::MANAGER_NAME`, which
    /// proves that the owner has the CA's key.
    pub manager: bool,
    /// Milliseconds since 1970.
    pub not_before_ms: u64,
    /// Milliseconds since 1970.
    pub not_after_ms: u64,
}

impl Identity {
    /// Reads a certificate (DER).
    ///
    /// # Errors
    /// The certificate is damaged, its key is not ed25519, or it does not name a valid owner.
    pub fn read(certificate: &[u8]) -> Result<Identity, PkiError> {
        let parsed = parse(certificate, "certificate")?;
        let (cluster, subject) = cluster_and_subject(&parsed).ok_or(PkiError::NoSubject)?;
        let validity = parsed.validity();
        Ok(Identity {
            cluster,
            public_key: key_of(&parsed, "certificate")?,
            manager: matches!(subject, Subject::Node(_)) && names_a_manager(&parsed),
            not_before_ms: ms(validity.not_before.timestamp()),
            not_after_ms: ms(validity.not_after.timestamp()),
            subject,
        })
    }

    /// Whether the certificate should be renewed, which is the case after two thirds of its
    /// validity period.
    pub fn is_due(&self, now_ms: u64) -> bool {
        let life = self.not_after_ms.saturating_sub(self.not_before_ms);
        now_ms > self.not_before_ms.saturating_add(life / 3 * 2)
    }

    pub(super) fn is_valid_at(&self, now_ms: u64) -> bool {
        (self.not_before_ms..=self.not_after_ms).contains(&now_ms)
    }
}

/// The raw ed25519 key of any certificate.
pub(super) fn raw_public_key(certificate: &[u8], what: &'static str) -> Result<Vec<u8>, PkiError> {
    key_of(&parse(certificate, what)?, what)
}

/// Parses a DER certificate, and refuses trailing bytes. `what` names it in the error.
fn parse<'a>(certificate: &'a [u8], what: &'static str) -> Result<X509Certificate<'a>, PkiError> {
    let damaged = |reason: String| PkiError::Damaged { what, why: reason };
    let (rest, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|error| damaged(error.to_string()))?;
    if !rest.is_empty() {
        return Err(damaged(format!("it has {} extra bytes at the end", rest.len())));
    }
    Ok(parsed)
}

fn key_of(parsed: &X509Certificate<'_>, what: &'static str) -> Result<Vec<u8>, PkiError> {
    let info = parsed.public_key();
    let key = &info.subject_public_key.data;
    // RFC 8410, 3: id-Ed25519.
    if info.algorithm.algorithm.to_id_string() != "1.3.101.112" || key.len() != 32 {
        return Err(PkiError::OtherKeyKind(what));
    }
    Ok(key.to_vec())
}

/// Reads the cluster and the owner from the certificate's URI. Returns `None` if there are several
/// URIs, which would be ambiguous.
fn cluster_and_subject(parsed: &X509Certificate<'_>) -> Option<(ClusterId, Subject)> {
    let names = parsed.subject_alternative_name().ok()??;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    let uri = uris.next()?;
    if uris.next().is_some() {
        return None;
    }

    let mut parts = uri.strip_prefix("disco://")?.split('/');
    let cluster = parts.next()?.parse().ok()?;
    let subject = match (parts.next()?, parts.next()?) {
        ("node", node) => Subject::Node(node.parse().ok()?),
        ("admin", name) if is_id(name) => Subject::Admin(name.to_owned()),
        // The permissions, like `allow:run,node`, are in the certificate's organizational unit.
        // They are not in the URI, so that older clients can still use the certificate.
        ("deploy", name) if is_id(name) => Subject::Deploy(
            name.to_owned(),
            ProjectName::parse(parts.next()?)?,
            permissions(parsed),
        ),
        ("read", name) if is_id(name) => Subject::Read(name.to_owned()),
        _ => return None,
    };
    parts.next().is_none().then_some((cluster, subject))
}

/// Reads a deploy certificate's permissions from its organizational unit, if it has one.
/// Permissions that only a later release knows are ignored.
fn permissions(parsed: &X509Certificate<'_>) -> Option<Permissions> {
    let unit = parsed.subject().iter_organizational_unit().next()?;
    let words =
        unit.as_str().ok().and_then(|unit| unit.strip_prefix(ALLOW)).unwrap_or_default().split(',');
    let recognized: Vec<&str> = words.filter(|word| Permissions::parse(word).is_some()).collect();
    Some(Permissions::parse(&recognized.join(",")).unwrap_or_default())
}

/// Returns whether `name` has the form of an administrator's id: 16 hex digits.
fn is_id(name: &str) -> bool {
    name.len() == 16 && name.bytes().all(|b| b.is_ascii_hexdigit())
}

/// Returns whether the certificate has the extra DNS name that marks a manager's server.
fn names_a_manager(parsed: &X509Certificate<'_>) -> bool {
    let names = parsed.subject_alternative_name().ok().flatten();
    let is_manager_name =
        |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(proto::MANAGER_NAME));
    names.is_some_and(|names| names.value.general_names.iter().any(is_manager_name))
}

fn ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}
