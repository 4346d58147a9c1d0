//! Implements the volume option `on_loss`: when a node has been unreachable ("lost") for a set
//! time, its volumes are restored from their backups on another node. This file decides when and
//! where.

use super::successors::takeover_candidates;
use crate::logic::{
    plan::{Decision, PlanInput},
    state::{LossRecovery, State, rough_duration},
};
use disco_model::{
    base::{ids::NodeId, limits::PLANNED_ABSENCE_MS},
    cluster::node::NodeRecord,
    command::Command,
    volumes::{
        copies::Repository,
        volume::{VolumeChange, VolumeRecord},
    },
};

/// The status has at most this many notes about `on_loss`.
const NOTES_MAX: usize = 8;

/// Proposes to restore a volume with the option `on_loss` from its backup, if its node has been
/// lost for long enough. Begins at most one restore per plan, because one command also restores all
/// volumes that are used together with it.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let mut lost = volumes_with_on_loss(input)
        .filter(|(_, volume)| input.state.is_lost(volume.node) && !input.state.destroying);
    decisions.extend(
        lost.find_map(|(name, volume)| restore(input, name, volume.node).ok())
            .map(Command::Volume)
            .map(Decision::Propose),
    );
}

/// Returns status notes about volumes with `on_loss`. If the volume's node is lost, the note says
/// why the restore has not begun. Otherwise it says what would prevent a restore.
pub(in crate::logic::plan) fn notes(input: &PlanInput) -> impl Iterator<Item = String> {
    let note = |(name, volume): (&str, &VolumeRecord)| match input.state.is_lost(volume.node) {
        true => restore(input, name, volume.node)
            .err()
            .map(|reason| format!("volume {name} is not restored yet: {reason}")),
        false => {
            let reason = input
                .state
                .plan_loss_recovery(name)
                .and_then(|loss| takeover_candidates(input, &loss, volume.node))
                .err()?;
            Some(format!("`on_loss` could not restore volume {name} now: {reason}"))
        }
    };
    let present =
        volumes_with_on_loss(input).filter(|(_, volume)| input.is_node_alive(volume.node));
    volumes_with_on_loss(input)
        .filter_map(note)
        .chain(present.filter_map(|(name, volume)| lacks_majority(input, name, volume.node)))
        .take(NOTES_MAX)
}

/// Returns a manager to name in a warning if the Raft majority would not survive the loss of one
/// more manager. Returns `None` if it would.
///
/// Every live manager is equally needed then, so any will do as an example. `holder`, the node of
/// the volume that the warning is about, is preferred.
pub(super) fn manager_needed_for_quorum<'a>(
    input: &PlanInput<'a>,
    holder: NodeId,
) -> Option<&'a NodeRecord> {
    let voters = &input.membership.voters;
    let alive: Vec<_> = voters
        .iter()
        .filter_map(|member| input.state.node_of_member(*member))
        .filter(|node| input.is_alive(node))
        .collect();
    let needed = alive.iter().find(|node| node.id == holder).or(alive.first())?;
    let survivors = alive.len() - 1;
    let keeps_majority = survivors > voters.len() / 2;
    if keeps_majority { None } else { Some(*needed) }
}

/// Returns a warning if losing one manager would lose the quorum. Without a leader nothing is
/// restored, and tasks lose their leases.
fn lacks_majority(input: &PlanInput, name: &str, holder: NodeId) -> Option<String> {
    let needed = manager_needed_for_quorum(input, holder)?;
    let harm = if needed.id == holder { "could not restore" } else { "would stop the services of" };
    let reason = "no majority of the managers would be left; `on_loss` needs three ready managers";
    Some(format!("`on_loss` {harm} volume {name} if {} were lost: {reason}", needed.name))
}

/// A volume of this lost node that can be restored from a backup, and the age of that backup in
/// milliseconds.
pub(in crate::logic::plan) fn restorable_volume(
    input: &PlanInput,
    node: NodeId,
) -> Option<(String, u64)> {
    let mut lost = input
        .state
        .volumes()
        .filter(|(_, volume)| volume.node == node && input.state.disk(volume.number).is_none())
        .filter(|(_, volume)| input.state.mirror(volume.number).is_none());
    lost.find_map(|(name, volume)| Some((name.to_owned(), backup_age_ms(input, volume)?)))
}

/// The age of the newest backup that can be read without the volume's node.
pub(in crate::logic::plan) fn backup_age_ms(
    input: &PlanInput,
    volume: &VolumeRecord,
) -> Option<u64> {
    let reachable = input
        .state
        .backups_elsewhere(volume)
        .filter(|backups| backups.node().is_none_or(|node| input.is_node_alive(node)));
    let at_ms = reachable.filter_map(|backups| backups.at_ms()).max()?;
    Some(input.cluster_time_ms().saturating_sub(at_ms))
}

