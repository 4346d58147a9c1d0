//! Restores a volume from one of its backups, which are snapshots in a repository.
//!
//! The data goes into a new volume, which is listed in the trash while it is being filled. It gets
//! its name only when it is complete, so a damaged backup never replaces a volume. Volumes and
//! repositories are identified by numbers; the volume number 0 means none.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

// The manual has the rules for users: docs/reference/backups.md#going-back.
//
// A restore needs only the backup's snapshot and pack files. Blocks of 4 KiB that contain only
// zeros become holes in sparse files, and need no space. If the listing of the backup's root folder
// is damaged, nothing can be salvaged from that backup.

use super::copies::BackupCause;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{ids::NodeId, limits::NAME_BYTES_MAX, per_node},
    volumes::{
        copies::{BackupRef, LATEST, Repository, SourceBackup},
        volume::TrashedVolume,
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Begins to restore the volume `name` from `repository` into a new volume on `node`. Uses the
    /// backup that was made at `at_ms`, or by default the newest.
    ///
    /// `restore_id` identifies this restore. The command that completes the restore must give the
    /// same ID.
    ///
    /// `is_failover` is `Some(true)` if the restore replaces the volume of a lost node, and
    /// otherwise `None`. It is stored in that form.
    pub(super) fn begin_restore(
        &mut self,
        name: String,
        node: NodeId,
        repository: u64,
        restore_id: u64,
        at_ms: Option<u64>,
        is_failover: Option<bool>,
    ) -> CommandOutcome {
        let snapshot = self.repository(repository).and_then(|source| source.snapshot(at_ms));
        let backup = (at_ms, snapshot);
        self.begin_restore_of_snapshot(name, node, repository, restore_id, backup, is_failover)
    }

    /// Begins to restore the volume `name` from the backup `snapshot` of `repository`, into a new
    /// volume on `node`. The new volume gets the name once it is complete. `import` identifies the
    /// transfer.
    ///
    /// `at_ms` is the backup's time if a user has chosen the backup. Otherwise, the restore may
    /// fall back to an older backup if it finds damage. Refuses if `snapshot` is `None`, if the
    /// repository is unreachable, or if an unrelated volume has the name.
    pub(super) fn begin_restore_of_snapshot(
        &mut self,
        name: String,
        node: NodeId,
        repository: u64,
        import: u64,
        (at_ms, snapshot): (Option<u64>, Option<String>),
        is_failover: Option<bool>,
    ) -> CommandOutcome {
        let Some(source) = self.repository(repository).filter(|source| !source.is_obsolete) else {
            return CommandOutcome::refused(
                "not_found",
                format!("there are no backups with the number {repository}"),
            );
        };
        let Some(snapshot) = snapshot else {
            let reason = if at_ms.is_some() {
                "this volume has no backup of that time"
            } else {
                "the first backup of this volume is not ready yet"
            };
            return CommandOutcome::refused("not_found", reason.into());
        };
        if let Some(backup_node) =
            source.node().filter(|backup_node| !self.is_present(*backup_node))
        {
            return CommandOutcome::refused(
                "stale",
                format!("the backup is on {}", self.describe_unavailable_node(backup_node)),
            );
        }

        let current_number = self.volume(&name).map_or(0, |volume| volume.number);
        // The replacement of a node has usually begun a volume of its own, which must give way.
        let is_for_replacement = is_failover.is_some()
            && per_node::is_per_node(&name)
            && per_node::covers(&per_node::pattern(&name), source.volume_name());
        if current_number != 0 && current_number != source.volume && !is_for_replacement {
            let name = bounded(&name, NAME_BYTES_MAX);
            return CommandOutcome::refused(
                "taken",
                format!("there is another volume {name}; `disco volume rm` puts it into the trash"),
            );
        }

        // A removed per-node volume has left only its name, which says whose data it was.
        let is_own_data = source.volume_name() == name
            && self.nodes.get(&node).is_some_and(|node| per_node::belongs_to(&name, &node.name));
        let backed_up = self.volume(source.volume_name());
        if !is_own_data && let Err(refused) = self.check_may_receive(&name, node, backed_up) {
            return refused;
        }

        let now = self.stamp_ms;
        let has_history = self.allows(levels::HISTORY);
        let restored_ms = if has_history { at_ms.or(source.at_ms()) } else { None };
        // Remember the first repository only if the restore may fall back to another backup.
        let may_fall_back = has_history && at_ms.is_none();
        let began_with = may_fall_back.then_some(repository);
        if let Some(source) = self.repository_mut(repository) {
            source.problem.clear();
            source.changed_ms = now;
        }
        match self.create_incoming_volume(name, node, import) {
            Ok(new) => {
                new.restore_source = Some(SourceBackup {
                    repository,
                    snapshot,
                    replaces: current_number,
                    together: Vec::new(),
                    is_filled: false,
                    began_with,
                    is_failover,
                });
                new.record.restored_ms = restored_ms;
                CommandOutcome::Done
            }
            Err(refused) => refused,
        }
    }

    /// Whether this is a folder of a node that has left the cluster. Only such a bind mount is
    /// filled from a backup.
    pub(super) fn is_lost_bind_mount(&self, name: &str) -> bool {
        self.allows(levels::PLACES)
            && name.starts_with('/')
            && self.volume(name).is_some_and(|volume| !self.nodes.contains_key(&volume.node))
    }

    /// Completes a restore: takes the filled volume `number` out of the trash, and gives it its
    /// name.
    ///
    /// Suppose that a user restores `db` from yesterday's backup. The new volume becomes `db`, and
    /// the old `db` goes into the trash. The old data may be newer than the backup, so it stays
    /// there until a user deletes it. The restore fails if an unrelated volume has taken the name
    /// meanwhile.
    pub(super) fn replace_by_backup(&mut self, number: u64) -> CommandOutcome {
        // Do nothing if the restore has been cancelled or completed meanwhile. `source` describes
        // the backup, and `restore_id` identifies this restore.
        let Ok(TrashedVolume { name, import: restore_id, restore_source: Some(source), .. }) =
            self.trashed_volume(number).cloned()
        else {
            return CommandOutcome::Done;
        };

        // Go on if the name is free (number 0), or still belongs to the volume that the restore is
        // meant to replace.
        let current_number = self.volume(&name).map_or(0, |volume| volume.number);
        let outcome = if current_number == 0 || current_number == source.replaces {
            // `true` permits replacing the volume that has the name now.
            self.take_volume_from_trash(number, true, restore_id)
        } else {
            CommandOutcome::refused(
                "taken",
                format!("there is another volume {} now", bounded(&name, NAME_BYTES_MAX)),
            )
        };
        if let CommandOutcome::Refused { why: reason, .. } = outcome {
            return self.record_failure(source.repository, Some(number), reason);
        }

        if current_number != 0
            && let Some(volumes) = self.volumes.as_mut()
        {
            volumes.trashed.entry(current_number).and_modify(|old| old.never_expires = true);
            // Hand the old volume's repositories to the new volume, so that the restored data has a
            // backup from the start.
            volumes
                .repositories
                .values_mut()
                .filter(|repository| repository.volume == current_number)
                .for_each(|repository| repository.volume = number);
        }

        // In a failover, the restore replaces the volume of a lost node. The services keep their
        // current code, but the backup may have an older database schema. So run their migration
        // commands again, and restart the services that may migrate the schema when they start.
        // One node's own volume is no reason to restart a global service everywhere.
        if source.is_failover.is_some() && per_node::is_per_node(&name) {
            self.finish_replacement(&name, source.repository);
        } else if source.is_failover.is_some() {
            self.request_reruns(&name);
            self.request_failover_restarts(&name);
        }
        CommandOutcome::Done
    }

    /// Gives up the per-node volume whose backup in `repository` has become the volume `name` of
    /// another node, so that a repeated `disco node restore` does not replace that volume again.
    fn finish_replacement(&mut self, name: &str, repository: u64) {
        let old_name = self.repository(repository).map(|it| it.volume_name().to_owned());
        let Some(old_name) = old_name.filter(|old_name| old_name != name) else { return };
        if let Some(old) = self.volume(&old_name).map(|old| old.number)
            && self.move_volume_to_trash(&old_name).is_ok()
        {
            // If its node returns, it may have later writes.
            let trashed = &mut self.volumes.get_or_insert_default().trashed;
            trashed.entry(old).and_modify(|old| old.never_expires = true);
            self.orphan_backups(old);
        }
        // The old volume's backups now expire, so the data needs one under its new name.
        if self.volume_backup_options(name).every_ms.is_some() {
            self.request_backup(name, None, BackupCause::Change);
        }
    }

    /// Switches a restore to the next older backup after finding damage, unless a user has chosen
    /// the backup. If all backups are damaged, a restore under another name gets the readable part
    /// of the newest. Returns false if there is nothing more to try.
    pub(super) fn fall_back_to_older_backup(&mut self, number: u64) -> bool {
        let Some((source, at_ms)) =
            self.trashed_volume(number).ok().and_then(|new| self.next_source(new))
        else {
            return false;
        };
        let new = self.volumes.get_or_insert_default().trashed.entry(number);
        new.and_modify(|new| {
            (new.restore_source, new.record.restored_ms) = (Some(source), Some(at_ms))
        });
        true
    }

    /// Chooses the backup to try next, after the restore into the volume `new` has found damage.
    /// Returns it with its time, or `None` if the restore must fail.
    ///
    /// For example, if Wednesday's backup is damaged, the restore tries Tuesday's, and then
    /// Monday's.
    fn next_source(&self, new: &TrashedVolume) -> Option<(SourceBackup, u64)> {
        let tried = new.restore_source.clone()?;
        // `began_with` is the repository in which the restore began. It is set only while the
        // restore may try other backups, which it may not if the user has asked for a particular
        // one.
        let first_repository_number = tried.began_with?;
        let first_repository = self.repository(first_repository_number)?;
        let tried_backup_ms = new.record.restored_ms?;

        if let Some((repository, backup)) =
            self.next_older_backup(&new.name, first_repository, &tried, tried_backup_ms)
        {
            let source = SourceBackup { repository, snapshot: backup.snapshot(), ..tried };
            return Some((source, backup.at_ms));
        }

        // No intact backup is left. If the restore would replace the original volume, give up.
        if first_repository.volume_name() == new.name || tried.is_failover.is_some() {
            return None;
        }
        // The user restores under another name, so the original is not at risk. As a last attempt,
        // salvage the readable files of the newest backup, `snapshot(None)`. Clearing `began_with`
        // rules out any further attempt.
        let newest_snapshot = first_repository.snapshot(None)?;
        let source = SourceBackup {
            repository: first_repository_number,
            snapshot: newest_snapshot,
            began_with: None,
            ..tried
        };
        Some((source, first_repository.at_ms()?))
    }

    /// Returns the backup to try after `tried`, from the time `tried_ms`, has turned out to be
    /// damaged. That is the next older one, with the number of its repository.
    ///
    /// The restore of the volume `name` began in `first_repository`. The same volume's other
    /// repositories are searched too, unless their nodes are offline.
    fn next_older_backup(
        &self,
        name: &str,
        first_repository: &Repository,
        tried: &SourceBackup,
        tried_ms: u64,
    ) -> Option<(u64, BackupRef)> {
        // The failed attempt may have asked restic for its latest snapshot instead of a given ID.
        // That snapshot can be newer than the backup from `tried_ms`, so try that backup too.
        let is_untried =
            |at_ms: u64| at_ms < tried_ms || (at_ms == tried_ms && tried.snapshot == LATEST);

        // `together` lists the volumes of a failover, and is empty if a user began the restore.
        let is_failover = !tried.together.is_empty();
        // A failover must not bring back data that a user has replaced. So it may use only the
        // backups made since the lost volume was created, or the one from which it was restored.
        let lost_volume = if is_failover { self.volume(name) } else { None };
        let is_of_current_data = |at_ms: u64| match lost_volume {
            Some(volume) => at_ms >= volume.created_ms || Some(at_ms) == volume.restored_ms,
            None => true,
        };

        self.reachable_related_backups(first_repository)
            .filter(|(_, backup)| is_untried(backup.at_ms) && is_of_current_data(backup.at_ms))
            .max_by_key(|(_, backup)| backup.at_ms)
    }

    /// Returns the backups in all repositories of the same volume as `first`, each with its
    /// repository's number. Skips repositories on offline nodes, and does not mix the volume's own
    /// backups with those of an earlier volume that had its name.
    fn reachable_related_backups(
        &self,
        first: &Repository,
    ) -> impl Iterator<Item = (u64, BackupRef)> {
        self.repositories_of(first.volume)
            .filter(move |(_, repository)| {
                repository.node().is_none_or(|node| self.is_present(node))
            })
            .filter(move |(_, repository)| repository.is_displaced == first.is_displaced)
            .flat_map(|(number, repository)| {
                repository.listed().map(move |backup| (number, backup))
            })
    }
}
