//! Computes a node's link table, which lists the connections that the node must forward and accept.
//!
//! A *link* lets a task (one replica of a service) connect to another service. Two tasks that are
//! *attached* to the cluster's overlay network connect directly. All other connections go through a
//! proxy on each node.

use crate::logic::{levels, state::State};
use disco_model::{
    base::ids::NodeId,
    network::{
        link::{AllowedCaller, Link, LinkDestination, LinkTable, PublishedPort, TaskEndpoint},
        table::ServicePort,
    },
    services::{
        service::{PortSpec, ServiceSpec},
        service_record::ServiceRecord,
        task::{TaskRecord, TaskReport, TaskState},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// For each pair of a calling service and a local target service, the nodes from which the calls
/// may come.
type Callers<'a> = BTreeMap<(&'a str, &'a str), BTreeSet<NodeId>>;

/// The name of the calling service that stands for visitors from outside the cluster, whose
/// connections any server may forward.
const VISITORS: &str = "";

/// The services that run on one node.
struct LocalServices<'a> {
    /// Those that have a task there.
    with_tasks: BTreeSet<&'a str>,
    /// Those that run there without being attached to the overlay network: in a task without an
    /// attachment, or as a container in the node's Docker.
    unattached: BTreeSet<&'a str>,
}

impl LocalServices<'_> {
    fn contains(&self, service: &str) -> bool {
        self.unattached.contains(service) || self.with_tasks.contains(service)
    }
}

