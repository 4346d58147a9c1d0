//! Finds the nodes to which the leader or other nodes cannot connect.
//!
//! A node behind NAT or a firewall can send reports and run tasks, but it gets no Raft messages, so
//! it must not be a manager (a Raft voter). To find out, the leader connects to each node when it
//! joins or changes its address, and then once a minute, or every 2 s after a failure.
//!
//! The other direction can fail too: a node may reach the leader at an address from its own
//! configuration, but not at the one that the leader advertises, to which Raft's answers go. Each
//! node reports whether it reaches the advertised address.
//!
//! Devices are left out: they make all connections themselves, and never vote.

use super::{reachability::ALIVE_WITHIN_MS, voters};
use crate::logic::plan::{CallKey, Decision, PlanInput, PlannedCall};
use disco_model::{
    base::{address_range::is_private_caller, ids::NodeId},
    cluster::{
        condition::NodeCondition,
        node::{NodeRecord, Role},
    },
    io::UnreachableCause,
    problem::Problem,
};
use std::{collections::BTreeMap, net::SocketAddr};

/// Tests, when due, whether the leader can connect to each server that is sending messages. A node
/// behind NAT can report and run tasks, but cannot be a manager.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let now = input.now.mono;
    for node in input.state.servers().filter(|node| node.id != input.me) {
        let was_heard_recently = input.observed.has_heard(node.id)
            && input.observed.heard_at(node.id) + ALIVE_WITHIN_MS >= now;

        // Also test a silent worker that could take over a departing manager's vote. It may be
        // silent only because it is still sending to managers that are gone.
        let is_worker = !node.has_joined_raft;
        let needs_test =
            was_heard_recently || (is_worker && voters::may_take_over_vote(input, node));
        if needs_test
            && input.observed.reach().is_due(node, now)
            && input.observed.may_call(CallKey::TestConnection(node.id), now)
        {
            decisions.push(Decision::Call(PlannedCall::TestConnection { node: node.id }));
        }
    }
}

/// Adds a problem for each node that the leader cannot call although it should vote, and for each
/// node that cannot connect to the leader's advertised address.
pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    let alive = || input.state.servers().filter(|node| input.is_alive(node));
    let is_harmless = is_harmless(input);
    problems.extend(alive().filter_map(|node| {
        input.node_unreachable_problem(node).filter(|problem| !is_harmless(node, problem))
    }));
    problems.extend(alive().filter_map(|node| input.leader_unreachable_problem(node)));
    problems.extend(cut_off_nodes(input));
}

/// Returns a problem for each node that the leader can reach, but that other nodes report they
/// cannot. This usually means that a firewall is open only for some nodes.
///
/// A node that even the leader cannot reach is left out. Such a node, behind NAT for example, opens
/// the connections to its peers from its own side, so they need not reach it.
fn cut_off_nodes(input: &PlanInput) -> Vec<Problem> {
    let is_reporting = |node: &NodeRecord| {
        input.is_alive(node) && input.observed.heard_at(node.id) + ALIVE_WITHIN_MS >= input.now.mono
    };
    let mut peers_of: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for peer in input.state.servers().filter(|peer| is_reporting(peer)) {
        for condition in input.observed.conditions.of(peer.id) {
            if let NodeCondition::CannotReach(node) = condition {
                peers_of.entry(*node).or_default().push(peer.name.clone());
            }
        }
    }
    let mut problems = Vec::new();
    for (id, peers) in peers_of {
        if let Some(node) = input.state.nodes.get(&id)
            && is_reporting(node)
            && input.observed.reach().is_reached(id)
        {
            problems.push(Problem::NodeCutOff {
                node: node.name.clone(),
                address: node.address.clone(),
                peers,
            });
        }
    }
    problems
}

/// Returns a function that says whether a node's connection problem is harmless. Only
/// `NodeUnreachable` can be: a machine behind NAT accepts no connections, but works fully as a
/// worker. A node must be reachable only if it is in the Raft group or is needed there.
fn is_harmless<'a>(input: &'a PlanInput) -> impl Fn(&NodeRecord, &Problem) -> bool + 'a {
    let lacks_voters = lacks_reachable_voters(input);
    move |node, problem| {
        // A node with a private address, in a cluster whose leader has a public one, is not
        // expected to become a manager.
        let leader = input.state.nodes.get(&input.me);
        let is_behind_router =
            has_private_address(node) && leader.is_some_and(|leader| !has_private_address(leader));
        let could_vote = || !is_behind_router && is_voter_candidate(input, node);
        let is_needed_as_voter = lacks_voters && could_vote();
        let is_in_raft_group = node.member.is_some();
        let must_be_reachable = is_in_raft_group || is_needed_as_voter;
        matches!(problem, Problem::NodeUnreachable { .. }) && !must_be_reachable
    }
}

