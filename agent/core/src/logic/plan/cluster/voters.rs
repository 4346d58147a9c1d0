//! Chooses the Raft voters. Their number is odd, and does not exceed the cluster option `managers`.
//! The set changes through Raft's joint consensus, one change at a time.
//!
//! Nodes are chosen in this order: nodes that an administrator promoted, the leader, ready voters,
//! voters that were lost recently (to avoid needless changes), other nodes with a seat, other ready
//! nodes, nodes that an administrator demoted, and voters that have been lost for a long time.
//! Among equals, the node with the better score is chosen (`manager_score.rs`). A node is demoted
//! only when another node can take its seat, so no seat becomes empty. For this choice, a node to
//! which the leader cannot connect counts as lost, because it gets no Raft messages. In a cluster
//! of two nodes, one votes and the other is a learner. A node that is leaving the cluster is not
//! chosen. If the leader must stop voting, or its machine must end, it transfers leadership first.
//!
//! If no node can take the seat of a lost voter, the voter is removed after a while, and the number
//! of voters shrinks to the next odd number. So if five voters fail one after the other, even the
//! last node still has a quorum. The voters that are alive always form a majority of the chosen
//! set.
//!
//! A voter that says that it is about to stop (`departures.rs`) becomes a learner while its vote
//! still counts. It keeps its data.
//!
//! If all voters are present and the set has been the same for a while, a clearly better node
//! replaces a voter.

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
    machines::node_image::is_volunteer,
};

/// How long a lost voter keeps its seat if another node is available to take the seat.
const VOTER_SWAP_AFTER_MS: u64 = 30_000;
/// How long a lost voter keeps its seat if no other node can take the seat. Most machines restart
/// in less time.
const SHRINK_AFTER_MS: u64 = 60_000;
/// How long the last voter waits for a node that runs but cannot be called. It is enough for a
/// second try, and less than Docker's 10 s.
const HEIR_WAITS_MS: u64 = 7_000;

pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    if input.membership.pending {
        return;
    }
    if input.membership.is_joint() {
        decisions.extend(leave_joint(input));
        return;
    }
    let chosen = choose(input, None);
    let departures = &input.observed.departures;
    // A former leader stays until the workers have found this one. At the address of a machine that
    // is off, they would wait for seconds.
    let waits = || departures.are_gathering(input.now.mono) || expects_worker(input);
    if !departures.is_empty() && (waits() || !has_heir(input, &chosen)) {
        return;
    }
    let stays = chosen.voters.iter().any(|n| n.id == input.me)
        && node_count::must_end(input) != Some(input.me);
    if !stays && chosen.all().any(|n| can_succeed(input, n)) {
        transfer_leadership(input, &chosen, decisions);
    } else if let Some(change) = next_change(input, &chosen, decisions) {
        decisions.push(Decision::Change(change));
    }
    give_up_seats(input, &chosen, decisions);
}

/// Whether a node that may vote is present and does not depart.
fn has_heir(input: &PlanInput, chosen: &Chosen) -> bool {
    let mut staying = chosen.all().filter(|n| !input.observed.departures.contains(n.id));
    let is_present =
        |n: &NodeRecord| input.observed.has_heard(n.id) || input.observed.reach().is_reached(n.id);
    staying.any(|n| n.id == input.me || input.can_take_part(n) && is_present(n))
}

/// Whether this node could take a departing node's vote, if this leader reaches it.
pub(super) fn may_inherit(input: &PlanInput, node: &NodeRecord) -> bool {
    let departures = &input.observed.departures;
    !departures.is_empty()
        && !departures.contains(node.id)
        && input.is_alive(node)
        && may_vote(input, node, node.preference)
}

/// Whether this leader is new, and has yet to reach a worker that may vote.
fn expects_worker(input: &PlanInput) -> bool {
    let mut workers = input
        .state
        .nodes
        .values()
        .filter(|n| n.member.is_none() && may_vote(input, n, n.preference));
    let is_new = input.now.mono < input.observed.since + ALIVE_WITHIN_MS;
    is_new && workers.any(|n| input.can_take_part(n) && !input.observed.reach().is_reached(n.id))
}

