//! Detects and repairs a manager whose copy of the cluster's state differs from the majority's
//! (`docs/guides/recovery.md`).
//!
//! With its Raft messages, each member sends the leader its log position, which reveals a forked
//! log, and a recent digest (hash) of its state, which reveals any other difference. If a member
//! disagrees with the majority, the leader records that in the Raft log, and replaces the member's
//! data with a snapshot. If the leader itself disagrees, it steps down, and its successor repairs
//! it.
//!
//! A manager that is trying out a new release takes no part: `disco upgrade` checks its state.
//!
//! A manager computes a digest every 4 s while there are writes, and after the last write. For a
//! larger state, the interval is 4 s for each MiB, rounded up to a power of two.

use super::{digests::StateDigests, own_seat::ChangeKind, state_mismatches::StateReplacement};
use crate::logic::{
    levels,
    replica::{Config, Replica},
    state::{HOUR_MS, State},
};
use disco_model::{
    base::ids::{MemberId, NodeId},
    cluster::state_comparison::{SET_ASIDE, StateFacts},
    command::Command,
    io::{LogLevel, StorageBatch},
    problem::Problem,
    query::NodeReport,
};
use std::ops::Range;

/// How long an outvoted leader leaves the elections to the others.
const ABSTAINS_MS: u64 = 15_000;
/// If a node leads and is outvoted again within this time, the other managers do not agree among
/// themselves either. The leader's state then prevails.
const PREVAILS_MS: u64 = 60_000;
const SNAPSHOT_EVERY_MS: u64 = 10_000;
/// For how long the status has a problem, and then a note, about data that was set aside.
const PROBLEM_MS: Range<u64> = 0..HOUR_MS;
const NOTE_MS: Range<u64> = HOUR_MS..7 * 24 * HOUR_MS;

#[derive(Default)]
pub(in crate::logic::replica) struct StateComparison {
    digests: StateDigests,
    /// How often this process has dropped its state.
    dropped: u64,
    stepped_down_at: Option<u64>,
}

impl StateComparison {
    /// Returns an id for this node's current data. It changes when the process restarts and when
    /// the data is replaced, so that messages about earlier data can be ignored.
    pub(super) fn data_id(&self, config: &Config) -> u64 {
        config.boot.wrapping_add(self.dropped)
    }

    pub(super) fn forget_state(&mut self) {
        *self = StateComparison { dropped: self.dropped + 1, ..StateComparison::default() };
    }

    fn stepped_down_within(&self, ms: u64, now: u64) -> bool {
        self.stepped_down_at.is_some_and(|at| now < at + ms)
    }
}

/// Whether this node takes part in state comparisons. Earlier releases compute a different digest.
/// A program on trial is instead checked by `disco upgrade`, which rolls back if the state differs.
pub(super) fn takes_part_in_comparison(state: &State, config: &Config) -> bool {
    state.allows(levels::COMPARED_STATES)
        && config.rollback_feature_level.is_none()
        && state.servers().nth(1).is_some()
}

impl Replica {
    /// Returns what this member tells the leader about its state, so that the leader can detect a
    /// difference. Returns `None` on the leader, and on a node that takes no part in comparisons.
    pub(super) fn state_facts(&self) -> Option<StateFacts> {
        let consensus = self.raft.consensus().filter(|consensus| {
            !consensus.is_leader() && takes_part_in_comparison(&self.state, &self.config)
        })?;
        Some(StateFacts {
            // An id that changes when this node restarts or is repaired. The leader then drops what
            // it has concluded about the node before.
            incarnation: self.monitors.state_comparison.data_id(&self.config),
            // The number of runs of `disco recover`. Logs from different epochs cannot be compared.
            epoch: self.state.epoch,
            term: consensus.term(),
            applied: consensus.position_of(self.applied.index()).unwrap_or_default(),
            // A hash of the sequence of leaders that wrote this log. It differs if logs have
            // forked.
            lineage: self.state.lineage_digest(),
            digest: self.monitors.state_comparison.digests.newest(),
            is_in_group: consensus.membership().contains(consensus.member()),
        })
    }

    /// Called after the log entry at `index` was applied. Computes a digest of the state if that
    /// entry begins a new period. All members choose the same entries, so their digests can be
    /// compared.
    pub(in crate::logic::replica) fn digest_if_due(&mut self, index: u64, stamp_ms: u64) {
        if let Some(consensus) = self.raft.consensus()
            && takes_part_in_comparison(&self.state, &self.config)
        {
            self.monitors.state_comparison.digests.handle_entry(
                index,
                stamp_ms,
                &self.state,
                consensus,
                self.now.mono,
            );
        }
    }

