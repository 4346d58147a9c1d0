//! Containers that a node's Docker runs. The node lists them and links to them, but never starts
//! or stops one.

use crate::base::ids::TaskNumber;
use alloc::string::String;
use core::fmt;
use minicbor::{Decode, Encode};

pub use crate::cluster::host::{ContainerObservation, ContainerPresence, DockerObservation};

/// Stands for a container where tables name a task. The first real task is 1.
pub const NO_TASK: TaskNumber = TaskNumber(0);
/// Links lead to this many of the ports that a container exposes. Its service's `ports` can name
/// others.
pub const EXPOSED_PORTS_MAX: usize = 64;

/// `external: { docker, node }`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct DockerTarget {
    #[n(0)]
    pub container: String,
    /// A name or an id. `None`: the only node that has such a container.
    #[n(1)]
    pub node: Option<String>,
}

impl fmt::Display for DockerTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Docker's container {}", self.container)?;
        self.node.iter().try_for_each(|node| write!(f, " on {node}"))
    }
}

/// Where a container's own node connects to it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ContainerAddress {
    /// It uses the node's network.
    #[n(0)]
    Node,
    #[n(1)]
    Ip(#[n(0)] String),
}

/// All that Disco asks Docker.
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

pub fn is_socket(path: &str) -> bool {
    path.ends_with("/docker.sock") || path.ends_with("/podman.sock")
}

/// The keys in which `disco` notes how it has taken a stack over. They name paths of the node that
/// later applies mount, so only administrators may write them.
pub const TAKEN_OVER_KEYS: &str = ".disco/from-docker/";
