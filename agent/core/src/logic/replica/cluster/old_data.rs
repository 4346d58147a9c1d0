//! Handles nodes that run from an old copy of their data folder, for example a restored disk. If
//! such a node has forgotten that it is a Raft member, the leader adds it again. The leader also
//! reports its findings in the status.

use super::{own_seat::LocalRaft, state_comparison::takes_part_in_comparison};
use crate::logic::{
    plan::{CallKey, PlannedCall},
    replica::Replica,
    state::State,
};
use disco_model::{
    base::ids::{MemberId, NodeId},
    io::LogLevel,
    problem::Problem,
    query::NodeReport,
};
use std::collections::BTreeMap;

/// How long the status keeps reporting that a node had old data.
const SHOWN_IN_STATUS_MS: u64 = 3_600_000;
/// A deposed leader steps down within this time.
const STEPS_DOWN_WITHIN_MS: u64 = 4_000;
/// Another leader is forgotten if it has not answered for this long.
const OTHER_LEADER_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(in crate::logic::replica) struct OutdatedNodes {
    /// The member that the leader has most recently found to lack entries.
    forgetful: Option<MemberWithLostEntries>,
    ahead: Option<NodeAhead>,
    /// Other nodes that claim to be the leader.
    leaders: BTreeMap<NodeId, LeaderClaims>,
}

/// A member that has lost entries which it had acknowledged.
#[derive(Clone, Copy, Debug)]
struct MemberWithLostEntries {
    member: MemberId,
    /// The log index that the member must reach again.
    needed_index: u64,
    found_at: u64,
}

/// A node that has reported a log index beyond the end of this leader's log.
#[derive(Clone, Copy, Debug)]
struct NodeAhead {
    node: NodeId,
    index: u64,
    reported_at: u64,
}

/// When another node first and last claimed to be the leader.
#[derive(Debug)]
struct LeaderClaims {
    first_at: u64,
    last_at: u64,
}

impl OutdatedNodes {
    pub(super) fn hear_other_leader(&mut self, node: NodeId, now: u64) {
        self.leaders.retain(|_, claims| claims.last_at + OTHER_LEADER_MS > now);
        self.leaders.entry(node).or_insert(LeaderClaims { first_at: now, last_at: now }).last_at =
            now;
    }

    /// Returns the name of the member that was found to lack log entries which it had acknowledged,
    /// and whether it has caught up. A member that has caught up is returned only for a limited
    /// time.
    fn member_with_lost_entries<'a>(
        &self,
        state: &'a State,
        raft: &LocalRaft,
        now: u64,
    ) -> Option<(&'a str, bool)> {
        let MemberWithLostEntries { member, needed_index, found_at } = self.forgetful?;
        let has_caught_up = raft.consensus()?.acknowledged_by(member)? >= needed_index;
        (!has_caught_up || found_at + SHOWN_IN_STATUS_MS > now)
            .then_some((&state.node_of_member(member)?.name, has_caught_up))
    }

    /// Returns a note for the status if a member recently came back with an old copy of its data
    /// folder, and has caught up with the log.
    pub(in crate::logic::replica) fn note(
        &self,
        state: &State,
        raft: &LocalRaft,
        now: u64,
    ) -> Option<String> {
        let (name, _) = self
            .member_with_lost_entries(state, raft, now)
            .filter(|(_, has_caught_up)| *has_caught_up)?;
        Some(format!(
            "node {name} came back with an old copy of its data folder, and has caught up with the \
             cluster's log. Check its volumes: they may be old, too"
        ))
    }

    /// Returns the leader's findings about old data folders: a member that still lacks entries
    /// which it had acknowledged, a node that has applied more entries than the leader's log
    /// contains, and other nodes that keep claiming to lead.
    pub(in crate::logic::replica) fn problems(
        &self,
        state: &State,
        raft: &LocalRaft,
        now: u64,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        let name_of = |node: NodeId| state.nodes.get(&node).map(|node| &node.name);
        if let Some((name_of, false)) = self.member_with_lost_entries(state, raft, now) {
            problems.push(Problem::NodeHasOldData { node: name_of.to_owned() });
        }
        if let Some(NodeAhead { node, index, reported_at }) = self.ahead
            && reported_at + SHOWN_IN_STATUS_MS > now
            && let Some(name_of) = name_of(node)
        {
            problems.push(Problem::WritesLost { node: name_of.clone(), index });
        }

        // A deposed leader steps down within seconds, so only a longer claim is a problem.
        let lasting = self.leaders.iter().filter(|(_, LeaderClaims { first_at, last_at })| {
            first_at + STEPS_DOWN_WITHIN_MS < *last_at && last_at + OTHER_LEADER_MS > now
        });
        for name_of in lasting.filter_map(|(node, _)| name_of(*node)) {
            problems.push(Problem::SecondLeader { node: name_of.clone() });
        }
        problems
    }
}

