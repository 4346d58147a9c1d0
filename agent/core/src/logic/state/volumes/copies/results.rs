//! Records the results of backups and restores: success, failure, or damaged data. As in restic,
//! a volume's backups are stored in a repository. Each repository has a number as its ID.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

use super::BackupCause;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded, volumes::retention::ask_for_pruning},
};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    volumes::copies::{BackupRecord, Repository},
};
use std::collections::BTreeMap;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records that `backup` has been stored in the repository `number`. Then deletes the older
    /// backups and repositories that are no longer needed.
    pub(in crate::logic::state::volumes) fn record_backup(
        &mut self,
        number: u64,
        backup: BackupRecord,
    ) -> CommandOutcome {
        let now = self.stamp_ms;
        let Some(repository) = self.repository(number) else { return CommandOutcome::Done };

        // While this backup was being made, the repository may have been marked for deletion, or a
        // restore may have found it damaged.
        if repository.is_obsolete || repository.damaged_ms.is_some() {
            return CommandOutcome::Done;
        }
        let volume = repository.volume;
        let verify_period_ms = self.verify_period_ms(repository);
        let bytes_before = self.backed_up_bytes(volume).unwrap_or(0);

        // If the volume has lost most of its data, protect the earlier backups.
        if self.allows(levels::HISTORY) {
            self.protect_backups_if_shrunk(volume, &backup);
        }

        // If only a scheduled backup has seen the data that is now missing, a later backup of any
        // kind must not turn that into a reason to refuse a task.
        let bytes = backup.bytes;
        let is_loss_unasked =
            self.backup_before_shrinkage(volume).is_some() && bytes >= bytes_before / 2;

        let Some(repository) = self.repository_mut(number) else { return CommandOutcome::Done };
        record_verification(repository, &backup, verify_period_ms);
        let has_failed_read = repository.unverified_ms.is_some();
        add_newest_backup(repository, backup, now);
        repository.unscheduled_bytes = if repository.is_scheduled_on_own_disk.is_some() {
            Some(bytes_before)
        } else {
            (is_loss_unasked && repository.unscheduled_bytes.is_some()).then_some(bytes)
        };
        let was_large = repository.is_large.take().is_some();

        self.forget_absences(volume);
        self.clean_up_older_backups(volume, number);
        self.clean_up_other_repositories(volume, number, has_failed_read);

        // The other volumes of the group have not waited for a large first backup, so their backups
        // do not fit it. Back up the whole group again, which now transfers only changes.
        if was_large
            && let Some(name) = self.volume_by_number(volume).map(|(name, _)| name.to_owned())
            && self.backup_group_of(&name).len() > 1
        {
            self.request_backup(&name, None, BackupCause::Change);
        }
        CommandOutcome::Done
    }

    /// Records that the first backup in the repository `number` is large. The backup stays due.
    pub(in crate::logic::state::volumes) fn record_large_backup(
        &mut self,
        number: u64,
    ) -> CommandOutcome {
        if let Some(repository) = self.repository_mut(number).filter(|it| it.newest.is_none()) {
            repository.is_large = Some(true);
        }
        CommandOutcome::Done
    }

    /// Stores for how long the scheduled backups of some volumes have been due. `counts_ms` is
    /// indexed by the volumes' numbers.
    pub(in crate::logic::state::volumes) fn record_due_backups(
        &mut self,
        counts_ms: &BTreeMap<u64, u64>,
    ) -> CommandOutcome {
        for volume in self.volumes.iter_mut().flat_map(|volumes| volumes.by_name.values_mut()) {
            volume.backup_due_ms = counts_ms.get(&volume.number).copied();
        }
        CommandOutcome::Done
    }

    /// Cleans up the volume's older backups, after the repository `number` has got a new one.
    fn clean_up_older_backups(&mut self, volume: u64, number: u64) {
        // If backups are more frequent than hourly, reduce older ones to one per hour or day.
        self.thin_backups(number);
        // Delete the backups that are older than the retention period.
        if self.allows(levels::PRUNING) {
            self.expire_backups(volume);
        }
        // Limit how many backups the cluster's state lists. This deletes no data.
        self.shorten_backup_lists();
    }

    /// Deletes repositories that the volume no longer needs, after the repository `number` has got
    /// a new backup. `has_failed_read` says that data in `number` could not be read back, so the
    /// other repositories may still be needed.
    fn clean_up_other_repositories(&mut self, volume: u64, number: u64, has_failed_read: bool) {
        if !self.allows(levels::HISTORY) {
            // Older releases simply keep two repositories for each volume.
            self.end_third_repository(volume, number);
        } else if !has_failed_read {
            self.delete_old_repositories(volume, number);
        }
    }

    /// Records that a backup or a restore has found the repository `number` damaged. The repository
    /// gets no more backups, and a backup that was due goes into a new repository.
    ///
    /// For a restore, `restore_target` is the number of the volume that it was filling.
    /// `has_readable_files` says that the restore has salvaged all files that could be read.
    pub(in crate::logic::state::volumes) fn backups_damaged(
        &mut self,
        number: u64,
        restore_target: Option<u64>,
        reason: String,
        has_readable_files: bool,
    ) -> CommandOutcome {
        let now = self.stamp_ms;
        let Some(repository) = self.repository_mut(number) else {
            return self.record_failure(number, restore_target, reason);
        };
        let before = repository.clone();
        repository.damaged_ms.get_or_insert(now);
        repository.is_due = false;
        repository.pruning = None;

        // The user gets the salvaged files, and is still told about the damage below.
        if has_readable_files && let Some(target) = restore_target {
            self.finish_restore(target);
        }

        if restore_target.is_some_and(|target| self.try_continue_restore(target)) {
            let reason = format!("a backup is damaged: {reason}");
            self.event(
                "volume.not_restored",
                before.volume_name(),
                &bounded(&reason, EVENT_TEXT_BYTES_MAX),
            );
        } else {
            // This discards the target of an unfinished restore. A volume that was completed above
            // is no longer such a target, so it stays.
            self.record_failure(number, restore_target, reason);
        }

        self.retry_in_new_repository(before);
        CommandOutcome::Done
    }

    /// Switches the restore into the volume `target` to an older backup, after it has found damage.
    /// Returns whether `target` should stay.
    fn try_continue_restore(&mut self, target: u64) -> bool {
        // A standby is a copy that another node unpacks in advance, in case the volume's node is
        // lost. It stays as it is.
        let is_standby = self.standby_by_number(target).is_some();
        is_standby || self.fall_back_to_older_backup(target)
    }

    /// Records that a backup or a restore has failed for a reason other than a full disk.
    pub(in crate::logic::state::volumes) fn record_failure(
        &mut self,
        repository: u64,
        restore_target: Option<u64>,
        reason: String,
    ) -> CommandOutcome {
        self.record_backup_or_restore_failure(repository, restore_target, reason, false)
    }

    /// If a backup into the `damaged` repository was due, requests it again at once, in a new
    /// repository at the same location.
    fn retry_in_new_repository(&mut self, damaged: Repository) {
        // If even the repository's first backup was damaged, the storage may be broken, so wait as
        // after any other failure.
        let was_first_backup = damaged.newest.is_none();
        let is_being_deleted = damaged.is_obsolete;
        if !damaged.is_due || was_first_backup || is_being_deleted {
            return;
        }
        let Some((name, volume)) = self.volume_by_number(damaged.volume) else { return };
        let (name, volume) = (name.to_owned(), volume.clone());

        // Repeat the original request. Volumes that are used together are backed up in a fixed
        // order, and `group_position` keeps this volume's turn.
        let cause = match damaged {
            Repository { is_automatic: false, .. } => BackupCause::User,
            Repository { is_scheduled_on_own_disk: Some(_), .. } => BackupCause::Schedule,
            _ => BackupCause::Change,
        };
        let Repository { location, group_position, .. } = damaged;
        if self.has_or_can_create_repository(&volume, &location) {
            // `None`: the retry is not part of a scheduled run.
            self.mark_backup_due(&name, &volume, location, cause, group_position, None);
        }
    }

    /// Records that a backup into the repository `number`, or a restore from it, has failed. For a
    /// restore, `restore_target` is the number of the incomplete new volume, whose data is then
    /// deleted. `is_full` says that the backup's storage has run out of space.
    pub(in crate::logic::state::volumes) fn record_backup_or_restore_failure(
        &mut self,
        number: u64,
        restore_target: Option<u64>,
        reason: String,
        is_full: bool,
    ) -> CommandOutcome {
        let now = self.stamp_ms;
        let is_backup = restore_target.is_none();
        let reason = bounded(&reason, EVENT_TEXT_BYTES_MAX);
        let mut volume_name = restore_target.and_then(|target| self.discard_restore_target(target));

        if let Some(repository) = self.repository_mut(number) {
            let volume_number = repository.volume;
            repository.problem = reason.clone();
            repository.changed_ms = now;
            if is_backup {
                repository.is_due = false;
                repository.is_full = is_full;
                repository.failures = repository.failures.saturating_add(1);
            }
            if is_backup && is_full {
                self.free_space_after_failed_backup(number);
            }
            if volume_name.is_none() {
                volume_name = self.volume_by_number(volume_number).map(|(name, _)| name.to_owned());
            }
        }

        let event = if is_backup { "volume.not_copied" } else { "volume.not_restored" };
        self.event(event, &volume_name.unwrap_or_default(), &reason);
        CommandOutcome::Done
    }

    /// Marks the volume `number` for deletion and returns its name, if a restore is still filling
    /// it.
    fn discard_restore_target(&mut self, number: u64) -> Option<String> {
        let target = self
            .volumes
            .as_mut()?
            .trashed
            .get_mut(&number)
            .filter(|it| it.restore_source.is_some())?;
        target.is_expired = true;
        Some(target.name.clone())
    }

    /// Frees disk space for the next attempt, after a backup into the repository `number` has
    /// failed on a full disk.
    fn free_space_after_failed_backup(&mut self, number: u64) {
        let supports_pruning = self.allows(levels::PRUNING);
        // From this level on, the leader has deleted what would help before it records the failure.
        let deletes_backups = !self.allows(levels::DISK_ORDER);
        let Some(repository) = self.repository_mut(number) else { return };
        let location = repository.location.clone();
        if repository.newest.is_none() {
            // The backups of devices must not keep a server from making its first one.
            if deletes_backups && repository.device.is_none() {
                self.try_delete_device_backups(&location, false);
            }
            return;
        }

        // Ask restic to prune the partial data of the failed backup. `None` means that no complete
        // backup expires. A damaged repository is never changed.
        let is_damaged = repository.damaged_ms.is_some();
        if supports_pruning && !is_damaged {
            ask_for_pruning(repository, None);
        }
        if !deletes_backups {
            return;
        }

        // A repository is stored by a node, in a bucket, or in a folder that the user has chosen.
        // Nodes free space in their own storage, but not in such a folder, and not for a scheduled
        // backup on the volume's own disk. So delete old backups there now. The latter deletes only
        // backups of its own kind.
        let is_unasked = repository.is_scheduled_on_own_disk.is_some();
        if repository.device.is_some() {
            self.delete_own_backups_of_device(number);
        } else if repository.is_in_folder() || is_unasked {
            self.delete_backups_for_room(&location, is_unasked);
        }
    }
}

