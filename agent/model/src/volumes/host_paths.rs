//! The files and folders of a node that containers mount.

use crate::services::{
    container::{MountSource, contains},
    service::ServiceSpec,
};

/// Services mount these to reach the system, and keep no data in them.
const SYSTEM: [&str; 7] =
    ["/dev", "/proc", "/sys", "/run", "/var/run", "/etc/localtime", "/etc/timezone"];

pub fn is_system(path: &str) -> bool {
    SYSTEM.iter().any(|system| contains(system, path))
}

impl ServiceSpec {
    /// The paths on the node that may hold data, each with whether the task can write there.
    pub fn host_paths(&self) -> impl Iterator<Item = (&str, bool)> {
        self.container.iter().flat_map(|container| &container.mounts).filter_map(|mount| {
            match &mount.source {
                MountSource::Node(path) if !is_system(path) => {
                    Some((path.as_str(), !mount.read_only))
                }
                _ => None,
            }
        })
    }
}
