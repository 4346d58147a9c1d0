//! Frees disk space on a node that asks for it, by deleting old versions first, and then the oldest
//! backups of volumes.
//!
//! Each step deletes little. The next one waits until the node has measured its disk again.

use crate::logic::{
    levels,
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
    /// Tracks when each node's last cleanup step was still deleting data, so that the next step
    /// waits for a newer measurement of the disk.
    ///
    /// `requested_round` gives a node's count of disk measurements, if the node is asking for free
    /// space. `is_busy` says whether backups are being deleted on the node.
    pub(in crate::logic::plan) fn watch(
        &mut self,
        state: &State,
        requested_round: impl Fn(NodeId) -> Option<u64>,
        is_busy: impl Fn(NodeId) -> bool,
    ) {
        // Forget a node that no longer asks for space, or whose count has dropped because its
        // daemon restarted.
        self.0.retain(|node, last_round| {
            requested_round(*node).is_some_and(|round| round >= *last_round)
        });
        for node in state.nodes.keys().copied() {
            if let Some(round) = requested_round(node)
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

/// If a node's `conditions` ask for free disk space, returns how often the node has measured its
/// disk.
pub(in crate::logic::plan) fn measurement_count_if_space_requested(
    conditions: &[NodeCondition],
) -> Option<u64> {
    conditions.iter().find_map(|condition| {
        if let NodeCondition::SpaceNeeded(round) = condition { Some(*round) } else { None }
    })
}

/// Proposes the next cleanup step for each live node that asks for free disk space, once the node
/// has measured the effect of the previous step.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    // Cleanup is off until the whole cluster has been upgraded to a release that has it.
    if !input.state.allows(levels::PRUNING) {
        return;
    }
    for node in input.state.nodes.keys().copied().filter(|node| input.is_node_alive(*node)) {
        let Some(measurements) =
            measurement_count_if_space_requested(input.observed.conditions.of(node))
        else {
            continue;
        };

        // Wait for two measurements, because the first may have begun before the last step ended.
        let measurements_at_last_step = input.observed.disk_cleanup.0.get(&node);
        let has_measured_again =
            measurements_at_last_step.is_none_or(|before| before.saturating_add(2) <= measurements);
        if has_measured_again && let Some(step) = next_step(input.state, node) {
            decisions.push(Decision::Propose(Command::NodeRoom { node, step }));
        }
    }
}

/// Returns what to delete next to free disk space on `node`, or `None` if nothing can be spared. On
/// a member of the Raft group, which stores the images of all versions, an old version goes first.
/// Otherwise the oldest spare backups go.
pub(crate) fn next_step(state: &State, node: NodeId) -> Option<DiskCleanupStep> {
    let has_all_images = state.nodes.get(&node)?.member.is_some();
    if has_all_images && state.oldest_deletable_version().is_some() {
        return Some(DiskCleanupStep::Version);
    }
    let location = RepositoryLocation::Node(node);
    let has_spare_backups = state.has_device_backups_to_delete(&location)
        || state.backups_to_delete_for_space(&location, false).is_some()
        || state.expendable_repository(node).is_some();
    has_spare_backups.then_some(DiskCleanupStep::Backups)
}
