//! Linearizable reads: a quorum confirms the leader once per batch of reads, which are then
//! answered from the applied state.

use super::{Config, Replica, cluster::own_seat::LocalRaft, outbox::Outbox};
use disco_model::{
    base::{
        ids::{MemberId, NodeId, Now, RequestTicket},
        limits::{READS_PENDING_MAX, REQUEST_TIMEOUT_MS},
    },
    query::{Answer, Query},
};

/// raft-rs sometimes drops a read-index request without an error. So an unanswered request is
/// repeated after this time, with a new context (raft-rs' term for the id of the request).
const ASK_AGAIN_MS: u64 = 500;

struct Read {
    purpose: ReadPurpose,
    deadline: u64,
}

/// The reason why a confirmation is needed. See `volumes/leases.rs` for `Lease` and `OwnLease`.
pub(super) enum ReadPurpose {
    Query(RequestTicket, Query),
    Lease { ticket: RequestTicket, node: NodeId, leave_seat: Option<MemberId>, wall_ms: u64 },
    OwnLease(Now),
}

impl Read {
    fn ticket(&self) -> Option<RequestTicket> {
        match self.purpose {
            ReadPurpose::Query(ticket, _) | ReadPurpose::Lease { ticket, .. } => Some(ticket),
            ReadPurpose::OwnLease(_) => None,
        }
    }
}

/// A request that the other members confirm this node's leadership.
#[derive(Clone, Copy, Debug)]
struct ConfirmationRequest {
    /// The number by which raft-rs identifies the request in its answer.
    context: u64,
    asked_at: u64,
}

#[derive(Default)]
pub(super) struct PendingReads {
    /// Reads for which no confirmation has been requested yet.
    waiting: Vec<Read>,
    /// The confirmation that is under way.
    asked: Option<ConfirmationRequest>,
    confirming: Vec<Read>,
    /// Batches of confirmed reads, each with a log index. A batch is answered once its index is
    /// applied.
    confirmed: Vec<(u64, Vec<Read>)>,
    contexts: u64,
}

impl PendingReads {
    fn len(&self) -> usize {
        self.waiting.len()
            + self.confirming.len()
            + self.confirmed.iter().map(|(_, r)| r.len()).sum::<usize>()
    }

    fn all(&self) -> impl Iterator<Item = &Read> {
        self.waiting
            .iter()
            .chain(&self.confirming)
            .chain(self.confirmed.iter().flat_map(|(_, reads)| reads))
    }

    pub(super) fn add(&mut self, purpose: ReadPurpose, now: u64) {
        self.waiting.push(Read { purpose, deadline: now + REQUEST_TIMEOUT_MS });
    }

    /// Whether a lease request from the given node is waiting for its confirmation. `None` means
    /// the leader's own lease. Each node has at most one waiting request. The limit for pending
    /// reads does not apply to lease requests, so that a flood of reads cannot block them.
    pub(super) fn confirms_lease_of(&self, requester: Option<NodeId>) -> bool {
        self.all().any(|read| match read.purpose {
            ReadPurpose::Query(..) => false,
            ReadPurpose::Lease { node, .. } => requester == Some(node),
            ReadPurpose::OwnLease(_) => requester.is_none(),
        })
    }

    /// Handles the contexts that the quorum confirmed, each with its log index. All contexts except
    /// the newest are ignored.
    pub(super) fn confirmed(&mut self, states: Vec<(u64, u64)>) {
        for (context, index) in states {
            if self.asked.take_if(|request| request.context == context).is_some() {
                self.confirmed.push((index, std::mem::take(&mut self.confirming)));
            }
        }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        // If raft-rs has not accepted the request for a confirmation yet, no deadline is needed:
        // `ask` tries again after each input, and the next input comes with this leader's next
        // heartbeat at the latest.
        self.asked.map(|request| request.asked_at + ASK_AGAIN_MS)
    }

    fn take_all(&mut self) -> Vec<Read> {
        self.asked = None;
        let mut all = std::mem::take(&mut self.waiting);
        all.append(&mut self.confirming);
        all.extend(std::mem::take(&mut self.confirmed).into_iter().flat_map(|(_, reads)| reads));
        all
    }

