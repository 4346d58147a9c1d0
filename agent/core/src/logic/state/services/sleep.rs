//! The cluster's part in sleep (`model::services::sleep`): it remembers the ports of a sleeping
//! task, and tells its node what it needs.

use crate::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    services::{
        service::ServiceSpec,
        sleep::SleepableTask,
        task::{TaskNumber, TaskRecord, TaskReport, TaskState},
    },
};
use std::collections::{BTreeMap, BTreeSet};

impl State {
    pub(in crate::logic::state) fn may_sleep(&self, task: &TaskRecord) -> bool {
        self.spec_of(task).is_some_and(|spec| spec.sleep_ms.is_some())
    }

    /// Whether the task has a process, or gets one when it is called.
    pub(in crate::logic::state) fn runs_or_sleeps(&self, task: &TaskRecord) -> bool {
        task.seen.pid != 0 || self.spec_of(task).is_some_and(|spec| task.seen.is_asleep(spec))
    }

    pub(in crate::logic::state) fn sleepers_of(
        &self,
        node: NodeId,
    ) -> BTreeMap<TaskNumber, SleepableTask> {
        let sleeper = |task: &TaskRecord| {
            let spec = self.spec_of(task).filter(|spec| spec.sleep_ms.is_some())?;
            let first = self.first_port(spec);
            let is_container = spec.container.is_some();
            let port = self
                .ports_of(task)
                .into_keys()
                .find(|port| first.is_none_or(|first| first == *port));
            let listens = port.is_some() && (task.seen.listening.is_some() || !is_container);
            let after_ms =
                if listens && task.seen.state == TaskState::Running { spec.sleep_ms } else { None };
            // Services that need each other would wait for each other, and keep each other awake.
            // Their calls wake them.
            let needs = self.needed_by(spec).filter(|(name, _)| !self.needs(name, &task.service));
            let needs =
                needs.filter_map(|(name, spec)| Some((name.to_owned(), spec.sleep_ms?))).collect();
            Some((
                task.number,
                SleepableTask {
                    service: task.service.clone(),
                    after_ms,
                    needs,
                    port,
                    is_container,
                },
            ))
        };
        self.tasks.on(node).filter(|task| !task.seen.state.ended()).filter_map(sleeper).collect()
    }

    /// The services with `sleep` that this one links to, or waits for in a common network.
    fn needed_by<'a>(
        &'a self,
        spec: &'a ServiceSpec,
    ) -> impl Iterator<Item = (&'a str, &'a ServiceSpec)> {
        let with_spec = |name: &'a str| Some((name, self.services.get(name)?.spec()));
        let is_near = |other: &ServiceSpec| {
            other.network_names().any(|theirs| spec.network_names().any(|ours| ours == theirs))
        };
        let awaited = spec.awaited().filter_map(with_spec).filter(move |(_, other)| is_near(other));
        spec.linked()
            .map(|name| self.reached_as(name))
            .filter_map(with_spec)
            .chain(awaited)
            .filter(|(_, other)| other.sleep_ms.is_some())
    }

    /// Whether `service` needs `other`, also through further services.
    fn needs(&self, service: &str, other: &str) -> bool {
        let mut open = vec![service];
        let mut seen = BTreeSet::new();
        while let Some(service) = open.pop().and_then(|name| self.services.get(name)) {
            open.extend(
                self.needed_by(service.spec())
                    .map(|(name, _)| name)
                    .filter(|name| seen.insert(*name)),
            );
        }
        seen.contains(other)
    }

    /// Adds the ports of the task's earlier runs to a report, so that callers still come while it
    /// sleeps or wakes.
    pub(super) fn keep_ports_for_sleep(&self, seen: &mut TaskReport) {
        let task = self
            .tasks
            .get(&seen.number)
            .filter(|task| task.started && self.may_sleep(task) && !seen.state.ended());
        let Some(before) = task.map(|task| &task.seen) else { return };
        if seen.ports.is_empty() {
            seen.ports = before.ports.clone();
        }
        if let Some(known) = &before.listening {
            let all: BTreeSet<u16> =
                known.iter().chain(seen.listening.iter().flatten()).copied().collect();
            seen.listening = Some(all.into_iter().collect());
        }
    }
}
