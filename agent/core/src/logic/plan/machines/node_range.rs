//! Autoscales the cluster with `nodes: { min, max }`: adds machines while tasks do not fit, and
//! removes machines that are not needed. Each decision is a `LoadChange`.
//!
//! Scaling up only raises the desired number of nodes; `node_count.rs` then launches machines.
//! Scaling down *retires* one node: it is drained, and its machine is terminated once it is empty.

use super::{
    node_count::{existing_node_count, is_counted_manual_node},
    spare_nodes::{candidates, schedulable_machines, spare_nodes, tasks_on},
};
use crate::logic::{
    plan::{
        Decision, PlanInput,
        services::{
            placement::FreeCapacity, rollout::UnplacedReplicas, task_status::has_finished_for_good,
        },
        volumes::disks,
    },
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState, Role},
    command::Command,
    machines::{
        instance::{InstanceDesired, InstanceRecord},
        load::{LoadChange, NodeRange},
    },
    problem::Problem,
    services::{service::Replicas, service_record::ServiceRecord, task::TaskRecord},
    volumes::ties::ConstraintKind,
};

/// A scale-down is cancelled if the node's tasks have not moved after this long.
const DRAIN_MS_MAX: u64 = 600_000;
/// How long visitors may still come to a node that has left the DNS records.
const DNS_CACHED_MS: u64 = 120_000;

/// Autoscales the number of nodes within the setting `nodes: { min, max }`. Proposes at most one
/// change: a new desired number, or a step in retiring a node. `unplaced` lists the services whose
/// tasks find no node.
pub(in crate::logic::plan) fn decide(
    input: &PlanInput,
    unplaced: &UnplacedReplicas,
    decisions: &mut Vec<Decision>,
) {
    let range = active_range(input);
    let change = match input.state.retiring {
        None => range.and_then(|range| resize(input, range, unplaced)),
        Some(retiring) => match (range, input.state.nodes.get(&retiring)) {
            (Some(range), Some(node)) => finish_retiring(input, range, node, unplaced),
            // Autoscaling is off or the node is gone, so cancel the retirement.
            _ => Some(LoadChange::Keep),
        },
    };
    if let Some(change) = change {
        decisions.push(Decision::Propose(Command::Load(change)));
    }
}

/// Returns the configured range of nodes, unless autoscaling is off. It needs a cloud provider, and
/// pauses while the cluster is being destroyed, or was restored and waits for its nodes.
fn active_range(input: &PlanInput) -> Option<NodeRange> {
    let state = input.state;
    let range = state.settings.nodes?;
    (input.has_provider && !state.destroying && state.awaited_nodes() == 0).then_some(range)
}

/// Returns the change to the number of nodes that is due while no node is being retired: a new
/// desired number, or a node to retire. Returns `None` if the cluster has the right size or must
/// wait.
fn resize(input: &PlanInput, range: NodeRange, unplaced: &UnplacedReplicas) -> Option<LoadChange> {
    let state = input.state;
    let desired = state.desired_nodes;
    let existing = existing_node_count(input) as u32;

    // Bring the desired number into the range. Never lower it below the nodes that exist, because
    // those must be drained first.
    let upper_bound = range.max.max(existing);
    if desired < range.min || desired > upper_bound {
        let target = desired.clamp(range.min, upper_bound);
        return set_desired(state, target, "the number of nodes was outside the range of `nodes`");
    }
    // Wait while a machine is starting or awaits replacement, because it will add capacity.
    if state.machines().any(|machine| will_add_capacity(input, machine)) {
        return None;
    }
    if is_above_max(state, range, existing) {
        return node_to_retire_above_max(input, range).map(LoadChange::Retire);
    }
    if let Some((service, new_machines)) = machine_shortage(state, unplaced) {
        return scale_up(state, range, existing, new_machines, service);
    }

    // An earlier scale-up is unfinished, but all tasks fit now. If launches work, let it finish. If
    // they fail, lower the desired number, so that the cluster stops trying.
    if desired > existing {
        if can_launch_machines(input) {
            return None;
        }
        return set_desired(
            state,
            existing.max(range.min),
            "no task needs another machine any more",
        );
    }
    if !may_scale_down(input) {
        return None;
    }
    first_spare_node(input, range).map(LoadChange::Retire)
}

/// Returns false if the provider has refused the last launch, or if one of the cluster's own
/// limits, such as that on launches per hour, forbids another.
fn can_launch_machines(input: &PlanInput) -> bool {
    input.observed.refusal().is_none()
        && input.state.launch_obstacle(input.launches_counted_at()).is_none()
}

