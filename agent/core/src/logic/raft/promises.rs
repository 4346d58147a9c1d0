//! Protects the Raft group from a member whose disk has lost data (`docs/decisions/0012`).
//!
//! Raft assumes that a member never forgets a vote or an entry that it has acknowledged, but a
//! restored or failing disk can. So a member may be restricted in which candidates it supports,
//! including itself. It also tells the leader about lost entries, so that they are sent again.

use super::RaftNode;
use disco_model::{
    base::ids::MemberId,
    query::{LogFacts, LogPosition},
};
use raft::{
    ProgressState,
    eraftpb::{Message, MessageType},
};

/// Values for the `context` field of a rejection. Both values ask the leader to probe for the end
/// of this member's log again. `ENTRIES_LOST` also says that entries are certainly missing. An
/// older build ignores such a rejection.
const ENTRIES_LOST: &[u8] = b"forgotten";
const ENTRIES_MAY_DIFFER: &[u8] = b"unsure";

/// Which candidates a member supports, including itself. Raft's own rules apply in addition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SupportedCandidates {
    /// The candidate's log must end here or later.
    pub log: LogPosition,
    /// The candidate's term must be higher than `after_term`, because the member might already have
    /// voted in `after_term`.
    pub after_term: u64,
}

impl SupportedCandidates {
    pub const NONE: SupportedCandidates = SupportedCandidates {
        log: LogPosition { term: u64::MAX, index: u64::MAX },
        after_term: u64::MAX,
    };
}

impl RaftNode {
    pub fn supported(&self) -> SupportedCandidates {
        self.supported
    }

    pub fn support(&mut self, supported: SupportedCandidates) {
        if std::mem::replace(&mut self.supported, supported) != supported {
            self.campaign_if_alone();
        }
    }

    /// Makes this member a follower without a leader, in `term` or in the member's current term,
    /// whichever is higher.
    pub(crate) fn follow_in(&mut self, term: u64) {
        self.node.raft.become_follower(term.max(self.term()), raft::INVALID_ID);
        self.set_seeded_election_timeout();
    }

    pub(crate) fn last_position(&self) -> LogPosition {
        LogPosition { term: self.last_term(), index: self.last_index() }
    }

    /// Describes this member's log and role, so that it can be compared with those of other
    /// members.
    ///
    /// `epoch` counts how often an administrator has rebuilt the Raft group with `disco recover`,
    /// after the loss of a majority. It is copied into the result.
    pub fn log_facts(&self, epoch: u32) -> LogFacts {
        let index = self.commit_index();
        let committed =
            LogPosition { term: self.node.raft.raft_log.term(index).unwrap_or(0), index };
        LogFacts {
            epoch,
            term: self.term(),
            last: self.last_position(),
            committed,
            is_leader: self.is_leader(),
            // The caller sets this to tell a removed member that its log has entries that the
            // cluster lacks.
            diverged_member: None,
            // "Outvoted" means that most members have a different state than this one. The others
            // must then not rely on this log.
            is_outvoted: self.differs_from_majority,
        }
    }

    /// If a member was just found to have lost acknowledged entries, returns that member. It may be
    /// this member itself.
    pub(crate) fn take_forgetful(&mut self) -> Option<MemberId> {
        self.member_with_lost_entries.take()
    }

    /// The index up to which a member has acknowledged the log (leader only).
    pub(crate) fn acknowledged_by(&self, member: MemberId) -> Option<u64> {
        self.node.raft.prs().get(member.0).map(|progress| progress.matched)
    }

    pub(super) fn may_lead(&self) -> bool {
        !self.differs_from_majority && self.last_position() >= self.supported.log
    }

    /// Whether this member is the only voter but is not allowed to lead. A sole voter elects itself
    /// without sending a message, so the only way to prevent its election is to withhold ticks.
    pub(super) fn must_not_elect_itself(&self) -> bool {
        let conf = &self.node.store().conf;
        !self.is_leader() && conf.voters == [self.member.0] && !self.may_lead()
    }

