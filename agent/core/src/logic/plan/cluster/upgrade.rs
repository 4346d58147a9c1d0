//! Decides when commands of a newer build may enter the log. This is the last step of an upgrade,
//! because older builds cannot read the log afterwards.
//!
//! The replicated limit (`State::kinds_allowed`) rises automatically once this leader has seen
//! every node run the newer build for an hour. An administrator can raise it earlier. Until the
//! limit rises, each node can return to its previous program.

use crate::logic::{
    plan::{Decision, PlanInput},
    raft::Membership,
    state::{State, rough},
};
use disco_model::{
    cluster::node::{NodeRecord, NodeState},
    command::Command,
    problem::Problem,
};

pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    // Wait while the membership changes. `kinds_known` ignores lost nodes outside the Raft group,
    // but the change might be adding such a node to the group.
    if input.membership.pending || input.state.destroying {
        return;
    }
    let settled = input.observed.kinds_known_for(input.older_programs_ms, input.now.mono);
    let known = kinds_known(input.state, input.membership);
    if settled == Some(known) && known > input.state.kinds_allowed() {
        decisions.push(Decision::Propose(Command::KindsAllow(known)));
    }
}

/// The newest kind of command that every node understands, as the nodes report it. A lost node
/// outside the group does not count. It may be absent for months, and it gets a newer program
/// before it gets a seat again.
pub fn kinds_known(state: &State, group: &Membership) -> u32 {
    counted(state, group).map(|n| n.commands_known).min().unwrap_or_default()
}

/// The newest kind to allow if an administrator finishes the upgrade now.
///
/// # Errors
/// Explains to the user why the upgrade cannot be finished now, for example by naming a node that
/// still runs an older program.
pub fn kinds_to_allow(input: &PlanInput) -> Result<u32, String> {
    let newest =
        counted(input.state, input.membership).map(|n| n.commands_known).max().unwrap_or_default();
    let old = counted(input.state, input.membership).find(|n| n.commands_known < newest);
    match old {
        Some(old) => Err(format!(
            "node {} still runs an older release: upgrade it first, or remove it with `disco node \
             rm`",
            old.name
        )),
        None if input.membership.pending => {
            Err("the set of managers is changing; try again in a moment".into())
        }
        None => Ok(newest),
    }
}

/// Whether the node's program is too old to read all commands that the log may contain.
pub(super) fn is_outdated(state: &State, node: &NodeRecord) -> bool {
    node.commands_known < state.kinds_in_use.max(state.kinds_allowed())
}

/// Adds a problem for each node that has missed an upgrade, for example because the node was lost
/// at the time the upgrade was finished.
pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    for node in input
        .state
        .nodes
        .values()
        .filter(|node| input.is_alive(node) && is_outdated(input.state, node))
    {
        problems.push(Problem::NodeOutdated { node: node.name.clone() });
    }
}

/// Returns a status note about an unfinished upgrade. The status does not list an unfinished
/// upgrade as a problem.
pub(crate) fn note(input: &PlanInput) -> Option<String> {
    let newest =
        counted(input.state, input.membership).map(|n| n.commands_known).max().unwrap_or_default();
    if newest <= input.state.kinds_allowed() {
        return None;
    }
    let old: Vec<&str> = counted(input.state, input.membership)
        .filter(|n| n.commands_known < newest)
        .map(|n| n.name.as_str())
        .collect();
    if !old.is_empty() {
        return Some(format!(
            "an upgrade is in progress (not upgraded yet: {}); run `disco upgrade` to continue",
            old.join(", ")
        ));
    }
    let left = input.older_programs_ms.saturating_sub(
        input.now.mono.saturating_sub(input.observed.kinds_since().unwrap_or(input.now.mono)),
    );
    Some(format!(
        "every node is upgraded: `disco upgrade --back` is possible for another {}, or until \
         `disco upgrade --finish`",
        rough(left)
    ))
}

fn counted<'a>(state: &'a State, group: &Membership) -> impl Iterator<Item = &'a NodeRecord> {
    let in_group = |n: &NodeRecord| n.member.is_some_and(|member| group.contains(member));
    state.nodes.values().filter(move |n| n.state != NodeState::Lost || in_group(n))
}
