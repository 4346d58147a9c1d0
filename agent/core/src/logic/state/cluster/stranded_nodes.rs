//! Finds *stranded* nodes: those that have been unreachable ("lost") for so long that all managers
//! were replaced in the meantime. Such a node may not know any address at which to reach the
//! cluster.

use crate::logic::{levels, state::State};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState},
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Call this when the state of `node` has changed. If the node is now lost, records the next
    /// unused Raft member id, which tells later which managers were added after the loss. Also
    /// drops the records of nodes that are no longer lost.
    pub(in crate::logic::state) fn record_absence(&mut self, node: NodeId) {
        if self.allows(levels::STRANDED_NODES) {
            let mut lost = self.lost_before.take().unwrap_or_default();
            lost.insert(node, self.next_member);
            lost.retain(|node, _| {
                self.nodes.get(node).is_some_and(|node| node.state == NodeState::Lost)
            });
            self.lost_before = (!lost.is_empty()).then_some(lost);
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the lost nodes that may be unable to find the cluster again, because every Raft
    /// member that is not lost was added after their loss.
    pub(crate) fn stranded_nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        // Member ids only grow, so it is enough to compare the lowest one.
        let reachable_nodes =
            self.nodes.servers_and_devices().filter(|node| node.state != NodeState::Lost);
        let oldest_member = reachable_nodes.filter_map(|node| node.member).min();
        // For each lost node, `lost_before` has the next unused member id at the time of its loss.
        self.lost_before.iter().flatten().filter_map(move |(id, next_member_at_loss)| {
            let node = self.nodes.get(id)?;
            let are_all_members_newer = oldest_member?.0 >= *next_member_at_loss;
            (node.state == NodeState::Lost && are_all_members_newer).then_some(node)
        })
    }
}
