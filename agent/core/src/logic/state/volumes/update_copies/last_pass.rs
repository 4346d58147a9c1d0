//! Adds the old version's last writes to the backup before an update.
//!
//! That backup is made while the old version runs, so it lacks what is written until the old task
//! stops. The *last pass* is a second, incremental backup between the end of the old task and the
//! start of the new one. The service is down meanwhile, so the update waits at most for the
//! volume's `backup.pause`, and never fails because of the pass.
//!
//! There is no pass once the new image may have written to the volume, because the backup would
//! then have that image's changes.

use super::BackupCause;
use crate::logic::{levels, state::State};
use disco_model::{
    services::{
        service::{ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::TaskRecord,
    },
    volumes::update_copy::{LastPass, UpdateBackup, UpdateBackupStep},
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns how the last pass over `volume` begins, when the service `name` gets `spec`.
    pub(super) fn initial_last_pass(
        &self,
        name: &str,
        spec: &ServiceSpec,
        volume: &str,
    ) -> Option<LastPass> {
        // With `start-first`, the new task runs before the old one stops.
        let starts_first = spec.update.shares_data.is_some();
        // Such a backup may consist of a dump, which only a running task can renew.
        let options = self.volume_backup_options(volume);
        let may_be_dump = !options.pre_backup_command.is_empty() && !options.skip.is_empty();
        if !self.allows(levels::LAST_PASSES)
            || starts_first
            || may_be_dump
            || spec.schedule.is_some()
        {
            return None;
        }

        if self.tasks_writing_to(volume).next().is_none() {
            // Nothing writes, so the first backup already has the last state.
            return Some(LastPass::Finished);
        }
        let will_stop = |task: &TaskRecord| task.service == name || !task.should_run;
        self.tasks_writing_to(volume).any(will_stop).then_some(LastPass::Due)
    }

    /// Returns the tasks that may still write to the volume.
    fn tasks_writing_to<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = &'a TaskRecord> {
        let tasks = self.volume(volume).into_iter().flat_map(|record| self.tasks.on(record.node));
        tasks.filter(move |task| {
            !task.last_report.state.ended()
                && self.spec_of(task).is_none_or(|spec| spec.writable_mounts().contains(volume))
        })
    }

    /// Whether the tasks have ended that the new task of the service `name` replaces: its own, and
    /// those of a service that hands the volume over to it, as in a rename.
    fn have_old_tasks_ended(&self, name: &str, volume: &str) -> bool {
        let keeps_volume = |task: &TaskRecord| {
            let service = self.services.get(&task.service);
            service.is_some_and(|it| it.spec().stateful_mounts().any(|kept| kept == volume))
        };
        self.tasks_of(name).all(|task| task.last_report.state.ended())
            && self.tasks_writing_to(volume).all(keeps_volume)
    }

    /// Takes the next step of each last pass whose previous step is over.
    pub(in crate::logic::state) fn advance_last_passes(&mut self) {
        let is_open = |backup: &UpdateBackup| {
            backup.last_pass == Some(LastPass::Due) || backup.is_in_last_pass()
        };
        let services = self.services.values();
        let open = services.filter(|it| it.backups_before_update().0.iter().any(is_open));
        let names: Vec<String> = open.map(|service| service.name.clone()).collect();

        for name in names {
            let mut backups = self.services[&name].backups_before_update().0.to_vec();
            for backup in &mut backups {
                self.advance_last_pass(&name, backup);
            }
            self.services.entry(name).and_modify(|service| service.update_backups = Some(backups));
        }
    }

    /// Advances the last pass of one `backup` of the service `name`.
    fn advance_last_pass(&mut self, name: &str, backup: &mut UpdateBackup) {
        // Begin when the first backup is over and the old tasks have ended.
        if backup.last_pass == Some(LastPass::Due)
            && !backup.is_awaited()
            && self.services[name].rollout == Rollout::InProgress
            && self.have_old_tasks_ended(name, &backup.volume)
        {
            let is_possible = backup.before_update.is_some()
                && self.volume_backup_options(&backup.volume).pause_ms > 0;
            let running = LastPass::Running { since_ms: self.stamp_ms, requested_ms: None };
            backup.last_pass = is_possible.then_some(running);
        }
        let Some(LastPass::Running { since_ms, requested_ms }) = backup.last_pass else { return };

        // Request the backup, unless a task of another service is about to write its last data.
        let Some(requested_ms) = requested_ms else {
            if self.tasks_writing_to(&backup.volume).all(|task| task.should_run) {
                let running = LastPass::Running { since_ms, requested_ms: Some(self.stamp_ms) };
                backup.last_pass = self.try_request_last_pass(&backup.volume).then_some(running);
            }
            return;
        };

        // Take over its result. The backup has the last state only if nothing writes any more.
        let (step, made) = self.outcome_of_request(&backup.volume, requested_ms);
        if !matches!(step, UpdateBackupStep::Requested(_)) {
            let is_complete =
                made.is_some() && self.tasks_writing_to(&backup.volume).next().is_none();
            backup.last_pass = is_complete.then_some(LastPass::Finished);
            backup.before_update = made.or(backup.before_update);
        }
    }

    /// Requests a backup of the volume `name` alone, in the repository of its newest backup.
    /// Returns false if that repository takes no more backups.
    fn try_request_last_pass(&mut self, name: &str) -> bool {
        let Some(volume) = self.volume(name).cloned() else { return false };
        let newest = self.current_backup(volume.number);
        let Some(repository) = newest.and_then(|(number, _)| self.repository(number)) else {
            return false;
        };
        let location = repository.location.clone();
        if self.writable_repository(&volume, &location).is_none() {
            return false;
        }
        let first_of_own_group = (volume.number, 0);
        self.mark_backup_due(
            name,
            &volume,
            location,
            BackupCause::Change,
            first_of_own_group,
            None,
        );
        true
    }

    /// Updates the last passes after a task with this `version` of the service `name` was placed.
    pub(in crate::logic::state) fn note_task_for_last_passes(&mut self, name: &str, version: u64) {
        // A migration or a `disco run` counts for the service from which it was derived.
        let owner = service_of_one_off(name).unwrap_or(name);
        let Some(service) = self.services.get(owner) else { return };
        let may_be_updating = service.rollout != Rollout::Done || service.spec().schedule.is_some();
        if service.update_backups.is_none() || !may_be_updating {
            return;
        }

        let image = self.services[name].specs[&version].image_fingerprint();
        if image == service.spec().image_fingerprint() {
            // The new image may change each volume that was backed up for it. That rules out the
            // passes of all services over those volumes.
            let backups = service.backups_before_update().0.iter();
            let volumes: Vec<String> = backups.map(|backup| backup.volume.clone()).collect();
            for backup in self.update_backups_mut().filter(|it| volumes.contains(&it.volume)) {
                backup.last_pass.take_if(|pass| *pass == LastPass::Due);
            }
        } else if let Some(service) = self.services.get_mut(name) {
            // The old version runs again, so it will have a newer last state.
            let backups = service.update_backups.iter_mut().flatten();
            for pass in backups.filter_map(|backup| backup.last_pass.as_mut()) {
                *pass = LastPass::Due;
            }
        }
    }

    /// Returns a message if no task with this spec may start, because the last pass over one of its
    /// volumes is running.
    pub(crate) fn waits_for_last_pass(&self, spec: &ServiceSpec) -> Option<String> {
        let volume = spec.stateful_mounts().find(|volume| self.is_in_last_pass(volume))?;
        Some(format!("volume {volume} is being backed up first"))
    }

    pub fn is_in_last_pass(&self, volume: &str) -> bool {
        self.update_backups().any(|backup| backup.is_in_last_pass() && backup.volume == volume)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Whether a last pass over the volume is running, or begins as soon as an old task has ended.
    pub(crate) fn expects_last_pass(&self, volume: &str) -> bool {
        let is_due = |service: &ServiceRecord| {
            service.rollout == Rollout::InProgress
                && !service.is_suspended()
                && service.backups_before_update().due_last_passes().any(|due| due == volume)
        };
        self.is_in_last_pass(volume) || self.services.values().any(is_due)
    }
}
