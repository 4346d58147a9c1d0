//! The scheduler: chooses the node for a task, and keeps track of each node's free resources.
//!
//! A *plan* is one round of scheduling. Its placements are not in the cluster's state yet, so
//! `FreeCapacity` remembers them.

mod constraints;
mod filters;
mod ranking;
mod volumes;

use super::{
    failed_starts::FailedStarts,
    fixed_ports::{FixedPorts, fixed_ports},
    measured_room::MeasuredFreeMemory,
};
use crate::logic::{
    levels,
    plan::{PlanInput, cluster::conditions::Conditions, volumes::host_paths::HostPaths},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    cluster::{condition::NodeCondition, node::NodeRecord},
    services::{
        service::{PortSpec, ServiceSpec},
        service_record::Rollout,
        task::{TaskNumber, TaskRecord, TaskState},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// The free resources of the nodes. They shrink as tasks are placed within one plan.
#[derive(Clone)]
pub struct FreeCapacity<'a> {
    state: &'a State,
    nodes: BTreeMap<NodeId, NodeCapacity<'a>>,
    /// The node of each volume, including the volumes that this plan creates.
    volume_nodes: BTreeMap<&'a str, NodeId>,
    /// The node of each folder that the replicas of this plan write to.
    folder_nodes: BTreeMap<&'a str, NodeId>,
    /// The tasks that `leave_out_task` has taken out.
    freed: BTreeSet<TaskNumber>,
    /// For a service whose network others share: the node with their volumes.
    sidecar_volume_nodes: BTreeMap<&'a str, NodeId>,
    /// The number of tasks in the cluster.
    task_count: usize,
    /// The leader's observations. If `None`, all nodes count as healthy.
    observed: Option<NodeHealth<'a>>,
    pub(in crate::logic::plan) measured_memory: MeasuredFreeMemory<'a>,
}

#[derive(Clone)]
struct NodeCapacity<'a> {
    node: &'a NodeRecord,
    /// Negative if the reservations of the node's tasks add up to more than the node has.
    memory_free: i128,
    cpus_free_milli: i128,
    /// Fixed ports in use.
    ports: FixedPorts<'a>,
    tasks: usize,
    /// The service of each ended task that is kept for a successor which is not placed yet. The
    /// successor takes that task's place within the limits on tasks.
    kept_places: Vec<&'a str>,
    /// The volumes that tasks on this node still use, as pairs of service name and volume name.
    volumes: Vec<(&'a str, &'a str)>,
    /// True if tasks still run on the node whose service an earlier release has removed. The state
    /// no longer contains their spec, so it is not known which resources they use.
    has_tasks_of_unknown_spec: bool,
    /// Size of the orders that the node gets for its tasks, in bytes.
    task_specs_bytes: usize,
    /// Number of wanted tasks that have not failed, by service and version.
    replica_counts: BTreeMap<(&'a str, u64), usize>,
}

/// What the leader knows about nodes beyond the state.
#[derive(Clone, Copy, Debug)]
struct NodeHealth<'a> {
    conditions: &'a Conditions,
    failed_starts: &'a FailedStarts,
    host_paths: &'a HostPaths,
    now: u64,
}

impl<'a> FreeCapacity<'a> {
    /// Computes the free resources of each node that accepts tasks, from the replicated state
    /// alone.
    pub fn new(state: &'a State) -> FreeCapacity<'a> {
        let available_nodes =
            state.nodes.servers_and_devices().filter(|record| state.takes_tasks(record));
        // A volume restricts its services to one node, unless every node has its own instance of
        // it.
        let single_node_volumes = state.volumes().filter(|(name, _)| !state.is_on_each_node(name));
        let volumes = single_node_volumes.map(|(name, volume)| (name, volume.node)).collect();

        // A sidecar joins another service's network namespace. The owner of the namespace should
        // run on the node that has the sidecar's volumes.
        let owner_and_data_node = |sidecar: &'a ServiceSpec| {
            let owner = sidecar.network_owner()?;
            let volume = state.node_bound_data(sidecar).find_map(|name| state.volume(name))?;
            Some((owner, volume.node))
        };
        let sidecar_volume_nodes = state
            .services
            .values()
            .filter_map(|service| owner_and_data_node(service.spec()))
            .collect();

        // Start from empty nodes, and subtract the existing tasks.
        let mut capacity = FreeCapacity {
            state,
            sidecar_volume_nodes,
            observed: None,
            folder_nodes: BTreeMap::new(),
            freed: BTreeSet::new(),
            measured_memory: MeasuredFreeMemory::default(),
            task_count: state.tasks.len(),
            nodes: available_nodes.map(|record| (record.id, NodeCapacity::empty(record))).collect(),
            volume_nodes: volumes,
        };
        let mut spec_size_cache = BTreeMap::new();
        for task in state.tasks.values() {
            capacity.subtract_task(task, &mut spec_size_cache);
        }
        let handing_over = state.tasks.values().filter(|task| task.files_for_successor.is_some());
        let services = BTreeSet::from_iter(handing_over.map(|task| task.service.as_str()));
        for task in services.into_iter().flat_map(|service| state.predecessors(service)) {
            capacity.keep_place(task);
        }
        capacity
    }

