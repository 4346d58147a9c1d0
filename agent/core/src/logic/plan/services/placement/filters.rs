//! The scheduler's filters. Each removes the candidate nodes that cannot run a task for one reason.
//! The filter that removes the last node gives the error message for the user.

use super::{FreeCapacity, NodeCapacity, exclusive_data};
use crate::logic::{
    plan::services::fixed_ports::{FixedPorts, fixed_ports},
    state::has_labels,
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::TASKS_PER_NODE_MAX,
        per_node,
        units::{cores, size},
    },
    services::service::{PortSpec, Reservation, ServiceSpec, service_of_one_off},
    volumes::mirror_support::check_support,
};
use std::collections::BTreeMap;

impl<'a> FreeCapacity<'a> {
    /// Chooses the best of `candidates` for one task of the service, without reserving anything.
    /// First removes the nodes that cannot run the task, and then ranks the rest.
    ///
    /// # Errors
    /// The reason of the filter that removed the last candidate, as a sentence for the user.
    pub(super) fn choose(
        &self,
        service: &str,
        version: u64,
        spec: &ServiceSpec,
        mut candidates: Vec<&NodeCapacity>,
    ) -> Result<NodeId, String> {
        if candidates.is_empty() {
            return Err("no node is available to run tasks".into());
        }
        self.filter_by_volumes(service, spec, &mut candidates)?;
        self.filter_by_labels_and_trust(service, spec, &mut candidates)?;
        self.filter_by_docker_socket(spec, &mut candidates)?;
        self.filter_by_architecture(spec, &mut candidates)?;
        self.filter_by_health(&mut candidates)?;
        self.filter_by_node_limits(service, spec, &mut candidates)?;
        let lacking_disk = self.lacking_disk(spec, &candidates);
        self.filter_by_disk_quota(&lacking_disk, &mut candidates)?;
        filter_by_reservations(spec, &mut candidates)?;
        self.filter_by_ports(service, spec, &mut candidates)?;
        self.prefer_mirror_support(spec, &mut candidates)?;
        Ok(self.best_node(service, version, spec, &lacking_disk, candidates))
    }

    /// Removes the `candidates` on which the service cannot get its volumes now. Fails if none is
    /// left, or if the cluster would exceed its limit of volumes.
    fn filter_by_volumes(
        &self,
        service: &str,
        spec: &ServiceSpec,
        candidates: &mut Vec<&NodeCapacity>,
    ) -> Result<(), String> {
        let is_new =
            |name: &&str| !per_node::is_pattern(name) && !self.volume_nodes.contains_key(name);
        let new_volumes = spec.stateful_mounts().filter(is_new).count();
        if self.volume_nodes.len() + new_volumes > self.state.capacity().volumes {
            return Err(self.state.too_many_volumes());
        }
        candidates.retain(|it| !self.has_conflicting_volume_user(it, service, spec));
        if candidates.is_empty() {
            return Err("another task that uses its volume has not stopped yet".into());
        }

        // The node must have its own volumes ready, and be able to attach the cloud disks of new
        // ones.
        let new_disks = self.count_new_disks(spec);
        let obstacle = |node: NodeId| match new_disks {
            0 => self.state.per_node_obstacle(service, spec, node),
            _ => self.state.check_takes_disks(node, new_disks).err(),
        };
        let mut last_error = String::new();
        candidates.retain(|it| match obstacle(it.node.id) {
            None => true,
            Some(error) => {
                last_error = error;
                false
            }
        });
        if candidates.is_empty() { Err(last_error) } else { Ok(()) }
    }

    /// Returns whether a task on `node` still uses a volume that a new task of `service` needs, so
    /// that the new task must wait. For example, a database's new task must not open the volume
    /// while its old task is still shutting down.
    fn has_conflicting_volume_user(
        &self,
        node: &NodeCapacity,
        service: &str,
        spec: &ServiceSpec,
    ) -> bool {
        // Two tasks of one service may use a volume at once in only two cases: the user has
        // explicitly chosen updates that start the new task beside the old one (`shares_data`), or
        // it is a Compose service with several replicas, which share their volumes as in Docker.
        let needs_exclusive_use =
            spec.update.shares_data.is_none() && !spec.shares_volumes_among_tasks();
        for &(user, volume) in &node.volumes {
            let is_declared_in = |spec: &ServiceSpec| {
                if self.state.has_exclusive_folders(spec) {
                    exclusive_data(spec).any(|name| name == volume)
                } else {
                    spec.stateful_mounts().any(|name| name == volume)
                }
            };
            if is_declared_in(spec) {
                let is_conflict = if user == service {
                    needs_exclusive_use
                } else {
                    // Services may share a volume. But if the other one no longer declares it, the
                    // volume is being handed over, and its old task must stop first.
                    !self.state.services.get(user).is_some_and(|other| is_declared_in(other.spec()))
                };
                if is_conflict {
                    return true;
                }
            }

            // Also wait if the task uses a volume whose content has yet to be copied (merged) into
            // one of this service's volumes.
            if self.state.merges_into(spec).any(|merge| merge.from == volume) {
                return true;
            }
        }
        false
    }