pub(super) fn may_vote(input: &PlanInput, node: &NodeRecord, preference: Option<Role>) -> bool {
    let admitted = node.admitted == Role::Manager || preference == Some(Role::Manager);
    admitted && !upgrade::is_outdated(input.state, node) && !input.state.is_leaving(node)
}

/// Whether this leader departs, and has nobody to hand its vote to.
pub fn nobody_stays(input: &PlanInput) -> bool {
    let departures = &input.observed.departures;
    let Some(since) = departures.since(input.me) else { return false };
    // If the last voter goes, the cluster stands still. So a node that was not reached yet gets the
    // time for further tries.
    let may_run = |node: &NodeRecord| {
        input.now.mono < input.observed.heard_at(node.id) + input.lost_after_ms.min(LOST_AFTER_MS)
    };
    let expects_heir = input.now.mono < since + HEIR_WAITS_MS
        && input.state.nodes.values().any(|n| may_inherit(input, n) && may_run(n));
    !departures.are_gathering(input.now.mono)
        && !expects_heir
        && !has_heir(input, &choose(input, None))
}

/// Leaves the joint configuration. The leader may belong to the old set of voters but not to the
/// new set. This happens if the leader was the only voter, or was elected during the change. Such a
/// leader transfers leadership first, because a leader that removes itself can no longer commit
/// (and raft-rs panics).
fn leave_joint(input: &PlanInput) -> Option<Decision> {
    let my_seat = input.state.nodes.get(&input.me).and_then(|n| n.member);
    let stays = |member: &MemberId| input.membership.voters.contains(member);
    if my_seat.as_ref().is_some_and(stays) {
        return Some(Decision::Change(MembershipChange::LeaveJoint));
    }
    let successor =
        input.membership.voters.iter().copied().find(|member| (input.caught_up)(*member));
    successor.map(Decision::Transfer)
}

struct Chosen<'a> {
    voters: Vec<&'a NodeRecord>,
    learners: Vec<&'a NodeRecord>,
}

impl Chosen<'_> {
    fn all(&self) -> impl Iterator<Item = &NodeRecord> {
        self.voters.iter().chain(&self.learners).copied()
    }

    fn wants(&self, member: MemberId) -> bool {
        self.all().any(|n| n.member == Some(member))
    }
}

/// An administrator's request to promote or demote a node. The request is still being checked, and
/// is not stored in the state yet.
type Request = Option<(NodeId, Role)>;

/// Checks whether a node can be promoted or demoted now.
///
/// # Errors
/// The reason, as text for the user: no other manager can give up its seat, or no other node can
/// take the seat over.
pub fn can_change_role(input: &PlanInput, id: NodeId, role: Role) -> Result<(), String> {
    let Some(node) = input.state.nodes.get(&id) else { return Ok(()) };
    let name = &node.name;
    let votes = choose(input, Some((id, role))).voters.iter().any(|n| n.id == id);
    match role {
        _ if input.state.is_leaving(node) => Err(format!("node {name} is leaving the cluster")),
        Role::Manager if is_volunteer(node) => Err(format!(
            "node {name} is a volunteer node and cannot be a manager, because managers get all of \
             the cluster's keys"
        )),
        Role::Manager if !votes && !input.is_alive(node) => {
            Err(format!("node {name} is {}", node.state.as_str()))
        }
        Role::Manager if !votes && !input.can_take_part(node) => Err(input.why_apart(node)),
        Role::Manager if !votes => Err(format!(
            "{name} cannot replace a manager, because each was promoted by hand; run `disco node \
             demote` on one first"
        )),
        Role::Worker if votes => Err(format!(
            "no node can replace {name} as a manager: that needs a ready worker that is allowed to \
             be a manager"
        )),
        _ => Ok(()),
    }
}

/// A node's claim to a seat. Earlier variants are chosen first.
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
    /// It has a seat, but no vote.
    Member,
    Worker,
    /// A voter that an administrator demoted, or a leader that steps down.
    DemotedVoter,
    Demoted,
    /// Its machine must end.
    MustEnd,
    /// A lost voter that keeps its seat only if no other node can take it.
    LostLongAgo,
}

