//! Decides when an upgrade of the cluster is finished: once the leader has seen every node run the
//! newer release for an hour, or earlier at an administrator's request.
//!
//! Each release can read the Raft log up to its *feature level*. Finishing an upgrade raises the
//! cluster's feature level. Until then, nodes can return to their previous release.

use crate::logic::{
    plan::{Decision, PlanInput},
    raft::Membership,
    state::{State, rough_duration},
};
use disco_model::{
    base::listing::some_of,
    cluster::node::{NodeRecord, NodeState},
    command::Command,
    problem::Problem,
};

/// Proposes to finish an upgrade once every node has run the newer release for long enough. This
/// allows that release's commands in the log, so older releases cannot read the log afterwards.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    // Wait while the membership changes. `common_feature_level` ignores lost nodes outside the Raft
    // group, but the change might be adding such a node to the group.
    if input.membership.pending || input.state.destroying {
        return;
    }
    // Find the newest feature level that all nodes understand, and check that they have for long
    // enough.
    let level = common_feature_level(input.state, input.membership);
    let stable_level = input
        .observed
        .feature_level_understood_for(input.upgrade_finishes_after_ms, input.now.mono);
    if stable_level == Some(level) && level > input.state.feature_level() {
        decisions.push(Decision::Propose(Command::FeatureLevelRaise(level)));
    }
}

/// Returns the newest feature level that every node reports it can read.
///
/// A lost node outside the Raft `group` does not count. It may be absent for months, and must be
/// upgraded before it can join the group again.
pub fn common_feature_level(state: &State, group: &Membership) -> u32 {
    relevant_nodes(state, group).map(|node| node.feature_level).min().unwrap_or_default()
}

/// Returns the cluster's new feature level if an administrator finishes the upgrade now.
///
/// # Errors
/// A message for the user if a node still runs an older release, or the Raft membership is
/// changing.
pub fn feature_level_to_allow(input: &PlanInput) -> Result<u32, String> {
    let nodes = || relevant_nodes(input.state, input.membership);
    let newest = nodes().map(|node| node.feature_level).max().unwrap_or_default();
    let outdated = nodes().find(|node| node.feature_level < newest);
    match outdated {
        Some(outdated) => Err(format!(
            "node {} still runs an older release: upgrade it first, or remove it with `disco node \
             rm`",
            outdated.name
        )),
        None if input.membership.pending => {
            Err("the set of managers is changing; try again in a moment".into())
        }
        None => Ok(newest),
    }
}

/// Whether the node's program is too old to read all commands that the log may contain.
pub(super) fn is_outdated(state: &State, node: &NodeRecord) -> bool {
    node.feature_level < state.feature_level_in_use.max(state.feature_level())
}

/// Adds a problem for each node that has missed an upgrade, for example because the node was lost
/// at the time the upgrade was finished.
pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    for node in
        input.state.servers().filter(|node| input.is_alive(node) && is_outdated(input.state, node))
    {
        problems.push(Problem::NodeOutdated { node: node.name.clone() });
    }
}

/// Returns a status note if an upgrade is unfinished, which means that some node understands newer
/// commands than the log may contain yet. The note names the nodes that are still to be upgraded,
/// or says for how long the upgrade can be undone.
pub(crate) fn note(input: &PlanInput) -> Option<String> {
    let nodes = || relevant_nodes(input.state, input.membership);
    let newest_level = nodes().map(|node| node.feature_level).max().unwrap_or_default();
    if newest_level <= input.state.feature_level() {
        return None;
    }

    let outdated: Vec<&str> = nodes()
        .filter(|node| node.feature_level < newest_level)
        .map(|node| node.name.as_str())
        .collect();
    if !outdated.is_empty() {
        return Some(format!(
            "an upgrade is in progress (not upgraded yet: {}); run `disco upgrade` to continue",
            some_of(&outdated)
        ));
    }

    let now = input.now.mono;
    let all_upgraded_at = input.observed.feature_level_changed_at().unwrap_or(now);
    let left_ms =
        input.upgrade_finishes_after_ms.saturating_sub(now.saturating_sub(all_upgraded_at));
    Some(format!(
        "every node is upgraded: `disco upgrade --back` is possible for another {}, or until \
         `disco upgrade --finish`",
        rough_duration(left_ms)
    ))
}

/// Returns the nodes whose release matters for an upgrade: the servers, except the lost ones outside
/// the Raft `group`. Devices never read the log, and catch up by themselves.
fn relevant_nodes<'a>(
    state: &'a State,
    group: &Membership,
) -> impl Iterator<Item = &'a NodeRecord> {
    let in_group = |node: &NodeRecord| node.member.is_some_and(|member| group.contains(member));
    state.servers().filter(move |node| node.state != NodeState::Lost || in_group(node))
}
