//! Chooses which nodes are the Raft group's voters (the managers) and learners, and changes the
//! group one step at a time, through joint consensus. All other nodes are workers.
//!
//! A node that is about to shut down announces this (a *departure*), so that another can take over.
//! A node's `preference` is the role that an administrator has requested for it.

use super::{manager_score, reachability::ALIVE_WITHIN_MS, upgrade};
use crate::logic::{
    plan::{CallKey, Decision, PlanInput, PlannedCall, machines::node_count},
    raft::MembershipChange,
};
use disco_model::{
    base::{
        ids::{MemberId, NodeId},
        limits::LOST_AFTER_MS,
    },
    cluster::node::{NodeRecord, NodeState, Role},
    command::Command,
};

/// How long a lost voter keeps its vote if another node is available to replace it.
const VOTER_SWAP_AFTER_MS: u64 = 30_000;
/// How long a lost voter keeps its vote if no other node can replace it. Most machines restart
/// in less time.
const SHRINK_AFTER_MS: u64 = 60_000;
/// How long the last voter waits for a node that runs but cannot be called. It is enough for a
/// second try, and less than Docker's 10 s.
const WAIT_FOR_SUCCESSOR_MS: u64 = 7_000;

/// Takes the next step towards the best set of Raft voters and learners: a membership change or a
/// transfer of leadership. Also cleans up after nodes that have left the group.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    if input.membership.pending {
        return;
    }
    if input.membership.is_joint() {
        decisions.extend(leave_joint(input));
        return;
    }
    let chosen = desired_group(input, None);
    if must_wait_during_shutdown(input, &chosen) {
        return;
    }

    // If this node must give up its vote or its machine, hand over the leadership first.
    let leader_stays = chosen.voters.iter().any(|node| node.id == input.me)
        && node_count::node_to_terminate(input) != Some(input.me);
    if !leader_stays && chosen.all().any(|node| can_become_leader(input, node)) {
        transfer_leadership(input, &chosen, decisions);
    } else if let Some(change) = next_change(input, &chosen, decisions) {
        decisions.push(Decision::Change(change));
    }
    clean_up_former_members(input, &chosen, decisions);
}

/// Returns whether the change to `chosen`, the desired voters and learners, must be postponed
/// because nodes are shutting down.
fn must_wait_during_shutdown(input: &PlanInput, chosen: &DesiredGroup) -> bool {
    let departures = &input.observed.departures;
    if departures.is_empty() {
        return false;
    }
    // Right after one node's announcement, wait for others. The whole cluster may be shutting down,
    // in which case it should keep its voters.
    let may_get_more_announcements = departures.may_get_more(input.now.mono);
    if may_get_more_announcements {
        return true;
    }
    // Suppose that the previous leader is shutting down, and this node has just taken over. The
    // previous leader exits as soon as the change takes its vote away. Workers that still call it
    // would then hang for seconds. So first let the workers learn of the new leader.
    if is_still_contacting_workers(input) {
        return true;
    }
    // Change nothing unless some node stays to take over.
    !has_remaining_member(input, chosen)
}

/// Returns whether `node` is a voter in the current Raft configuration.
fn is_voter(input: &PlanInput, node: &NodeRecord) -> bool {
    node.member.is_some_and(|member| input.membership.voters.contains(&member))
}

/// Returns whether any of the `chosen` nodes can carry on after the announced departures: it is not
/// about to stop, and is either this leader or known to be reachable.
fn has_remaining_member(input: &PlanInput, chosen: &DesiredGroup) -> bool {
    let mut staying = chosen.all().filter(|node| !input.observed.departures.contains(node.id));
    let is_present = |node: &NodeRecord| {
        input.observed.has_heard(node.id) || input.observed.reach().is_reached(node.id)
    };
    staying
        .any(|node| node.id == input.me || (input.is_alive_and_reachable(node) && is_present(node)))
}

