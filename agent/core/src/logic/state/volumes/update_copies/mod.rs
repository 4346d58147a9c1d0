//! Backs up a volume before an update starts a new image on it. The old version keeps running
//! meanwhile, and `last_pass` adds what it writes until it stops. `linked` covers the volumes that a
//! migration changes without mounting them. An `UpdateBackup` tracks one such backup.
//!
//! `disco plan` tells the user beforehand what will happen. If it has promised a backup and that
//! backup fails, the update stops. If no backup is possible or likely, the plan says so and the
//! update goes ahead, because it may be the repair that the service needs. A lost node is no failure:
//! the backup is postponed, and the update waits for it.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

// The manual has the rules for users: docs/reference/backups.md#before-an-update.

mod in_turn;
mod last_pass;
mod linked;

pub(crate) use in_turn::TurnBackup;

use super::copies::BackupCause;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{COPY_UNASKED_BYTES_MAX, DEVICE_BACKUP_WAIT_MS, LINKED_BACKUP_WAIT_MS},
        per_node,
    },
    services::{
        container::Image,
        service::{ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
    },
    volumes::{
        backup_options::{BackupOptions, VolumeBackupOptions},
        copies::{BackupRef, Repository, RepositoryLocation},
        update_copy::{LastPass, UpdateBackup, UpdateBackupStep},
        volume::VolumeRecord,
    },
};
use std::collections::BTreeSet;

/// Begins the names of the images that a move takes from Docker. No registry has this name
/// (RFC 2606), and it hides no tag from other projects.
pub const FROM_DOCKER_REGISTRY: &str = "from-docker.invalid";

/// What happens to a volume before an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UpdateBackupPlan {
    /// It is backed up, or the update stops.
    Promised,
    /// Its first backup is tried. Only its node knows whether that is large.
    First,
    /// A backup is tried, but the update does not depend on it: the last one has failed, or no
    /// older version could run instead.
    BestEffort,
    /// A backup is tried on the volume's own disk, which may lack the room.
    OwnDisk,
    /// The volume is on a device. A backup is tried, for a limited time.
    OnDevice,
    /// Each node's volume is backed up when that node's turn comes. See `in_turn`.
    InTurn,
    /// The volume belongs to another service. A backup is tried, for a limited time.
    Linked,
    /// The service waits for the volume's lost node, and the backup is planned when that is back.
    Postponed,
    Off,
    NoLocation,
    NodeAway,
    /// All of its data would have to be transferred, and that is much.
    TooLarge,
}

impl UpdateBackupPlan {
    /// Whether a backup is attempted at all.
    pub(crate) fn attempts_backup(self) -> bool {
        matches!(
            self,
            UpdateBackupPlan::Promised
                | UpdateBackupPlan::First
                | UpdateBackupPlan::BestEffort
                | UpdateBackupPlan::OwnDisk
                | UpdateBackupPlan::OnDevice
                | UpdateBackupPlan::InTurn
                | UpdateBackupPlan::Linked
        )
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Decides which volumes are backed up before the service `name` is updated to `spec`. A new
    /// image may migrate the data, so this concerns each writable volume on which the image has not
    /// run yet. Returns these volumes with the decision for each. `options` are the backup options
    /// after the update.
    pub(crate) fn plan_update_backups<'a>(
        &self,
        name: &str,
        spec: &'a ServiceSpec,
        options: Option<&BackupOptions>,
    ) -> Vec<(&'a str, UpdateBackupPlan)> {
        let mut plans = Vec::new();
        // A one-off command runs as a temporary service, and is not an update.
        let is_one_off_task = service_of_one_off(name).is_some();
        if !self.allows(levels::UPDATE_COPIES) || is_one_off_task {
            return plans;
        }
        let Some(container) = spec.container.as_ref() else { return plans };
        let service = self.services.get(name);

        // When a user moves a Compose stack from Docker to Disco, its images are copied under a
        // special registry name. Its first start needs no backup: the same image has written the
        // data, Docker keeps the original, and waiting would prolong the downtime.
        let is_from_docker = container.image.name.starts_with(FROM_DOCKER_REGISTRY);
        if service.is_none() && is_from_docker && self.allows(levels::FROM_DOCKER) {
            return plans;
        }

        // A failed backup stops the update only if an older version can keep running. A scheduled
        // job does not run continuously, so its update is never stopped.
        let has_working_version =
            service.is_some_and(|it| it.rollout == Rollout::Done || it.last_completed.is_some());
        let may_stop_update = has_working_version && spec.schedule.is_none();

        for volume in spec.writable_mounts() {
            if self.image_has_written_to(name, spec, &container.image, volume) {
                continue;
            }
            if per_node::is_pattern(volume) {
                plans.extend(self.plan_backups_in_turn(volume, options).map(|plan| (volume, plan)));
                continue;
            }
            match self.plan_update_backup_of(volume, options) {
                Some(UpdateBackupPlan::Promised) if !may_stop_update => {
                    plans.push((volume, UpdateBackupPlan::BestEffort))
                }
                Some(UpdateBackupPlan::NodeAway) if self.awaits_node_of(volume, name, spec) => {
                    plans.push((volume, UpdateBackupPlan::Postponed))
                }
                Some(plan) => plans.push((volume, plan)),
                None => {}
            }
        }
        plans
    }

