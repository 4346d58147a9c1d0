//! Brings each machine into its desired state (running, stopped or terminated), and records what
//! the provider reports.
//!
//! A machine that should run but has stopped is started again, not replaced. `node_count.rs`
//! decides which machines should exist. The decision to launch a machine is a command in the log.
//! The launch has an operation id, so any leader may repeat the provider call. If a cloud makes a
//! second machine for it, that machine is ended.

use crate::logic::plan::{
    CallKey, Decision, ListedInstance, PlanInput, PlannedCall, ProviderPolling, volumes::disks,
};
use disco_model::{
    base::{ids::OperationId, limits::LAUNCH_RETRY_MAX_MS},
    cluster::node::NodeState,
    command::Command,
    machines::instance::{InstanceDesired, InstanceRecord, InstanceState},
    problem::Problem,
};
use std::collections::BTreeMap;

/// The intervals at which the leader asks the provider for its list of machines, if
/// `ProviderPolling` allows it. `ALERT` applies if something is suspicious, and `URGENT` applies if
/// a node is unreachable.
const DESCRIBE_ALERT_MS: u64 = 1_000;
const DESCRIBE_URGENT_MS: u64 = 100;
/// If a launch has no answer after this long, the provider's list of machines decides whether it
/// succeeded.
pub(super) const LAUNCH_SETTLES_AFTER_MS: u64 = 60_000;
/// Ask the provider more often once a node has been silent for longer than this.
const SUSPICIOUS_SILENCE_MS: u64 = 1_000;

pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for instance in input.state.instances.values().filter(|i| !i.ended()) {
        record_what_was_found(input, instance, decisions);
        pursue_desired_state(input, instance, decisions);
    }
    end_strays(input, decisions);
    end_twins(input, decisions);
    describe(input, decisions);
}

/// Why machines are not in their desired state. Machines with the same problem share one line.
pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    let mut names_by_problem: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for instance in input.state.instances.values().filter(|i| !i.ended() && !i.problem.is_empty()) {
        names_by_problem
            .entry(&instance.problem)
            .or_default()
            .push(instance.id.clone().unwrap_or_else(|| instance.pending_name()));
    }
    let line = |(why, instances): (&str, Vec<String>)| Problem::InstancesFail {
        instances,
        why: why.into(),
    };
    problems.extend(names_by_problem.into_iter().map(line));
}

/// Records the provider's answer in the state, for the next leader and for users.
fn record_what_was_found(
    input: &PlanInput,
    instance: &InstanceRecord,
    decisions: &mut Vec<Decision>,
) {
    let Some(found) = input.observed.found(instance.operation) else { return };
    let ListedInstance { id, address, state, problem, .. } = found;
    // The cluster has abandoned the launch, and the provider never answered the launch call. If the
    // provider does not list the machine either, assume that the machine was never created.
    let never_made = found.unlisted && instance.id.is_none() && is_settled(input, instance);
    let state = if never_made { InstanceState::Failed } else { state.unwrap_or(instance.state) };
    let id = id.clone().or_else(|| instance.id.clone());
    let same = id == instance.id
        && state == instance.state
        && *problem == instance.problem
        && (address.is_empty() || *address == instance.address);
    if !same {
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
fn is_settled(input: &PlanInput, instance: &InstanceRecord) -> bool {
    let launching = input.observed.is_under_way(CallKey::Launch(instance.operation));
    instance.desired == InstanceDesired::Terminated
        && !launching
        && input.waited_ms(instance.launched_ms) > LAUNCH_SETTLES_AFTER_MS
}

/// Whether the launch may be repeated. If the launch is too old, the provider may not recognize the
/// repeated call as the same launch. The first call is always safe, even if a clock has jumped
/// since the decision.
pub(super) fn may_repeat(input: &PlanInput, instance: &InstanceRecord) -> bool {
    instance.launched_ms + LAUNCH_RETRY_MAX_MS > input.stamp_ms()
        || input.observed.launches.is_new(instance.operation)
}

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
        // The provider has answered already, and the machine's id or the refusal is being written
        // to the log.
        let answered = input
            .observed
            .found(operation)
            .is_some_and(|found| found.id.is_some() || found.state == Some(InstanceState::Failed));
        // A script's cloud may not recognize a repeated launch. So wait until an earlier call has
        // arrived, and its machine is listed.
        let observed = input.observed;
        let is_early = observed.pace == ProviderPolling::Script
            && !observed.launches.is_last_call(operation, input.now.mono, observed.since);
        let is_wanted = instance.desired != InstanceDesired::Terminated && !input.state.destroying;
        if is_wanted && may_repeat(input, instance) && !answered && !is_early {
            call(PlannedCall::Launch(operation));
        }
        return;
    };

    match (instance.desired, instance.state) {
        (InstanceDesired::Running, InstanceState::Stopped)
            if disks::delays_start(input, instance) => {}
        (InstanceDesired::Running, InstanceState::Stopped) if !input.state.destroying => {
            call(PlannedCall::Start { operation, id })
        }
        (InstanceDesired::Stopped, InstanceState::Running | InstanceState::Pending) => {
            call(PlannedCall::Stop { operation, id })
        }
        (InstanceDesired::Terminated, _) => {
            // Terminate the machine only after `cluster/voters.rs` has removed its node from the
            // Raft group and from the cluster.
            let still_in = instance.node.is_some_and(|n| input.state.nodes.contains_key(&n));
            if !still_in {
                call(PlannedCall::Terminate { operation, id });
            }
        }
        _ => {}
    }
}

