//! Decides which backup repositories belong to a volume, and how long they stay. A volume has one
//! repository for each backup location. `is_obsolete` marks a repository for deletion.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{
            COPIES_KEPT_MS, EARLIER_COPIES_MAX, EARLIER_COPIES_PER_REPOSITORY_MAX,
            EARLIER_DEVICE_COPIES_MAX, NAME_BYTES_MAX, REPOSITORIES_PER_VOLUME_MAX,
        },
    },
    refusal::RefusalReason,
    volumes::{
        backup_options::BackupOptions,
        copies::{BackupRecord, BackupRef, Repository},
        shrinkage::Shrinkage,
    },
};
use std::collections::BTreeSet;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns how long this volume's backups are kept (the option `keep`).
    pub(crate) fn backup_retention_ms(&self, volume: &str) -> u64 {
        self.project_backup_options(volume).map_or(COPIES_KEPT_MS, BackupOptions::retention_ms)
    }

    /// Returns the repositories that removed volumes have left behind. They can still be restored
    /// during the retention period (`keep`), which counts from `changed_ms`.
    pub fn orphaned_repositories(&self) -> impl Iterator<Item = (u64, &Repository)> {
        let with_backups = self.repositories().filter(|(_, repository)| {
            self.allows(levels::HISTORY) && !repository.is_obsolete && repository.newest.is_some()
        });
        with_backups.filter(|(_, repository)| self.volume(repository.volume_name()).is_none())
    }

    /// Hands the repositories under `name` to the volume that has just received this name, and
    /// records if their backups hold another volume's data. `restored_ms` is the time of the backup
    /// from which the volume was restored, if any.
    ///
    /// Suppose that `db` was volume 5, and an import has replaced it with volume 9. The
    /// repositories of `db` now belong to volume 9. But their backups still hold the data of volume
    /// 5, so each records 5 as its `replaced_volume`. That shows that the new data has no backup
    /// yet.
    pub(in crate::logic::state) fn attach_backups_to_volume(
        &mut self,
        name: &str,
        restored_ms: Option<u64>,
    ) {
        // Wait until the cluster is upgraded to a release in which backups follow a volume's name.
        if !self.allows(levels::HISTORY) {
            return;
        }
        let Some(volume) = self.volume(name).cloned() else {
            return;
        };

        // Moving a volume to another node copies its data into a new volume, through a temporary
        // repository. Leave such repositories attached to those new volumes.
        let move_targets: Vec<u64> = self
            .moving()
            .iter()
            .flat_map(|moving| &moving.volumes)
            .map(|moved| moved.new)
            .collect();
        for repository in self.active_repositories_mut().filter(|repository| {
            repository.volume_name() == name && !move_targets.contains(&repository.volume)
        }) {
            // Find out whose data the newest backup holds: volume 5 in the example. If `db` has
            // been replaced before, with no backup since, `replaced_volume` has that number
            // already.
            let backed_up_volume = repository.replaced_volume.unwrap_or(repository.volume);
            // A volume that was restored from that very backup has the same data, despite its new
            // number.
            let was_restored_from_it = restored_ms.is_some() && restored_ms == repository.at_ms();
            let has_same_data = backed_up_volume == volume.number || was_restored_from_it;
            repository.replaced_volume = if has_same_data { None } else { Some(backed_up_volume) };
            repository.volume = volume.number;

            // The name may now belong to a volume on the repository's own node. A backup there
            // would be lost together with the volume, so cancel one that is pending.
            repository.is_due &= repository.node() != Some(volume.node);
        }
    }

    /// Starts the retention period for the backups of a volume that a user has removed.
    /// Pending backups are cancelled, and repositories without a backup are deleted.
    pub(super) fn orphan_backups(&mut self, volume: u64) {
        if !self.allows(levels::HISTORY) {
            return;
        }
        let now = self.stamp_ms;
        for repository in
            self.active_repositories_mut().filter(|repository| repository.volume == volume)
        {
            repository.is_due = false;
            repository.is_obsolete = repository.newest.is_none();
            // Restart the retention period, both its start time and the counter of time elapsed.
            repository.changed_ms = now;
            repository.waited_ms = None;
            // Backups from before a sudden loss of data are normally kept indefinitely. The user
            // has removed the volume, so let these expire too.
            repository.last_before_data_loss = None;
        }
    }

    /// Attaches all backups to their volumes' names, after an upgrade or a cluster restore. Before
    /// [`levels::HISTORY`], backups stayed with the data from which they were made.
    pub(in crate::logic::state) fn begin_history(&mut self) {
        let names: Vec<String> = self.volumes().map(|(name, _)| name.to_owned()).collect();
        names.iter().for_each(|name| self.attach_backups_to_volume(name, None));
        let orphaned = self
            .repositories()
            .filter(|(_, repository)| self.volume(repository.volume_name()).is_none());
        let orphaned: BTreeSet<u64> = orphaned.map(|(_, repository)| repository.volume).collect();
        orphaned.into_iter().for_each(|volume| self.orphan_backups(volume));
    }

    /// The last backup before this volume lost most of its data.
    pub(crate) fn backup_before_shrinkage(&self, volume: u64) -> Option<&BackupRecord> {
        self.repositories_of(volume)
            .find_map(|(_, repository)| repository.last_before_data_loss.as_ref())
    }

    /// Returns the repositories on this node that hold data which no volume has any more: the
    /// volume has lost most of its files, or was removed. They prevent the node's removal. The
    /// backups of a removed volume count only while the node is online and not leaving, so that a
    /// lost machine can still be replaced.
    pub(super) fn irreplaceable_backups_on(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = &Repository> {
        let held = self.repositories().filter(|(_, repository)| {
            repository.last_before_data_loss.is_some() && !repository.is_obsolete
        });
        let stays = self.is_present(node)
            && self.nodes.get(&node).is_some_and(|node| !self.is_leaving(node));
        let orphaned = self.orphaned_repositories().filter(move |_| stays);
        held.chain(orphaned)
            .map(|(_, repository)| repository)
            .filter(move |repository| repository.node() == Some(node))
    }

    /// Protects the volume's earlier backups from deletion if `new_backup` lacks most of their
    /// data.
    ///
    /// Suppose that Monday's backup has 10 GB, and Tuesday's only 1 GB. The files may have been
    /// deleted by mistake, so Monday's backup is saved as its repository's `last_before_data_loss`.
    /// It and all older backups then stay until the data is back, or a user accepts the loss.
    pub(super) fn protect_backups_if_shrunk(&mut self, volume: u64, new_backup: &BackupRecord) {
        // `detect_data_loss` returns the repository of the previous backup if the new backup is
        // much smaller. Save the new size, so that `disco volume accept` can declare it normal.
        let repository_to_protect = self.detect_data_loss(volume, new_backup);
        if repository_to_protect.is_some() {
            self.remember_size_for_acceptance(volume, new_backup);
        }

        // A backup may be protected already, because of an earlier loss. If its data is still
        // missing, keep protecting it.
        if let Some(protected) = self.backup_before_shrinkage(volume)
            && new_backup.has_lost_most_of(protected)
        {
            return;
        }

        // Otherwise lift any earlier protection, and protect the backup from before the new loss.
        self.release_backups(volume);
        if let Some(number) = repository_to_protect
            && let Some(repository) = self.repository_mut(number)
        {
            repository.last_before_data_loss.clone_from(&repository.newest);
        }
    }

    /// If `new_backup` lacks most of the data of the volume's previous backup, returns the number
    /// of the repository with that previous backup.
    fn detect_data_loss(&self, volume: u64, new_backup: &BackupRecord) -> Option<u64> {
        // Some volumes shrink on purpose, like a queue that is emptied. A size that a user has
        // accepted as normal does not count as a loss.
        let record = self.volume_by_number(volume).map(|(_, record)| record);
        // A device often only buffers data until it is sent.
        if record.is_some_and(|record| self.is_on_device(record)) {
            return None;
        }
        let shrinkage = record.and_then(|record| record.shrinkage.as_ref());
        if shrinkage.is_some_and(|shrinkage| shrinkage.allows(new_backup)) {
            return None;
        }
        let (number, previous) = self.current_backup(volume)?;
        new_backup.has_lost_most_of(previous).then_some(number)
    }

    /// Remembers the size of `small_backup`, so that `disco volume accept` can declare it normal.
    fn remember_size_for_acceptance(&mut self, volume: u64, small_backup: &BackupRecord) {
        if let Some(shrinkage) = self.shrinkage_mut(volume) {
            shrinkage.record_fall(small_backup);
        }
    }

    fn shrinkage_mut(&mut self, volume: u64) -> Option<&mut Shrinkage> {
        if !self.allows(levels::ACCEPTED_SIZES) {
            return None;
        }
        let record = self.volumes.as_mut()?.by_name.values_mut().find(|it| it.number == volume)?;
        Some(record.shrinkage.get_or_insert_default())
    }

    /// Implements `disco volume accept`, with which a user says that they do not need the data that
    /// is missing from the volume `name`. This ends two precautions:
    ///
    /// - If a backup was much smaller than the one before, the cluster suspects that files were
    ///   deleted by mistake, and keeps all earlier backups. These may now expire.
    /// - If a failover has restored the volume from a backup, the cluster warns that the later
    ///   writes are missing. That warning now ends.
    pub(super) fn accept_loss(&mut self, name: &str) -> CommandOutcome {
        let Some(volume) = self.volume(name) else {
            return CommandOutcome::because(RefusalReason::NoVolume {
                volume: bounded(name, NAME_BYTES_MAX),
            });
        };
        let number = volume.number;

        // Remember the size to which the volume last shrank as normal, so that it raises no new
        // alarm.
        if let Some(shrinkage) = self.shrinkage_mut(number) {
            shrinkage.accept_last_fall();
        }
        self.release_backups(number);
        self.forget_dropped_writes(|volume, _| volume == name);
        CommandOutcome::Done
    }

    fn release_backups(&mut self, volume: u64) {
        self.active_repositories_mut()
            .filter(|repository| repository.volume == volume)
            .for_each(|repository| repository.last_before_data_loss = None);
    }

    /// Marks a volume's expired or surplus repositories for deletion, after the repository with the
    /// number `just_written` has received a backup. Only a new backup triggers this, so a volume
    /// never loses its last backup.
    pub(super) fn delete_old_repositories(&mut self, volume: u64, just_written: u64) {
        let mut older: Vec<(u64, &Repository)> = self
            .repositories_of(volume)
            .filter(|(number, repository)| *number != just_written && repository.newest.is_some())
            .collect();
        let has_too_many = older.len() + 1 > REPOSITORIES_PER_VOLUME_MAX;
        // Spare three kinds of repository: the last undamaged one, those from before the volume
        // suddenly shrank, and those that a restore needs.
        self.retain_deletable_repositories(volume, &mut older);

        // A repository has expired if even its newest backup is older than the retention period.
        let expired: Vec<u64> = older
            .iter()
            .filter(|(_, repository)| self.has_expired_as_whole(repository))
            .map(|(number, _)| *number)
            .collect();

        // If none has expired but there are too many, delete the one that covers the shortest time,
        // from its creation to its newest backup (`at_ms`).
        let time_covered_ms = |repository: &Repository| {
            repository.at_ms().unwrap_or_default().saturating_sub(repository.created_ms)
        };
        if expired.is_empty()
            && has_too_many
            && let Some(&(shortest, _)) = older.iter().min_by_key(|(_, it)| time_covered_ms(it))
        {
            let reason = format!("a volume has at most {REPOSITORIES_PER_VOLUME_MAX} repositories");
            // This sets `is_obsolete`, and reports the early deletion in an event.
            self.end_repository(shortest, &reason);
        }

        // Expiry is routine, so it needs no event.
        for number in expired {
            if let Some(repository) = self.repository_mut(number) {
                repository.is_obsolete = true;
            }
        }
    }

    /// Narrows `older`, the volume's repositories other than its newest, down to those that may be
    /// deleted.
    fn retain_deletable_repositories(&self, volume: u64, older: &mut Vec<(u64, &Repository)>) {
        // Keep the latest undamaged one of `older`, because the volume's newest repository may have
        // no history yet, for example if backups have just resumed after a long pause.
        let last_undamaged = older
            .iter()
            .filter(|(_, repository)| repository.damaged_ms.is_none())
            .max_by_key(|(_, repository)| repository.at_ms())
            .map(|(number, _)| *number);

        // If the volume has suddenly lost most of its data, this is the time of the last backup
        // that still had the data. Repositories that existed at that time are needed too.
        let before_loss_ms = self.backup_before_shrinkage(volume).map(|backup| backup.at_ms);
        older.retain(|(number, repository)| {
            let predates_data_loss = before_loss_ms.is_some_and(|ms| repository.created_ms <= ms);
            let is_needed = Some(*number) == last_undamaged
                || predates_data_loss
                || self.is_needed_by_restore(*number);
            !is_needed
        });
    }

    /// Whether the whole repository should be deleted because its newest backup is older than the
    /// retention period.
    fn has_expired_as_whole(&self, repository: &Repository) -> bool {
        // The cluster prunes its own repositories backup by backup instead (`expire_backups`). It
        // never changes those that it has inherited from the cluster from which it was restored.
        let is_inherited = repository.origin.is_some();
        if self.allows(levels::PRUNING) && !is_inherited {
            return false;
        }
        let newest_backup_ms = repository.at_ms().unwrap_or_default();
        self.stamp_ms >= newest_backup_ms.saturating_add(self.backup_retention_ms(&repository.name))
    }

    /// Whether a restore needs this repository.
    pub(crate) fn is_needed_by_restore(&self, repository: u64) -> bool {
        self.volumes_being_restored().any(|(_, source)| {
            source.repository == repository || source.began_with == Some(repository)
        })
    }

    /// Marks the repository `number` for deletion, either because a user asks for it, or because
    /// its volume was removed and the retention period (`keep`) is over. Refuses while a restore
    /// reads the repository, or while it awaits its first backup.
    pub(super) fn delete_repository(
        &mut self,
        number: u64,
        is_requested_by_user: bool,
    ) -> CommandOutcome {
        let awaits_first_backup = self.repository(number).is_some_and(|it| it.newest.is_none());
        if self.is_needed_by_restore(number) || awaits_first_backup {
            return CommandOutcome::refused(
                "in_use",
                "a backup, a restore or a move is using this repository".into(),
            );
        }
        if is_requested_by_user {
            self.end_repository(number, "a person has asked for it");
            return CommandOutcome::Done;
        }

        // For the repository of a removed volume, the retention period counts from `changed_ms`.
        let orphaned = self.orphaned_repositories().find(|(orphaned, _)| *orphaned == number);
        let has_expired = orphaned.is_some_and(|(_, repository)| {
            self.stamp_ms
                >= repository.changed_ms.saturating_add(self.backup_retention_ms(&repository.name))
        });
        if !has_expired {
            return CommandOutcome::refused(
                "stale",
                "these backups must stay for some more time".into(),
            );
        }
        self.end_repository(number, "the volume was removed, and `keep` is over");
        CommandOutcome::Done
    }

    /// Adds `elapsed_ms` to the time that each trashed volume, and each repository of a removed
    /// volume, has waited for its deletion. The leader measures `elapsed_ms` with its monotonic
    /// clock, so that a jump of the wall clock cannot delete data early.
    pub(super) fn add_time_waited_for_deletion(&mut self, elapsed_ms: u64) -> CommandOutcome {
        let orphaned: Vec<u64> = self.orphaned_repositories().map(|(number, _)| number).collect();
        let Some(volumes) = &mut self.volumes else { return CommandOutcome::Done };
        let advanced =
            |waited_ms: Option<u64>| Some(waited_ms.unwrap_or(0).saturating_add(elapsed_ms));
        for (number, repository) in &mut volumes.repositories {
            if orphaned.contains(number) {
                repository.waited_ms = advanced(repository.waited_ms);
            }
        }
        for volume in volumes.trashed.values_mut() {
            volume.waited_ms = advanced(volume.waited_ms);
        }
        CommandOutcome::Done
    }

    /// Records the loss of the backups on a removed node, before its repositories are forgotten.
    pub(super) fn end_backups_on(&mut self, node: NodeId) {
        if !self.allows(levels::HISTORY) {
            return;
        }
        let on_node = self.repositories().filter(|(_, repository)| {
            repository.node() == Some(node) && repository.newest.is_some()
        });
        let on_node: Vec<u64> = on_node.map(|(number, _)| number).collect();
        for number in on_node {
            self.end_repository(number, "its node was removed");
        }
    }

    /// Marks the repository for deletion, and adds an event with the `reason`.
    pub(super) fn end_repository(&mut self, number: u64, reason: &str) {
        let Some(repository) =
            self.repository_mut(number).filter(|repository| !repository.is_obsolete)
        else {
            return;
        };
        repository.is_obsolete = true;
        let name = repository.volume_name().to_owned();
        self.event("volume.copies_deleted", &name, &format!("repository {number}: {reason}"));
    }

    /// Shortens the repositories' lists of older backups, so that the replicated state stays small.
    /// The backups themselves are not deleted.
    pub(super) fn shorten_backup_lists(&mut self) {
        // The repositories of servers share one limit equally, and those of devices another.
        for (of_devices, total) in [(false, EARLIER_COPIES_MAX), (true, EARLIER_DEVICE_COPIES_MAX)]
        {
            let is_concerned = |repository: &Repository| repository.device.is_some() == of_devices;
            let count = self.repositories().filter(|(_, it)| is_concerned(it)).count();
            let Some(equal_share) = total.checked_div(count) else { continue };
            let listed_max = equal_share.min(EARLIER_COPIES_PER_REPOSITORY_MAX);
            let protected_times = self.backup_times_to_keep_listed(listed_max);
            let repositories = self.volumes.iter_mut().flat_map(|it| it.repositories.values_mut());
            for repository in repositories.filter(|it| is_concerned(it)) {
                shorten_list(
                    &mut repository.older_backups,
                    listed_max,
                    self.stamp_ms,
                    &protected_times,
                );
            }
        }
    }

    /// Returns the times of the backups that must stay listed when each repository's list is
    /// shortened to `listed_max` entries. Users pick the backup to restore from those lists.
    fn backup_times_to_keep_listed(&self, listed_max: usize) -> BTreeSet<u64> {
        // Keep the backups made before an update, and the last one before a volume lost most of its
        // data.
        let before_data_loss = self
            .repositories()
            .filter_map(|(_, repository)| Some(repository.last_before_data_loss.as_ref()?.at_ms));
        let mut times: BTreeSet<u64> = self.update_backup_times().chain(before_data_loss).collect();

        // The newest verified backup of each volume whose list will be shortened. Releases before
        // `PRUNING` lack this rule.
        if self.allows(levels::PRUNING) {
            let too_long =
                self.repositories().filter(|(_, it)| it.older_backups.len() > listed_max);
            times
                .extend(too_long.filter_map(|(_, repository)| self.verified_ms(repository.volume)));
        }
        times
    }
}