    /// Removes the `candidates` that lack the service's labels, or must not see its credentials or
    /// data. The latter concerns devices, and volunteers, which are less trusted machines that are
    /// lent to the cluster. Fails if no candidate is left.
    fn filter_by_labels_and_trust(
        &self,
        service: &str,
        spec: &ServiceSpec,
        candidates: &mut Vec<&NodeCapacity>,
    ) -> Result<(), String> {
        candidates.retain(|it| has_labels(it.node, spec));
        if candidates.is_empty() {
            let labels: Vec<String> =
                spec.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
            return Err(format!("no node has the labels {}", labels.join(", ")));
        }
        candidates.retain(|it| self.state.admits(it.node, service, spec));
        if candidates.is_empty() {
            return Err(self.state.why_no_node_is_admitted(service, spec));
        }
        // A service with `deploy` deploys a project from Git. It gets a certificate that lets it
        // change that project, which a volunteer must never see.
        candidates.retain(|it| spec.deploy.is_none() || !it.node.is_volunteer());
        if candidates.is_empty() {
            return Err(
                "it gets a deploy certificate, and all suitable nodes are volunteers".into()
            );
        }
        candidates.retain(|it| self.state.trusts(it.node, spec));
        if candidates.is_empty() {
            return Err("it has secrets or volumes, and all suitable nodes are volunteers: \
                        `place: { volunteers: true }` allows them"
                .into());
        }
        Ok(())
    }

    /// If the service mounts Docker's socket, removes the `candidates` that cannot serve it. Fails
    /// if none is left.
    fn filter_by_docker_socket(
        &self,
        spec: &ServiceSpec,
        candidates: &mut Vec<&NodeCapacity>,
    ) -> Result<(), String> {
        // `is_eligible` also tests labels and trust, which an earlier filter has checked already.
        candidates.retain(|it| self.state.is_eligible(it.node, spec));
        if candidates.is_empty() {
            return Err("it mounts Docker's socket, and no suitable node has `docker` in its \
                        disco.toml"
                .into());
        }
        Ok(())
    }

    /// Removes the `candidates` whose CPU architecture the service's image does not support. Fails
    /// if none is left.
    fn filter_by_architecture(
        &self,
        spec: &ServiceSpec,
        candidates: &mut Vec<&NodeCapacity>,
    ) -> Result<(), String> {
        // `suits` also tests the labels, but an earlier filter has checked those. So only the
        // architecture can remove a node here.
        candidates.retain(|it| self.state.suits(it.node, spec));
        if candidates.is_empty() {
            let images = spec.container.iter().map(|container| &container.image);
            let architectures =
                images.filter_map(|image| self.state.architectures_of(image)).flatten();
            let offered = architectures.map(String::as_str).collect::<Vec<_>>().join(" or ");
            return Err(format!(
                "its image is for {offered}, and no suitable node has that CPU architecture"
            ));
        }
        Ok(())
    }

    /// Removes the `candidates` that are known to be unable to start any task. Fails if none is
    /// left.
    fn filter_by_health(&self, candidates: &mut Vec<&NodeCapacity>) -> Result<(), String> {
        let Some(observed) = self.observed else { return Ok(()) };
        let name = &candidates[0].node.name;
        candidates.retain(|it| !observed.conditions.is_broken(it.node.id));
        if candidates.is_empty() {
            return Err(format!("node {name} cannot start tasks"));
        }
        Ok(())
    }

    /// Removes the `candidates` that have reached a per-node limit: the number of tasks, the total
    /// encoded size of their specs, or the disk quota. Fails if none is left.
    ///
    /// A restarted task counts until its successor has started. So the successor may exceed the
    /// first limit, and use twice the second.
    fn filter_by_node_limits(
        &self,
        service: &str,
        spec: &ServiceSpec,
        candidates: &mut Vec<&NodeCapacity>,
    ) -> Result<(), String> {
        candidates.retain(|it| it.tasks < TASKS_PER_NODE_MAX || it.keeps_place_for(service));
        if candidates.is_empty() {
            return Err(format!("each node has {TASKS_PER_NODE_MAX} tasks already"));
        }
        // A node gets the specs of all its tasks in one message (its "orders") of limited size.
        let spec_bytes = spec.order_size_bytes();
        let specs_bytes_max = self.state.capacity().orders_bytes;
        candidates.retain(|it| {
            let generations = if it.keeps_place_for(service) { 2 } else { 1 };
            it.task_specs_bytes + spec_bytes <= generations * specs_bytes_max
        });
        if candidates.is_empty() {
            return Err(format!(
                "on each node, the commands and environments of all tasks would together exceed {}",
                size(specs_bytes_max as u64)
            ));
        }
        // A node's "offer" says how much of its machine Disco may use, and whether that is used up.
        candidates.retain(|it| !it.node.offer().problem.is_full);
        if candidates.is_empty() {
            return Err("each suitable node has used up its share of the disk".into());
        }
        Ok(())
    }

