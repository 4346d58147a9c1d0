//! The home of a service: the node on which it began. A failover or a drain does not change it, so
//! the service keeps the address from which it calls out, and at which it is called.

use crate::logic::{
    kinds,
    state::{State, has_labels, volumes::backup_schedule::reachable},
};
use disco_model::{
    base::ids::NodeId,
    projects::project::ProjectName,
    services::service::{ServiceSpec, single_of},
};
use std::collections::BTreeSet;

impl State {
    /// Whether the service has one task, also after `disco service scale`.
    pub(crate) fn is_single(&self, service: &str, spec: &ServiceSpec) -> bool {
        spec.has_one_task()
            && self.declared_service(service).is_none_or(|it| it.replicas_by_hand <= Some(1))
    }

    /// Returns the service's home nodes. A service has several only if its replicas had spread
    /// before the upgrade to kind 11.
    pub(crate) fn homes(&self, service: &str, spec: &ServiceSpec) -> Vec<NodeId> {
        let recorded = self.declared_service(service).and_then(|service| service.homes.clone());
        let mut homes = recorded.unwrap_or_default();
        if !self.allows(kinds::TIES) {
            homes
                .extend(self.tasks_of(single_of(service).unwrap_or(service)).map(|task| task.node));
        }
        homes.retain(|id| {
            self.nodes.get(id).is_some_and(|node| !self.is_leaving(node) && has_labels(node, spec))
        });
        homes
    }

    pub(super) fn oldest_node(
        &self,
        spec: &ServiceSpec,
        counts: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let open = self.nodes.values().filter(|node| {
            counts(&node.id) && self.takes_tasks(node) && self.is_eligible(node, spec)
        });
        open.min_by_key(|node| node.joined_ms).map(|node| node.id)
    }

    /// Returns the node that a task prefers if several are suitable. `node_of` finds the node of a
    /// volume, including a volume that the current plan creates.
    pub(crate) fn preferred_node(
        &self,
        service: &str,
        spec: &ServiceSpec,
        node_of: impl Fn(&str) -> Option<NodeId>,
    ) -> Option<NodeId> {
        let is_single = self.is_single(service, spec);
        if is_single && let Some(home) = self.homes(service, spec).first() {
            return Some(*home);
        }
        if !spec.is_of_compose() {
            return None;
        }
        let has_data = self.tying_data(spec).chain(spec.folders_of_replicas()).next().is_some();
        // If a stack's data lay on two nodes, the loss of either would stop it.
        let stack = if has_data { self.stack_of(service) } else { vec![spec] };
        let mut data = stack.iter().flat_map(|spec| spec.data().chain(spec.folders_of_replicas()));
        let needs_first_server =
            |spec: &&ServiceSpec| spec.has_public_port() || !spec.uses_of_host().is_empty();
        match data.find_map(node_of) {
            None if (is_single || has_data) && stack.iter().any(needs_first_server) => {
                self.oldest_node(spec, |_| true)
            }
            found => found,
        }
    }

    /// The services of the project that are connected with this one by networks or `after`.
    fn stack_of(&self, service: &str) -> Vec<&ServiceSpec> {
        let project = ProjectName::of(service);
        let first = self.declared_service(service).map(|service| service.name.as_str());
        let names = reachable(first, |name| {
            let spec = self.services[name].spec();
            let own = self.services.values().filter(|other| project.owns(&other.name));
            let connected = own.filter(|other| {
                spec.network_names().any(|one| other.spec().network_names().any(|two| one == two))
                    || spec.awaited().any(|awaited| awaited == other.name)
                    || other.spec().awaited().any(|awaited| awaited == name)
            });
            connected.map(|other| other.name.as_str()).collect()
        });
        names.into_iter().map(|name| self.services[name].spec()).collect()
    }

    /// Updates the service's home node, and the node's writable folders, after a task was placed.
    pub(in crate::logic::state) fn note_placement(
        &mut self,
        service: &str,
        version: u64,
        node: NodeId,
    ) {
        let Some(spec) = self.services.get(service).and_then(|it| it.specs.get(&version)) else {
            return;
        };
        if !self.allows(kinds::TIES) || spec.builds_on.is_some() {
            return;
        }
        let is_for_good =
            self.tying_data(spec).next().is_some() || self.named_nodes(spec).contains(&node);
        let writes = spec.folders_of_replicas().next().is_some();
        if self.homes(service, spec).is_empty() || is_for_good && single_of(service).is_none() {
            self.set_homes(single_of(service).unwrap_or(service), vec![node]);
        }
        if writes {
            self.note_written_folders(node);
        }
    }

    /// Moves a service's home to its task's node after an update. A cluster.js service with a
    /// public port starts its new task on another node, and moving back would restart it a second
    /// time.
    pub(in crate::logic::state) fn note_update(&mut self, service: &str) {
        let Some(spec) = self.services.get(service).map(|service| service.spec()) else { return };
        let could_stay =
            self.homes(service, spec).iter().any(|home| self.takes_tasks(&self.nodes[home]));
        let node = self.tasks_of(service).find(|task| task.wanted).map(|task| task.node);
        if self.allows(kinds::TIES)
            && could_stay
            && spec.has_public_port()
            && !spec.is_of_compose()
            && spec.uses_of_host().is_empty()
        {
            self.set_homes(service, node.into_iter().collect());
        }
    }

    /// Records each service's current nodes as its homes. Called when the upgrade is finished.
    pub(in crate::logic::state) fn record_homes(&mut self) {
        for name in Vec::from_iter(self.services.keys().cloned()) {
            let wanted = self.tasks_of(&name).filter(|task| task.wanted);
            let mut nodes: Vec<NodeId> = wanted.map(|task| task.node).collect();
            if self.services[&name].spec().schedule.is_some() {
                nodes = nodes.pop().into_iter().collect();
            }
            nodes.extend(self.first_homes().into_iter().flatten());
            self.set_homes(&name, BTreeSet::from_iter(nodes).into_iter().collect());
        }
        for node in Vec::from_iter(self.nodes.keys().copied()) {
            self.note_written_folders(node);
        }
    }

    /// Returns the initial home of a new service: the cluster's only node, if there is just one.
    /// This also applies to a job that first runs after other nodes have joined.
    pub(in crate::logic::state) fn first_homes(&self) -> Option<Vec<NodeId>> {
        (self.allows(kinds::TIES) && self.nodes.len() == 1)
            .then(|| self.nodes.keys().copied().collect())
    }

    /// Makes a service's ties firm when it first uses the host or a writable folder. A service that
    /// already did so before kind 11 can still fail over.
    pub(in crate::logic::state) fn note_new_ties(&mut self, service: &str, next: &ServiceSpec) {
        let has_any = |spec: &ServiceSpec| {
            !spec.uses_of_host().is_empty() || spec.folders_of_replicas().next().is_some()
        };
        if self.allows(kinds::TIES)
            && has_any(next)
            && let Some(service) = self.services.get_mut(service)
            && !service.specs.values().any(|spec| has_any(spec))
        {
            service.has_firm_ties = Some(true);
        }
    }

    fn set_homes(&mut self, service: &str, nodes: Vec<NodeId>) {
        if let Some(service) = self.services.get_mut(service) {
            service.homes = Some(nodes);
        }
    }
}
