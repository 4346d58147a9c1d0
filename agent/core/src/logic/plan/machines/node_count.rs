//! Keeps the number of cloud machines at the desired number of nodes: launches missing machines,
//! replaces those whose node is lost or never joins, and ends (terminates) surplus ones.
//!
//! A *manual* node is one that a user started by hand. A *disk* is a cloud disk, such as EBS, which
//! outlives its machine but can be attached only within its zone.

use super::{
    instances::{LAUNCH_SETTLES_AFTER_MS, may_repeat, unrecorded_machine_count},
    zones::{self, wants_spot},
};
use crate::logic::{
    levels,
    plan::{Decision, PlanInput, volumes::disks},
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{LAUNCH_PARAMETER_BYTES_MAX, SETUP_MS_MAX, SPOT_REFUSED_FOR_MS},
    },
    cluster::node::{NodeRecord, NodeState, Role},
    command::Command,
    machines::instance::{EndReason, InstanceDesired, InstanceRecord, InstanceState, parameter},
    problem::Problem,
};
use std::{cmp::Reverse, collections::BTreeMap};

/// A new leader observes the nodes for this long before it replaces a machine, or for
/// `replace_after` if that is shorter.
const NEW_LEADER_GRACE_MS: u64 = 10_000;

/// Takes one step to bring the number of machines to the desired number. In order of priority, it
/// ends surplus machines, cancels a launch that cannot succeed, launches missing machines, or
/// replaces a lost one.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    if input.state.destroying {
        return;
    }
    let surplus = surplus_count(input);
    let is_within_launch_limits =
        || input.state.launch_obstacle(input.launches_counted_at()).is_none();
    if surplus > 0 {
        end_surplus(input, surplus, decisions);
    } else if let Some(launch) =
        input.state.machines().find(|it| fails_with_outdated_parameters(input, it))
    {
        let (id, desired) = (launch.pending_name(), InstanceDesired::Terminated);
        decisions.push(Decision::Propose(Command::InstanceSet { id, desired }));
    } else if missing_count(input) > 0 && is_within_launch_limits() {
        launch(input, decisions);
    } else {
        replace(input, decisions);
    }
}

/// Whether a launch keeps failing with parameters that a user has changed since. A repeated call
/// must send the old parameters, which the nodes' role may no longer permit, so only a new launch
/// can succeed.
fn fails_with_outdated_parameters(input: &PlanInput, launch: &InstanceRecord) -> bool {
    let has_machine = launch.id.is_some()
        || launch.node.is_some()
        || input.observed.found(launch.operation).is_some_and(|listed| listed.id.is_some());
    !has_machine && !launch.problem.is_empty() && zones::is_outdated(input, launch)
}

/// Returns a problem for `disco status` if the number of machines cannot be brought to the desired
/// number.
pub(in crate::logic::plan) fn problem(input: &PlanInput) -> Option<Problem> {
    let state = input.state;
    let wanted = state.desired_nodes;
    let machines_with_data = state.machines().filter(|machine| has_data(input, machine)).count();
    if machines_with_data > wanted as usize {
        return Some(Problem::MachinesKeepData {
            wanted,
            reasons: state.machines_with_data().collect(),
        });
    }

    // There is a surplus, but each machine without data is the last one in a disk's zone.
    let without_data = || state.machines().filter(|machine| !has_data(input, machine));
    let already_ending = &[];
    if surplus_count(input) > 0
        && without_data().next().is_some()
        && without_data().all(|machine| disks::is_last_in_zone(state, machine, already_ending))
    {
        return Some(Problem::MachinesKeepZones { wanted });
    }

    // Machines are missing, and either the cluster's limits or the provider prevent a launch.
    let missing = missing_count(input);
    if missing == 0 {
        return None;
    }
    if let Some(reason) = state.launch_obstacle(input.launches_counted_at()) {
        return Some(Problem::LaunchHeldBack { missing, wanted, why: reason });
    }
    let provider_error = input.observed.refusal()?;
    Some(Problem::LaunchRefused { missing, wanted, why: provider_error.into() })
}

