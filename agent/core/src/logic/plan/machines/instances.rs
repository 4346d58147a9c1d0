//! Brings each cloud machine into its desired state (running, stopped or terminated), and records
//! what the cloud provider reports. `node_count.rs` decides which machines should exist.
//!
//! A machine is identified by the id of the `operation` that launched it.

use crate::logic::plan::{
    CallKey, Decision, ListedInstance, PlanInput, PlannedCall, ProviderPolling, volumes::disks,
};
use disco_model::{
    base::{ids::OperationId, limits::LAUNCH_RETRY_MAX_MS},
    cluster::node::{NodeRecord, NodeState},
    command::Command,
    machines::instance::{InstanceDesired, InstanceRecord, InstanceState},
    problem::Problem,
};
use std::collections::BTreeMap;

/// How often the leader polls the provider while a machine is changing or its node is silent, if
/// polls are free.
const POLL_ALERT_MS: u64 = 1_000;
/// How often the leader polls the provider while a node is unreachable, if polls are free.
const POLL_URGENT_MS: u64 = 100;
/// If a launch has no answer after this long, the provider's list of machines decides whether it
/// succeeded.
pub(super) const LAUNCH_SETTLES_AFTER_MS: u64 = 60_000;
/// Poll the provider more often once a node has been silent for longer than this.
const SUSPICIOUS_SILENCE_MS: u64 = 1_000;
/// The longest time that a new leader waits before it first polls the provider.
const FIRST_POLL_DELAY_MS: u64 = SUSPICIOUS_SILENCE_MS;

/// Records what the provider reports about each machine, and makes the calls that bring it into its
/// desired state. Also terminates machines that should not exist, and polls the provider when due.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for instance in input.state.instances.values().filter(|record| !record.ended()) {
        record_provider_report(input, instance, decisions);
        pursue_desired_state(input, instance, decisions);
    }
    end_strays(input, decisions);
    terminate_duplicate(input, decisions);
    poll_provider_if_due(input, decisions);
}

/// Adds a problem for each distinct error that keeps machines from their desired state, listing the
/// machines that have it.
pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    let mut names_by_problem: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for instance in input.state.instances.values() {
        if instance.ended() || instance.problem.is_empty() {
            continue;
        }
        // A machine has a provisional name until the provider has given it an id.
        let name = instance.id.clone().unwrap_or_else(|| instance.pending_name());
        names_by_problem.entry(&instance.problem).or_default().push(name);
    }
    let to_problem = |(reason, instances): (&str, Vec<String>)| Problem::InstancesFail {
        instances,
        why: reason.into(),
    };
    problems.extend(names_by_problem.into_iter().map(to_problem));
}

/// Proposes to record the provider's latest information about `instance`, if it differs from the
/// replicated state. The next leader and users then see it too.
fn record_provider_report(
    input: &PlanInput,
    instance: &InstanceRecord,
    decisions: &mut Vec<Decision>,
) {
    let Some(report) = input.observed.found(instance.operation) else { return };
    let ListedInstance { id, address, state, problem, .. } = report;

    // The provider does not list the machine, and has never returned an id for it. Record the
    // launch as failed if it is also abandoned: the cluster no longer wants the machine, and the
    // launch is so old that the machine would be listed by now.
    let has_no_trace = report.unlisted && instance.id.is_none();
    let was_never_created = has_no_trace && is_launch_abandoned(input, instance);
    let state =
        if was_never_created { InstanceState::Failed } else { state.unwrap_or(instance.state) };
    let id = id.clone().or_else(|| instance.id.clone());
    let is_unchanged = id == instance.id
        && state == instance.state
        && *problem == instance.problem
        && (address.is_empty() || *address == instance.address);
    if !is_unchanged {
        let operation = instance.operation;
        let address = address.clone();
        let problem = problem.clone();
        decisions.push(Decision::Propose(Command::InstanceSeen {
            operation,
            id,
            address,
            state,
            problem,
        }));
    }
}

/// Whether the launch is no longer wanted, and is so old that the provider would list any machine
/// that the launch created.
fn is_launch_abandoned(input: &PlanInput, instance: &InstanceRecord) -> bool {
    let launching = input.observed.is_in_progress(CallKey::Launch(instance.operation));
    instance.desired == InstanceDesired::Terminated
        && !launching
        && input.waited_ms(instance.launched_ms) > LAUNCH_SETTLES_AFTER_MS
}

/// Whether the launch may be repeated. If the launch is too old, the provider may not recognize the
/// repeated call as the same launch. The first call is always safe, even if a clock has jumped
/// since the decision.
pub(super) fn may_repeat(input: &PlanInput, instance: &InstanceRecord) -> bool {
    instance.launched_ms + LAUNCH_RETRY_MAX_MS > input.cluster_time_ms()
        || input.observed.launches.is_new(instance.operation)
}