/// Lets any server forward visitors, the clients from outside the cluster, to `service`. Unlike other
/// callers, `VISITORS` needs no list of the nodes from which calls may come.
fn admit_visitors<'a>(callers: &mut Callers<'a>, service: &'a str) {
    callers.entry((VISITORS, service)).or_default();
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Builds a node's link table, which says what connections the node must forward and accept:
    /// the links of its tasks to other services, the callers that may reach its tasks, the public
    /// ports that it opens for tasks on other nodes, and the current endpoints of all services
    /// involved.
    pub fn link_table_for(&self, node: NodeId) -> LinkTable {
        match self.nodes.get(&node).filter(|node| node.is_device()) {
            Some(device) => self.link_table_of_device(device),
            None => LinkTable {
                servers: self.is_device_port_open().then(|| self.server_ids().collect()),
                ..self.build_link_table(node)
            },
        }
    }

    /// Builds the link table of `node` from everything in this state.
    pub(in crate::logic::state) fn build_link_table(&self, node: NodeId) -> LinkTable {
        let mut table = LinkTable::default();
        let local = self.services_running_on(node);
        // The ports of the services that the ingress asks to authenticate requests.
        let auth_ports = self.auth_ports();

        // A service can stand for an existing Docker container, instead of having tasks. List those
        // containers for the node to look up in its Docker daemon, which fills in the `None`.
        if let Some(node) = self.nodes.get(&node).filter(|node| node.docker.is_some()) {
            table.containers =
                self.containers_sought(node).into_iter().map(|name| (name.clone(), None)).collect();
        }

        let mut callers = Callers::new();
        self.add_task_links(node, &local, &mut table, &mut callers);
        // Let clients from outside the cluster reach the public services.
        self.add_visitor_access(node, &local, &auth_ports, &mut table, &mut callers);
        if callers.keys().any(|(caller, _)| *caller == VISITORS) && self.allows(levels::DEVICES) {
            table.visitor_nodes = Some(self.servers().map(|server| server.id).collect());
        }
        for ((calling_service, called_service), caller_nodes) in callers {
            table.callers.push(AllowedCaller {
                service: calling_service.to_owned(),
                target: called_service.to_owned(),
                nodes: caller_nodes.into_iter().collect(),
            });
        }

        if !self.is_device(node) {
            self.add_forwarded_ports(node, &local, &mut table);
        }
        self.add_ipv6_and_firewall_ports(node, &mut table);
        // The IP addresses to which services bind published ports, like `127.0.0.1` in
        // `127.0.0.1:80:80`.
        table.port_addresses = self.specific_bind_addresses();
        table.leaving_tasks = self.leaving_tasks_for(node);

        // So far the table only names services. Add where each of them runs.
        self.with_destinations(node, &auth_ports, table)
    }

    /// Returns the IP addresses to which services bind their published ports, sorted and
    /// without duplicates. The wildcard addresses `0.0.0.0` and `::` are left out.
    fn specific_bind_addresses(&self) -> Vec<String> {
        // `port.at` is the address as text, and `port.address()` parses it.
        let addresses = self
            .services
            .values()
            .flat_map(|service| &service.spec().ports)
            .filter(|port| !port.address().is_some_and(|address| address.is_unspecified()))
            .filter_map(|port| port.at.as_ref());
        BTreeSet::from_iter(addresses).into_iter().cloned().collect()
    }

    /// Returns the services that run on the node, and which of them are outside the overlay
    /// network.
    fn services_running_on(&self, node: NodeId) -> LocalServices<'_> {
        let mut local = LocalServices { with_tasks: BTreeSet::new(), unattached: BTreeSet::new() };
        for task in self.tasks.on(node).filter(|task| self.should_keep_serving(task)) {
            local.with_tasks.insert(&task.service);
            if task.last_report.attachment.is_none() {
                local.unattached.insert(&task.service);
            }
        }
        // A service that wraps a container of the node's Docker daemon has no task. Docker runs
        // that container outside the overlay network.
        if self.nodes.get(&node).is_some_and(|node| node.docker.is_some()) {
            let in_docker = self
                .services
                .values()
                .filter(|service| self.is_docker_container_on(service.spec(), node));
            local.unattached.extend(in_docker.map(|service| service.name.as_str()));
        }
        local
    }

    /// Whether the service stands for a container that runs in this node's Docker, outside of
    /// Disco. Such a service has no tasks, but can be called like any other.
    fn is_docker_container_on(&self, spec: &ServiceSpec, node: NodeId) -> bool {
        self.docker_container(spec).is_some_and(|(host, _)| host.id == node)
    }

    /// Records the connections between tasks that must go through this node's proxy.
    ///
    /// Suppose that `web` on n1 links to `db` on n2. If `web` is unattached, n1 must forward its
    /// connections, so n1's `table` gets a link. If either is unattached, n2 must accept the
    /// connections, so n2's `callers` records that `web` may call `db` from n1.
    fn add_task_links<'a>(
        &'a self,
        node: NodeId,
        local: &LocalServices,
        table: &mut LinkTable,
        callers: &mut Callers<'a>,
    ) {
        let is_local = |target: &str| local.contains(target);
        // If a target shares another service's network namespace, that other service (the network's
        // owner) gets its connections.
        let calls_local_service = |spec: &ServiceSpec| {
            spec.link_targets().map(|target| self.network_owner_or_self(target)).any(is_local)
        };
        // Find the tasks on other nodes that link to a service on this node.
        let remote_callers = self
            .services_with(calls_local_service)
            .into_iter()
            .flat_map(|name| self.tasks_of(name))
            .filter(|task| task.node != node);

        for task in self.tasks.on(node).chain(remote_callers) {
            // A task that is told to stop keeps its links while it runs, because it may save its
            // work in another service.
            if !task.should_run && !self.is_alive(task) {
                continue;
            }
            let Some(links) = self.spec_of(task).and_then(|spec| spec.links.as_ref()) else {
                continue;
            };
            // A task's node reports an `attachment` once the task has joined the overlay network.
            let is_caller_unattached = task.last_report.attachment.is_none();

            // The proxy listens for a task's outgoing connections inside that task's network
            // namespace. An ended task has no namespace.
            let needs_links_here =
                is_caller_unattached && task.node == node && !task.last_report.state.ended();

            for (index, (name, target)) in links.iter().enumerate() {
                let target = self.network_owner_or_self(target);
                // Incoming: the target runs here, and either end is unattached.
                let is_target_unattached_here = local.unattached.contains(target);
                let arrives_through_proxy =
                    is_target_unattached_here || (is_caller_unattached && is_local(target));
                if arrives_through_proxy {
                    callers.entry((&task.service, target)).or_default().insert(task.node);
                }
                // Outgoing: the caller runs here, and is unattached.
                if needs_links_here {
                    table.links.push(Link {
                        task: task.number,
                        service: task.service.clone(),
                        name: name.clone(),
                        // `check_service` limits the number of links, so this fits.
                        index: index as u8,
                        target: target.to_owned(),
                    });
                }
            }
        }
    }

    /// Lets visitors, the clients from outside the cluster, reach public services through `node`.
    ///
    /// `local` lists the services on this node. `auth_ports` lists the services that the ingress
    /// calls to authenticate visitors. `callers` is the node's access list, which says who may call
    /// which local service. This function adds the visitors to that list.
    fn add_visitor_access<'a>(
        &'a self,
        node: NodeId,
        local: &LocalServices,
        auth_ports: &BTreeMap<&str, BTreeSet<u16>>,
        table: &mut LinkTable,
        callers: &mut Callers<'a>,
    ) {
        for (name, service) in &self.services {
            let spec = service.spec();
            let is_called_by_ingress =
                spec.public.is_some() || auth_ports.contains_key(name.as_str());
            // If this node runs the ingress (the HTTP reverse proxy), list the services that the
            // ingress calls in the node's `table`.
            if is_called_by_ingress && self.serves_public_names(node) {
                table.ingress.push(name.clone());
            }

            // If a public service runs here, accept the visitors that other nodes forward to it.
            // The service either wraps a container of this node's Docker daemon, or has a task
            // here. For a task, only TCP ports count, because the proxy carries no UDP.
            let is_public_container = self.is_docker_container_on(spec, node)
                && (is_called_by_ingress || spec.has_public_port());
            // No node forwards the ports that a device publishes.
            let has_public_tcp_port =
                || !self.is_device(node) && self.public_ports(spec).any(|port| !port.udp);
            let has_public_task = local.with_tasks.contains(name.as_str())
                && (is_called_by_ingress || has_public_tcp_port());
            if is_public_container || has_public_task {
                admit_visitors(callers, name);
            }
        }
    }

    /// Adds to `table` the public ports that the node opens on behalf of services without a task
    /// there, in order to forward their traffic to other nodes.
    fn add_forwarded_ports(&self, node: NodeId, local: &LocalServices, table: &mut LinkTable) {
        // The node cannot forward the ports that its own tasks occupy. Group those by public port
        // number, which is `None` for a port that is not published.
        let mut occupied: BTreeMap<Option<u16>, Vec<&PortSpec>> = BTreeMap::new();
        let local_specs = self
            .tasks
            .on(node)
            .filter(|task| task.should_run)
            .filter_map(|task| self.spec_of(task));
        for port in local_specs.flat_map(|spec| &spec.ports) {
            occupied.entry(port.public).or_default().push(port);
        }

        for (name, service) in &self.services {
            let is_on_devices =
                || service.spec().has_public_port() && self.is_device_service(name, service.spec());
            if local.with_tasks.contains(name.as_str()) || is_on_devices() {
                continue;
            }
            // Nor can it open a port that another program holds. A conflict on IPv6 alone does not
            // count, because the port still works for IPv4.
            let held_by_other_programs: BTreeSet<&PublishedPort> = self
                .ports_in_use(name, node)
                .filter(|conflict| !conflict.only_ipv6)
                .map(|conflict| &conflict.port)
                .collect();

            for port in &service.spec().ports {
                // The proxy carries only TCP. The kernel forwards UDP, which needs a task that it
                // can reach over the overlay network.
                let can_carry_protocol =
                    !port.udp || self.tasks_of(name).any(TaskRecord::is_routed);
                // A port in host mode is opened only on the nodes that run a task of its service.
                if !can_carry_protocol || port.is_host_mode() || self.has_stopped(name) {
                    continue;
                }
                let Some(published) = PublishedPort::of(name, port) else { continue };
                if held_by_other_programs.contains(&published) {
                    continue;
                }

                // Earlier releases let services share a port. The first one gets it.
                let same_number = occupied.entry(port.public).or_default();
                if !same_number.iter().any(|other| other.collides_with(port)) {
                    same_number.push(port);
                    table.publish(published);
                }
            }
        }
    }

    /// Completes a node's link `table`, which so far names services but does not say where they
    /// run.
    ///
    /// Fills in three fields:
    /// - `targets`: the current endpoints of every service that the table mentions.
    /// - `network`: the part of the overlay network that the node must know.
    /// - `sleepable_tasks`: the node's tasks that are stopped while idle, and woken by a
    ///   connection.
    ///
    /// The ingress can call a service to authenticate a request. `auth_ports` has the ports of
    /// those services.
    fn with_destinations(
        &self,
        node: NodeId,
        auth_ports: &BTreeMap<&str, BTreeSet<u16>>,
        table: LinkTable,
    ) -> LinkTable {
        // The node's view of the network must include the services to which it forwards outside
        // clients, from a published port or from the ingress.
        let public_services: BTreeSet<&String> =
            table.all_published().map(|port| &port.target).chain(&table.ingress).collect();
        let network =
            self.network_table_for(node, public_services.iter().map(|name| name.as_str()));
        let sleepers = self.sleepers_of(node);

        // Add the other services that are mentioned: the targets of outgoing and of incoming
        // connections, the network's services, and the sleepable ones.
        let mut names = public_services;
        names.extend(table.links.iter().map(|link| &link.target));
        names.extend(table.callers.iter().map(|caller| &caller.target));
        if let Some(network) = &network {
            names.extend(network.services.keys());
        }
        names.extend(sleepers.values().map(|sleeper| &sleeper.service));

        let mut targets: BTreeMap<String, LinkDestination> =
            names.into_iter().map(|name| (name.clone(), self.link_destination(name))).collect();
        // Every node's ingress may call an authentication port. So add it to `public_ports`, the
        // ports that any node may connect to.
        for (name, target) in &mut targets {
            if let Some(ports) = auth_ports.get(name.as_str()) {
                target.public_ports.extend(ports);
            }
        }
        LinkTable { targets, network, sleepable_tasks: sleepers, ..table }
    }

    /// Returns the services for which any stored spec satisfies the `predicate`, including removed
    /// services that still have tasks. This is cheaper than checking the spec of each task.
    pub(super) fn services_with(&self, predicate: impl Fn(&ServiceSpec) -> bool) -> BTreeSet<&str> {
        let declared = self
            .services
            .values()
            .filter(|service| service.specs.values().any(|spec| predicate(spec)))
            .map(|service| service.name.as_str());
        let removed = self
            .tasks
            .values()
            .filter(|task| matches!(&task.removed, Some(removed) if predicate(&removed.spec)));
        declared.chain(removed.map(|task| task.service.as_str())).collect()
    }

    /// The ids and addresses of the servers that may connect to this node's tasks, or send packets
    /// to it. `table` is this node's link table.
    pub fn nodes_calling(&self, node: NodeId, table: &LinkTable) -> BTreeMap<NodeId, String> {
        // `table.callers` lists who may call this node's services, and from which nodes. An entry
        // with an empty service name admits clients from outside the cluster, which any node may
        // forward.
        let may_call = |candidate: &NodeId| {
            table
                .callers
                .iter()
                .any(|caller| caller.service.is_empty() || caller.nodes.contains(candidate))
        };
        // Peers are the nodes with which this node exchanges packets in the overlay network, if it
        // has one.
        let is_peer = |candidate: &NodeId| {
            table.network.iter().any(|network| network.peers.contains_key(candidate))
        };
        let calling = self.indexed_servers().filter(|candidate| {
            candidate.id != node && (is_peer(&candidate.id) || may_call(&candidate.id))
        });
        calling.map(|candidate| (candidate.id, candidate.address.clone())).collect()
    }

    /// Returns where connections to the service go now: to the tasks that take new connections, to
    /// a container that runs in Docker, or to an external address. The result is empty for an
    /// unknown service.
    pub fn link_destination(&self, service: &str) -> LinkDestination {
        // A drill, which rehearses a restore on a copy of the cluster, must not reach real external
        // services.
        let is_reachable = |spec: &&ServiceSpec| !(self.is_drill() && spec.is_external());
        let spec = self.services.get(service).map(ServiceRecord::spec).filter(is_reachable);
        let public = spec.into_iter().flat_map(|spec| self.public_ports(spec));
        let answering_tasks = self.tasks_taking_connections(service);
        // Visitors wait for a task that is starting, unless it answers already.
        let any = |test: fn(&TaskReport) -> bool| {
            answering_tasks.iter().any(|task| test(&task.last_report))
        };
        let is_starting =
            any(|report| report.state == TaskState::Starting) && !any(TaskReport::answers);
        // If the service wraps a Docker container, this is the endpoint of that container.
        let in_docker = spec.and_then(|spec| self.docker_endpoint(spec));
        LinkDestination {
            is_starting,
            endpoints: answering_tasks
                .into_iter()
                .filter_map(|task| self.endpoint(task))
                .chain(in_docker)
                .collect(),
            // The name of the wrapped Docker container, if any.
            container: spec.and_then(|spec| Some(spec.docker.as_ref()?.container.clone())),
            external: spec.and_then(|spec| spec.external.clone()),
            public_ports: public.filter(|port| !port.udp).map(|port| port.number).collect(),
        }
    }

    /// Returns the ports of a service that visitors from outside the cluster may reach: those with
    /// a public port, and those that its public names lead to.
    pub(super) fn public_ports(&self, spec: &ServiceSpec) -> impl Iterator<Item = ServicePort> {
        let published = spec
            .ports
            .iter()
            .filter(|port| port.public.is_some())
            .map(|port| ServicePort { number: port.port, udp: port.udp });
        published.chain(
            self.ingress_target_ports(spec)
                .into_iter()
                .map(|number| ServicePort { number, udp: false }),
        )
    }

    pub(in crate::logic::state) fn ingress_target_ports(
        &self,
        spec: &ServiceSpec,
    ) -> BTreeSet<u16> {
        spec.public
            .iter()
            .flat_map(|public| public.ports())
            .filter_map(|port| port.or_else(|| self.first_port(spec)))
            .collect()
    }

    /// Whether the task should still serve its callers. A task of a removed service does so as long
    /// as tasks that depend on it are alive.
    pub(in crate::logic::state) fn should_keep_serving(&self, task: &TaskRecord) -> bool {
        task.should_run || self.must_outlive_dependents(task)
    }

    /// Returns the tasks that get the service's new connections. Normally these are its healthy
    /// tasks that are not being stopped.
    pub(super) fn tasks_taking_connections<'a>(&'a self, service: &'a str) -> Vec<&'a TaskRecord> {
        let alive = || self.tasks_of(service).filter(|task| self.is_alive(task));
        let healthy = alive().filter(|task| {
            task.last_report.state == TaskState::Running && !self.is_replaced_in_turn(task)
        });
        let (mut tasks, stopping): (Vec<_>, Vec<_>) =
            healthy.partition(|task| self.should_keep_serving(task));

        // A new task may be running but not listening yet. Until then, keep using the old ones.
        if !stopping.is_empty() && self.needs_stopping_tasks(service, &tasks, &stopping) {
            tasks.extend(stopping);
        }

        // If no task is healthy, use those that are still starting. The replicas of a clustered
        // database, for example, become healthy only once they have reached each other. Older
        // releases lack this rule, so it is off until the whole cluster is upgraded.
        if tasks.is_empty() && self.allows(levels::NETWORK) {
            let is_starting = |task: &TaskRecord| {
                task.last_report.state == TaskState::Starting && task.last_report.pid != 0
            };
            tasks
                .extend(alive().filter(|task| self.should_keep_serving(task) && is_starting(task)));
            // Visitors must not get to a task that is still loading while another one answers.
            if tasks.iter().any(|task| task.last_report.has_answered.is_some()) {
                tasks.retain(|task| task.last_report.has_answered.is_some());
            }
        }
        tasks
    }

    /// Whether a service's old tasks, which are `stopping`, must still get new connections. During
    /// an update this bridges the time until the tasks that are `staying` listen on their ports.
    fn needs_stopping_tasks(
        &self,
        service: &str,
        staying: &[&TaskRecord],
        stopping: &[&TaskRecord],
    ) -> bool {
        let spec = self.services.get(service).map(ServiceRecord::spec);

        // A service with a public host name must keep answering visitors. Use its old tasks if it
        // has no others, or if only they listen on a port to which the ingress forwards.
        if let Some(spec) = spec.filter(|spec| spec.public.is_some()) {
            let any_listens_on = |tasks: &[&TaskRecord], port: &u16| {
                tasks.iter().any(|task| self.ports_of(task).contains_key(port))
            };
            let is_only_on_stopping =
                |port: &u16| !any_listens_on(staying, port) && any_listens_on(stopping, port);
            return staying.is_empty()
                || self.ingress_target_ports(spec).iter().any(is_only_on_stopping);
        }

        // Any other service uses its old tasks only while replacements exist, but do not listen
        // yet.
        let any_listens =
            |tasks: &[&TaskRecord]| tasks.iter().any(|task| !self.ports_of(task).is_empty());
        !staying.is_empty() && !any_listens(staying) && any_listens(stopping)
    }

    /// Describes how other nodes reach this task: through the proxy on its node, and, if possible,
    /// directly at its own address in the overlay network. Returns `None` if its spec or its node
    /// is gone.
    fn endpoint(&self, task: &TaskRecord) -> Option<TaskEndpoint> {
        // Only check that the task's spec still exists.
        self.spec_of(task)?;
        let node_address = self.address_to_dial(task.node)?;
        // The overlay address is usable only if the kernel routes packets to it.
        let overlay_address = if task.is_routed() { self.current_task_address(task) } else { None };

        // `listening` holds the open ports in the task's own network namespace, once reported.
        let has_reported_container_ports = task.last_report.listening.is_some();
        // A task with an overlay address listens on ports inside its own namespace. If its node has
        // not reported them yet, `ports_of` would return ports of the host. List none instead.
        let are_ports_unknown = overlay_address.is_some() && !has_reported_container_ports;
        let ports = if are_ports_unknown { BTreeMap::new() } else { self.ports_of(task) };

        // A task that sleeps when idle must be reached through the proxy, which wakes it.
        let direct_address = if self.may_sleep(task) { None } else { overlay_address };
        Some(TaskEndpoint {
            task: task.number,
            node: task.node,
            address: node_address,
            ports,
            // Nodes report `listening` only for a task that has its own network namespace.
            own_network: has_reported_container_ports,
            routed: direct_address,
        })
    }

    /// Computes `TaskOrder::link_ports`: for each link, the first port of its target.
    pub(in crate::logic::state) fn link_ports(&self, spec: &ServiceSpec) -> BTreeMap<String, u16> {
        let port = |service: &String| {
            self.first_port(self.services.get(self.network_owner_or_self(service))?.spec())
        };
        spec.links
            .iter()
            .flatten()
            .filter_map(|(name, service)| Some((name.clone(), port(service)?)))
            .collect()
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the TCP ports on which the task listens, as a map from the port that callers ask for
    /// to the real port. For a task with its own network these are the ports that its node has
    /// observed. Otherwise they are the declared ports, mapped to the ones assigned on the node.
    pub(in crate::logic::state) fn ports_of(&self, task: &TaskRecord) -> BTreeMap<u16, u16> {
        let declared =
            self.spec_of(task).into_iter().flat_map(|spec| &spec.ports).filter(|port| !port.udp);
        match &task.last_report.listening {
            Some(ports) => ports.iter().map(|port| (*port, *port)).collect(),
            None => declared
                .filter_map(|port| Some((port.port, *task.last_report.ports.get(&port.port)?)))
                .collect(),
        }
    }

    /// The first TCP port that the service declares. For an external service, the port in its
    /// address, or the lowest of its container.
    pub(in crate::logic::state) fn first_port(&self, spec: &ServiceSpec) -> Option<u16> {
        let outside =
            spec.external.as_ref().and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        let exposed = || self.docker_container(spec)?.1.ports.first().copied();
        outside.or(spec.ports.iter().find(|port| !port.udp).map(|port| port.port)).or_else(exposed)
    }
}