    /// Lets the successor of `task` take its place, however many tasks there are.
    fn keep_place(&mut self, task: &'a TaskRecord) {
        if self.state.allows(levels::INHERITED_PLACES)
            && let Some(node) = self.nodes.get_mut(&task.node)
        {
            node.kept_places.push(&task.service);
        }
    }

    /// Like `new`, but also uses the leader's observations of node health, host paths and memory.
    /// Use it for tasks that are to start now.
    pub(in crate::logic::plan) fn observed(input: &PlanInput<'a>) -> FreeCapacity<'a> {
        let observations = input.observed;
        let now = input.now.mono;
        let health = NodeHealth {
            conditions: &observations.conditions,
            failed_starts: &observations.failed_starts,
            host_paths: &observations.host_paths,
            now,
        };
        let measured = MeasuredFreeMemory::new(input.state, &observations.memory);
        FreeCapacity {
            observed: Some(health),
            measured_memory: measured,
            ..FreeCapacity::new(input.state)
        }
    }

    /// Returns whether a task of the service is likely to fail on `node`: one of its ports is in
    /// use there, it recently failed to start there, or the node's system disk is full.
    pub(super) fn is_likely_to_fail_on(&self, service: &str, node: NodeId) -> bool {
        let lacks_port = self.state.ports_in_use(service, node).next().is_some();
        lacks_port
            || self.observed.is_some_and(|observed| {
                observed.failed_starts.avoids(service, node, observed.now)
                    || observed.conditions.of(node).iter().any(NodeCondition::is_system_disk_full)
            })
    }

    /// Subtracts an existing task's resources from its node. A task uses them until its node
    /// reports that it has ended, even if it was told to stop.
    ///
    /// The message that tells a node what to run has a size limit, so the encoded size of the
    /// task's spec counts too. `spec_size_cache` keeps these sizes by service and version.
    fn subtract_task(
        &mut self,
        task: &'a TaskRecord,
        spec_size_cache: &mut BTreeMap<(&'a str, u64), usize>,
    ) {
        let Some(node) = self.nodes.get_mut(&task.node) else { return };
        let service_version = (task.service.as_str(), task.version);
        node.tasks += 1;
        if task.should_run && task.last_report.state != TaskState::Failed {
            *node.replica_counts.entry(service_version).or_default() += 1;
        }

        let has_ended = task.last_report.state.ended();
        let Some(spec) = self.state.spec_of(task) else {
            node.has_tasks_of_unknown_spec |= !has_ended;
            return;
        };

        // A task of a removed service bypasses the cache, because a new service may have the same
        // name and version.
        node.task_specs_bytes += if task.removed.is_some() {
            spec.order_size_bytes()
        } else {
            *spec_size_cache.entry(service_version).or_insert_with(|| spec.order_size_bytes())
        };
        if !has_ended {
            node.reserve_resources(&task.service, spec);
        }
    }

    /// Chooses a node for one task of the service, and reserves resources there, so that later
    /// placements in this plan see them as taken. `only_node` limits the choice to that node,
    /// unless existing volumes dictate another.
    ///
    /// # Errors
    /// Why the task cannot be placed now, as one sentence for the user.
    pub fn place(
        &mut self,
        service: &'a str,
        version: u64,
        spec: &'a ServiceSpec,
        only_node: Option<NodeId>,
    ) -> Result<NodeId, String> {
        self.check_may_start_anywhere(service, spec)?;
        let node = self.choose_near_volumes(service, version, spec, only_node)?;

        // `choose_near_volumes` only returns nodes from `self.nodes`.
        if !self.nodes[&node].keeps_place_for(service) {
            self.check_task_count()?;
        }
        let chosen = self.nodes.get_mut(&node).expect("it was chosen among the slots");
        remove_each(&mut chosen.kept_places, std::iter::once(service));
        self.task_count += 1;
        chosen.tasks += 1;
        // A node gets the specs of all its tasks in one message, whose size is limited.
        chosen.task_specs_bytes += spec.order_size_bytes();
        chosen.reserve_resources(service, spec);
        // Also subtract the task's expected use from the node's measured free memory.
        self.measured_memory.take(service, spec, node);
        *chosen.replica_counts.entry((service, version)).or_default() += 1;

        // The task's volumes will now be on this node. The same goes for bind-mounted folders that
        // its replicas share for writing. Record that, so that other tasks that use this data are
        // placed here too.
        self.volume_nodes.extend(self.state.node_bound_data(spec).map(|name| (name, node)));
        self.folder_nodes.extend(spec.folders_of_replicas().map(|path| (path, node)));
        Ok(node)
    }

    /// Checks for the obstacles to a new task that do not depend on the node, such as a volume that
    /// is still being restored or moved. The error is a sentence for the user.
    fn check_may_start_anywhere(&self, service: &str, spec: &ServiceSpec) -> Result<(), String> {
        let state = self.state;
        if let Some((_, message)) = state.restore_obstacle(service, spec) {
            return Err(message);
        }
        if let Some((_, message)) = state.wait_for_volumes(spec) {
            return Err(message);
        }
        // The task may need an IP address in the cluster's network, and none may be left.
        if let Some(message) = state.lacks_address(service, spec) {
            return Err(message);
        }
        // Suppose that an update adds a shared volume at a path where another service (`donor`) has
        // kept files in its container. Those files must be moved into the volume before it is used.
        if let Some(donor) = state.service_filling_shared_volume(service, spec) {
            return Err(format!("the files of {donor} must first move into their volume"));
        }
        let has_kept_place = || self.nodes.values().any(|node| node.keeps_place_for(service));
        self.check_task_count().or_else(|error| if has_kept_place() { Ok(()) } else { Err(error) })
    }

    fn check_task_count(&self) -> Result<(), String> {
        if self.task_count >= self.state.capacity().tasks {
            return Err(format!(
                "the cluster has {} tasks already, which is its limit",
                self.task_count
            ));
        }
        Ok(())
    }

    /// Reserves resources on `node` for one task of the service, as if the service's volumes had
    /// moved there. Callers use this to test whether a node could take over a volume with all its
    /// services.
    ///
    /// # Errors
    /// Why the node is not suitable.
    pub fn reserve(
        &mut self,
        service: &'a str,
        version: u64,
        spec: &'a ServiceSpec,
        node: NodeId,
    ) -> Result<(), String> {
        // Run the scheduler's filters with this node as the only candidate.
        let candidates = Vec::from_iter(self.nodes.get(&node));
        self.choose(service, version, spec, candidates)?;

        // The node must also have the bind mounts and devices that the service requires.
        if let Some(unmet_constraint) = &self.state.constraint_excluding_node(service, spec, node) {
            return Err(self.state.describe_constraint_with_advice(unmet_constraint));
        }
        self.nodes.entry(node).and_modify(|capacity| capacity.reserve_resources(service, spec));

        // Later placements in this plan must see the service's volumes on their new node.
        for name in spec.stateful_mounts() {
            self.volume_nodes.entry(name).and_modify(|volume_node| *volume_node = node);
        }
        Ok(())
    }

    /// Frees the resources of a task as if it had ended, so that the caller can test what would fit
    /// afterwards.
    pub(crate) fn release_task(&mut self, task: &'a TaskRecord) {
        if !task.last_report.state.ended() {
            self.leave_out_task(task);
        }
    }

    /// Like `release_task`, for a task that stops so that it can be replaced. If the task passes its
    /// files on, its record stays, and only its successor can have its place.
    pub(super) fn release_replaced_task(&mut self, task: &'a TaskRecord) {
        if task.files_for_successor.is_none() {
            self.release_task(task);
        } else if self.freed.insert(task.number) {
            self.release_resources_of(task);
            self.keep_place(task);
        }
    }

    /// Takes a task out as if its record were deleted. Even a task that has ended counts toward the
    /// limits on the number and size of tasks.
    fn leave_out_task(&mut self, task: &'a TaskRecord) {
        let Some(capacity) = self.nodes.get_mut(&task.node) else { return };
        if !self.freed.insert(task.number) {
            return;
        }
        if let Some(spec) = self.state.spec_of(task) {
            capacity.tasks = capacity.tasks.saturating_sub(1);
            self.task_count = self.task_count.saturating_sub(1);
            capacity.task_specs_bytes -= spec.order_size_bytes();
        }
        self.release_resources_of(task);
    }

    /// Frees the memory, CPUs, ports and volumes of a task, unless it has ended.
    fn release_resources_of(&mut self, task: &'a TaskRecord) {
        let state: &'a State = self.state;
        if !task.last_report.state.ended()
            && let Some(capacity) = self.nodes.get_mut(&task.node)
        {
            self.measured_memory.give_back(task);
            if let Some(spec) = state.spec_of(task) {
                capacity.release_resources(&task.service, spec);
            }
        }
    }

    /// Treats as free the public ports on `node` that other services than `service` are giving up
    /// in a running update. Without this, two services that swap their ports would wait for each
    /// other for ever.
    pub(super) fn release_outgoing_ports(&mut self, node: NodeId, service: &str) {
        let state = self.state;
        let Some(capacity) = self.nodes.get_mut(&node) else { return };
        for task in state.tasks.on(node) {
            if task.service == service || task.last_report.state.ended() {
                continue;
            }
            let Some(old_spec) = state.spec_of(task) else { continue };
            let Some(other) = state.services.get(&task.service) else { continue };

            // An update that is still waiting, for a dependency for example, gives up nothing yet.
            let is_updating =
                || other.rollout == Rollout::InProgress && !state.is_update_waiting(other);
            if old_spec.has_public_port() && is_updating() {
                let new_ports = FixedPorts::new(fixed_ports(other.spec()));
                let is_dropped = |port: &&PortSpec| new_ports.conflicts_with(port).next().is_none();
                capacity.ports.remove(fixed_ports(old_spec).filter(is_dropped));
            }
        }
    }

    /// Returns the capacity for a turn of the device `node`, which has only that node. The new tasks
    /// take the places of the former ones within the limits on the number of tasks.
    pub(super) fn for_turn(&self, node: NodeId) -> FreeCapacity<'a> {
        let nodes = self.nodes.get(&node).map(|it| (node, NodeCapacity { tasks: 0, ..it.clone() }));
        FreeCapacity {
            state: self.state,
            nodes: nodes.into_iter().collect(),
            volume_nodes: self.volume_nodes.clone(),
            folder_nodes: self.folder_nodes.clone(),
            freed: self.freed.clone(),
            sidecar_volume_nodes: self.sidecar_volume_nodes.clone(),
            task_count: 0,
            observed: self.observed,
            measured_memory: self.measured_memory.clone(),
        }
    }

    /// Places no more tasks on this node.
    pub(in crate::logic::plan) fn exclude_node(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// The capacity that will be free once all stopping tasks have ended, and the successors of
    /// restarted tasks have taken over their files.
    pub(crate) fn after_stopping_tasks_exit(&self) -> FreeCapacity<'a> {
        let mut capacity = self.clone();
        let state = self.state;
        let inherited: BTreeSet<TaskNumber> =
            state.tasks.values().filter_map(|task| task.inherits_files_from).collect();
        for task in state.tasks.values().filter(|task| !task.should_run) {
            if !task.last_report.state.ended() || inherited.contains(&task.number) {
                capacity.leave_out_task(task);
            }
        }
        // By that time, the tasks of removed services will have ended, too.
        capacity.nodes.values_mut().for_each(|node| node.has_tasks_of_unknown_spec = false);
        capacity
    }

    /// Counts the volumes of `spec` that do not exist yet and need a cloud disk, such as an EBS
    /// volume.
    fn count_new_disks(&self, spec: &ServiceSpec) -> usize {
        let new_volumes =
            spec.stateful_mounts().filter(|name| !self.volume_nodes.contains_key(name));
        new_volumes.filter(|name| self.state.declared_disk(name).is_some()).count()
    }
}

impl<'a> NodeCapacity<'a> {
    /// Returns the capacity of `node` without any tasks. That is the whole machine, unless the node
    /// offers the cluster only a part of it.
    fn empty(node: &'a NodeRecord) -> NodeCapacity<'a> {
        let offered = &node.offer().allocatable;
        NodeCapacity {
            node,
            memory_free: offered.memory.unwrap_or(node.memory).into(),
            cpus_free_milli: offered.cpus_milli.map_or(i128::from(node.cpus) * 1000, i128::from),
            ports: FixedPorts::default(),
            tasks: 0,
            kept_places: Vec::new(),
            volumes: Vec::new(),
            has_tasks_of_unknown_spec: false,
            task_specs_bytes: 0,
            replica_counts: BTreeMap::new(),
        }
    }

    /// Returns the name of each service that has replicas on this node, once for each version.
    fn services(&self) -> impl Iterator<Item = &'a str> {
        self.replica_counts.keys().map(|(name, _version)| *name)
    }

