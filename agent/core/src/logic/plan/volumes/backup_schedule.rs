//! Requests a backup of each volume every night, or as often as the project's cluster.js says.
//!
//! A *repository* holds backups of one volume, as in restic. It is in a bucket, in a local folder,
//! or on another node. A single server without a bucket or folder uses its own disk. A volume can
//! have several repositories.

use crate::logic::{
    levels,
    plan::{Decision, PlanInput},
    state::{HOUR_MS, State},
};
use disco_model::{
    base::{
        codec::fingerprint,
        ids::NodeId,
        limits::{COPY_OFTEN_MS, OLD_DATE_WAIT_MS_MAX},
    },
    cluster::node::NodeRecord,
    command::Command,
    services::schedule::ZoneRules,
    volumes::{
        copies::{Repository, RepositoryLocation},
        volume::{VolumeChange, VolumeRecord},
    },
};

const MINUTE_MS: i64 = 60_000;
/// A volume is backed up once in each period. Its periods are aligned to 03:00 in the time zone of
/// its node.
const NIGHT_MS: i64 = 180 * MINUTE_MS;
/// A failed backup is tried again after this time.
const AGAIN_MS: u64 = HOUR_MS;
/// After this many failures, a failed backup is not retried until the next period. Each attempt can
/// pause the services, and further attempts would happen during the day.
const FAILURES_MAX: u32 = 3;
/// Frequent backups leave at least this many times the last pause between them.
const PAUSES_APART: u64 = 20;

/// Requests at most one backup per plan, because one request also covers the volumes of linked
/// services.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    if input.state.allows(levels::VOLUMES) && !input.state.destroying {
        let mut due = volumes_to_back_up(input)
            .filter(|(_, volume, every_ms)| !waits_for_clock(input, volume, *every_ms))
            .filter(|(name, volume, every_ms)| is_due(input, name, volume, *every_ms));
        decisions.extend(
            due.find_map(|(name, volume, _)| request(input, name, volume)).map(Decision::Propose),
        );
    }
}

/// Whether the volume's backup must wait, because it would get a wrong date.
///
/// Each restart of a leader that doubts the stored time begins a new wait. The cluster's time adds
/// up those waits, so a backup that is overdue by that time does not wait any longer.
fn waits_for_clock(input: &PlanInput, volume: &VolumeRecord, every_ms: u64) -> bool {
    let is_overdue = || {
        let newest = input.state.current_backup(volume.number);
        let last_ms = newest.map_or(volume.created_ms, |(_, backup)| backup.at_ms);
        input.cluster_time_ms().saturating_sub(last_ms)
            > every_ms.saturating_add(OLD_DATE_WAIT_MS_MAX)
    };
    input.observed.old_dates.contains(&volume.node)
        && !(input.observed.is_time_in_doubt && is_overdue())
}

/// Returns the Raft command, named `Copy`, that requests a backup of the volume `name`. Returns
/// `None` if there is nowhere to store the backup.
fn request(input: &PlanInput, name: &str, volume: &VolumeRecord) -> Option<Command> {
    let state = input.state;
    let default_location = if uses_own_disk(input, name, volume) {
        RepositoryLocation::Node(volume.node)
    } else {
        state.next_backup_location(name, volume)?
    };

    // If the default location is a node that cannot store the backup now, name a substitute in the
    // command. Only the leader knows which nodes are reachable; the replicated state does not.
    let override_node = match default_location {
        RepositoryLocation::Node(default_node) => substitute_for(input, volume, default_node),
        _ => None,
    };

    let location = override_node.map_or(default_location, RepositoryLocation::Node);
    if !state.has_or_can_create_repository(volume, &location) {
        return None;
    }
    Some(Command::Volume(VolumeChange::Copy {
        name: name.to_owned(),
        node: override_node,
        is_automatic: true,
    }))
}

/// Whether the volume's scheduled backups go to its own disk, because it has no bucket or folder,
/// and its node is the only one that can store backups. On the user's own computer, they would only
/// take space for test data.
pub(super) fn uses_own_disk(input: &PlanInput, name: &str, volume: &VolumeRecord) -> bool {
    let state = input.state;
    state.allows(levels::OWN_DISK_BACKUPS)
        && !state.is_on_device(volume)
        && !state.nodes.get(&volume.node).is_some_and(NodeRecord::is_on_own_computer)
        && state.backup_nodes().eq([volume.node])
        && state.is_present(volume.node)
        && state.configured_backup_location(name).is_none()
}

