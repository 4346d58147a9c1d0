//! Builds the `BackupOrder`s with which the leader tells a node to back up, restore or move a
//! volume. Each order copies data between a volume and a restic-style backup repository. Volumes
//! and repositories are identified by numbers.

use super::{images_for, images_with_logins, repository_secret, with_address};
use crate::logic::{
    levels,
    replica::{
        Config, cluster::time::ClockTracker, projects::secret_encryption::decrypt_secret_by_name,
    },
    state::State,
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{COPIES_READ_WITHIN_MS, COPY_RATE},
    },
    projects::{
        project::ProjectName,
        secret::{SecretName, SecretValue},
        secret_text,
    },
    services::{container::Image, task::TaskState},
    volumes::{
        backup_options::{NIGHTLY, VolumeBackupOptions},
        copies::{
            BackupOrder, MoveStep, MovingVolume, Repository, RepositoryAccess, StandbyVolume,
            VolumeMove,
        },
        volume::TrashedVolume,
    },
};

/// A backup that a user asks for is read back if the last backup had at most this size.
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
        reports_damage: state.allows(levels::DAMAGED_COPIES),
        may_lack_files: false,
        may_stay_unverified: false,
        is_first: false,
        reports_large: false,
        spares_disk: false,
        is_on_device: state.is_device(node),
        shares_pause: false,
        size: state.size_of(name),
        options: VolumeBackupOptions { pause_ms: 0, ..NIGHTLY.clone() },
        task: None,
        rate: None,
        step: None,
        images: Vec::new(),
    };

    if let Some(moving) = state.moving()
        && let Some(part) = moving.next_volume().filter(|part| part.new == volume)
    {
        return move_order(base_order, moving, part, state, config);
    }
    if let Some(arriving) = arriving {
        return restore_order(base_order, arriving, state, config);
    }
    let rate = state.project_backup_options(name).and_then(|backups| backups.rate);
    if let Some(standby) = standby {
        let rate = rate.or(Some(COPY_RATE));
        return standby_order(BackupOrder { rate, ..base_order }, standby, state, config);
    }
    let mut order = backup_order(BackupOrder { rate, ..base_order }, name, node, state)?;

    // Fill in the secrets of `backup.before`. A word whose secret is not set stays a template, and
    // the backup fails.
    let project = state.project_of_volume(name);
    let value_of =
        |name: &str| decrypt_secret_by_name(&SecretName::new(project.clone(), name), state, config);
    for word in &mut order.options.pre_backup_command {
        if secret_text::is_text(word) && secret_text::names(word).all(|it| value_of(it).is_some()) {
            *word = secret_text::fill_leniently(word, &value_of);
        }
    }
    Some(order)
}

/// Completes `base_order` for the current stage of moving the volume `part` to another node.
///
/// A move has three stages. `Early` makes a first backup of the old volume, `Last` makes the final
/// backup, and `Fill` restores the final backup into the new volume.
fn move_order(
    base_order: BackupOrder,
    moving: &VolumeMove,
    part: &MovingVolume,
    state: &State,
    config: &Config,
) -> Option<BackupOrder> {
    // Identify the move by the new volume's number and the stage, so that the outcome can be
    // recorded for it.
    let move_stage = Some((part.new, moving.step));
    Some(match moving.step {
        MoveStep::Early | MoveStep::Last => {
            // During the early backup, the target node can already pull the services' images. This
            // is off until the whole cluster runs a release that supports it.
            let pulls_images = moving.step == MoveStep::Early && state.allows(levels::LOCAL_COPIES);
            // The backup reads from the old volume's node, so look up its address.
            let volume_node = with_address(moving.from, state)?;
            let images = if pulls_images {
                images_for(moving.to, |name| moving.has(name), state, config)
            } else {
                Vec::new()
            };
            let is_on_device = state.is_device(moving.from);
            BackupOrder {
                step: move_stage,
                volume: part.old,
                volume_node,
                is_on_device,
                images,
                ..base_order
            }
        }
        MoveStep::Fill => BackupOrder {
            step: move_stage,
            restore_from: Some(part.snapshot.clone()),
            ..base_order
        },
    })
}

