//! Builds the `BackupOrder`s with which the leader tells a node to back up, restore or move a
//! volume. Each order copies data between a volume and a restic-style backup repository. Volumes
//! and repositories are identified by numbers.

use super::{images_for, images_with_logins, repository_secret, with_address};
use crate::logic::{
    kinds,
    replica::{Config, cluster::time::ClockTracker},
    state::State,
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{COPIES_READ_WITHIN_MS, COPY_RATE},
    },
    services::task::TaskState,
    volumes::{
        backup_options::{NIGHTLY, VolumeBackupOptions},
        copies::{BackupOrder, MoveStep, Repository, RepositoryAccess},
    },
};

/// A backup that a user asks for is read back if the last backup had at most this size. At the
/// default rate, that takes 26 seconds.
const MANUAL_VERIFY_BYTES_MAX: u64 = 512 << 20;

/// Other backups of at most this size are read back whole about once a day, and before an update.
const DAILY_VERIFY_BYTES_MAX: u64 = 64 << 20;

const DAILY_MS: u64 = 20 * 3_600_000;

/// Builds the order that copies data between `volume` and the backup `repository`. The state
/// determines what kind of work that is: a stage of a move to another node, a restore, the update
/// of a standby (a backup that is kept unpacked on another node), or else a backup.
///
/// Returns `None` if the volume, the repository or the need for the work is gone.
pub(super) fn copy_order(
    repository: u64,
    volume: u64,
    access: RepositoryAccess,
    state: &State,
    config: &Config,
    time: &ClockTracker,
    now: u64,
) -> Option<BackupOrder> {
    // A volume whose data is still arriving is listed among the trashed volumes.
    let arriving = state.trashed_volumes().find(|arriving| arriving.record.number == volume);
    let standby = state.standby_by_number(volume).map(|(_, standby)| standby);
    let named_record = arriving
        .map(|arriving| (arriving.name.as_str(), &arriving.record))
        .or_else(|| state.volume_by_number(volume));
    let (name, node) = named_record
        .map(|(name, record)| (name, record.node))
        .or(standby.map(|standby| (standby.name.as_str(), standby.node)))?;
    let at_ms = time.reading(now);

    // These defaults are for moves and restores, which skip no files and have no rate limit.
    let base_order = BackupOrder {
        repository,
        storage: access,
        secret: repository_secret(repository, state, config)?,
        name: name.to_owned(),
        volume,
        volume_node: with_address(node, state)?,
        at_ms,
        restore_from: None,
        is_automatic: false,
        is_thinnable: false,
        verifies: false,
        packs_to_verify: None,
        parent: None,
        is_standby: false,
        reports_damage: state.allows(kinds::DAMAGED_COPIES),
        may_lack_files: false,
        may_stay_unverified: false,
        is_first: false,
        size: state.size_of(name),
        options: VolumeBackupOptions { pause_ms: 0, ..NIGHTLY.clone() },
        task: None,
        rate: None,
        step: None,
        images: Vec::new(),
    };

    // A move, a restore and a standby each need their own kind of order.
    if let Some(moving) = state.moving()
        && let Some(part) = moving.next_volume().filter(|part| part.new == volume)
    {
        let step = Some((volume, moving.step));
        return Some(match moving.step {
            MoveStep::Early | MoveStep::Last => BackupOrder {
                step,
                volume: part.old,
                volume_node: with_address(moving.from, state)?,
                images: match moving.step == MoveStep::Early && state.allows(kinds::LOCAL_COPIES) {
                    true => images_for(moving.to, |name| moving.has(name), state, config),
                    false => Vec::new(),
                },
                ..base_order
            },
            MoveStep::Fill => {
                BackupOrder { step, restore_from: Some(part.snapshot.clone()), ..base_order }
            }
        });
    }

    let failover_images =
        || images_with_logins(node, state.failover_containers(name), state, config);
    if let Some(arriving) = arriving {
        // An incomplete backup never takes the place of its volume. It is restored only under
        // another name, and as the last resort.
        let source =
            arriving.restore_source.as_ref().filter(|source| source.repository == repository)?;
        let may_lack_files = base_order.reports_damage
            && state.repository(repository)?.volume_name() != name
            && source.began_with.is_none();
        return Some(BackupOrder {
            restore_from: Some(source.snapshot.clone()),
            may_lack_files,
            // A failover fails if it cannot fetch the images. So it discards no recent writes for a
            // service that could not start anyway.
            images: if source.is_failover.is_some() { failover_images() } else { Vec::new() },
            ..base_order
        });
    }
    let rate = Some(
        state.project_backup_options(name).and_then(|backups| backups.rate).unwrap_or(COPY_RATE),
    );
    if let Some(standby) = standby {
        let (_, backup) = state
            .backup_to_unpack(standby)
            .filter(|(source_repository, _)| *source_repository == repository)?;
        return Some(BackupOrder {
            restore_from: Some(backup.snapshot.clone()),
            is_standby: true,
            images: if state.allows(kinds::STACK_FAILOVER) {
                failover_images()
            } else {
                Vec::new()
            },
            rate,
            ..base_order
        });
    }

    backup_order(BackupOrder { rate, ..base_order }, name, node, state)
}

