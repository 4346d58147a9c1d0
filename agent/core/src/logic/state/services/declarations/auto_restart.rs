//! The restart policy `auto`, which a Compose service without `restart` gets.
//!
//! A job that has failed must not repeat its work, but a server or a worker must come back. The
//! state knows a service's options, its dependents and its past. It tells a node through the task's
//! order, and the node adds what it sees of the running task (`logic/task/`).

use crate::logic::state::State;
use disco_model::services::{
    health::HealthCheck,
    service::{RestartPolicy, RestartSpec, ServiceSpec},
    service_record::{LongRunning, ServiceRecord},
    task::{TaskRecord, TaskState},
};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the restart options for the order of `task`, which runs `spec`. The policy stays
    /// `auto` only while the service may be a job.
    pub(in crate::logic::state) fn restart_for_order(
        &self,
        task: &TaskRecord,
        spec: &ServiceSpec,
    ) -> RestartSpec {
        let restart = spec.restart;
        if self.is_failed_job(task) {
            // A power cut can lose the node's record of how the task has ended.
            RestartSpec { policy: RestartPolicy::Never, ..restart }
        } else if restart.is_auto.is_some() && self.must_come_back(&task.service, spec) {
            RestartSpec { is_auto: None, ..restart }
        } else {
            restart
        }
    }

    /// Whether the task has failed, and stays exited because of the policy `auto`.
    pub(crate) fn is_failed_job(&self, task: &TaskRecord) -> bool {
        let report = &task.last_report;
        report.state == TaskState::Failed
            && !report.imports.iter().flatten().any(|(_, import)| import.is_unfinished())
            && self.spec_of(task).is_some_and(|spec| {
                spec.restart.is_auto.is_some() && !is_declared_to_come_back(spec)
            })
    }

    /// Clears the policy `auto` in the new `spec` of a service that ran at the upgrade. It would have
    /// no effect there, but an unchanged Compose file would show a change in the plan.
    pub(in crate::logic::state) fn keep_older_restart_policy(
        &self,
        name: &str,
        spec: &mut ServiceSpec,
    ) {
        if self.services.get(name).and_then(|it| it.long_running) == Some(LongRunning::AtUpgrade) {
            spec.restart.is_auto = None;
        }
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    fn must_come_back(&self, name: &str, spec: &ServiceSpec) -> bool {
        is_declared_to_come_back(spec)
            || self.services.get(name).is_some_and(|service| service.long_running.is_some())
            || self.is_awaited_by_a_service(name)
    }

    fn is_awaited_by_a_service(&self, name: &str) -> bool {
        let mut specs = self.services.values().map(ServiceRecord::spec);
        specs.any(|spec| spec.start_dependencies().any(|awaited| awaited == name))
    }

    /// Marks the services that run at an upgrade as servers or workers, because nobody has measured
    /// their uptime. Only a job that has ended is left out.
    pub(in crate::logic::state) fn mark_older_services_long_running(&mut self) {
        let names = Vec::from_iter(self.services.keys().cloned());
        for name in names {
            let has_tasks = self.tasks_of(&name).next().is_some();
            let has_ended = |task: &TaskRecord| task.should_run && task.last_report.state.ended();
            let is_ended_job = has_tasks
                && self.tasks_of(&name).all(has_ended)
                && !self.must_come_back(&name, self.services[&name].spec());
            if !is_ended_job && let Some(service) = self.services.get_mut(&name) {
                service.long_running = Some(LongRunning::AtUpgrade);
            }
        }
    }
}

/// Whether the options show a server, or ask for retries. A service in the node's network counts as
/// a server, because the node cannot tell which ports it opens.
fn is_declared_to_come_back(spec: &ServiceSpec) -> bool {
    let check = spec.health.as_ref().and_then(|health| health.check.as_ref());
    spec.schedule.is_some()
        || spec.restart.max.is_some()
        || spec.public.is_some()
        || !spec.ports.is_empty()
        || check.is_some_and(|check| *check != HealthCheck::Off)
        || spec.container.as_ref().is_some_and(|container| container.host_network)
}