    pub(super) fn forget(&mut self, ticket: RequestTicket) {
        self.waiting.retain(|r| r.ticket() != Some(ticket));
        self.confirming.retain(|r| r.ticket() != Some(ticket));
        for (_, reads) in &mut self.confirmed {
            reads.retain(|r| r.ticket() != Some(ticket));
        }
    }

    /// Asks the other managers to confirm that this node still leads, once for all waiting reads.
    /// Does nothing if no read is waiting, or if a confirmation is under way. Returns true if Raft
    /// has new output.
    pub(super) fn ask(&mut self, config: &Config, raft: &mut LocalRaft, now: u64) -> bool {
        // raft-rs can drop the request silently. After a timeout, put its reads back at the front
        // of the queue, and ask again.
        if self.asked.is_some_and(|request| request.asked_at + ASK_AGAIN_MS <= now) {
            self.asked = None;
            let mut confirming = std::mem::take(&mut self.confirming);
            confirming.append(&mut self.waiting);
            self.waiting = confirming;
        }
        if self.asked.is_some() || self.waiting.is_empty() {
            return false;
        }
        let Some(consensus) = raft.consensus_mut() else { return false };
        // raft-rs returns the `context` with the confirmation, so it must be unique. Combine a
        // request counter (`contexts`) with this process's random id (`boot`), so that it is unique
        // across restarts too.
        let context = config.boot.rotate_left(24) ^ self.contexts;
        if !consensus.read_index(context) {
            return false;
        }
        self.contexts += 1;
        self.asked = Some(ConfirmationRequest { context, asked_at: now });
        self.confirming = std::mem::take(&mut self.waiting);
        true
    }

    pub(super) fn fail(&mut self, answer: &Answer, outbox: &mut Outbox) {
        for ticket in self.take_all().iter().filter_map(Read::ticket) {
            outbox.reply(ticket, answer.clone());
        }
    }
}

impl Replica {
    /// Answers a query. If `stale` is set, or the query is about this member itself, the answer
    /// comes at once from this node's state. Otherwise only the leader answers, after a majority
    /// has confirmed that it still leads, so that the answer includes all completed writes.
    pub(super) fn handle_read(&mut self, ticket: RequestTicket, stale: bool, query: Query) {
        if stale || query == Query::Member {
            let answer = Answer::Read { index: self.applied.index(), view: self.view(&query) };
            return self.outbox.reply(ticket, answer);
        }
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(ticket, answer);
        }
        if self.pending.reads.len() >= READS_PENDING_MAX {
            return self.outbox.reply(ticket, Answer::Busy);
        }
        self.pending.reads.add(ReadPurpose::Query(ticket, query), self.now.mono);
    }

    /// Answers the waiting requests for which a majority has confirmed this node's leadership, once
    /// the log is applied up to the index of that confirmation.
    ///
    /// Besides queries, these are requests for a lease: a node's time-limited permission to run
    /// tasks whose volumes can fail over to another node.
    pub(super) fn answer_reads(&mut self) {
        let applied = self.applied.index();
        let due: Vec<Read> = self
            .pending
            .reads
            .confirmed
            .extract_if(.., |(index, _)| *index <= applied)
            .flat_map(|(_, reads)| reads)
            .collect();
        for read in due {
            match read.purpose {
                ReadPurpose::Query(ticket, query) => {
                    let answer = Answer::Read { index: applied, view: self.view(&query) };
                    self.outbox.reply(ticket, answer);
                }
                // Another node has asked for a lease in its status report, and the whole answer had
                // to wait. `leave_seat` is another part of that answer: a Raft member id that the
                // node must give up.
                ReadPurpose::Lease {
                    ticket,
                    node,
                    leave_seat: removed_member,
                    wall_ms: reported_at_ms,
                } => self.grant_lease(ticket, node, removed_member, reported_at_ms),
                // The leader needs a lease for its own tasks too.
                ReadPurpose::OwnLease(requested_at) => self.grant_own_lease(requested_at),
            }
        }
    }

    pub(super) fn expire_reads(&mut self) {
        let oldest = self.pending.reads.all().map(|read| read.deadline).min();
        if oldest.is_some_and(|by| by <= self.now.mono) {
            let answer = self.unavailable();
            self.pending.reads.fail(&answer, &mut self.outbox);
        }
    }
}
