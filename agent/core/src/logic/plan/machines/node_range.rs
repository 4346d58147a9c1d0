//! Autoscales the cluster with `nodes: { min, max }`: adds machines while tasks do not fit, and
//! removes machines that are not needed.
//!
//! Growing only raises the wanted number, so `node_count.rs` launches within its limits. Shrinking
//! drains one node, and ends its machine once it is empty. Until then the node is taken back as
//! soon as a task lacks room.

use super::{
    node_count::{counts_as_wanted, present},
    spare_nodes::{candidates, open_machines, spare_nodes, tasks_on},
};
use crate::logic::{
    plan::{
        Decision, PlanInput,
        services::{placement::FreeCapacity, rollout::UnplacedReplicas, task_status::is_over},
        volumes::disks,
    },
    state::State,
};
use disco_model::{
    cluster::node::{NodeRecord, NodeState, Role},
    command::Command,
    machines::{
        instance::{InstanceDesired, InstanceRecord},
        load::{LoadChange, NodeRange},
    },
    problem::Problem,
    services::{service::Replicas, service_record::ServiceRecord, task::TaskRecord},
    volumes::ties::TieKind,
};

/// A scale-down is cancelled if the node's tasks have not moved after this long.
const DRAIN_MS_MAX: u64 = 600_000;
/// How long visitors may still come to a node that has left the DNS records.
const DNS_CACHED_MS: u64 = 120_000;

pub(in crate::logic::plan) fn decide(
    input: &PlanInput,
    unplaced: &UnplacedReplicas,
    decisions: &mut Vec<Decision>,
) {
    let state = input.state;
    let range = if let Some(range) = state.settings.nodes
        && input.has_provider
        && !state.destroying
        && state.awaited_nodes() == 0
    {
        Some(range)
    } else {
        None
    };
    let change = match (range, state.retiring.map(|node| state.nodes.get(&node))) {
        (None, None) => None,
        (Some(range), None) => resize(input, range, unplaced),
        (Some(range), Some(Some(node))) => finish_retiring(input, range, node, unplaced),
        (_, Some(_)) => Some(LoadChange::Keep),
    };
    decisions.extend(change.map(Command::Load).map(Decision::Propose));
}

fn resize(input: &PlanInput, range: NodeRange, unplaced: &UnplacedReplicas) -> Option<LoadChange> {
    let state = input.state;
    let from = input.state.desired_nodes;
    let present = present(input) as u32;
    let set =
        |to: u32, why: &str| (to != from).then(|| LoadChange::Nodes { from, to, why: why.into() });

    if from < range.min || from > range.max.max(present) {
        return set(
            from.clamp(range.min, range.max.max(present)),
            "the number of nodes was outside the range of `nodes`",
        );
    }
    if state.machines().any(|machine| is_awaited(input, machine)) {
        return None;
    }

    let retire = || spare_nodes(state, |node| may_end(input, range, node)).first().copied();
    if is_above_max(state, range, present) {
        let any = || {
            candidates(state)
                .into_iter()
                .find(|node| may_end(input, range, node))
                .map(|node| node.id)
        };
        return retire().or_else(any).map(LoadChange::Retire);
    }

    // Scale up for tasks that do not fit.
    if let Some((service, machines)) = shortage(state, unplaced) {
        // A machine that is ending still costs money.
        let ending = state.instances.values().filter(|machine| !machine.ended()).count()
            - state.machines().count();
        let to = (present + machines).min(range.max.saturating_sub(ending as u32));
        if to <= from.max(present) {
            return None;
        }
        return set(to, &format!("tasks of {service} do not fit on the existing nodes"));
    }

    // Stop asking for machines that cannot be launched and are no longer needed.
    if from > present {
        let is_held_back = input.observed.refusal().is_some()
            || state.launch_obstacle(input.launches_counted_at()).is_some();
        if !is_held_back {
            return None;
        }
        return set(present.max(range.min), "no task needs another machine any more");
    }

    // Scale down if even the recent peak needed fewer machines.
    let needed = &input.observed.machines_needed;
    let look = needed.known?;

    let is_calm = state.nodes.values().all(|node| !state.is_leaving(node) || !input.is_alive(node));
    if look.at != input.now.mono || !is_calm || needed.peak.highest() >= look.open_machines {
        return None;
    }
    retire().map(LoadChange::Retire)
}

fn finish_retiring(
    input: &PlanInput,
    range: NodeRange,
    node: &NodeRecord,
    unplaced: &UnplacedReplicas,
) -> Option<LoadChange> {
    let state = input.state;
    let present = present(input) as u32;
    let waited_ms = input.in_state_ms(node);
    let is_short = shortage(state, unplaced).is_some();
    let is_empty = tasks_on(state, node.id).next().is_none();
    let is_stuck = is_short || (!is_empty && waited_ms > DRAIN_MS_MAX);
    let is_needed = state.desired_nodes > present
        || state.anchor(node.id).is_some()
        || (is_stuck && !is_above_max(state, range, present));
    if is_needed
        || node.state != NodeState::Draining
        || state.is_leaving(node)
        || !may_end(input, range, node)
    {
        return Some(LoadChange::Keep);
    }
    ((is_empty || is_stuck) && (!state.sets_dns() || waited_ms > DNS_CACHED_MS))
        .then(|| LoadChange::End(present - 1))
}

/// Whether `max` was lowered. A node that somebody adds by hand must not end a machine whose tasks
/// need it.
fn is_above_max(state: &State, range: NodeRange, present: u32) -> bool {
    present.min(state.desired_nodes) > range.max
}

