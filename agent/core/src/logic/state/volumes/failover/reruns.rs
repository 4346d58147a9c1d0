//! Repeats the database migrations that a failover has undone.
//!
//! A failover restores a volume from its backup, but leaves the services' code as it is. So work
//! that finished after the backup runs again: a service's migration command (`update.before`), or a
//! job that another service waits for. Such a repetition is called a rerun, and gets up to five
//! attempts. `plan/services/reruns.rs` decides when each begins.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

// The manual has the rules for users: docs/reference/backups.md#migrations-after-a-failover.
//
// A rerun waits up to a minute for the stateful services to start. Its attempts are spread over at
// least 150 seconds, and `disco node restore` waits for the final result.

use crate::logic::{
    levels,
    state::{Assessor, State, apply::CommandOutcome, services::declarations::VersionCause},
};
use disco_model::services::{
    migration::Migration,
    service::service_of_one_off,
    service_record::{Rerun, Rollout, ServiceRecord},
    task::TaskState,
};

/// A rerun gets several attempts, because a restored database may refuse connections while it
/// recovers, and nobody is there to try again.
const ATTEMPTS_MAX: u32 = 5;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records when a task of the service `name` has finished its work, so that a failover to an
    /// older backup can repeat that work. For a job, this also completes a pending repetition. A
    /// service with `update.before` completes it with that migration instead.
    pub(in crate::logic::state) fn note_finished_task(&mut self, name: &str) {
        if self.allows(levels::STACK_FAILOVER)
            && let Some(service) = self.services.get_mut(name)
        {
            service.finished_ms = Some(self.stamp_ms);
            if service.spec().migration_command.is_none() {
                service.rerun = None;
            }
        }
    }

    /// Records the current time as the end of all earlier migrations and jobs. This happens once,
    /// when reruns are turned on. Earlier releases did not record these times, and now is the latest
    /// at which the work can have finished.
    pub(in crate::logic::state) fn date_older_jobs(&mut self) {
        for service in self.services.values_mut() {
            let has_exited = self
                .tasks
                .of(&service.name)
                .any(|task| task.last_report.state == TaskState::Exited);
            if has_exited || service.spec().migration_command.is_some() {
                service.finished_ms = Some(self.stamp_ms);
            }
        }
    }

    /// Marks the migrations and jobs that must run again because a failover has restored `volume`
    /// from a backup. These are the ones that finished after that backup and may have written to
    /// the volume, directly or through a database.
    pub(in crate::logic::state::volumes) fn request_reruns(&mut self, volume: &str) {
        let backup_ms = self.volume(volume).and_then(|volume| volume.restored_ms).unwrap_or(0);
        let undone = self.services.values().filter(|service| {
            service.finished_ms >= Some(backup_ms)
                && self.has_repeatable_work(service)
                && self.depends_on_volume(service, volume)
        });
        let names: Vec<String> = undone.map(|service| service.name.clone()).collect();

        let rerun = Rerun { since_ms: self.stamp_ms, attempts: 0, version: None };
        for name in names {
            self.services.entry(name).and_modify(|service| {
                service.rerun = Some(Box::new(rerun));
                // The rerun ends with a restart of its own.
                service.failover_restart = None;
            });
        }
    }

    /// Whether the service has `update.before`, or is a job that another service waits for.
    fn has_repeatable_work(&self, service: &ServiceRecord) -> bool {
        let spec = service.spec();
        let is_job = || self.desired_replicas(service) > 0 && Assessor::new(self).is_job(service);
        service_of_one_off(&service.name).is_none()
            && spec.schedule.is_none()
            && (spec.migration_command.is_some() || is_job())
    }

    /// Returns the service's pending rerun if an attempt should begin now.
    ///
    /// Each attempt is carried out as an update of the service, so the answer depends on the state
    /// of the service's latest update (`rollout`). A rerun that has succeeded is no longer pending.
    pub(crate) fn due_rerun(service: &ServiceRecord) -> Option<Rerun> {
        let rerun = *service.rerun.as_deref()?;
        if service.manual_stop.is_some() {
            return None;
        }
        let needs_attempt = match service.rollout {
            // No update is under way, so the attempt can begin.
            Rollout::Done => true,
            // An update is under way. If its migration command is still pending, that will cover
            // the restored data too. If the command has already run, it must run again now. A
            // service without such a command waits until the update has ended.
            Rollout::InProgress => {
                let has_migration_command = service.spec().migration_command.is_some();
                // `migration` is set until the command has succeeded.
                let is_migration_pending = service.migration.is_some();
                has_migration_command && !is_migration_pending
            }
            Rollout::Stopped(_) => Self::may_rerun_after_failed_update(service, &rerun),
        };
        needs_attempt.then_some(rerun)
    }

    /// Whether an attempt at `rerun` may begin, although the service's latest update has failed.
    fn may_rerun_after_failed_update(service: &ServiceRecord, rerun: &Rerun) -> bool {
        if rerun.attempts == 0 {
            // The failed update came from a user. If the service has never been ready since, the
            // migration itself may be broken, and must not be repeated.
            return service.has_worked();
        }
        let failed_update_was_rerun = rerun.version == Some(service.version);
        failed_update_was_rerun && rerun.attempts < ATTEMPTS_MAX
    }

    /// Begins an attempt to repeat the migration or job of the service `name`, which a failover has
    /// undone. The service restarts, after its `update.before` if it has one. Does nothing if no
    /// attempt is needed.
    pub(in crate::logic::state) fn begin_rerun(&mut self, name: &str) -> CommandOutcome {
        let Some(service) = self.services.get(name) else { return CommandOutcome::Done };
        let Some(rerun) = State::due_rerun(service) else { return CommandOutcome::Done };

        // The declaration may have changed since the failover.
        if !self.has_repeatable_work(service) {
            self.services.entry(name.to_owned()).and_modify(|service| service.rerun = None);
            return CommandOutcome::Done;
        }

        let reason = "its migration runs again, because a failover has restored older data";
        self.replace_tasks(name, reason, VersionCause::Restart);
        if let Some(service) = self.services.get_mut(name) {
            service.migration =
                service.spec().migration_command.is_some().then_some(Migration::Due);
            service.rerun = Some(Box::new(Rerun {
                since_ms: self.stamp_ms,
                attempts: rerun.attempts + 1,
                version: Some(service.version),
            }));
        }
        CommandOutcome::Done
    }
}