/// Returns whether `node` could take over the vote of a manager that has announced that it will
/// stop, provided that the leader can reach it.
pub(super) fn may_take_over_vote(input: &PlanInput, node: &NodeRecord) -> bool {
    let departures = &input.observed.departures;
    !departures.is_empty()
        && !departures.contains(node.id)
        && input.is_alive(node)
        && may_vote(input, node, node.preference)
}

/// Whether this leader is new, and has yet to reach a worker that may vote.
fn is_still_contacting_workers(input: &PlanInput) -> bool {
    let mut workers = input
        .state
        .servers()
        .filter(|node| node.member.is_none() && may_vote(input, node, node.preference));
    let is_new = input.now.mono < input.observed.since + ALIVE_WITHIN_MS;
    is_new
        && workers.any(|node| {
            input.is_alive_and_reachable(node) && !input.observed.reach().is_reached(node.id)
        })
}

/// Returns whether `node` is allowed to be a Raft voter: it joined as a manager or `preference`
/// promotes it, its release can read the log, and it is not leaving the cluster.
pub(super) fn may_vote(input: &PlanInput, node: &NodeRecord, preference: Option<Role>) -> bool {
    let admitted = node.admitted_role == Role::Manager || preference == Some(Role::Manager);
    admitted
        && !node.is_device()
        && !upgrade::is_outdated(input.state, node)
        && !input.state.is_leaving(node)
}

/// Returns whether this leader is shutting down, and no other node can replace it as a voter.
/// Delaying the shutdown any longer is then pointless.
pub fn has_no_successor(input: &PlanInput) -> bool {
    let now = input.now.mono;
    let departures = &input.observed.departures;
    let Some(announced_at) = departures.since(input.me) else { return false };

    // Another announcement may follow shortly, as when the whole cluster shuts down. It is then too
    // early to tell which nodes stay.
    if departures.may_get_more(now) {
        return false;
    }
    // If the last voter stops, the cluster stands still. So wait a little for a node that could
    // take over, even if the leader has not connected to that node yet.
    let may_still_wait = now < announced_at + WAIT_FOR_SUCCESSOR_MS;
    if may_still_wait && input.state.servers().any(|node| is_possible_successor(input, node)) {
        return false;
    }
    // Compute the best possible Raft group. There is no successor if all its nodes are about to
    // stop or are unreachable.
    !has_remaining_member(input, &desired_group(input, None))
}

/// Returns whether `node` could take over a departing manager's vote, and has recently sent a
/// message.
fn is_possible_successor(input: &PlanInput, node: &NodeRecord) -> bool {
    let max_silence_ms = input.lost_after_ms.min(LOST_AFTER_MS);
    may_take_over_vote(input, node)
        && input.now.mono < input.observed.heard_at(node.id) + max_silence_ms
}

/// Leaves the joint configuration. The leader may belong to the old set of voters but not to the
/// new set. This happens if the leader was the only voter, or was elected during the change. Such a
/// leader transfers leadership first, because a leader that removes itself can no longer commit
/// (and raft-rs panics).
fn leave_joint(input: &PlanInput) -> Option<Decision> {
    let my_member_id = input.state.nodes.get(&input.me).and_then(|node| node.member);
    let stays = |member: &MemberId| input.membership.voters.contains(member);
    if my_member_id.as_ref().is_some_and(stays) {
        return Some(Decision::Change(MembershipChange::LeaveJoint));
    }
    let successor =
        input.membership.voters.iter().copied().find(|member| (input.caught_up)(*member));
    successor.map(Decision::Transfer)
}

struct DesiredGroup<'a> {
    voters: Vec<&'a NodeRecord>,
    learners: Vec<&'a NodeRecord>,
}

impl DesiredGroup<'_> {
    fn all(&self) -> impl Iterator<Item = &NodeRecord> {
        self.voters.iter().chain(&self.learners).copied()
    }

    fn includes(&self, member: MemberId) -> bool {
        self.all().any(|n| n.member == Some(member))
    }
}

/// An administrator's request to promote or demote a node. The request is still being checked, and
/// is not stored in the state yet.
#[derive(Clone, Copy)]
struct RoleChange {
    node: NodeId,
    role: Role,
}