/// Returns the change that sets the desired number of nodes to `target`, unless it has that value.
fn set_desired(state: &State, target: u32, reason: &str) -> Option<LoadChange> {
    let from = state.desired_nodes;
    (target != from).then(|| LoadChange::Nodes { from, to: target, reason: reason.into() })
}

/// Returns the change that adds `new_machines` to the `existing` nodes, as far as `range` allows.
/// `service` is named as the reason.
fn scale_up(
    state: &State,
    range: NodeRange,
    existing: u32,
    new_machines: u32,
    service: &str,
) -> Option<LoadChange> {
    // A machine that is being terminated still costs money, so it counts towards `max`. `instances`
    // includes such machines, whereas `machines()` leaves them out.
    let billed = state.instances.values().filter(|machine| !machine.ended()).count();
    let terminating = billed - state.machines().count();
    let target = (existing + new_machines).min(range.max.saturating_sub(terminating as u32));
    if target <= state.desired_nodes.max(existing) {
        return None;
    }
    set_desired(state, target, &format!("tasks of {service} do not fit on the existing nodes"))
}

/// Returns whether even the recent peak of demand needed fewer machines than the cluster has. The
/// estimate must have been updated just now, and no live node may be leaving the cluster.
fn may_scale_down(input: &PlanInput) -> bool {
    let state = input.state;
    let needed = &input.observed.machines_needed;
    let Some(last_estimate) = needed.last_estimate else { return false };
    let is_any_leaving = state.servers().any(|node| state.is_leaving(node) && input.is_alive(node));
    last_estimate.at == input.now.mono
        && !is_any_leaving
        && needed.peak.highest() < last_estimate.schedulable_machines
}

/// Returns a node that autoscaling may remove, and whose tasks would all fit on other nodes.
fn first_spare_node(input: &PlanInput, range: NodeRange) -> Option<NodeId> {
    spare_nodes(input.state, |node| may_end(input, range, node)).first().copied()
}

/// Chooses a node to remove from a cluster that exceeds `max`. Prefers one whose tasks fit
/// elsewhere.
fn node_to_retire_above_max(input: &PlanInput, range: NodeRange) -> Option<NodeId> {
    if let Some(spare) = first_spare_node(input, range) {
        return Some(spare);
    }
    let node = candidates(input.state).into_iter().find(|node| may_end(input, range, node))?;
    Some(node.id)
}

/// Decides what happens to `node`, which autoscaling is draining in order to terminate its machine.
/// Returns `Keep` to cancel that, `End` to terminate it and set the new number of nodes, or `None`
/// to wait.
fn finish_retiring(
    input: &PlanInput,
    range: NodeRange,
    node: &NodeRecord,
    unplaced: &UnplacedReplicas,
) -> Option<LoadChange> {
    let state = input.state;
    let existing = existing_node_count(input) as u32;
    let draining_ms = input.in_state_ms(node);
    let is_empty = tasks_on(state, node.id).next().is_none();
    let lacks_capacity = machine_shortage(state, unplaced).is_some();
    let tasks_cannot_move = lacks_capacity || (!is_empty && draining_ms > DRAIN_MS_MAX);

    // Cancel if the cluster needs the node after all. A cluster with more than `max` nodes must
    // shrink even if the node's tasks cannot move.
    let is_needed_for_tasks = tasks_cannot_move && !is_above_max(state, range, existing);
    let holds_data = || state.data_preventing_scale_down(node.id).is_some();
    if state.desired_nodes > existing || holds_data() || is_needed_for_tasks {
        return Some(LoadChange::Keep);
    }
    // Cancel if something else has taken over: the node is no longer draining, or is already being
    // removed for another reason, such as a user's command.
    if node.state != NodeState::Draining || state.is_leaving(node) {
        return Some(LoadChange::Keep);
    }

    // Cancel if the machine may no longer be terminated, for example because too few nodes would
    // remain.
    if !may_end(input, range, node) {
        return Some(LoadChange::Keep);
    }

    // Wait for the node's tasks to leave, unless they cannot.
    let is_drain_over = is_empty || tasks_cannot_move;
    // If the cluster manages DNS, wait until cached records no longer lead clients to the node.
    let may_be_in_dns_caches = state.sets_dns() && draining_ms <= DNS_CACHED_MS;
    if !is_drain_over || may_be_in_dns_caches {
        return None;
    }
    Some(LoadChange::End(existing - 1))
}

