//! Bind mounts: the files and folders of a node that containers mount.
//!
//! Some paths, like `/proc`, exist on every node. Others, like `/srv/data`, exist only on certain
//! nodes, and a service that mounts them must run there. This module classifies the paths.

use crate::services::{
    container::{MountSource, contains},
    docker::is_socket,
    service::{Replicas, ServiceSpec},
};

pub use crate::cluster::host::{FolderCopy, FolderSize, HostRecord, PathContent};

/// System paths. Services mount these paths to reach the system, and keep no data in them.
const SYSTEM: [&str; 7] =
    ["/dev", "/proc", "/sys", "/run", "/var/run", "/etc/localtime", "/etc/timezone"];

pub fn is_system(path: &str) -> bool {
    SYSTEM.iter().any(|system| contains(system, path))
}

/// Whether a path may hold data. The system paths do not, except where desktops mount disks.
fn may_hold_data(path: &str) -> bool {
    !is_system(path) || contains("/run/media", path)
}

/// Whether a path is expected to have the same files after a boot.
pub fn survives_reboot(path: &str) -> bool {
    may_hold_data(path) && !contains("/tmp", path) && !contains("/var/tmp", path)
}

/// Paths of which each machine has its own version, including everything below them.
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

/// What a mounted path of a node is used for, which decides where its service may run. The
/// following rules apply to bind mounts in general.
///
/// If the path to mount is missing on the node, it is created as a folder, as in Docker. But if it
/// seems to be meant as a file, the missing path is an error. It counts as a file if the image has
/// a file at the mount's target, or if the image has nothing there and the name has a typical
/// ending.
///
/// These endings are `cfg`, `cnf`, `conf`, `crt`, `env`, `ini`, `json`, `pem`, `properties`,
/// `toml`, `xml`, `yaml` and `yml`. A read-only folder that has no files on any node does not
/// prevent a start.
///
/// Single-task services of one project run on the same node if they mount the same folder or nested
/// folders, even with `:ro`. If the services already have data on different nodes, they stay apart,
/// and the plan says so. Services with different `place.labels` also stay apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathKind {
    /// A path like `/proc` or `/etc/hosts`, which describes the machine itself. Any node will do.
    PerMachine,
    /// A path like `/tmp`: every machine has it, but a task that writes there may leave data.
    Common,
    /// The path leads to a program that runs on the machine.
    Socket,
    /// Any other path. It may hold data that only some nodes have.
    Data,
}

impl PathKind {
    /// Classifies the node's path in a bind mount. A `Data` or `Socket` path restricts the service
    /// to the nodes that have it. `PerMachine` and `Common` paths exist on every node.
    pub fn classify(path: &str) -> PathKind {
        // Paths like /proc and /etc/hosts describe the machine itself, so any node will do.
        if OF_EACH_MACHINE.iter().any(|outer| contains(outer, path)) {
            return PathKind::PerMachine;
        }
        // Every machine has these paths too, but a task that writes to them may leave data there.
        if contains("/dev", path) || ["/", "/tmp", "/var/log", "/etc/ssl/certs"].contains(&path) {
            return PathKind::Common;
        }

        // The remaining system paths are /run and /var/run, where this machine's programs have
        // their sockets. The exception is /run/media, where desktops mount disks with data.
        let is_runtime_path = is_system(path) && !contains("/run/media", path);
        // `is_socket` matches only the names `docker.sock` and `podman.sock`, in any folder.
        let is_docker_socket = is_socket(path);
        if is_docker_socket || is_runtime_path { PathKind::Socket } else { PathKind::Data }
    }
}

impl ServiceSpec {
    /// Returns the node's paths that the service mounts, each with whether the mount is writable.
    pub fn bind_mounts(&self) -> impl Iterator<Item = (&str, bool)> {
        let mounts = self.container.iter().flat_map(|container| &container.mounts);
        mounts.filter_map(|mount| match &mount.source {
            MountSource::Node(path) => Some((path.as_str(), !mount.read_only)),
            _ => None,
        })
    }

    /// Returns the bind mounts outside of system paths like `/proc`, each with whether it is
    /// writable.
    pub fn host_paths(&self) -> impl Iterator<Item = (&str, bool)> {
        self.bind_mounts().filter(|(path, _)| !is_system(path))
    }

    /// Returns the bind mounts that the old and the new task of a global service must not write to
    /// at the same time. An explicit `start-first` allows that. Other services have such folders
    /// among their `stateful_mounts`, or share them on purpose.
    pub fn exclusive_folders(&self) -> impl Iterator<Item = &str> {
        let is_exclusive =
            self.replicas == Replicas::EveryNode && !self.update.insists_on_start_first();
        let written = self.bind_mounts().filter(move |(_, is_written)| is_exclusive && *is_written);
        written.map(|(path, _)| path).filter(|path| may_hold_data(path) && !is_socket(path))
    }

    /// Returns the bind mounts that are expected to have the same files after a boot.
    pub fn lasting_folders(&self) -> impl Iterator<Item = &str> {
        self.bind_mounts().map(|(path, _)| path).filter(|path| survives_reboot(path))
    }

    /// Returns the node's folders whose data the service may have to wait for. A path may be listed
    /// twice.
    pub fn data_folders(&self) -> impl Iterator<Item = &str> {
        self.lasting_folders().chain(self.stateful_mounts().filter(|name| name.starts_with('/')))
    }
}
