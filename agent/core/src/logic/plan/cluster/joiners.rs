//! Removes nodes that joined but never report.
//!
//! Such nodes can exist because any client with a valid token can join, even a client that does not
//! run `discod`. This file skips machines that the cluster has launched, because
//! `machines/node_count.rs` replaces them if they do not report.

use crate::logic::plan::{Decision, PlanInput};
use disco_model::{
    cluster::node::{NodeRecord, NodeState},
    command::Command,
};

/// Proposes to remove the nodes that joined but have not become ready within `join_expires_ms`.
/// Skips machines that the cluster launched itself, which are replaced instead, and devices, which
/// may have been switched off right after their enrolment.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let expired = |node: &&NodeRecord| {
        let waits = node.state == NodeState::Joining && input.state.instance_of(node.id).is_none();
        waits && input.in_state_ms(node) > input.join_expires_ms
    };
    let expired = input.state.servers().filter(expired);
    decisions.extend(expired.map(|node| Decision::Propose(Command::NodeRemove(node.id))));
}