/// Completes `base_order` for restoring a backup into the new volume `arriving`. Returns `None` if
/// that volume is no longer to be restored from the order's repository.
///
/// `TrashedVolume` is the type of any volume that is not in use, including an unfinished new one.
fn restore_order(
    base_order: BackupOrder,
    arriving: &TrashedVolume,
    state: &State,
    config: &Config,
) -> Option<BackupOrder> {
    let repository = base_order.repository;
    let source =
        arriving.restore_source.as_ref().filter(|source| source.repository == repository)?;

    // Allow restoring only the readable files of a damaged backup if all of these hold:
    // - The cluster can record damage (`reports_damage`).
    // - The new volume has another name than the original, so partial data cannot replace that.
    // - The restore cannot fall back to an older backup (`began_with` is unset).
    let may_lack_files = base_order.reports_damage
        && state.repository(repository)?.volume_name() != arriving.name.as_str()
        && source.began_with.is_none();

    // A failover replaces the volume with older data, which is pointless if its services cannot
    // start. So the node must also fetch their images, and the failover fails if it cannot.
    let images = if source.is_failover.is_some() {
        failover_images(&base_order, state, config)
    } else {
        Vec::new()
    };
    Some(BackupOrder {
        restore_from: Some(source.snapshot.clone()),
        may_lack_files,
        images,
        ..base_order
    })
}

/// Completes `base_order` for updating `standby`, a backup that is kept unpacked on another node
/// for a failover. Returns `None` if the order's repository has no backup to unpack there.
fn standby_order(
    base_order: BackupOrder,
    standby: &StandbyVolume,
    state: &State,
    config: &Config,
) -> Option<BackupOrder> {
    let (source_repository, backup) = state.backup_to_unpack(standby)?;
    if source_repository != base_order.repository {
        return None;
    }
    // Have the node also fetch the images of the volume's services, so that they start quickly in a
    // failover. This is off until the whole cluster runs a release that supports it.
    let images = if state.allows(levels::STACK_FAILOVER) {
        failover_images(&base_order, state, config)
    } else {
        Vec::new()
    };
    Some(BackupOrder {
        restore_from: Some(backup.snapshot.clone()),
        is_standby: true,
        images,
        ..base_order
    })
}

/// Returns the images that the order's node needs in order to take over the volume's services.
fn failover_images(
    order: &BackupOrder,
    state: &State,
    config: &Config,
) -> Vec<(Image, Option<SecretValue>)> {
    let (node, _address) = &order.volume_node;
    images_with_logins(*node, state.failover_containers(&order.name), state, config)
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
    if !state.may_add_to(state.volume_by_number(volume)?.1, target) {
        return None;
    }
    let options = state.volume_backup_options(name).clone();
    let verify_ms = state.verify_period_ms(target);
    // An update of a service may be waiting for this backup, in which case less is verified.
    let is_awaited_by_update =
        state.awaited_volumes().contains(name) || state.is_awaited_in_turn(name, at_ms);

    // The default rate keeps routine backups in the background. It does not hold up a person, an
    // update or a stopped service.
    let is_awaited = !target.is_automatic || is_awaited_by_update;
    let default_rate = (!is_awaited).then_some(COPY_RATE);

    // Each of these features is off until the whole cluster runs the release that introduced it.
    // `PLACES` and `HISTORY` are just names for the version numbers of those releases.
    let supports_unverified_backups = state.allows(levels::PLACES);
    let supports_verifying_packs = state.allows(levels::HISTORY);

    // The node reports a large first backup instead of making it, and gets this order again once
    // nothing waits for that backup. But a volume's very first one fails if it is large, unless a
    // user has asked for it, or has named a place for it.
    let is_known_as_large = target.is_large.is_some();
    let is_first = state.repositories_of(volume).all(|(_, sibling)| sibling.newest.is_none());
    let may_be_large = !is_first || !target.is_automatic || target.external_storage().is_some();
    let is_unmeasured = target.newest.is_none() && !is_known_as_large;

    let has_pre_backup_command = !options.pre_backup_command.is_empty();
    Some(BackupOrder {
        is_automatic: target.is_automatic,
        rate: base_order.rate.or(default_rate),
        // Backups that run more often than hourly are later thinned out to one per hour or day.
        // `due_round_ms`, the scheduled time, is set only if this backup may be deleted that way.
        is_thinnable: target.due_round_ms.is_some(),
        // A service is down during a last pass, which therefore reads back only what it adds.
        verifies: !state.is_in_last_pass(name)
            && needs_full_verification(target, at_ms, verify_ms, is_awaited_by_update),
        // In a bucket, the backup counts even if reading it back fails.
        may_stay_unverified: target.is_in_bucket() && supports_unverified_backups,
        // Also read back some of the repository's older data files (restic's "packs").
        packs_to_verify: supports_verifying_packs
            .then(|| older_packs_to_verify(target, at_ms, verify_ms, is_awaited_by_update)),
        // The backup is incremental. Without a snapshot id, `snapshot` returns the newest one.
        parent: target.snapshot(None),
        is_first: is_first && !is_known_as_large,
        reports_large: is_unmeasured && may_be_large && state.allows(levels::LARGE_BACKUPS),
        spares_disk: target.is_scheduled_on_own_disk.is_some(),
        task: if has_pre_backup_command { pre_backup_task(name, node, state) } else { None },
        options,
        ..base_order
    })
}