    /// Returns how many bytes of disk space each of `candidates` lacks for the volumes that `spec`
    /// would add to it. All volumes count with their declared sizes. Nodes that lack nothing, would
    /// get no new volume, or report no disk size are omitted.
    fn lacking_disk(
        &self,
        spec: &ServiceSpec,
        candidates: &[&NodeCapacity],
    ) -> BTreeMap<NodeId, u64> {
        let state = self.state;
        let needed = spec.stateful_mounts().filter(|name| !per_node::is_pattern(name));
        let needed_sizes: BTreeMap<&str, u64> =
            needed.filter_map(|name| Some((name, state.size_of(name)?))).collect();
        let mut lacking = BTreeMap::new();
        if needed_sizes.is_empty() {
            return lacking;
        }
        let mut volume_bytes_by_node: BTreeMap<NodeId, u64> = BTreeMap::new();
        for (name, node) in &self.volume_nodes {
            *volume_bytes_by_node.entry(*node).or_default() += state.size_of(name).unwrap_or(0);
        }

        for NodeCapacity { node, .. } in candidates {
            let Some(disk_bytes) = node.offer().allocatable.disk else { continue };
            let new_on_node = needed_sizes
                .iter()
                .filter(|(name, _)| self.volume_nodes.get(*name) != Some(&node.id));
            let added_bytes: u64 = new_on_node.map(|(_, bytes)| bytes).sum();
            // A mirror, which is a live replica of another node's volume, takes space too.
            let mirror_bytes: u64 =
                state.mirrors_on(node.id).filter_map(|name| state.size_of(name)).sum();
            let volume_bytes = volume_bytes_by_node.get(&node.id).unwrap_or(&0);
            let total_bytes = added_bytes + mirror_bytes + volume_bytes;
            if added_bytes > 0 && total_bytes > disk_bytes {
                lacking.insert(node.id, total_bytes - disk_bytes);
            }
        }
        lacking
    }

    /// Removes the `candidates` whose disk quota is too small for the service's volumes, and fails
    /// if none is left. `lacking_bytes` lists the nodes that have too little space.
    ///
    /// A volume takes only the space that its data needs, so a disk without a quota may be
    /// overcommitted.
    fn filter_by_disk_quota(
        &self,
        lacking_bytes: &BTreeMap<NodeId, u64>,
        candidates: &mut Vec<&NodeCapacity>,
    ) -> Result<(), String> {
        candidates.retain(|it| {
            let has_quota = it.node.offer().configured.disk.is_some();
            !has_quota || !lacking_bytes.contains_key(&it.node.id)
        });
        if candidates.is_empty()
            && let Some((closest_node, bytes)) =
                lacking_bytes.iter().min_by_key(|(_, bytes)| **bytes)
        {
            let name = &self.nodes[closest_node].node.name;
            return Err(format!(
                "no node's `disk` share has enough space for the `size` of its volumes ({name} \
                 lacks {})",
                size(*bytes)
            ));
        }
        Ok(())
    }

    /// Removes the `candidates` on which a host port that the service needs is taken. Only ports
    /// with a declared number (`fixed_ports`) can conflict. Fails if no candidate is left.
    fn filter_by_ports(
        &self,
        service: &str,
        spec: &ServiceSpec,
        candidates: &mut Vec<&NodeCapacity>,
    ) -> Result<(), String> {
        // A one-off task (`disco run`) of a stopped service may borrow that service's ports.
        let mut borrowable: BTreeMap<NodeId, FixedPorts> = BTreeMap::new();
        if spec.has_public_port() {
            for &node in self.nodes.keys() {
                borrowable.insert(node, self.borrowable_ports(service, node));
            }
        }

        for port in fixed_ports(spec) {
            candidates.retain(|it| !it.is_port_taken(port, borrowable.get(&it.node.id)));
            // In a local cluster, several nodes share one machine, and each binds ports to its own
            // loopback address. But a port for which the user has given an address can be open only
            // once on that machine. If it is taken there, remove all the machine's nodes.
            if self.is_taken_on_shared_machine(port, &borrowable) {
                candidates.retain(|it| !it.shares_machine());
            }
            if candidates.is_empty() {
                return Err(format!(
                    "port {} is in use on each suitable node",
                    port.public.unwrap_or(port.port)
                ));
            }
        }
        Ok(())
    }