/// Reports a machine whose node has not joined within `SETUP_MS_MAX`. The problem lasts until the
/// machine that replaces it has joined.
pub(in crate::logic::plan) fn join_problem(input: &PlanInput) -> Option<Problem> {
    let is_awaited = |machine: &&InstanceRecord| {
        machine.node.is_none() && machine.desired == InstanceDesired::Running
    };
    let awaited_since_ms =
        input.state.machines().filter(is_awaited).map(|machine| machine.launched_ms).min()?;

    // A machine that has ended still counts if it lived longer than the setup time, and the awaited
    // machine was launched before its end or soon after, as its replacement.
    let is_late = |machine: &&InstanceRecord| {
        if machine.ended() {
            let ended_ms = machine.since_ms;
            let is_being_replaced = awaited_since_ms < ended_ms + SETUP_MS_MAX;
            is_being_replaced && ended_ms > machine.launched_ms + SETUP_MS_MAX
        } else {
            machine.desired != InstanceDesired::Stopped
                && input.waited_ms(machine.launched_ms) > SETUP_MS_MAX
        }
    };
    let unjoined = input
        .state
        .instances
        .values()
        .filter(|machine| machine.node.is_none() && machine.id.is_some());
    let newest_late = unjoined.filter(is_late).max_by_key(|machine| machine.ordinal)?;
    Some(Problem::MachineNotJoined { instance: newest_late.id.clone()? })
}

/// How many machines must end. A lost machine with volumes must not be ended and runs no tasks, so
/// it does not count as one of the wanted nodes. Nor does a manual node, which thus never makes a
/// machine surplus.
fn surplus_count(input: &PlanInput) -> usize {
    let is_lost = |node: NodeId| {
        input.state.nodes.get(&node).is_some_and(|node| node.state == NodeState::Lost)
    };
    let counts = |machine: &&InstanceRecord| {
        !(machine.node.is_some_and(is_lost) && has_data(input, machine))
    };
    input.state.machines().filter(counts).count().saturating_sub(input.state.desired_nodes as usize)
}

/// Returns how many machines to launch: enough for the desired number of nodes, for the managers,
/// and for the disks. One machine can serve all three purposes.
fn missing_count(input: &PlanInput) -> usize {
    let desired = input.state.desired_nodes as usize;
    let machines = input.state.machines().count();
    let missing_nodes = desired.saturating_sub(existing_node_count(input));

    // Every launched machine can become a manager, but a manual node only if it joined with a
    // manager's token.
    let manual_nodes = input.state.servers().filter(|node| is_counted_manual_node(input, node));
    let manual_managers = manual_nodes.filter(|node| node.admitted_role == Role::Manager).count();
    let desired_managers = (input.state.settings.managers as usize).min(desired);
    let missing_managers = desired_managers.saturating_sub(machines + manual_managers);

    // Each zone with a disk needs a launched machine, because manual nodes take no disks. But never
    // have more machines than the desired number of nodes.
    let max_launches = desired.saturating_sub(machines);
    let missing_for_disks = disks::zones_without_machine(input.state).min(max_launches);

    missing_nodes.max(missing_managers).max(missing_for_disks)
}

/// How many of the wanted nodes exist or are being launched.
pub(in crate::logic::plan) fn existing_node_count(input: &PlanInput) -> usize {
    input.state.machines().count()
        + input.state.servers().filter(|node| is_counted_manual_node(input, node)).count()
}

/// Returns whether `node` is a server that was started by hand, rather than launched by the cluster, and counts
/// towards the desired number of nodes. It counts from the moment it first becomes ready, until it
/// has been lost for longer than the setting `replace_after`.
pub(super) fn is_counted_manual_node(input: &PlanInput, node: &NodeRecord) -> bool {
    let by_hand = input.state.instance_of(node.id).is_none() && !node.leaving && !node.is_device();
    let is_there = match node.state {
        NodeState::Ready | NodeState::Draining => true,
        NodeState::Joining => false,
        NodeState::Lost => input
            .state
            .settings
            .replace_after_ms
            .is_none_or(|after_ms| input.in_state_ms(node) <= after_ms),
    };
    by_hand && is_there
}

