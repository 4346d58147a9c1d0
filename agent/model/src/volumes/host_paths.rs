//! The files and folders of a node that containers mount.

use crate::services::{
    container::{MountSource, contains},
    docker::is_socket,
    service::ServiceSpec,
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
};
use minicbor::{Decode, Encode};

/// Services mount these to reach the system, and keep no data in them.
const SYSTEM: [&str; 7] =
    ["/dev", "/proc", "/sys", "/run", "/var/run", "/etc/localtime", "/etc/timezone"];

pub fn is_system(path: &str) -> bool {
    SYSTEM.iter().any(|system| contains(system, path))
}

/// Each machine has these of its own, with all that is below them.
const OF_EACH_MACHINE: [&str; 14] = [
    "/proc",
    "/sys",
    "/etc/localtime",
    "/etc/timezone",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/resolv.conf",
    "/etc/passwd",
    "/etc/group",
    "/lib/modules",
    "/usr/share/zoneinfo",
    "/run/udev",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathKind {
    OfEachMachine,
    /// Each machine has it too, but a task that writes there may leave data.
    Common,
    /// It leads to a program of the machine.
    Socket,
    Data,
}

impl PathKind {
    pub fn of(path: &str) -> PathKind {
        if OF_EACH_MACHINE.iter().any(|outer| contains(outer, path)) {
            PathKind::OfEachMachine
        } else if contains("/dev", path)
            || ["/", "/tmp", "/var/log", "/etc/ssl/certs"].contains(&path)
        {
            PathKind::Common
        } else if is_socket(path) || is_system(path) && !contains("/run/media", path) {
            PathKind::Socket
        } else {
            PathKind::Data
        }
    }
}

/// What a node has at a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PathContent {
    /// It exists, and is no folder with only `PLACEHOLDERS`.
    #[n(0)]
    pub has_files: bool,
    /// It is on a network share, or the nodes are on one machine.
    #[n(1)]
    pub is_shared: bool,
}

/// How much a node has of a read-only folder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FolderSize {
    /// The lengths of its files, and one for each.
    #[n(0)]
    pub bytes: u64,
    /// Equal for folders that have the same files, and in a large folder the same times.
    #[n(1)]
    pub digest: u64,
}

/// A read-only folder of one node, as of the last new verdict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FolderCopy {
    /// `None`: it has not been listed since it was accepted.
    #[n(0)]
    pub size: Option<FolderSize>,
    /// The original, if this copy has yet to match it.
    #[n(1)]
    pub needed: Option<FolderSize>,
    /// It was mounted when tasks were last seen with the folder.
    #[n(2)]
    pub was_used: bool,
}

impl FolderCopy {
    pub fn is_whole(self) -> bool {
        self.needed.is_none()
    }
}

/// What the cluster knows of a node's machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct HostRecord {
    /// Its host name. Empty: not known yet.
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub paths: BTreeMap<String, PathContent>,
    /// The paths to which Compose replicas have written here.
    #[n(2)]
    pub written: BTreeSet<String>,
    #[n(3)]
    pub sizes: BTreeMap<String, FolderCopy>,
}

impl HostRecord {
    pub fn forget(&mut self, path: &str) {
        self.paths.insert(path.into(), PathContent::default());
        self.written.remove(path);
        self.sizes.remove(path);
    }
}

impl ServiceSpec {
    /// The mounted paths of the node, each with whether the task can write there.
    pub fn bind_mounts(&self) -> impl Iterator<Item = (&str, bool)> {
        let mounts = self.container.iter().flat_map(|container| &container.mounts);
        mounts.filter_map(|mount| match &mount.source {
            MountSource::Node(path) => Some((path.as_str(), !mount.read_only)),
            _ => None,
        })
    }

    /// The bind mounts that may hold data.
    pub fn host_paths(&self) -> impl Iterator<Item = (&str, bool)> {
        self.bind_mounts().filter(|(path, _)| !is_system(path))
    }
}