    /// On the leader, compares the state of the member on node `from` with the leader's own, and
    /// suspends replication to that member if its log has forked. `facts` came with a batch of Raft
    /// messages.
    ///
    /// Returns whether those messages may be used. They may not if they come from a former member
    /// with a forked log, or from a suspended member's earlier process or data.
    pub(in crate::logic::replica) fn hear_state(
        &mut self,
        from: NodeId,
        facts: Option<StateFacts>,
    ) -> bool {
        let member = if takes_part_in_comparison(&self.state, &self.config) {
            self.state.nodes.get(&from).and_then(|node| node.member)
        } else {
            None
        };
        let consensus = self.raft.consensus_mut().filter(|consensus| consensus.is_leader());
        let (Some(leading), Some(consensus), Some(member)) = (&mut self.leading, consensus, member)
        else {
            return true;
        };

        // A member that sends no facts takes no part in the comparison.
        let Some(facts) = facts else {
            leading.state_comparisons.0.remove(&member);
            consensus.set_suspended(member, false);
            return true;
        };

        // A former member whose log has forked must not count as heard before `check_former_member`
        // has handled its report, and has told it to set its data aside.
        let has_left =
            self.state.nodes[&from].has_joined_raft && !consensus.membership().contains(member);
        if has_left && self.state.has_forked_from_former(&facts, self.applied.index()) {
            return false;
        }

        // Skip facts from another term or epoch. Also skip those without a log position, because
        // they would look like those of a member that agrees.
        if (facts.term, facts.epoch) != (consensus.term(), self.state.epoch)
            || facts.applied.index == 0
        {
            return true;
        }

        // The incarnation changes when the member restarts or gets new data. Ignore late messages
        // from before that.
        let verdict = leading.state_comparisons.0.entry(member).or_default();
        if verdict.former == Some(facts.incarnation) {
            return false;
        }
        verdict.hear(facts.incarnation, self.now.mono);
        verdict.has_forked |= self.state.has_forked_from(&facts, self.applied.index())
            || consensus.lacks(facts.applied);
        if let Some((index, digest)) = facts.digest
            && let Some(leader_digest) = self.monitors.state_comparison.digests.at(index)
        {
            verdict.record_digest(index, leader_digest == digest);
        }
        consensus.set_suspended(member, verdict.is_suspended());
        true
    }

    /// Computes a digest of the state if one is due. On a leader that has found members with a
    /// different state, also resolves that: the leader steps down if most voters differ from it,
    /// and otherwise replaces the data of a member that the majority contradicts. Returns whether
    /// Raft has new work.
    pub(in crate::logic::replica) fn compare_states(&mut self) -> bool {
        let comparing = &mut self.monitors.state_comparison;
        let now = self.now.mono;
        let Some(consensus) = self.raft.consensus_mut() else { return false };
        consensus.set_abstaining(comparing.stepped_down_within(ABSTAINS_MS, now));
        if takes_part_in_comparison(&self.state, &self.config) {
            comparing.digests.handle_pause(
                self.applied.index(),
                self.applied.changed_at(),
                &self.state,
                consensus,
                now,
            );
        }

        // The rest applies only to a leader that has found a differing state.
        let Some(leading) = self
            .leading
            .as_mut()
            .filter(|leading| leading.state_comparisons.differing().next().is_some())
        else {
            return false;
        };
        let verdicts = &mut leading.state_comparisons;
        let group = consensus.membership();
        let local_member = consensus.member();
        verdicts.0.retain(|member, _| group.contains(*member));
        let majority_disagrees = verdicts.majority_differs_from_leader(&group);
        if majority_disagrees && !comparing.stepped_down_within(PREVAILS_MS, now) {
            comparing.stepped_down_at = Some(now);
            consensus.follow_in(0);
            self.outbox.log(
                LogLevel::Warn,
                "this node steps down as leader, because its state differs from that of most \
                 managers"
                    .into(),
            );
            return true;
        }

        // Find a member to repair. If the majority disagrees with this leader again soon after it
        // stepped down, the others do not agree among themselves either, so the leader's state
        // wins.
        let mismatch = verdicts.differing().find(|(_, mismatch)| {
            mismatch.may_be_replaced(now)
                && (majority_disagrees
                    || verdicts.majority_agrees_with_leader(mismatch, local_member, &group))
        });
        self.send_replacements();
        mismatch.is_some_and(|(member, mismatch)| {
            self.begin_replacing(member, mismatch.has_forked).is_some()
        })
    }

    /// Begins to replace the data of a member whose state differs from the leader's, and suspends
    /// replication to it. `has_forked` says that the member has applied writes that the cluster
    /// lacks.
    ///
    /// The finding is first recorded in the Raft log, so that it is not lost if this leader fails.
    /// Returns `None` if that entry cannot be proposed.
    fn begin_replacing(&mut self, member: MemberId, has_forked: bool) -> Option<()> {
        let node = self.state.node_of_member(member)?.id;
        let finding = Command::NodeDiffered { node, had_writes: has_forked };
        // This is the leader's own command, so it has no client request id and no required term.
        let (_, finding_index) = self.propose(None, None, finding).ok()?;

        // `send_replacements` sends the snapshot once that entry is applied, or after a timeout.
        let comparison = self.leading.as_mut()?.state_comparisons.0.get_mut(&member)?;
        comparison.replacing = Some(StateReplacement {
            finding_index: Some(finding_index),
            due: self.now.mono + SNAPSHOT_EVERY_MS,
        });
        self.raft.consensus_mut()?.set_suspended(member, true);
        self.outbox.log(
            LogLevel::Warn,
            format!(
                "the state of node {node} differs from the leader's, so it is replaced with a \
                 snapshot"
            ),
        );
        Some(())
    }

