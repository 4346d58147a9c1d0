//! What the configuration of an image contains.

use super::health::HealthSpec;
use crate::base::digest::Digest;
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// What an image's configuration says about its containers (OCI image specification, "Image
/// Configuration").
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ImageConfig {
    /// The digests of the unpacked layers (`rootfs.diff_ids`); the lowest layer comes first.
    #[n(0)]
    pub layers: Vec<Digest>,
    #[n(1)]
    pub entrypoint: Vec<String>,
    #[n(2)]
    pub command: Vec<String>,
    /// `NAME=value`.
    #[n(3)]
    pub env: Vec<String>,
    /// `user`, `user:group`, or their numbers; empty: root.
    #[n(4)]
    pub user: String,
    #[n(5)]
    pub cwd: String,
    /// Like `SIGTERM`; empty: not given.
    #[n(6)]
    pub stop_signal: String,
    /// Paths that the image declares as volumes.
    #[n(7)]
    pub volumes: Vec<String>,
    #[n(8)]
    pub health: Option<HealthSpec>,
    /// The lowest TCP port of `EXPOSE`. Earlier releases have not kept it.
    #[n(9)]
    pub port: Option<u16>,
}