    /// Returns whether this node has a replica of a service that `spec` asks to be kept apart from.
    fn runs_service_avoided_by(&self, spec: &ServiceSpec) -> bool {
        self.services().any(|name| spec.avoid.iter().any(|avoided| avoided == name))
    }

    fn keeps_place_for(&self, service: &str) -> bool {
        self.kept_places.contains(&service)
    }

    fn replicas_of(&self, service: &str, version: u64) -> usize {
        self.replica_counts.get(&(service, version)).copied().unwrap_or(0)
    }

    /// Returns whether `port` is in use on this node. The `borrowable` ports count as free.
    fn is_port_taken(&self, port: &PortSpec, borrowable: Option<&FixedPorts>) -> bool {
        self.has_port_conflict(port, borrowable, |_| true)
    }

    /// Returns whether `port` collides with a port that is in use on this node and is not
    /// `borrowable`. Only the ports that `is_relevant` accepts are considered.
    fn has_port_conflict(
        &self,
        port: &PortSpec,
        borrowable: Option<&FixedPorts>,
        is_relevant: impl Fn(&PortSpec) -> bool,
    ) -> bool {
        let count_conflicts = |ports: &FixedPorts| {
            ports.conflicts_with(port).filter(|other| is_relevant(other)).count()
        };
        count_conflicts(&self.ports) > borrowable.map_or(0, count_conflicts)
    }