/// Returns whether the cluster must shrink because `max` was lowered. The desired number must
/// exceed `max` too, so that a node added by hand does not cause a needed machine to be ended.
fn is_above_max(state: &State, range: NodeRange, present: u32) -> bool {
    present.min(state.desired_nodes) > range.max
}

/// Whether the machine is about to add capacity: it is starting, or will be repaired or replaced.
fn will_add_capacity(input: &PlanInput, machine: &InstanceRecord) -> bool {
    let is_replaced = |node: &NodeRecord| {
        input.state.settings.replace_after_ms.is_some() && !input.state.holds_data(node.id)
    };
    let comes = |node: &NodeRecord| {
        node.state == NodeState::Joining || (node.state == NodeState::Lost && is_replaced(node))
    };
    machine.desired == InstanceDesired::Running
        && machine.node.and_then(|node| input.state.nodes.get(&node)).is_none_or(comes)
}

/// Returns whether autoscaling may terminate the machine of `node`.
fn may_end(input: &PlanInput, range: NodeRange, node: &NodeRecord) -> bool {
    let state = input.state;
    let stays = |other: &&NodeRecord| {
        other.id != node.id && input.is_alive(other) && !state.is_leaving(other)
    };
    let remaining = || state.servers().filter(stays);
    let remaining_count = remaining().count();
    let is_leader = node.id == input.me;
    if is_leader || remaining_count < range.min as usize {
        return false;
    }

    // Enough nodes that may be managers (Raft voters) must remain, or a new machine would be
    // launched at once. A machine that the cluster launched may always be one. A node that a user
    // started by hand may be one only if it joined with a manager's token.
    let may_be_manager = |other: &&NodeRecord| {
        let was_started_by_hand = is_counted_manual_node(input, other);
        if was_started_by_hand { other.admitted_role == Role::Manager } else { true }
    };
    let managers_needed = remaining_count.min(state.settings.managers as usize);
    if remaining().filter(may_be_manager).count() < managers_needed {
        return false;
    }

    // A cloud disk can only be attached within its zone, so one machine must stay there.
    let Some(machine) = state.instance_of(node.id) else { return false };
    // Autoscaling ends one machine at a time, so no other has been chosen to end along with this
    // one.
    let also_ending = &[];
    !disks::is_last_in_zone(state, machine, also_ending)
}

/// Works out whether more machines would help the services in `unplaced`, by simulating the
/// placement of their waiting tasks. Returns the first service that needs a new machine, and how
/// many new machines all of them need. Returns `None` if no new machine would help.
fn machine_shortage<'a>(state: &'a State, unplaced: &UnplacedReplicas) -> Option<(&'a str, u32)> {
    let services = unplaced.keys().filter_map(|name| state.services.get(name));
    let task_counts = services.map(|service| (service, tasks_needing_new_machine(state, service)));
    let waiting: Vec<_> = task_counts.filter(|(_, tasks)| *tasks > 0).collect();
    if waiting.is_empty() {
        return None;
    }

    // Assume that a new machine would be like the newest existing one.
    let template_node = schedulable_machines(state).max_by_key(|node| node.joined_ms)?.id;
    let mut cluster = FreeCapacity::new(state).after_stopping_tasks_exit();
    let empty_machine = capacity_of_new_machine(state, &cluster, template_node);

    // Place the waiting tasks, and add a machine whenever a task fits nowhere. A new machine has no
    // node id yet, so each is simulated in its own `FreeCapacity`, under the template's id.
    let mut new_machines = Vec::<FreeCapacity>::new();
    let mut first_service = None;
    for (service, tasks) in waiting {
        let name = service.name.as_str();
        let try_place = |capacity: &mut FreeCapacity<'a>, only_node: Option<NodeId>| {
            capacity.place(name, service.version, service.spec(), only_node).is_ok()
        };
        for _ in 0..tasks {
            let fits = try_place(&mut cluster, None)
                || new_machines.iter_mut().any(|machine| try_place(machine, Some(template_node)));
            if fits {
                continue;
            }
            let mut machine = empty_machine.clone();
            let is_at_limit = new_machines.len() >= state.settings.max_nodes as usize;
            if is_at_limit || !try_place(&mut machine, Some(template_node)) {
                break;
            }
            new_machines.push(machine);
            first_service.get_or_insert(name);
        }
    }
    Some((first_service?, new_machines.len() as u32))
}

