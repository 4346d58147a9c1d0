//! Holds this node's Raft instance, which exists only while the node is a member of the Raft group.
//! Joining or leaving the group takes effect only once the change has been saved to disk.

use crate::logic::{
    raft::{Membership, RaftError, RaftNode, TickTimings},
    replica::{Config, config::Timings, outbox::Outbox},
    state::State,
};
use disco_model::{
    base::{
        codec,
        ids::{MemberId, RequestTicket},
        limits::TICK_MS,
    },
    command::{Command, Proposal},
    io::{Effect, StorageBatch, StoredState},
    query::LogFacts,
};

/// After a pause of the process, Raft gets at most this many ticks at once. That is enough for
/// every timeout to expire, and more ticks would block the node.
const TICKS_FED_MAX: u64 = 100;

pub(in crate::logic::replica) struct LocalRaft {
    /// `None` on a worker, and until a new membership is durable.
    consensus: Option<RaftNode>,
    change: Option<MembershipChange>,
    /// Number of the newest batch that was given to the disk.
    batch_number: u64,
    ticked_at: u64,
    seed: u64,
}

/// A change of this node's membership in the Raft group. It takes effect once it is durable.
pub(in crate::logic::replica) struct MembershipChange {
    pub number: u64,
    pub kind: ChangeKind,
    pub ticket: Option<RequestTicket>,
}

/// What happens to a member's Raft data when it leaves the group.
#[derive(Clone, Copy)]
pub(super) enum OldRaftData {
    Discard,
    /// A copy of the store is saved before the data is deleted.
    BackUp,
}

pub(in crate::logic::replica) enum ChangeKind {
    /// Once the batch is durable, start from its data as this member.
    StartNewGroup(Box<StorageBatch>, MemberId),
    /// Like `StartNewGroup`, but the batch has the leader's snapshot.
    ReplaceData(Box<StorageBatch>, MemberId),
    Join(MemberId),
    Leave,
}

impl LocalRaft {
    pub(in crate::logic::replica) fn new(seed: u64, now: u64) -> LocalRaft {
        LocalRaft { consensus: None, change: None, batch_number: 0, ticked_at: now, seed }
    }

    pub(in crate::logic::replica) fn consensus(&self) -> Option<&RaftNode> {
        self.consensus.as_ref()
    }

    pub(in crate::logic::replica) fn consensus_mut(&mut self) -> Option<&mut RaftNode> {
        self.consensus.as_mut()
    }

    pub(in crate::logic::replica) fn is_member(&self) -> bool {
        self.consensus.is_some()
    }

    pub(in crate::logic::replica) fn member(&self) -> Option<MemberId> {
        self.consensus().map(RaftNode::member)
    }

    /// The Raft group as this node knows it. It is empty on a worker.
    pub(in crate::logic::replica) fn group(&self) -> Membership {
        self.consensus().map(RaftNode::membership).unwrap_or_default()
    }

    pub(super) fn is_membership_changing(&self) -> bool {
        self.change.is_some()
    }

    /// Whether this node is replacing its Raft data, and will be a member again afterwards.
    pub(super) fn is_replacing_data(&self) -> bool {
        self.change.as_ref().is_some_and(|it| {
            matches!(it.kind, ChangeKind::StartNewGroup(..) | ChangeKind::ReplaceData(..))
        })
    }

    /// Starts Raft from stored data.
    pub(in crate::logic::replica) fn resume(
        &mut self,
        member: MemberId,
        restored: &StoredState,
        config: &Config,
    ) -> Result<(), RaftError> {
        let mut consensus = RaftNode::new(
            member,
            restored,
            tick_timings(config.timings),
            self.seed,
            self.batch_number,
        )?;
        // After an upgrade that is not confirmed yet, this node should lead only if no other can.
        let is_upgrade_unconfirmed = config.rollback_feature_level.is_some();
        consensus.set_reluctant(is_upgrade_unconfirmed);
        self.consensus = Some(consensus);
        Ok(())
    }

    /// Ends Raft. Later batches continue its numbers.
    pub(super) fn stop(&mut self) -> Option<RaftNode> {
        let consensus = self.consensus.take()?;
        self.batch_number = consensus.number();
        Some(consensus)
    }