    /// Returns whether `port` is taken for all the nodes of a local cluster, which share a machine.
    /// The `borrowable` ports of each node count as free.
    ///
    /// Each such node normally binds ports to its own loopback address. But a port for which the
    /// user has given an address (`port.at`) can be open only once on the machine.
    fn is_taken_on_shared_machine(
        &self,
        port: &PortSpec,
        borrowable: &BTreeMap<NodeId, FixedPorts>,
    ) -> bool {
        if port.at.is_none() {
            return false;
        }
        let mut local_nodes = self.nodes.values().filter(|it| it.shares_machine());
        local_nodes.any(|it| {
            it.has_port_conflict(port, borrowable.get(&it.node.id), |used| used.at.is_some())
        })
    }

    /// Returns the ports that a `disco run` task may borrow: the ports that its service holds on
    /// this node while the service is stopped.
    fn borrowable_ports<'s>(&'s self, run: &'s str, node: NodeId) -> FixedPorts<'s> {
        let state = self.state;
        let stopped = service_of_one_off(run).filter(|service| state.has_stopped(service));
        let tasks = stopped.into_iter().flat_map(|service| state.tasks_of(service));
        let held = tasks.filter(|task| task.node == node && !task.last_report.state.ended());
        FixedPorts::new(held.filter_map(|task| state.spec_of(task)).flat_map(fixed_ports))
    }

    /// If the service creates a volume that is to be mirrored to a second node, keeps only the
    /// `candidates` that support mirroring. If none does, keeps them all.
    ///
    /// # Errors
    /// No candidate is known to support mirroring, but one has yet to report. The task waits for
    /// that report.
    fn prefer_mirror_support(
        &self,
        spec: &ServiceSpec,
        candidates: &mut Vec<&NodeCapacity>,
    ) -> Result<(), String> {
        let mut new_volumes =
            spec.stateful_mounts().filter(|name| !self.volume_nodes.contains_key(name));
        if !new_volumes.any(|name| self.state.declared_mirror(name).is_some()) {
            return Ok(());
        }
        let supports_mirrors = |it: &&NodeCapacity| check_support(it.node).is_ok();
        if candidates.iter().any(supports_mirrors) {
            candidates.retain(supports_mirrors);
            return Ok(());
        }
        match candidates.iter().find(|it| it.node.offer().mirrors.is_none() && !it.node.is_device())
        {
            // The check fails for a node that has not reported, and gives the message.
            Some(unreported) => check_support(unreported.node),
            None => Ok(()),
        }
    }
}

/// Removes the `candidates` that have too little unreserved memory or CPU for the reservations of
/// `spec`. Fails if none is left.
fn filter_by_reservations(
    spec: &ServiceSpec,
    candidates: &mut Vec<&NodeCapacity>,
) -> Result<(), String> {
    let reserved = spec.reserved();

    // A node may still run tasks of a removed service whose spec is gone. Nobody knows which
    // memory, CPUs or ports they hold. Avoid that node if the new task could conflict with them.
    let reserves_resources = reserved != Reservation::default();
    let needs_exclusive_resource = !spec.may_overlap();
    if reserves_resources || needs_exclusive_resource {
        candidates.retain(|it| !it.has_tasks_of_unknown_spec);
        if candidates.is_empty() {
            return Err(
                "tasks of a removed service are still stopping on all suitable nodes".into()
            );
        }
    }
    if let Some(memory) = reserved.memory {
        if let Some(best) = candidates.iter().max_by_key(|it| it.memory_free)
            && best.memory_free < memory.into()
        {
            return Err(format!(
                "no node has {} of unreserved memory (most is {}, on {})",
                size(memory),
                size(positive(best.memory_free)),
                best.node.name
            ));
        }
        candidates.retain(|it| it.memory_free >= memory.into());
    }
    if let Some(cpus) = reserved.cpus_milli {
        if let Some(best) = candidates.iter().max_by_key(|it| it.cpus_free_milli)
            && best.cpus_free_milli < cpus.into()
        {
            return Err(format!(
                "no node has {} cpus free (most is {}, on {})",
                cores(u64::from(cpus)),
                cores(positive(best.cpus_free_milli)),
                best.node.name
            ));
        }
        candidates.retain(|it| it.cpus_free_milli >= cpus.into());
    }
    Ok(())
}

fn positive(free: i128) -> u64 {
    free.try_into().unwrap_or(0)
}
