//! Records how much of its machine's resources each node offers to the cluster.
//!
//! A machine that also does other work can limit the cluster to a *share* of its resources.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{ids::NodeId, listing::some_of},
    cluster::share::ShareOffer,
    command::Command,
    problem::Problem,
};
use std::collections::BTreeMap;

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the command that updates a node's record if the node reports a different `offer`,
    /// which says how much of its machine's resources the cluster may use. Returns `None` if
    /// nothing has changed, or if the cluster is not upgraded far enough to record offers.
    pub(crate) fn offer_change(&self, node: NodeId, offer: &ShareOffer) -> Option<Command> {
        let recorded = self.nodes.get(&node)?.offer();
        // `mirrors` says whether the node can hold live replicas of volumes. It is recorded only
        // once the cluster is upgraded. A daemon that has just started does not know it yet, so
        // keep the old value.
        let mirrors = if self.allows(levels::MIRRORS) {
            offer.mirrors.or(recorded.mirrors)
        } else {
            recorded.mirrors
        };
        let offer = ShareOffer { mirrors, ..*offer };
        (offer != recorded && self.allows(levels::SHARES))
            .then(|| Command::NodeOffer { node, offer: Box::new(offer) })
    }

    /// Returns notes about the nodes that limit the cluster to a share of their machine's
    /// resources. Nodes with the same share get one note together. The note warns if the limit is
    /// not enforced.
    pub(crate) fn share_notes(&self) -> impl Iterator<Item = String> {
        let mut nodes_by_share: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for node in self.nodes.servers_and_devices().filter(|node| node.offer().configured.is_set())
        {
            let uncapped_warning = ", but tasks can take more: the runner is too old, or has no control group \
                        (v2) with these controllers";
            let ShareOffer { configured: share, problem: trouble, .. } = node.offer();
            let warning = if trouble.is_uncapped { uncapped_warning } else { "" };
            nodes_by_share.entry(format!("{share}{warning}")).or_default().push(&node.name);
        }
        nodes_by_share
            .into_iter()
            .map(|(share, names)| format!("the share of {} is {share}", some_of(&names)))
    }

    pub(crate) fn share_problems(&self) -> impl Iterator<Item = Problem> {
        let full = self.nodes.servers_and_devices().filter(|node| node.offer().problem.is_full);
        full.filter_map(|node| {
            Some(Problem::NodeShareFull {
                node: node.name.clone(),
                disk: node.offer().configured.disk?,
            })
        })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    pub(in crate::logic::state) fn node_offer(
        &mut self,
        id: NodeId,
        offer: Box<ShareOffer>,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        node.offer = Some(offer);
        CommandOutcome::Done
    }
}
