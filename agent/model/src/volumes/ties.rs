//! The reasons why a service can run only on certain nodes, such as a volume or a mounted socket.
//! Such a placement constraint is also called a *tie*. `State::ties` in `agent/core` finds them.

use super::{host_paths::PathKind, lease::Lease};
use crate::{
    base::{ids::NodeId, shell},
    services::{
        container::{cdi_hint, contains},
        service::{Replicas, ServiceSpec},
    },
    worded,
};
use alloc::{format, string::String, vec::Vec};

pub use crate::services::service_options::Placement;

/// The words that `place.on_each_node` accepts besides paths.
pub const NETWORK: &str = "network";
pub const HOST_GATEWAY: &str = "host-gateway";

/// The lease of a service with `place.at_most_one`.
pub const AT_MOST_ONE_LEASE_MS: u64 = 30_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementConstraint {
    pub kind: ConstraintKind,
    /// The volume, the path, or the word in the declaration.
    pub name: String,
    /// The nodes that the tie allows, also lost ones.
    pub nodes: Vec<NodeId>,
    /// If false, these nodes are only a preference: a task runs elsewhere if none of them can take
    /// it.
    pub is_required: bool,
}

worded! {
    pub enum ConstraintKind {
        /// A volume, or a bind mount that a single task writes to.
        Volume = "volume",
        /// A bind mount that has files on these nodes.
        Folder = "folder",
        /// A bind mount with files that Compose replicas write to.
        WrittenFolder = "written_folder",
        /// Like `WrittenFolder`, but the replicas have not written anything yet.
        NewFolder = "new_folder",
        Socket = "socket",
        Network = "network",
        HostGateway = "host_gateway",
        /// A CDI device, such as a GPU, that these nodes have.
        Device = "device",
        NamedNode = "named_node",
        /// The service prefers this node. An update stops the old task first rather than leave the
        /// node.
        Home = "home",
    }
}

impl ConstraintKind {
    /// Whether the tie follows the service's volumes when they move to another node.
    pub fn moves_with_volumes(self) -> bool {
        matches!(self, ConstraintKind::Volume | ConstraintKind::NewFolder | ConstraintKind::Home)
    }

    /// Whether the service depends on its machine itself, through a socket, the host network or
    /// `host-gateway`, rather than on files or devices.
    pub fn is_to_host(self) -> bool {
        matches!(
            self,
            ConstraintKind::Socket | ConstraintKind::Network | ConstraintKind::HostGateway
        )
    }

    /// Describes the tie for the user. `name` is the tie's name, and `nodes` lists its nodes as
    /// text.
    pub fn explain(self, name: &str, nodes: &str) -> String {
        match self {
            ConstraintKind::Volume => format!("its volume {name} is on {nodes}"),
            ConstraintKind::Folder => format!("it mounts {name}, whose files are on {nodes}"),
            // A writable bind mount, which has files already or is still empty.
            ConstraintKind::WrittenFolder | ConstraintKind::NewFolder => {
                format!("it writes to {name} on {nodes}")
            }
            ConstraintKind::Socket => format!("it mounts {name} of {nodes}"),
            ConstraintKind::Network => format!("it uses the network of {nodes}"),
            ConstraintKind::HostGateway => format!("its `host-gateway` is {nodes}"),
            ConstraintKind::Device => format!("it uses the device {name} of {nodes}"),
            ConstraintKind::NamedNode => format!("it is pinned to {nodes}"),
            // The service only prefers this node.
            ConstraintKind::Home => format!("its home is {nodes}"),
        }
    }