    /// Whether the node has a loopback address. Nodes with such addresses are on one machine.
    fn shares_machine(&self) -> bool {
        self.node
            .address
            .parse()
            .is_ok_and(|address: core::net::SocketAddr| address.ip().is_loopback())
    }

    fn reserve_resources(&mut self, service: &'a str, spec: &'a ServiceSpec) {
        self.volumes.extend(exclusive_data(spec).map(|name| (service, name)));
        self.memory_free -= i128::from(spec.reserved().memory.unwrap_or(0));
        self.cpus_free_milli -= i128::from(spec.reserved().cpus_milli.unwrap_or(0));
        self.ports.add(fixed_ports(spec));
    }

    /// The reverse of `reserve_resources`.
    fn release_resources(&mut self, service: &'a str, spec: &'a ServiceSpec) {
        remove_each(&mut self.volumes, exclusive_data(spec).map(|name| (service, name)));
        self.memory_free += i128::from(spec.reserved().memory.unwrap_or(0));
        self.cpus_free_milli += i128::from(spec.reserved().cpus_milli.unwrap_or(0));
        self.ports.remove(fixed_ports(spec));
    }
}

/// Returns the volumes and folders that a task of `spec` must not use beside its predecessor.
fn exclusive_data(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    spec.stateful_mounts().chain(spec.exclusive_folders())
}

/// For each item of `to_remove`, removes one equal item from `all`.
fn remove_each<T: PartialEq>(all: &mut Vec<T>, to_remove: impl Iterator<Item = T>) {
    for item in to_remove {
        if let Some(index) = all.iter().position(|entry| *entry == item) {
            all.swap_remove(index);
        }
    }
}