/// Checks whether the node `id` can be promoted or demoted to `role` now, by choosing the voters as
/// if the request had been accepted. Accepts an unknown node.
///
/// # Errors
/// The reason, as text for the user. For example, the node is unreachable, no manager can make way
/// for it, or no other node can replace it.
pub fn can_change_role(input: &PlanInput, id: NodeId, role: Role) -> Result<(), String> {
    let Some(node) = input.state.nodes.get(&id) else { return Ok(()) };
    node.check_role_change(role)?;
    let name = &node.name;
    let future_group = desired_group(input, Some(RoleChange { node: id, role }));
    let would_vote = future_group.voters.iter().any(|voter| voter.id == id);
    match role {
        _ if input.state.is_leaving(node) => Err(format!("node {name} is leaving the cluster")),
        // A volunteer node is a machine that someone else has lent to the cluster.
        Role::Manager if node.is_volunteer() => Err(format!(
            "node {name} is a volunteer node and cannot be a manager, because managers get all of \
             the cluster's keys"
        )),
        Role::Manager if !would_vote && !input.is_alive(node) => {
            Err(format!("node {name} is {}", node.state.as_str()))
        }
        Role::Manager if !would_vote && !input.is_alive_and_reachable(node) => {
            Err(input.connection_failure_text(node))
        }
        Role::Manager if !would_vote => Err(format!(
            "{name} cannot replace a manager, because each was promoted by hand; run `disco node \
             demote` on one first"
        )),
        Role::Worker if would_vote => Err(format!(
            "no node can replace {name} as a manager: that needs a ready worker that is allowed to \
             be a manager"
        )),
        _ => Ok(()),
    }
}

/// A node's priority in the choice of voters. Earlier variants are chosen first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A voter that an administrator promoted.
    PromotedVoter,
    /// An administrator promoted it, and it does not vote yet.
    Promoted,
    Leader,
    Voter,
    /// A voter that has been lost for less than `VOTER_SWAP_AFTER_MS`.
    LostRecently,
    /// It has a member id but no vote, so it is a learner or is about to become one.
    Learner,
    Worker,
    /// A voter that an administrator demoted, or a leader that steps down.
    DemotedVoter,
    Demoted,
    /// Its machine must be terminated, so it is chosen only if no other live node is available. It
    /// keeps this rank after handing over the leadership, or its successor would hand that back.
    Surplus,
    /// A lost voter that keeps its vote only if no other node can take it.
    LostLongAgo,
}

