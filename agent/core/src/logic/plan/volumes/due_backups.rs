//! Counts for how long the scheduled backups on a single server's own disk have been due, and
//! reports those that have been due for three days.
//!
//! Such a server may be off for weeks, so the age of a backup says nothing. The leader counts only
//! its own running time, and records it in the log, so that a restart does not begin the count anew.

use super::backup_schedule::{due_since_ms, uses_own_disk, volumes_to_back_up};
use crate::logic::{
    levels,
    plan::{Decision, PlanInput},
};
use disco_model::{
    base::limits::OWN_DISK_BACKUP_DUE_MS_MAX,
    command::Command,
    volumes::volume::{VolumeChange, VolumeRecord},
};
use std::collections::BTreeMap;

/// The count begins when a backup has been due for this long, so that ordinary backups cause no
/// entry in the log. It is then recorded in steps of this length, of which a restart loses one.
const STEP_MS: u64 = 10 * 60_000;

/// Records the counts when a backup has become late, when one is no longer due, and after each
/// `STEP_MS`.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let state = input.state;
    // A server that has just booted is not ready at once, which must not end its counts.
    let is_returning = |node| !state.is_present(node) || !input.is_node_alive(node);
    if !state.allows(levels::DUE_BACKUPS)
        || (state.has_one_server() && state.servers().any(|server| is_returning(server.id)))
    {
        return;
    }

    let elapsed_ms = input.now.mono.saturating_sub(input.observed.due_backups_counted_until);
    let counts: BTreeMap<u64, u64> = late_backups(input)
        .map(|(volume, late_ms)| {
            let count_ms = volume.backup_due_ms.map_or(0, |recorded_ms| recorded_ms + elapsed_ms);
            (volume.number, count_ms.min(late_ms).min(OWN_DISK_BACKUP_DUE_MS_MAX))
        })
        .collect();
    let is_outdated =
        |volume: &VolumeRecord| match (volume.backup_due_ms, counts.get(&volume.number)) {
            (Some(recorded_ms), Some(&count_ms)) => {
                count_ms < recorded_ms || (count_ms > recorded_ms && elapsed_ms >= STEP_MS)
            }
            (recorded_ms, count_ms) => recorded_ms.is_some() || count_ms.is_some(),
        };
    if state.volumes().any(|(_, volume)| is_outdated(volume)) {
        decisions.push(Decision::Propose(Command::Volume(VolumeChange::BackupsDue(counts))));
    }
}

/// Whether the scheduled backup of the volume on a single server has been due for so long that this
/// is a problem.
pub(super) fn is_overdue(
    input: &PlanInput,
    name: &str,
    volume: &VolumeRecord,
    every_ms: u64,
) -> bool {
    let count_ms = volume.backup_due_ms.and_then(|recorded_ms| {
        // The count is outdated for a moment after a backup.
        Some(recorded_ms.min(late_ms(input, name, volume, every_ms)?))
    });
    count_ms >= Some(OWN_DISK_BACKUP_DUE_MS_MAX)
}

/// Returns each volume whose backup on its own disk is late, and by how much.
fn late_backups<'a>(input: &'a PlanInput) -> impl Iterator<Item = (&'a VolumeRecord, u64)> {
    let volumes = input.state.has_one_server().then(|| volumes_to_back_up(input));
    volumes.into_iter().flatten().filter_map(|(name, volume, every_ms)| {
        Some((volume, late_ms(input, name, volume, every_ms)?))
    })
}

/// Returns for how long, by the cluster's time, the volume's backup on its own disk has been due.
/// Returns `None` if that is less than `STEP_MS`, or if the volume gets no such backups.
fn late_ms(input: &PlanInput, name: &str, volume: &VolumeRecord, every_ms: u64) -> Option<u64> {
    if !uses_own_disk(input, name, volume) {
        return None;
    }
    let late_ms =
        input.cluster_time_ms().checked_sub(due_since_ms(input, name, volume, every_ms)?)?;
    (late_ms >= STEP_MS).then_some(late_ms)
}
