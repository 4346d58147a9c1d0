//! Frees disk space on a node that asks for it, by deleting old versions first, and then the oldest
//! backups of volumes.
//!
//! Each step deletes little. The next one waits until the node has measured its disk again.

use crate::logic::{
    kinds,
    plan::{Decision, PlanInput},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    cluster::condition::{DiskCleanupStep, NodeCondition},
    command::Command,
    volumes::copies::RepositoryLocation,
};
use std::collections::BTreeMap;

/// For each node: its count of measurements when the last step was still at work.
#[derive(Clone, Debug, Default)]
pub(in crate::logic::plan) struct DiskCleanupSteps(BTreeMap<NodeId, u64>);

impl DiskCleanupSteps {
    pub(in crate::logic::plan) fn watch(
        &mut self,
        state: &State,
        wanted: impl Fn(NodeId) -> Option<u64>,
        is_busy: impl Fn(NodeId) -> bool,
    ) {
        // A daemon that has restarted counts from the beginning.
        self.0.retain(|node, last| wanted(*node).is_some_and(|round| round >= *last));
        for node in state.nodes.keys().copied() {
            if let Some(round) = wanted(node)
                && is_busy(node)
            {
                self.0.insert(node, round);
            }
        }
    }

    pub(in crate::logic::plan) fn taken(&mut self, node: NodeId, round: u64) {
        self.0.insert(node, round);
    }
}

pub(in crate::logic::plan) fn wanted(conditions: &[NodeCondition]) -> Option<u64> {
    conditions.iter().find_map(|one| {
        if let NodeCondition::RoomWanted(round) = one { Some(*round) } else { None }
    })
}

pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for node in input
        .state
        .nodes
        .keys()
        .copied()
        .filter(|node| input.state.allows(kinds::PRUNING) && input.has_alive(*node))
    {
        let Some(round) = wanted(input.observed.conditions.of(node)) else { continue };
        // The measurement after a step may have begun before it.
        if input.observed.room_steps.0.get(&node).is_none_or(|last| last + 2 <= round) {
            decisions.extend(
                next_step(input.state, node)
                    .map(|step| Decision::Propose(Command::NodeRoom { node, step })),
            );
        }
    }
}

pub(crate) fn next_step(state: &State, node: NodeId) -> Option<DiskCleanupStep> {
    let has_all_images = state.nodes.get(&node)?.member.is_some();
    let version =
        (has_all_images && state.spare_version().is_some()).then_some(DiskCleanupStep::Version);
    version.or_else(|| {
        state.spare_backups(&RepositoryLocation::Node(node)).map(|_| DiskCleanupStep::Copies)
    })
}