fn choose<'a>(input: &PlanInput<'a>, request: Request) -> Chosen<'a> {
    let mut ranked: Vec<(Rank, &NodeRecord)> = Vec::new();
    let mut lost_learners = Vec::new();
    let must_end = node_count::must_end(input);
    let leader_goes =
        input.observed.was_asked_to_step_down(input.now.mono) || must_end == Some(input.me);

    // Rank every node that may vote.
    for node in input.state.nodes.values() {
        let preference =
            request.filter(|(id, _)| *id == node.id).map(|(_, role)| role).or(node.preference);
        if !may_vote(input, node, preference) {
            continue;
        }
        let steps_down = node.id == input.me && leader_goes;
        let wanted = preference == Some(Role::Manager) && !steps_down;
        let unwanted = preference == Some(Role::Worker) || steps_down;
        let votes = node.member.is_some_and(|m| input.membership.voters.contains(&m));
        let learns = node.member.is_some_and(|m| input.membership.learners.contains(&m));
        if input.observed.departures.contains(node.id) {
            lost_learners.extend((votes || learns).then_some(node));
            continue;
        }
        // A node gets its first seat only after the leader has connected to it. Skip this condition
        // when checking an administrator's request, because the request is stored and can take
        // effect later.
        if request.is_none()
            && node.id != input.me
            && node.member.is_none()
            && !input.observed.reach().is_reached(node.id)
        {
            continue;
        }

        let (state, in_state_ms) = match input.unreachable_ms(node) {
            Some(ms) if input.is_alive(node) => (NodeState::Lost, ms),
            _ => (node.state, input.in_state_ms(node)),
        };
        let rank = match state {
            // This node's machine must end, so even a node that an administrator demoted is a
            // better choice. All leaders must agree on this rank. Otherwise the next leader would
            // transfer the leadership back to this node.
            NodeState::Ready | NodeState::Draining if must_end == Some(node.id) => Rank::MustEnd,
            NodeState::Ready | NodeState::Draining if wanted && votes => Rank::PromotedVoter,
            NodeState::Ready if wanted => Rank::Promoted,
            _ if node.id == input.me && !unwanted => Rank::Leader,
            NodeState::Ready | NodeState::Draining if votes && !unwanted => Rank::Voter,
            NodeState::Lost | NodeState::Joining if votes && in_state_ms < VOTER_SWAP_AFTER_MS => {
                Rank::LostRecently
            }
            NodeState::Ready if node.member.is_some() && !unwanted => Rank::Member,
            NodeState::Ready if !unwanted => Rank::Worker,
            NodeState::Ready | NodeState::Draining if votes => Rank::DemotedVoter,
            NodeState::Ready => Rank::Demoted,
            NodeState::Lost | NodeState::Joining if votes && in_state_ms < SHRINK_AFTER_MS => {
                Rank::LostLongAgo
            }
            NodeState::Lost if learns => {
                lost_learners.push(node);
                continue;
            }
            _ => continue,
        };
        ranked.push((rank, node));
    }

    if ranked.is_empty() && node_count::seats_block_replacement(input) {
        // The leader remains as the only voter, so that the other machines can end and make room
        // for a new one.
        ranked.extend(input.state.nodes.get(&input.me).map(|leader| (Rank::Leader, leader)));
    }

    // Choose an odd number of voters.
    let seats = (input.state.settings.managers as usize).min(ranked.len());
    let odd = if seats.is_multiple_of(2) { seats.saturating_sub(1) } else { seats };
    // Limit the number of lost voters: none in a set of one, one in a set of three, and so on. With
    // more lost voters, the live ones would not form a majority.
    let lately = ranked.iter_mut().filter(|(rank, _)| *rank == Rank::LostRecently);
    lately.skip(odd.saturating_sub(1) / 2).for_each(|(rank, _)| *rank = Rank::LostLongAgo);
    let able: Vec<&NodeRecord> = ranked
        .iter()
        .filter(|(rank, _)| matches!(rank, Rank::Member | Rank::Worker))
        .map(|(_, node)| *node)
        .collect();
    let mut voters = take_best(input, &mut ranked, odd, Vec::new());
    if let Some((worse, better)) = swap(input, &voters, &able, request) {
        ranked.push((Rank::Voter, voters[worse]));
        voters[worse] = better;
        ranked.retain(|(_, node)| node.id != better.id);
    }

    // Fill the remaining seats with learners.
    let mut learners = take_best(input, &mut ranked, seats, voters.clone()).split_off(odd);
    let room = (input.state.settings.managers as usize).saturating_sub(seats);
    learners.extend(lost_learners.into_iter().take(room));
    Chosen { voters, learners }
}