/// Makes `backup` the repository's newest backup, and ends the request for it.
fn add_newest_backup(repository: &mut Repository, backup: BackupRecord, now_ms: u64) {
    // While a backup is due, `changed_ms` is the time of the request. A request that came after
    // this backup began asks for newer data, so it stays due.
    let requested_ms = repository.changed_ms;
    let was_requested_again = backup.at_ms < requested_ms;
    if !was_requested_again {
        repository.is_due = false;
    }
    move_newest_to_older_backups(repository);

    repository.newest = Some(backup);
    // A "round" is one run of a frequent schedule. The round that requested this backup decides
    // later whether the backup is deleted early.
    repository.newest_round_ms = repository.due_round_ms;
    repository.changed_ms = now_ms;
    repository.failures = 0;
    // The newest backup now holds the volume's current data, not that of a volume that was
    // replaced.
    repository.replaced_volume = None;
    repository.problem.clear();
}

/// Appends the repository's newest backup, if it has one, to its list of older backups.
fn move_newest_to_older_backups(repository: &mut Repository) {
    // If an import or a restore has replaced the volume's data, this is the last backup of the old
    // data, and must not be thinned out. Thinning skips backups that have no `round_ms`.
    let was_data_replaced = repository.replaced_volume.is_some();
    if was_data_replaced {
        repository.newest_round_ms = None;
    }
    repository.older_backups.extend(repository.newest_listed());
}