impl Replica {
    /// Checks whether Raft has found a member that lost log entries which it had acknowledged. A
    /// leader finds this out about a follower, and a follower about itself. Call this after
    /// processing Raft messages.
    pub(super) fn check_for_lost_entries(&mut self) {
        // Raft remembers such a "forgetful" member until it is taken here.
        let Some(member) =
            self.raft.consensus_mut().and_then(|consensus| consensus.take_forgetful())
        else {
            return;
        };
        if let Some(leading) = &mut self.leading {
            // Remember the member, so that the status can name it and tell when it has caught up.
            leading.old_data.forgetful = Some(MemberWithLostEntries {
                member,
                needed_index: self.applied.index(),
                found_at: self.now.mono,
            });
        } else {
            // This node itself has lost entries, so it must ask the others where their logs end
            // before it votes again. It does that after every restart anyway. But entries can also
            // vanish without a restart, when a running virtual machine is reverted to a snapshot.
            self.monitors.stale_data_check.start_asking_peers(self.now.mono);
            self.outbox.log(
                LogLevel::Warn,
                "this node lacks log entries that it has acknowledged: its data folder is an old \
                 copy"
                    .into(),
            );
        }
    }

    /// On the leader, checks a node's report for signs of an old data folder. If the node has
    /// applied entries beyond the end of the leader's log, the cluster has lost writes, which is
    /// noted for the status. If the node does not know that it is a Raft member, it is added again.
    pub(in crate::logic::replica) fn check_reported_data(&mut self, report: &NodeReport) {
        let is_settled = self.is_caught_up_leader();
        let (Some(leading), Some(consensus)) = (&mut self.leading, self.raft.consensus()) else {
            return;
        };

        // For a member that takes part in the comparison of states, that comparison reports this.
        let is_compared =
            report.state.is_some() && takes_part_in_comparison(&self.state, &self.config);
        if report.applied > consensus.last_index() && !is_compared {
            leading.old_data.ahead = Some(NodeAhead {
                node: report.node,
                index: report.applied,
                reported_at: self.now.mono,
            });
        }
        // Member ids only grow. If the node reports an older one or none, its data predates its
        // current membership, so add it again. If the report is merely outdated, the call changes
        // nothing.
        let assigned_member = self.state.nodes.get(&report.node).and_then(|node| node.member);
        if let Some(member) = assigned_member
            && report.member < Some(member)
            && consensus.membership().contains(member)
            && is_settled
            && leading.may_call(CallKey::AddMember(member), self.now.mono)
        {
            self.call(PlannedCall::AddMember { node: report.node, member });
        }
    }

    /// Orders a node to give up a Raft member id that it claims, but that is neither in the group
    /// nor assigned to any node.
    pub(in crate::logic::replica) fn remove_stray_member(
        &mut self,
        node: NodeId,
        member: MemberId,
    ) {
        let now = self.now.mono;
        let may_call = self
            .leading
            .as_ref()
            .is_some_and(|leading| leading.observed.may_call(CallKey::RemoveMember(member), now));
        let in_group =
            self.raft.consensus().is_some_and(|consensus| consensus.membership().contains(member));
        if may_call && !in_group && self.state.node_of_member(member).is_none() {
            self.call(PlannedCall::RemoveMember { node, member });
        }
    }
}
