//! Containers that a node's Docker runs. The node lists them and links to them, but never starts
//! or stops one.

use crate::base::ids::TaskNumber;
use alloc::string::String;
use core::fmt;
use minicbor::{Decode, Encode};

pub use crate::cluster::host::{ContainerObservation, ContainerPresence, DockerObservation};

/// The task number that stands for one of Docker's containers in tables that name tasks. The first
/// real task is 1.
pub const NO_TASK: TaskNumber = TaskNumber(0);
/// The maximum number of a container's exposed ports that links lead to. The `ports` of the
/// container's service can name further ports.
pub const EXPOSED_PORTS_MAX: usize = 64;

/// The container that `external: { docker, node }` names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct DockerTarget {
    #[n(0)]
    pub container: String,
    /// A node's name or id. `None`: the only node that has such a container.
    #[n(1)]
    pub node: Option<String>,
}

impl fmt::Display for DockerTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Docker's container {}", self.container)?;
        self.node.iter().try_for_each(|node| write!(f, " on {node}"))
    }
}

/// The address at which a container's own node connects to the container.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ContainerAddress {
    /// The container uses the node's network.
    #[n(0)]
    Node,
    #[n(1)]
    Ip(#[n(0)] String),
}

/// The only requests that Disco sends to Docker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum DockerQuery {
    #[n(0)]
    Containers,
    #[n(1)]
    Events,
}

pub fn is_container_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    name.len() <= 255
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(plain)
}

/// Whether a path is the API socket of Docker or Podman.
pub fn is_socket(path: &str) -> bool {
    path.ends_with("/docker.sock") || path.ends_with("/podman.sock")
}

/// The prefix of the keys in which `disco` records how it has taken a stack over from Docker. Only
/// administrators may write these keys, because they name paths of the node that later applies
/// mount.
pub const TAKEN_OVER_KEYS: &str = ".disco/from-docker/";