/// Returns the repositories whose backups satisfy the volume's schedule.
fn scheduled_repositories<'a>(
    input: &PlanInput<'a>,
    name: &str,
    volume: &VolumeRecord,
) -> Vec<&'a Repository> {
    if uses_own_disk(input, name, volume) {
        input.state.repositories_of(volume.number).map(|(_, repository)| repository).collect()
    } else {
        input.state.regular_backups(name, volume).collect()
    }
}

/// Returns another node to store the backup of `volume`, if `default_node` cannot store it now, for
/// example because it is unreachable. Returns `None` if the default node will do, or if no other
/// node would.
fn substitute_for(
    input: &PlanInput,
    volume: &VolumeRecord,
    default_node: NodeId,
) -> Option<NodeId> {
    let state = input.state;
    let can_store_backup = |node: &&NodeRecord| {
        node.id != volume.node && state.takes_backups(node) && input.is_alive_and_reachable(node)
    };

    // Try the nodes in order of their ids, starting at the default and wrapping around.
    let mut candidates =
        state.servers().filter(|node| node.id >= default_node).chain(state.servers());
    let chosen = candidates.find(can_store_backup)?;
    if chosen.id == default_node { None } else { Some(chosen.id) }
}

/// The volumes that should be backed up and whose nodes are alive, each with the time between two
/// backups.
pub(in crate::logic::plan) fn volumes_to_back_up<'a>(
    input: &'a PlanInput,
) -> impl Iterator<Item = (&'a str, &'a VolumeRecord, u64)> {
    let volumes = input.state.volumes().filter(|(_, volume)| input.is_node_alive(volume.node));
    let volumes = volumes.filter(|(_, volume)| input.state.is_volume_usable(volume.number));
    let volumes = volumes.filter(|(_, volume)| !volume.is_partly_imported());
    let frozen = input.state.volumes_outdated_by_docker();
    volumes.filter(move |(name, _)| !frozen.contains(*name)).filter_map(|(name, volume)| {
        Some((
            name,
            volume,
            allowed_by_pause(input, volume, input.state.volume_backup_options(name).every_ms?),
        ))
    })
}

/// Returns the interval to use between two backups of the volume. A backup can pause the volume's
/// services, so a short `every_ms` is stretched to `PAUSES_APART` times the last pause, capped at
/// `COPY_OFTEN_MS` and rounded up to whole minutes.
fn allowed_by_pause(input: &PlanInput, volume: &VolumeRecord, every_ms: u64) -> u64 {
    if every_ms >= COPY_OFTEN_MS {
        return every_ms;
    }
    let paused_ms = input
        .state
        .current_backup(volume.number)
        .and_then(|(_, backup)| backup.details)
        .map_or(0, |facts| facts.paused_ms);
    every_ms.max(paused_ms.saturating_mul(PAUSES_APART).min(COPY_OFTEN_MS).next_multiple_of(60_000))
}

/// Returns whether a scheduled backup of the volume should be requested now. Time is divided into
/// periods of `every_ms`, and each period gets one backup.
fn is_due(input: &PlanInput, name: &str, volume: &VolumeRecord, every_ms: u64) -> bool {
    let state = input.state;

    if lacks_folder(volume) {
        return false;
    }
    let offset_ms = offset_ms(name, every_ms);
    let time_zone = state.zone_of(volume.node);
    let period_start =
        period_begin(input.cluster_time_ms().saturating_sub(offset_ms), every_ms, &time_zone);

    // A volume that was created in this period is first backed up in the next one, unless it
    // already has data, as after a restore.
    if volume.created_ms >= period_start && !needs_backup_although_new(state, name, volume) {
        return false;
    }

    // Look through the repositories of the volume's regular backups. The period is covered if one
    // has a backup from this period, or a pending request (`repository.is_due`) that can be served.
    let repositories = scheduled_repositories(input, name, volume);
    let mut undamaged = repositories.iter().filter(|repository| repository.damaged_ms.is_none());
    let is_covered = undamaged.any(|repository| {
        let is_requested = repository.is_due
            && state.may_add_to(volume, repository)
            && repository.node().is_none_or(|node| input.is_node_alive(node));
        is_requested || repository.current().is_some_and(|backup| backup.at_ms >= period_start)
    });

    // A device's backup may have failed because it was switched off, so its return ends the wait.
    let device = state.nodes.get(&volume.node).filter(|node| node.is_device());
    let failures_count_from = period_start.max(device.map_or(0, |device| device.since_ms));
    !is_covered && !is_waiting_after_failure(input, &repositories, failures_count_from)
}

