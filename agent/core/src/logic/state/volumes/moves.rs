//! Moves volumes to another node without losing a write. Only one move runs at a time.
//!
//! A move has three steps ([`MoveStep`]): a first copy while the services still run, a last copy
//! after they have stopped, and unpacking on the new node. The data travels as a backup, through a
//! temporary backup repository. Each new volume is listed in the trash until a single log entry
//! gives it the old volume's name. Until then the old volumes are untouched, so a failed move needs
//! no rollback.
//!
//! A volume whose name begins with `/` is a bind mount of that host path.

// The manual has the rules for users: docs/reference/volumes.md#moving-a-volume.

use super::{copies::name_for_device, first_starts::imports::import_of_copy};
use crate::logic::state::{State, apply::CommandOutcome, events::bounded};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{EVENT_TEXT_BYTES_MAX, NAME_BYTES_MAX},
    },
    refusal::RefusalReason,
    services::condition::Reason,
    services::service::ServiceSpec,
    volumes::{
        copies::{MoveStep, MovingVolume, Repository, RepositoryLocation, VolumeMove},
        volume::{TrashedVolume, VolumeRecord},
    },
};

/// A move is cancelled when one step has failed this many times. The waits between the attempts are
/// long enough for a node to restart.
const FAILURES_MAX: u32 = 6;

/// Frozen: replaying the log can call these methods.
impl State {
    pub fn moving(&self) -> Option<&VolumeMove> {
        self.volumes.as_ref()?.moving.as_deref()
    }

    /// Returns a message if tasks with this spec cannot be placed yet, because one of its volumes
    /// was renamed or is changing nodes: by a copy, with its cloud disk, or to its mirror. The
    /// last backup before an update also holds them back.
    pub(crate) fn wait_for_volumes(&self, spec: &ServiceSpec) -> Option<(Reason, String)> {
        // During the first step of a move, the services still run.
        if let Some(moving) = self.moving()
            && moving.step != MoveStep::Early
            && let Some(name) = spec.stateful_mounts().find(|name| moving.has(name))
        {
            return Some((
                Reason::VolumeBusy,
                format!("its volume {name} is moving to another node"),
            ));
        }
        self.waits_for_disk(spec)
            .or_else(|| Some((Reason::VolumeBusy, self.waits_for_mirror(spec)?)))
            .or_else(|| Some((Reason::VolumeNotReady, self.waits_for_rename(spec)?)))
            .or_else(|| Some((Reason::VolumeBusy, self.waits_for_last_pass(spec)?)))
    }