/// Models a newly launched machine for a simulated placement. Returns a copy of the `cluster`'s
/// free capacity in which `template_node` has only the tasks that run on every node, and the other
/// machines accept no tasks.
fn capacity_of_new_machine<'a>(
    state: &'a State,
    cluster: &FreeCapacity<'a>,
    template_node: NodeId,
) -> FreeCapacity<'a> {
    let mut capacity = cluster.clone();
    for task in tasks_on(state, template_node).filter(|task| task.should_run) {
        if state.spec_of(task).is_some_and(|spec| spec.replicas != Replicas::EveryNode) {
            capacity.release_task(task);
        }
    }
    for node in schedulable_machines(state).filter(|node| node.id != template_node) {
        capacity.exclude_node(node.id);
    }
    capacity
}

/// Returns how many tasks of `service` lack a node and could run on a newly launched machine.
/// Returns 0 if a new machine would not help.
fn tasks_needing_new_machine(state: &State, service: &ServiceRecord) -> usize {
    let spec = service.spec();
    let missing = tasks_without_node(state, service);
    if missing == 0 || spec.replicas == Replicas::EveryNode {
        return 0;
    }
    // If the service rejects some of the existing machines, it may reject a new one too.
    let accepts_every_machine = !state.has_devices_for(&service.name, spec)
        && schedulable_machines(state).all(|node| state.may_run(node, &service.name, spec));
    if !accepts_every_machine || is_bound_to_existing_nodes(state, service) {
        return 0;
    }

    // The service may be stopped, or be waiting for something other than capacity, such as a
    // dependency.
    let is_blocked = service.manual_stop.is_some()
        || state.is_update_waiting(service)
        || state.missing_secret(&service.name, spec).is_some()
        || state.restore_obstacle(&service.name, spec).is_some();
    if is_blocked { 0 } else { missing }
}

/// Returns how many tasks of `service`, which could not be placed completely, still need a node.
fn tasks_without_node(state: &State, service: &ServiceRecord) -> usize {
    // A service with a schedule needs a node only for the run that is due.
    if service.spec().schedule.is_some() {
        return 1;
    }
    let needs_no_node = |task: &&TaskRecord| {
        has_finished_for_good(state, task)
            || state.nodes.get(&task.node).is_some_and(|node| state.takes_tasks(node))
    };
    let placed =
        state.tasks_of(&service.name).filter(|task| task.should_run).filter(needs_no_node).count();
    (state.desired_replicas(service) as usize).saturating_sub(placed)
}

/// Returns whether `service` can run only on certain existing nodes, for example because its volume
/// is there, or it joins the network namespace of another service.
fn is_bound_to_existing_nodes(state: &State, service: &ServiceRecord) -> bool {
    let spec = service.spec();
    if spec.network_owner().is_some() || spec.builds_on.is_some() {
        return true;
    }
    let placement_constraints = state.ties(&service.name, spec);
    placement_constraints.iter().any(|constraint| {
        // A folder that every node has is assumed to exist on a new machine too.
        let is_common_folder = constraint.kind == ConstraintKind::Folder
            && constraint.nodes.len() >= state.servers().count();
        constraint.is_required && !is_common_folder
    })
}

pub(in crate::logic::plan) fn problem(
    input: &PlanInput,
    unplaced: &UnplacedReplicas,
) -> Option<Problem> {
    let range = input
        .state
        .settings
        .nodes
        .filter(|range| existing_node_count(input) >= range.max as usize)?;
    let (service, _) = machine_shortage(input.state, unplaced)?;
    let is_coming = input.state.machines().any(|machine| will_add_capacity(input, machine));
    (!is_coming).then(|| Problem::NodesAtMax { service: service.into(), max: range.max })
}

/// Returns a status note about the autoscaling of nodes, if it is configured. The note gives the
/// range, and names up to eight machines that cannot be ended because they hold data.
pub(in crate::logic::plan) fn note(input: &PlanInput) -> Option<String> {
    let state = input.state;
    let range = input.state.settings.nodes?;
    let present = existing_node_count(input) as u32;
    if !input.has_provider {
        return Some("`nodes` has no effect, because the leader cannot launch machines".into());
    }
    let mut note = format!("the cluster autoscales between {} and {} nodes", range.min, range.max);
    if present >= range.max {
        note += ", and has reached `max`";
    }
    let mut with_data = Vec::new();
    for node in schedulable_machines(state) {
        // The description is a text like `volume db`.
        if let Some(data_description) = state.data_preventing_scale_down(node.id) {
            with_data.push(format!("{} has {data_description}", node.name));
        }
    }
    if present > range.min && !with_data.is_empty() {
        note += &format!(
            "; machines with data stay: {}",
            with_data[..with_data.len().min(8)].join(", ")
        );
    }
    Some(note)
}