/// Makes the provider call that brings `instance` closer to its desired state: launch, start, stop
/// or terminate. Makes none if the same call is in progress or backing off.
///
/// A machine that should run but has stopped is started again, not replaced. The start waits while
/// the machine's cloud disks may still move to another machine (`disks::delays_start`).
fn pursue_desired_state(
    input: &PlanInput,
    instance: &InstanceRecord,
    decisions: &mut Vec<Decision>,
) {
    let operation = instance.operation;
    let mut call = |call: PlannedCall| {
        if input.observed.may_call(call.key(), input.now.mono) {
            decisions.push(Decision::Call(call));
        }
    };
    let Some(id) = instance.id.clone() else {
        if needs_launch_call(input, instance) {
            call(PlannedCall::Launch(operation));
        }
        return;
    };

    match (instance.desired, instance.state) {
        (InstanceDesired::Running, InstanceState::Stopped)
            if !disks::delays_start(input, instance) && !input.state.destroying =>
        {
            call(PlannedCall::Start { operation, id })
        }
        (InstanceDesired::Stopped, InstanceState::Running | InstanceState::Pending) => {
            call(PlannedCall::Stop { operation, id })
        }
        (InstanceDesired::Terminated, _) => {
            // Terminate the machine only after `cluster/voters.rs` has removed its node from the
            // Raft group and from the cluster.
            let is_node_in_cluster =
                instance.node.is_some_and(|node| input.state.nodes.contains_key(&node));
            if !is_node_in_cluster {
                call(PlannedCall::Terminate { operation, id });
            }
        }
        _ => {}
    }
}

/// Returns whether the provider should be asked, perhaps again, to launch `instance`, for which no
/// machine id is recorded yet. The launch and its operation id are in the Raft log, so any leader
/// may repeat the call.
fn needs_launch_call(input: &PlanInput, instance: &InstanceRecord) -> bool {
    let observed = input.observed;
    // The provider may have answered already, with an id or a refusal that is not in the log yet.
    let is_answered = observed
        .found(instance.operation)
        .is_some_and(|listed| listed.id.is_some() || listed.state == Some(InstanceState::Failed));
    // A provider that a user's script implements may create a second machine for a repeated launch.
    // So wait until any earlier call must have arrived.
    let is_too_early = observed.polling == ProviderPolling::Script
        && !observed.launches.is_last_call(instance.operation, input.now.mono, observed.since);
    let is_wanted = instance.desired != InstanceDesired::Terminated && !input.state.destroying;
    is_wanted && may_repeat(input, instance) && !is_answered && !is_too_early
}

/// Terminates the machines of this cluster that the provider lists, although the state has no
/// record of them or says that they have ended. These are called strays.
///
/// They arise if a launch was recorded as failed although it succeeded, or if its record was lost
/// in a recovery from the loss of most managers.
fn end_strays(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for (operation, id) in input.observed.strays() {
        if !is_stray(input, operation) {
            continue;
        }
        let call = PlannedCall::Terminate { operation: *operation, id: id.clone() };
        if input.observed.may_call(call.key(), input.now.mono) {
            decisions.push(Decision::Call(call));
        }
    }
}

/// Terminates a duplicate machine that a repeated launch call has created, once the state records
/// another machine for that launch. Terminates at most one at a time.
fn terminate_duplicate(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for (operation, id) in input.observed.twins() {
        let Some(instance) = input.state.instances.get(operation) else { continue };
        let Some(recorded_id) = &instance.id else { continue };
        if recorded_id == id {
            continue;
        }
        let call = PlannedCall::TerminateDuplicate { operation: *operation, id: id.clone() };
        if input.observed.may_call(call.key(), input.now.mono) {
            decisions.push(Decision::Call(call));
            return;
        }
    }
}

/// Whether the machine that is tagged with this operation id is a stray of this cluster (see
/// `end_strays`).
fn is_stray(input: &PlanInput, operation: &OperationId) -> bool {
    let is_of_cluster =
        operation.cluster == input.state.cluster && operation.epoch <= input.state.epoch;
    is_of_cluster && input.state.instances.get(operation).is_none_or(InstanceRecord::ended)
}

/// Counts the machines of this cluster that cost money although they have no live record.
pub(super) fn unrecorded_machine_count(input: &PlanInput) -> usize {
    input.observed.unaccounted().iter().filter(|operation| is_stray(input, operation)).count()
}

/// Asks the provider for its list of machines, if a poll is due.
fn poll_provider_if_due(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let interval_ms = shortest_poll_interval_ms(input);
    let last_poll_at = input.observed.last_polled_at();

    // After a recovery from the loss of most managers, the state may lack some machines. The leader
    // must then poll at once, even if it knows of no machine.
    let was_recovered = input.state.epoch > 0;
    let must_poll_at_once = was_recovered && last_poll_at.is_none();
    let has_machines = input.state.instances.values().any(|record| !record.ended());
    let needs_polls = has_machines || must_poll_at_once;
    if !needs_polls || !input.observed.may_call(CallKey::ListMachines, input.now.mono) {
        return;
    }

    let leader_since = input.observed.since;
    let due_at = match last_poll_at {
        Some(polled_at) => polled_at + interval_ms,
        None if must_poll_at_once => leader_since,
        // A new leader polls soon, even if the usual interval is long.
        None => leader_since + FIRST_POLL_DELAY_MS.min(interval_ms),
    };
    if input.now.mono >= due_at {
        decisions.push(Decision::Call(PlannedCall::ListMachines));
    }
}

