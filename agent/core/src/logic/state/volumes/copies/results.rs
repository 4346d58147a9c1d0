//! Records the results of backups and restores: success, failure, or damaged data. As in restic,
//! a volume's backups are stored in a repository. Each repository has a number as its ID.
//!
//! `state.allows(kinds::X)` is true once the whole cluster is upgraded to a release with feature X.

use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome, events::bounded, volumes::retention::ask_for_pruning},
};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    volumes::copies::{BackupRecord, Repository},
};

impl State {
    /// Records that `backup` has been stored in the repository `number`. Then cleans up what the
    /// new backup has made unnecessary: first the volume's old backups, and then its old
    /// repositories.
    pub(in crate::logic::state::volumes) fn record_backup(
        &mut self,
        number: u64,
        backup: BackupRecord,
    ) -> CommandOutcome {
        let now = self.stamp_ms;
        // `HISTORY` introduced two rules that are used below: protecting backups after a loss of
        // data, and deleting whole repositories by their age.
        let has_retention_rules = self.allows(kinds::HISTORY);
        let Some(repository) = self.repository(number) else { return CommandOutcome::Done };

        // While this backup was being made, the repository may have been marked for deletion, or a
        // restore may have found it damaged.
        if repository.is_obsolete || repository.damaged_ms.is_some() {
            return CommandOutcome::Done;
        }
        let volume = repository.volume;
        let verify_period_ms = self.verify_period_ms(repository);

        // If the volume has lost most of its data, protect the earlier backups.
        if has_retention_rules {
            self.protect_backups_if_shrunk(volume, &backup);
        }

        let Some(repository) = self.repository_mut(number) else { return CommandOutcome::Done };
        record_verification(repository, &backup, verify_period_ms);
        let is_verified = repository.unverified_ms.is_none();
        add_newest_backup(repository, backup, now);

        // If backups are more frequent than hourly, reduce older ones to one per hour or day.
        self.thin_backups(number);
        // `PRUNING` introduced deleting single backups from a repository. Delete those that are
        // older than the retention period.
        if self.allows(kinds::PRUNING) {
            self.expire_backups(volume);
        }
        // Limit how many backups the cluster's state lists. This deletes no data.
        self.shorten_backup_lists();

        // If the volume's backups have changed location, delete repositories at earlier locations.
        // Before `HISTORY`, a volume keeps at most two. Since then, they are deleted by age and
        // count, and only once the new backup has been read back successfully.
        if !has_retention_rules {
            self.end_third_repository(volume, number);
        } else if is_verified {
            self.delete_old_repositories(volume, number);
        }
        CommandOutcome::Done
    }

