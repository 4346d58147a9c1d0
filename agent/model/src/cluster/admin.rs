//! Administrators: people who may control the cluster. They prove their identity with a certificate
//! that the cluster issued.
//!
//! A certificate alone is not enough. Its key must also be in the replicated list of
//! administrators, just as a node's key must be in the list of nodes. As a result, an administrator
//! can be revoked, and a thief who steals the CA's key cannot create an administrator.

use super::permissions::Permissions;
use crate::base::{
    ids::{AdminId, NodeId},
    names::ProjectName,
};
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The replicated list of administrators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Admins {
    /// The administrators, in the order in which they were added: at most `ADMINS_MAX`.
    #[n(0)]
    pub listed: Vec<AdminRecord>,
    /// Revoked keys, and revoked certificates that were never listed: newest last, at most
    /// `ADMINS_REVOKED_KEPT`.
    #[n(1)]
    pub revoked: Vec<AdminId>,
    /// Until this time, certificates that are not in the list are accepted, because the cluster
    /// issued such certificates before it kept a list.
    #[n(2)]
    pub unlisted_until_ms: u64,
}

/// One administrator: a key, and the name that people know it by.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AdminRecord {
    /// Unique in the list.
    #[n(0)]
    pub name: String,
    /// Raw ed25519 key. It stays the same when the certificate is renewed.
    #[n(1)]
    pub key: PublicKey,
    /// The client that asked for the first certificate, as text for display.
    #[n(2)]
    pub issued_by: String,
    #[n(3)]
    pub issued_ms: u64,
    /// When the newest certificate was issued.
    #[n(4)]
    pub renewed_ms: u64,
    /// When the newest certificate expires.
    #[n(5)]
    pub expires_ms: u64,
    /// The CA that signed the newest certificate (`token::ca_mark`).
    #[n(6)]
    pub ca: u64,
    /// What the newest certificate allows (feature level 8). `None`: an earlier release has issued
    /// the certificate. That release did not record a scope, and each of its certificates can gain
    /// full control.
    #[n(7)]
    pub scope: Option<AdminScope>,
}

impl AdminRecord {
    /// Whether this administrator has full control, which includes issuing certificates. A
    /// certificate without a recorded scope counts, because it can gain full control.
    pub fn may_administer(&self) -> bool {
        matches!(self.scope, None | Some(AdminScope::Admin))
    }
}

/// What a certificate allows.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AdminScope {
    #[n(0)]
    Admin,
    #[n(1)]
    Deploy(#[n(0)] ProjectName, #[n(1)] Permissions),
    /// Only reading, for monitoring.
    #[n(2)]
    Read,
}

impl AdminScope {
    /// The feature level from which on certificates have a scope, and modules have permissions.
    pub const FEATURE_LEVEL: u32 = 8;
}

/// A public key: raw ed25519, 32 bytes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct PublicKey(#[cbor(n(0), with = "minicbor::bytes")] pub Vec<u8>);

/// The client that asks for an administrator's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CertificateRequester {
    /// The owner of this node, connected through its control.sock.
    #[n(0)]
    Socket(#[n(0)] NodeId),
    /// An administrator, identified by their key, who asks either for a renewal or on behalf of
    /// another person.
    #[n(1)]
    Admin(#[n(0)] PublicKey),
    /// A manager, identified by its own node certificate.
    #[n(2)]
    Node(#[n(0)] NodeId),
}

/// The part of the list that every node gets. A node needs it to check the certificates of
/// administrators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct AdminAccess {
    #[n(0)]
    pub keys: Vec<PublicKey>,
    #[n(1)]
    pub revoked: Vec<AdminId>,
    /// Certificates that are not in the list are accepted, too.
    #[n(2)]
    pub unlisted: bool,
}

/// Why a certificate from the cluster's own CA does not admit an administrator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotAdmitted {
    Revoked,
    /// The certificate is not in this node's copy of the list. The certificate may still be valid,
    /// if it was issued after the copy was last updated.
    Unlisted,
}

impl AdminAccess {
    /// Decides whether a certificate from the cluster's CA grants access as an administrator. `key`
    /// is its public key, and `ids` holds the id of that key and the id written in the certificate.
    ///
    /// A listed key is always admitted. An unlisted key is admitted only if it is not revoked, and
    /// the cluster still accepts the certificates that it issued before it had a list.
    ///
    /// # Errors
    /// The certificate does not admit an administrator.
    pub fn admit(&self, key: &[u8], ids: [AdminId; 2]) -> Result<(), NotAdmitted> {
        if self.keys.iter().any(|listed_key| listed_key.0 == key) {
            return Ok(());
        }
        if ids.iter().any(|id| self.revoked.contains(id)) {
            return Err(NotAdmitted::Revoked);
        }
        if self.unlisted { Ok(()) } else { Err(NotAdmitted::Unlisted) }
    }
}

impl Admins {
    pub fn find(&self, key: &PublicKey) -> Option<&AdminRecord> {
        self.listed.iter().find(|admin| admin.key == *key)
    }
}
