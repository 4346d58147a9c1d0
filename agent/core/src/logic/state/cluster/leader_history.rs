//! Detects managers whose Raft log has forked from ours.
//!
//! A log can fork if managers that were restored from old disks elect a leader. Terms do not always
//! show that, because both branches can use the same term, and compaction drops the entries that
//! differ. But each branch begins with a new leader's first entry. So the state keeps a hash chain
//! over these entries, the *lineage*, and managers compare their hashes.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{codec, ids::NodeId},
    cluster::state_comparison::StateFacts,
    problem::Problem,
    query::LogPosition,
};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, VecDeque};

const LEADERS_KEPT: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LeaderHistory {
    /// The newest `Leading` entries, oldest first, each with a digest of itself and all earlier
    /// ones.
    #[n(0)]
    leaders: VecDeque<(LogPosition, u64)>,
    /// When each node last differed, and whether its log had forked.
    #[n(1)]
    pub(super) divergences: BTreeMap<NodeId, (u64, bool)>,
}

impl LeaderHistory {
    /// Whether a Raft term later than `term` had certainly begun at the log `index`.
    ///
    /// `leaders` has the position of the entry with which each leader announced itself. Raft writes
    /// an empty entry before that one. For example, if a leader announced itself at index 8, its
    /// term began at index 7 or earlier.
    fn has_later_term_at(&self, index: u64, term: u64) -> bool {
        let next_index = index.saturating_add(1);
        self.leaders
            .iter()
            .any(|(announced, _)| announced.index <= next_index && announced.term > term)
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records that `leader` began to lead at this log `position`. Each record has a hash that also
    /// covers all earlier records, so two members can tell from one hash whether their logs were
    /// written by the same sequence of leaders.
    pub(in crate::logic::state) fn extend_lineage(
        &mut self,
        position: LogPosition,
        leader: NodeId,
        stamp_ms: u64,
    ) {
        // The lineage is part of the state, so it begins only once the whole cluster is upgraded.
        if !self.allows(levels::COMPARED_STATES) {
            return;
        }
        let digest = codec::fingerprint_of(&(self.lineage_digest(), position, leader, stamp_ms));
        let leaders = &mut self.lineage.get_or_insert_default().leaders;
        if leaders.len() == LEADERS_KEPT {
            leaders.pop_front();
        }
        leaders.push_back((position, digest));
    }

    pub(crate) fn lineage_digest(&self) -> u64 {
        self.lineage
            .as_ref()
            .and_then(|lineage| lineage.leaders.back())
            .map_or(0, |(_, digest)| *digest)
    }

    /// Records that the state of the manager `id` differed from the majority's, so that it must set
    /// its own data aside. `had_writes` says that its log had forked, so it had entries that the
    /// cluster lacks.
    pub(in crate::logic::state) fn record_divergence(
        &mut self,
        id: NodeId,
        had_writes: bool,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get(&id).map(|node| node.name.clone()) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        let differed = &mut self.lineage.get_or_insert_default().divergences;
        differed.retain(|node, _| self.nodes.contains_key(node));
        differed.insert(id, (self.stamp_ms, had_writes));
        self.event(
            "node.differed",
            &node,
            &Problem::set_aside(node.clone(), had_writes).to_string(),
        );
        CommandOutcome::Done
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns true if another Raft member has certainly applied entries that are not part of this
    /// node's log.
    ///
    /// `other` is that member's report: the term and index of its last applied entry, and its
    /// newest lineage hash. `applied` is the last index that this node has applied. Our own
    /// `self.lineage` lists where each leader's entries begin, with the hash up to that leader.
    pub(crate) fn has_forked_from(&self, other: &StateFacts, applied: u64) -> bool {
        // The epoch changes when a user rebuilds a Raft group that has lost its quorum. Logs from
        // different epochs cannot be compared.
        if other.epoch != self.epoch {
            return false;
        }
        let Some(lineage) = self.lineage.as_ref() else {
            return false;
        };
        let LogPosition { term, index } = other.applied;

        // Suppose that the other member's entry 100 is from term 3, but in our log term 4 began at
        // entry 90. Then the two entries 100 differ.
        if lineage.has_later_term_at(index, term) {
            return true;
        }

        // Otherwise, find the leader that wrote this index according to our log, and compare
        // hashes.
        let leader_at_index = lineage.leaders.iter().rfind(|(start, _)| start.index <= index);
        let Some((leader_start, our_hash)) = leader_at_index else { return false };
        // Different hashes prove nothing if we are merely behind. For example, if we are at entry
        // 80 in term 3 and the other member is at entry 100 in term 4, we may yet receive that
        // term.
        let may_know_newer_leader = index > applied && term != leader_start.term;
        *our_hash != other.lineage && !may_know_newer_leader
    }

    /// Like `has_forked_from`, for a member that has left the group. If that member had applied as
    /// much of this same log, it would know that it has left.
    pub(crate) fn has_forked_from_former(&self, other: &StateFacts, applied: u64) -> bool {
        self.has_forked_from(other, applied)
            || other.epoch == self.epoch && other.is_in_group && other.applied.index >= applied
    }

    /// The nodes that had to set their data aside, each with the cluster's time at that moment.
    pub(crate) fn divergence_problems(&self) -> impl Iterator<Item = (u64, Problem)> {
        let all = self.lineage.iter().flat_map(|lineage| &lineage.divergences);
        all.filter_map(|(node, (at_ms, had_writes))| {
            Some((*at_ms, Problem::set_aside(self.nodes.get(node)?.name.clone(), *had_writes)))
        })
    }
}