/// Proposes to launch the missing machines. After the provider has refused or aborted a launch,
/// launches are tried one at a time until one succeeds.
fn launch(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let has_failed = input.observed.abort_reason().is_some() || input.observed.refusal().is_some();
    // After such a failure, wait until it is known whether the previous launch has succeeded.
    let awaits_previous_launch =
        has_failed && input.state.machines().any(|machine| is_launch_undecided(input, machine));
    if awaits_previous_launch || !input.observed.may_launch(input.now.mono) {
        return;
    }

    let zone = choose_zone(input);
    // If a zone is chosen, launch only one machine, so that the zone of the next is chosen afresh.
    let count = if has_failed || zone.is_some() { 1 } else { missing_count(input) };
    let count = count.min(launches_allowed(input));
    for ordinal in (input.state.next_ordinal..).take(count) {
        let mut parameters = parameters(input);
        if let Some(zone) = zone {
            parameters.insert(parameter::ZONE.to_owned(), zone.to_owned());
        }
        decisions.push(Decision::Propose(Command::Launch { ordinal, parameters }));
    }
}

/// Chooses the zone for the next machine: one whose disks need another machine, or else the one
/// with the fewest machines. `None` lets the provider choose.
fn choose_zone<'a>(input: &PlanInput<'a>) -> Option<&'a str> {
    // The last launch is the last chance to give a disk a machine. It therefore retries a zone that
    // has a disk but no machine, even if that zone has just refused a launch.
    let is_last_launch = missing_count(input) == 1;
    disks::zone_to_launch_in(input, is_last_launch).or_else(|| zones::emptiest(input))
}

/// Returns whether the outcome of the launch of `instance` is not known yet.
fn is_launch_undecided(input: &PlanInput, instance: &InstanceRecord) -> bool {
    // If the provider has been terminating new machines, it may do so with this one too.
    let may_be_aborted = input.observed.abort_reason().is_some()
        && instance.node.is_none()
        && input.waited_ms(instance.launched_ms) < LAUNCH_SETTLES_AFTER_MS;
    // Ignore a launch that is too old to be repeated, because the provider is no longer called for
    // it.
    may_be_aborted || (instance.id.is_none() && may_repeat(input, instance))
}

/// How many more machines may be launched. After a recovery from the loss of most managers, there
/// might be machines that are missing from the state. So the leader launches nothing until it has
/// fetched the provider's list of machines. The unrecorded machines count towards `max_nodes` for
/// as long as they are billed.
fn launches_allowed(input: &PlanInput) -> usize {
    if input.state.epoch == 0 {
        return usize::MAX;
    }
    if input.observed.last_polled_at().is_none() {
        return 0;
    }
    let alive = input.state.instances.values().filter(|instance| !instance.ended()).count();
    (input.state.settings.max_nodes as usize)
        .saturating_sub(alive + unrecorded_machine_count(input))
}

