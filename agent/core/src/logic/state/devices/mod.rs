//! Devices: nodes that are often off, and that may be stolen. All other nodes are *servers*.
//! Decision 0036 has the rules that follow from these two facts.

mod absence;
pub(super) mod differences;
mod enrolment;
pub(super) mod fleet;
mod fleet_key;
mod names;
mod network;
mod placement;
mod port;
pub(super) mod problems;
pub(super) mod records;
mod release;
mod take_over;
mod turns;
mod updates;
mod volumes;

pub(super) use fleet_key::TAKE_OVER_FIRST;

use crate::logic::state::State;
use disco_model::{base::ids::NodeId, cluster::node::NodeRecord};

/// Frozen: replaying the log can call these methods.
impl State {
    /// The managers and workers, in the order of their ids.
    pub fn servers(&self) -> impl Iterator<Item = &NodeRecord> + Clone {
        self.nodes.servers_and_devices().filter(|node| !node.is_device())
    }

    /// The ids of `servers`.
    pub(crate) fn server_ids(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.servers().map(|node| node.id)
    }

    /// The devices, in the order of their ids.
    pub fn devices(&self) -> impl Iterator<Item = &NodeRecord> + Clone {
        self.nodes.servers_and_devices().filter(|node| node.is_device())
    }

    /// Whether the cluster has a single server, whatever devices it has.
    pub(crate) fn has_one_server(&self) -> bool {
        self.servers().take(2).count() == 1
    }

    /// Whether `node` is in the cluster, and is a device.
    pub fn is_device(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(NodeRecord::is_device)
    }
}
