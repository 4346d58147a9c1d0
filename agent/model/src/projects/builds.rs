//! Builds on nodes. A build is a task like that of `disco run`, in which a manager runs the builder
//! image's program `disco-build`.

use super::project::ProjectName;
use crate::{base::units, cluster::memory::MachineMemory, services::service::one_off_name};
use alloc::{collections::BTreeMap, format, string::String, vec::Vec};
use core::fmt;
use minicbor::{Decode, Encode};

pub use crate::services::{image::Architectures, runner::CacheCleanup};

/// The full name of the builder image that `disco` pushes.
pub const BUILDER: &str = "disco-builder:latest";
/// The path at which a build finds its node's cache.
pub const CACHE: &str = "/cache";
/// What [`super::permissions::Permission::Builds`] is needed for.
pub const BUILD_RISK: &str =
    "without a user namespace, a Dockerfile can take control of the node that builds it";
/// The minimum memory of a build without a limit. With less, the builder could not even report that
/// it has too little.
const BUILDER_BYTES: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum CacheCleanupResult {
    /// There is nothing to delete.
    #[n(0)]
    Done,
    /// One part of the cache was deleted, or is being deleted. More may follow.
    #[n(1)]
    Progress,
    /// A running build uses everything that could be deleted.
    #[n(2)]
    InUse,
}

/// The options of `cluster.builds()`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BuildOptions {
    /// The full name of a pushed image.
    #[n(0)]
    pub image: String,
    #[n(1)]
    pub labels: BTreeMap<String, String>,
    /// `None`: see [`free_memory`].
    #[n(2)]
    pub memory: Option<u64>,
    #[n(3)]
    pub deadline_ms: u64,
    #[n(4)]
    pub cache_bytes: u64,
    /// Whether a build runs in a user namespace, so that its root is an ordinary user of the node
    /// (feature level 11). `None`: it does where the kernel allows it, unless the cluster is older
    /// than this option.
    #[n(5)]
    pub user_namespace: Option<bool>,
}

impl BuildOptions {
    /// Returns the lowest feature level that can carry these options.
    pub fn feature_level(&self) -> u32 {
        if self.user_namespace.is_some() { 11 } else { 8 }
    }
}

impl Default for BuildOptions {
    fn default() -> BuildOptions {
        BuildOptions {
            image: BUILDER.into(),
            labels: BTreeMap::new(),
            memory: None,
            deadline_ms: 30 * 60_000,
            cache_bytes: 5 << 30,
            user_namespace: None,
        }
    }
}

impl fmt::Display for BuildOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory = self.memory.map_or("what is free".into(), units::size);
        let deadline = units::duration(self.deadline_ms);
        let cache = units::size(self.cache_bytes);
        write!(f, "memory {memory}, deadline {deadline}, cache {cache}, image {}", self.image)?;
        if let Some(is_on) = self.user_namespace {
            write!(f, ", user_namespace {is_on}")?;
        }
        self.labels.iter().try_for_each(|(key, value)| write!(f, ", on {key}={value}"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BuildOrder {
    #[n(0)]
    pub project: ProjectName,
    #[n(1)]
    pub architecture: String,
    /// The names of secrets of the project. The build finds each secret at its [`secret_path`].
    #[n(2)]
    pub secrets: Vec<String>,
    /// The options for this build. `None`: the deployed options. An administrator sends the options
    /// along, because an apply builds before its declaration takes effect.
    #[n(3)]
    pub options: Option<BuildOptions>,
}

/// What a plan says about builds on nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PlannedBuilds {
    /// The options after the change. `None`: the first project does not call `cluster.builds()`.
    #[n(0)]
    pub options: Option<BuildOptions>,
    /// For each image of `Declaration::local_images`: the architectures of the nodes that may run
    /// the image.
    #[n(1)]
    pub needed_architectures: BTreeMap<String, Architectures>,
    #[n(2)]
    pub node_architectures: Architectures,
    /// The architectures for which the cluster has [`BUILDER`].
    #[n(3)]
    pub builder_architectures: Architectures,
    /// Whether the client may build on nodes.
    #[n(4)]
    pub may_build: bool,
    /// Whether the client may push [`BUILDER`].
    #[n(5)]
    pub is_admin: bool,
    /// A declared service runs in [`BUILDER`].
    #[n(6)]
    pub runs_builder: bool,
    /// Whether a build gets a user namespace, if its node can create one. `None`: the leader runs
    /// release 0.4.0.
    #[n(7)]
    pub is_isolated: Option<bool>,
}

/// Returns the bytes of memory and of swap for a build that has no memory limit: what is free on
/// the machine when the build starts. If the node's setting `memory` (`share`) is set, it caps the
/// memory, and the build gets no swap.
pub fn free_memory(machine: MachineMemory, share: Option<u64>) -> (u64, u64) {
    let memory = machine.usable_bytes().max(BUILDER_BYTES);
    share.map_or((memory, machine.swap_free), |share| (memory.min(share), 0))
}

/// Returns the name of a build's service. `index` is the index of the log entry that has started
/// the build.
pub fn service_name(project: &ProjectName, index: u64) -> String {
    one_off_name(&project.full_name("build"), index)
}

/// Returns the path at which a build finds a secret. `number` is the secret's index in
/// `BuildOrder::secrets`.
pub fn secret_path(number: usize) -> String {
    format!("/secrets/{number}")
}

/// Encodes a small file for the input stream of `disco-build`, in which such files precede the
/// sources: a line with the name and the length, followed by the content.
pub fn given_file(name: &str, content: &[u8]) -> Vec<u8> {
    [format!("{name} {}\n", content.len()).as_bytes(), content].concat()
}