    /// Returns a hint that tells the user how to let a service run on another node, although a tie
    /// of this kind restricts it to certain nodes. `name` is what ties the service, such as a
    /// volume or a path.
    pub fn removal_hint(self, name: &str) -> String {
        // This option says that every node has `name`, so it no longer restricts the service.
        let exemption = format!("`place: {{ on_each_node: [\"{name}\"] }}`");
        match self {
            ConstraintKind::Volume => {
                format!("`disco volume move {} NODE` moves it", shell::word(&name))
            }
            ConstraintKind::Folder => format!("copy {name} to the other node"),
            // A bind mount that replicas write to (`NewFolder`: nothing is written yet). They may
            // run on any node that has files at this path, so the old node's folder must be
            // renamed.
            ConstraintKind::WrittenFolder | ConstraintKind::NewFolder => format!(
                "stop the service, copy {name} to the other node, and rename it on the old one; \
                 if the nodes share it, set {exemption}"
            ),
            ConstraintKind::Socket | ConstraintKind::Network | ConstraintKind::HostGateway => {
                format!(
                    "`place: {{ node: NAME }}` chooses another node, and {exemption} allows any"
                )
            }
            ConstraintKind::Device => {
                format!("on another node with such a device, {}", cdi_hint(name))
            }
            // The service requires a node by name, or prefers one (`Home`).
            ConstraintKind::NamedNode | ConstraintKind::Home => {
                "name the other node in `place.node` or `node.hostname`".into()
            }
        }
    }
}

impl ServiceSpec {
    pub fn named_node(&self) -> Option<&str> {
        self.placement.as_ref()?.node.as_deref()
    }

    /// Whether `other` selects its nodes by the same name and the same labels.
    pub fn is_placed_like(&self, other: &ServiceSpec) -> bool {
        self.labels == other.labels && self.named_node() == other.named_node()
    }

    /// Whether `place.on_each_node` covers this path or word, so that it ties the service to no
    /// node.
    pub fn is_on_each_node(&self, tie: &str) -> bool {
        let mut named = self.placement.iter().flat_map(|placement| &placement.on_each_node);
        named.any(|outer| contains(outer, tie))
    }

    /// Whether `place.at_most_one` is in effect. The option works through the container's lease,
    /// which is removed in previews and in restore drills.
    pub fn is_at_most_one(&self) -> bool {
        self.placement.as_ref().is_some_and(|placement| placement.at_most_one)
            && Lease::for_spec(self).is_some()
    }

    /// Returns the bind mounts of this kind that may tie the service to nodes, each with whether
    /// the mount is writable.
    pub fn constraining_paths(&self, kind: PathKind) -> impl Iterator<Item = (&str, bool)> {
        self.bind_mounts().filter(move |(path, _)| {
            self.replicas != Replicas::EveryNode
                && PathKind::classify(path) == kind
                && !self.is_on_each_node(path)
        })
    }

    /// The folders in which all replicas must see the same files, as they do with Docker.
    pub fn folders_of_replicas(&self) -> impl Iterator<Item = &str> {
        let has_replicas = self.is_from_compose() && !self.has_one_task();
        self.constraining_paths(PathKind::Data)
            .filter(move |(_, is_written)| has_replicas && *is_written)
            .map(|(path, _)| path)
    }

    /// Returns what the service uses of its particular machine besides files: mounted sockets, the
    /// host network, and `host-gateway`. Each of these ties the service to its node, unless the
    /// user has declared with `place.on_each_node` that any node will do. Such entries are left
    /// out.
    pub fn host_dependencies(&self) -> Vec<(ConstraintKind, &str)> {
        let Some(container) = &self.container else { return Vec::new() };
        let sockets = self.constraining_paths(PathKind::Socket);
        let mut uses: Vec<_> = sockets.map(|(path, _)| (ConstraintKind::Socket, path)).collect();
        if container.host_network {
            uses.push((ConstraintKind::Network, NETWORK));
        }
        if container.hosts.values().any(|address| address == "node" || address == HOST_GATEWAY) {
            uses.push((ConstraintKind::HostGateway, HOST_GATEWAY));
        }
        uses.retain(|(_, name)| !self.is_on_each_node(name));
        uses
    }
}
