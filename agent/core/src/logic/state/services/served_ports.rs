//! Detects an update after which a service no longer listens on a published TCP port.
//!
//! A new task must listen on the published ports on which its predecessor listened. The service's
//! record remembers these *served ports*, because the predecessor often stops first. Each is a pair
//! of the port in the container and the port that is published on the node.

use crate::logic::{levels, state::State};
use disco_model::services::{
    service::ServiceSpec,
    service_record::{Rollout, ServiceRecord},
    task::{TaskNumber, TaskRecord, TaskReport, TaskState},
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records on which published ports the task `number` listens, after a new report. A later
    /// version of the service must listen on them too.
    ///
    /// A port that the same process has closed since `previous_report` was only temporary, as with
    /// passive FTP, and is forgotten. A port that a new process has not opened yet is kept.
    pub(super) fn note_served_ports(&mut self, number: TaskNumber, previous_report: &TaskReport) {
        let Some(task) = self.tasks.get(&number) else { return };
        // All managers must agree, so nothing is recorded until they all run a release that does
        // so.
        if !self.allows(levels::CONDITIONS) || !runs(task) || task.last_report.listening.is_none() {
            return;
        }
        let Some(service) = self.services.get_mut(&task.service) else { return };
        let Some(spec) = service.specs.get(&task.version) else { return };
        let is_same_process = previous_report.pid == task.last_report.pid;
        let is_served = |&(port, public): &(u16, u16)| {
            if listens(&task.last_report, port) {
                return true;
            }
            let has_closed_port = is_same_process && listens(previous_report, port);
            was_served(service, (port, public)) && !has_closed_port
        };
        let served: Vec<_> = published(spec).filter(is_served).collect();
        service.served_ports = Some(served).filter(|ports| !ports.is_empty());
    }

    /// Records the ports of the service's current tasks before an update. The tasks may have made
    /// their last report to an earlier release.
    pub(super) fn note_ports_of_predecessors(&mut self, service: &str) {
        let reports: Vec<TaskReport> =
            self.tasks_of(service).map(|task| task.last_report.clone()).collect();
        for report in reports {
            self.note_served_ports(report.number, &report);
        }
    }

    /// Forgets on which ports these services used to listen, for `disco service accept`.
    pub(in crate::logic::state) fn accept_closed_ports(&mut self, names: &[String]) {
        for name in names {
            if let Some(service) = self.services.get_mut(name) {
                service.served_ports = None;
            }
        }
        self.update_service_health();
    }

    /// Returns a message if the newest version runs, but none of its tasks listens on a published
    /// port that was served before.
    pub(crate) fn closed_port(&self, service: &ServiceRecord) -> Option<String> {
        let name = &service.name;
        let new_tasks =
            || self.tasks_of(name).filter(|task| runs(task) && task.version == service.version);
        if service.served_ports.is_none() || new_tasks().next().is_none() {
            return None;
        }
        port_closed_by_all(service, new_tasks)
    }

    /// Like `closed_port`, for one task.
    pub(crate) fn closed_port_of(
        &self,
        service: &ServiceRecord,
        task: &TaskRecord,
    ) -> Option<String> {
        if !runs(task) || task.version != service.version {
            return None;
        }
        port_closed_by_all(service, || std::iter::once(task))
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the value of `TurnOrder::ports`.
    pub(in crate::logic::state) fn ports_to_serve(
        &self,
        service: &ServiceRecord,
        task: &TaskRecord,
    ) -> Vec<u16> {
        let spec =
            self.spec_of(task).filter(|it| task.version == service.version && it.has_own_network());
        let served = spec.into_iter().flat_map(published).filter(|port| was_served(service, *port));
        served.map(|(port, _)| port).collect()
    }
}

/// Returns a message if none of the `new_tasks` listens on a port that `service` has served.
fn port_closed_by_all<'a, Tasks: Iterator<Item = &'a TaskRecord>>(
    service: &ServiceRecord,
    new_tasks: impl Fn() -> Tasks,
) -> Option<String> {
    let name = &service.name;

    // `listening` is `None` until the node has scanned the task's ports, which it does only for
    // a task with its own network namespace. During an update, treat such a port as closed
    // until the scan. Otherwise a program that exits before the scan would pass.
    let awaits_port_scan = service.rollout != Rollout::Done && service.spec().has_own_network();
    let is_closed = |port| {
        new_tasks().all(|task| match &task.last_report.listening {
            Some(ports) => !ports.contains(&port),
            None => awaits_port_scan,
        })
    };
    let (port, public) = published(service.spec())
        .find(|&(port, public)| was_served(service, (port, public)) && is_closed(port))?;
    Some(format!(
        "nothing listens on port {port} (published as {public}), unlike before; if that is \
             intended: `disco service accept {name}`"
    ))
}

fn runs(task: &TaskRecord) -> bool {
    task.should_run && task.last_report.state == TaskState::Running
}

fn listens(report: &TaskReport, port: u16) -> bool {
    report.listening.as_ref().is_some_and(|ports| ports.contains(&port))
}

fn published(spec: &ServiceSpec) -> impl Iterator<Item = (u16, u16)> {
    spec.ports.iter().filter(|port| !port.udp).filter_map(|port| Some((port.port, port.public?)))
}

/// Whether the service listened on this port before. Either the container port or the published
/// port may match, because an update may change the other.
fn was_served(service: &ServiceRecord, (port, public): (u16, u16)) -> bool {
    service.served_ports.iter().flatten().any(|served| served.0 == port || served.1 == public)
}