/// Completes `base_order` for a backup of the volume `name`, which is on `node`. Adds the
/// user's backup options, and how much to verify. Returns `None` if the repository is gone.
fn backup_order(
    base_order: BackupOrder,
    name: &str,
    node: NodeId,
    state: &State,
) -> Option<BackupOrder> {
    let BackupOrder { repository, volume, at_ms, .. } = base_order;
    let target = state.repository(repository)?;
    let options = state.volume_backup_options(name).clone();

    // The backup's `before` command, such as a database dump, runs in a task that uses the volume.
    let running = state.tasks.values().filter(|task| {
        task.should_run && task.last_report.state == TaskState::Running && task.node == node
    });
    let volume_users = running.filter(|task| {
        !options.pre_backup_command.is_empty()
            && state.users_of_volume(name).any(|user| user == task.service)
    });
    let verify_ms = state.verify_period_ms(target);
    let is_awaited_by_update = state.awaited_volumes().contains(name);

    // To detect damage, all stored data is read back once in each period of `verify_ms`, a slice
    // with each backup. For example, with a period of a week, a daily backup reads a seventh. The
    // slice is given as a time span, from where the last one ended (`read_until_ms`) to now
    // (`at_ms`). If an update waits for this backup, leave it empty; the next backup catches up.
    let slice_start_ms = if is_awaited_by_update {
        at_ms
    } else {
        target.read_until_ms.unwrap_or(target.created_ms)
    };
    // Each of these two features is off until the whole cluster runs the release that introduced
    // it. `PLACES` and `HISTORY` identify those releases.
    let supports_unverified_backups = state.allows(kinds::PLACES);
    let supports_verifying_slices = state.allows(kinds::HISTORY);
    Some(BackupOrder {
        is_automatic: target.is_automatic,
        // `due_round_ms` is set if a schedule that runs more often than hourly has requested this
        // backup. Such backups are later thinned out to one per hour or day.
        is_thinnable: target.due_round_ms.is_some(),
        // Whether to read the whole new backup back, and not just the data that it adds.
        verifies: needs_full_verification(target, at_ms, verify_ms, is_awaited_by_update),
        // In a bucket, the backup counts even if reading it back fails.
        may_stay_unverified: target.is_in_bucket() && supports_unverified_backups,
        // The slice of older data, as a range of the pack files in which restic stores it.
        packs_to_verify: supports_verifying_slices
            .then(|| packs_to_verify(slice_start_ms, at_ms, verify_ms)),
        // The newest snapshot, on which this incremental backup builds.
        parent: target.snapshot(None),
        is_first: state.repositories_of(volume).all(|(_, sibling)| sibling.newest.is_none()),
        // Choose the task for the `before` command. The sort key puts databases first.
        task: volume_users
            .min_by_key(|task| (state.backup_order_key(&task.service), &task.service))
            .map(|task| format!("{}.{}", task.service, task.number.0)),
        options,
        ..base_order
    })
}

/// Selects the pack files of a backup repository to verify for the time from `from_ms` to `to_ms`.
/// Packs are selected by the first 16 bits of their ids; the result is the first such value, and
/// the number of values.
///
/// The values are spread evenly over a round of `round_ms`. So every pack is read once in each
/// round, however often backups are made.
fn packs_to_verify(from_ms: u64, to_ms: u64, round_ms: u64) -> (u16, u32) {
    let [from, to] = [from_ms, to_ms].map(|ms| (u128::from(ms) << 16) / u128::from(round_ms));
    (from as u16, to.saturating_sub(from).min(1 << 16) as u32)
}

