//! Computes the part of the cluster's overlay network that a node must know (`NetworkTable`): the
//! addresses and DNS names of services and their tasks (replicas), and who may call whom.
//!
//! Most tasks get packets straight from the kernel (`is_routed`). Those without an address in this
//! network, and those that are stopped while idle ("sleep"), are reached through a proxy.

use crate::logic::state::{AddressBook, State};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeState,
    network::{
        service_network::host_name,
        table::{Ipv4Address, NetworkPeer, NetworkService, NetworkTable, ServicePort, TaskAddress},
    },
    projects::project::ProjectName,
    services::{
        service::{ServiceSpec, service_of_one_off},
        service_record::ServiceRecord,
        task::TaskRecord,
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Adds TCP ports to the service's public ports, which stay sorted and free of duplicates.
fn add_public_tcp_ports(service: &mut NetworkService, numbers: &BTreeSet<u16>) {
    for &number in numbers {
        let port = ServicePort { number, udp: false };
        if let Err(index) = service.public_ports.binary_search(&port) {
            service.public_ports.insert(index, port);
        }
    }
}

/// Removes a task's second DNS name, the one that Compose would give it, if that is the host name
/// of a task. The host name is each task's first name, and wins.
fn drop_names_that_shadow_host_names(tasks: &mut [TaskAddress]) {
    let host_names: BTreeSet<String> =
        tasks.iter().filter_map(|task| task.names.first().cloned()).collect();
    for task in tasks.iter_mut().filter(|task| task.names.len() > 1) {
        task.names.pop_if(|name| host_names.contains(name));
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Builds the part of the cluster's network that `node` must know.
    ///
    /// Suppose that `proxy` calls `web`, `web` calls `db`, and only `web` runs on this node. Its
    /// table then describes all three services, and the nodes that run them. `forwarded` lists
    /// further services to include, to which the node forwards traffic from outside the cluster.
    ///
    /// A service may call another if it declares a link to it, or if both join the same named
    /// network, as in Docker Compose. This runs whenever a node reports, so it looks at each
    /// service once, never at pairs of them.
    ///
    /// Returns `None` if the node needs no such table, or if the cluster has no addresses yet.
    pub(super) fn network_table_for<'a>(
        &'a self,
        node: NodeId,
        forwarded: impl Iterator<Item = &'a str>,
    ) -> Option<NetworkTable> {
        let book = self.addresses.as_ref()?;
        let has_address = |task: &&TaskRecord| self.current_task_address(task).is_some();
        let local_services: BTreeSet<&str> =
            self.tasks.on(node).filter(has_address).map(|task| task.service.as_str()).collect();
        let mut names: BTreeSet<&str> =
            forwarded.filter(|name| self.tasks_of(name).any(|task| has_address(&task))).collect();
        names.extend(&local_services);
        if names.is_empty() {
            return None;
        }

        // Add the targets of the local services' links, and collect their networks. `live_specs`
        // has one spec for each running version. If a target shares another service's network
        // namespace, that other service (the owner) gets its traffic.
        let mut networks = BTreeSet::new();
        for spec in local_services.iter().flat_map(|name| self.live_specs(name)) {
            names.extend(spec.link_targets().map(|target| self.network_owner_or_self(target)));
            networks.extend(spec.network_names());
        }
        // Add the services that can call a local one. `services_with` is a cheap prefilter that
        // also matches old specs, so each match is checked again against the running versions.
        let can_call_local_service = |spec: &ServiceSpec| {
            spec.network_names().any(|name| networks.contains(name))
                || spec
                    .link_targets()
                    .any(|target| local_services.contains(self.network_owner_or_self(target)))
        };
        let possible_callers = self.services_with(can_call_local_service);
        // Only services that own addresses are part of the network.
        names.extend(book.services_with_blocks().filter(|name| {
            possible_callers.contains(name)
                && self.live_specs(name).into_iter().any(can_call_local_service)
        }));

        let mut members = BTreeMap::new();
        let auth_ports = self.auth_ports();
        for name in names {
            let Some(mut member) = self.describe_network_service(name, book) else { continue };

            // This may be a login service, which the HTTP reverse proxy of any node calls to
            // authenticate visitors. If so, open those ports to all nodes.
            if let Some(ports) = auth_ports.get(name) {
                add_public_tcp_ports(&mut member, ports);
            }

            // Of a remote service, this node needs only the links and networks that lead here.
            if !local_services.contains(name) {
                member.links.retain(|_, target| local_services.contains(target.as_str()));
                member.networks.retain(|network, _| networks.contains(network.as_str()));
            }
            members.insert(name.to_owned(), member);
        }

        let peers = self.network_peers(node, book, &local_services, &members).collect();
        Some(NetworkTable { node_address: book.of_node(node)?, peers, services: members })
    }

    /// Returns the other nodes with which `node` exchanges packets: those that run tasks of
    /// `members`, the services in its network table. `local_services` are the services that run
    /// on `node` itself.
    fn network_peers(
        &self,
        node: NodeId,
        book: &AddressBook,
        local_services: &BTreeSet<&str>,
        members: &BTreeMap<String, NetworkService>,
    ) -> impl Iterator<Item = (NodeId, NetworkPeer)> {
        // Any server may forward traffic from outside the cluster, so a local service with a public
        // port makes all servers peers. To a device, only an ingress forwards such traffic.
        let is_public = |name: &&str| {
            if self.is_device(node) {
                self.services.get(*name).is_some_and(|service| service.spec().public.is_some())
                    || self.auth_ports().contains_key(name)
            } else {
                members.get(*name).is_some_and(|member| !member.public_ports.is_empty())
            }
        };
        let has_public_service = local_services.iter().any(is_public);
        let nodes_with_tasks: BTreeSet<NodeId> = members
            .values()
            .flat_map(|member| &member.task_addresses)
            .map(|task_address| task_address.node)
            .collect();
        self.nodes.servers_and_devices().filter_map(move |peer| {
            let is_needed =
                (has_public_service && !peer.is_device()) || nodes_with_tasks.contains(&peer.id);
            if peer.id == node || !is_needed {
                return None;
            }
            let entry = NetworkPeer {
                address: if peer.is_device() { Ipv4Address(0) } else { book.of_node(peer.id)? },
                at: self.address_to_dial(peer.id)?,
                is_lost: peer.state == NodeState::Lost,
            };
            Some((peer.id, entry))
        })
    }

    /// Returns the task's address while the task holds it: the task has not ended, its node is in
    /// the cluster, and the address lies in the cluster's current range.
    pub(in crate::logic::state) fn current_task_address(
        &self,
        task: &TaskRecord,
    ) -> Option<Ipv4Address> {
        let range = self.addresses.as_ref()?.range;
        task.address.filter(|address| {
            address.range() == range
                && !task.last_report.state.ended()
                && self.nodes.contains_key(&task.node)
        })
    }

    /// Returns the service's live tasks. Replaced tasks on lost nodes are omitted, because they
    /// would keep a removed link open for the whole service.
    fn live_tasks<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a TaskRecord> {
        self.tasks_of(service).filter(|task| {
            !task.last_report.state.ended() && (task.should_run || self.is_alive(task))
        })
    }

    /// Returns the specs of the service's tasks that are running or about to, one for each version,
    /// oldest first. If there is no such task, returns the service's newest spec.
    fn live_specs<'a>(&'a self, service: &'a str) -> Vec<&'a ServiceSpec> {
        let specs: BTreeMap<u64, _> = self
            .live_tasks(service)
            .filter_map(|task| Some((task.version, self.spec_of(task)?)))
            .collect();
        let declared = if specs.is_empty() {
            self.services.get(service).map(ServiceRecord::spec)
        } else {
            None
        };
        specs.into_values().chain(declared).collect()
    }

    /// Builds the entry of the service `name` in the nodes' network tables: its addresses, its DNS
    /// settings, the tasks that take new connections, and whom it may call. Returns `None` if the
    /// service has no spec, or owns no block of addresses in `book`.
    fn describe_network_service(&self, name: &str, book: &AddressBook) -> Option<NetworkService> {
        // During an update, tasks of several versions run. Their specs are listed oldest first.
        let running_specs = self.live_specs(name);
        let spec = *running_specs.last()?;
        let options = spec.network_options();
        let ready_tasks = self.tasks_taking_connections(name);
        let mut entry = NetworkService {
            blocks: book.blocks_of(name).collect(),
            // The addresses that get new connections.
            backends: self.routing_targets(name, &ready_tasks),
            is_proxied: self.is_reached_through_proxy(name, spec),
            name_servers: options.map(|options| options.dns.clone()).unwrap_or_default(),
            // As in Docker, an internal service has no route out of the cluster.
            is_internal: options.is_some_and(|options| options.internal),
            has_one_task: self.is_single_replica(name, spec),
            public_ports: self.public_ports_of_all_versions(name, &running_specs),
            ..NetworkService::default()
        };
        self.merge_links_and_aliases(&running_specs, &mut entry);
        // List the addresses of all tasks. If the service has a ready task, nodes send it the
        // connections that clients still open to the address of a stopping task.
        let has_ready_tasks = !ready_tasks.is_empty();
        entry.task_addresses = self.task_addresses(name, &entry.backends, has_ready_tasks);

        // DNS normally answers with the service's virtual address. For a single task or a Compose
        // service it answers with the tasks' own addresses, as Docker does.
        if !entry.is_proxied && (entry.has_one_task || spec.is_from_compose()) {
            entry.dns_answers = self.addresses_for_dns(name, &entry.backends);
        }
        if entry.blocks.is_empty() { None } else { Some(entry) }
    }

    /// Returns whether connections to the service `name` go through a proxy: its tasks get no
    /// address of their own (as with host networking), or a task that has not ended needs the
    /// proxy.
    fn is_reached_through_proxy(&self, name: &str, spec: &ServiceSpec) -> bool {
        let needs_proxy = |task: &TaskRecord| !task.is_routed() || self.may_sleep(task);
        !spec.has_address() || self.live_tasks(name).any(needs_proxy)
    }

    /// Returns whether `spec` declares at most one replica, and the service `name` has not been
    /// scaled beyond that.
    fn is_single_replica(&self, name: &str, spec: &ServiceSpec) -> bool {
        spec.has_one_task()
            && self.services.get(name).is_none_or(|service| self.desired_replicas(service) <= 1)
    }

    /// Returns the public ports of the service `name`, both in its `running_specs` and in the spec
    /// that the user declared last.
    fn public_ports_of_all_versions(
        &self,
        name: &str,
        running_specs: &[&ServiceSpec],
    ) -> Vec<ServicePort> {
        let declared = self.services.get(name).map(ServiceRecord::spec);
        let specs = running_specs.iter().copied().chain(declared);
        let ports: BTreeSet<ServicePort> = specs.flat_map(|spec| self.public_ports(spec)).collect();
        ports.into_iter().collect()
    }

    /// Returns the task addresses that DNS lists for the service `name`. These are its `backends`,
    /// which take new connections. If there is none yet, lists all tasks that are not being
    /// stopped.
    fn addresses_for_dns(&self, name: &str, backends: &[Ipv4Address]) -> Vec<Ipv4Address> {
        if !backends.is_empty() {
            return backends.to_vec();
        }
        let staying = self.tasks_of(name).filter(|task| self.should_keep_serving(task));
        staying.filter_map(|task| self.current_task_address(task)).collect()
    }

    /// Adds a service's fixed addresses, links and DNS aliases to its table `entry`. During an
    /// update several versions of the service run at once, and `specs` has the spec of each, oldest
    /// first.
    fn merge_links_and_aliases(&self, specs: &[&ServiceSpec], entry: &mut NetworkService) {
        // Addresses and links are maps, so a newer spec overwrites the values of an older one.
        for spec in specs {
            let fixed = spec.fixed_addresses();
            entry.fixed_addresses.extend(fixed.map(|(network, ip)| (network.clone(), *ip)));
            for (name, target) in spec.links.iter().flatten() {
                // If the target shares another service's network namespace, link to that service.
                let receiver = self.network_owner_or_self(target);
                entry.links.insert(name.clone(), receiver.to_owned());
            }
        }

        // Aliases are lists without duplicates, in which those of the newest spec come
        // first.
        for (network, names) in specs.iter().rev().flat_map(|spec| spec.networks.iter().flatten()) {
            let aliases = entry.networks.entry(network.clone()).or_default();
            let new_aliases: Vec<String> =
                names.iter().filter(|name| !aliases.contains(name)).cloned().collect();
            aliases.extend(new_aliases);
        }
    }

    /// Describes each task of the service that has an address, for the nodes' routing and DNS.
    ///
    /// A client may have cached the address of a task that is now stopping, or whose node is lost.
    /// Clearing that task's `is_direct` redirects such clients to the service's other tasks.
    ///
    /// `backends` are the addresses that get the service's new connections, and `has_ready_tasks`
    /// says whether any task can take them.
    fn task_addresses(
        &self,
        service: &str,
        backends: &[Ipv4Address],
        has_ready_tasks: bool,
    ) -> Vec<TaskAddress> {
        let backends: BTreeSet<Ipv4Address> = backends.iter().copied().collect();
        let mut entries = Vec::new();
        for task in self.tasks_of(service) {
            let Some(address) = self.current_task_address(task) else { continue };

            // `stays` is false if the task is being stopped, has ended, or has lost its node.
            let stays = self.should_keep_serving(task) && self.is_alive(task);
            // Redirect a leaving task's clients only if another task can take them. Do not redirect
            // while the leaving task still gets new connections, which it does until its
            // replacement listens.
            let is_redirected = !stays && has_ready_tasks && !backends.contains(&address);
            // The DNS name `tasks.SERVICE` lists the tasks that have a process, or get one when
            // they are called.
            let is_listed_in_dns = stays && self.runs_or_sleeps(task);
            entries.push(TaskAddress {
                task: task.number,
                node: task.node,
                address,
                // The kernel delivers connections straight to the task, unless the task has no
                // route, needs the proxy to wake it, or is redirected.
                is_direct: task.is_routed() && !self.may_sleep(task) && !is_redirected,
                runs: is_listed_in_dns,
                names: self.names_of(task),
            });
        }
        // One task's Compose name, like `shop-web-2`, must not hide another task's host name.
        drop_names_that_shadow_host_names(&mut entries);
        entries
    }

    /// Returns the addresses among which the kernel spreads the service's new connections. They are
    /// chosen from `answering`, the tasks that are fit to serve, which normally are the healthy
    /// ones.
    ///
    /// The kernel tries no second task after a refused connection. So tasks that listen on the
    /// service's first port are preferred, then tasks that listen on any port.
    fn routing_targets(&self, service: &str, answering: &[&TaskRecord]) -> Vec<Ipv4Address> {
        // A last resort, used only if `answering` is empty: the tasks on lost nodes that had a
        // process at their last report. Perhaps only the node's daemon is down, and these tasks
        // still run.
        let on_lost_nodes = self.tasks_of(service).filter(|task| {
            answering.is_empty()
                && task.should_run
                && !self.is_alive(task)
                && task.last_report.pid != 0
        });
        // Leave out the tasks that can only be reached through the proxy.
        let routed: Vec<&TaskRecord> = answering
            .iter()
            .copied()
            .chain(on_lost_nodes)
            .filter(|task| task.is_routed())
            .collect();
        let readiness = |task: &TaskRecord| {
            let ports = task.last_report.listening.as_deref().unwrap_or_default();
            let first_port = self.spec_of(task).and_then(|spec| self.first_port(spec));
            let listens_on_first_port = first_port.is_some_and(|port| ports.contains(&port));
            let listens_on_any_port = !ports.is_empty();
            (listens_on_first_port, listens_on_any_port)
        };
        let best = routed.iter().map(|task| readiness(task)).max();
        routed
            .into_iter()
            .filter(|task| Some(readiness(task)) == best)
            .filter_map(|task| self.current_task_address(task))
            .collect()
    }

    /// Returns the DNS names of a task. The first is its host name. A task of a Compose service
    /// also gets the name that Compose would give it, like `shop-web-2`, unless it is being
    /// stopped.
    fn names_of(&self, task: &TaskRecord) -> Vec<String> {
        let Some(spec) = self.spec_of(task) else { return Vec::new() };

        // A one-off task, like that of `disco run`, must not get the calls for its service's
        // `hostname`.
        let is_one_off = service_of_one_off(&task.service).is_some();
        let declared_host =
            spec.container.as_ref().and_then(|container| container.hostname.as_ref());
        let host = match declared_host {
            Some(host) if !is_one_off => host.clone(),
            _ => host_name(&task.service, task.hostname_suffix.unwrap_or(task.number.0), spec),
        };

        if is_one_off || !self.should_keep_serving(task) || !spec.is_from_compose() {
            return vec![host];
        }
        let project = ProjectName::from_full_name(&task.service);
        let compose_name =
            format!("{}-{}", project.short_name(&task.service), self.ordinal_of(task.number));
        vec![host, compose_name]
    }
}