/// Drops backups from the list until `max` are left, so that recent backups stay dense and old ones
/// become sparse. Each step drops the backup whose removal leaves the smallest gap, relative to the
/// age of that gap. The first and last backups stay, and so do those made at `protected_times`.
fn shorten_list(
    backups: &mut Vec<BackupRef>,
    max: usize,
    now: u64,
    protected_times: &BTreeSet<u64>,
) {
    // Backups of a schedule that is more frequent than hourly have a `round_ms`. They have a
    // separate limit, so they are neither counted nor dropped here.
    let is_counted = |backup: &BackupRef| backup.round_ms.is_none();
    while backups.iter().filter(|backup| is_counted(backup)).count() > max {
        let relative_gap = |index: &usize| {
            let before = backups[index - 1].at_ms;
            let after = backups[index + 1].at_ms;

            // The shift keeps the precision of the integer division.
            (u128::from(after.saturating_sub(before)) << 20)
                / u128::from(now.saturating_sub(before).max(1))
        };
        let may_drop = |index: &usize| {
            is_counted(&backups[*index]) && !protected_times.contains(&backups[*index].at_ms)
        };
        let Some(index) = (1..backups.len() - 1).filter(may_drop).min_by_key(relative_gap) else {
            return;
        };
        backups.remove(index);
    }
}