    /// Whether the message may be sent. A member that supports no candidate sends no pre-vote
    /// requests, because it may be a clone of another node. The other members must not mistake the
    /// clone's messages for messages of the original.
    pub(super) fn may_send(&self, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgRequestPreVote => self.supported != SupportedCandidates::NONE,
            MessageType::MsgAppend | MessageType::MsgSnapshot => !self.is_suspended(message.to),
            _ => true,
        }
    }

    /// Returns whether to pass an incoming `message` on to raft-rs. This function may also modify
    /// the message, or send a rejection to its sender.
    ///
    /// A member whose disk may have lost data must not vote twice, elect a candidate with too short
    /// a log, or lead. A leader must resend the entries that another member has lost.
    pub(super) fn filter_incoming(&mut self, message: &mut Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                self.filter_vote_request(message)
            }
            // A member that must not lead ignores the votes that it is granted.
            MessageType::MsgRequestPreVoteResponse | MessageType::MsgRequestVoteResponse => {
                message.reject || self.may_lead()
            }
            // This message offers the leadership to this member.
            MessageType::MsgTimeoutNow => self.may_lead(),
            MessageType::MsgHeartbeat => {
                // A heartbeat tells this member how far to commit. Ignore that part if this
                // member's entries may not be the leader's.
                self.clear_commit_if_log_may_differ(message);
                true
            }
            MessageType::MsgAppendResponse => {
                // Ignore the acknowledgements of a member whose state differs from the majority's.
                // The leader has suspended it until a snapshot has repaired it.
                if message.term == self.term() && self.is_suspended(message.from) {
                    return false;
                }
                let reports_lost_entries = message.reject
                    && (message.context == ENTRIES_LOST || message.context == ENTRIES_MAY_DIFFER);
                if reports_lost_entries {
                    // Forget what that member has acknowledged, and search for the end of its log
                    // again, so that the lost entries are resent.
                    self.probe_again(message);
                    return false;
                }
                true
            }
            _ => true,
        }
    }

    /// Returns whether to pass a vote or pre-vote `request` on to raft-rs.
    ///
    /// Suppose that this member's disk was restored from an old copy. It may have forgotten entries
    /// and votes, so raft-rs could grant a vote that it must not. So a request is passed on only if
    /// it is safe to grant, or if raft-rs is sure to reject it.
    fn filter_vote_request(&mut self, request: &Message) -> bool {
        // A member becomes a voter only after it has received the log. So a voter with an
        // empty log has lost its log.
        let has_log = self.last_index() > 0;
        let candidate_log = LogPosition { term: request.log_term, index: request.index };

        // The limits come from the other members' answers. A candidate's log must reach
        // `required_log`. Its term must be after `last_voted_term`, in which this member may have
        // cast a vote that it has forgotten.
        let SupportedCandidates { log: required_log, after_term: last_voted_term } = self.supported;
        if has_log && candidate_log >= required_log && request.term > last_voted_term {
            return true;
        }

        // The candidate gets no vote. If it asks for a pre-vote in the current term, reject that
        // explicitly. Otherwise it would ask for the same term for ever, and never try the next.
        if request.term == self.term() {
            self.reject_if_pre_vote(request);
        }
        // A request with an outdated term is safe to pass on. raft-rs rejects it, which tells the
        // candidate the current term.
        request.term < self.term()
    }

    /// Rejects a pre-vote request for this member's current term, so that the candidate learns the
    /// term and asks for the next one.
    ///
    /// Without an answer, the candidate would ask for the same term for ever. If it has the longest
    /// log, the group would then never elect a leader.
    fn reject_if_pre_vote(&mut self, request: &Message) {
        if request.get_msg_type() == MessageType::MsgRequestPreVote
            && self.supported != SupportedCandidates::NONE
        {
            self.reject(MessageType::MsgRequestPreVoteResponse, request.from, self.term(), &[]);
        }
    }

    /// Queues a rejection of the type `kind` for the member `to`, without involving raft-rs' logic.
    fn reject(&mut self, kind: MessageType, to: u64, term: u64, context: &[u8]) {
        let mut rejection = Message {
            to,
            from: self.member.0,
            term,
            reject: true,
            context: context.to_vec(),
            ..Message::default()
        };
        rejection.set_msg_type(kind);
        self.node.raft.msgs.push(rejection);
    }

    /// Ignores the commit index in a heartbeat if this member's log may differ from the leader's
    /// log, and asks the leader to find the end of this member's log again.
    ///
    /// Normally a member commits up to that index without comparing entries, because it has
    /// acknowledged these entries before. But a disk that was restored from an old copy may lack
    /// the entries, or have entries of an earlier leader in their place.
    fn clear_commit_if_log_may_differ(&mut self, heartbeat: &mut Message) {
        if heartbeat.commit <= self.commit_index() {
            return;
        }
        // A log is guaranteed to match the leader's only if its last entry is from the leader's
        // term.
        let lacks_entries = heartbeat.commit > self.last_index();
        if !lacks_entries && self.last_term() >= heartbeat.term {
            return;
        }

        heartbeat.commit = 0;
        if lacks_entries {
            self.member_with_lost_entries = Some(self.member);
        }
        let reason = if lacks_entries { ENTRIES_LOST } else { ENTRIES_MAY_DIFFER };
        self.reject(MessageType::MsgAppendResponse, heartbeat.from, heartbeat.term, reason);
    }

    /// Handles a `rejection` in which a member says that it has lost entries, or may have. The
    /// leader forgets what the member has acknowledged, as a new leader would, and so searches for
    /// the end of its log again. This is safe even if the rejection is outdated.
    fn probe_again(&mut self, rejection: &Message) {
        if !self.is_leader() || rejection.term != self.term() {
            return;
        }
        let Some(progress) = self.node.raft.mut_prs().get_mut(rejection.from) else { return };
        if progress.state == ProgressState::Replicate {
            progress.become_probe();
        }
        progress.matched = 0;
        if rejection.context == ENTRIES_LOST {
            self.member_with_lost_entries = Some(MemberId(rejection.from));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logic::raft::{TickTimings, originate};
    use disco_model::io::StoredState;

    #[test]
    fn a_candidate_for_a_term_in_which_this_member_may_have_voted_learns_that_term() {
        let batch = originate(MemberId(1), 5, 5, Default::default());
        let restored = StoredState {
            member: Some(MemberId(1)),
            snapshot: batch.snapshot,
            entries: Vec::new(),
            hard_state: batch.hard_state,
        };
        let timings = TickTimings { heartbeat: 1, election_min: 10, election_max: 20 };
        let mut member =
            RaftNode::new(MemberId(1), &restored, timings, 1, 0).expect("the data is consistent");
        member.supported = SupportedCandidates { after_term: 5, ..SupportedCandidates::default() };
        let mut request =
            Message { to: 1, from: 2, term: 5, log_term: 5, index: 9, ..Message::default() };
        request.set_msg_type(MessageType::MsgRequestPreVote);
        assert!(!member.filter_incoming(&mut request));
        let sent: Vec<_> = member
            .node
            .raft
            .msgs
            .iter()
            .map(|sent| (sent.get_msg_type(), sent.to, sent.term, sent.reject))
            .collect();
        assert_eq!(sent, [(MessageType::MsgRequestPreVoteResponse, 2, 5, true)]);
    }
}