    /// Stores the batch. Once it is durable, a single-member group starts from its data.
    pub(in crate::logic::replica) fn start_new_group(
        &mut self,
        batch: StorageBatch,
        member: MemberId,
        ticket: Option<RequestTicket>,
        outbox: &mut Outbox,
    ) {
        self.change(
            ChangeKind::StartNewGroup(Box::new(batch.clone()), member),
            batch,
            ticket,
            outbox,
        );
    }

    /// Writes `batch`, which changes this node's membership in the Raft group. The change takes
    /// effect, and `ticket` is answered, once the batch is durable.
    pub(in crate::logic::replica) fn change(
        &mut self,
        kind: ChangeKind,
        batch: StorageBatch,
        ticket: Option<RequestTicket>,
        outbox: &mut Outbox,
    ) {
        let number = self.batch_number + 1;
        self.change = Some(MembershipChange { number, kind, ticket });
        self.persist(number, batch, outbox);
    }

    /// Returns the change that this batch has made durable, if there is one.
    pub(super) fn take_change(&mut self, number: u64) -> Option<MembershipChange> {
        self.change.take_if(|change| change.number == number)
    }

    pub(in crate::logic::replica) fn persist(
        &mut self,
        number: u64,
        batch: StorageBatch,
        outbox: &mut Outbox,
    ) {
        self.batch_number = number;
        outbox.push(Effect::Persist { number, batch });
    }

    /// Advances Raft's timers by the whole ticks that have passed, up to `TICKS_FED_MAX`.
    pub(in crate::logic::replica) fn feed_ticks(&mut self, now: u64) {
        let elapsed_ticks = (now - self.ticked_at) / TICK_MS;
        self.ticked_at += elapsed_ticks * TICK_MS;
        if let Some(consensus) = &mut self.consensus {
            for _ in 0..elapsed_ticks.min(TICKS_FED_MAX) {
                consensus.tick();
            }
        }
    }

    pub(in crate::logic::replica) fn deadline(&self) -> Option<u64> {
        Some(self.ticked_at + self.consensus()?.ticks_until_due() * TICK_MS)
    }

    /// After an upgrade, a leader whose new program is not confirmed yet transfers leadership to
    /// another voter. Returns false if this node's program is confirmed or no other node can lead.
    pub(in crate::logic::replica) fn gives_up_leadership(&mut self, config: &Config) -> bool {
        let is_upgrade_confirmed = config.rollback_feature_level.is_none();
        if is_upgrade_confirmed {
            return false;
        }
        let Some(successor) = self.successor() else {
            return false;
        };
        if let Some(consensus) = self.consensus_mut().filter(|c| !c.is_transferring()) {
            consensus.transfer(successor);
        }
        true
    }

    /// The best successor of this leader; `None` if no other node votes, or if this node does not
    /// lead.
    pub(in crate::logic::replica) fn successor(&self) -> Option<MemberId> {
        let consensus = self.consensus().filter(|c| c.is_leader())?;
        let others: Vec<MemberId> = consensus
            .membership()
            .voters
            .into_iter()
            .filter(|m| *m != consensus.member())
            .collect();
        consensus.most_caught_up(&others)
    }

    /// Returns the log index of the newest command after the index `applied` that satisfies
    /// `filter`.
    pub(in crate::logic::replica) fn find_unapplied(
        &self,
        filter: impl Fn(&Command) -> bool,
        applied: u64,
    ) -> Option<u64> {
        let entries = self.consensus()?.commands_after(applied);
        let is_match = |bytes: &[u8]| {
            codec::decode::<Proposal>(bytes).is_ok_and(|proposal| filter(&proposal.command))
        };
        entries.into_iter().rev().find(|entry| is_match(&entry.bytes)).map(|entry| entry.index)
    }

    pub(in crate::logic::replica) fn log_facts(&self, state: &State) -> LogFacts {
        self.consensus().map(|consensus| consensus.log_facts(state.epoch)).unwrap_or_default()
    }
}

fn tick_timings(timings: Timings) -> TickTimings {
    let ticks = |ms: u64| (ms / TICK_MS).max(1) as usize;
    TickTimings {
        heartbeat: ticks(timings.heartbeat_ms),
        election_min: ticks(timings.election_min_ms),
        election_max: ticks(timings.election_max_ms),
    }
}