/// Returns the name of the task in which a backup's `before` command runs, such as a database dump.
/// That is a running task on `node` that uses the volume `volume_name`. It belongs to the project
/// that has declared the command, even if others mount the same folder.
fn pre_backup_task(volume_name: &str, node: NodeId, state: &State) -> Option<String> {
    let project = state.project_of_volume(volume_name);
    let running = state
        .tasks
        .on(node)
        .filter(|task| task.should_run && task.last_report.state == TaskState::Running);
    let users = Vec::from_iter(state.users_of_volume(volume_name));
    let volume_users = running
        .filter(|task| ProjectName::from_full_name(&task.service) == project)
        .filter(|task| users.contains(&task.service.as_str()));
    // The sort key puts databases first.
    let task =
        volume_users.min_by_key(|task| (state.backup_order_key(&task.service), &task.service))?;
    Some(format!("{}.{}", task.service, task.number.0))
}

/// Selects the existing pack files that the backup at `at_ms` reads back, to detect damage.
///
/// All files are read once in each period of `verify_ms`. So a backup's share depends on the time
/// since the last share was read. With a period of a week, a daily backup reads a seventh.
fn older_packs_to_verify(
    repository: &Repository,
    at_ms: u64,
    verify_ms: u64,
    is_awaited_by_update: bool,
) -> (u16, u32) {
    // If a service's update waits for this backup, select no files. The next backup catches up.
    if is_awaited_by_update {
        return packs_to_verify(at_ms, at_ms, verify_ms);
    }
    let last_read_ms = repository.read_until_ms.unwrap_or(repository.created_ms);
    packs_to_verify(last_read_ms, at_ms, verify_ms)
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

    // If earlier backups could not be read back, a manual backup makes up for that.
    let is_manual_backup = !repository.is_automatic;
    let has_unverified_backups = repository.unverified_ms.is_some();
    if is_manual_backup && has_unverified_backups {
        return true;
    }

    // A user who sets a period above the default of a week wants to save downloads. So do not read
    // the whole backup.
    let saves_downloads = verify_ms > COPIES_READ_WITHIN_MS;
    if saves_downloads {
        return false;
    }

    // Catch up on an overdue verification, but do not delay an update for it.
    if is_verification_overdue(repository, at_ms, verify_ms) && !is_awaited_by_update {
        return true;
    }
    is_cheap_to_verify(repository, previous_backup.bytes, at_ms, is_awaited_by_update)
}

/// Whether a backup of about `bytes` is small enough to read it back whole on this occasion. A
/// small backup is read daily and before each update of a service. A manual backup is read up to
/// a higher limit.
fn is_cheap_to_verify(
    repository: &Repository,
    bytes: u64,
    now_ms: u64,
    is_awaited_by_update: bool,
) -> bool {
    let is_daily_read_due = is_missing_or_older(repository.verified_ms, DAILY_MS, now_ms);
    if bytes <= DAILY_VERIFY_BYTES_MAX && (is_awaited_by_update || is_daily_read_due) {
        return true;
    }
    let is_manual = !repository.is_automatic;
    is_manual && bytes <= MANUAL_VERIFY_BYTES_MAX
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