/// Returns how long to wait between two polls of the provider. Polls are rare while all is well,
/// because clouds limit requests, and frequent while something is changing or looks wrong.
fn shortest_poll_interval_ms(input: &PlanInput) -> u64 {
    let (state, observed) = (input.state, input.observed);
    let mut interval_ms = observed.polling.routine_interval_ms();
    for instance in state.instances.values().filter(|record| !record.ended()) {
        interval_ms = interval_ms.min(machine_poll_interval_ms(input, instance));
    }

    // Moving the cluster's public IP address changes the addresses of the old and the new machine.
    // Poll soon to learn them.
    let public_address_has_moved = observed.attachment.is_recent(input.now.mono);
    // A repeated launch call can create a second machine, which must be terminated.
    let has_duplicate_machines = observed.has_twins();
    // A disk may be waiting for a machine whose zone (`site`) the provider has not reported yet.
    let needs_zone = state.needs_disks() && state.machines().any(|machine| machine.site.is_none());
    // `disco recover` rebuilds the cluster after the loss of most managers, and raises `epoch`. It
    // can leave machines without a record, which must be terminated.
    let was_recovered = state.epoch > 0;
    let has_unrecorded_machines = was_recovered && unrecorded_machine_count(input) > 0;
    if public_address_has_moved || has_duplicate_machines || needs_zone || has_unrecorded_machines {
        interval_ms = interval_ms.min(frequent_poll_ms(input));
    }
    interval_ms
}

/// Returns the polling interval for a machine that is changing. Unless polls are free, it grows
/// with the time since any machine last changed.
fn frequent_poll_ms(input: &PlanInput) -> u64 {
    poll_interval_ms(input, POLL_ALERT_MS, 0)
}

/// Returns the polling interval for a situation that began at `since` and calls for a poll every
/// `desired_ms`. Only a provider whose polls are free gets that interval. For the others, the
/// interval grows with the time since the situation began or any machine last changed.
fn poll_interval_ms(input: &PlanInput, desired_ms: u64, since: u64) -> u64 {
    input.observed.polling.alert_ms(
        desired_ms,
        input.now.mono.saturating_sub(since.max(input.observed.machines_changed_at())),
    )
}

/// Returns how often the provider must be polled on account of `instance`, in milliseconds. The
/// interval is short if the machine has no node yet, is not in its desired state, or its node has
/// gone quiet. The provider can then confirm a failure before the node's timeout.
fn machine_poll_interval_ms(input: &PlanInput, instance: &InstanceRecord) -> u64 {
    let Some(node) = instance.node.and_then(|id| input.state.nodes.get(&id)) else {
        return frequent_poll_ms(input);
    };
    let polling = input.observed.polling;

    // Instead of a built-in cloud, the provider can be a script that the user wrote, whose routine
    // polls may be minutes apart. DNS records cannot wait that long for the machine's public
    // address.
    let provider_report = input.observed.found(instance.operation);
    let knows_public_address = provider_report.is_some_and(|it| it.public_address.is_some());
    if polling == ProviderPolling::Script && !knows_public_address {
        return frequent_poll_ms(input);
    }
    // This code runs on the leader, so the leader's own machine is evidently running.
    if node.id == input.me {
        return polling.routine_interval_ms();
    }
    other_node_poll_interval_ms(input, instance, node)
}

/// Returns how often the leader should poll the cloud provider to watch the machine `instance`,
/// which runs `node`. That node is not the leader itself.
///
/// Polls are most frequent if the node is unreachable. They are also frequent if it is silent or
/// its machine is changing state, and rare if all is well.
fn other_node_poll_interval_ms(
    input: &PlanInput,
    instance: &InstanceRecord,
    node: &NodeRecord,
) -> u64 {
    let polling = input.observed.polling;
    let last_message_at = input.observed.heard_at(node.id);
    // `poll_interval_ms` may lengthen the interval while the node stays silent, to save requests.
    let growing_interval = |initial_ms| poll_interval_ms(input, initial_ms, last_message_at);

    // Poll fastest if the node is unreachable, but has not been declared lost yet.
    if input.observed.is_unreachable(node.id) && node.state != NodeState::Lost {
        return growing_interval(POLL_URGENT_MS);
    }

    let silent_ms = input.now.mono.saturating_sub(last_message_at);
    let is_silent = silent_ms > SUSPICIOUS_SILENCE_MS.max(polling.min_interval_ms());
    match (instance.desired, instance.state) {
        // A machine that was stopped on purpose is expected to be silent.
        (InstanceDesired::Stopped, InstanceState::Stopped) => polling.routine_interval_ms(),
        _ if is_silent => growing_interval(POLL_ALERT_MS),
        (InstanceDesired::Running, InstanceState::Running) => polling.routine_interval_ms(),
        // The machine has yet to reach its desired state.
        _ => frequent_poll_ms(input),
    }
}
