//! The scheduler's first step in choosing a node for a task: finds the node that has the task's
//! volumes, or the service whose network namespace the task joins.

use super::{FreeCapacity, NodeCapacity};
use disco_model::{
    base::{ids::NodeId, shell},
    projects::project::ProjectName,
    services::service::ServiceSpec,
};
use std::collections::BTreeSet;

impl<'a> FreeCapacity<'a> {
    /// Chooses the node for one task, considering first where volumes are. `only_node` limits the
    /// choice to that node, unless volumes dictate another. The error says why no node is suitable.
    pub(super) fn choose_near_volumes(
        &self,
        service: &str,
        version: u64,
        spec: &ServiceSpec,
        only_node: Option<NodeId>,
    ) -> Result<NodeId, String> {
        let choose = |only_node| {
            let candidates = self.candidates(spec, only_node)?;
            self.choose_within_constraints(service, version, spec, candidates)
        };

        // The service's own volumes dictate the node.
        if let Some(node) = self.node_of_volumes(spec)? {
            return choose(Some(node)).map_err(|reason| {
                format!("{reason}; {}", self.describe_volume_location(spec, node))
            });
        }

        // So do the volumes of sidecars, which join this service's network namespace.
        let only_node = self.node_of_sidecar_volumes(service, version, spec).or(only_node);

        // New volumes should be created next to the volumes that they are used together with.
        if only_node.is_none()
            && let Some(related_node) = self.node_of_related_volumes(spec)
            && let Ok(node) = choose(Some(related_node))
        {
            return Ok(node);
        }
        choose(only_node)
    }

    /// Returns the node on which a service must run because its volumes are there, or `None` if no
    /// volume restricts it. If another volume's files have yet to be copied into one of the
    /// service's volumes (a merge), that other volume must be on the same node.
    ///
    /// # Errors
    /// The volumes are on different nodes, or their node does not accept tasks.
    pub(crate) fn node_of_volumes(&self, spec: &ServiceSpec) -> Result<Option<NodeId>, String> {
        let merged = self.state.merges_into(spec).map(|merge| merge.from.as_str());
        let mut located = spec
            .stateful_mounts()
            .chain(merged)
            .filter_map(|name| Some((name, *self.volume_nodes.get(name)?)));
        let Some((first, node)) = located.next() else { return Ok(None) };
        if let Some((second, other_node)) = located.find(|(_, other_node)| *other_node != node) {
            let name = |node: NodeId| {
                self.state
                    .nodes
                    .get(&node)
                    .map_or_else(|| node.to_string(), |node| node.name.clone())
            };
            return Err(format!(
                "its volume {first} is on {}, and its volume {second} on {}",
                name(node),
                name(other_node)
            ));
        }
        if let Some(device) = self.state.volume(first).and_then(|it| it.removed_device.as_ref()) {
            return Err(format!(
                "its volume {first} was on the removed device {device}: run `disco node restore \
                 {} --to NODE`, or `disco volume rm {}` to begin empty",
                shell::word(device),
                shell::word(&first)
            ));
        }
        if !self.nodes.contains_key(&node) {
            return Err(format!(
                "its volume {first} is on {}",
                self.state.describe_unavailable_node(node)
            ));
        }
        Ok(Some(node))
    }

    /// Returns the node of an existing volume that is connected to this spec's volumes through
    /// services that share volumes, or `None` if there is none.
    ///
    /// New volumes should be created there. If services `a` and `b` share one volume, and `b` and
    /// `c` share another, then `b` can run only if both volumes are on the same node.
    fn node_of_related_volumes(&self, spec: &ServiceSpec) -> Option<NodeId> {
        // Search the graph of volumes, starting from those that would pin this service to a node.
        let mut pending: Vec<&str> = self.state.node_bound_data(spec).collect();
        let mut visited: BTreeSet<&str> = pending.iter().copied().collect();
        while let Some(name) = pending.pop() {
            if let Some(node) = self.volume_nodes.get(name) {
                return Some(*node);
            }
            for service in self.state.services.values() {
                let uses_volume = service.spec().stateful_mounts().any(|volume| volume == name);
                if uses_volume {
                    let other_volumes = self.state.node_bound_data(service.spec());
                    pending.extend(other_volumes.filter(|volume| visited.insert(*volume)));
                }
            }
        }
        None
    }

    /// Returns a text that names the volume that ties the service to this node.
    fn describe_volume_location(&self, spec: &ServiceSpec, node: NodeId) -> String {
        let volume = spec
            .stateful_mounts()
            .find(|name| self.volume_nodes.get(name) == Some(&node))
            .unwrap_or_default();
        format!("its volume {volume} is on {}", self.nodes[&node].node.name)
    }

    /// Returns the node on which the service's only task should run for the sake of its sidecars,
    /// which are the services that join its network namespace. That is the node with a sidecar's
    /// volumes.
    ///
    /// Returns `None` if no sidecar has volumes, or if the service cannot follow them.
    pub(in crate::logic::plan::services) fn node_of_sidecar_volumes(
        &self,
        service: &str,
        version: u64,
        spec: &ServiceSpec,
    ) -> Option<NodeId> {
        let state = self.state;
        let node = *self.sidecar_volume_nodes.get(service)?;
        let capacity = self.nodes.get(&node)?;
        let has_one_replica =
            spec.has_one_task() && state.desired_replicas(state.services.get(service)?) == 1;
        if !has_one_replica {
            return None;
        }

        // Other volumes, bind mounts or devices may keep the service from that node.
        if self.node_of_related_volumes(spec).is_some()
            || state.constraint_excluding_node(service, spec, node).is_some()
        {
            return None;
        }

        // Check the node without the service's current tasks, which can stop to free resources.
        let mut without_old_tasks = capacity.clone();
        for task in state.tasks_of(service) {
            if task.node == node
                && !task.last_report.state.ended()
                && let Some(old_spec) = state.spec_of(task)
            {
                without_old_tasks.release_resources(service, old_spec);
            }
        }
        self.choose(service, version, spec, vec![&without_old_tasks]).ok()
    }

    /// Returns the nodes to consider for a task of `spec`: all that accept tasks, or just
    /// `only_node`. A task that joins another service's network namespace can run only beside a
    /// task of that service, the namespace's owner.
    ///
    /// # Errors
    /// The owner of the network namespace runs on none of these nodes.
    fn candidates(
        &self,
        spec: &ServiceSpec,
        only_node: Option<NodeId>,
    ) -> Result<Vec<&NodeCapacity<'a>>, String> {
        // An image build is always limited to the node that it names.
        let only_node = spec.builds_on.or(only_node);
        let is_allowed = |node: NodeId| only_node.is_none() || only_node == Some(node);
        let allowed = self.nodes.values().filter(|it| is_allowed(it.node.id));
        let Some(owner) = spec.network_owner() else { return Ok(allowed.collect()) };

        // Join only the newest version of the owner that is available on the allowed nodes.
        let owner_tasks = || self.state.joinable(owner).filter(|task| is_allowed(task.node));
        let newest_version = owner_tasks().map(|task| task.version).max();
        let newest_tasks = owner_tasks().filter(|task| Some(task.version) == newest_version);
        let owner_nodes: BTreeSet<NodeId> = newest_tasks.map(|task| task.node).collect();

        let beside_owner: Vec<&NodeCapacity> =
            allowed.filter(|it| owner_nodes.contains(&it.node.id)).collect();
        if beside_owner.is_empty() {
            let owner = ProjectName::from_full_name(owner).short_name(owner);
            return Err(format!("it needs the network of {owner}, which runs on no suitable node"));
        }
        Ok(beside_owner)
    }
}
