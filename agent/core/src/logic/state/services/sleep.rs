//! Supports the option `sleep`, which stops an idle task's process and starts it again when a
//! connection arrives (`disco_model::services::sleep`). The replicated state remembers the ports of
//! a sleeping task, and tells each node which of its tasks may sleep.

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

/// Frozen: replaying the log can call these methods.
impl State {
    pub(in crate::logic::state) fn may_sleep(&self, task: &TaskRecord) -> bool {
        self.spec_of(task).is_some_and(|spec| spec.sleep_ms.is_some())
    }

    /// Adds the ports of a task's earlier processes to its new `report`, if the task may sleep
    /// (stop while it is idle). A sleeping or waking task reports no ports, but callers must still
    /// be sent to it, because their calls wake it.
    pub(super) fn keep_ports_for_sleep(&self, report: &mut TaskReport) {
        let Some(task) = self.tasks.get(&report.number) else { return };
        if !task.started || !self.may_sleep(task) || report.state.ended() {
            return;
        }
        let before = &task.last_report;
        // `ports` has the host ports that the node has assigned to the task.
        if report.ports.is_empty() {
            report.ports = before.ports.clone();
        }
        // `listening` has the ports that the program has opened. A waking program may have
        // reopened only some of them so far, so merge the lists.
        if let Some(earlier_ports) = &before.listening {
            let all_ports: BTreeSet<u16> =
                earlier_ports.iter().chain(report.listening.iter().flatten()).copied().collect();
            report.listening = Some(all_ports.into_iter().collect());
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Whether the task has a process, or gets one when it is called.
    pub(in crate::logic::state) fn runs_or_sleeps(&self, task: &TaskRecord) -> bool {
        task.last_report.pid != 0
            || self.spec_of(task).is_some_and(|spec| task.last_report.is_asleep(spec))
    }

    /// Describes the tasks on `node` that have the option `sleep` and have not ended.
    pub(in crate::logic::state) fn sleepers_of(
        &self,
        node: NodeId,
    ) -> BTreeMap<TaskNumber, SleepableTask> {
        let tasks = self.tasks.on(node).filter(|task| !task.last_report.state.ended());
        tasks.filter_map(|task| Some((task.number, self.describe_sleepable(task)?))).collect()
    }

    /// Returns what a node needs to put `task` to sleep and to wake it: the idle time, the port
    /// that callers use, and the other sleeping services that it needs. Returns `None` if the task
    /// does not have the option `sleep`.
    fn describe_sleepable(&self, task: &TaskRecord) -> Option<SleepableTask> {
        let spec = self.spec_of(task)?;
        let idle_ms = spec.sleep_ms?;
        let is_container = spec.container.is_some();

        // Callers use the service's first port or, if it declares none, the task's lowest port.
        let mut task_ports = self.ports_of(task).into_keys();
        let port = match self.first_port(spec) {
            Some(first_port) => task_ports.find(|port| *port == first_port),
            None => task_ports.next(),
        };

        // A task may fall asleep only once it runs and its port is known, because otherwise no call
        // could wake it.
        // A container must also have reported the ports on which it listens.
        let awaits_port_report = is_container && task.last_report.listening.is_none();
        let is_port_known = port.is_some() && !awaits_port_report;
        let may_fall_asleep = is_port_known && task.last_report.state == TaskState::Running;

        // Leave out a dependency that needs this service in turn, or the two would wait for each
        // other and keep each other awake. Such a dependency wakes only when it is called.
        let dependencies = self
            .sleepable_dependencies(spec)
            .filter(|(name, _)| !self.depends_on_sleepable(name, &task.service));
        let needs = dependencies
            .filter_map(|(name, spec)| Some((name.to_owned(), spec.sleep_ms?)))
            .collect();
        Some(SleepableTask {
            service: task.service.clone(),
            after_ms: may_fall_asleep.then_some(idle_ms),
            needs,
            port,
            is_container,
        })
    }

    /// Returns the name and spec of each service that has the option `sleep`, and that a service
    /// with this `spec` is likely to connect to. For example, a web app needs its database to be
    /// awake.
    fn sleepable_dependencies<'a>(
        &'a self,
        spec: &'a ServiceSpec,
    ) -> impl Iterator<Item = (&'a str, &'a ServiceSpec)> {
        let with_spec = |name: &'a str| Some((name, self.services.get(name)?.spec()));
        let has_common_network = |other: &ServiceSpec| {
            other.network_names().any(|theirs| spec.network_names().any(|ours| ours == theirs))
        };

        // Services that must start before this one (like Compose's `depends_on`), if it can reach
        // them.
        let start_dependencies = spec
            .start_dependencies()
            .filter_map(with_spec)
            .filter(move |(_, other)| has_common_network(other));

        // Services that the spec names as links, which are declared connections. If such a service
        // runs in another's network namespace, the namespace's owner receives the connections, so
        // use the owner.
        let linked =
            spec.link_targets().map(|name| self.network_owner_or_self(name)).filter_map(with_spec);

        linked.chain(start_dependencies).filter(|(_, other)| other.sleep_ms.is_some())
    }

    /// Whether `service` needs the sleeping service `other`, directly or through further services
    /// with `sleep`.
    fn depends_on_sleepable(&self, service: &str, other: &str) -> bool {
        let mut to_visit = vec![service];
        let mut visited = BTreeSet::new();
        while let Some(service) = to_visit.pop().and_then(|name| self.services.get(name)) {
            to_visit.extend(
                self.sleepable_dependencies(service.spec())
                    .map(|(name, _)| name)
                    .filter(|name| visited.insert(*name)),
            );
        }
        visited.contains(other)
    }
}
