//! Records which leaders have written the log, and which managers had another state.
//!
//! A log forks if managers with old data elect a leader. Terms do not always show that, because
//! both branches can use the same term, and compaction drops the entries that differ. But a branch
//! begins with a leader's first entry. So a chain of digests over these entries tells whether
//! another member's log is a beginning of this one.

use crate::logic::{
    kinds,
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
    pub(super) differed: BTreeMap<NodeId, (u64, bool)>,
}

impl State {
    pub(in crate::logic::state) fn extend_lineage(
        &mut self,
        at: LogPosition,
        leader: NodeId,
        stamp_ms: u64,
    ) {
        if !self.allows(kinds::COMPARED_STATES) {
            return;
        }
        let digest = codec::fingerprint_of(&(self.lineage_digest(), at, leader, stamp_ms));
        let leaders = &mut self.lineage.get_or_insert_default().leaders;
        if leaders.len() == LEADERS_KEPT {
            leaders.pop_front();
        }
        leaders.push_back((at, digest));
    }

    pub(crate) fn lineage_digest(&self) -> u64 {
        self.lineage
            .as_ref()
            .and_then(|lineage| lineage.leaders.back())
            .map_or(0, |(_, digest)| *digest)
    }

    /// Whether the other member has certainly applied entries that this state, which is at the
    /// index `applied`, has not.
    pub(crate) fn has_forked_from(&self, other: &StateFacts, applied: u64) -> bool {
        if other.epoch != self.epoch {
            return false;
        }
        let Some(lineage) = self.lineage.as_ref() else {
            return false;
        };
        let LogPosition { term, index } = other.applied;
        // Raft begins each term with an empty entry, so the entry before `Leading` has the same
        // term.
        let missed_term = lineage
            .leaders
            .iter()
            .any(|(at, _)| at.index <= index.saturating_add(1) && at.term > term);
        let then = lineage.leaders.iter().rfind(|(at, _)| at.index <= index);
        // Beyond `applied`, a later term may have had a leader of which this state knows nothing
        // yet.
        missed_term
            || then.is_some_and(|(at, digest)| {
                *digest != other.lineage && (index <= applied || term == at.term)
            })
    }

    /// Like `has_forked_from`, for a member that has left the group. If that member had applied as
    /// much of this same log, it would know that it has left.
    pub(crate) fn has_forked_from_former(&self, other: &StateFacts, applied: u64) -> bool {
        self.has_forked_from(other, applied)
            || other.epoch == self.epoch && other.is_in_group && other.applied.index >= applied
    }

    pub(in crate::logic::state) fn node_differed(
        &mut self,
        id: NodeId,
        had_writes: bool,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get(&id).map(|node| node.name.clone()) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        let differed = &mut self.lineage.get_or_insert_default().differed;
        differed.retain(|node, _| self.nodes.contains_key(node));
        differed.insert(id, (self.stamp_ms, had_writes));
        self.event(
            "node.differed",
            &node,
            &Problem::set_aside(node.clone(), had_writes).to_string(),
        );
        CommandOutcome::Done
    }

    /// The nodes that had to set their data aside, each with the cluster's time at that moment.
    pub(crate) fn differed(&self) -> impl Iterator<Item = (u64, Problem)> {
        let all = self.lineage.iter().flat_map(|lineage| &lineage.differed);
        all.filter_map(|(node, (at_ms, had_writes))| {
            Some((*at_ms, Problem::set_aside(self.nodes.get(node)?.name.clone(), *had_writes)))
        })
    }
}