/// Whether to verify the backup that starts at `at_ms` by reading all of it back, instead of only
/// the data that it adds. `verify_ms` is the period within which all stored data should be read
/// once. `is_awaited_by_update` says that the update of a service waits for this backup.
fn needs_full_verification(
    repository: &Repository,
    at_ms: u64,
    verify_ms: u64,
    is_awaited_by_update: bool,
) -> bool {
    // A repository's first backup is always read back.
    let Some(previous_backup) = &repository.newest else { return true };

    // If earlier backups could not be read back, a backup that a user requests makes up for that.
    // (`is_automatic` describes the repository's pending backup, which is this one.)
    let is_requested_by_user = !repository.is_automatic;
    let has_unverified_backups = repository.unverified_ms.is_some();
    if has_unverified_backups && is_requested_by_user {
        return true;
    }

    // A period above the default of a week is meant to limit downloads, as from a bucket. So do not
    // cause any extra reads.
    let default_verify_ms = COPIES_READ_WITHIN_MS;
    if verify_ms > default_verify_ms {
        return false;
    }

    // Catch up on an overdue verification, but do not delay an update for it.
    if is_verification_overdue(repository, at_ms, verify_ms) && !is_awaited_by_update {
        return true;
    }

    // Small backups are cheap to read, so they are read daily, and before each update.
    let last_full_read_ms = repository.verified_ms;
    let is_daily_read_due = is_missing_or_older(last_full_read_ms, DAILY_MS, at_ms);
    let is_small = previous_backup.bytes <= DAILY_VERIFY_BYTES_MAX;
    if is_small && (is_awaited_by_update || is_daily_read_due) {
        return true;
    }
    is_requested_by_user && previous_backup.bytes <= MANUAL_VERIFY_BYTES_MAX
}

/// Whether the verification of a repository's stored data has made no progress for `period_ms`.
///
/// Normally each backup also reads back a slice of the older data, so this does not happen. But a
/// node that runs an old release of Disco does not read such slices.
fn is_verification_overdue(repository: &Repository, now_ms: u64, period_ms: u64) -> bool {
    let last_full_read_ms = repository.verified_ms;
    let last_slice_read_ms = repository.read_until_ms;
    is_missing_or_older(last_full_read_ms.max(last_slice_read_ms), period_ms, now_ms)
}

/// Whether the time `time_ms` is unset, or is at least `age_ms` before `now_ms`.
fn is_missing_or_older(time_ms: Option<u64>, age_ms: u64, now_ms: u64) -> bool {
    time_ms.is_none_or(|time_ms| now_ms >= time_ms.saturating_add(age_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::{
        base::{duration::DAY_MS, limits::BUCKET_READ_WITHIN_MS},
        volumes::copies::{BackupRecord, RepositoryLocation},
    };

    #[test]
    fn a_month_of_copies_reads_half_of_a_bucket_also_if_they_are_small_and_asked_for() {
        let mut repository =
            Repository::new(1, "data", RepositoryLocation::Bucket(Box::default()), 0);
        repository.newest = Some(BackupRecord {
            snapshot: String::new(),
            at_ms: 0,
            bytes: 9,
            is_verified: true,
            details: None,
        });
        let mut read = 0;
        for at_ms in (1..=31).map(|day| day * DAY_MS) {
            assert!(!needs_full_verification(&repository, at_ms, BUCKET_READ_WITHIN_MS, false));
            read += packs_to_verify(at_ms - DAY_MS, at_ms, BUCKET_READ_WITHIN_MS).1;
        }
        assert_eq!(read, 1 << 15);
        assert!(needs_full_verification(&repository, DAY_MS, COPIES_READ_WITHIN_MS, false));
        repository.unverified_ms = Some((0, 0));
        assert!(needs_full_verification(&repository, DAY_MS, BUCKET_READ_WITHIN_MS, false));
    }

    #[test]
    fn the_shares_of_a_week_cover_each_pack_once_however_often_copies_are_made() {
        for every_ms in [60_000, 3_600_000, 86_400_000, COPIES_READ_WITHIN_MS] {
            let mut reads = vec![0; 1 << 16];
            let begin = 1_798_000_123_456;
            for at_ms in (begin..begin + COPIES_READ_WITHIN_MS).step_by(every_ms as usize) {
                let (first, count) =
                    packs_to_verify(at_ms, at_ms + every_ms, COPIES_READ_WITHIN_MS);
                (0..count)
                    .for_each(|step| reads[usize::from(first.wrapping_add(step as u16))] += 1);
            }
            assert!(reads.iter().all(|reads| *reads == 1), "every {every_ms} ms");
        }
        assert_eq!(
            [packs_to_verify(0, 9_000, 1_000).1, packs_to_verify(500, 0, 1_000).1],
            [1 << 16, 0]
        );
    }
}
