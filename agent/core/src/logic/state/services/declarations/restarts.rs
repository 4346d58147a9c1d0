//! Restarts services, and rolls single services back to an earlier spec. Both add a numbered
//! *version* of the service's spec, which replaces the tasks (replicas) of older versions.
//!
//! `allows(levels::X)` keeps a newer rule off until the whole cluster runs a release that has it.

use super::{InitializingDependents, VersionCause, no_service};
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::ids::NodeId,
    event::UpdateKind,
    projects::project::ProjectName,
    refusal::RefusalReason,
    services::{
        service::service_of_one_off,
        service_record::{Rollout, ServiceRecord},
        task::HandOver,
    },
    volumes::update_copy::UpdateBackupStep,
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Restarts the services that list the service `name` in their option `restart.with`. Call it
    /// after `name` got a new version; `cause` says why it did. Does nothing if that version
    /// replaces no task.
    ///
    /// A restart can damage a volume that a service is still initializing, as a database does when
    /// it first starts. `initializing` says whether to restart such services anyway.
    pub(super) fn restart_dependents(
        &mut self,
        name: &str,
        cause: VersionCause,
        initializing: InitializingDependents,
    ) {
        let Some(service) = self.services.get(name) else { return };
        let has_outdated_task =
            self.tasks_of(name).any(|task| task.should_run && task.version != service.version);
        if !has_outdated_task {
            return;
        }
        // The dependents keep their specs, so for them this is a plain restart. They then restart
        // their own dependents. A failover must not rerun any job in that chain, so pass it on.
        let dependent_cause = match cause {
            VersionCause::Failover => VersionCause::Failover,
            _ => VersionCause::Restart,
        };
        // If this version is an automatic rollback or the retry of a failed version, override
        // `initializing`. Only a new change by the user may interrupt an initialization.
        let effective_initializing = if self.undoes_or_repeats_failed_version(name) {
            InitializingDependents::LeaveRunning
        } else {
            initializing
        };
        for dependent in self.dependents_to_restart(name, cause, effective_initializing) {
            let reason = format!("it restarts with {name}");
            self.replace_tasks_with(&dependent, &reason, dependent_cause, effective_initializing);
        }
    }

    /// Returns the services that must restart because the service `name` got a new version for this
    /// `cause`.
    ///
    /// A restart can damage a volume that is still being initialized, as at a database's first
    /// start. `initializing` says whether to include a service that is in that phase.
    fn dependents_to_restart(
        &self,
        name: &str,
        cause: VersionCause,
        initializing: InitializingDependents,
    ) -> Vec<String> {
        let mut dependents = Vec::new();
        for other in self.services.values() {
            if !self.asks_to_restart_with(other, name) {
                continue;
            }
            // A failover restarts only long-running services. Restarting a job would repeat its
            // work.
            let is_long_running = || self.is_running_server(other);
            if cause == VersionCause::Failover && !is_long_running() {
                continue;
            }
            let is_initializing_volume = || self.restart_interrupts_first_start(&other.name);
            if initializing == InitializingDependents::LeaveRunning && is_initializing_volume() {
                continue;
            }
            dependents.push(other.name.clone());
        }
        dependents
    }

    /// Whether `service` lists `dependency` in its option `restart.with`, and has something to
    /// restart. A service without a task of its newest version is being replaced already, and
    /// skipping it ends any cycle of restarts.
    fn asks_to_restart_with(&self, service: &ServiceRecord, dependency: &str) -> bool {
        let is_scheduled_or_stopped =
            service.spec().schedule.is_some() || service.manual_stop.is_some();
        if is_scheduled_or_stopped || service.name == dependency {
            return false;
        }
        service.spec().restart_with.iter().flatten().any(|listed| listed == dependency)
            && self
                .tasks_of(&service.name)
                .any(|task| task.should_run && task.version == service.version)
    }

    /// Restarts the service `name` by replacing its tasks. A stopped service is started instead,
    /// and a scheduled service begins a run at once.
    pub(in crate::logic::state) fn service_restart(&mut self, name: &str) -> CommandOutcome {
        let Some(service) = self.services.get_mut(name) else { return no_service(name) };
        // Try again the ports that were found in use.
        service.ports_in_use = None;

        let is_stopped = service.manual_stop.is_some();
        if is_stopped {
            return self.with_services(
                &ProjectName::from_full_name(name),
                &[name.into()],
                State::start_services,
            );
        }
        if service.spec().schedule.is_some() {
            return self.run_now(name);
        }

        // Events are part of the state, so the second, older wording stays until an upgrade is
        // finished.
        let reason = self.reworded("restart of all tasks".into(), "restarts".into());
        self.back_up_again(name);
        self.restart_excluded_devices(name);
        // A task with the old value of a secret must serve until a task with the new value runs.
        let cause = if self.has_task_with_old_secret(name) {
            VersionCause::Secret
        } else {
            VersionCause::Restart
        };
        // Retrying a failed update must not interrupt a dependent that is initializing a new
        // volume.
        let first_starts = if self.restart_is_retry(name) {
            InitializingDependents::LeaveRunning
        } else {
            InitializingDependents::Restart
        };
        self.replace_tasks_with(name, &reason, cause, first_starts);
        CommandOutcome::Done
    }

    /// Whether a task of the service `name` still waits to be replaced after a secret has changed.
    /// Such a task is older than the version of the latest restart or secret change.
    /// Unlike a restarted task, it is not marked to pass its files on to a successor.
    fn has_task_with_old_secret(&self, name: &str) -> bool {
        if !self.allows(levels::FAILED_UPDATES) {
            return false;
        }
        let Some(renewed) = self.services.get(name).and_then(|service| service.restart_version)
        else {
            return false;
        };
        self.tasks_of(name).any(|task| {
            task.should_run
                && task.version < renewed
                && task.files_for_successor.is_none()
                && !self.is_excluded(&self.services[name], task.node)
        })
    }

    /// Restarts the tasks of the service `name` on `node`. Their successors start on the same node,
    /// with their containers' files. The service keeps its version, so no other task restarts.
    pub(in crate::logic::state) fn service_restart_on(
        &mut self,
        name: &str,
        node: NodeId,
    ) -> CommandOutcome {
        let Some(service) = self.services.get(name) else { return no_service(name) };
        let Some(record) = self.nodes.get(&node) else {
            return CommandOutcome::because(RefusalReason::NoNode { node: node.to_string() });
        };
        let wanted = self.tasks_on(service, node).filter(|task| task.should_run);
        let tasks: Vec<_> = wanted.map(|task| (task.number, task.version, task.started)).collect();
        let obstacle = if service.manual_stop.is_some() {
            Some(format!("it is stopped; `disco start {name}` starts it"))
        } else if service.spec().schedule.is_some() || service_of_one_off(name).is_some() {
            Some("its tasks run only once".into())
        } else if !self.takes_tasks(record) {
            Some(format!("it needs {}", self.describe_unavailable_node(node)))
        } else if tasks.is_empty() || self.version_for(service, node).is_none() {
            Some("it is not placed there".into())
        } else {
            None
        };
        if let Some(obstacle) = obstacle {
            let text = format!("service `{name}` cannot restart on {}: {obstacle}", record.name);
            return CommandOutcome::refused("invalid", text);
        }

        let text = format!("restart on {}", record.name);
        self.event("service.updated", name, &text);
        let (service, record) = (&self.services[name], &self.nodes[&node]);
        if self.needs_turns(node) && !self.is_too_old_for_turns(record) {
            self.request_restart_in_turn(name, node);
            return CommandOutcome::Done;
        }

        // Only a device starts an outdated task again. Elsewhere the update replaces it.
        let only_version = (!self.is_fleet(service)).then_some(service.version);
        let has_started_task = tasks.iter().any(|(_, _, has_started)| *has_started);
        for (number, version, has_started) in tasks {
            let is_handed_over = only_version.is_none_or(|only| only == version)
                && (has_started || !has_started_task);
            if is_handed_over && let Some(task) = self.tasks.get_mut(&number) {
                task.files_for_successor.get_or_insert(HandOver::All);
            }
            self.mark_task_unwanted(number);
        }
        CommandOutcome::Done
    }

    /// Creates a version with the same spec, so that new tasks replace all tasks of the service.
    /// `reason` is shown in the event.
    pub(in crate::logic::state) fn replace_tasks(
        &mut self,
        name: &str,
        reason: &str,
        cause: VersionCause,
    ) {
        self.replace_tasks_with(name, reason, cause, InitializingDependents::Restart);
    }

    /// Creates a version with the same spec, so that new tasks replace all tasks of the service.
    /// `reason` is shown in the event. `first_starts` says whether dependent services
    /// (`restart.with`) restart even while they are initializing a new volume.
    pub(in crate::logic::state) fn replace_tasks_with(
        &mut self,
        name: &str,
        reason: &str,
        cause: VersionCause,
        first_starts: InitializingDependents,
    ) {
        let Some(spec) = self.services.get(name).map(|service| service.spec().clone()) else {
            return;
        };
        if spec.schedule.is_some() || service_of_one_off(name).is_some() {
            // The next run of a schedule begins with a new task anyway. `disco run` never replaces
            // its task.
            return;
        }
        let version = self.add_version(name, spec, cause, first_starts);
        let text = format!("{}: {reason}", self.version_text(name, version));
        self.update_event(UpdateKind::Restart, name, &text);
    }

    /// Rolls a service back at a user's request. Unlike an automatic rollback, this also restarts
    /// dependent services that are in their first start.
    pub(in crate::logic::state) fn service_rollback_on_request(
        &mut self,
        name: &str,
    ) -> CommandOutcome {
        let previous = self.services.get(name).map(|service| service.spec().clone());
        let outcome = self.service_rollback(name, InitializingDependents::Restart);
        if let (CommandOutcome::Done, Some(previous)) = (&outcome, previous) {
            self.deploy_rolled_back_uploads(name, &previous);
        }
        outcome
    }

    /// Rolls the service `name` back, by adding a version with the last different spec that was
    /// rolled out completely. Refuses if there is none. `first_starts` says whether dependent
    /// services (`restart.with`) restart even while they are initializing a new volume.
    pub(in crate::logic::state) fn service_rollback(
        &mut self,
        name: &str,
        first_starts: InitializingDependents,
    ) -> CommandOutcome {
        let Some(service) = self.services.get(name) else { return no_service(name) };
        let Some(target) = service.rollback_target() else {
            return CommandOutcome::because(RefusalReason::NoEarlierVersion {
                service: name.into(),
            });
        };
        let spec = service.specs.get(&target).expect("a rollback target is a kept spec");
        if self.allows(levels::VOLUME_NAMES)
            && let Some(reason) = self.lost_content(name, spec)
        {
            return CommandOutcome::refused("invalid", reason);
        }
        let spec = self.with_renamed_volumes(spec);
        // If the update had stopped, keep the reason. Older releases do not.
        let stop_reason = if let Rollout::Stopped(stop_reason) = &service.rollout
            && self.allows(levels::VERSION_HISTORY)
        {
            Some(stop_reason.clone())
        } else {
            None
        };
        let failed_migration = service.failed_migration;

        self.rename_volumes_in_earlier_specs(name);
        let (previous_tag, previous_image) = (self.registry_image_of(name), self.image_of(name));
        let version = self.add_version(name, spec, VersionCause::Change, first_starts);
        self.revert_uploads_of_service(name);
        if self.allows(levels::HELD_IMAGES) {
            self.update_remembered_tags(name, previous_tag, UpdateKind::Rollback);
            self.update_rolled_back_images(name, previous_image, UpdateKind::Rollback);
        }
        // Events are part of the state, so older wordings stay until an upgrade is finished.
        let old_wording = format!("version {version}: as version {target} was");
        let because = stop_reason
            .as_ref()
            .map(|stop_reason| format!(", because {stop_reason}"))
            .unwrap_or_default();
        let text = match self.allows(levels::FAILED_UPDATES) {
            true => format!("rolled back{because}"),
            false => self.reworded(
                format!("version {version}: rolled back to version {target}{because}"),
                old_wording,
            ),
        };

        self.set_rolled_back(name, true);
        // A rollback runs no migration and waits for no backup. It keeps the evidence of the
        // failure.
        if let Some(service) = self.services.get_mut(name) {
            service.rollback_reason = stop_reason;
            service.migration = None;
            service.failed_migration = failed_migration;
            for backup in service.update_backups.iter_mut().flatten() {
                backup.step = UpdateBackupStep::Finished;
                backup.last_pass = None;
            }
        }
        self.update_event(UpdateKind::Rollback, name, &text);
        CommandOutcome::Done
    }

    /// Replaces all tasks of these services with new containers, for `disco up --force-recreate`.
    pub(in crate::logic::state) fn recreate_services(&mut self, names: &[String]) {
        names
            .iter()
            .for_each(|name| self.replace_tasks(name, "new containers", VersionCause::Secret));
    }
}
