//! Devices: nodes that are often off, and that may be stolen. All other nodes are *servers*.
//! Decision 0036 has the rules that follow from these two facts.

use crate::logic::state::State;
use disco_model::{base::ids::NodeId, cluster::node::NodeRecord};

impl State {
    /// The managers and workers, in the order of their ids.
    pub fn servers(&self) -> impl Iterator<Item = &NodeRecord> + Clone {
        self.nodes.values().filter(|node| !node.is_device())
    }

    /// The devices, in the order of their ids.
    pub fn devices(&self) -> impl Iterator<Item = &NodeRecord> + Clone {
        self.nodes.values().filter(|node| node.is_device())
    }

    /// Whether `node` is in the cluster, and is a device.
    pub fn is_device(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(NodeRecord::is_device)
    }
}