    /// Returns this volume, and all other volumes on the same node that are tied to it because
    /// services use them together. The list is sorted by name.
    pub(super) fn volumes_used_with<'a>(
        &'a self,
        name: &'a str,
        node: NodeId,
    ) -> Vec<(&'a str, &'a VolumeRecord)> {
        let names = self.used_together(name);
        self.volumes()
            .filter(|(name, volume)| names.contains(name) && volume.node == node)
            .collect()
    }

    /// Returns a message if the volume `name` cannot move to the node `to`, because a service that
    /// would have to follow cannot run there. For example, the service may mount a socket of its
    /// current node.
    ///
    /// Volumes that are used together move together, so the services of all those volumes are
    /// checked.
    fn placement_obstacle_to_move(&self, name: &str, to: NodeId) -> Option<String> {
        let node_name = &self.nodes.get(&to)?.name;
        let moving_volumes = self.used_together(name);
        for service in self.services.values() {
            let is_affected =
                service.spec().stateful_mounts().any(|volume| moving_volumes.contains(volume));
            if is_affected
                && self.is_device(to)
                && !self.admits(&self.nodes[&to], &service.name, service.spec())
            {
                return Some(format!(
                    "service {} may not run on the device {node_name}: first apply a placement \
                     that selects it",
                    service.name
                ));
            }
            if is_affected
                && let Some(constraint) =
                    self.constraint_excluding_node(&service.name, service.spec(), to)
            {
                // Describe the constraint, and what the user can do about it.
                let reason = self.describe_constraint_with_advice(&constraint);
                return Some(format!(
                    "service {} cannot run on {node_name}: {reason}",
                    service.name
                ));
            }
        }
        None
    }

    /// Begins to move the volume `name` to the node `to`, together with the volumes that services
    /// use with it.
    ///
    /// An ordinary volume is copied. A cloud disk is reattached, and a mirrored volume is
    /// replicated.
    ///
    /// Repeating the command changes nothing, and naming the volume's current node cancels its
    /// move. Refuses if the services cannot run on `to`, or if another move is in progress.
    pub(super) fn volume_move(&mut self, name: &str, to: NodeId) -> CommandOutcome {
        let Some(from) = self.volume(name).map(|volume| volume.node) else {
            return CommandOutcome::because(RefusalReason::NoVolume {
                volume: bounded(name, NAME_BYTES_MAX),
            });
        };

        if to != from {
            for (name, volume) in self.volumes_used_with(name, from) {
                if let Err(refused) = self.check_may_receive(name, to, Some(volume)) {
                    return refused;
                }
            }
        }

        // A host path that exists on every node needs no copy, so only its record is reassigned.
        let was_reassigned = self.is_present(to) && self.reassign_node_local_path(name, to);
        if was_reassigned {
            return CommandOutcome::Done;
        }
        if to != from
            && let Some(reason) = self.placement_obstacle_to_move(name, to)
        {
            return CommandOutcome::refused("invalid", reason);
        }

        if self.used_together(name).iter().any(|member| self.disk_of(member).is_some()) {
            return self.disk_move(name, to);
        }
        let is_mirrored = self.mirrored_by_name(name).is_ok();
        if is_mirrored {
            let becomes_writer = true;
            return self.move_mirror(name, to, becomes_writer);
        }

        match self.moving() {
            Some(moving) if moving.has(name) && to == moving.to => CommandOutcome::Done,
            Some(moving) if moving.has(name) && to == from => {
                self.cancel_move("the move was cancelled")
            }
            _ if to == from => CommandOutcome::Done,
            Some(_) => CommandOutcome::refused(
                "taken",
                "another move has not ended yet; `disco volume ls` shows it".into(),
            ),
            None => self.begin_move_by_copy(name, from, to),
        }
    }

    /// Begins to copy the volume `name`, and the volumes that are used with it, from the node
    /// `from` to the node `to`.
    ///
    /// Refuses if `to` takes no tasks, if a bind mount among the volumes cannot move, or if the
    /// cluster's limits leave no room for the temporary records.
    fn begin_move_by_copy(&mut self, name: &str, from: NodeId, to: NodeId) -> CommandOutcome {
        if !self.nodes.get(&to).is_some_and(|node| self.takes_tasks(node)) {
            return CommandOutcome::refused(
                "stale",
                format!("it cannot move to {}", self.describe_unavailable_node(to)),
            );
        }
        let group: Vec<(String, VolumeRecord)> = self
            .volumes_used_with(name, from)
            .into_iter()
            .map(|(name, old)| (name.into(), old.clone()))
            .collect();

        let mut bind_mounts = group.iter().filter(|(name, _)| name.starts_with('/'));
        if let Some(reason) =
            bind_mounts.find_map(|(path, _)| self.obstacle_to_move(path, from, to))
        {
            return CommandOutcome::refused("invalid", reason);
        }

        // Each volume needs a temporary repository, and a new volume on `to`. The new volume is
        // listed in the trash while it is filled, which hides it from services.
        let repositories_max = self.capacity().repositories;
        let volumes_max = self.capacity().volumes;
        let volumes = self.volumes.get_or_insert_default();
        if volumes.trashed.len() + group.len() > volumes_max
            || volumes.repositories.len() + group.len() > repositories_max
        {
            return CommandOutcome::refused(
                "limit",
                "there are too many backups or volumes in the trash: `disco volume rm \
                 NAME.NUMBER` deletes one"
                    .into(),
            );
        }

        let parts =
            group.into_iter().map(|(name, old)| self.prepare_move_target(name, old, to)).collect();
        // `Early` is the first copy, which is made while the services still run.
        let moving =
            VolumeMove { from, to, step: MoveStep::Early, volumes: parts, done: 0, failures: 0 };
        self.volumes.get_or_insert_default().moving = Some(Box::new(moving));
        CommandOutcome::Done
    }

    /// Creates an empty volume on the node `to` that will replace the volume `old`, and a temporary
    /// repository for the transfer. Returns this volume's entry for the record of the move.
    fn prepare_move_target(&mut self, name: String, old: VolumeRecord, to: NodeId) -> MovingVolume {
        let now = self.stamp_ms;
        // Mark the volume as having data in advance. No service sees it before the data has
        // arrived.
        let is_filled = self.filled_flag_if_supported();
        let old_number = old.number;
        let device = [old.node, to].into_iter().find(|node| self.is_device(*node));

        // Volumes and repositories share one sequence of numbers.
        let volumes = self.volumes.get_or_insert_default();
        let new_number = volumes.last + 1;
        let repository = volumes.last + 2;
        volumes.last = repository;

        // Until its data has arrived, the new volume is listed in the trash, where services cannot
        // see it. `import` is the ID of the transfer that fills it. The volume's number serves as
        // that ID.
        let record = VolumeRecord {
            node: to,
            number: new_number,
            is_filled,
            restored_ms: None,
            is_new: None,
            ..old
        };
        let target = TrashedVolume {
            import: Some(new_number),
            ..TrashedVolume::new(name.clone(), record, now)
        };
        volumes.trashed.insert(new_number, target);
        let mut transfer = Repository::new(new_number, &name, RepositoryLocation::Node(to), now);
        // A device must not learn the password of the backups that a server makes of this volume.
        if let Some(device) = device {
            transfer.owner = Some(name.clone());
            transfer.name = name_for_device(&name, device);
        }
        volumes.repositories.insert(repository, transfer);
        MovingVolume { name, old: old_number, new: new_number, repository, snapshot: String::new() }
    }

    /// The current move, but only if the next volume to transfer (`next_volume`) uses this
    /// repository.
    fn move_using_repository(&mut self, repository: u64) -> Option<&mut VolumeMove> {
        let moving = self.volumes.as_mut()?.moving.as_deref_mut();
        moving
            .filter(|moving| moving.next_volume().is_some_and(|part| part.repository == repository))
    }

    /// Records that `step` of the current move is done for the volume whose transfer uses
    /// `repository`. `snapshot` is the newest backup in that repository.
    ///
    /// Once all volumes have finished a step, the next one begins. `Early` copies while the
    /// services run, `Last` copies the rest after they have stopped, and `Fill` unpacks the data on
    /// the new node.
    pub(super) fn move_step_done(
        &mut self,
        repository: u64,
        step: MoveStep,
        snapshot: String,
    ) -> CommandOutcome {
        self.cancel_move_if_impossible();
        // A late result of the early copy must not count as the last copy.
        let Some(moving) =
            self.move_using_repository(repository).filter(|moving| moving.step == step)
        else {
            return CommandOutcome::Done;
        };
        moving.volumes[moving.done as usize].snapshot = snapshot;
        moving.done += 1;
        moving.failures = 0;
        let has_volumes_left = moving.next_volume().is_some();
        if has_volumes_left {
            return CommandOutcome::Done;
        }

        match step {
            MoveStep::Early => {
                (moving.step, moving.done) = (MoveStep::Last, 0);
                moving.volumes.clone().iter().for_each(|part| self.stop_users_of(&part.name));
            }
            MoveStep::Last => (moving.step, moving.done) = (MoveStep::Fill, 0),
            MoveStep::Fill => self.complete_move(),
        }
        CommandOutcome::Done
    }

    /// Completes the current move after all data has arrived. Each new volume takes over the name
    /// and the backups of the old one, which goes into the trash.
    fn complete_move(&mut self) {
        let Some(moving) = self.take_move() else { return };
        let destination =
            self.nodes.get(&moving.to).map(|node| format!("to {}", node.name)).unwrap_or_default();
        for MovingVolume { name, old: old_number, new: new_number, .. } in moving.volumes {
            let volumes = self.volumes.get_or_insert_default();
            // The new volume was hidden in the trash while it was filled. Take it out, and give it
            // the old volume's `writers`, the history of the images that have run on the data.
            let mut arrived = volumes
                .trashed
                .remove(&new_number)
                .expect("`cancel_move_if_impossible` found the new volume");
            arrived.record.writers =
                volumes.by_name.get(&name).and_then(|volume| volume.writers.clone());
            // The move itself may have interrupted an import.
            arrived.record.first_import = volumes.by_name.get(&name).and_then(import_of_copy);
            let old_volume = volumes
                .by_name
                .insert(name.clone(), arrived.record)
                .expect("`cancel_move_if_impossible` found the old volume");
            for repository in volumes
                .repositories
                .values_mut()
                .filter(|repository| repository.volume == old_number)
            {
                repository.volume = new_number;

                // Cancel a pending backup to the node that now has the volume itself.
                repository.is_due &= repository.node() != Some(moving.to);
            }
            if name.starts_with('/') {
                // This is a bind mount. Its old folder is not put into the trash, but stays on the
                // old machine. Only drop what the cluster has recorded about that path there.
                self.change_host(moving.from, |host| host.forget(&name));
            } else {
                // `is_replaced` records that another volume has taken over the name.
                let old_volume = TrashedVolume::new(name.clone(), old_volume, self.stamp_ms);
                volumes
                    .trashed
                    .insert(old_number, TrashedVolume { is_replaced: true, ..old_volume });
            }
            self.event("volume.moved", &name, &destination);
        }
    }

    /// Records that a step of the current move has failed for the volume whose transfer uses
    /// `repository`. Cancels the move if the failure `is_final`, or if the step has failed too
    /// often.
    pub(super) fn move_failed(
        &mut self,
        repository: u64,
        reason: &str,
        is_final: bool,
    ) -> CommandOutcome {
        let Some(moving) = self.move_using_repository(repository) else {
            return CommandOutcome::Done;
        };
        moving.failures += 1;
        if is_final || moving.failures >= FAILURES_MAX {
            self.cancel_move(reason)
        } else {
            CommandOutcome::Done
        }
    }

    /// Cancels the move in progress if it can no longer complete: the volumes that must move
    /// together have changed, the destination node is leaving, or the data there was deleted.
    pub(super) fn cancel_move_if_impossible(&mut self) {
        let Some(moving) = self.moving() else { return };
        // Compare the volumes that are used together now with those at the start of the move. Each
        // `part` of the move has the numbers of an `old` volume and of its `new` copy.
        let current_volumes = moving
            .volumes
            .first()
            .map(|first| self.volumes_used_with(&first.name, moving.from))
            .unwrap_or_default();
        let current_numbers = current_volumes.iter().map(|(_, volume)| volume.number);
        let numbers_at_start = moving.volumes.iter().map(|part| part.old);

        // The new copies are listed in the trash, so one that is missing there was deleted. A user
        // can do that, and an unfinished copy also expires after a day.
        let reason = if !current_numbers.eq(numbers_at_start) {
            "the volumes of its services have changed meanwhile"
        } else if self.nodes.get(&moving.to).is_none_or(|node| self.is_leaving(node)) {
            "the new node leaves the cluster"
        } else if moving.volumes.iter().any(|part| self.trashed_volume(part.new).is_err()) {
            "the data on the new node was deleted, by a person or because the move took a day"
        } else {
            return;
        };
        self.cancel_move(reason);
    }

    /// Cancels the move, marks the partial data on the new node for deletion, and adds an event
    /// with the `reason`. The volumes stay where they are, and their services may run again.
    fn cancel_move(&mut self, reason: &str) -> CommandOutcome {
        let Some(moving) = self.take_move() else { return CommandOutcome::Done };
        for part in moving.volumes {
            self.volumes
                .get_or_insert_default()
                .trashed
                .entry(part.new)
                .and_modify(|new| new.is_expired = true);
            self.event("volume.not_moved", &part.name, &bounded(reason, EVENT_TEXT_BYTES_MAX));
        }
        CommandOutcome::Done
    }

    /// Removes the record of the move, and marks the move's temporary repositories for deletion.
    fn take_move(&mut self) -> Option<Box<VolumeMove>> {
        let moving = self.volumes.as_mut()?.moving.take()?;
        moving.volumes.iter().for_each(|part| self.delete_repositories_of(part.new));
        Some(moving)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Abandons the move in progress after the cluster was recovered from the loss of most
    /// managers. The move may have been completed or cancelled by log entries that only the lost
    /// managers had. Either node may therefore have the newest data, so both nodes keep their data.
    pub(in crate::logic::state) fn recover_move(&mut self) {
        let Some(moving) = self.take_move() else { return };
        for part in moving.volumes {
            // Keep the new node's copy in the trash, where a user can restore it, and never let it
            // expire.
            if let Some(new) = self.volumes.get_or_insert_default().trashed.get_mut(&part.new) {
                new.import = None;
                new.never_expires = true;
            }
            let message = format!(
                "the cluster was recovered; {}.{} may have newer data",
                part.name, part.new
            );
            self.event("volume.not_moved", &part.name, &message);
        }
    }
}
