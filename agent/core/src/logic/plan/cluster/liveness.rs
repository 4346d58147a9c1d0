//! Decides when a silent node is lost.
//!
//! If no message arrives, either the node is gone or the network is slow. The leader cannot
//! distinguish the two, so a node counts as lost only after a silence of `lost_after_ms`. If the
//! provider reports that the machine has stopped, that is better evidence, so the node is marked as
//! lost at once.
//!
//! A device sends a heartbeat only every 45 s, so it may be silent for much longer, unless the
//! leader has woken it.

use crate::logic::plan::{Decision, PlanInput};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{DEVICE_LOST_AFTER_MS, DEVICE_WAKES_WITHIN_MS, HANGS_AFTER_MS},
    },
    cluster::node::{NodeRecord, NodeState},
    command::Command,
    machines::instance::{InstanceDesired, InstanceState},
};

/// Proposes a new state for each node that has become ready, is lost, or has come back.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for node in input.state.nodes.servers_and_devices() {
        let (state, reason) = observed_state(input, node);
        if state != node.state {
            decisions.push(Decision::Propose(Command::NodeState { node: node.id, state, reason }));
        }
    }
}

/// Returns the state that `node` should have according to this leader's observations, and the
/// reason to record if that is a change.
///
/// A node is lost after a silence of `lost_after_ms`. It is lost sooner if there is better
/// evidence: the provider reports that its machine is not running, or the node announced that it
/// would stop and can no longer be reached.
fn observed_state(input: &PlanInput, node: &NodeRecord) -> (NodeState, String) {
    let alive_state = if node.drained { NodeState::Draining } else { NodeState::Ready };
    if node.id == input.me {
        return (alive_state, String::new());
    }
    let heard_at = input.observed.heard_at(node.id);
    let silent_ms = input.now.mono.saturating_sub(heard_at);

    if let Some(gone_reason) = machine_gone(input, node) {
        return (NodeState::Lost, gone_reason.into());
    }
    let announced_stop = input.observed.departures.contains(node.id);
    let is_unreachable = input.observed.is_unreachable(node.id);
    let is_overdue = if node.is_device() {
        let woken_at = input.observed.silent_since(node.id, input.state);
        silent_ms > DEVICE_LOST_AFTER_MS
            || woken_at.is_some_and(|at| input.now.mono > at + DEVICE_WAKES_WITHIN_MS)
    } else {
        silent_ms > input.lost_after_ms
    };
    if announced_stop && (is_unreachable || is_overdue) {
        return (NodeState::Lost, "it was stopped".into());
    }
    if is_overdue {
        return match node.state {
            // The node has not reported yet, so it may still be starting. If the start takes too
            // long, `machines/node_count.rs` replaces the machine or `joiners.rs` removes the node.
            // A device may just have been switched off.
            NodeState::Joining if !node.is_device() => (NodeState::Joining, String::new()),
            NodeState::Lost => (NodeState::Lost, node.lost_reason.clone()),
            _ => (NodeState::Lost, format!("silent for {:.1} s", silent_ms as f64 / 1000.0)),
        };
    }

    // A new leader counts silence from the start of its term. So a joining or lost node becomes
    // alive only once this leader has really heard from it.
    let is_in_contact = input.observed.has_heard(node.id) && !is_unreachable;
    match node.state {
        NodeState::Joining if is_in_contact => (alive_state, "ready".into()),
        NodeState::Lost if is_in_contact => (alive_state, "it sends messages again".into()),
        state => (state, node.lost_reason.clone()),
    }
}

/// Returns the provider's ids of the machines that should be running, but whose nodes have been
/// silent for so long that their processes may be hung.
pub fn silent_machines(input: &PlanInput) -> Vec<String> {
    let is_silent = |node: NodeId| {
        let silent_ms = input.now.mono.saturating_sub(input.observed.heard_at(node));
        node != input.me && input.state.nodes.contains_key(&node) && silent_ms > HANGS_AFTER_MS
    };
    let meant_to_run = input
        .state
        .instances
        .values()
        .filter(|instance| !instance.ended() && instance.desired == InstanceDesired::Running);
    meant_to_run
        .filter(|instance| instance.node.is_some_and(is_silent))
        .filter_map(|instance| instance.id.clone())
        .collect()
}

/// If the provider reports that the node's machine is not running, and the node has sent no message
/// since that report, returns the reason for marking the node as lost.
fn machine_gone(input: &PlanInput, node: &NodeRecord) -> Option<&'static str> {
    let instance = input.state.instance_of(node.id).filter(|record| record.id.is_some())?;
    let listed = input.observed.found(instance.operation)?;
    let listed_at = input.observed.last_polled_at()?;
    if input.observed.has_heard(node.id) && input.observed.heard_at(node.id) > listed_at {
        return None;
    }
    match listed.state {
        _ if listed.unlisted => Some("the provider does not list its machine"),
        Some(InstanceState::Stopped | InstanceState::Stopping) => Some("its machine is stopped"),
        Some(InstanceState::Terminated) => Some("its machine is gone"),
        _ => None,
    }
}