    /// Records that a backup or a restore has found the repository `number` damaged. The repository
    /// gets no more backups, and one that was due goes into a new repository.
    ///
    /// For a restore, `restore_target` is the number of the volume that it was filling. The restore
    /// then ends in one of three ways. If it has salvaged all files that could be read
    /// (`has_readable_files`), it completes with those. Otherwise it switches to an older backup,
    /// or else fails.
    pub(in crate::logic::state::volumes) fn backups_damaged(
        &mut self,
        number: u64,
        restore_target: Option<u64>,
        reason: String,
        has_readable_files: bool,
    ) -> CommandOutcome {
        let now = self.stamp_ms;
        // The cause of the failure is damage, and not a full disk.
        let is_full = false;
        let Some(repository) = self.repository_mut(number) else {
            return self.record_backup_or_restore_failure(number, restore_target, reason, is_full);
        };
        let before = repository.clone();
        repository.damaged_ms.get_or_insert(now);
        repository.is_due = false;
        repository.pruning = None;

        // A restore that has salvaged all readable files is completed with those.
        if has_readable_files && let Some(target) = restore_target {
            self.finish_restore(target);
        }

        // Switch to an older backup if possible. The target may also be a standby: a copy that
        // another node unpacks in advance, in case the volume's node is lost. A standby is simply
        // kept.
        let restore_continues = match restore_target {
            Some(target) => {
                self.standby_by_number(target).is_some() || self.fall_back_to_older_backup(target)
            }
            None => false,
        };
        if restore_continues {
            // Only tell the user that this particular backup could not be restored.
            let reason = format!("a backup is damaged: {reason}");
            self.event(
                "volume.not_restored",
                before.volume_name(),
                &bounded(&reason, EVENT_TEXT_BYTES_MAX),
            );
        } else {
            // Report the error, and discard the target of an unfinished restore. A volume that was
            // completed above is no longer such a target, so it stays.
            self.record_backup_or_restore_failure(number, restore_target, reason, is_full);
        }

        self.retry_in_new_repository(before);
        CommandOutcome::Done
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
        // Repeat the original request, with the same position among the volumes of its group. That
        // needs a new repository, and `has_repository_for` says whether the cluster's limit allows
        // one.
        let Repository { location, is_automatic, group_position, .. } = damaged;
        let is_within_limit = self.has_repository_for(&volume, &location);
        if is_within_limit {
            // Only backups that carry the time of a scheduled run are thinned out. The retry gets
            // none, so it is exempt.
            let schedule_run_ms = None;
            self.mark_backup_due(
                &name,
                &volume,
                location,
                is_automatic,
                group_position,
                schedule_run_ms,
            );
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

    /// Frees disk space for the next attempt, after a backup into the repository `number` has run
    /// out of it. Does nothing if the repository has no backup yet.
    fn free_space_after_failed_backup(&mut self, number: u64) {
        let supports_pruning = self.allows(kinds::PRUNING);
        let Some(repository) = self.repository_mut(number) else { return };
        if repository.newest.is_none() {
            return;
        }

        // Prune what the failed backup has stored, which would keep the disk full.
        if supports_pruning && repository.damaged_ms.is_none() {
            ask_for_pruning(repository, None);
        }

        // No node watches the free space of a backup folder, so delete its old backups here.
        if repository.is_in_folder() {
            let location = repository.location.clone();
            self.delete_backups_for_room(&location);
        }
    }
}

/// Makes `backup` the repository's newest backup, and lists the previous one among the earlier
/// backups.
fn add_newest_backup(repository: &mut Repository, backup: BackupRecord, now_ms: u64) {
    // A new request sets `changed_ms`. If that is later than the moment that this backup captures,
    // the request asks for newer data, so another backup is still due.
    let was_requested_again = backup.at_ms < repository.changed_ms;
    repository.is_due &= was_requested_again;

    // `newest_round_ms` marks the previous backup as one that may be thinned out. But if an import
    // or a restore has replaced the volume's data since, that backup is the last one of the old
    // data. Remove the mark, so that it stays.
    let was_data_replaced = repository.replaced_volume.is_some();
    if was_data_replaced {
        repository.newest_round_ms = None;
    }
    // Append the previous backup, if there is one, to the list of older backups.
    repository.older_backups.extend(repository.newest_listed());

    repository.newest = Some(backup);
    // The new backup may be thinned out if its request was marked that way.
    repository.newest_round_ms = repository.due_round_ms;
    repository.changed_ms = now_ms;
    repository.failures = 0;
    repository.replaced_volume = None;
    repository.problem.clear();
}

/// Records what the new `backup` has found out about whether the repository's data is readable.
///
/// All stored data is read back once per `verify_period_ms`, a slice with each backup. Each moment
/// of the period stands for a part of the data: with a period of a week, Monday stands for the
/// first seventh, Tuesday for the second, and so on. `repository.read_until_ms` is the moment up to
/// which these parts have been read.
///
/// The outcome is kept in two fields. Backups up to `verified_ms` are known to be readable.
/// `unverified_ms` holds the times of the first and the last backup whose read failed.
fn record_verification(repository: &mut Repository, backup: &BackupRecord, verify_period_ms: u64) {
    let details = backup.details.unwrap_or_default();
    let has_read_failed = details.is_unverified.is_some();
    if has_read_failed {
        let first_ms = repository.unverified_ms.map_or(backup.at_ms, |(first_ms, _)| first_ms);
        repository.unverified_ms = Some((first_ms, backup.at_ms));

        // Skip the unread slice. Otherwise the next one would be larger after each failure, and
        // might never fit under a bucket's daily download limit.
        repository.read_until_ms = Some(backup.at_ms);
        return;
    }

    // The backup has read its slice, and reports where that slice ended.
    if let Some(until_ms) = details.read_until_ms {
        repository.read_until_ms = Some(until_ms);
        // Data that was stored a full period ago has been read since.
        let period_start_ms = until_ms.saturating_sub(verify_period_ms);
        match repository.unverified_ms {
            None => {
                repository.verified_ms = repository.verified_ms.map(|ms| ms.max(period_start_ms))
            }
            // A full period has passed without a failure, so forget the earlier ones.
            Some((_, last_failure_ms)) if period_start_ms >= last_failure_ms => {
                repository.verified_ms = Some(period_start_ms);
                repository.unverified_ms = None;
            }
            // The last failure is less than a period ago, so not all data has been read since.
            Some(_) => {}
        }
    }

    // Apart from the slice, some backups are read back completely, which verifies them at once.
    let was_read_in_full = backup.is_verified;
    if was_read_in_full {
        repository.verified_ms = Some(backup.at_ms);
        repository.unverified_ms = None;
    }
}