/// Records whether the new `backup` could read the repository's data back.
///
/// To detect damage, each backup job also reads back a slice of the stored data. The slices follow
/// a timetable that covers all data once per `verify_period_ms`. Some jobs read the whole backup.
fn record_verification(repository: &mut Repository, backup: &BackupRecord, verify_period_ms: u64) {
    let details = backup.details.unwrap_or_default();
    // `is_unverified` is set if the job tried to read data back, and failed.
    let has_read_failed = details.is_unverified.is_some();
    if has_read_failed {
        record_failed_read(repository, backup.at_ms);
        return;
    }
    // The job has read every slice that was scheduled to be read by `until_ms`.
    if let Some(until_ms) = details.read_until_ms {
        record_read_slice(repository, until_ms, verify_period_ms);
    }

    // A full read verifies everything up to this backup, and clears earlier failures.
    let was_read_in_full = backup.is_verified;
    if was_read_in_full {
        repository.verified_ms = Some(backup.at_ms);
        repository.unverified_ms = None;
    }
}

/// Records that the backup made at `at_ms` could not read its slice of the stored data.
fn record_failed_read(repository: &mut Repository, at_ms: u64) {
    // `unverified_ms` holds the times of the first and the last failure.
    let first_ms = repository.unverified_ms.map_or(at_ms, |(first_ms, _)| first_ms);
    repository.unverified_ms = Some((first_ms, at_ms));

    // Skip the unread slice. Otherwise the next one would be larger after each failure, and might
    // never fit under a bucket's daily download limit.
    repository.read_until_ms = Some(at_ms);
}

/// Records progress in verifying a repository. Its data is read back in slices, on a timetable that
/// covers everything once per `verify_period_ms`. Every slice that the timetable had scheduled by
/// `until_ms` has now been read.
///
/// The backups up to the time `verified_ms` count as verified. With a period of a week and no
/// failed read, that time advances to one week before `until_ms`.
fn record_read_slice(repository: &mut Repository, until_ms: u64, verify_period_ms: u64) {
    repository.read_until_ms = Some(until_ms);
    let period_start_ms = until_ms.saturating_sub(verify_period_ms);
    // `unverified_ms` holds the times of the first and the last failed read, if any.
    match repository.unverified_ms {
        // No read has failed. Advance `verified_ms`, but only if some backup was verified before.
        None => repository.verified_ms = repository.verified_ms.map(|ms| ms.max(period_start_ms)),
        // A full period has passed since the last failure, so forget the failures.
        Some((_, last_failure_ms)) if period_start_ms >= last_failure_ms => {
            repository.verified_ms = Some(period_start_ms);
            repository.unverified_ms = None;
        }
        // Not all data has been read since the last failure.
        Some(_) => {}
    }
}
