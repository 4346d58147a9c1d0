//! Implements the volume option `on_loss`: if a node is lost, the cluster automatically replaces
//! its volumes with their newest backups, on another node.
//!
//! Each task that may write to these volumes runs under a lease, a time-limited permission. The
//! restore begins only after that lease has expired, so the task has stopped.
//!
//! The backups are restored into new volumes, which are listed in the trash until they are
//! complete. Volumes that are used together then replace the old ones in a single step. Until then
//! the old volumes are untouched, so the restore is cancelled if their node returns.

// The manual has the rules for users: docs/reference/backups.md#without-a-person.
//
// Tasks without a leader get their stop signal after two thirds of the `restore` timeout, and are
// killed after five sixths. The runner does that even if `discod` hangs, exits or restarts. The
// nodes' clocks need not agree, and their speeds may differ by 10 %. After a machine wakes from
// sleep, the tasks run for up to a second.
//
// A node announces its shutdown whenever `discod` gets SIGTERM, and tries for ten seconds to reach
// a leader. A machine that its cloud reports as terminated gets no extra wait.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded, rough_duration},
};
use disco_model::{
    base::{ids::NodeId, limits::NAME_BYTES_MAX, shell},
    cluster::node::NodeState,
    problem::Problem,
    projects::project::ProjectName,
    services::service_record::ServiceRecord,
    volumes::{
        copies::SourceBackup,
        lease::Lease,
        volume::{DroppedWrites, TrashedVolume, VolumeRecord},
    },
};

/// What the cluster restores if the node of a volume is lost.
pub struct LossRecovery {
    /// How long the node must be silent before the restore begins.
    pub after_ms: u64,
    /// The volumes, each with the repository of its newest backup.
    pub parts: Vec<(String, u64)>,
}