/// Returns whether the Raft group would tolerate more failures if the leader could reach all nodes
/// that may vote.
fn lacks_reachable_voters(input: &PlanInput) -> bool {
    let max_voters = input.state.settings.managers as usize;
    let failures_tolerated = |nodes: usize| nodes.min(max_voters).saturating_sub(1) / 2;
    let candidates = || input.state.servers().filter(|node| is_voter_candidate(input, node));
    let reachable = candidates().filter(|node| input.is_alive_and_reachable(node)).count();
    failures_tolerated(reachable) < failures_tolerated(candidates().count())
}

/// Returns whether `node` is alive, may vote, and was not demoted by an administrator.
fn is_voter_candidate(input: &PlanInput, node: &NodeRecord) -> bool {
    input.is_alive(node)
        && node.preference != Some(Role::Worker)
        && voters::may_vote(input, node, node.preference)
}

fn has_private_address(node: &NodeRecord) -> bool {
    node.address.parse().is_ok_and(|address: SocketAddr| is_private_caller(address.ip()))
}

/// Returns the live nodes to which the leader cannot connect. For each node, one sentence gives the
/// reason, and the remedy if one is needed.
pub fn unreachable(input: &PlanInput) -> BTreeMap<NodeId, String> {
    let is_harmless = is_harmless(input);
    let mut explanations = BTreeMap::new();
    for node in input.state.servers().filter(|node| input.is_alive(node)) {
        let Some(problem) = input.node_unreachable_problem(node) else { continue };
        let explanation = match &problem {
            // The cluster does not need this node as a manager, so no remedy is needed.
            Problem::NodeUnreachable { node: name, leader, address }
                if is_harmless(node, &problem) =>
            {
                format!(
                    "{leader} cannot reach {name} at {address}, perhaps because it is behind a \
                     router: that node runs tasks, but cannot be a manager"
                )
            }
            _ => problem.to_string(),
        };
        explanations.insert(node.id, explanation);
    }
    explanations
}

impl PlanInput<'_> {
    /// How long calls between this leader and the node have been failing, in either direction, in
    /// milliseconds. `None`: no such failure is known.
    pub(in crate::logic::plan) fn unreachable_ms(&self, node: &NodeRecord) -> Option<u64> {
        if node.id == self.me {
            return None;
        }
        let reach = self.observed.reach();
        let to_node_since = reach.obstacle(node).map(|(_cause, since)| since);
        let to_leader_since = reach.no_way_back(node.id, self.now.mono);
        let earliest = [to_node_since, to_leader_since].into_iter().flatten().min()?;
        Some(self.now.mono.saturating_sub(earliest))
    }

    /// Returns a problem if `node` has been unable, for some time, to connect to the address that
    /// this leader advertises. The leader would never get that node's answers to Raft messages.
    fn leader_unreachable_problem(&self, node: &NodeRecord) -> Option<Problem> {
        if node.id == self.me {
            return None;
        }
        self.observed.reach().no_way_back(node.id, self.now.mono)?;
        let me = self.state.nodes.get(&self.me)?;
        Some(Problem::LeaderUnreachable {
            node: node.name.clone(),
            leader: me.name.clone(),
            address: me.address.clone(),
        })
    }

    /// Whether a node is alive, with no known connection failure in either direction between it and
    /// this leader.
    pub(in crate::logic::plan) fn is_alive_and_reachable(&self, node: &NodeRecord) -> bool {
        self.is_alive(node) && self.unreachable_ms(node).is_none()
    }

    /// Why this leader cannot call the node, or the node cannot call this leader.
    pub(super) fn connection_failure_text(&self, node: &NodeRecord) -> String {
        self.node_unreachable_problem(node)
            .or_else(|| self.leader_unreachable_problem(node))
            .map(|problem| problem.to_string())
            .unwrap_or_default()
    }

    /// Returns the problem that explains why this leader cannot connect to `node`, or `None` if no
    /// such failure is known.
    fn node_unreachable_problem(&self, node: &NodeRecord) -> Option<Problem> {
        if node.id == self.me {
            return None;
        }
        let (obstacle, _) = self.observed.reach().obstacle(node)?;
        let me = self.state.nodes.get(&self.me).map_or("the leader", |me| me.name.as_str());
        let (node, leader, address) = (node.name.clone(), me.to_owned(), node.address.clone());
        Some(match obstacle {
            UnreachableCause::NoConnection => Problem::NodeUnreachable { node, leader, address },
            UnreachableCause::OtherNode => Problem::NodeAddressWrong { node, leader, address },
            UnreachableCause::LargePackets => {
                Problem::NodeLosesLargePackets { node, leader, address }
            }
        })
    }
}
