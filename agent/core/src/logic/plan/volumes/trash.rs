//! Empties the trash. A volume that was removed or replaced stays in the trash until a retention
//! time has passed, and so do the backups of a removed volume. They are then marked as expired, and
//! their data is deleted.

use crate::logic::{
    levels,
    plan::{Decision, PlanInput, PlannedCall, observations::CallKey},
};
use disco_model::{base::ids::NodeId, command::Command, volumes::volume::VolumeChange};

/// While data waits, the leader records its running time in steps of this length. A restart loses
/// at most one.
const WAITED_STEP_MS: u64 = 30 * 60_000;

/// Expires the volumes in the trash, and the backups of removed volumes, once their retention time
/// has passed. Then has the nodes delete the expired volumes' data.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let state = input.state;
    if should_record_running_time(input) {
        decisions.push(Decision::Propose(Command::Volume(VolumeChange::Waited(WAITED_STEP_MS))));
    }
    let expire =
        |number| Decision::Propose(Command::Volume(VolumeChange::Delete { number, early: false }));

    // Expire the backups of removed volumes, unless they are being read.
    for (number, backups) in state.orphaned_repositories() {
        let retention_ms = state.backup_retention_ms(&backups.name);
        if time_in_trash_ms(input, backups.changed_ms, backups.waited_ms) >= retention_ms
            && !state.is_needed_by_restore(number)
        {
            decisions.push(expire(number));
        }
    }

    for volume in state.trashed_volumes() {
        let node = volume.record.node;
        let number = volume.record.number;
        let has_expired = volume.is_expired;
        if has_expired {
            if may_delete_data(input, &volume.name, number, node) {
                let name = Some(volume.name.clone());
                decisions.push(Decision::Call(PlannedCall::DeleteVolume { node, name, number }));
            }
        } else if let Some(retention_ms) = volume.retention_ms()
            && time_in_trash_ms(input, volume.since_ms, volume.waited_ms) >= retention_ms
        {
            decisions.push(expire(number));
        }
    }
}

/// Returns how long something has been in the trash that was put there at `since_ms`. `recorded_ms`
/// is the running time that leaders have recorded since then.
///
/// This is the longer of that time and the time that this leader has measured itself. Neither lets
/// a jump of the wall clock delete data too early.
fn time_in_trash_ms(input: &PlanInput, since_ms: u64, recorded_ms: Option<u64>) -> u64 {
    let by_timestamps_ms = input.cluster_time_ms().saturating_sub(since_ms);
    let recorded_ms = recorded_ms.unwrap_or(0).min(by_timestamps_ms);
    input.waited_ms(since_ms).max(recorded_ms)
}

/// Returns whether the leader should record another step of its running time, so that a restart
/// does not begin the retention times again. That is possible only once the whole cluster has been
/// upgraded to a release that supports it.
fn should_record_running_time(input: &PlanInput) -> bool {
    let state = input.state;
    let is_due = input.observed.waited_until + WAITED_STEP_MS <= input.now.mono;
    if !state.allows(levels::WAITING_TIMES) || !is_due {
        return false;
    }
    let has_backups_of_removed_volumes = state.orphaned_repositories().next().is_some();
    has_backups_of_removed_volumes
        || state.trashed_volumes().any(|volume| volume.retention_ms().is_some())
}

/// Returns whether `node` can be asked now to delete the data of the expired volume with this
/// `name` and `number`.
fn may_delete_data(input: &PlanInput, name: &str, number: u64, node: NodeId) -> bool {
    // Cloud disks and former DRBD mirrors are cleaned up by their own code.
    let is_cloud_disk = input.state.disk(number).is_some();
    let is_former_mirror = input
        .state
        .mirrors()
        .any(|(volume, mirror)| volume == number && mirror.former_mirrors.contains(&node));
    let is_being_copied = input.observed.is_in_progress(CallKey::CopyVolume(number));
    input.is_node_alive(node)
        && !is_cloud_disk
        && !is_former_mirror
        && !is_used_by_stopping_task(input, name, node)
        && !is_being_copied
        && input.observed.may_call(CallKey::DeleteVolume(number), input.now.mono)
}

/// Returns whether a task that is stopping on `node` may still use `volume`. A task whose spec is
/// no longer known is assumed to use it. The volume must not be deleted or closed meanwhile: a task
/// that was just starting would create its folder again.
pub(in crate::logic::plan) fn is_used_by_stopping_task(
    input: &PlanInput,
    volume: &str,
    node: NodeId,
) -> bool {
    let mut ending = input
        .state
        .tasks
        .on(node)
        .filter(|task| !task.should_run && !task.last_report.state.ended());
    ending.any(|task| {
        let spec = input
            .state
            .services
            .get(&task.service)
            .and_then(|service| service.specs.get(&task.version));
        spec.is_none_or(|spec| input.state.mounts_on(spec, node, volume))
    })
}