/// Proposes to terminate up to `surplus` machines, the least valuable first. Never chooses a
/// machine that holds volumes, the last machine in a disk's zone, or the leader's own machine.
fn end_surplus(input: &PlanInput, surplus: usize, decisions: &mut Vec<Decision>) {
    let mut candidates: Vec<_> = input
        .state
        .machines()
        .filter(|machine| machine.node != Some(input.me) && !has_data(input, machine))
        .map(|machine| (reasons_to_keep(input, machine), machine))
        .collect();
    // If the leader's own machine must be terminated, leave that to the next leader.
    let leader_must_end = node_to_terminate(input) == Some(input.me);
    let count = surplus.saturating_sub(usize::from(leader_must_end));

    // Choose one at a time, because each choice can make another machine the last of its zone.
    let mut ending = Vec::new();
    while ending.len() < count {
        let value = |index: &usize| {
            let (reasons_to_keep, machine) = candidates[*index];
            // The fields are compared in order. After `reasons_to_keep`, prefer to keep a zone's
            // only machine, then voters over workers, then older machines (lower ordinals).
            MachineValue {
                reasons_to_keep,
                is_alone_in_zone: zones::is_alone_in_zone(input, machine, &ending),
                node_rank: node_rank(input, machine),
                age: Reverse(machine.ordinal),
            }
        };
        let Some(least_valuable) = (0..candidates.len()).min_by_key(value) else { break };
        let (_, machine) = candidates.swap_remove(least_valuable);
        // A zone with a cloud disk must keep one machine, or nothing could attach the disk.
        let is_needed_for_disk = disks::is_last_in_zone(input.state, machine, &ending);
        if !is_needed_for_disk {
            ending.push(machine);
        }
    }
    decisions.extend(ending.into_iter().map(|machine| end(input, machine, EndReason::TooMany)));
}

/// How much the cluster would lose by ending a machine. Earlier fields matter more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MachineValue {
    reasons_to_keep: [bool; 5],
    is_alone_in_zone: bool,
    node_rank: u8,
    age: Reverse<u32>,
}

/// Returns which reasons there are to keep `machine` when the cluster scales down, the most
/// important first. The caller compares these arrays, and terminates the machine with the lowest.
fn reasons_to_keep(input: &PlanInput, machine: &InstanceRecord) -> [bool; 5] {
    let state = input.state;
    let is_on_machine = |node: NodeId| Some(node) == machine.node;

    // A removed or replaced volume stays in the trash for a while, and a user may still want it.
    // Volumes on cloud disks do not count, because they outlive the machine.
    let has_trashed_volume = state
        .trashed_volumes()
        .filter(|volume| state.disk(volume.record.number).is_none())
        .any(|volume| is_on_machine(volume.record.node));
    // The backups on a machine are lost with it, which matters unless they are to be deleted.
    let has_backups = state
        .repositories()
        .filter(|(_, backups)| !backups.is_obsolete)
        .filter_map(|(_, backups)| backups.node())
        .any(is_on_machine);
    // A service is down while its cloud disk moves to another machine. `is_held` means that the
    // disk is attached to its node, or is on the way there.
    let has_attached_disk = state
        .disk_volumes()
        .any(|entry| entry.disk.step.is_held() && is_on_machine(entry.volume.node));

    [
        has_live_node(input, machine),
        !is_drained(input, machine),
        has_trashed_volume,
        has_backups,
        has_attached_disk,
    ]
}

/// Returns the node that runs on `machine`, if it has joined and is still in the cluster.
fn node_of<'a>(input: &PlanInput<'a>, machine: &InstanceRecord) -> Option<&'a NodeRecord> {
    input.state.nodes.get(&machine.node?)
}

fn has_live_node(input: &PlanInput, machine: &InstanceRecord) -> bool {
    node_of(input, machine).is_some_and(|node| input.is_alive(node))
}

fn is_drained(input: &PlanInput, machine: &InstanceRecord) -> bool {
    node_of(input, machine).is_some_and(|node| node.state == NodeState::Draining)
}

/// If the cluster has too many machines and it is clear which one must end, returns its node. If
/// that is the leader, another node must take over the leadership first.
pub(in crate::logic::plan) fn node_to_terminate(input: &PlanInput) -> Option<NodeId> {
    // Do the cheap check first, because the search for data looks at all tasks.
    if !input.has_provider || surplus_count(input) == 0 {
        return None;
    }
    let already_ending = &[];
    let may_end = |machine: &&InstanceRecord| {
        !has_data(input, machine) && !disks::is_last_in_zone(input.state, machine, already_ending)
    };
    let candidates = || input.state.machines().filter(may_end);

    // A drained machine ends first, unless some machine has no live node.
    if let Some(drained) = candidates().find(|machine| is_drained(input, machine))
        && input.state.machines().all(|machine| has_live_node(input, machine))
    {
        return drained.node;
    }
    // Otherwise the choice is clear only if there is a single candidate.
    let mut candidates = candidates();
    match (candidates.next(), candidates.next()) {
        (Some(only), None) => only.node,
        _ => None,
    }
}

