//! Finds the lost nodes that have missed the replacement of all managers, and so may not know where
//! to send their reports.

use crate::logic::{kinds, state::State};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState},
};

impl State {
    /// Updates the record of which seats existed when each node was lost. Call it when a node's
    /// state has changed.
    pub(in crate::logic::state) fn record_absence(&mut self, node: NodeId) {
        if self.allows(kinds::STRANDED_NODES) {
            let mut lost = self.lost_before.take().unwrap_or_default();
            lost.insert(node, self.next_member);
            lost.retain(|node, _| {
                self.nodes.get(node).is_some_and(|node| node.state == NodeState::Lost)
            });
            self.lost_before = (!lost.is_empty()).then_some(lost);
        }
    }

    pub(crate) fn stranded_nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        let oldest_seat = self
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Lost)
            .filter_map(|node| node.member)
            .min();
        let stranded = self
            .lost_before
            .iter()
            .flatten()
            .filter(move |(_, next)| oldest_seat.is_some_and(|seat| seat.0 >= **next));
        stranded
            .filter_map(|(node, _)| self.nodes.get(node))
            .filter(|node| node.state == NodeState::Lost)
    }
}