/// Chooses which nodes should be the Raft group's voters and learners. For example, with
/// `managers: 3` and five healthy nodes, the three current voters stay. If one is lost for long, a
/// worker takes its place.
///
/// The number of voters is odd, and at most the cluster option `managers`. If no node can replace a
/// lost voter, the group shrinks after a while, so that the rest keeps a quorum.
///
/// `trial` is set to find out what an administrator's promotion or demotion would lead to.
fn desired_group<'a>(input: &PlanInput<'a>, trial: Option<RoleChange>) -> DesiredGroup<'a> {
    // Give each node a priority, its `Rank`. Roughly, promoted nodes come first, then the current
    // voters, then learners and workers, and last demoted and long-lost nodes. So the group changes
    // as little as possible.
    let Candidates { mut ranked, absent_members } = rank_nodes(input, trial);

    // `ranked` can be empty when all machines are due for replacement. If the cluster is also at
    // `max_nodes`, an old machine must be terminated before a new one can be launched. But Raft
    // members are never terminated. Break that deadlock by shrinking the group to the leader.
    if ranked.is_empty() && node_count::is_replacement_deadlocked(input) {
        ranked.extend(input.state.nodes.get(&input.me).map(|leader| (Rank::Leader, leader)));
    }

    // Choose an odd number of voters. For example, of two nodes, one votes and the other is a
    // learner.
    let max_members = input.state.settings.managers as usize;
    let group_size = max_members.min(ranked.len());
    let voter_count =
        if group_size.is_multiple_of(2) { group_size.saturating_sub(1) } else { group_size };
    // A recently lost voter may keep its vote in case it returns, but such voters must stay a
    // minority.
    limit_lost_voters(&mut ranked, voter_count);

    // Note the nodes that could replace a voter. Only working nodes get these two ranks.
    let ready_non_voters: Vec<&NodeRecord> = ranked
        .iter()
        .filter(|(rank, _)| matches!(rank, Rank::Learner | Rank::Worker))
        .map(|(_, node)| *node)
        .collect();

    // Take the `voter_count` best nodes out of `ranked`. The last argument lists the nodes that are
    // chosen already: none so far.
    let mut voters = take_best(input, &mut ranked, voter_count, Vec::new());

    // Within a rank, nodes differ in how well suited they are as managers (`manager_score`). Swap a
    // voter for a ready non-voter that is much better suited. The replaced voter returns to
    // `ranked`, so it may still become a learner.
    if trial.is_none()
        && let Some((replaced_index, replacement)) =
            find_better_voter(input, &voters, &ready_non_voters)
    {
        ranked.push((Rank::Voter, voters[replaced_index]));
        voters[replaced_index] = replacement;
        ranked.retain(|(_, node)| node.id != replacement.id);
    }

    // Extend a copy of the voters' list to `group_size` with the best remaining nodes. The added
    // ones are the learners.
    let mut members = take_best(input, &mut ranked, group_size, voters.clone());
    let mut learners = members.split_off(voter_count);

    // If places are still free, members that are lost or shutting down stay on as learners.
    let vacancies = max_members.saturating_sub(group_size);
    learners.extend(absent_members.into_iter().take(vacancies));
    DesiredGroup { voters, learners }
}

/// Gives the lowest rank to the recently lost voters that exceed a minority of `voter_count`, so
/// that the live voters can form a majority. For example, one of three voters may be lost.
fn limit_lost_voters(ranked: &mut [(Rank, &NodeRecord)], voter_count: usize) {
    let max_lost = voter_count.saturating_sub(1) / 2;
    let recently_lost = ranked.iter_mut().filter(|(rank, _)| *rank == Rank::LostRecently);
    for (rank, _) in recently_lost.skip(max_lost) {
        *rank = Rank::LostLongAgo;
    }
}

/// The nodes from which the Raft group is chosen.
struct Candidates<'a> {
    ranked: Vec<(Rank, &'a NodeRecord)>,
    /// Lost learners, and members that are about to stop. They stay as learners, and so keep their
    /// data, if the group has room for them.
    absent_members: Vec<&'a NodeRecord>,
}

/// Ranks the nodes that could be Raft voters. Separately lists the `absent_members`, which are lost
/// or shutting down: they cannot vote, but may stay as learners, and so keep their copy of the log.
///
/// `trial` is set to find out what an administrator's promotion or demotion would lead to.
fn rank_nodes<'a>(input: &PlanInput<'a>, trial: Option<RoleChange>) -> Candidates<'a> {
    let mut ranked = Vec::new();
    let mut absent_members = Vec::new();
    let surplus_node = node_count::node_to_terminate(input);
    for node in input.state.nodes.servers_and_devices() {
        let preference = match trial {
            Some(change) if change.node == node.id => Some(change.role),
            _ => node.preference,
        };
        if !may_vote(input, node, preference) {
            continue;
        }

        // A node that is shutting down must lose its vote now, while the node can still help to
        // commit that change.
        if input.observed.departures.contains(node.id) {
            if is_voter(input, node) || is_learner(input, node) {
                absent_members.push(node);
            }
            continue;
        }

        // A node joins the group only after the leader has connected to it. A trial ignores this,
        // because a promotion is stored and can take effect later.
        let is_newcomer = node.id != input.me && node.member.is_none();
        if trial.is_none() && is_newcomer && !input.observed.reach().is_reached(node.id) {
            continue;
        }

        let is_surplus = surplus_node == Some(node.id);
        if let Some(rank) = rank_of(input, node, preference, is_surplus) {
            ranked.push((rank, node));
        } else if is_lost_learner(input, node) {
            absent_members.push(node);
        }
    }
    Candidates { ranked, absent_members }
}

