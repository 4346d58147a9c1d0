//! Read-only access to the data of raft-rs.

use super::{Membership, RaftNode};
use disco_model::base::{ids::MemberId, limits::TICK_MS};
use raft::{GetEntriesContext, ProgressState, StateRole, eraftpb::EntryType};

/// A log entry that holds an encoded command.
pub(crate) struct LoggedCommand {
    pub index: u64,
    pub term: u64,
    pub bytes: Vec<u8>,
}

impl RaftNode {
    /// The number of the newest batch.
    pub fn number(&self) -> u64 {
        self.last_batch_number
    }

    pub fn member(&self) -> MemberId {
        self.member
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(crate) fn is_transferring(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    pub fn leader(&self) -> Option<MemberId> {
        (self.node.raft.leader_id != 0).then_some(MemberId(self.node.raft.leader_id))
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub fn commit_index(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    pub fn last_term(&self) -> u64 {
        self.node.raft.raft_log.last_term()
    }

    /// Every command in the log after `index`, committed or not.
    pub(crate) fn commands_after(&self, index: u64) -> Vec<LoggedCommand> {
        let entries = self
            .node
            .raft
            .raft_log
            .entries(index + 1, None, GetEntriesContext::empty(false))
            .unwrap_or_default();
        let commands = entries.into_iter().filter(|entry| {
            entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty()
        });
        commands
            .map(|entry| LoggedCommand {
                index: entry.index,
                term: entry.term,
                bytes: entry.data.to_vec(),
            })
            .collect()
    }

    /// Milliseconds since this member last received a message from a leader, measured in ticks.
    pub(crate) fn leader_silent_ms(&self) -> u64 {
        self.node.raft.election_elapsed as u64 * TICK_MS
    }

    pub fn role(&self) -> &'static str {
        match self.node.raft.state {
            StateRole::Leader => "leader",
            StateRole::Candidate | StateRole::PreCandidate => "candidate",
            StateRole::Follower if self.membership().learners.contains(&self.member) => "learner",
            StateRole::Follower => "follower",
        }
    }

    pub fn membership(&self) -> Membership {
        Membership::from_raft(
            &self.node.store().conf,
            self.node.raft.has_pending_conf() || self.would_forget_change(),
        )
    }

    /// Whether a crash would make this node forget that the newest membership change is committed,
    /// because that fact is not durable yet.
    pub(crate) fn would_forget_change(&self) -> bool {
        self.unsaved_membership_batch.is_some()
    }

    /// Whether this peer has nearly the whole log, and has durably stored the group's membership
    /// (leader only). The membership must be durable because the peer may crash and lose unwritten
    /// data. After the restart it must still know the other members, which may be the only ones
    /// left that can elect a leader.
    pub(crate) fn is_caught_up(&self, member: MemberId) -> bool {
        let Some(progress) = self.node.raft.prs().get(member.0) else { return false };
        // Do not require the state `Replicate`: after a snapshot, a peer stays in `Probe` while the
        // log is idle. `matched` is reliable in every progress state.
        let nearly = progress.matched + 16 >= self.node.raft.raft_log.last_index()
            && progress.matched >= self.membership_changed_at;
        progress.state != ProgressState::Snapshot && progress.recent_active && nearly
    }

    /// Returns the member of `candidates` that has the longest log, and so is the best target for a
    /// transfer of leadership. Leader only.
    pub(crate) fn most_caught_up(&self, candidates: &[MemberId]) -> Option<MemberId> {
        candidates.iter().copied().max_by_key(|member| {
            (
                self.node.raft.prs().get(member.0).map_or(0, |progress| progress.matched),
                u64::MAX - member.0,
            )
        })
    }
}