/// Returns when the schedule asks for the backup that follows the volume's newest one, or for its
/// first one. Returns `None` if there is nothing to back up yet.
pub(super) fn due_since_ms(
    input: &PlanInput,
    name: &str,
    volume: &VolumeRecord,
    every_ms: u64,
) -> Option<u64> {
    if lacks_folder(volume) {
        return None;
    }
    let newest = input.state.current_backup(volume.number);
    let last_ms = newest.map_or(volume.created_ms, |(_, backup)| backup.at_ms);
    let last_period_ms = period_begin(last_ms, every_ms, &input.state.zone_of(volume.node));
    Some(last_period_ms.saturating_add(every_ms).saturating_add(offset_ms(name, every_ms)))
}

/// Whether the volume is new, and no task has mounted it yet, so that it has no folder.
fn lacks_folder(volume: &VolumeRecord) -> bool {
    volume.is_new.is_some() && volume.is_filled.is_none()
}

/// Returns how long after the beginning of each period the volume `name` is backed up. Each volume
/// has its own offset, so that the backups do not all start at once.
fn offset_ms(name: &str, every_ms: u64) -> u64 {
    fingerprint(name.as_bytes()) % (every_ms / 4).clamp(1, HOUR_MS)
}

/// Returns whether a newly created volume already has data that is worth a backup, as when it was
/// restored from one.
fn needs_backup_although_new(state: &State, name: &str, volume: &VolumeRecord) -> bool {
    // With `on_loss`, data that has replaced other data is backed up at once, because a failover
    // will not restore the other data's backups.
    let has_on_loss = state.on_loss_ms(name).is_some();
    let is_urgent = has_on_loss && volume.is_filled == Some(true);
    state.repositories_of(volume.number).any(|(_, repository)| {
        let has_backup = repository.newest.is_some();
        let is_of_replaced_data = repository.replaced_volume.is_some();
        has_backup && (!is_of_replaced_data || is_urgent || repository.damaged_ms.is_some())
    })
}

/// Returns whether a backup into a volume's `repositories` has failed since `from_ms`, and must not
/// be retried yet.
fn is_waiting_after_failure(input: &PlanInput, repositories: &[&Repository], from_ms: u64) -> bool {
    // Find the repository of the latest attempt. That is one in which a backup is still pending
    // (`is_due`), or else the one that has changed most recently.
    let Some(last_used) = repositories.iter().max_by_key(|it| (it.is_due, it.changed_ms)) else {
        return false;
    };
    let has_failed = !last_used.problem.is_empty() && last_used.changed_ms >= from_ms;

    // A restore that finds the repository damaged also sets `problem`, but does not count in
    // `failures`. No backup has failed then, so there is no reason to wait.
    let is_only_damaged = last_used.failures == 0 && last_used.damaged_ms.is_some();
    if !has_failed || is_only_damaged {
        return false;
    }
    // After too many failures, wait for the next period. Otherwise retry after `AGAIN_MS`.
    last_used.failures >= FAILURES_MAX
        || input.cluster_time_ms() < last_used.changed_ms.saturating_add(AGAIN_MS)
}

/// Returns when the backup period that contains `at_ms` began, which is never later than `at_ms`.
/// Periods last `every_ms`, and are aligned to 03:00 in `zone`.
pub(crate) fn period_begin(at_ms: u64, every_ms: u64, zone: &ZoneRules) -> u64 {
    let utc_offset_ms = |at: i64| zone.minutes_ahead(at / MINUTE_MS) * MINUTE_MS;
    let [at, every] = [at_ms, every_ms].map(|ms| ms.clamp(1, 1 << 60).cast_signed());
    let begin = at - (at + utc_offset_ms(at) - NIGHT_MS).rem_euclid(every);
    // Daylight saving time may have ended since the period began. Use the earlier of the two
    // possible beginnings, so that a backup that was already made still belongs to this period.
    begin.min(begin + utc_offset_ms(at) - utc_offset_ms(begin)).try_into().unwrap_or(0)
}