fn is_learner(input: &PlanInput, node: &NodeRecord) -> bool {
    node.member.is_some_and(|member| input.membership.learners.contains(&member))
}

fn is_lost_learner(input: &PlanInput, node: &NodeRecord) -> bool {
    is_learner(input, node) && matches!(state_for_raft(input, node), (NodeState::Lost, _))
}

/// Returns the state of `node`, and for how many milliseconds it has had it. A live node that the
/// leader cannot reach gets no Raft messages, so it counts as lost.
fn state_for_raft(input: &PlanInput, node: &NodeRecord) -> (NodeState, u64) {
    match input.unreachable_ms(node) {
        Some(unreachable_ms) if input.is_alive(node) => (NodeState::Lost, unreachable_ms),
        _ => (node.state, input.in_state_ms(node)),
    }
}

/// Returns the priority of `node` in the choice of voters, or `None` if it cannot be chosen.
/// `is_surplus` means that its machine must be terminated because the cluster is scaling down.
///
/// From best to worst: promoted nodes, the leader, voters, recently lost voters, learners, workers,
/// demoted nodes, surplus nodes, and voters that have been lost for long.
fn rank_of(
    input: &PlanInput,
    node: &NodeRecord,
    preference: Option<Role>,
    is_surplus: bool,
) -> Option<Rank> {
    // The node's state, and for how long it has had it. An unreachable node counts as lost here.
    let (state, in_state_ms) = state_for_raft(input, node);
    let is_ready = state == NodeState::Ready;
    let is_live = is_ready || state == NodeState::Draining;

    // A surplus node ranks low even if it leads or was promoted, because it must leave the group.
    if is_live && is_surplus {
        return Some(Rank::Surplus);
    }

    // A leader that must step down counts as demoted.
    let is_leader = node.id == input.me;
    let steps_down = is_leader && must_step_down(input, is_surplus);
    let preference = if steps_down { Some(Role::Worker) } else { preference };
    let is_demoted = preference == Some(Role::Worker);
    let votes = is_voter(input, node);

    match preference {
        Some(Role::Manager) if is_live && votes => Some(Rank::PromotedVoter),
        Some(Role::Manager) if is_ready => Some(Rank::Promoted),
        _ if is_leader && !is_demoted => Some(Rank::Leader),
        _ if votes => rank_of_voter(state, in_state_ms, is_demoted),
        _ if is_ready => Some(rank_of_ready_non_voter(node, is_demoted)),
        _ => None,
    }
}

/// Returns whether this leader must give up its vote: at a user's request, or because its machine
/// is surplus.
fn must_step_down(input: &PlanInput, is_surplus: bool) -> bool {
    input.observed.was_asked_to_step_down(input.now.mono) || is_surplus
}

/// Returns the priority of a current voter that has been in `state` for `in_state_ms`. Returns
/// `None` if it has been away for so long that it must lose its vote.
fn rank_of_voter(state: NodeState, in_state_ms: u64, is_demoted: bool) -> Option<Rank> {
    match state {
        // A demoted voter is still chosen if no other node can take its place.
        NodeState::Ready | NodeState::Draining if is_demoted => Some(Rank::DemotedVoter),
        NodeState::Ready | NodeState::Draining => Some(Rank::Voter),
        NodeState::Lost | NodeState::Joining => {
            if in_state_ms < VOTER_SWAP_AFTER_MS {
                // The voter may come back, so avoid a needless change.
                Some(Rank::LostRecently)
            } else if in_state_ms < SHRINK_AFTER_MS {
                // Any live node may now replace the voter, but the group does not shrink yet.
                Some(Rank::LostLongAgo)
            } else {
                None
            }
        }
    }
}