/// Terminates strays. A stray is a machine of this cluster that has no record in the state, or
/// whose record says that it has ended. This happens if a launch was recorded as failed although it
/// succeeded, or if the record was lost when the cluster was recovered after losing most of its
/// managers.
fn end_strays(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for (operation, id) in
        input.observed.strays().iter().filter(|(operation, _)| is_stray(input, operation))
    {
        let call = PlannedCall::Terminate { operation: *operation, id: id.clone() };
        if input.observed.may_call(call.key(), input.now.mono) {
            decisions.push(Decision::Call(call));
        }
    }
}

/// Terminates the second machine of a launch, once the state names the machine that stays.
fn end_twins(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let is_other = |(operation, id): &&(OperationId, String)| {
        input
            .state
            .instances
            .get(operation)
            .and_then(|instance| instance.id.as_ref())
            .is_some_and(|kept| kept != id)
    };
    let calls = input
        .observed
        .twins()
        .iter()
        .filter(is_other)
        .map(|(operation, id)| PlannedCall::EndTwin { operation: *operation, id: id.clone() });
    decisions.extend(
        calls
            .filter(|call| input.observed.may_call(call.key(), input.now.mono))
            .take(1)
            .map(Decision::Call),
    );
}

/// Whether the machine that is tagged with this operation id is a stray of this cluster (see
/// `end_strays`).
fn is_stray(input: &PlanInput, operation: &OperationId) -> bool {
    let is_of_cluster =
        operation.cluster == input.state.cluster && operation.epoch <= input.state.epoch;
    is_of_cluster && input.state.instances.get(operation).is_none_or(InstanceRecord::ended)
}

pub(super) fn billed_strays(input: &PlanInput) -> usize {
    input.observed.unaccounted().iter().filter(|operation| is_stray(input, operation)).count()
}

fn describe(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let calm_ms = input.observed.pace.calm_ms();
    let alert_ms = paced(input, DESCRIBE_ALERT_MS, 0);
    let is_alert =
        input.observed.attachment.is_recent(input.now.mono) || input.observed.has_twins();
    let mut every_ms = if is_alert { alert_ms.min(calm_ms) } else { calm_ms };
    for instance in input.state.instances.values().filter(|i| !i.ended()) {
        every_ms = every_ms.min(describe_interval_ms(input, instance));
    }
    // A disk may be waiting for a machine whose zone is not known yet.
    if input.state.needs_disks() && input.state.machines().any(|machine| machine.site.is_none()) {
        every_ms = every_ms.min(alert_ms);
    }
    // After a recovery from a lost majority, ask the provider at once, and ask often while there
    // are machines to end.
    let is_blind = input.state.epoch > 0 && input.observed.described_at().is_none();
    if input.state.epoch > 0 && billed_strays(input) > 0 {
        every_ms = every_ms.min(alert_ms);
    }
    let nothing_to_see = input.state.instances.values().all(|i| i.ended()) && !is_blind;
    if nothing_to_see || !input.observed.may_call(CallKey::Describe, input.now.mono) {
        return;
    }
    let first =
        input.observed.since + if is_blind { 0 } else { SUSPICIOUS_SILENCE_MS.min(every_ms) };
    let due = input.observed.described_at().map_or(first, |at| at + every_ms);
    if input.now.mono >= due {
        decisions.push(Decision::Call(PlannedCall::Describe));
    }
}

/// Returns the polling interval for a condition that calls for a poll every `wanted_ms`, and that
/// began at `since`.
fn paced(input: &PlanInput, wanted_ms: u64, since: u64) -> u64 {
    input
        .observed
        .pace
        .alert_ms(wanted_ms, input.now.mono.saturating_sub(since.max(input.observed.stirred_at())))
}

/// How often the provider must be polled on account of this instance, as an interval in
/// milliseconds.
fn describe_interval_ms(input: &PlanInput, instance: &InstanceRecord) -> u64 {
    let agrees = match instance.desired {
        InstanceDesired::Running => instance.state == InstanceState::Running,
        InstanceDesired::Stopped => instance.state == InstanceState::Stopped,
        InstanceDesired::Terminated => false,
    };
    let Some(node) = instance.node.and_then(|n| input.state.nodes.get(&n)) else {
        return paced(input, DESCRIBE_ALERT_MS, 0);
    };

    let pace = input.observed.pace;
    let heard_at = input.observed.heard_at(node.id);
    // DNS records wait for the public address, and the next calm list is minutes away.
    if pace == ProviderPolling::Script
        && input
            .observed
            .found(instance.operation)
            .is_none_or(|found| found.public_address.is_none())
    {
        return paced(input, DESCRIBE_ALERT_MS, 0);
    }
    if node.id == input.me {
        return pace.calm_ms();
    }
    if input.observed.is_unreachable(node.id) && node.state != NodeState::Lost {
        return paced(input, DESCRIBE_URGENT_MS, heard_at);
    }

    let silent =
        input.now.mono.saturating_sub(heard_at) > SUSPICIOUS_SILENCE_MS.max(pace.least_ms());
    // An instance that is stopped on purpose does not need frequent polling.
    let calm = agrees && (instance.desired == InstanceDesired::Stopped || !silent);
    if calm {
        pace.calm_ms()
    } else {
        paced(input, DESCRIBE_ALERT_MS, if silent { heard_at } else { 0 })
    }
}