pub(in crate::logic::plan) fn volumes_with_on_loss<'a>(
    input: &'a PlanInput,
) -> impl Iterator<Item = (&'a str, &'a VolumeRecord)> {
    input.state.volumes().filter(|(name, _)| input.state.on_loss_ms(name).is_some())
}

/// Returns the change that restores the volume `name` from its backup onto another node, because
/// `lost_node` has been silent for as long as the volume's `on_loss` option allows.
///
/// # Errors
/// Why the restore does not begin now, as a message for the status.
pub(in crate::logic::plan) fn restore(
    input: &PlanInput,
    name: &str,
    lost_node: NodeId,
) -> Result<VolumeChange, String> {
    // The recovery covers all volumes that are used together with this one.
    let recovery = input.state.plan_loss_recovery(name)?;

    // A new leader measures the silence from the start of its term, because the previous leader
    // might have been in contact with the node just before that.
    let silent_ms = input.now.mono.saturating_sub(input.observed.heard_at(lost_node));
    check_waited_long_enough(input, lost_node, silent_ms, recovery.after_ms)?;

    let last_failure = last_failed_restore(input.state, &recovery, lost_node);
    if let Some(failed) = last_failure
        && input.waited_ms(failed.changed_ms) < recovery.after_ms
    {
        return Err(format!("the last attempt has failed: {}", failed.problem));
    }

    // The first attempt takes the best node. It may fail because that node's disk is full, so the
    // next attempt picks an arbitrary node, using the time of the failure as a random number.
    let candidates = takeover_candidates(input, &recovery, lost_node)?;
    let index = last_failure.map_or(0, |failed| failed.changed_ms % candidates.len() as u64);
    Ok(VolumeChange::Lost { name: name.to_owned(), node: candidates[index as usize], silent_ms })
}

/// Checks that `lost_node`, which has been silent for `silent_ms`, can be given up. That takes at
/// least `required_ms`, after which its permission to run the volume's tasks (its lease) has
/// expired. The error says how long is left.
fn check_waited_long_enough(
    input: &PlanInput,
    lost_node: NodeId,
    silent_ms: u64,
    required_ms: u64,
) -> Result<(), String> {
    let state = input.state;

    // A node that reboots still has every write, so waiting is better than restoring a backup.
    let planned_left_ms = required_ms.max(PLANNED_ABSENCE_MS).saturating_sub(silent_ms);
    if state.is_absence_planned(lost_node) && planned_left_ms > 0 {
        let NodeRecord { name: node, drained, .. } = &state.nodes[&lost_node];
        let absence = if *drained { "is drained" } else { "was shut down" };
        return Err(format!(
            "{node} {absence} and is expected back, so the restore begins in {}; `disco node restore \
             {node}` restores the backups now",
            rough_duration(planned_left_ms)
        ));
    }

    // A long silence can also mean that the leader itself was paused. So also require that the node
    // has been marked as lost for half of the waiting time. That gives the node a chance to report.
    let marked_lost_ms = state.nodes.get(&lost_node).map_or(0, |node| input.in_state_ms(node));
    let silence_left_ms = required_ms.saturating_sub(silent_ms);
    let left_ms = silence_left_ms.max((required_ms / 2).saturating_sub(marked_lost_ms));
    if left_ms > 0 {
        return Err(format!(
            "its node may still return; the restore begins in {}",
            rough_duration(left_ms)
        ));
    }
    Ok(())
}

/// Returns the backup repository of the most recent failed restore since `lost_node` was lost.
/// Considers only the repositories that `recovery` would restore from.
fn last_failed_restore<'a>(
    state: &'a State,
    recovery: &LossRecovery,
    lost_node: NodeId,
) -> Option<&'a Repository> {
    // A repository's last error (`problem`) may be from a backup or from a restore, so tell the two
    // apart by its time. No restore begins until the node has been marked as lost for half of the
    // `on_loss` delay (see `check_waited_long_enough`). Any earlier error is from a backup.
    let lost_since_ms = state.nodes.get(&lost_node).map_or(0, |node| node.since_ms);
    let earliest_restore_ms = lost_since_ms + recovery.after_ms / 2;
    let volumes_with_repositories = recovery.parts.iter();
    volumes_with_repositories
        .filter_map(|(_volume, repository_number)| state.repository(*repository_number))
        .filter(|repository| {
            !repository.problem.is_empty() && repository.changed_ms >= earliest_restore_ms
        })
        .max_by_key(|repository| repository.changed_ms)
}
