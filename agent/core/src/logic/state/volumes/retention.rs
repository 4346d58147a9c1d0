//! Decides which backups of volumes are deleted: those older than the retention period (the option
//! `keep`), and the oldest ones on a disk that is running out of space. The cluster lists the
//! backups of each restic repository, and identifies them by their time, `at_ms`.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

// The manual has the rules for users: docs/reference/backups.md#how-long-backups-stay.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{duration::DAY_MS, ids::NodeId, units::utc},
    volumes::copies::{BackupRef, PruneState, Repository, RepositoryLocation, Retention},
};
use std::collections::BTreeSet;

/// One cleanup step deletes this fraction (1/8) of a repository's listed backups, and at least one.
const CLEANUP_STEP_DIVISOR: usize = 8;

/// The backups of one volume that always stay.
struct Protected {
    /// The times of individually protected backups.
    times_ms: BTreeSet<u64>,
    /// The backup from this time and all older backups are protected.
    all_until_ms: Option<u64>,
}

impl Protected {
    fn has(&self, backup: &BackupRef) -> bool {
        self.times_ms.contains(&backup.at_ms) || Some(backup.at_ms) <= self.all_until_ms
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// The times of the backups from before updates.
    pub(super) fn update_backup_times(&self) -> impl Iterator<Item = u64> {
        self.update_backups()
            .flat_map(|update| [update.before_update, update.before_earlier_update])
            .flatten()
            .map(|backup| backup.at_ms)
    }

    /// Returns the time of the volume's newest backup that was verified by reading it back. Damaged
    /// repositories do not count.
    pub(super) fn verified_ms(&self, volume: u64) -> Option<u64> {
        self.repositories_of(volume)
            .filter(|(_, repository)| repository.damaged_ms.is_none())
            .filter_map(|(_, repository)| self.newest_verified_ms_in(repository))
            .max()
    }

    /// Returns the time of the newest verified backup in this repository. A backup is verified by
    /// reading its data back from the storage.
    fn newest_verified_ms_in(&self, repository: &Repository) -> Option<u64> {
        let newest = repository.newest.as_ref()?;

        // A backup normally reads back the files (restic's packs) that it has just added. That
        // verifies the backup, unless some read in this repository has failed. Older releases lack
        // this rule.
        let has_read_new_packs = newest.details.unwrap_or_default().has_verified_packs;
        let has_failed_read = repository.unverified_ms.is_some();
        let is_cluster_upgraded = self.allows(levels::PLACES);
        if is_cluster_upgraded && has_read_new_packs && !has_failed_read {
            return Some(newest.at_ms);
        }

        // Otherwise rely on the periodic check of all data, which has verified the backups up to
        // `verified_ms`.
        let checked_until_ms = repository.verified_ms?;
        repository
            .listed()
            .map(|backup| backup.at_ms)
            .filter(|at_ms| *at_ms <= checked_until_ms)
            .max()
    }

    /// If the volume's newest backup is not verified: the time of the first backup that is not.
    pub(crate) fn unverified_since_ms(&self, volume: u64) -> Option<u64> {
        let (_, newest) =
            self.repositories_of(volume).max_by_key(|(_, repository)| repository.at_ms())?;
        newest.unverified_ms.map(|(first_ms, _)| first_ms)
    }

    /// Returns the time up to which all of the volume's backups must stay, because the later ones
    /// lack most of the data, or are not verified.
    fn protected_until_ms(&self, volume: u64) -> Option<u64> {
        let verified_ms = self.unverified_since_ms(volume).map(|ms| ms.saturating_sub(1));
        self.backup_before_shrinkage(volume).map(|held| held.at_ms).max(verified_ms)
    }

    /// Returns the backups of the volume that are never deleted for their age or to free space.
    fn protected_backups(&self, volume: u64) -> Protected {
        let mut times_ms: BTreeSet<u64> =
            self.newest_backup_times(volume).into_iter().flatten().collect();
        times_ms.extend(self.standby_backup_ms(volume));
        // Rollbacks need the backups that were made before updates.
        times_ms.extend(self.update_backup_times());
        Protected { times_ms, all_until_ms: self.protected_until_ms(volume) }
    }

    /// Returns the times of five backups of the volume that must be kept, because the newest alone
    /// may be unusable for a restore. They may coincide:
    /// - the newest of all;
    /// - the newest in an undamaged repository;
    /// - the newest that holds the volume's current data;
    /// - the newest in a regular backup location, as opposed to a last-resort copy on its own node;
    /// - the newest that was verified by reading it back.
    fn newest_backup_times(&self, volume: u64) -> [Option<u64>; 5] {
        let repositories = || self.repositories_of(volume).map(|(_, repository)| repository);
        let newest = repositories().filter_map(Repository::at_ms).max();
        let undamaged = repositories()
            .filter(|repository| repository.damaged_ms.is_none())
            .filter_map(Repository::at_ms)
            .max();
        // After an import or a restore, the newest backup may hold the data that was replaced.
        let of_current_data = self.current_backup(volume).map(|(_, backup)| backup.at_ms);
        // On another node, in a bucket, or in the project's backup folder.
        let in_regular_location = self.volume_by_number(volume).and_then(|(name, volume)| {
            self.regular_backups(name, volume).filter_map(Repository::at_ms).max()
        });
        let verified = self.verified_ms(volume);
        [newest, undamaged, of_current_data, in_regular_location, verified]
    }

    /// Returns the time of the backup that the volume's standby has unpacked. A standby is a copy
    /// that another node prepares in advance, to take over quickly.
    fn standby_backup_ms(&self, volume: u64) -> Option<u64> {
        let snapshot_id = self.standby_of(volume)?.snapshot.as_deref()?;
        let mut backups =
            self.repositories_of(volume).flat_map(|(_, repository)| repository.listed());
        // The state stores only a prefix of each backup's snapshot ID.
        let unpacked = backups.find(|backup| snapshot_id.starts_with(&backup.snapshot()))?;
        Some(unpacked.at_ms)
    }

    /// Whether none of the backups in the repository `number` may be deleted separately now.
    pub(super) fn must_stay_untouched(&self, number: u64, repository: &Repository) -> bool {
        let is_being_deleted = repository.is_obsolete;
        // After `disco restore`, the new cluster only reads the old cluster's repositories.
        let is_of_earlier_cluster = repository.origin.is_some();
        // `disco volume move` transfers the data through a temporary repository.
        let is_used_by_move = self
            .moving()
            .is_some_and(|moving| moving.volumes.iter().any(|part| part.repository == number));
        is_being_deleted
            || is_of_earlier_cluster
            || is_used_by_move
            || self.is_needed_by_restore(number)
    }

    /// Returns the backups in the repository `number` that may be deleted, oldest first. If they
    /// include the repository's newest backup, the whole repository may be deleted.
    pub(super) fn deletable_backups(&self, number: u64, repository: &Repository) -> Vec<BackupRef> {
        // Skip a repository that is being deleted, was inherited from another cluster, or is in use
        // by a move or a restore.
        if self.must_stay_untouched(number, repository) {
            return Vec::new();
        }
        // Spare the backups that a restore may need. A volume can have several repositories, so its
        // newest backup may be in another one.
        let protected = self.protected_backups(repository.volume);
        let deletable: Vec<BackupRef> =
            repository.listed().filter(|backup| !protected.has(backup)).collect();

        // The repository's own newest backup can be deleted only together with the whole
        // repository. That is not done while a new backup into it is pending (`is_due`).
        let awaits_new_backup = repository.is_due;
        if includes_all_backups(&deletable, repository) && !awaits_new_backup {
            return deletable;
        }

        // A damaged repository is never changed, so it can only be deleted as a whole.
        if repository.damaged_ms.is_some() {
            return Vec::new();
        }
        let newest_here_ms = repository.at_ms();
        deletable.into_iter().filter(|backup| Some(backup.at_ms) != newest_here_ms).collect()
    }

    /// Expires the volume's backups that are older than `keep`. This runs only after a new backup,
    /// so a volume whose backups fail keeps its old backups.
    pub(super) fn expire_backups(&mut self, volume: u64) {
        let numbers: Vec<u64> = self.repositories_of(volume).map(|(number, _)| number).collect();
        let Some(last) = numbers.last().and_then(|number| self.repository(*number)) else { return };
        let name = last.volume_name().to_owned();
        let retention_ms = self.backup_retention_ms(&name);

        // A long pause between two backups counts as at most `gap_max_ms` toward a backup's age.
        // Otherwise the first backup after a pause would expire all earlier ones at once.
        let gap_max_ms = self.longest_counted_gap_ms(&name, retention_ms);
        let times: BTreeSet<u64> = self
            .repositories_of(volume)
            .flat_map(|(_, repository)| repository.listed())
            .map(|backup| backup.at_ms)
            .collect();

        // Pruning is expensive, so it is done in batches: once the oldest backup is overdue by
        // `grace_ms`, delete all that have expired.
        let grace_ms = (retention_ms / 16).min(DAY_MS);
        let expired_until_ms = age_cutoff_ms(&times, retention_ms, gap_max_ms);
        let overdue_until_ms = age_cutoff_ms(&times, retention_ms + grace_ms, gap_max_ms);
        let is_expired = |backup: &BackupRef| expired_until_ms.is_some_and(|ms| backup.at_ms <= ms);
        let is_overdue = |backup: &BackupRef| overdue_until_ms.is_some_and(|ms| backup.at_ms <= ms);
        for number in numbers {
            let mut deletable = self
                .repository(number)
                .map(|repository| self.deletable_backups(number, repository))
                .unwrap_or_default();
            deletable.retain(is_expired);
            if deletable.first().is_some_and(is_overdue) {
                // Take the backups off the list, and request their deletion.
                self.unlist(number, &deletable);
            }
        }
    }

    /// Returns how much one gap between two backups of the volume `name` may add to the age of the
    /// earlier ones. Without this limit, the first backup after a long outage would expire the
    /// whole history. The limit is longer than the schedule's normal gaps.
    fn longest_counted_gap_ms(&self, name: &str, retention_ms: u64) -> u64 {
        match self.volume_backup_options(name).every_ms {
            Some(interval_ms) => interval_ms.saturating_mul(2).max(retention_ms / 4),
            None => retention_ms,
        }
    }

    /// Chooses the servers' backups to delete next for space at `location`. Returns the repository
    /// with the oldest deletable backup, and the backups for one cleanup step. `only_unasked`
    /// spares all but the scheduled backups on a volume's own disk.
    pub(crate) fn backups_to_delete_for_space(
        &self,
        location: &RepositoryLocation,
        only_unasked: bool,
    ) -> Option<(u64, Vec<BackupRef>)> {
        self.repositories()
            .filter(|(_, it)| it.location == *location && it.device.is_none())
            .map(|(number, repository)| {
                (number, self.next_cleanup_step(number, repository, only_unasked))
            })
            .filter(|(_, backups)| !backups.is_empty())
            .min_by_key(|(_, backups)| backups[0].at_ms)
    }

    /// Returns the backups that one cleanup step would delete from this repository to free space,
    /// oldest first.
    pub(super) fn next_cleanup_step(
        &self,
        number: u64,
        repository: &Repository,
        only_unasked: bool,
    ) -> Vec<BackupRef> {
        let mut deletable = self.deletable_for_space(number, repository, only_unasked);
        // Delete only a fraction at a time. A damaged repository can only be deleted as a whole.
        if repository.damaged_ms.is_none() {
            deletable.truncate((repository.older_backups.len() / CLEANUP_STEP_DIVISOR).max(1));
        }
        deletable
    }

    /// Returns all backups that may be deleted from this repository to free space, oldest first.
    pub(super) fn deletable_for_space(
        &self,
        number: u64,
        repository: &Repository,
        only_unasked: bool,
    ) -> Vec<BackupRef> {
        let mut deletable = self.deletable_backups(number, repository);
        deletable.retain(|backup| !only_unasked || backup.is_unasked.is_some());

        // Suppose that `db` was deleted, and another volume was renamed to `db`. The old repository
        // is then flagged as displaced. Keep its newest backup, whose time is `repository.at_ms()`,
        // because that is the last copy of the old data.
        if repository.is_displaced.is_some() {
            deletable.retain(|backup| Some(backup.at_ms) != repository.at_ms());
        }

        // A damaged repository can only be deleted as a whole.
        if repository.damaged_ms.is_some() && !includes_all_backups(&deletable, repository) {
            return Vec::new();
        }
        deletable
    }

    /// Returns a repository that `node` gives up as a whole when it needs disk space and has
    /// nothing else to delete: one that only the schedule has filled, on the volume's own disk.
    /// Such backups must not take the space that tasks need. The exception is the last backup of
    /// data that the volume has lost.
    pub(crate) fn expendable_repository(&self, node: NodeId) -> Option<u64> {
        let expendable =
            self.repositories().filter(|(number, it)| self.is_expendable(node, *number, it));
        let bytes = |repository: &Repository| repository.newest.as_ref().map(|it| it.bytes);
        expendable.max_by_key(|(_, it)| bytes(it)).map(|(number, _)| number)
    }

    /// See [`State::expendable_repository`].
    pub(super) fn is_expendable(&self, node: NodeId, number: u64, repository: &Repository) -> bool {
        let volume = self.volume_by_number(repository.volume);
        repository.location == RepositoryLocation::Node(node)
            && volume.is_none_or(|(_, volume)| volume.node == node)
            && repository.unscheduled_bytes == Some(0)
            && repository.last_before_data_loss.is_none()
            && !repository.is_due
            && !self.must_stay_untouched(number, repository)
    }

    /// Deletes some of the oldest backups at `location`, whose disk is nearly full, and adds an
    /// event. The backups of devices go first. Refuses if no backup there may be deleted.
    pub(super) fn delete_backups_for_room(
        &mut self,
        location: &RepositoryLocation,
        only_unasked: bool,
    ) -> CommandOutcome {
        if self.try_delete_device_backups(location, !only_unasked) {
            return CommandOutcome::Done;
        }
        let Some((number, deletable)) = self.backups_to_delete_for_space(location, only_unasked)
        else {
            return CommandOutcome::refused("stale", "no backup may be deleted".into());
        };
        self.delete_for_room(number, &deletable);
        CommandOutcome::Done
    }

    /// Deletes the backups `deletable`, which must not be empty, of the repository `number` to free
    /// disk space, and adds an event.
    pub(super) fn delete_for_room(&mut self, number: u64, deletable: &[BackupRef]) {
        let Some(repository) = self.repository(number) else { return };
        let name = repository.volume_name().to_owned();
        let location_name: &str = match &repository.location {
            RepositoryLocation::Node(node) => self.nodes.get(node).map_or("", |node| &node.name),
            RepositoryLocation::Folder(_, path) | RepositoryLocation::Mounted(path) => path,
            RepositoryLocation::Bucket(bucket) => &bucket.path,
        };
        let newest = utc(deletable[deletable.len() - 1].at_ms);
        let text =
            format!("those up to {newest}, because the disk of {location_name} is short of room");

        self.unlist_for_room(number, deletable);
        self.event("volume.copies_deleted", &name, &text);
    }

    pub(super) fn unlist_for_room(&mut self, number: u64, deletable: &[BackupRef]) {
        self.unlist(number, deletable);
        let now_ms = self.stamp_ms;
        if self.allows(levels::DISK_CLEANER)
            && let Some(repository) = self.repository_mut(number)
        {
            repository.deleted_for_space_ms = Some(now_ms);
        }
    }

    /// Takes the backups `deletable` off the list of the repository `number`, so that no restore
    /// chooses them, and requests their deletion. If they are all of its backups, the whole
    /// repository is deleted.
    fn unlist(&mut self, number: u64, deletable: &[BackupRef]) {
        let Some(repository) = self.repository_mut(number) else { return };
        if deletable.len() > repository.older_backups.len() {
            repository.is_obsolete = true;
        } else if repository.damaged_ms.is_none() {
            repository.older_backups.retain(|backup| !deletable.contains(backup));
            ask_for_pruning(repository, deletable.last().copied());
        }
    }

    /// Records that the pruning request `round` of the repository `number` is done. If a later
    /// request was made meanwhile, that one stays pending.
    pub(super) fn pruned(&mut self, number: u64, round: u64) -> CommandOutcome {
        if let Some(repository) = self.repository_mut(number)
            && repository.pruning.take_if(|pruning| pruning.round == round).is_some()
        {
            repository.thinned_snapshots = None;
        }
        CommandOutcome::Done
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the instructions for pruning this repository: which snapshots to delete, and which
    /// must stay regardless.
    pub fn retention(&self, repository: &Repository) -> Retention {
        let newest_expired = repository.pruning.and_then(|pruning| pruning.up_to);

        // If backups have suddenly become much smaller, or could not be read back, the earlier ones
        // may be the only good ones. `last_good` is the last backup before such trouble.
        let last_good_ms = self.protected_until_ms(repository.volume);
        let is_before_trouble =
            |backup: &BackupRef| last_good_ms.is_some_and(|ms| backup.at_ms <= ms);
        let last_good = repository.listed().filter(is_before_trouble).last();

        Retention {
            // Delete these single snapshots. They are surplus backups of a frequent schedule.
            thinned: self.thinned_snapshots_to_delete(repository),
            // Delete the expired snapshots: this one and all older ones. The next two fields are
            // exceptions.
            up_to: newest_expired.map(|backup| backup.snapshot()),
            // Never delete the snapshots up to and including this one.
            last_before_data_loss: last_good.map(|backup| backup.snapshot()),
            // Never delete a backup that the cluster still lists as restorable.
            protected: repository.listed().map(|backup| backup.snapshot()).collect(),
        }
    }

    /// Returns the ID prefixes of the snapshots that were chosen for deletion, to reduce frequent
    /// backups to one per hour or day.
    fn thinned_snapshots_to_delete(&self, repository: &Repository) -> Vec<String> {
        let mut thinned = repository.thinned_snapshots.clone().unwrap_or_default();
        // Spare the snapshot that the volume's standby (its prepared copy on another node) has
        // unpacked. A slow standby may have finished after the snapshot was chosen.
        if let Some(standby) = self.standby_of(repository.volume)
            && let Some(unpacked_id) = &standby.snapshot
        {
            thinned.retain(|id_prefix| !unpacked_id.starts_with(id_prefix));
        }
        thinned
    }
}

/// Requests pruning of the repository up to the backup `up_to`. With `None`, the request covers
/// only unreferenced data, such as that of a failed backup.
pub(super) fn ask_for_pruning(repository: &mut Repository, up_to: Option<BackupRef>) {
    let before = repository.pruning.unwrap_or_default();
    repository.pruning = Some(PruneState {
        round: before.round + 1,
        up_to: up_to.into_iter().chain(before.up_to).max_by_key(|backup| backup.at_ms),
    });
}

/// Whether `selection`, a subset of the repository's listed backups, has all of them: the older
/// ones and the newest.
fn includes_all_backups(selection: &[BackupRef], repository: &Repository) -> bool {
    selection.len() > repository.older_backups.len()
}

/// Returns the newest of the backup `times` that is at least `age_ms` older than the last one. A
/// gap between two backups counts as at most `gap_max_ms`, so that neither a long time without
/// backups nor a jump of the clock expires a whole history.
fn age_cutoff_ms(times: &BTreeSet<u64>, age_ms: u64, gap_max_ms: u64) -> Option<u64> {
    let mut newest_first = times.iter().rev().copied();
    let mut later = newest_first.next()?;
    let mut age = 0;
    for time in newest_first {
        age += (later - time).min(gap_max_ms);
        if age >= age_ms {
            return Some(time);
        }
        later = time;
    }
    None
}
