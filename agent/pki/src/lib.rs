//! Certificates, and which callers and servers this process accepts.
//!
//! Each cluster has its own certificate authority (CA); every join token contains the digest of the
//! CA's certificate. Each node has an ed25519 key. Its certificate names the node and the cluster.
//! Nodes accept each other based on the replicated node list, and ignore the certificates' validity
//! periods. So a node with an expired certificate still works, and a removed node is refused even
//! if its certificate is still valid.
//!
//! The module `trust` holds the certificates that TLS presents and accepts, and can change them
//! while the sockets stay open. `server_identity` defines which server may answer each connection.
//! `access` turns a caller into a `Principal`. The other modules are building blocks: the CA,
//! certificate requests, reading and checking certificates, files, tokens.

#![warn(unreachable_pub)]

mod access;
pub mod age;
mod ca;
mod check;
mod csr;
mod error;
mod files;
mod fleet;
#[cfg(test)]
mod handshakes;
mod identity;
pub mod pem;
mod server_identity;
mod token;
mod trust;
mod verify;

pub use access::{AdmittedCaller, CallerVerifier, Refusal};
pub use ca::Authority;
pub(crate) use ca::ca_cluster;
pub use csr::{check_csr, new_csr, new_key, public_key};
pub use error::PkiError;
pub use files::{FilesError, ImageFiles, KeyFiles};
pub use fleet::{FleetKey, accept_statement, vet_authorities};
pub use identity::{Identity, Subject};
pub use server_identity::{ExpectedServer, KnownManagers};
pub use token::{BadToken, FetchToken, JoinToken, SignaturePurpose, TokenProof};
pub use trust::TlsTrust;
pub use verify::{CaDigest, joiner_tls, unverified_tls};

use disco_model::base::ids::{AdminId, NodeId};
use disco_os::wall_clock::wall_ms;
use ring::{
    digest::{SHA256, digest},
    rand::{SecureRandom, SystemRandom},
};

/// SHA-256 of a CA's certificate (DER), as in a join token.
pub fn ca_digest(ca: &[u8]) -> [u8; 32] {
    sha256(ca)
}

pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The id of the node that holds this key. It is derived from the key, so a node that joins again
/// with the same key gets the same id.
pub fn node_of(public_key: &[u8]) -> NodeId {
    let digest = ca_digest(public_key);
    NodeId(u64::from_be_bytes(digest[..8].try_into().expect("8 bytes were taken")))
}

/// The id of an administrator's key. Certificates and revocations use it.
pub fn admin_id(public_key: &[u8]) -> AdminId {
    AdminId(node_of(public_key).0)
}

/// Random bytes from the kernel.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel has random bytes once it has booted");
    bytes
}

/// A uniformly distributed random number from 0 to 1, for delays that an attacker must not be able
/// to predict.
pub fn random_fraction() -> f32 {
    f32::from(u16::from_be_bytes(random_bytes())) / f32::from(u16::MAX)
}