/// Returns whether replacing the machines is deadlocked: all of them must end, `max_nodes` allows
/// no launch until one has ended, and none can end because all are still in the Raft group. The
/// leader then shrinks the group to itself.
pub(in crate::logic::plan) fn is_replacement_deadlocked(input: &PlanInput) -> bool {
    let state = input.state;
    let now = input.launches_counted_at();
    let is_in_raft_group = |instance: &InstanceRecord| {
        let member = node_of(input, instance).and_then(|node| node.member);
        member.is_some_and(|member| input.membership.contains(member))
    };
    // `machines` lists only the instances that are meant to stay.
    let all_must_end = state.machines().next().is_none();
    let mut existing = state.instances.values().filter(|instance| !instance.ended());
    let is_stuck = all_must_end && existing.all(is_in_raft_group);

    let machines_after_shrinking = 1;
    let could_launch_after_shrinking =
        state.launch_obstacle_at(machines_after_shrinking, now).is_none()
            && input.observed.may_launch(input.now.mono);
    is_stuck && state.launch_obstacle(now).is_some() && could_launch_after_shrinking
}

/// Returns whether the machine holds needed data, such as a local volume. Such a machine is never
/// ended, because only a user may discard data.
fn has_data(input: &PlanInput, instance: &InstanceRecord) -> bool {
    instance.node.is_some_and(|node| input.state.holds_data(node))
}

/// Ranks a machine by its node. From lowest to highest: no node, lost, joining, worker, Raft voter.
fn node_rank(input: &PlanInput, instance: &InstanceRecord) -> u8 {
    let Some(node) = instance.node.and_then(|id| input.state.nodes.get(&id)) else { return 0 };
    let votes = node.member.is_some_and(|member| input.membership.voters.contains(&member));
    match node.state {
        NodeState::Lost => 1,
        NodeState::Joining => 2,
        _ if !votes => 3,
        _ => 4,
    }
}

/// Terminates one machine whose node has been lost for too long, or is taking too long to join. A
/// later launch replaces it. Machines that hold data are never terminated this way.
///
/// Only one machine is replaced at a time, and only while launches succeed. Otherwise a network
/// partition or a provider without capacity could make the cluster terminate all its machines.
fn replace(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let Some(after_ms) = input.state.settings.replace_after_ms else { return };
    // How long this node has been the leader.
    let watched_ms = input.now.mono.saturating_sub(input.observed.since);
    // The replacement must be possible: no back-off after a failed launch, and no limit in the way,
    // such as that on launches per hour.
    let can_launch = input.observed.may_launch(input.now.mono)
        && input.state.replacement_obstacle(input.launches_counted_at()).is_none();

    // A new leader first watches for a while, so that nodes have a chance to report to it.
    if !can_launch || watched_ms <= after_ms.min(NEW_LEADER_GRACE_MS) {
        return;
    }
    let is_overdue = |machine: &&InstanceRecord| is_overdue(input, machine, after_ms);
    let is_starting = |machine: &InstanceRecord| {
        node_of(input, machine).is_none_or(|node| node.state == NodeState::Joining)
    };
    let other_machines = || {
        input.state.machines().filter(|machine| {
            machine.desired == InstanceDesired::Running && machine.node != Some(input.me)
        })
    };

    // Wait while another machine, such as the last replacement, is still starting.
    if other_machines().any(|machine| is_starting(machine) && !is_overdue(&machine)) {
        return;
    }
    let mut without_data = other_machines().filter(|machine| !has_data(input, machine));
    if let Some(machine) = without_data.find(is_overdue) {
        let reason = if machine.node.is_some() { EndReason::Lost } else { EndReason::NeverJoined };
        decisions.push(end(input, machine, reason));
    }
}