/// Returns the priority of a ready `node` that does not vote now. A node with a member id ranks
/// above a worker, because it has already begun to join the Raft group.
fn rank_of_ready_non_voter(node: &NodeRecord, is_demoted: bool) -> Rank {
    if is_demoted {
        Rank::Demoted
    } else if node.member.is_some() {
        Rank::Learner
    } else {
        Rank::Worker
    }
}

/// Moves the best `candidates` to `taken` until it has `size` nodes, and returns it.
///
/// A candidate's `Rank` is a priority class that comes from its present role: for example, a
/// current voter sorts before a learner, and a learner before a worker. Within one class, a score
/// of how well the node suits the job of a manager decides. If that is equal too, the older node
/// wins.
fn take_best<'a>(
    input: &PlanInput,
    candidates: &mut Vec<(Rank, &'a NodeRecord)>,
    size: usize,
    mut taken: Vec<&'a NodeRecord>,
) -> Vec<&'a NodeRecord> {
    while taken.len() < size {
        let sort_key = |index: &usize| {
            let (rank, node) = candidates[*index];

            // The penalty for sharing a zone with the nodes already taken spreads the group over
            // zones.
            let score =
                manager_score::points(input, node) - manager_score::same_zone_penalty(node, &taken);
            (rank, -score, node.joined_ms, node.id)
        };
        let Some(best_index) = (0..candidates.len()).min_by_key(sort_key) else { break };
        let (_, best) = candidates.swap_remove(best_index);
        taken.push(best);
    }
    taken
}