impl LossRecovery {
    pub(crate) fn has(&self, volume: &str) -> bool {
        self.parts.iter().any(|(name, _)| name == volume)
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.state == NodeState::Lost)
    }

    /// Returns what the option `on_loss` would restore if the node of the volume `name` were lost,
    /// and how long it must wait first. The volumes that services use together with this one are
    /// restored with it, after the longest of their timeouts.
    ///
    /// # Errors
    /// Returns a message for the user if the cluster cannot restore these volumes by itself now.
    pub fn plan_loss_recovery(&self, name: &str) -> Result<LossRecovery, String> {
        let Some(node) = self.volume(name).map(|volume| volume.node) else {
            return Err(format!("there is no volume `{}`", bounded(name, NAME_BYTES_MAX)));
        };

        let mut recovery = LossRecovery { after_ms: 0, parts: Vec::new() };
        for (name, volume) in self.volumes_used_with(name, node) {
            let timeout_ms = self.loss_timeout_ms(name, volume)?;
            let repository = self.repository_for_loss(name, volume)?;
            recovery.after_ms = recovery.after_ms.max(timeout_ms);
            recovery.parts.push((name.to_owned(), repository));
        }
        recovery.after_ms = recovery.after_ms.max(self.longest_lease_ms(node, &recovery)?);

        // Each restore adds one entry to the trash.
        let volumes_max = self.capacity().volumes;
        let trash_count = self.trashed_volumes().count() + recovery.parts.len();
        if self.volumes().count() >= volumes_max || trash_count >= volumes_max {
            return Err("there are too many volumes: `disco volume rm NAME.NUMBER` deletes one \
                        from the trash"
                .into());
        }
        Ok(recovery)
    }

    /// Returns how long the volume's node must be silent before `on_loss` restores the volume.
    ///
    /// # Errors
    /// The volume is a bind mount, is on a cloud disk, or does not have the option.
    fn loss_timeout_ms(&self, name: &str, volume: &VolumeRecord) -> Result<u64, String> {
        if name.starts_with('/') {
            return Err(format!("its services write to {name}, a bind mount"));
        }
        if self.disk(volume.number).is_some() {
            return Err(format!("{name} has a disk, which outlives its node"));
        }
        let timeout_ms = self.on_loss_ms(name);
        timeout_ms.ok_or_else(|| format!("its services also use {name}, which has no `on_loss`"))
    }

    /// Returns the number of the backup repository from which `on_loss` would restore the volume.
    ///
    /// # Errors
    /// There is no backup, the newest one is on an offline node, or the volume is already being
    /// restored or moved.
    fn repository_for_loss(&self, name: &str, volume: &VolumeRecord) -> Result<u64, String> {
        let Some((repository, _)) = self.backup_for_loss(volume) else {
            return Err(format!(
                "{name} has no backup; `disco volume backup {}` makes one",
                shell::word(&name)
            ));
        };
        if let Some(backup_node) = self.repository(repository).and_then(|it| it.node())
            && !self.is_present(backup_node)
        {
            return Err(format!(
                "the newest backup of {name} is on {}",
                self.describe_unavailable_node(backup_node)
            ));
        }
        let is_being_restored =
            self.volumes_being_restored().any(|(_, source)| source.replaces == volume.number);
        if is_being_restored || self.moving().is_some_and(|moving| moving.has(name)) {
            return Err(format!("the data of {name} is arriving at another node"));
        }
        Ok(repository)
    }

    /// Returns the longest lease among the tasks on `node` that may write to the volumes of
    /// `recovery`. The restore must wait that long to be sure that they have stopped.
    ///
    /// # Errors
    /// Such a task has no lease, so it would not stop by itself.
    fn longest_lease_ms(&self, node: NodeId, recovery: &LossRecovery) -> Result<u64, String> {
        let mut longest_ms = 0;
        for task in
            self.tasks.on(node).filter(|task| task.should_run || !task.last_report.state.ended())
        {
            // If the task's service was removed, its spec is gone, so assume that the task uses
            // these volumes.
            let service = self.services.get(&task.service);
            let spec = service.and_then(|service| service.specs.get(&task.version));
            let may_write =
                spec.is_none_or(|spec| spec.stateful_mounts().any(|volume| recovery.has(volume)));
            if !may_write {
                continue;
            }
            let Some(lease) = spec.and_then(|spec| Lease::for_spec(spec)) else {
                return Err(format!(
                    "task {}.{} may write to it, and does not stop by itself",
                    task.service, task.number.0
                ));
            };
            longest_ms = longest_ms.max(lease.0);
        }
        Ok(longest_ms)
    }

    /// Whether the service mounts this volume, or may call a service that does. A common network
    /// in the project counts, because many Compose files name their database only in a variable.
    pub(crate) fn depends_on_volume(&self, service: &ServiceRecord, volume: &str) -> bool {
        let project = ProjectName::from_full_name(&service.name);
        let needed = self.needed_services(&service.name);
        let is_own_network =
            |name: &str| service.spec().network_names().any(|network| network == name);

        self.users_of_volume(volume).any(|user| {
            user == service.name
                || needed.contains(user)
                || (project.owns(user)
                    && self.services[user].spec().network_names().any(is_own_network))
        })
    }

    /// Whether the node is online: ready or draining.
    pub(crate) fn is_present(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|node| matches!(node.state, NodeState::Ready | NodeState::Draining))
    }

    /// The new volumes that are being filled from backups.
    pub(crate) fn volumes_being_restored(
        &self,
    ) -> impl Iterator<Item = (&TrashedVolume, &SourceBackup)> {
        self.trashed_volumes()
            .filter(|new| !new.is_expired)
            .filter_map(|new| Some((new, new.restore_source.as_ref()?)))
    }

    /// Returns, for changing it, the record of the backup that is filling the new volume `number`.
    pub(in crate::logic::state::volumes) fn restore_source_mut(
        &mut self,
        number: u64,
    ) -> Option<&mut SourceBackup> {
        self.volumes.as_mut()?.trashed.get_mut(&number)?.restore_source.as_mut()
    }

    /// Begins the automatic restore (`on_loss`) of the volume `name` on the node `to`, together
    /// with the volumes that services use with it. `silent_ms` is how long the volume's node has
    /// been silent. Refuses unless that node is lost, and has been silent for so long that its
    /// tasks have stopped.
    pub(in crate::logic::state::volumes) fn begin_loss_recovery(
        &mut self,
        name: &str,
        to: NodeId,
        silent_ms: u64,
    ) -> CommandOutcome {
        let is_lost = self.volume(name).is_some_and(|volume| self.is_lost(volume.node));
        let parts = match self.plan_loss_recovery(name) {
            Ok(recovery) if is_lost && silent_ms >= recovery.after_ms => recovery.parts,
            Ok(_) => {
                return CommandOutcome::refused(
                    "stale",
                    format!("the node of volume {name} may still write to it"),
                );
            }
            Err(reason) => return CommandOutcome::refused("stale", reason),
        };

        // Create the new volumes, which get consecutive numbers. Each records the whole group,
        // because all must take over their names at once.
        let is_failover = self.allows(levels::STACK_FAILOVER).then_some(true);
        let first_number = self.volumes.as_ref().map_or(0, |volumes| volumes.last) + 1;
        let group_numbers: Vec<u64> = (first_number..).take(parts.len()).collect();
        for ((name, repository), number) in parts.into_iter().zip(&group_numbers) {
            let outcome = self.begin_restore(name, to, repository, *number, None, is_failover);
            match self.restore_source_mut(*number) {
                Some(source) => source.together.clone_from(&group_numbers),
                // This volume could not be created. `cancel_obsolete_loss_recoveries` then cancels
                // the restores of the other volumes.
                None => return outcome,
            }
        }

        // Reuse the data that standbys have already unpacked.
        let group_numbers: Vec<u64> = group_numbers
            .into_iter()
            .map(|number| self.use_standby(number).unwrap_or(number))
            .collect();
        for number in &group_numbers {
            if let Some(source) = self.restore_source_mut(*number) {
                source.together.clone_from(&group_numbers);
            }
        }
        CommandOutcome::Done
    }

    /// Records that the new volume `number` has received all data from its backup, and lets it
    /// replace the old volume. In an automatic restore (`on_loss`), it first waits for the other
    /// volumes of its group, so that services never see a mix of old and restored volumes.
    pub(in crate::logic::state::volumes) fn finish_restore(
        &mut self,
        number: u64,
    ) -> CommandOutcome {
        self.cancel_obsolete_loss_recoveries();
        let Some(source) =
            self.restore_source_mut(number).filter(|source| !source.together.is_empty())
        else {
            return self.replace_by_backup(number);
        };

        source.is_filled = true;
        let filled = self
            .volumes_being_restored()
            .filter(|(_, source)| source.together.contains(&number) && source.is_filled);
        let filled: Vec<(TrashedVolume, SourceBackup)> =
            filled.map(|(new, source)| (new.clone(), source.clone())).collect();

        // Once all volumes of the group are filled, switch them together.
        for (new, source) in &filled {
            let is_group_complete = source.together.len() == filled.len();
            if is_group_complete {
                self.replace_lost_volume(new, source);
            }
        }
        CommandOutcome::Done
    }

    /// Replaces a volume of a lost node with the volume `new`, which was restored from the backup
    /// `source`. `new` is still listed in the trash, where it was filled.
    ///
    /// Also records the age of that backup, because all later writes are missing.
    fn replace_lost_volume(&mut self, new: &TrashedVolume, source: &SourceBackup) {
        let old_node = self
            .volume(&new.name)
            .map(|old| self.describe_unavailable_node(old.node))
            .unwrap_or_default();
        // `restored_ms` is the time at which the backup was made. Without it, use the time of the
        // repository's newest backup.
        let backup_ms = new
            .record
            .restored_ms
            .or_else(|| self.repository(source.repository)?.at_ms())
            .unwrap_or(0);

        // The writes since the backup are missing. Record that, so that the status reports it.
        let dropped = DroppedWrites {
            backup_age_ms: self.stamp_ms.saturating_sub(backup_ms),
            volume: source.replaces,
        };
        // Older releases do not store this record. So leave it out unless the whole cluster is
        // upgraded.
        let is_recorded = self.allows(levels::DROPPED_WRITES);
        if let Some(new) =
            self.volumes.as_mut().and_then(|volumes| volumes.trashed.get_mut(&new.record.number))
        {
            new.record.dropped = is_recorded.then_some(dropped);
        }
        self.replace_by_backup(new.record.number);
        let age = rough_duration(dropped.backup_age_ms);
        self.event(
            "volume.restored",
            &new.name,
            &format!("from a backup that is {age} old; newer data stays on {old_node}"),
        );
    }

    /// Clears the record of lost writes once a user has acknowledged it. `is_seen` gets a volume's
    /// name and its lost writes.
    pub(in crate::logic::state::volumes) fn forget_dropped_writes(
        &mut self,
        is_seen: impl Fn(&str, DroppedWrites) -> bool,
    ) {
        for (name, volume) in self.volumes.iter_mut().flat_map(|volumes| &mut volumes.by_name) {
            volume.dropped.take_if(|dropped| is_seen(name, *dropped));
        }
    }

    /// Cancels each automatic restore (`on_loss`) whose conditions no longer hold, for example
    /// because the lost node is back.
    pub(in crate::logic::state) fn cancel_obsolete_loss_recoveries(&mut self) {
        while let Some((new, reason)) = self.find_obsolete_loss_recovery() {
            self.event("volume.not_restored", &new.name, reason);
            self.volumes
                .get_or_insert_default()
                .trashed
                .entry(new.record.number)
                .and_modify(|new| new.is_expired = true);
        }
    }

    /// Finds a new volume whose automatic restore (`on_loss`) must be cancelled, and returns it
    /// with the reason.
    fn find_obsolete_loss_recovery(&self) -> Option<(TrashedVolume, &'static str)> {
        for (new, source) in self.volumes_being_restored() {
            // Only automatic restores list the group of volumes that are restored together.
            let is_automatic = !source.together.is_empty();
            if is_automatic && let Some(reason) = self.reason_to_cancel_recovery(new, source) {
                return Some((new.clone(), reason));
            }
        }
        None
    }

    /// Returns why the automatic restore of the backup `source` into the volume `new` must be
    /// cancelled, or `None` if it can continue.
    fn reason_to_cancel_recovery(
        &self,
        new: &TrashedVolume,
        source: &SourceBackup,
    ) -> Option<&'static str> {
        let Some(old) = self.volume(&new.name).filter(|old| old.number == source.replaces) else {
            return Some("the volume was removed or replaced meanwhile");
        };
        if !self.is_lost(old.node) {
            return Some("its node is back, with newer data");
        }
        let has_on_loss_option = self.on_loss_ms(&new.name).is_some();
        if !has_on_loss_option {
            return Some("it has no `on_loss` any more");
        }
        if !self.nodes.get(&new.record.node).is_some_and(|node| self.takes_tasks(node)) {
            return Some("the new node takes no tasks");
        }
        // The volumes that are restored together wait in the trash until all are filled.
        let has_other_restore_failed =
            source.together.iter().any(|member| self.trashed_volume(*member).is_err());
        if has_other_restore_failed {
            return Some("another volume of its services has failed");
        }
        if self.trashed_volumes().count() >= self.capacity().volumes {
            return Some("there are too many volumes in the trash");
        }
        None
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns a problem for each volume that `on_loss` has restored, until a user acknowledges
    /// that the writes since its backup are missing. The problem names the old volume, if that is
    /// still in the trash.
    pub(crate) fn dropped_writes(&self) -> impl Iterator<Item = Problem> {
        self.volumes().filter_map(|(name, volume)| {
            let DroppedWrites { backup_age_ms: copy_age_ms, volume: number } = volume.dropped?;
            let old_volume = self
                .trashed_volume(number)
                .ok()
                .map(|old_volume| format!("{}.{number}", old_volume.name));
            Some(Problem::VolumeWritesDropped {
                volume: name.into(),
                copy_age_ms,
                newer: old_volume,
            })
        })
    }
}