/// Adds nodes to `taken` until it has `seats` nodes, rank by rank. Within a rank, picks the node
/// that scores best in combination with those already taken.
fn take_best<'a>(
    input: &PlanInput,
    from: &mut Vec<(Rank, &'a NodeRecord)>,
    seats: usize,
    mut taken: Vec<&'a NodeRecord>,
) -> Vec<&'a NodeRecord> {
    while taken.len() < seats {
        let worth = |node: &NodeRecord| {
            manager_score::points(input, node) - manager_score::crowding(node, &taken)
        };
        let best = from
            .iter()
            .enumerate()
            .min_by_key(|(_, (rank, n))| (*rank, -worth(n), n.joined_ms, n.id));
        let Some(best) = best.map(|(place, _)| place) else { break };
        taken.push(from.swap_remove(best).1);
    }
    taken
}

/// The position of the voter to replace, and the node that replaces it. A voter is replaced only
/// while all voters are ready and the set is unchanged. The leader and nodes that an administrator
/// promoted or demoted are never replaced.
fn swap<'a>(
    input: &PlanInput,
    voters: &[&'a NodeRecord],
    able: &[&'a NodeRecord],
    request: Request,
) -> Option<(usize, &'a NodeRecord)> {
    let calm_since = input.observed.voters_since()?;
    let votes = |n: &NodeRecord| {
        input.can_take_part(n) && n.member.is_some_and(|m| input.membership.voters.contains(&m))
    };
    let calm = calm_since + input.swap_after_ms <= input.now.mono
        && voters.len() == input.membership.voters.len();
    if request.is_some() || !calm || !voters.iter().all(|n| votes(n)) {
        return None;
    }

    let steady = |n: &&&NodeRecord| input.in_state_ms(n) >= input.swap_after_ms;
    let mut best = None;
    for better in able.iter().filter(|n| !votes(n)).filter(steady) {
        let enough = if better.member.is_some() {
            manager_score::STILL_BETTER
        } else {
            manager_score::CLEARLY_BETTER
        };
        for worse in 0..voters.len() {
            if voters[worse].id == input.me || voters[worse].preference.is_some() {
                continue;
            }
            let gain = manager_score::gain(input, voters, worse, better);
            if gain >= enough && best.is_none_or(|(most, _, _)| gain > most) {
                best = Some((gain, worse, *better));
            }
        }
    }
    best.map(|(_, worse, better)| (worse, better))
}

fn can_succeed(input: &PlanInput, node: &NodeRecord) -> bool {
    let stays = node.id != input.me && !input.observed.departures.contains(node.id);
    stays
        && input.can_take_part(node)
        && node.member.is_some_and(|m| input.membership.voters.contains(&m))
}

/// Transfers leadership to a ready voter. Called when this leader is not among the chosen voters,
/// or its machine must end.
fn transfer_leadership(input: &PlanInput, chosen: &Chosen, decisions: &mut Vec<Decision>) {
    let able = chosen.all().filter(|n| can_succeed(input, n));
    let successor = able.filter_map(|n| n.member).find(|m| (input.caught_up)(*m));
    decisions.extend(successor.map(Decision::Transfer));
}

fn next_change(
    input: &PlanInput,
    chosen: &Chosen,
    decisions: &mut Vec<Decision>,
) -> Option<MembershipChange> {
    let group = input.membership;

    // First, every chosen node gets a seat and becomes at least a learner.
    for node in chosen.all().filter(|n| input.can_take_part(n)) {
        match node.member {
            None => decisions.push(Decision::Propose(Command::MemberAssign(node.id))),
            Some(member) if group.contains(member) || node.seated => {}
            Some(member) if input.observed.is_added(member) => {
                return Some(MembershipChange::AddLearner(member));
            }
            Some(member) => {
                if input.observed.may_call(CallKey::AddMember(member), input.now.mono) {
                    decisions
                        .push(Decision::Call(PlannedCall::AddMember { node: node.id, member }));
                }
            }
        }
    }

    // Then change the voters in one joint change, once all new voters have caught up.
    let want: Vec<MemberId> =
        chosen.voters.iter().filter_map(|n| n.member).filter(|m| group.contains(*m)).collect();
    let joins: Vec<MemberId> = want.iter().copied().filter(|m| !group.voters.contains(m)).collect();
    let leaves: Vec<MemberId> =
        group.voters.iter().copied().filter(|m| !want.contains(m)).collect();
    // Count only nodes from which this leader itself has received messages, because the previous
    // leader's records may be outdated. Without a majority of the new voters, the group could not
    // leave the joint configuration.
    let present = chosen
        .voters
        .iter()
        .filter(|n| n.id == input.me || input.can_take_part(n) && input.observed.has_heard(n.id))
        .count();
    let complete =
        !want.is_empty() && want.len() == chosen.voters.len() && 2 * present > want.len();
    if complete && (!joins.is_empty() || !leaves.is_empty()) {
        // A learner stops without waiting for the leader, and seems caught up for a moment longer.
        let is_there =
            |n: &NodeRecord| input.can_take_part(n) && !input.observed.is_unreachable(n.id);
        let able = |m: &MemberId| {
            (input.caught_up)(*m) && input.state.node_of_member(*m).is_some_and(is_there)
        };
        if !joins.iter().all(able) {
            return None;
        }
        let (learners, remove) = leaves.into_iter().partition(|m| chosen.wants(*m));
        return Some(MembershipChange::Joint { voters: joins, learners, remove });
    }

    // Finally, remove the learners that are no longer wanted.
    if joins.is_empty() && leaves.is_empty() {
        return group
            .learners
            .iter()
            .copied()
            .find(|m| !chosen.wants(*m))
            .map(MembershipChange::RemoveLearner);
    }
    None
}

/// Clears the seats of nodes that are no longer in the Raft group. Removes a leaving node from the
/// cluster once it has no seat.
fn give_up_seats(input: &PlanInput, chosen: &Chosen, decisions: &mut Vec<Decision>) {
    for node in input.state.nodes.values() {
        let inside = node.member.is_some_and(|m| input.membership.contains(m));
        if inside || node.id == input.me {
            continue;
        }
        if input.state.is_leaving(node) {
            match node.member {
                Some(_) => decisions.push(Decision::Propose(Command::MemberClear(node.id))),
                // The machine has ended, but the node still has volumes. The node's record stays
                // until a user removes the volumes.
                None if input.state.holds_data(node.id) => {}
                // The node might be the only manager that some worker knows, so it must stay until
                // it has told that worker who leads.
                None if input.is_alive(node) && waits_for_a_worker(input) => {}
                None if input.is_alive(node)
                    && crate::logic::plan::volumes::disks::delays_removal(input, node.id) => {}
                None => decisions.push(Decision::Propose(Command::NodeRemove(node.id))),
            }
            continue;
        }

        let Some(member) = node.member else { continue };
        if !node.seated {
            // The seat was never part of the group, and seat numbers are never reused. So no
            // `RemoveMember` call is needed, and such a call could collide with a later attempt to
            // give the node a seat. The node may have taken this seat meanwhile. In that case it
            // reports a seat that the state does not contain, and the leader then tells it to leave
            // the seat.
            if !chosen.wants(member) {
                decisions.push(Decision::Propose(Command::MemberClear(node.id)));
            }
            continue;
        }

        if input.observed.is_removed_member(member) {
            decisions.push(Decision::Propose(Command::MemberClear(node.id)));
        } else if input.is_alive(node)
            && input.observed.may_call(CallKey::RemoveMember(member), input.now.mono)
        {
            decisions.push(Decision::Call(PlannedCall::RemoveMember { node: node.id, member }));
        }
    }
}

/// Whether any live worker has yet to report to this leader. This does not stay true for long,
/// because a silent worker is soon marked as lost.
fn waits_for_a_worker(input: &PlanInput) -> bool {
    let mut workers = input
        .state
        .nodes
        .values()
        .filter(|node| node.member.is_none() && !input.state.is_leaving(node));
    workers.any(|node| input.is_alive(node) && !input.observed.has_heard(node.id))
}
