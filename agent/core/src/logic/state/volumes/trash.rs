//! The trash for volumes. The data of a volume that a user has removed or replaced stays on its
//! node for a week, so that the user can restore it. `is_expired` marks an entry for deletion.
//! The trash also holds new volumes while their data arrives, so services never see partial data.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

use super::{
    copies::BackupCause, first_starts::imports::import_of_copy, image_history::writers_until,
    names::invalid_name,
};
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{EVENT_TEXT_BYTES_MAX, NAME_BYTES_MAX},
        per_node,
        units::utc,
    },
    projects::project::ProjectName,
    refusal::RefusalReason,
    services::service::is_name,
    services::task::TaskRecord,
    volumes::volume::{TrashedVolume, VolumeChange, VolumeRecord},
};

/// Copies the history of the volume `replaced` into `record`, the volume that takes over its name.
/// `is_new_data` says that `record` was just filled from an import or a backup.
fn inherit_history(record: &mut VolumeRecord, replaced: &VolumeRecord, is_new_data: bool) {
    if is_new_data {
        // Any image that ran before the backup (for an import, any image so far) may have written
        // this data.
        record.writers = writers_until(replaced, record.restored_ms.unwrap_or(u64::MAX));
        record.shrinkage = replaced.shrinkage.as_ref().map(|sizes| sizes.after_restore());
        // A backup from after the start of an import has no more of it than `replaced` has.
        if let Some(backup_ms) = record.restored_ms {
            record.first_import = import_of_copy(replaced).filter(|it| it.began_ms() <= backup_ms);
        }
    }
    record.is_named_by_user = replaced.is_named_by_user;
    if replaced.former_names.is_some() {
        record.former_names.clone_from(&replaced.former_names);
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Applies a log command that concerns volumes or their backups. Afterwards, cancels the
    /// operations in progress that the change has made impossible.
    pub(in crate::logic::state) fn change_volume(
        &mut self,
        change: VolumeChange,
    ) -> CommandOutcome {
        let outcome = self.dispatch_volume_change(change);

        // Any change may affect the restores, moves and backups that are in progress.
        self.cancel_obsolete_loss_recoveries();
        self.cancel_move_if_impossible();
        self.check_backup_moves();
        self.check_standbys();
        self.check_update_backups();
        self.forget_unused_backups();
        outcome
    }

    /// Calls the function that implements `change`.
    fn dispatch_volume_change(&mut self, change: VolumeChange) -> CommandOutcome {
        match change {
            VolumeChange::Remove { name, used } => self.volume_remove(&name, used),
            VolumeChange::Restore { number, replace, import } => {
                self.take_volume_from_trash(number, replace, import)
            }
            VolumeChange::Import { name, node, import, replace } => {
                self.volume_import(name, node, import, replace)
            }
            VolumeChange::Delete { number, early }
                if self.allows(levels::HISTORY) && self.repository(number).is_some() =>
            {
                self.delete_repository(number, early)
            }
            VolumeChange::Delete { number, early } => self.volume_delete(number, early),
            VolumeChange::Forget(number) => self.volume_forget(number),
            VolumeChange::Copy { name, .. } if self.is_volume_missing(&name) => {
                self.refuse_missing(&name)
            }
            VolumeChange::Copy { name, node, is_automatic: is_planned } => {
                let cause = if is_planned { BackupCause::Schedule } else { BackupCause::User };
                self.request_backup(&name, node, cause)
            }
            VolumeChange::Copied { repository, backup } => self.record_backup(repository, backup),
            VolumeChange::FromCopy { name, node, repository, import, at_ms, is_failover } => {
                self.begin_restore(name, node, repository, import, at_ms, is_failover)
            }
            VolumeChange::FromSnapshot { name, node, repository, import, at_ms, snapshot } => self
                .begin_restore_of_snapshot(
                    name,
                    node,
                    repository,
                    import,
                    (Some(at_ms), Some(snapshot)),
                    None,
                ),
            VolumeChange::CopyIsLarge(repository) => self.record_large_backup(repository),
            VolumeChange::Filled(number) => self.finish_restore(number),
            VolumeChange::CopyFailed { repository, volume, reason, is_full } => {
                self.record_backup_or_restore_failure(repository, volume, reason, is_full)
            }
            VolumeChange::Damaged { repository, volume, reason, is_filled } => {
                self.backups_damaged(repository, volume, reason, is_filled)
            }
            VolumeChange::Move { name, node } => self.volume_move(&name, node),
            VolumeChange::Moved { repository, step, snapshot } => {
                self.move_step_done(repository, step, snapshot)
            }
            VolumeChange::MoveFailed { repository, reason, is_final } => {
                self.move_failed(repository, &reason, is_final)
            }
            VolumeChange::Zone { node, rule } => self.zone_set(node, rule),
            VolumeChange::Lost { name, node, silent_ms } => {
                self.begin_loss_recovery(&name, node, silent_ms)
            }
            VolumeChange::Disk { number, generation: sequence, change } => {
                self.change_disk(number, sequence, change)
            }
            VolumeChange::Located { operation, zone } => self.record_machine_zone(operation, &zone),
            VolumeChange::Create { name, node } => self.volume_create(&name, node),
            VolumeChange::Rename { name, to, replace } => self.volume_rename(&name, to, replace),
            VolumeChange::BackUpInTurn { name, service, version } => {
                self.back_up_in_turn(&name, service, version)
            }
            VolumeChange::BackupOverdue { name, since_ms } => {
                self.stop_waiting_for_backup(&name, since_ms)
            }
            VolumeChange::Pruned { repository, round } => self.pruned(repository, round),
            VolumeChange::Waited(ms) => self.add_time_waited_for_deletion(ms),
            VolumeChange::BackupsDue(counts) => self.record_due_backups(&counts),
            VolumeChange::MoveCopies { repository, node } => self.move_backups(repository, node),
            VolumeChange::CopiesMoved { to, problem } => self.backups_moved(to, problem.as_deref()),
            VolumeChange::Mirror { parts, change } => self.change_mirrors(&parts, change),
            VolumeChange::MoveMirror { name, node } => self.move_mirror(&name, node, false),
            VolumeChange::Promote { name, node } => self.promote_mirror(&name, node),
            VolumeChange::PasswordSaved(name) => self.password_saved(&name),
            VolumeChange::Accept(name) => self.accept_data(&name),
            VolumeChange::Standby { name, node } => self.set_standby(&name, node),
            VolumeChange::Unpacked { number, snapshot, problem, images } => {
                self.standby_unpacked(number, snapshot, &problem, images)
            }
        }
    }

    pub fn trashed_volumes(&self) -> impl Iterator<Item = &TrashedVolume> {
        self.volumes.iter().flat_map(|volumes| volumes.trashed.values())
    }

    pub(super) fn trashed_volume(&self, number: u64) -> Result<&TrashedVolume, CommandOutcome> {
        let volume = self
            .volumes
            .as_ref()
            .and_then(|volumes| volumes.trashed.get(&number))
            .filter(|volume| !volume.is_expired);
        volume.ok_or_else(|| CommandOutcome::because(RefusalReason::NoGivenUpVolume { number }))
    }

    /// Moves the volume `name` to the trash, from which it can be restored until its data is
    /// deleted. Stops all tasks that use the volume.
    ///
    /// # Errors
    /// The trash is full.
    pub(super) fn move_volume_to_trash(&mut self, name: &str) -> Result<(), CommandOutcome> {
        let volumes_max = self.capacity().volumes;
        let since_ms = self.stamp_ms;
        let Some(volumes) = &mut self.volumes else { return Ok(()) };
        // A bind mount is listed as a volume, with its path as its name. The folder belongs to the
        // host, so only the record is removed, and nothing goes into the trash.
        let is_bind_mount = name.starts_with('/');
        if !is_bind_mount && volumes.trashed.len() >= volumes_max {
            let remedy = "`disco volume rm NAME.NUMBER` deletes the data of one";
            return Err(CommandOutcome::refused(
                "limit",
                format!("the data of {volumes_max} volumes in the trash is still there: {remedy}"),
            ));
        }
        // There is data to keep only if the volume is on an existing node or on a cloud disk. In a
        // cluster that was restored from a backup, it may still name a node of the old cluster.
        if let Some(record) = volumes.by_name.remove(name)
            && !is_bind_mount
            && (self.nodes.contains_key(&record.node) || volumes.disks.contains_key(&record.number))
        {
            let volume = TrashedVolume::new(name.to_owned(), record, since_ms);
            volumes.trashed.insert(volume.record.number, volume);
        }
        self.stop_users_of(name);
        Ok(())
    }

    pub(super) fn stop_users_of(&mut self, name: &str) {
        self.stop_users_if(name, |_| true);
    }

    /// Stops the tasks that use the volume `name` and pass `should_stop`.
    pub(super) fn stop_users_if(&mut self, name: &str, should_stop: impl Fn(&TaskRecord) -> bool) {
        let users = self.tasks_with(name).filter(|task| should_stop(task));
        for number in Vec::from_iter(users.map(|task| task.number)) {
            if let Some(task) = self.tasks.get_mut(&number) {
                task.should_run = false;
            }
        }
        self.update_service_health();
    }

    /// Takes the volume `number` out of the trash, and gives it its name. If another volume has
    /// that name, `replace` must be set, and that volume goes into the trash.
    ///
    /// `import` is `None` when a user brings back a removed or replaced volume. For a new volume
    /// whose data has just arrived, it is the number that identifies the transfer.
    pub(super) fn take_volume_from_trash(
        &mut self,
        number: u64,
        replace: bool,
        import: Option<u64>,
    ) -> CommandOutcome {
        let volume = match self.trashed_volume(number) {
            Ok(volume) => volume.clone(),
            Err(refused) => return refused,
        };
        if let Err(refused) = self.check_can_leave_trash(number, &volume, import) {
            return refused;
        }
        let TrashedVolume { name, mut record, restore_source, .. } = volume;
        let is_new_data = import.is_some();
        let backup_time_ms = if is_new_data { record.restored_ms } else { None };

        // `dropped` is a warning that an automatic restore has lost the volume's latest writes. A
        // user who brings this data back has chosen it deliberately, so clear the warning.
        if !is_new_data {
            record.dropped = None;
        }

        let replaced_number = self.volume(&name).map(|current| current.number);
        if let Some(current) = self.volume(&name) {
            if !replace {
                return CommandOutcome::refused(
                    "taken",
                    format!("there is another volume {name}, which would go into the trash"),
                );
            }
            // Carry over the former names and, for new data, which images may have written it.
            inherit_history(&mut record, current, is_new_data);
            if let Err(refused) = self.move_volume_to_trash(&name) {
                return refused;
            }
        } else if is_new_data {
            record.is_named_by_user = self.named_flag_if_supported();
        }
        if let Some(volumes) = &mut self.volumes {
            volumes.trashed.remove(&number);
            if let Some(replaced) =
                replaced_number.and_then(|number| volumes.trashed.get_mut(&number))
            {
                // A volume that new data has replaced can be brought back only by number, not by
                // name.
                replaced.is_replaced = is_new_data;
            }
            volumes.by_name.insert(name.clone(), record);
        }

        self.attach_backups_to_volume(&name, backup_time_ms);

        // A service that is rolling back to its previous image may need this data. Retry the
        // rollbacks that have failed, perhaps because of the data that was just replaced.
        self.resume_stopped_rollbacks(&name);
        // Also start those that were held back, because the newer image may have changed that data.
        self.continue_rollbacks_waiting_for(&name);
        if !is_new_data {
            self.request_backup_if_outdated(&name, number);
        }

        let (event, source) = match (&restore_source, backup_time_ms) {
            _ if !is_new_data => ("volume.restored", format!("from {name}.{number} in the trash")),
            (None, _) => ("volume.created", "from an import".into()),
            (Some(_), None) => ("volume.restored", "from a backup".into()),
            (Some(_), Some(at_ms)) => {
                ("volume.restored", format!("from a backup of {}", utc(at_ms)))
            }
        };
        // An automatic restore adds an event of its own, which says what was lost.
        let is_automatic = restore_source.is_some_and(|source| !source.together.is_empty());
        if !self.allows(levels::TRASH_EVENTS) {
            self.event(if is_new_data { "volume.created" } else { "volume.restored" }, &name, "");
        } else if !is_automatic {
            let replaced = replaced_number.and_then(|number| self.trash_text(number));
            let replaced = replaced.map(|text| format!("; the replaced {text}"));
            self.event(event, &name, &(source + &replaced.unwrap_or_default()));
        }
        CommandOutcome::Done
    }

    /// Says for an event under which name the trash has the volume `number`, if it has it.
    pub(super) fn trash_text(&self, number: u64) -> Option<String> {
        let name = &self.trashed_volume(number).ok()?.name;
        self.allows(levels::TRASH_EVENTS)
            .then(|| format!("data is in the trash as {name}.{number}"))
    }

    /// Checks that the trashed `volume` with this `number` can be put to use. `import` is the ID of
    /// the transfer that has just finished filling it, or `None` if a user brings back a removed
    /// volume.
    ///
    /// # Errors
    /// Its data is still arriving, is on a node that leaves the cluster, or should be on a cloud
    /// disk.
    fn check_can_leave_trash(
        &self,
        number: u64,
        volume: &TrashedVolume,
        import: Option<u64>,
    ) -> Result<(), CommandOutcome> {
        let name = &volume.name;
        // `volume.import` is the ID of the transfer that is filling the volume, or `None` for a
        // removed volume. The caller must pass the same, so that nobody else gets a half-filled
        // volume.
        let is_filled_by_other_transfer = volume.import != import;
        // A move between nodes also fills its new volumes in the trash.
        let is_target_of_move = self
            .moving()
            .is_some_and(|moving| moving.volumes.iter().any(|moved| moved.new == number));
        if is_filled_by_other_transfer || is_target_of_move {
            let reason = format!("the import of volume {name} has not ended: import it again");
            return Err(CommandOutcome::refused("stale", reason));
        }

        // A cloud disk outlives its node.
        let is_on_cloud_disk = self.disk(number).is_some();
        let node_stays =
            self.nodes.get(&volume.record.node).is_some_and(|node| !self.is_leaving(node));
        if !node_stays && !is_on_cloud_disk {
            let reason = format!("the node of volume {name} leaves the cluster");
            return Err(CommandOutcome::refused("stale", reason));
        }

        // The option `disk` in the project's cluster.js puts a volume on a cloud disk. If the user
        // has added it since, this old data on a node's own disk cannot serve as that volume.
        if self.declared_disk(name).is_some() && !is_on_cloud_disk {
            let remedy =
                "remove `disk` and the volume's services from cluster.js, apply, and restore again";
            let reason = format!(
                "this data of volume {name} is on a node, but the volume now has a `disk`: {remedy}"
            );
            return Err(CommandOutcome::refused("invalid", reason));
        }
        Ok(())
    }

    /// Requests a backup of a volume that has a backup schedule, if its backups hold only data that
    /// has been replaced since. If no node can store it now, the schedule asks again later.
    fn request_backup_if_outdated(&mut self, name: &str, number: u64) {
        let has_only_outdated_backups = self.current_backup(number).is_none()
            && self
                .repositories_of(number)
                .any(|(_, repository)| repository.replaced_volume.is_some());
        if has_only_outdated_backups && self.volume_backup_options(name).every_ms.is_some() {
            self.request_backup(name, None, BackupCause::Change);
        }
    }

    /// Creates a new volume on `node` to receive the data of an import, which the number `import`
    /// identifies. It gets the name `name` only once all data has arrived. Refuses if the name is
    /// taken, unless `replace` is set.
    fn volume_import(
        &mut self,
        name: String,
        node: NodeId,
        import: u64,
        replace: bool,
    ) -> CommandOutcome {
        if self.volume(&name).is_some() && !replace {
            let name = bounded(&name, NAME_BYTES_MAX);
            return CommandOutcome::because(RefusalReason::VolumeExists {
                volume: name.to_owned(),
            });
        }
        if let Err(refused) = self.check_may_receive(&name, node, None) {
            return refused;
        }
        self.create_incoming_volume(name, node, import)
            .map_or_else(|refused| refused, |_| CommandOutcome::Done)
    }

    /// Creates an empty volume on `node` for data that is about to arrive, from an import or a
    /// backup. `import` identifies that transfer.
    ///
    /// The volume is listed in the trash, so that services never see partial data. It replaces the
    /// volume `name` only when it is complete. If the transfer is interrupted, the volume is
    /// deleted once the transfer's time limit has passed.
    ///
    /// # Errors
    /// The name is invalid, the node cannot take the volume, or there are too many projects or
    /// volumes.
    pub(super) fn create_incoming_volume(
        &mut self,
        name: String,
        node: NodeId,
        import: u64,
    ) -> Result<&mut TrashedVolume, CommandOutcome> {
        let volumes_max = self.capacity().volumes;
        let project = ProjectName::from_full_name(&name);

        if !self.is_valid_name_for_incoming_volume(&project, &name) {
            return Err(CommandOutcome::refused("invalid", invalid_name(&name)));
        }

        if !self.nodes.get(&node).is_some_and(|node| self.takes_tasks(node)) {
            return Err(CommandOutcome::refused("stale", format!("node {node} takes no tasks")));
        }
        // If the project's configuration puts this volume on a cloud disk, the node must be able to
        // attach one more.
        if self.declared_disk(&name).is_some() {
            self.check_takes_disks(node, 1)
                .map_err(|reason| CommandOutcome::refused("invalid", reason))?;
        }
        self.ensure_project_exists(&project)?;

        let since_ms = self.stamp_ms;
        // Mark the volume as having data in advance. No service sees it before the data has
        // arrived.
        let is_filled = self.filled_flag_if_supported();
        let volumes = self.volumes.get_or_insert_default();
        // The limit applies separately to the volumes in use and to those in the trash.
        if volumes.by_name.len().max(volumes.trashed.len()) >= volumes_max {
            return Err(CommandOutcome::refused("limit", self.too_many_volumes()));
        }
        volumes.last += 1;
        let number = volumes.last;
        self.add_disk(&name, number, node);
        let record = VolumeRecord { is_filled, ..VolumeRecord::new(node, since_ms, number) };
        let volume =
            TrashedVolume { import: Some(import), ..TrashedVolume::new(name, record, since_ms) };
        Ok(self.volumes.get_or_insert_default().trashed.entry(number).or_insert(volume))
    }

    /// Whether an import or a restore may create a volume with the full name `name`.
    fn is_valid_name_for_incoming_volume(&self, project: &ProjectName, name: &str) -> bool {
        // A bind mount whose node has left the cluster can be recovered under its path.
        if self.is_lost_bind_mount(name) {
            return true;
        }
        // Any other path, like `/srv/data`, is reserved for the backups of that bind mount.
        let is_reserved = name.starts_with('/') && self.allows(levels::HISTORY);
        // A per-node volume may be restored after its node has gone.
        let is_known = self.volume(name).is_some()
            || self.repositories().any(|(_, repository)| repository.volume_name() == name)
            || self.nodes.servers_and_devices().any(|node| per_node::belongs_to(name, &node.name));
        let is_per_node = self.allows(levels::DEVICES) && is_known;
        let plain = if is_per_node { per_node::declared_name(name) } else { name };
        is_name(&project.short_name(plain)) && !is_reserved
    }

    /// Marks the volume `number` in the trash for deletion. From now on the volume cannot be
    /// restored, and the leader tells the node to delete the data. Refuses before the retention
    /// time has passed, unless a user has asked for it (`early`).
    fn volume_delete(&mut self, number: u64, early: bool) -> CommandOutcome {
        let volume = match self.trashed_volume(number) {
            Ok(volume) => volume,
            Err(refused) => return refused,
        };
        // `deleted_ms` is the time from which the data may be deleted, or `None` for never.
        let has_expired =
            || volume.deleted_ms().is_some_and(|expiry_ms| self.stamp_ms >= expiry_ms);
        if !early && !has_expired() {
            return CommandOutcome::refused(
                "stale",
                format!("the data of volume {} must stay for some more time", volume.name),
            );
        }
        if let Some(volume) =
            self.volumes.as_mut().and_then(|volumes| volumes.trashed.get_mut(&number))
        {
            // This flag makes the leader order the deletion.
            volume.is_expired = true;
        }

        // After a failover to a backup, the latest writes exist only in the old volume, and `disco
        // status` warns of these "dropped writes". If a user deletes that old volume on purpose
        // (`early`), end the warning about it.
        self.forget_dropped_writes(|_, dropped| early && dropped.volume == number);
        CommandOutcome::Done
    }

    /// Removes the record of a volume or a backup repository after its node has deleted the data.
    /// `number` may be either, because both share one sequence of numbers.
    ///
    /// The record must be marked for deletion: a repository with `is_obsolete`, a volume with
    /// `is_expired`.
    fn volume_forget(&mut self, number: u64) -> CommandOutcome {
        let Some(volumes) = &mut self.volumes else { return CommandOutcome::Done };
        volumes.repositories.retain(|repository_number, repository| {
            *repository_number != number || !repository.is_obsolete
        });
        if volumes.trashed.get(&number).is_some_and(|volume| volume.is_expired)
            && let Some(volume) = volumes.trashed.remove(&number)
        {
            volumes.disks.remove(&number);
            // Before the release `HISTORY`, a volume's backups were deleted together with its data.
            if !self.allows(levels::HISTORY) {
                self.delete_repositories_of(number);
            }
            // With `import`, this was only the target of an unfinished transfer, so there is
            // nothing to report.
            if volume.import.is_none() {
                // Another volume may be in use under this name, so say which data is gone.
                let text = if self.allows(levels::TRASH_EVENTS) {
                    format!("only {}.{number}, which was in the trash", volume.name)
                } else {
                    String::new()
                };
                self.event("volume.deleted", &volume.name, &text);
            }
        }
        CommandOutcome::Done
    }

    /// Forgets the backups and the trashed volumes on a removed node, because their data is lost
    /// with the node. Then cancels the operations that needed them.
    pub(in crate::logic::state) fn forget_trashed_on(&mut self, node: NodeId) {
        self.end_backups_on(node);
        self.keep_trashed_mirrors(node);
        let Some(volumes) = &mut self.volumes else { return };
        volumes.repositories.retain(|_, repository| repository.node() != Some(node));
        volumes.zones.remove(&node);
        let is_gone = |number: &u64, volume: &mut TrashedVolume| {
            volume.record.node == node && !volumes.disks.contains_key(number)
        };
        let gone: Vec<(u64, TrashedVolume)> = volumes.trashed.extract_if(.., is_gone).collect();
        // A disk outlives the node, so its record stays until the provider has deleted it. But no
        // data can arrive any more.
        let with_disks = volumes.trashed.values_mut().filter(|volume| volume.record.node == node);
        with_disks.for_each(|volume| volume.is_expired |= volume.import.is_some());
        // Report the volumes that are gone. Their backups on other nodes stay, because those are
        // now all that is left of the data.
        if !gone.is_empty() {
            let names: Vec<&str> = gone.iter().map(|(_, volume)| volume.name.as_str()).collect();
            let names = bounded(&names.join(", "), EVENT_TEXT_BYTES_MAX);
            let text = if self.allows(levels::TRASH_EVENTS) {
                "only what was in the trash of a node that was removed"
            } else {
                "its node was removed"
            };
            self.event("volume.deleted", &names, text);
        }
        self.cancel_move_if_impossible();
        self.check_backup_moves();
        self.check_standbys();
        self.check_update_backups();
    }
}
