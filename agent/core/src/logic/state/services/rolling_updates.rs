//! Zero-downtime updates: a new task is not ready until its ports are open and it has answered, the
//! old task drains its connections, and the ingress holds requests meanwhile.

use crate::logic::state::State;
use disco_model::{
    projects::project::ProjectName,
    services::{
        health::{ResponseWatch, RouteProbe},
        service::ServiceSpec,
        service_record::{Rollout, ServiceRecord},
        task::{AwaitedPorts, TaskRecord},
    },
};
use std::collections::BTreeSet;

impl State {
    /// Returns the ports that a new task must open before it counts as ready, or `None` if there
    /// are none. This keeps an update from sending requests to a task that does not listen yet.
    ///
    /// `auth_ports` are the ports on which the ingress asks this service to authenticate clients.
    pub(super) fn awaited_ports(
        &self,
        task: &TaskRecord,
        spec: &ServiceSpec,
        auth_ports: Option<&BTreeSet<u16>>,
    ) -> Option<AwaitedPorts> {
        // These are the ports to which the ingress sends requests.
        let mut routed_ports = self.ingress_target_ports(spec);
        if let Some(auth_ports) = auth_ports {
            routed_ports.extend(auth_ports);
        }

        // A new task that replaces older ones must open all the ports that those serve.
        let is_new = task.should_run && !task.started;
        let has_ports = !routed_ports.is_empty() || !spec.ports.is_empty();
        if is_new && has_ports {
            let served = self.ports_served_by_older_tasks(task, spec, &routed_ports);
            if !served.is_empty() {
                return Some(AwaitedPorts::All(served.into_iter().collect()));
            }
        }

        // Otherwise there is nothing to compare with, so wait only for a port that the ingress
        // uses.
        if routed_ports.is_empty() {
            return None;
        }
        // The oldest releases ran a service even if it never opened the ports that the ingress
        // sends requests to. A service that was deployed with such a release must keep working.
        if self.was_applied_by_oldest_releases(&task.service) {
            return None;
        }
        // Any one routed port is enough, so that a port that never opens does not block the others.
        Some(AwaitedPorts::Any(routed_ports.into_iter().collect()))
    }

    /// Whether the configuration that declares `service` was applied with one of the oldest
    /// releases. Later releases store their log format version with each configuration, in the
    /// field `kind`.
    fn was_applied_by_oldest_releases(&self, service: &str) -> bool {
        let project = ProjectName::from_full_name(service);
        let configuration = self.script_of(&project).and_then(|script| script.deployed());
        configuration.is_some_and(|configuration| configuration.kind.is_none())
    }

    /// Returns the ports on which older tasks of the same service take connections. The new `task`
    /// must open them before it replaces those tasks.
    ///
    /// A port counts only if it is still needed: the ingress sends requests to it (`routed_ports`),
    /// or the new `spec` declares it.
    fn ports_served_by_older_tasks(
        &self,
        task: &TaskRecord,
        spec: &ServiceSpec,
        routed_ports: &BTreeSet<u16>,
    ) -> BTreeSet<u16> {
        let is_declared =
            |number: u16| spec.ports.iter().any(|port| port.port == number && !port.udp);
        let mut served = BTreeSet::new();
        for old_task in self.tasks_of(&task.service) {
            if old_task.version >= task.version || !self.takes_connections(old_task) {
                continue;
            }
            // A program may never open a declared port, and waiting for it would block the update.
            // If `listening` is reported, `ports_of` returns only ports that are really open.
            // Without that report, do not trust declared ports.
            let knows_open_ports = old_task.last_report.listening.is_some();
            for port in self.ports_of(old_task).into_keys() {
                if routed_ports.contains(&port) || (knows_open_ports && is_declared(port)) {
                    served.insert(port);
                }
            }
        }
        served
    }

    /// Returns the HTTP requests that a new task must answer before it counts as ready, one for
    /// each port of its public routes, and the time allowed for that.
    ///
    /// This applies only to a task of an unfinished update, until it has been ready once. So
    /// nothing waits for a response when a service wakes, a node boots, or a task moves.
    pub(super) fn response_watch(&self, task: &TaskRecord) -> Option<ResponseWatch> {
        let service = self.services.get(&task.service)?;
        let spec = service.spec();
        // `started` becomes true when the task first counts as running, and then stays true.
        let is_new = task.should_run && !task.started && task.version == service.version;
        if !is_new || service.rollout == Rollout::Done || spec.schedule.is_some() {
            return None;
        }

        let mut routes: Vec<RouteProbe> = Vec::new();
        for route in spec.public.as_ref()?.all_routes().iter() {
            if route.redirect.is_none()
                && let Some(name) = route.names.first()
                && let Some(port) = route.port.or_else(|| self.first_port(spec))
                && routes.iter().all(|probe| probe.port != port)
            {
                routes.push(RouteProbe {
                    port,
                    protocol: route.options.protocol,
                    host: name.host.clone(),
                    // With `strip`, the ingress removes the public path prefix, so the task sees
                    // `/`.
                    path: if route.options.strip { "/".into() } else { name.path.clone() },
                });
            }
        }

        // The update replaces the tasks in batches, which share its deadline.
        let batches = self.desired_replicas(service).div_ceil(spec.update.parallel.max(1)).max(1);
        let deadline_ms = spec.update_deadline_ms() / u64::from(batches);
        // `exited_after_ms` is not known here. The task's node fills it in.
        (!routes.is_empty()).then_some(ResponseWatch { routes, deadline_ms, exited_after_ms: None })
    }

    /// Whether a task that must stop keeps running for a short time first, so that its open
    /// connections can finish while new ones go elsewhere.
    ///
    /// `is_auth` is true for a login service, which the ingress calls to authenticate visitors.
    pub(super) fn drains(&self, task: &TaskRecord, is_auth: bool) -> bool {
        if task.should_run {
            return false;
        }
        let Some(service) = self.services.get(&task.service) else {
            return false;
        };
        let is_called_by_ingress = is_auth || service.spec().public.is_some();
        let has_replacement =
            self.tasks_of(&task.service).any(|other| self.takes_connections(other));
        if has_replacement {
            return is_called_by_ingress || self.has_direct_callers(service, task);
        }
        // No other task takes connections yet. Draining then helps only if new requests can wait
        // meanwhile, and only the ingress can make them wait. The task must also have been running,
        // and a replacement must be on its way.
        is_called_by_ingress && task.started && self.is_being_replaced(service)
    }

    /// Whether `task` may get connections that do not pass through the ingress: through a published
    /// port, a shared network, or a link from another service.
    fn has_direct_callers(&self, service: &ServiceRecord, task: &TaskRecord) -> bool {
        let spec = service.spec();
        if spec.has_public_port() {
            return true;
        }
        if self.ports_of(task).is_empty() {
            return false;
        }
        let links_here = |other: &ServiceSpec| {
            other.link_targets().any(|target| self.network_owner_or_self(target) == service.name)
        };
        spec.networks.is_some() || self.specs_in_use().any(|(_, other)| links_here(other))
    }

    /// Whether the service has had tasks, and new ones are on their way.
    pub(in crate::logic::state) fn is_being_replaced(&self, service: &ServiceRecord) -> bool {
        service.rollout == Rollout::InProgress
            && service.version > 1
            && service.manual_stop.is_none()
            && self.desired_replicas(service) > 0
    }

    fn takes_connections(&self, task: &TaskRecord) -> bool {
        task.takes_connections(self.nodes.get(&task.node).map(|node| node.state))
    }
}
