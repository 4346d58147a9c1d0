//! Frees disk space on a node that asks for it, by deleting old versions first, and then the oldest
//! backups of volumes. `disk_order.rs` has the whole order.
//!
//! Each step deletes little. The next one waits until the node has measured its disk again.

use super::disk_cleanups::{
    Verdict, is_deleting_backups, report_of, retentions, round_of, shortages, version_step,
};
use crate::logic::{
    levels,
    plan::{CallKey, Decision, LeaderObservations, PlanInput, PlannedCall},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    cluster::{condition::DiskCleanupStep, disk_space::ShortageCause},
    command::Command,
};

/// A backup that may never fit waits for this many tries for its node to report a shortage.
const TRIES_UNTIL_REPORT: u32 = 4;

/// Proposes the next cleanup step for each live node that asks for free disk space, once the node
/// has measured the effect of the previous step.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let PlanInput { state, observed, .. } = input;
    // Cleanup is off until the whole cluster has been upgraded to a release that has it.
    if !state.allows(levels::PRUNING) {
        return;
    }
    let mut may_measure = observed.may_call(CallKey::MeasureBackups, input.now.mono);
    for (&node, cleanup) in &observed.disk_cleanups.0 {
        if !input.is_node_alive(node) {
            continue;
        }
        let conditions = observed.conditions.of(node);
        let Some(round) = round_of(conditions) else { continue };
        // Wait for two measurements, because the first may have begun before the last step ended.
        if cleanup.last_busy_round.is_some_and(|before| round < before.saturating_add(2)) {
            continue;
        }
        let propose = |step| Decision::Propose(Command::NodeRoom { node, step });
        let Some(report) = report_of(conditions) else {
            decisions.extend(unmeasured_step(state, node).map(propose));
            continue;
        };
        for shortage in shortages(report) {
            match cleanup.verdict(state, node, report, shortage, input.now.mono) {
                Verdict::Delete(step) => {
                    decisions.push(propose(step));
                    break;
                }
                Verdict::Measure(id) if may_measure => {
                    may_measure = false;
                    let retentions = retentions(state, &state.spare_backups(node, id.cause));
                    decisions.push(Decision::Call(PlannedCall::MeasureBackups(id, retentions)));
                }
                _ => {}
            }
        }
    }
}

/// Whether a backup into the repository `number`, which has run out of space for the `tries`th
/// time, should be tried again because its node may still get more room.
pub fn may_get_room(
    state: &State,
    observed: &LeaderObservations,
    number: u64,
    tries: u32,
    now: u64,
) -> bool {
    let Some(repository) = state.repository(number) else { return false };
    let Some(node) = repository.node() else { return false };
    if !state.allows(levels::PRUNING) {
        return false;
    }
    if is_deleting_backups(state, node) {
        return true;
    }
    if let Some(report) = report_of(observed.conditions.of(node))
        && let Some(shortage) = shortages(report).find(|it| it.cause.repository() == Some(number))
    {
        let cleanup = observed.disk_cleanups.0.get(&node).cloned().unwrap_or_default();
        return !matches!(cleanup.verdict(state, node, report, shortage, now), Verdict::Hopeless);
    }

    // The node's report may be on its way, or its last shortage has just ended.
    let cause = ShortageCause::Backup { repository: number, counts_devices: true };
    let may_never_fit = repository.newest.is_none() || repository.device.is_some();
    (!may_never_fit || tries <= TRIES_UNTIL_REPORT)
        && (version_step(state, node, cause).is_some()
            || !state.spare_backups(node, cause).is_empty())
}

/// Returns the next step for a node of release 0.4.0, which does not say how much space it lacks.
fn unmeasured_step(state: &State, node: NodeId) -> Option<DiskCleanupStep> {
    let has_backups = || !state.spare_backups(node, ShortageCause::FullDisk).is_empty();
    version_step(state, node, ShortageCause::FullDisk)
        .or_else(|| has_backups().then_some(DiskCleanupStep::Backups))
}
