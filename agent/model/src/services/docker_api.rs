//! What a node needs to answer Docker's API for Disco's tasks. It has no variable and no file,
//! because those may be secrets.

use super::{container::Image, service::PortSpec, task::TaskReport};
use crate::base::ids::NodeId;
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The socket's name in the task's folder (`key_socket::FOLDER`).
pub const NAME: &str = "docker.sock";

/// A task with an image.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ContainerView {
    #[n(0)]
    pub service: String,
    /// Among the tasks of its service, from 1.
    #[n(1)]
    pub ordinal: u16,
    #[n(2)]
    pub seen: TaskReport,
    /// False once it is being replaced or removed, or its node is lost.
    #[n(3)]
    pub is_wanted: bool,
    #[n(4)]
    pub placed_ms: u64,
    #[n(5)]
    pub node: NodeId,
    #[n(6)]
    pub node_address: String,
    #[n(7)]
    pub image: Image,
    #[n(8)]
    pub command: Vec<String>,
    #[n(9)]
    pub has_check: bool,
    /// In the cluster's network.
    #[n(10)]
    pub ip: Option<String>,
    #[n(11)]
    pub networks: BTreeMap<String, Vec<String>>,
    #[n(12)]
    pub is_on_host: bool,
    #[n(13)]
    pub ports: Vec<PortSpec>,
    /// See `Scope::descriptions`. Empty: it has none.
    #[n(14)]
    pub description: String,
}