    /// Whether the update of the service `name` to `spec` can only go on when the lost node of
    /// `volume` is back, or the volume has failed over.
    fn awaits_node_of(&self, volume: &str, name: &str, spec: &ServiceSpec) -> bool {
        let Some(node) = self.volume(volume).map(|record| record.node) else { return false };
        self.may_postpone_backups(spec)
            && self.is_lost(node)
            && !self.is_on_each_node(volume)
            && self.constraint_pinning_to_node(name, spec, node).is_some()
    }

    /// Scheduled services have a planner of their own, which resumes no update.
    fn may_postpone_backups(&self, spec: &ServiceSpec) -> bool {
        self.allows(levels::LATE_UPDATES) && spec.schedule.is_none()
    }

    /// Whether one of the service's postponed backups can be planned again.
    pub(crate) fn can_resume_backup(&self, service: &ServiceRecord) -> bool {
        let mut volumes = service.postponed_backups();
        volumes.any(|volume| !self.awaits_node_of(volume, &service.name, service.spec()))
    }

    /// Returns the lost node for which one of the service's backups is postponed, with the volume.
    pub(in crate::logic::state) fn node_awaited_for_backup<'a>(
        &self,
        service: &'a ServiceRecord,
    ) -> Option<(&'a str, NodeId)> {
        let mut volumes = service.postponed_backups();
        let volume = volumes.find(|it| self.awaits_node_of(it, &service.name, service.spec()))?;
        Some((volume, self.volume(volume)?.node))
    }

    /// Whether the service `name` has last written to the volume with the same `image` that its new
    /// `spec` uses. Starting that image again then needs no backup.
    fn image_has_written_to(
        &self,
        name: &str,
        spec: &ServiceSpec,
        image: &Image,
        volume: &str,
    ) -> bool {
        // If the service was removed, as by `disco down`, use the volume's record of the images
        // that have written to it. Until the cluster is upgraded to the release with this rule,
        // answer no.
        let Some(service) = self.services.get(name) else {
            return self.allows(levels::FEWER_INTERRUPTIONS)
                && self.is_newest_writer(name, spec, volume);
        };

        // A postponed backup stays due, even for a return to the image of the last completed update.
        if has_image(service.spec(), image) && service.postponed_backups().any(|it| it == volume) {
            return false;
        }

        // Find the spec that has run last. Normally that is the current one. But if the previous
        // update waits for a node, or was stopped because its backup failed, take the spec of the
        // last completed update.
        let has_not_run = service.is_suspended()
            || service.postponed_backups().next().is_some()
            || service.backups_before_update().required_backup_failure().is_some();
        let last_run_spec =
            if has_not_run { service.completed_spec() } else { Some(service.spec()) };
        last_run_spec
            .is_some_and(|last| has_image(last, image) && last.writable_mounts().contains(volume))
    }

    /// Decides whether the volume `name` is backed up before an update, given the backup `options`.
    /// Returns `None` if the volume has no data yet (`is_filled`), or only a part of an import.
    fn plan_update_backup_of(
        &self,
        name: &str,
        options: Option<&BackupOptions>,
    ) -> Option<UpdateBackupPlan> {
        let volume = self.volume(name).filter(|volume| volume.is_filled == Some(true))?;
        if volume.is_partly_imported() {
            return None;
        }
        let volume_options = options
            .map_or(VolumeBackupOptions::default_for(name), |options| options.for_volume(name));
        let has_backup_schedule = volume_options.every_ms.is_some();
        if !has_backup_schedule {
            return Some(UpdateBackupPlan::Off);
        }
        if !self.is_present(volume.node) || !self.is_volume_usable(volume.number) {
            return Some(UpdateBackupPlan::NodeAway);
        }

        let configured_location =
            self.backup_location_with_options(&self.project_of_volume(name), options);
        // Choose a location, with the volume's own node as the last resort. It needs a repository
        // there, or room to create one. `plan_backup_to` then decides whether a failed backup stops
        // the update.
        Some(match self.backup_location_or_own_node(configured_location, volume) {
            Some(location) if self.has_or_can_create_repository(volume, &location) => {
                self.plan_backup_to(volume, &location)
            }
            _ => UpdateBackupPlan::NoLocation,
        })
    }

    /// Decides how far an update can rely on a backup of the volume to `location`, judging by the
    /// volume's earlier backups:
    /// - `TooLarge`: the backup could take too long, so the update does not wait for it.
    /// - `OnDevice`: the volume's device may go absent at any time.
    /// - `OwnDisk`: the backup would go to the volume's own disk.
    /// - `First`: the volume has never been backed up.
    /// - `BestEffort`: the previous backup has failed.
    /// - `Promised`: the backup should work, so the update stops if it fails.
    ///
    /// In the four middle cases, the backup is tried, but the update goes ahead if it fails.
    fn plan_backup_to(
        &self,
        volume: &VolumeRecord,
        location: &RepositoryLocation,
    ) -> UpdateBackupPlan {
        let target_repository =
            self.writable_repository(volume, location).and_then(|number| self.repository(number));
        let newest_backup = self
            .repositories_of(volume.number)
            .filter_map(|(_, repository)| repository.newest.as_ref())
            .max_by_key(|backup| backup.at_ms);

        let may_take_too_long = match newest_backup {
            // An empty repository must receive all of the data. `COPY_UNASKED_BYTES_MAX` is the
            // largest full backup that the cluster makes without a user's request.
            Some(backup) => {
                let is_full_transfer = target_repository.is_none_or(|it| it.newest.is_none());
                is_full_transfer && backup.bytes > COPY_UNASKED_BYTES_MAX
            }
            // Without an earlier backup, the size is unknown. An automatic backup gives up above
            // the size limit, so it cannot take long. But a backup that a user has requested has no
            // limit. If one is pending, the update would have to wait for it, perhaps for hours.
            None => target_repository.is_some_and(|it| it.is_due && !it.is_automatic),
        };

        if may_take_too_long || target_repository.is_some_and(|it| it.is_large.is_some()) {
            UpdateBackupPlan::TooLarge
        } else if self.is_on_device(volume) {
            UpdateBackupPlan::OnDevice
        } else if *location == RepositoryLocation::Node(volume.node) {
            // The volume's own disk may lack the space.
            UpdateBackupPlan::OwnDisk
        } else if newest_backup.is_none() {
            UpdateBackupPlan::First
        } else if self.last_attempted_repository(volume).is_some_and(|last| last.failures > 0) {
            UpdateBackupPlan::BestEffort
        } else {
            UpdateBackupPlan::Promised
        }
    }

    /// Requests the backups that must precede the update of the service `name` to `spec`, because a
    /// new image may change the data. Returns the backups that the service must track for this
    /// update, or `None` if there are none.
    pub(in crate::logic::state) fn request_backups_before_update(
        &mut self,
        name: &str,
        spec: &ServiceSpec,
    ) -> Option<Vec<UpdateBackup>> {
        let service = self.services.get(name);
        let of_last_update =
            service.map(|it| it.backups_before_update().0.to_vec()).unwrap_or_default();
        let is_last_update_unfinished = service.is_some_and(|it| it.rollout != Rollout::Done);
        let rollback_container =
            service.and_then(|it| it.specs[&it.rollback_target()?].container.as_ref());
        let is_rollback =
            rollback_container.is_some_and(|container| has_image(spec, &container.image));

        // Carry over the backups of an unfinished update. One that is no longer awaited cannot stop
        // the new update.
        let mut backups = Vec::new();
        for backup in &of_last_update {
            if backup.is_linked.is_some() {
                // A rollback does not undo a migration, so the backup from before a failed one stays
                // until a migration has run again, and its update has succeeded.
                let was_carried_over =
                    backup.step == UpdateBackupStep::Finished && backup.before_update.is_none();
                let earlier = backup.before_earlier_update.or(backup.before_update);
                if (is_last_update_unfinished || was_carried_over) && earlier.is_some() {
                    backups.push(UpdateBackup {
                        step: UpdateBackupStep::Finished,
                        before_update: None,
                        before_earlier_update: earlier,
                        ..backup.clone()
                    });
                }
            } else if is_last_update_unfinished
                && spec.stateful_mounts().any(|volume| volume == backup.volume)
            {
                let is_promised = backup.is_required && backup.is_awaited();
                // A postponed backup that is still needed is planned again below.
                let step = match &backup.step {
                    UpdateBackupStep::Postponed => UpdateBackupStep::Finished,
                    step => step.clone(),
                };
                backups.push(UpdateBackup { is_required: is_promised, step, ..backup.clone() });
            }
        }

        for (volume, plan) in
            self.plan_update_backups(name, spec, self.project_backup_options(name))
        {
            if plan == UpdateBackupPlan::InTurn {
                continue;
            }
            // A promise outlasts the absence of a node.
            let last = of_last_update.iter().find(|backup| backup.volume == volume);
            let was_promised = is_last_update_unfinished
                && last.is_some_and(|it| it.is_required && it.step == UpdateBackupStep::Postponed);
            let step = if plan.attempts_backup() {
                self.request_backup(volume, None, BackupCause::Change);
                UpdateBackupStep::Requested(self.stamp_ms)
            } else if plan == UpdateBackupPlan::Postponed {
                UpdateBackupStep::Postponed
            } else if was_promised && plan != UpdateBackupPlan::Off {
                let reason = "a node was lost, and no other place can take the backup in time";
                UpdateBackupStep::Failed(reason.into())
            } else {
                continue;
            };

            // An unfinished update, or the one that is being rolled back, may have changed the data
            // already. So also remember the backup from before it.
            let earlier = match last {
                Some(last) if is_last_update_unfinished => {
                    last.before_earlier_update.or(last.before_update)
                }
                Some(last) if is_rollback => last.before_update,
                _ => None,
            };
            backups.retain(|backup| backup.volume != volume);
            backups.push(UpdateBackup {
                volume: volume.to_owned(),
                step,
                is_required: was_promised || plan == UpdateBackupPlan::Promised,
                before_update: None,
                before_earlier_update: earlier,
                last_pass: self.initial_last_pass(name, spec, volume),
                is_linked: None,
            });
        }
        if backups.is_empty() { None } else { Some(backups) }
    }

    /// Requests the backups for another attempt at the service's update, when a user restarts the
    /// service. Its own volumes need one only if a failed backup has stopped the update.
    pub(in crate::logic::state) fn back_up_again(&mut self, name: &str) {
        let Some(service) = self.services.get(name) else { return };
        let has_stopped = matches!(service.rollout, Rollout::Stopped(_));
        if service.backups_before_update().required_backup_failure().is_some() {
            let spec = service.spec().clone();
            let backups = self.request_backups_before_update(name, &spec);
            self.services.entry(name.to_owned()).and_modify(|it| it.update_backups = backups);
        }
        if has_stopped {
            self.request_linked_backups(name);
        }
    }

    /// Resumes the stopped rollbacks of the services that use `volume`, after its data was
    /// replaced. The old data may have been why they failed.
    pub(super) fn resume_stopped_rollbacks(&mut self, volume: &str) {
        if !self.allows(levels::UPDATE_COPIES) {
            return;
        }
        for service in self.services.values_mut() {
            if !matches!(service.rollout, Rollout::Stopped(_)) {
                continue;
            }
            // A rollback is an update to the spec that was last rolled out completely.
            let is_rollback = service.completed_spec() == Some(service.spec());
            if is_rollback && service.spec().stateful_mounts().any(|used| used == volume) {
                service.rollout = Rollout::InProgress;
                service.update_backups = None;
            }
        }
    }

    /// The backups for the newest update of each service.
    pub(crate) fn update_backups(&self) -> impl Iterator<Item = &UpdateBackup> {
        self.services.values().flat_map(|service| service.backups_before_update().0)
    }

    fn update_backups_mut(&mut self) -> impl Iterator<Item = &mut UpdateBackup> {
        self.services.values_mut().flat_map(|service| service.update_backups.iter_mut().flatten())
    }

    /// Lets the updates continue that have waited for a backup of `volume` since `since_ms`, and
    /// have reached their limit. The backup itself goes on, as an ordinary one.
    pub(super) fn stop_waiting_for_backup(
        &mut self,
        volume: &str,
        since_ms: u64,
    ) -> CommandOutcome {
        let is_on_device = self.volume(volume).is_some_and(|it| self.is_on_device(it));
        let is_overdue = |backup: &&mut UpdateBackup| {
            backup.volume == volume && backup.limited_wait_since_ms(is_on_device) == Some(since_ms)
        };
        for backup in self.update_backups_mut().filter(is_overdue) {
            if backup.is_in_last_pass() {
                backup.last_pass = Some(LastPass::Late);
            } else {
                backup.step = UpdateBackupStep::Failed("the backup was taking too long".into());
            }
        }
        CommandOutcome::Done
    }

    /// Checks the backups that updates are waiting for, and ends each wait whose backup was made or
    /// will not come.
    pub(in crate::logic::state) fn check_update_backups(&mut self) {
        let waiting = self.services.values().filter(|service| {
            service.backups_before_update().0.iter().any(UpdateBackup::is_awaited)
        });
        for name in waiting.map(|service| service.name.clone()).collect::<Vec<_>>() {
            let mut backups = self.services[&name].backups_before_update().0.to_vec();
            for backup in &mut backups {
                if let UpdateBackupStep::Requested(requested_ms) = backup.step {
                    let (step, made) = self.outcome_of_request(&backup.volume, requested_ms);
                    let is_postponed = matches!(step, UpdateBackupStep::Failed(_))
                        && self.waits_out_absence(&self.services[&name], backup);
                    backup.step = if is_postponed { UpdateBackupStep::Postponed } else { step };
                    backup.before_update = made.or(backup.before_update);
                }
                if backup.is_awaited() && !backup.is_required && self.is_large(&backup.volume) {
                    let reason = "its first backup is large, and continues in the background";
                    backup.step = UpdateBackupStep::Failed(reason.into());
                }
            }
            self.services.entry(name).and_modify(|service| service.update_backups = Some(backups));
        }
        self.advance_last_passes();
    }

    /// Whether a `backup` that cannot be finished is postponed, because a node is to blame: the
    /// service waits for that node anyway, or the backup is promised.
    fn waits_out_absence(&self, service: &ServiceRecord, backup: &UpdateBackup) -> bool {
        let (volume, spec) = (&backup.volume, service.spec());
        let lacks_node = || self.nodes_for_backup(volume).any(|node| !self.is_present(node));
        backup.is_linked.is_none()
            && service.rollout == Rollout::InProgress
            && self.may_postpone_backups(spec)
            && (self.awaits_node_of(volume, &service.name, spec)
                || (backup.is_required && lacks_node()))
    }

    /// Returns the nodes that the requested backup of the volume `name` needs.
    pub(crate) fn nodes_for_backup(&self, name: &str) -> impl Iterator<Item = NodeId> {
        let volume = self.volume(name);
        let repository = volume.and_then(|volume| self.last_attempted_repository(volume));
        volume.map(|volume| volume.node).into_iter().chain(repository.and_then(Repository::node))
    }

    /// Whether the requested backup of the volume `name` is a large first one.
    fn is_large(&self, name: &str) -> bool {
        let requested = self.volume(name).and_then(|it| self.last_attempted_repository(it));
        requested.is_some_and(|repository| repository.is_large.is_some())
    }

    /// Returns how far the backup of the volume `name` is that was requested at `requested_ms`, and
    /// the backup if it was made. The wait is over once a recent enough backup exists, or the user
    /// has turned backups off. It has failed if a node that it needs is offline, or if the request
    /// has ended without a backup.
    fn outcome_of_request(
        &self,
        name: &str,
        requested_ms: u64,
    ) -> (UpdateBackupStep, Option<BackupRef>) {
        // A user who will not wait can remove the volume, or set `backup: false`.
        let Some(volume) = self.volume(name) else { return (UpdateBackupStep::Finished, None) };
        let are_backups_off = self.volume_backup_options(name).every_ms.is_none();
        if are_backups_off {
            return (UpdateBackupStep::Finished, None);
        }
        if let Some((_, backup)) =
            self.current_backup(volume.number).filter(|(_, backup)| backup.at_ms >= requested_ms)
        {
            return (UpdateBackupStep::Finished, BackupRef::from_record(backup));
        }
        let last_attempt = self.last_attempted_repository(volume);
        if let Some(node) = self.nodes_for_backup(name).find(|node| !self.is_present(*node)) {
            let reason = format!("the copy needs {}", self.describe_unavailable_node(node));
            return (UpdateBackupStep::Failed(reason), None);
        }

        // `is_due` stays set until the request succeeds, fails or is cancelled. Success was handled
        // above.
        let is_still_pending = last_attempt.is_some_and(|repository| repository.is_due);
        if is_still_pending {
            return (UpdateBackupStep::Requested(requested_ms), None);
        }
        let reason = match last_attempt {
            Some(repository) if !repository.problem.is_empty() => repository.problem.clone(),
            _ => "the volume or the place of its copies has changed meanwhile".into(),
        };
        (UpdateBackupStep::Failed(reason), None)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The volumes for whose backups an update waits.
    pub fn awaited_volumes(&self) -> BTreeSet<&str> {
        let awaited = self.update_backups().filter(|it| it.is_awaited() || it.is_in_last_pass());
        awaited.map(|backup| backup.volume.as_str()).collect()
    }

    /// If an update waits for this backup only for a limited time, returns when the wait began, and
    /// how long it may last.
    pub(crate) fn limited_wait_ms(&self, backup: &UpdateBackup) -> Option<(u64, u64)> {
        let is_on_device = self.volume(&backup.volume).is_some_and(|it| self.is_on_device(it));
        let limit_ms = if backup.is_in_last_pass() {
            self.volume_backup_options(&backup.volume).pause_ms
        } else if backup.is_linked.is_some() {
            LINKED_BACKUP_WAIT_MS
        } else {
            DEVICE_BACKUP_WAIT_MS
        };
        Some((backup.limited_wait_since_ms(is_on_device)?, limit_ms))
    }
}

/// Whether the spec runs this image. Images are compared by digest, or by name if they have none.
fn has_image(spec: &ServiceSpec, image: &Image) -> bool {
    spec.container.as_ref().is_some_and(|container| {
        container.image.digest == image.digest
            && (image.digest.is_some() || container.image.name == image.name)
    })
}
