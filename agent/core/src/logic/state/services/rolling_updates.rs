//! Zero-downtime updates: a new task is not ready until its ports are open and it has answered, the
//! old task drains its connections, and the ingress holds requests meanwhile.
//!
//! A server error is no answer if the old version has done better. So one old task gets the same
//! requests as the new tasks. Its answers are the *baseline*, for which a healthy update never waits.

use crate::logic::{levels, state::State};
use disco_model::{
    base::ids::NodeId,
    network::{public::PublicRoute, route_options::TaskProtocol},
    projects::project::ProjectName,
    services::{
        health::{Baseline, BaselineRequest, ResponseWatch, RouteProbe},
        service::ServiceSpec,
        service_record::{Rollout, ServiceRecord},
        task::{AwaitedPorts, TaskNumber, TaskRecord, TaskState},
    },
};
use std::collections::BTreeSet;

/// How a task that must stop finishes its open connections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Drain {
    /// Another task takes the new connections.
    Long,
    /// New requests wait, so the drain is downtime.
    Short,
}

/// Not frozen: replaying the log never calls these methods.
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
    /// releases. Later releases store their feature level with each configuration.
    fn was_applied_by_oldest_releases(&self, service: &str) -> bool {
        let project = ProjectName::from_full_name(service);
        let configuration = self.script_of(&project).and_then(|script| script.deployed());
        configuration.is_some_and(|configuration| configuration.feature_level.is_none())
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
        for old_task in self.tasks_with_same_callers(task) {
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

        // Until the baseline is known, any server error may turn out to be a failure.
        let mut routes = self.route_probes(spec);
        let baseline = current_baseline(service);
        let is_pending = baseline.is_none() && self.task_for_baseline(service).is_some();
        for (index, route) in routes.iter_mut().filter(|route| route.counts_errors).enumerate() {
            route.counts_errors = baseline.map_or(is_pending, |it| it.has_worked(index));
        }

        // Limit the time that all batches together spend on waiting for responses.
        let batches = self.desired_replicas(service).div_ceil(spec.update.parallel.max(1)).max(1);
        let deadline_ms = spec.update_deadline_ms() / u64::from(batches);
        // `exited_after_ms` is not known here. The task's node fills it in.
        (!routes.is_empty()).then_some(ResponseWatch { routes, deadline_ms, exited_after_ms: None })
    }

    /// Returns one request for each port to which the routes of `spec` lead. `counts_errors` is set
    /// on those whose status can be compared with a baseline.
    fn route_probes(&self, spec: &ServiceSpec) -> Vec<RouteProbe> {
        let Some(public) = &spec.public else { return Vec::new() };
        let mut probes: Vec<RouteProbe> = Vec::new();
        for route in public.all_routes().iter().filter(|route| route.redirect.is_none()) {
            let Some((name, port)) = route.names.first().zip(self.port_of_route(spec, route))
            else {
                continue;
            };
            let options = &route.options;
            let probe = RouteProbe {
                port,
                protocol: options.protocol,
                host: name.host.clone(),
                // With `strip`, the ingress removes the public path prefix, so the task sees `/`.
                path: if options.strip { "/".into() } else { name.path.clone() },
                // The runner reads the status only of plain HTTP.
                counts_errors: options.protocol == TaskProtocol::Http
                    && options.ignores_errors.is_none(),
            };
            match probes.iter_mut().find(|earlier| earlier.port == port) {
                None => probes.push(probe),
                Some(earlier) if probe.counts_errors && !earlier.counts_errors => *earlier = probe,
                Some(_) => {}
            }
        }
        probes
    }

    fn port_of_route(&self, spec: &ServiceSpec, route: &PublicRoute) -> Option<u16> {
        route.port.or_else(|| self.first_port(spec))
    }

    /// Returns the old task that can give the baseline for the service's update.
    fn task_for_baseline<'a>(&'a self, service: &'a ServiceRecord) -> Option<&'a TaskRecord> {
        if !self.allows(levels::BASELINES) || service.rollout == Rollout::Done {
            return None;
        }
        self.tasks_of(&service.name).find(|task| {
            task.version != service.version
                && task.last_report.state == TaskState::Running
                && self.is_alive(task)
        })
    }

    /// Returns the requests that `task` must answer, if it gives the baseline for an update.
    pub(super) fn baseline_request(&self, task: &TaskRecord) -> Option<BaselineRequest> {
        let service = self.services.get(&task.service)?;
        let spec = service.spec();
        if spec.public.is_none()
            || current_baseline(service).is_some()
            || self.task_for_baseline(service)?.number != task.number
        {
            return None;
        }
        // Ask as late as possible, because the update may wait for the database to restart.
        if task.should_run && self.is_update_waiting(service) {
            return None;
        }

        let mut routes = self.route_probes(spec);
        routes.retain(|route| route.counts_errors);
        // If the update changes a route's port, the old task still listens on its own.
        let old_routes = self.route_probes(self.spec_of(task)?);
        for route in &mut routes {
            let old =
                old_routes.iter().find(|old| old.host == route.host && old.path == route.path);
            route.port = old.map_or(route.port, |old| old.port);
        }
        (!routes.is_empty()).then_some(BaselineRequest { version: service.version, routes })
    }

    /// Returns the value of `LinkTable::leaving_tasks` for `node`.
    pub(crate) fn leaving_tasks_for(&self, node: NodeId) -> Vec<TaskNumber> {
        let stopping = self.tasks.values().filter(|task| !task.should_run);
        let leaving =
            stopping.filter(|task| self.may_call_task(node, task) && self.is_task_leaving(task));
        leaving.map(|task| task.number).collect()
    }

    /// Whether `node` can send requests to a leaving task: through its ingress, or from another task
    /// of the same service. A lost node counts too, because its ingress may still run.
    pub(crate) fn may_call_task(&self, node: NodeId, task: &TaskRecord) -> bool {
        // A device calls a service of its own only on itself.
        if self.is_device(node) {
            return node == task.node;
        }
        self.serves_public_names(node) || self.tasks_of(&task.service).any(|it| it.node == node)
    }

    /// Whether `task` drains, gets no new requests by the current tables, and may stop as soon as
    /// the nodes have confirmed these tables.
    pub(crate) fn is_task_leaving(&self, task: &TaskRecord) -> bool {
        let is_running = task.last_report.state == TaskState::Running && self.is_alive(task);
        if !is_running || self.should_keep_serving(task) {
            return false;
        }
        let Some(service) = self.services.get(&task.service) else { return false };
        let is_auth =
            service.spec().public.is_none() && self.auth_ports().contains_key(&*service.name);
        // Only the ingress knows when its requests to a task have ended.
        if service.spec().public.is_none() && !is_auth {
            return false;
        }

        let endpoints = self.link_destination(&task.service).endpoints;
        let is_unrouted = endpoints.iter().all(|endpoint| endpoint.task != task.number);
        match self.drain(task, is_auth) {
            Some(Drain::Long) => is_unrouted && !self.may_be_called_by_address(service),
            // The ingress holds its requests if only stopping tasks are left. A longer wait would
            // not help other callers, because they have no task to move to.
            Some(Drain::Short) => {
                let is_stopping =
                    |number: &TaskNumber| self.tasks.get(number).is_some_and(|it| !it.should_run);
                is_unrouted || endpoints.iter().all(|endpoint| is_stopping(&endpoint.task))
            }
            None => false,
        }
    }

    /// Whether others may hold the address of one of the service's tasks, or of its node: clients of
    /// a published port, and other services that link to it or share one of its networks.
    fn may_be_called_by_address(&self, service: &ServiceRecord) -> bool {
        let own_specs = || self.tasks_of(&service.name).filter_map(|task| self.spec_of(task));
        let networks: BTreeSet<&str> = own_specs().flat_map(ServiceSpec::network_names).collect();
        let can_call = |other: &ServiceSpec| {
            other.network_names().any(|name| networks.contains(name))
                || other.link_targets().any(|it| self.network_owner_or_self(it) == service.name)
        };
        own_specs().any(ServiceSpec::has_public_port)
            || self.specs_in_use().any(|(other, spec)| other.name != service.name && can_call(spec))
    }

    /// Whether an update or a restart is replacing the tasks of a service with a public name.
    pub(crate) fn replaces_public_tasks(&self) -> bool {
        self.services.values().any(|it| it.spec().public.is_some() && self.is_being_replaced(it))
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Stores the first baseline that a task reports for the newest version of the service `name`.
    /// It is kept with the service, because the old task may be gone before the new one starts.
    pub(super) fn record_baseline(&mut self, name: &str, baseline: &Baseline) {
        if let Some(service) = self.services.get_mut(name)
            && baseline.version == service.version
            && current_baseline(service).is_none()
        {
            service.baseline = Some(Box::new(baseline.clone()));
        }
    }

    /// Returns how a task that must stop finishes its open connections, or `None` if it stops at
    /// once.
    ///
    /// `is_auth` is true for a login service, which the ingress calls to authenticate visitors.
    pub(super) fn drain(&self, task: &TaskRecord, is_auth: bool) -> Option<Drain> {
        if task.should_run {
            return None;
        }
        let service = self.services.get(&task.service)?;
        let is_called_by_ingress = is_auth || service.spec().public.is_some();
        let takes_connections = |other: &TaskRecord| self.takes_connections(other);
        let has_replacement = if is_called_by_ingress {
            self.tasks_of(&task.service).any(takes_connections)
        } else {
            self.tasks_with_same_callers(task).any(takes_connections)
        };
        if has_replacement {
            let has_callers = is_called_by_ingress || self.has_direct_callers(service, task);
            return has_callers.then_some(Drain::Long);
        }
        // No other task takes connections yet. Draining then helps only if new requests can wait
        // meanwhile, and only the ingress can make them wait. The task must also have been running,
        // and a replacement must be on its way.
        (is_called_by_ingress && task.started && self.is_being_replaced(service))
            .then_some(Drain::Short)
    }

    /// Returns the tasks of the service that can serve the callers of `task`. The calls on a device
    /// stay there, so only that device's tasks can.
    fn tasks_with_same_callers<'a>(
        &'a self,
        task: &'a TaskRecord,
    ) -> impl Iterator<Item = &'a TaskRecord> {
        let (on_device, anywhere) = if self.is_device(task.node) {
            (Some(self.tasks.on(task.node).filter(|other| other.service == task.service)), None)
        } else {
            (None, Some(self.tasks_of(&task.service)))
        };
        on_device.into_iter().flatten().chain(anywhere.into_iter().flatten())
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
        service.is_updating()
            && service.version > 1
            && !service.is_suspended()
            && self.desired_replicas(service) > 0
    }

    fn takes_connections(&self, task: &TaskRecord) -> bool {
        task.takes_connections(self.nodes.get(&task.node).map(|node| node.state))
    }
}

/// Returns the baseline for the service's newest version, if it is known.
fn current_baseline(service: &ServiceRecord) -> Option<&Baseline> {
    service.baseline.as_deref().filter(|baseline| baseline.version == service.version)
}