/// Returns whether a machine should be replaced, because its node has been lost or joining for
/// longer than `after_ms` (the setting `replace_after`), or because it never got a node.
///
/// `waited_ms` is the time since a timestamp, measured so that clock jumps cannot inflate it.
fn is_overdue(input: &PlanInput, instance: &InstanceRecord, after_ms: u64) -> bool {
    match instance.node.and_then(|id| input.state.nodes.get(&id)) {
        Some(node) => {
            matches!(node.state, NodeState::Lost | NodeState::Joining)
                && input.in_state_ms(node) > after_ms
        }
        // The machine was launched, but its node never joined. A first boot can take minutes.
        None if instance.id.is_some() => {
            input.waited_ms(instance.launched_ms) > after_ms.saturating_add(SETUP_MS_MAX)
        }
        // The provider never answered the launch call. Give up once the call is too old to repeat,
        // and a machine that it created would have shown up in the provider's list.
        None => {
            !may_repeat(input, instance)
                && input.waited_ms(instance.launched_ms) > LAUNCH_SETTLES_AFTER_MS
        }
    }
}

/// Returns the proposal to terminate `instance`. It records the `reason` only once the whole
/// cluster has been upgraded to a release that can read the command for that.
fn end(input: &PlanInput, instance: &InstanceRecord, reason: EndReason) -> Decision {
    if input.state.allows(levels::END_REASONS) {
        return Decision::Propose(Command::InstanceEnd {
            operation: instance.operation,
            why: reason,
        });
    }
    let id = instance.id.clone().unwrap_or_else(|| instance.pending_name());
    Decision::Propose(Command::InstanceSet { id, desired: InstanceDesired::Terminated })
}

/// Returns the provider's parameters for launching a new machine.
///
/// They are stored with the launch, including the addresses at which the new node joins. Every
/// leader repeats the launch from that record, because the provider recognizes a repeated launch
/// only if it is identical.
fn parameters(input: &PlanInput) -> BTreeMap<String, String> {
    let mut parameters = input.state.launch.clone();
    // If the cluster has no launch parameters configured, add none here either.
    if parameters.is_empty() {
        return parameters;
    }
    parameters.insert(parameter::SEEDS.into(), join_addresses(input));

    // If a launch of a spot instance was refused recently, ask for a regular machine. Changing the
    // parameter is safe, because this is a new launch and not a repetition of the refused launch.
    let is_recent_spot_refusal = |instance: &InstanceRecord| {
        instance.state == InstanceState::Failed
            && wants_spot(&instance.parameters)
            && instance.since_ms + SPOT_REFUSED_FOR_MS > input.cluster_time_ms()
    };
    if wants_spot(&parameters) && input.state.instances.values().any(is_recent_spot_refusal) {
        parameters.insert(parameter::SPOT.into(), "false".into());
    }
    parameters
}

/// Returns the addresses that a new node contacts to join, separated by commas. The leader comes
/// first, followed by as many ready members of the Raft group as fit into a launch parameter.
fn join_addresses(input: &PlanInput) -> String {
    let is_leader = |node: &NodeRecord| node.id == input.me;
    let is_ready_member =
        |node: &NodeRecord| node.member.is_some() && node.state == NodeState::Ready;
    let mut nodes: Vec<&NodeRecord> =
        input.state.servers().filter(|node| is_leader(node) || is_ready_member(node)).collect();
    nodes.sort_by_key(|node| !is_leader(node));

    let mut addresses = String::new();
    for node in nodes.into_iter().filter(|node| !node.address.is_empty()) {
        if addresses.len() + node.address.len() < LAUNCH_PARAMETER_BYTES_MAX {
            if !addresses.is_empty() {
                addresses.push(',');
            }
            addresses.push_str(&node.address);
        }
    }
    addresses
}
