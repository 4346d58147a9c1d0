//! Replaces all data of a Raft member whose state has diverged from that of the others. Raft alone
//! cannot do that, because it never takes back a committed entry.
//!
//! The leader first *suspends* the member: it sends only heartbeats, and ignores the member's
//! acknowledgements. Then it sends a snapshot of all committed entries, which replaces the data.

use super::{OutgoingMessage, RaftNode, codec::encode, snapshot_meta};
use disco_model::{
    base::ids::MemberId,
    io::{RaftSeat, SnapshotRecord, StorageBatch},
    query::LogPosition,
};
use raft::eraftpb::{HardState, Message, MessageType};
use std::sync::Arc;

impl RaftNode {
    pub(crate) fn position_of(&self, index: u64) -> Option<LogPosition> {
        Some(LogPosition { term: self.term_at(index)?, index })
    }

    /// Whether this leader certainly lacks an entry that a member of its term has applied.
    pub(crate) fn lacks(&self, entry: LogPosition) -> bool {
        entry.index > self.last_index()
            || self.term_at(entry.index).is_some_and(|term| term != entry.term)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        // raft-rs answers 0 for an entry that it does not have.
        self.node.raft.raft_log.term(index).ok().filter(|term| *term > 0)
    }

    /// Sets whether this member abstains, because its state differs from that of most voters. An
    /// abstaining member votes for others, but cannot be elected.
    pub(crate) fn set_abstaining(&mut self, abstains: bool) {
        self.differs_from_majority = abstains;
    }

    /// Suspends or resumes replication to `member` (leader only). A member whose state has diverged
    /// is suspended while the leader replaces its data. A suspension lasts at most until the end of
    /// the term.
    pub(crate) fn set_suspended(&mut self, member: MemberId, is_suspended: bool) {
        if self.is_suspended(member.0) == is_suspended {
            return;
        }
        let term = self.term();
        let last_index = self.last_index();
        // Drop the member's old entry, and all suspensions of earlier terms.
        self.suspended.retain(|(suspended_in, listed)| *suspended_in == term && *listed != member);
        if is_suspended {
            self.suspended.push((term, member));
        }

        // Either way, forget what the member has acknowledged, so that no commit relies on its log.
        if let Some(progress) = self.node.raft.mut_prs().get_mut(member.0) {
            progress.become_probe();
            (progress.matched, progress.next_idx) = (0, last_index + 1);
        }
    }

    pub(super) fn is_suspended(&self, member: u64) -> bool {
        self.suspended.contains(&(self.term(), MemberId(member)))
    }

    /// Builds the snapshot message that replaces all data of the member `to`, whose state has
    /// diverged. `state` must contain all committed entries.
    ///
    /// The message's context marks it as a replacement. It holds the member's `incarnation`, which
    /// changes when the member restarts or gets new data, so that a late message is ignored.
    /// Returns `None` if the term of the last applied entry is not known.
    pub(crate) fn replacement(
        &self,
        to: MemberId,
        incarnation: u64,
        state: Vec<u8>,
    ) -> Option<OutgoingMessage> {
        let applied = self.position_of(self.node.raft.raft_log.applied())?;
        let context = incarnation.to_be_bytes().to_vec();
        let mut message = Message {
            to: to.0,
            from: self.member.0,
            term: self.term(),
            context,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgSnapshot);
        *message.mut_snapshot().mut_metadata() =
            snapshot_meta(applied.index, applied.term, &self.node.store().conf);
        Some(OutgoingMessage::Snapshot { to, message: encode(&message), data: Arc::new(state) })
    }

    /// Returns the storage batch that backs up this member's data and replaces it with `data`, the
    /// snapshot that the leader sent with `message`. The member keeps its id, term and vote.
    ///
    /// `incarnation` is an id that changes whenever this member restarts or gets new data. Returns
    /// `None` if the message is for another incarnation, or is not from the current leader and
    /// term. Such a message is late, and this member may have acknowledged newer entries since.
    pub(super) fn replacing_batch(
        &self,
        message: &Message,
        incarnation: u64,
        data: Vec<u8>,
    ) -> Option<StorageBatch> {
        let is_for_this_incarnation = message.context == incarnation.to_be_bytes();
        let is_from_current_leader =
            message.term == self.term() && self.leader() == Some(MemberId(message.from));
        if !is_for_this_incarnation || !is_from_current_leader {
            return None;
        }
        let meta = message.get_snapshot().get_metadata();
        Some(StorageBatch {
            backs_up_store: true,
            // Storing the member id (the "seat") again deletes all earlier Raft data.
            seat: Some(RaftSeat::Take(self.member)),
            snapshot: Some(SnapshotRecord {
                index: meta.index,
                meta: encode(meta),
                data: Arc::new(data),
                reset_log: true,
            }),
            entries: Vec::new(),
            hard_state: Some(encode(&HardState {
                commit: meta.index,
                ..self.node.raft.hard_state()
            })),
        })
    }
}
