//! Public ports: the ports that a service publishes on the nodes, like `docker run -p`.
//!
//! Every server opens such a port and forwards it to the service's tasks (replicas), so only one
//! service may have it. A device's port opens only on that device. If another program already holds the port, the node reports a conflict.
//!
//! `allows(levels::PORTS)` is true once the whole cluster runs a release that detects such
//! conflicts, and that opens public ports for IPv6 too.

use crate::logic::{
    levels,
    state::{
        State,
        apply::CommandOutcome,
        bounded,
        services::declarations::{InitializingDependents, VersionCause},
    },
};
use disco_model::{
    base::{address_range::is_private_caller, ids::NodeId, limits::EVENT_TEXT_BYTES_MAX},
    cluster::node::{NodeRecord, NodeState, PORT as DAEMON_PORT},
    network::{
        link::{LinkTable, PortInUse, PublishedPort},
        open_port::OpenPort,
    },
    problem::Problem,
    projects::project::ProjectName,
    services::{
        service::{PortSpec, ServiceSpec},
        service_record::{Rollout, ServiceRecord},
        task::TaskRecord,
        task_note::TaskNote,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

const INGRESS_PORTS: [u16; 2] = [80, 443];

/// Frozen: replaying the log can call these methods.
impl State {
    /// Checks that the public ports of a project's declaration conflict with nothing in the
    /// cluster. `services` are all services that the project will have. A conflict that the cluster
    /// has already is no reason to refuse, because earlier releases accepted it.
    ///
    /// # Errors
    /// A service asks for a port that the nodes themselves need, or that another service has.
    pub fn check_ports(
        &self,
        project: &ProjectName,
        services: &BTreeMap<String, ServiceSpec>,
    ) -> Result<(), String> {
        if !self.allows(levels::PORTS) {
            return Ok(());
        }
        let of_other_projects = self
            .services
            .iter()
            .filter(|(name, _)| !project.owns(name))
            .map(|(name, service)| (name, service.spec()));
        let all_services: Vec<(&String, &ServiceSpec)> =
            of_other_projects.chain(services).collect();

        // As soon as one service has a public host name, the nodes need the HTTP ports.
        let http_service = all_services
            .iter()
            .find(|(_, spec)| spec.public.is_some())
            .map(|(name, _)| name.as_str());

        let mut users_by_number: BTreeMap<u16, Vec<(&str, &PortSpec)>> = BTreeMap::new();
        for (name, spec) in &all_services {
            // A device opens only the ports of its own tasks, and has no ingress. The scheduler
            // keeps tasks with the same port on different devices.
            let is_on_devices = spec.has_public_port() && self.is_device_service(name, spec);
            for port in &spec.ports {
                let Some(number) = port.public else { continue };
                if is_on_devices {
                    self.check_port_not_reserved(project, name, port, None)?;
                    continue;
                }
                let users = users_by_number.entry(number).or_default();
                self.check_port_not_reserved(project, name, port, http_service)?;
                self.check_port_not_for_devices(&project.short_name(name), port)?;
                self.check_port_not_taken(project, name, port, users)?;
                users.push((name, port));
            }
        }
        Ok(())
    }

    /// Whether the service `name` already has exactly this port in the cluster.
    fn is_port_deployed(&self, name: &str, port: &PortSpec) -> bool {
        self.services.get(name).is_some_and(|service| service.spec().ports.contains(port))
    }

    /// Checks that the service `name` does not newly ask for a port that the nodes need: the one on
    /// which they talk to each other, or port 80 or 443 while some service (`http_service`) has a
    /// public host name.
    fn check_port_not_reserved(
        &self,
        project: &ProjectName,
        name: &str,
        port: &PortSpec,
        http_service: Option<&str>,
    ) -> Result<(), String> {
        let Some(number) = port.public else { return Ok(()) };
        let short_name = project.short_name(name);
        if number == DAEMON_PORT && !port.udp && !self.is_port_deployed(name, port) {
            return Err(format!(
                "service `{short_name}` cannot have the public port {DAEMON_PORT}, at which the \
                 nodes listen: choose another one"
            ));
        }

        // Tolerate a conflict that exists already: the port and some host name are both deployed.
        let is_existing_conflict = || {
            let serves_host_names = self.services.values().any(|it| it.spec().public.is_some());
            serves_host_names && self.is_port_deployed(name, port)
        };
        if let Some(http_service) = http_service
            && self.conflicts_with_ingress(port)
            && !is_existing_conflict()
        {
            let public_service = project.short_name(http_service);
            return Err(format!(
                "service `{short_name}` cannot have the public port {number}, which the nodes need \
                 for the public name of `{public_service}`: give `{short_name}` a name with `public` too, or \
                 choose another port"
            ));
        }
        Ok(())
    }

    /// Checks that the `port` of the service `name` causes no new conflict with `others`, the
    /// services that have a public port with the same number.
    fn check_port_not_taken(
        &self,
        project: &ProjectName,
        name: &str,
        port: &PortSpec,
        others: &[(&str, &PortSpec)],
    ) -> Result<(), String> {
        let Some(number) = port.public else { return Ok(()) };
        for &(other, other_port) in others {
            if other == name || !other_port.collides_with(port) {
                continue;
            }
            // Two services of one project may share a port in host mode, because the scheduler
            // keeps them on different nodes.
            let run_on_different_nodes = other_port.is_host_mode()
                && port.is_host_mode()
                && ProjectName::from_full_name(other) == ProjectName::from_full_name(name);
            let is_existing_conflict =
                self.is_port_deployed(other, other_port) && self.is_port_deployed(name, port);
            if run_on_different_nodes || is_existing_conflict {
                continue;
            }

            let is_stopped =
                self.services.get(other).is_some_and(|rival| rival.manual_stop.is_some());
            let note = if is_stopped {
                ". A stopped service keeps its ports until `disco down`"
            } else {
                ""
            };
            let short_name = project.short_name(name);
            return Err(format!(
                "the services `{}` and `{short_name}` both have the public port {number}{}: choose \
                 another port for one, or give each an address with `at`. In one project, \
                 `mode: \"host\"` on both keeps them on different nodes{note}",
                project.short_name(other),
                if port.udp { "/udp" } else { "" }
            ));
        }
        Ok(())
    }

    /// Whether this port conflicts with the ingress, which serves public names on the TCP ports 80
    /// and 443. A port in host mode does not if some server serves no public names, because its task
    /// can run there. In a local cluster no port does, because the ingress can use other ports.
    fn conflicts_with_ingress(&self, port: &PortSpec) -> bool {
        let can_avoid =
            || port.is_host_mode() && self.servers().any(|node| !self.serves_public_names(node.id));
        !port.udp
            && port.public.is_some_and(|number| INGRESS_PORTS.contains(&number))
            && self.has_non_loopback_nodes()
            && !can_avoid()
    }

    /// Whether a node's report that another program holds a service's public port should be
    /// recorded. It should not if it is recorded already, or if the service no longer declares that
    /// port.
    pub(crate) fn is_new_port_in_use(&self, node: NodeId, conflict: &PortInUse) -> bool {
        let is_declared = self.services.get(&conflict.port.target).is_some_and(|service| {
            let device = self.nodes.get(&node).filter(|node| node.is_device());
            conflict.port.is_among(&service.spec().ports)
                && device.is_none_or(|node| self.admits(node, &service.name, service.spec()))
        });
        let is_recorded = self.ports_in_use(&conflict.port.target, node).any(|recorded| {
            (&recorded.port, recorded.only_ipv6) == (&conflict.port, conflict.only_ipv6)
        });
        self.allows(levels::PORTS) && self.nodes.contains_key(&node) && is_declared && !is_recorded
    }

    /// Records that another program on `node` holds a public port of a service, so that the node
    /// leaves the port to that program, and the status can name it. Also drops the service's
    /// conflicts on nodes that have left the cluster.
    pub(in crate::logic::state) fn record_port_in_use(
        &mut self,
        node: NodeId,
        conflict: PortInUse,
    ) -> CommandOutcome {
        let is_new = self.is_new_port_in_use(node, &conflict);
        if is_new && let Some(service) = self.services.get_mut(&conflict.port.target) {
            let conflicts = service.ports_in_use.get_or_insert_default();
            conflicts.retain(|(reporter, _)| self.nodes.contains_key(reporter));
            conflicts.push((
                node,
                PortInUse { holder: bounded(&conflict.holder, EVENT_TEXT_BYTES_MAX), ..conflict },
            ));
        }
        CommandOutcome::Done
    }

    /// Forgets which of the project's public ports were held by other programs, so that the nodes
    /// try them again. Also replaces the tasks of the services that such a conflict has blocked, so
    /// that they need not wait for their next restart.
    pub(in crate::logic::state) fn ports_retry(&mut self, project: &ProjectName) -> CommandOutcome {
        let blocked = self.services_blocked_by_ports(project);
        for service in self.services.values_mut() {
            if project.owns(&service.name) {
                service.ports_in_use = None;
            }
        }
        for name in &blocked {
            let reason = "another attempt to open its ports";
            self.replace_tasks_with(
                name,
                reason,
                VersionCause::Restart,
                InitializingDependents::LeaveRunning,
            );
        }
        CommandOutcome::Done
    }

    /// Returns the project's services that need a port which another program holds, and that fail
    /// to start or whose rollout has stopped.
    fn services_blocked_by_ports(&self, project: &ProjectName) -> BTreeSet<String> {
        let mut blocked = BTreeSet::new();
        for task in self.tasks.values() {
            if project.owns(&task.service)
                && fails_to_start(task)
                && self.port_in_use(task).is_some()
            {
                blocked.insert(task.service.clone());
            }
        }
        for service in self.services_of(project) {
            // A conflict on IPv6 alone blocks nothing, because the port still works for IPv4.
            let has_conflict =
                service.ports_in_use.iter().flatten().any(|(_, conflict)| !conflict.only_ipv6);
            if has_conflict && matches!(service.rollout, Rollout::Stopped(_)) {
                blocked.insert(service.name.clone());
            }
        }
        blocked
    }

    /// Returns the public ports of `service` that another program was found to hold on `node`.
    pub(crate) fn ports_in_use(
        &self,
        service: &str,
        node: NodeId,
    ) -> impl Iterator<Item = &PortInUse> {
        let conflicts = self
            .services
            .get(service)
            .into_iter()
            .flat_map(|service| service.ports_in_use.iter().flatten());
        conflicts.filter(move |(reporter, _)| *reporter == node).map(|(_, conflict)| conflict)
    }

    /// Returns a public port that the task needs, but that another program holds on its node. The
    /// task's start must then fail without trying that port. Conflicts only on IPv6 do not count.
    pub(in crate::logic::state) fn port_in_use(&self, task: &TaskRecord) -> Option<&PortInUse> {
        let is_needed = |conflict: &&PortInUse| {
            !conflict.only_ipv6
                && self.spec_of(task).is_some_and(|spec| conflict.port.is_among(&spec.ports))
        };
        self.ports_in_use(&task.service, task.node).find(is_needed)
    }

    /// Whether any node has an address other than loopback. If none has, the cluster is a local one
    /// on a single machine.
    pub(crate) fn has_non_loopback_nodes(&self) -> bool {
        self.nodes.servers_and_devices().any(|node| ip_of(node).is_none_or(|ip| !ip.is_loopback()))
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns a problem for each public port that a service cannot open on a node, because another
    /// program holds it.
    pub(crate) fn port_problems(&self) -> impl Iterator<Item = Problem> {
        self.services.values().flat_map(move |service| {
            let conflicts = service.ports_in_use.iter().flatten();
            conflicts.filter_map(move |(node, conflict)| {
                self.port_conflict_problem(service, *node, conflict)
            })
        })
    }

    /// Converts a recorded port conflict of the service on `node` into a problem for the user.
    /// Returns `None` if it no longer matters, for example because the node is lost or the service
    /// no longer declares the port.
    fn port_conflict_problem(
        &self,
        service: &ServiceRecord,
        node: NodeId,
        conflict: &PortInUse,
    ) -> Option<Problem> {
        let PortInUse { port, only_ipv6, holder } = conflict;
        let node_name = &self.nodes.get(&node).filter(|node| node.state != NodeState::Lost)?.name;
        let declared =
            service.spec().ports.iter().find(|port_spec| {
                PublishedPort::of(&service.name, port_spec).as_ref() == Some(port)
            })?;

        // A port in host mode is opened only on the nodes that run a task of the service.
        let has_task =
            self.tasks_of(&service.name).any(|task| task.should_run && task.node == node);
        let is_local = declared.is_host_mode() || self.is_device(node);
        if !has_task && (is_local || self.is_device_service(&service.name, service.spec())) {
            return None;
        }

        // A conflict on IPv6 alone adds nothing if the same port has a general conflict too.
        let is_general_conflict = |other: &PortInUse| other.port == *port && !other.only_ipv6;
        if *only_ipv6 && self.ports_in_use(&service.name, node).any(is_general_conflict) {
            return None;
        }

        Some(Problem::PortInUse {
            node: node_name.clone(),
            service: service.name.clone(),
            port: port.public.into(),
            udp: port.udp,
            only_ipv6: *only_ipv6,
            holder: holder.clone(),
            has_task,
        })
    }

    /// Returns the public ports that are open only for IPv4 because the cluster's upgrade is not
    /// finished, as texts like `port 22/tcp of git`. Finishing the upgrade opens them for IPv6 too,
    /// so the user is told beforehand.
    pub(crate) fn ports_without_ipv6(&self) -> Vec<String> {
        let mut descriptions = Vec::new();
        // There is nothing to tell if the upgrade is finished, or if this is a local cluster whose
        // nodes all have loopback addresses.
        if self.allows(levels::PORTS) || !self.has_non_loopback_nodes() {
            return descriptions;
        }
        for service in self.services.values() {
            for port in &service.spec().ports {
                let has_bind_address = port.at.is_some();
                if !has_bind_address && let Some(number) = port.public {
                    let port = OpenPort { port: number, udp: port.udp };
                    descriptions.push(format!("{port} of {}", service.name));
                }
            }
        }
        descriptions
    }

    /// Adds the IPv6 ports and the firewall rules to `table`, the network configuration that is
    /// sent to `node`. `table` must already list the public IPv4 ports that the node forwards.
    pub(super) fn add_ipv6_and_firewall_ports(&self, node: NodeId, table: &mut LinkTable) {
        if self.allows(levels::PORTS) {
            // List the ports of tasks that fail to start. The node checks whether another program
            // holds them.
            self.add_ports_to_check(node, table);
            // Most containers listen only on IPv4. Find their public ports, and have the node
            // accept IPv6 connections on those and forward them.
            let ports = self.ports_to_forward_from_ipv6(node, table);
            self.publish_on_ipv6(node, ports, table);
        }

        // List the containers' unpublished ports in `closed_ports`, which the firewall blocks. Then
        // add an exception for the cluster's own nodes.
        for task in self.tasks.on(node) {
            if let Some(spec) = self.spec_of(task) {
                self.add_closed_ports(task, spec, table);
            }
        }
        if !table.closed_ports.is_empty() {
            self.admit_nodes_to_closed_ports(node, table);
        }
    }

    /// Asks `node` to check whether another program holds the public ports of each task that fails
    /// to start, unless such a conflict is known already.
    fn add_ports_to_check(&self, node: NodeId, table: &mut LinkTable) {
        for task in self.tasks.on(node) {
            let Some(spec) = self.spec_of(task) else { continue };
            if fails_to_start(task) && self.port_in_use(task).is_none() {
                table.ports_to_check.extend(self.published_ports_of_task(task, spec));
            }
        }
    }

    /// Returns the public ports at which `node` should accept IPv6 connections for containers, most
    /// of which listen only on IPv4. These are the ports that `table` already forwards, and those
    /// of the node's own containers that have a network namespace and are not being stopped.
    fn ports_to_forward_from_ipv6(
        &self,
        node: NodeId,
        table: &LinkTable,
    ) -> BTreeSet<PublishedPort> {
        let mut ports: BTreeSet<PublishedPort> = table.all_published().cloned().collect();
        for task in self.tasks.on(node) {
            let Some(spec) = self.spec_of(task) else { continue };
            if spec.has_own_network() && self.should_keep_serving(task) {
                ports.extend(self.published_ports_of_task(task, spec));
            }
        }
        ports
    }

    /// Returns the public ports in the `spec` of `task`. A stopped service has none.
    fn published_ports_of_task(
        &self,
        task: &TaskRecord,
        spec: &ServiceSpec,
    ) -> impl Iterator<Item = PublishedPort> {
        let ports: &[PortSpec] = if self.has_stopped(&task.service) { &[] } else { &spec.ports };
        ports.iter().filter_map(|port| PublishedPort::of(&task.service, port))
    }

    /// Lists in `table` the unpublished ports of a task's container that the node's firewall must
    /// close. For example, if an HTTP route admits only some visitors, its port is closed so that
    /// nobody can bypass that check.
    fn add_closed_ports(&self, task: &TaskRecord, spec: &ServiceSpec, table: &mut LinkTable) {
        if spec.has_own_network() && spec.ports.iter().any(|port| port.public.is_none()) {
            // Changing a route restarts no task, so the task's own spec may be outdated. Also close
            // the ports that the service's newest spec closes.
            let service = self.services.get(&task.service);
            let closed_in_newest = service.map(|it| it.spec().closed_ports()).unwrap_or_default();
            let closed = spec.closed_ports().union(&closed_in_newest).copied().collect();
            table.closed_ports.insert(task.number, closed);
        }
    }

    /// Lists in `table` the `ports` that the node should also open for IPv6. Leaves out those that
    /// are bound to one address family, and those that another program holds.
    fn publish_on_ipv6(&self, node: NodeId, ports: BTreeSet<PublishedPort>, table: &mut LinkTable) {
        let services: BTreeSet<&str> = ports.iter().map(|port| port.target.as_str()).collect();
        let conflicts = services.into_iter().flat_map(|service| self.ports_in_use(service, node));
        let in_use: BTreeSet<PublishedPort> =
            conflicts.map(|conflict| conflict.port.clone()).collect();
        table.published_6 = ports
            .into_iter()
            .filter(|port| port.as_declared().has_both_families() && !in_use.contains(port))
            .collect();
    }

    /// Lists in `table` the other nodes that may call the ports which `node` closes to the public.
    /// Devices and volunteers' nodes are not trusted, and callers with a private address are
    /// admitted anyway.
    fn admit_nodes_to_closed_ports(&self, node: NodeId, table: &mut LinkTable) {
        table.node_hosts = self
            .servers()
            .filter(|peer| peer.id != node && peer.is_trusted())
            .filter(|peer| !ip_of(peer).is_some_and(is_private_caller))
            .map(|peer| host_of(peer).to_owned())
            .collect();
    }
}

fn fails_to_start(task: &TaskRecord) -> bool {
    task.should_run
        && task.last_report.pid == 0
        && task.last_report.note == Some(TaskNote::NotStarted)
}

fn host_of(node: &NodeRecord) -> &str {
    node.address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']))
}

fn ip_of(node: &NodeRecord) -> Option<IpAddr> {
    host_of(node).parse().ok()
}
