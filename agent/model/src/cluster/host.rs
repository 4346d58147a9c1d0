//! What the cluster records about a node's machine: the paths that containers mount, and the
//! containers of the machine's own Docker.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
};
use minicbor::{Decode, Encode};

/// What the cluster knows of a node's machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct HostRecord {
    /// The machine's host name. Empty: not known yet.
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub paths: BTreeMap<String, PathContent>,
    /// The paths to which Compose replicas have written on this machine.
    #[n(2)]
    pub written: BTreeSet<String>,
    #[n(3)]
    pub sizes: BTreeMap<String, FolderCopy>,
}

impl HostRecord {
    /// Records that the machine has no files at `path`, after a user has abandoned them.
    pub fn forget(&mut self, path: &str) {
        self.paths.insert(path.into(), PathContent::default());
        self.written.remove(path);
        self.sizes.remove(path);
    }
}

/// What a node has at a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PathContent {
    /// The path exists, and is not a folder that has only `PLACEHOLDERS`.
    #[n(0)]
    pub has_files: bool,
    /// The path is on a network share, or the nodes are on one machine.
    #[n(1)]
    pub is_shared: bool,
}

/// The size of a read-only folder on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FolderSize {
    /// The sum of the files' lengths, plus one for each file.
    #[n(0)]
    pub bytes: u64,
    /// Equal for folders that have the same files. In a large folder, the files' times must be the
    /// same too.
    #[n(1)]
    pub digest: u64,
}

/// One node's copy of a folder that services mount read-only. If several nodes have the folder, the
/// leader guesses which copy is the original, and tasks avoid the copies that do not match it. The
/// record is not updated after every measurement, so its size may be outdated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FolderCopy {
    /// `None`: the copy has not been measured yet, or not since `disco volume accept`.
    #[n(0)]
    pub size: Option<FolderSize>,
    /// The size of the original, if this copy has yet to match it.
    #[n(1)]
    pub needed: Option<FolderSize>,
    /// Whether tasks mounted this copy when the folder was last in use on any node. Users edit the
    /// folder where its tasks run, so this helps to find the original.
    #[n(2)]
    pub was_used: bool,
}

impl FolderCopy {
    pub fn is_complete(self) -> bool {
        self.needed.is_none()
    }
}

/// What the cluster knows of a node's Docker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DockerObservation {
    /// The path of Docker's socket. Empty in the report of a node that watches no Docker.
    #[n(0)]
    pub socket: String,
    /// Why Docker gives no list of containers. `containers` is then from the last list.
    #[n(1)]
    pub error: Option<String>,
    /// The containers that services name. A name is missing until the node has looked for it.
    #[n(2)]
    pub containers: BTreeMap<String, ContainerObservation>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ContainerObservation {
    #[n(0)]
    pub presence: ContainerPresence,
    /// The TCP ports that the container exposes.
    #[n(1)]
    pub ports: BTreeSet<u16>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ContainerPresence {
    #[default]
    #[n(0)]
    Absent,
    #[n(1)]
    Stopped,
    #[n(2)]
    WithoutAddress,
    #[n(3)]
    Running,
}
