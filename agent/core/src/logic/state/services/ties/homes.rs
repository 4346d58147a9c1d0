//! Tracks each service's *home*, the node on which it first ran, in its field `first_nodes`. A
//! failover or a drain does not change the home, so the service can return there and keep the IP
//! address by which others know it.
//!
//! `TIES` names the release that added homes. `allows(levels::TIES)` is true once all nodes run it.

use crate::logic::{
    levels,
    state::{State, has_labels, volumes::backup_schedule::reachable},
};
use disco_model::{
    base::ids::NodeId,
    projects::project::ProjectName,
    services::{
        service::{ServiceSpec, service_of_one_off},
        service_record::ServiceRecord,
    },
};
use std::collections::BTreeSet;

/// Whether two services share a network, or one of them waits for the other to start.
fn are_connected(a: &ServiceRecord, b: &ServiceRecord) -> bool {
    let is_network_of_b = |network| b.spec().network_names().any(|other| other == network);
    a.spec().network_names().any(is_network_of_b)
        || a.spec().start_dependencies().any(|name| name == b.name)
        || b.spec().start_dependencies().any(|name| name == a.name)
}

/// Returns the names of the service's volumes and the paths of its writable bind mounts, including
/// those that several replicas of a Compose service share.
fn volumes_and_written_folders(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    spec.stateful_mounts().chain(spec.folders_of_replicas())
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether the service has one task, also after `disco service scale`.
    pub(crate) fn is_single(&self, service: &str, spec: &ServiceSpec) -> bool {
        spec.has_one_task()
            && self.declared_service(service).is_none_or(|it| it.manual_replicas <= Some(1))
    }

    /// Returns the service's home nodes, except for those that are leaving the cluster or lack the
    /// service's labels.
    ///
    /// There is normally one. A service that is older than this feature can have several: all the
    /// nodes on which it ran at the upgrade.
    pub(crate) fn homes(&self, service: &str, spec: &ServiceSpec) -> Vec<NodeId> {
        let recorded =
            self.declared_service(service).and_then(|service| service.first_nodes.clone());
        let mut homes = recorded.unwrap_or_default();

        // Homes are recorded only once all nodes run a release that supports them. Until then, use
        // the nodes of the current tasks. A one-off task uses those of its service.
        if !self.allows(levels::TIES) {
            let declared_name = service_of_one_off(service).unwrap_or(service);
            homes.extend(self.tasks_of(declared_name).map(|task| task.node));
        }
        homes.retain(|id| {
            self.nodes.get(id).is_some_and(|node| {
                // Earlier releases keep a home that `place.node` excludes.
                let is_admitted = !self.allows(levels::DEVICES) || self.admits(node, service, spec);
                !self.is_leaving(node) && has_labels(node, spec) && is_admitted
            })
        });
        homes
    }

    /// Returns the node that joined first, among those that pass `is_candidate` and can take a task
    /// with this spec.
    pub(super) fn oldest_node(
        &self,
        service: &str,
        spec: &ServiceSpec,
        is_candidate: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let candidates = self.nodes.servers_and_devices().filter(|node| {
            is_candidate(&node.id) && self.takes_tasks(node) && self.may_run(node, service, spec)
        });
        candidates.min_by_key(|node| node.joined_ms).map(|node| node.id)
    }

    /// Updates the records that steer later placements, after a task of this `version` of `service`
    /// was placed on `node`: the service's home (the node to which it returns), and the folders
    /// that replicas write to on the node.
    pub(in crate::logic::state) fn note_placement(
        &mut self,
        service: &str,
        version: u64,
        node: NodeId,
    ) {
        let Some(spec) = self.services.get(service).and_then(|it| it.specs.get(&version)) else {
            return;
        };
        if !self.allows(levels::TIES) || spec.builds_on.is_some() {
            return;
        }

        // The first placement sets the home. A later one changes it only if data or `place.node`
        // keeps the service on the new node, and never for a one-off task.
        let is_permanent = self.node_bound_data(spec).next().is_some()
            || self.named_nodes(service, spec).contains(&node);
        let has_replica_folders = spec.folders_of_replicas().next().is_some();
        let is_one_off = service_of_one_off(service).is_some();
        if self.homes(service, spec).is_empty() || (is_permanent && !is_one_off) {
            self.set_homes(service_of_one_off(service).unwrap_or(service), vec![node]);
        }
        if has_replica_folders {
            self.note_written_folders(node);
        }
    }

    /// Makes the node of the service's task its home (the node to which it returns), after an
    /// update has completed. This concerns only a cluster.js service with a public port: its update
    /// starts the new task on another node, and moving back would restart it a second time.
    pub(in crate::logic::state) fn update_home_after_rollout(&mut self, service: &str) {
        let Some(spec) = self.services.get(service).map(|service| service.spec()) else { return };

        // If no home takes tasks, the service is away because of a failover or a drain, and must
        // still return later.
        let could_stay =
            self.homes(service, spec).iter().any(|home| self.takes_tasks(&self.nodes[home]));
        let node = self.tasks_of(service).find(|task| task.should_run).map(|task| task.node);
        if self.allows(levels::TIES)
            && could_stay
            && spec.has_public_port()
            && !spec.is_from_compose()
            && spec.host_dependencies().is_empty()
        {
            self.set_homes(service, node.into_iter().collect());
        }
    }

    /// Records each service's current nodes as its homes, and the folders that replicas write to on
    /// each node. Called once, when the cluster has finished its upgrade from a release that
    /// recorded neither.
    pub(in crate::logic::state) fn record_homes(&mut self) {
        for name in Vec::from_iter(self.services.keys().cloned()) {
            let wanted_tasks = self.tasks_of(&name).filter(|task| task.should_run);
            let mut nodes: Vec<NodeId> = wanted_tasks.map(|task| task.node).collect();

            // The runs of a scheduled job may have been on many nodes. Only the newest counts.
            if self.services[&name].spec().schedule.is_some() {
                nodes = nodes.pop().into_iter().collect();
            }
            // In a cluster of one node, that node is the home even of services without tasks.
            nodes.extend(self.first_homes().unwrap_or_default());
            self.set_homes(&name, BTreeSet::from_iter(nodes).into_iter().collect());
        }
        for node in Vec::from_iter(self.nodes.ids_of_servers_and_devices().copied()) {
            self.note_written_folders(node);
        }
    }

    /// Returns the initial home of a new service: the cluster's only server, if there is just one.
    /// This also applies to a job that first runs after other nodes have joined.
    pub(in crate::logic::state) fn first_homes(&self) -> Option<Vec<NodeId>> {
        (self.allows(levels::TIES) && self.has_one_server()).then(|| self.server_ids().collect())
    }

    /// Makes a service's node a hard placement constraint if `next_spec` is its first stored spec
    /// that depends on the node: it uses the host, or a folder that its replicas write to. If a
    /// service from an older release did so already, its node remains a mere preference, so that an
    /// upgrade does not take away its failover.
    pub(in crate::logic::state) fn pin_if_newly_host_dependent(
        &mut self,
        service: &str,
        next_spec: &ServiceSpec,
    ) {
        let depends_on_node = |spec: &ServiceSpec| {
            !spec.host_dependencies().is_empty() || spec.folders_of_replicas().next().is_some()
        };
        if self.allows(levels::TIES)
            && depends_on_node(next_spec)
            && let Some(service) = self.services.get_mut(service)
            && !service.specs.values().any(|spec| depends_on_node(spec))
        {
            service.has_strict_constraints = Some(true);
        }
    }

    fn set_homes(&mut self, service: &str, nodes: Vec<NodeId>) {
        if let Some(service) = self.services.get_mut(service) {
            service.first_nodes = Some(nodes);
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the node that a task prefers if several are suitable, or `None` if it has no
    /// preference. A service with one task prefers its home, where it began. A Compose service
    /// otherwise prefers to be near its data.
    ///
    /// `node_of_volume` finds the node of a volume, including one that the scheduler is about to
    /// create.
    pub(crate) fn preferred_node(
        &self,
        service: &str,
        spec: &ServiceSpec,
        node_of_volume: impl Fn(&str) -> Option<NodeId>,
    ) -> Option<NodeId> {
        let has_one_task = self.is_single(service, spec);
        if has_one_task && let Some(home) = self.homes(service, spec).first() {
            return Some(*home);
        }
        if !spec.is_from_compose() {
            return None;
        }

        // A stack is a group of services that networks or dependencies connect. Keep its data on
        // one node, because with data on two, the loss of either would stop it. A service without
        // data looks only at its own mounts.
        let has_data = self.keeps_data_on_node(spec);
        let related_specs = if has_data { self.stack_of(service) } else { vec![spec] };
        let mut volumes = related_specs.iter().flat_map(|spec| volumes_and_written_folders(spec));
        if let Some(node) = volumes.find_map(node_of_volume) {
            return Some(node);
        }

        // No data has a node yet. Stateless replicas are free to spread over the nodes.
        if !has_one_task && !has_data {
            return None;
        }
        // Compose assumes one machine. If these services publish a port, or use the host's sockets
        // or network, prefer the oldest suitable node as that machine.
        self.node_for_single_machine(service, spec, &related_specs)
    }

    /// Returns the oldest node that suits `spec`, if one of the `related_specs` publishes a port,
    /// or uses a socket or the network of its host. Compose assumes a single machine, and the
    /// oldest node stands in for it.
    fn node_for_single_machine(
        &self,
        service: &str,
        spec: &ServiceSpec,
        related_specs: &[&ServiceSpec],
    ) -> Option<NodeId> {
        let depends_on_machine =
            |spec: &&ServiceSpec| spec.has_public_port() || !spec.host_dependencies().is_empty();
        if !related_specs.iter().any(depends_on_machine) {
            return None;
        }
        let any_node = |_: &NodeId| true;
        self.oldest_node(service, spec, any_node)
    }

    /// Whether the service has a volume or a writable bind mount whose data is on one particular
    /// node. Paths that every node has, like `/etc/hosts`, do not count.
    fn keeps_data_on_node(&self, spec: &ServiceSpec) -> bool {
        self.node_bound_data(spec).chain(spec.folders_of_replicas()).next().is_some()
    }

    /// Returns the specs of the service's stack: the service itself, and the services of its
    /// project that are connected to it, directly or indirectly, by a common network or by `after`.
    fn stack_of(&self, service: &str) -> Vec<&ServiceSpec> {
        let project = ProjectName::from_full_name(service);
        let start = self.declared_service(service).map(|service| service.name.as_str());
        let names = reachable(start, |name| {
            let current = &self.services[name];
            let in_project = self.services.values().filter(|other| project.owns(&other.name));
            let neighbours = in_project.filter(|other| are_connected(current, other));
            neighbours.map(|other| other.name.as_str()).collect()
        });
        names.into_iter().map(|name| self.services[name].spec()).collect()
    }
}