/// Whether the machine is about to add capacity: it is starting, or will be repaired or replaced.
fn is_awaited(input: &PlanInput, machine: &InstanceRecord) -> bool {
    let is_replaced = |node: &NodeRecord| {
        input.state.settings.replace_after_ms.is_some() && !input.state.holds_data(node.id)
    };
    let comes = |node: &NodeRecord| {
        node.state == NodeState::Joining || (node.state == NodeState::Lost && is_replaced(node))
    };
    machine.desired == InstanceDesired::Running
        && machine.node.and_then(|node| input.state.nodes.get(&node)).is_none_or(comes)
}

/// Whether enough nodes stay alive without this one, and `node_count.rs` would not launch another
/// in its place.
fn may_end(input: &PlanInput, range: NodeRange, node: &NodeRecord) -> bool {
    let state = input.state;
    let stays = |other: &&NodeRecord| {
        other.id != node.id && input.is_alive(other) && !state.is_leaving(other)
    };
    let others = || state.nodes.values().filter(stays);
    let managers = others()
        .filter(|other| other.admitted == Role::Manager || !counts_as_wanted(input, other))
        .count();
    node.id != input.me
        && others().count() >= range.min as usize
        && managers >= others().count().min(state.settings.managers as usize)
        && state
            .instance_of(node.id)
            .is_some_and(|machine| !disks::is_last_in_zone(state, machine, &[]))
}

/// A service whose tasks find no room but would fit on a new machine, and how many machines all
/// such tasks need. The newest machine stands for the new ones.
fn shortage<'a>(state: &'a State, unplaced: &UnplacedReplicas) -> Option<(&'a str, u32)> {
    let waiting = unplaced
        .keys()
        .filter_map(|name| state.services.get(name))
        .map(|service| (service, homeless(state, service)));
    let waiting: Vec<_> = waiting.filter(|(_, tasks)| *tasks > 0).collect();
    let model =
        waiting.first().and_then(|_| open_machines(state).max_by_key(|node| node.joined_ms))?.id;

    // Model a new machine as the newest machine without its movable tasks.
    let mut room = FreeCapacity::new(state).after_ends();
    let mut empty = room.clone();
    let moves = |task: &&TaskRecord| {
        task.wanted && state.spec_of(task).is_some_and(|spec| spec.replicas != Replicas::EveryNode)
    };
    tasks_on(state, model).filter(moves).for_each(|task| empty.without(task));
    open_machines(state).filter(|node| node.id != model).for_each(|node| empty.close(node.id));

    // Place the waiting tasks, and add a machine whenever a task fits nowhere.
    let mut new = Vec::<FreeCapacity>::new();
    let mut first = None;
    for (service, tasks) in waiting {
        let name = service.name.as_str();
        let version = service.version;
        let spec = service.spec();
        for _ in 0..tasks {
            if room.place(name, version, spec, None).is_ok()
                || new.iter_mut().any(|new| new.place(name, version, spec, Some(model)).is_ok())
            {
                continue;
            }
            let mut further = empty.clone();
            if new.len() >= state.settings.max_nodes as usize
                || further.place(name, version, spec, Some(model)).is_err()
            {
                break;
            }
            new.push(further);
            first = first.or(Some(name));
        }
    }
    Some((first?, new.len() as u32))
}

/// How many tasks of an unplaced service need a place, and could take one on a new machine.
fn homeless(state: &State, service: &ServiceRecord) -> usize {
    let spec = service.spec();
    let has_place = |task: &&TaskRecord| {
        is_over(state, task)
            || state.nodes.get(&task.node).is_some_and(|node| state.takes_tasks(node))
    };
    let placed = state.tasks_of(&service.name).filter(|task| task.wanted).filter(has_place).count();
    let missing = if spec.schedule.is_some() {
        1
    } else {
        (state.desired(service) as usize).saturating_sub(placed)
    };
    let is_tied = || {
        spec.network_owner().is_some()
            || spec.builds_on.is_some()
            || state.ties(&service.name, spec).iter().any(|tie| {
                tie.is_firm && (tie.kind != TieKind::Folder || tie.nodes.len() < state.nodes.len())
            })
    };
    let waits = || {
        service.halt.is_some()
            || state.is_held_back(service)
            || state.missing_secret(&service.name, spec).is_some()
            || state.restore_obstacle(&service.name, spec).is_some()
    };
    let suits = || {
        spec.replicas != Replicas::EveryNode
            && open_machines(state).all(|node| state.is_eligible(node, spec))
    };
    if missing > 0 && suits() && !is_tied() && !waits() { missing } else { 0 }
}

pub(in crate::logic::plan) fn problem(
    input: &PlanInput,
    unplaced: &UnplacedReplicas,
) -> Option<Problem> {
    let range = input.state.settings.nodes.filter(|range| present(input) >= range.max as usize)?;
    let (service, _) = shortage(input.state, unplaced)?;
    let is_coming = input.state.machines().any(|machine| is_awaited(input, machine));
    (!is_coming).then(|| Problem::NodesAtMax { service: service.into(), max: range.max })
}

pub(in crate::logic::plan) fn note(input: &PlanInput) -> Option<String> {
    let state = input.state;
    let range = input.state.settings.nodes?;
    let present = present(input) as u32;
    if !input.has_provider {
        return Some("`nodes` has no effect, because the leader cannot launch machines".into());
    }
    let mut note = format!("the cluster autoscales between {} and {} nodes", range.min, range.max);
    if present >= range.max {
        note += ", and has reached `max`";
    }
    let kept: Vec<_> = open_machines(state)
        .filter_map(|node| Some(format!("{} has {}", node.name, state.anchor(node.id)?)))
        .collect();
    if present > range.min && !kept.is_empty() {
        note += &format!("; machines with data stay: {}", kept[..kept.len().min(8)].join(", "));
    }
    Some(note)
}