    /// Repairs each member whose state was found to differ, by sending it a snapshot of the
    /// leader's state, which replaces all its data.
    ///
    /// The leader first writes a log entry that names the member. The snapshot goes out once that
    /// entry is applied, or after a timeout. It is sent again at intervals, until the member's
    /// messages show that it has replaced its data or restarted.
    fn send_replacements(&mut self) {
        let applied = self.applied.index();
        let now = self.now.mono;
        let (Some(leading), Some(consensus)) = (&mut self.leading, self.raft.consensus()) else {
            return;
        };
        // A snapshot must contain all committed entries.
        let is_state_current = applied == consensus.commit_index();
        let mut snapshots = Vec::new();
        for (member, comparison) in &mut leading.state_comparisons.0 {
            let Some(replacing) = &mut comparison.replacing else { continue };
            // `finding_index` is the index of the entry that names the member. It is cleared after
            // the first snapshot, so that only the timer `due` triggers further ones.
            let is_recorded = replacing.finding_index.is_some_and(|index| index <= applied);
            let is_retry_due = now >= replacing.due && is_state_current;
            if is_recorded || is_retry_due {
                *replacing = StateReplacement { finding_index: None, due: now + SNAPSHOT_EVERY_MS };
                // Address the snapshot to the member's `incarnation`, an id that changes when it
                // restarts or replaces its data. So a late duplicate cannot wipe the repaired
                // member again.
                let incarnation = comparison.incarnation;
                snapshots.extend(consensus.replacement(*member, incarnation, self.state.encode()));
            }
        }
        self.send(snapshots);
    }

    /// Stores the leader's snapshot in place of all Raft data. It is one transaction, so a crash
    /// leaves the old data or the new.
    pub(super) fn replace_data(&mut self, member: MemberId, batch: StorageBatch) {
        self.stop_raft();
        self.warn_of_discarded_state();
        self.raft.change(
            ChangeKind::ReplaceData(Box::new(batch.clone()), member),
            batch,
            None,
            &mut self.outbox,
        );
    }

    /// Forgets the task orders and logs a warning, after this node has discarded a state that
    /// differed from the cluster's.
    pub(super) fn warn_of_discarded_state(&mut self) {
        self.tasks.forget_orders();
        let text = format!(
            "this node's state differs from the cluster's; a copy of its store stays in \
             `{SET_ASIDE}` in the data folder"
        );
        self.outbox.log(LogLevel::Warn, text);
    }

    /// Checks the report of a node that was away for so long that it was removed from the Raft
    /// group. Returns true if its log has forked from the cluster's, in which case it must set its
    /// data aside.
    pub(in crate::logic::replica) fn check_former_member(&mut self, report: &NodeReport) -> bool {
        let facts = if takes_part_in_comparison(&self.state, &self.config) {
            report.state.as_deref()
        } else {
            None
        };
        let has_forked = facts
            .is_some_and(|facts| self.state.has_forked_from_former(facts, self.applied.index()));

        // Only a node that the state still records as this member may cause a log entry.
        let is_recorded_member =
            self.state.nodes.get(&report.node).is_some_and(|node| node.member == report.member);
        if has_forked && is_recorded_member {
            self.propose_soon(Command::NodeDiffered { node: report.node, had_writes: true });
        }
        has_forked
    }

    pub(in crate::logic::replica) fn state_problems(&self) -> impl Iterator<Item = Problem> {
        self.differing_states().chain(self.set_aside(PROBLEM_MS))
    }

    pub(in crate::logic::replica) fn differing_states(&self) -> impl Iterator<Item = Problem> {
        let differing =
            self.leading.iter().flat_map(|leading| leading.state_comparisons.differing());
        let nodes = differing.filter_map(|(member, _)| self.state.node_of_member(member));
        nodes.map(|node| Problem::StateDiffers {
            node: node.name.clone(),
            leader: self.config.name.clone(),
        })
    }

    pub(in crate::logic::replica) fn state_notes(&self) -> impl Iterator<Item = String> {
        self.set_aside(NOTE_MS).map(|problem| problem.to_string())
    }

    fn set_aside(&self, age_ms: Range<u64>) -> impl Iterator<Item = Problem> {
        let now_ms = self.time.reading(self.now.mono);
        self.state
            .divergence_problems()
            .filter(move |(at_ms, _)| age_ms.contains(&now_ms.saturating_sub(*at_ms)))
            .map(|(_, problem)| problem)
    }
}
