//! Implements `disco stop` and `disco start`. A service's field `manual_stop` says how far either
//! has got, and is `None` while the service runs normally.
//!
//! The tasks (replicas) of a stopped service have no process, but stay on their nodes in the state
//! `Held`, so that they keep their files and addresses.

use super::declarations::no_service;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    command::{Command, ProjectChange},
    projects::project::ProjectName,
    services::{
        halt::{ManualStop, StopAuthor},
        service::{is_detached, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::{TaskHold, TaskRecord, TaskState},
    },
};
use std::collections::BTreeSet;

/// Returns the services that `command` stops.
pub(in crate::logic::state) fn services_stopped_by(command: &Command) -> Vec<String> {
    match command {
        Command::Project { change: ProjectChange::ServicesStop(names), .. } => names.clone(),
        Command::Batch(commands) => commands.iter().flat_map(services_stopped_by).collect(),
        _ => Vec::new(),
    }
}

/// Returns who has stopped `service`, if a deploy by `login` must leave it stopped. That login may
/// need the stop, for example to dump the service's data. `named` has the full names of the
/// services that the deploy's command names.
pub(crate) fn stop_by_other_login<'a>(
    service: &'a ServiceRecord,
    login: Option<&str>,
    named: &BTreeSet<String>,
) -> Option<&'a StopAuthor> {
    let author = service.stopped_by.as_deref()?;
    (Some(author.login.as_str()) != login && !named.contains(&service.name)).then_some(author)
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Applies `change`, such as a stop or a start, to the services `names`, and then advances the
    /// stops and starts that are due. Refuses, and changes nothing, if any name is not a declared
    /// service or a detached run of `project`.
    pub(in crate::logic::state) fn with_services(
        &mut self,
        project: &ProjectName,
        names: &[String],
        change: impl FnOnce(&mut State, &[String]),
    ) -> CommandOutcome {
        let is_known = |name: &String| {
            project.owns(name)
                && self.services.contains_key(name)
                && (service_of_one_off(name).is_none() || is_detached(name))
        };
        if let Some(name) = names.iter().find(|name| !is_known(name)) {
            return no_service(name);
        }
        change(self, names);
        self.advance_stops_and_starts();
        CommandOutcome::Done
    }

    /// Overrides the declared stop timeout for the running processes of these services. `None`
    /// restores the declared timeout.
    pub(in crate::logic::state) fn set_stop_timeout(
        &mut self,
        names: &[String],
        timeout_ms: Option<u64>,
    ) {
        for task in self.tasks.values_mut().filter(|task| names.contains(&task.service)) {
            task.stop_timeout_ms = if task.last_report.pid == 0 { None } else { timeout_ms };
        }
    }

    /// Begins to stop these services, for `disco stop`. A service keeps running in the state
    /// `Stopping` until the services that depend on it and are stopped too have no processes left.
    pub(in crate::logic::state) fn stop_services(&mut self, names: &[String]) {
        // A detached `disco run` never starts again, so it is removed instead.
        let runs: Vec<String> = names.iter().filter(|name| is_detached(name)).cloned().collect();
        self.remove_services(&runs);
        for name in names {
            let Some(service) = self.services.get_mut(name) else { continue };
            service.manual_stop = match service.manual_stop {
                None => Some(ManualStop::Stopping),
                // The service was still waiting to start, so nothing runs yet.
                Some(ManualStop::Starting) => Some(ManualStop::Stopped),
                Some(ManualStop::Stopping | ManualStop::Stopped) => continue,
            };
            self.event("service.updated", name, "stopped");
        }
    }

    /// Records that `login` has stopped these services. If another login has already stopped one of
    /// them, that login stays recorded. Otherwise a script's `stop` and `up` would start it again.
    pub(in crate::logic::state) fn record_stop_author(&mut self, names: &[String], login: &str) {
        if !self.allows(levels::STOP_AUTHORS) {
            return;
        }
        let author = StopAuthor { login: login.to_owned(), at_ms: self.stamp_ms };
        for name in names {
            if let Some(service) = self.services.get_mut(name).filter(|it| it.is_stopped()) {
                service.stopped_by.get_or_insert_with(|| Box::new(author.clone()));
            }
        }
    }

    /// Starts these stopped services, and their stopped dependencies in the same project.
    /// A service stays in the state `Starting` until its dependencies are ready.
    pub(in crate::logic::state) fn start_services(&mut self, names: &[String]) {
        self.start_services_except(names, &|_| false);
    }

    /// Like `start_services`, but skips each service for which `stays_stopped` is true, even if it
    /// is a dependency.
    pub(in crate::logic::state) fn start_services_except(
        &mut self,
        names: &[String],
        stays_stopped: &dyn Fn(&ServiceRecord) -> bool,
    ) {
        let mut to_start = names.to_vec();
        while let Some(name) = to_start.pop() {
            let Some(service) = self.services.get_mut(&name) else { continue };
            if stays_stopped(service) {
                continue;
            }
            service.stopped_by = None;
            service.manual_stop = match service.manual_stop {
                // The service has not stopped yet, so it just keeps running.
                Some(ManualStop::Stopping) => None,
                Some(ManualStop::Stopped) => Some(ManualStop::Starting),
                None | Some(ManualStop::Starting) => continue,
            };
            to_start.extend(
                service
                    .spec()
                    .start_dependencies()
                    .filter(|dependency| ProjectName::from_full_name(&name).owns(dependency))
                    .map(str::to_owned),
            );
            self.event("service.updated", &name, "started");
            self.set_stop_timeout(&[name], None);
        }
    }

    /// Advances the services that `disco stop` or `disco start` has left waiting, in dependency
    /// order. Suppose that `web` depends on `db`. If both are being stopped, `db` stops only after
    /// the processes of `web` have ended. If both are being started, `web` waits for `db`.
    pub(super) fn advance_stops_and_starts(&mut self) {
        // Collect the services that are stopping, stopped or starting.
        let affected: Vec<String> = self
            .services
            .values()
            .filter(|service| service.manual_stop.is_some())
            .map(|service| service.name.clone())
            .collect();
        let has_process = |task: &TaskRecord| self.is_alive(task) && task.last_report.pid != 0;
        let dependents = self.dependents_among(&affected);
        let has_running_dependent = |name: &str| {
            dependents.of(name).into_iter().any(|it| self.tasks_of(it).any(has_process))
        };
        let mut transitions = Vec::new();
        for name in &affected {
            match self.services[name].manual_stop {
                Some(ManualStop::Stopping) if !has_running_dependent(name) => {
                    transitions.push((name, Some(ManualStop::Stopped)))
                }
                Some(ManualStop::Starting)
                    if self.waits_to_start(&self.services[name]).is_none() =>
                {
                    transitions.push((name, None))
                }
                _ => {}
            }
        }
        for (name, manual_stop) in transitions {
            if let Some(service) = self.services.get_mut(name) {
                service.manual_stop = manual_stop;
            }
            // A service that was changed while it was stopped must start with its newest spec, so
            // discard its outdated tasks. This is off until all managers run a release that does
            // so.
            let has_started = manual_stop.is_none();
            if has_started && self.allows(levels::NAMED_CHANGES) {
                self.resume_as_declared(name);
            }
        }
    }

    /// Discards the outdated tasks of a stopped service that starts again. An update normally keeps
    /// old tasks to avoid downtime. But a stopped service is already down, and a user may have
    /// migrated its data or moved its folder to another node.
    fn resume_as_declared(&mut self, name: &str) {
        let Some(service) = self.services.get_mut(name) else { return };
        service.resumed_version = Some(service.version);
        // The turns in which devices have only exchanged held tasks have proven nothing.
        for (node, late) in service.late_update.iter_mut().flat_map(|late| &mut late.nodes) {
            if service.on_devices.as_ref().is_some_and(|versions| versions.contains_key(node)) {
                late.turn_ms = None;
            }
        }
        let service = &self.services[name];
        // A device starts a version that it has not had yet in a turn.
        let is_untried = |task: &TaskRecord| {
            !task.has_run()
                && task.turn.is_none()
                && self.device_version(service, task.node).is_some_and(|own| own < task.version)
        };
        let outdated = self
            .tasks_of(name)
            .filter(|task| task.should_run && !task.last_report.state.ended())
            .filter(|task| {
                self.is_outdated(service, task)
                    || self.has_folder_elsewhere(task)
                    || is_untried(task)
            });
        for number in outdated.map(|task| task.number).collect::<Vec<_>>() {
            self.mark_task_unwanted(number);
        }
    }

    /// If `disco start` has started a service that still waits for a dependency, returns the name
    /// of that dependency and a message for the user.
    pub(crate) fn waits_to_start<'a>(
        &self,
        service: &'a ServiceRecord,
    ) -> Option<(&'a str, String)> {
        // `Starting` means that the user has run `disco start`, and the service is not running yet.
        if service.manual_stop != Some(ManualStop::Starting) {
            return None;
        }
        // A service declares what it needs of each dependency: that it has started, is healthy, or
        // has exited.
        if let Some(wait) = self.first_unmet_dependency(service) {
            return Some(wait);
        }

        // A service whose update is unfinished waits only for those declared conditions.
        let is_updating = service.rollout != Rollout::Done;
        if is_updating {
            return None;
        }
        // A stopped dependency meets the condition "started", because it did start once. So also
        // wait until it really runs again.
        let is_stopped_on_live_node =
            |task: &TaskRecord| task.last_report.state == TaskState::Held && self.is_alive(task);
        let dependency = service
            .spec()
            .start_dependencies()
            .find(|name| self.tasks_of(name).any(is_stopped_on_live_node))?;
        Some((dependency, format!("it waits for {dependency} to start")))
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Whether the service was stopped and none of its tasks has a process. No node listens on its
    /// ports, so another container engine can run it in the meantime.
    pub(crate) fn has_stopped(&self, name: &str) -> bool {
        self.services
            .get(name)
            .is_some_and(|service| service.manual_stop == Some(ManualStop::Stopped))
            && self.tasks_of(name).all(|task| task.last_report.pid == 0)
    }

    /// Returns whether the task must stay stopped or paused for now, because a user has stopped its
    /// service or too few nodes are alive. `None` means that it may run.
    pub(super) fn hold_of(&self, task: &TaskRecord) -> Option<TaskHold> {
        match self.services.get(&task.service).and_then(|service| service.manual_stop) {
            Some(ManualStop::Stopped | ManualStop::Starting) => Some(TaskHold::Stop),
            Some(ManualStop::Stopping) | None => self.hold_for_too_few_nodes(),
        }
    }
}