/// Looks for one of `candidates` that scores clearly better as a manager than one of
/// `wanted_voters`. Returns the index of the voter to replace and its replacement, for the swap
/// that gains most. `candidates` are the other ready nodes.
fn find_better_voter<'a>(
    input: &PlanInput,
    wanted_voters: &[&'a NodeRecord],
    candidates: &[&'a NodeRecord],
) -> Option<(usize, &'a NodeRecord)> {
    // Swap only in a settled group: the voters have not changed for a while, all wanted voters
    // vote and are reachable, and no other node votes.
    let unchanged_since = input.observed.voters_since()?;
    let is_reachable_voter =
        |node: &NodeRecord| input.is_alive_and_reachable(node) && is_voter(input, node);
    let is_settled = unchanged_since + input.swap_after_ms <= input.now.mono
        && wanted_voters.len() == input.membership.voters.len()
        && wanted_voters.iter().all(|node| is_reachable_voter(node));
    if !is_settled {
        return None;
    }

    let mut best = None;
    for &candidate in candidates {
        // Skip a candidate that votes already, or that has become ready only recently.
        let ready_for_ms = input.in_state_ms(candidate);
        if is_reachable_voter(candidate) || ready_for_ms < input.swap_after_ms {
            continue;
        }
        // A candidate with a member id is already on its way to becoming a voter. Require a smaller
        // gain of it, so that a small change of its score does not abort the swap.
        let has_swap_begun = candidate.member.is_some();
        let gain_min = if has_swap_begun {
            manager_score::STILL_BETTER
        } else {
            manager_score::CLEARLY_BETTER
        };
        for (index, voter) in wanted_voters.iter().enumerate() {
            // Never replace the leader, or a node that an administrator promoted or demoted.
            if voter.id == input.me || voter.preference.is_some() {
                continue;
            }
            let gain = manager_score::gain(input, wanted_voters, index, candidate);
            if gain >= gain_min && best.is_none_or(|(best_gain, _, _)| gain > best_gain) {
                best = Some((gain, index, candidate));
            }
        }
    }
    best.map(|(_, index, candidate)| (index, candidate))
}

/// Returns whether `node` can take over the leadership: it is another voter, is alive and
/// reachable, and is not about to stop.
fn can_become_leader(input: &PlanInput, node: &NodeRecord) -> bool {
    let stays = node.id != input.me && !input.observed.departures.contains(node.id);
    stays
        && input.is_alive_and_reachable(node)
        && node.member.is_some_and(|member| input.membership.voters.contains(&member))
}

/// Transfers leadership to a voter that has caught up with the log, if there is one. Called when
/// this leader is not among the chosen voters, or its machine must end.
fn transfer_leadership(input: &PlanInput, chosen: &DesiredGroup, decisions: &mut Vec<Decision>) {
    let able = chosen.all().filter(|n| can_become_leader(input, n));
    let successor = able.filter_map(|n| n.member).find(|m| (input.caught_up)(*m));
    decisions.extend(successor.map(Decision::Transfer));
}

/// Returns the next Raft membership change that brings the group closer to `chosen`, or `None` if
/// there is none or it must wait. Adds to `decisions` the commands and calls that prepare nodes to
/// join.
fn next_change(
    input: &PlanInput,
    chosen: &DesiredGroup,
    decisions: &mut Vec<Decision>,
) -> Option<MembershipChange> {
    // First, every chosen node enters the group as a learner.
    if let Some(member) = prepare_learners(input, chosen, decisions) {
        return Some(MembershipChange::AddLearner(member));
    }

    let group = input.membership;
    let desired_voters: Vec<MemberId> = chosen
        .voters
        .iter()
        .filter_map(|candidate| candidate.member)
        .filter(|id| group.contains(*id))
        .collect();
    let new_voters: Vec<MemberId> =
        desired_voters.iter().copied().filter(|id| !group.voters.contains(id)).collect();
    let former_voters: Vec<MemberId> =
        group.voters.iter().copied().filter(|id| !desired_voters.contains(id)).collect();

    // If the voters are right already, only unwanted learners remain to be removed.
    if new_voters.is_empty() && former_voters.is_empty() {
        let unwanted = group.learners.iter().find(|id| !chosen.includes(**id))?;
        return Some(MembershipChange::RemoveLearner(*unwanted));
    }

    // Change the voters in one joint change, once all new voters have joined and caught up.
    let have_all_joined = !desired_voters.is_empty() && desired_voters.len() == chosen.voters.len();
    let can_change = have_all_joined
        && is_majority_in_contact(input, &chosen.voters)
        && new_voters.iter().all(|id| is_ready_to_vote(input, *id));
    if !can_change {
        return None;
    }
    let (learners, remove) = former_voters.into_iter().partition(|id| chosen.includes(*id));
    Some(MembershipChange::Joint { voters: new_voters, learners, remove })
}

/// Prepares the `chosen` nodes to join the Raft group. Each first gets a member id, and is then
/// told to start Raft with that id. Returns the first member that has done so and can now be added
/// as a learner.
fn prepare_learners(
    input: &PlanInput,
    chosen: &DesiredGroup,
    decisions: &mut Vec<Decision>,
) -> Option<MemberId> {
    for node in chosen.all().filter(|candidate| input.is_alive_and_reachable(candidate)) {
        let Some(member) = node.member else {
            decisions.push(Decision::Propose(Command::MemberAssign(node.id)));
            continue;
        };
        // Skip a member that is in the group or has been in it: each id may join only once.
        if input.membership.contains(member) || node.has_joined_raft {
            continue;
        }
        // The call `AddMember` only tells the node to start Raft. It does not change the group.
        let has_started_raft = input.observed.is_added(member);
        if has_started_raft {
            return Some(member);
        }
        if input.observed.may_call(CallKey::AddMember(member), input.now.mono) {
            decisions.push(Decision::Call(PlannedCall::AddMember { node: node.id, member }));
        }
    }
    None
}

/// Returns whether a majority of the future `voters` is in contact with this leader. Without one,
/// the group could not leave the joint configuration. Only messages to this leader count, because
/// the previous leader's records may be outdated.
fn is_majority_in_contact(input: &PlanInput, voters: &[&NodeRecord]) -> bool {
    let is_in_contact = |node: &NodeRecord| {
        node.id == input.me
            || (input.is_alive_and_reachable(node) && input.observed.has_heard(node.id))
    };
    2 * voters.iter().filter(|node| is_in_contact(node)).count() > voters.len()
}

/// Returns whether the learner `member` has caught up with the log and is reachable. Both checks
/// are needed, because a learner that has stopped still looks caught up for a moment.
fn is_ready_to_vote(input: &PlanInput, member: MemberId) -> bool {
    let is_reachable = |node: &NodeRecord| {
        input.is_alive_and_reachable(node) && !input.observed.is_unreachable(node.id)
    };
    (input.caught_up)(member) && input.state.node_of_member(member).is_some_and(is_reachable)
}

/// Cleans up after the nodes that are outside the Raft group. A node that is leaving the cluster is
/// removed. Any other node loses its member id, which identified it within Raft. `chosen` is the
/// desired set of voters and learners.
fn clean_up_former_members(
    input: &PlanInput,
    chosen: &DesiredGroup,
    decisions: &mut Vec<Decision>,
) {
    for node in input.state.servers() {
        let is_in_group = node.member.is_some_and(|id| input.membership.contains(id));
        if is_in_group || node.id == input.me {
            continue;
        }
        if input.state.is_leaving(node) {
            decisions.extend(next_removal_step(input, node));
        } else {
            // The node goes on as a worker. First tell it to stop Raft, and then clear its id.
            decisions.extend(release_member_id(input, chosen, node));
        }
    }
}

/// Returns the next step in removing `node`, which is leaving the cluster and is outside the Raft
/// group: first clear its member id, and then delete its record.
fn next_removal_step(input: &PlanInput, node: &NodeRecord) -> Option<Decision> {
    if node.member.is_some() {
        return Some(Decision::Propose(Command::MemberClear(node.id)));
    }
    may_remove(input, node).then_some(Decision::Propose(Command::NodeRemove(node.id)))
}

/// Returns whether the record of `node`, which is leaving the cluster, may be removed now.
fn may_remove(input: &PlanInput, node: &NodeRecord) -> bool {
    // Even if the machine has ended, the record stays until a user removes the node's volumes.
    if input.state.holds_data(node.id) {
        return false;
    }
    if !input.is_alive(node) {
        return true;
    }
    // The node might be the only manager that some worker knows, so it must stay until
    // it has told that worker who leads. Its cloud disks can delay the removal too.
    !has_unheard_worker(input)
        && !crate::logic::plan::volumes::disks::delays_removal(input, node.id)
}

/// Returns the next step in taking the Raft member id away from `node`, which is not in the Raft
/// group. The leader first calls a former member to tell it to stop Raft, and clears its id once it
/// has done so. `chosen` is the desired set of voters and learners.
fn release_member_id(
    input: &PlanInput,
    chosen: &DesiredGroup,
    node: &NodeRecord,
) -> Option<Decision> {
    let member = node.member?;
    let clear_id = Decision::Propose(Command::MemberClear(node.id));
    let was_in_group = node.has_joined_raft;
    if !was_in_group {
        // The node got an id but never joined. It keeps the id if it is still meant to join.
        // Otherwise clear the id without calling the node, because a late call could disturb a new
        // attempt to add it.
        //
        // This is safe even if the node has started Raft meanwhile. Ids are never reused, so the
        // leader will see an unknown id in the node's reports, and then tell it to stop.
        return if chosen.includes(member) { None } else { Some(clear_id) };
    }
    if input.observed.is_removed_member(member) {
        return Some(clear_id);
    }
    if input.is_alive(node)
        && input.observed.may_call(CallKey::RemoveMember(member), input.now.mono)
    {
        return Some(Decision::Call(PlannedCall::RemoveMember { node: node.id, member }));
    }
    None
}

/// Whether any live worker has yet to report to this leader. This does not stay true for long,
/// because a silent worker is soon marked as lost.
fn has_unheard_worker(input: &PlanInput) -> bool {
    let mut workers =
        input.state.servers().filter(|node| node.member.is_none() && !input.state.is_leaving(node));
    workers.any(|node| input.is_alive(node) && !input.observed.has_heard(node.id))
}
