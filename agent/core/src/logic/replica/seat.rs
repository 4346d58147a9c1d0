//! Manages this node's seat (its membership in the Raft group): takes and leaves the seat, and handles incoming Raft messages.

use super::{
    Config, Level, Replica,
    config::Timings,
    contact::{Contact, peers_in},
    outbox::Outbox,
    returning::Returning,
};
use crate::logic::{
    raft::{Consensus, Membership, Outgoing, RaftError, TickTimings},
    state::State,
};
use disco_model::{
    codec,
    command::{Command, Proposal},
    ids::{MemberId, NodeId, Ticket},
    io::{Batch, Effect, Keyring, Restored, Seat},
    limits::TICK_MS,
    query::{Answer, LogFacts, Written},
};
use std::collections::BTreeMap;

/// After a pause of the process, Raft gets at most this many ticks at once. That is enough for every timeout to expire, and more ticks
/// would block the node.
const TICKS_FED_MAX: u64 = 100;

pub(super) struct OwnSeat {
    /// `None` on a worker, and until a new seat is durable.
    consensus: Option<Consensus>,
    change: Option<SeatChange>,
    /// Number of the newest batch that was given to the disk.
    batch_number: u64,
    ticked_at: u64,
    seed: u64,
}

/// A change of this node's seat. It takes effect once it is durable.
struct SeatChange {
    number: u64,
    kind: Kind,
    ticket: Option<Ticket>,
}

enum Kind {
    /// Once the batch is durable, start from its data as this member.
    Begin(Box<Batch>, MemberId),
    Take(MemberId),
    Leave,
}

impl OwnSeat {
    pub(super) fn new(seed: u64, now: u64) -> OwnSeat {
        OwnSeat { consensus: None, change: None, batch_number: 0, ticked_at: now, seed }
    }

    pub(super) fn consensus(&self) -> Option<&Consensus> {
        self.consensus.as_ref()
    }

    pub(super) fn consensus_mut(&mut self) -> Option<&mut Consensus> {
        self.consensus.as_mut()
    }

    pub(super) fn is_member(&self) -> bool {
        self.consensus.is_some()
    }

    pub(super) fn member(&self) -> Option<MemberId> {
        self.consensus().map(Consensus::member)
    }

    /// The Raft group as this node knows it. It is empty on a worker.
    pub(super) fn group(&self) -> Membership {
        self.consensus().map(Consensus::membership).unwrap_or_default()
    }

    pub(super) fn is_changing(&self) -> bool {
        self.change.is_some()
    }

    /// Starts Raft from stored data.
    pub(super) fn resume(&mut self, member: MemberId, restored: &Restored, config: &Config) -> Result<(), RaftError> {
        let mut consensus = Consensus::new(member, restored, tick_timings(config.timings), self.seed, self.batch_number)?;
        consensus.set_reluctant(config.on_trial.is_some());
        self.consensus = Some(consensus);
        Ok(())
    }

    /// Ends Raft. Later batches continue its numbers.
    pub(super) fn vacate(&mut self) -> Option<Consensus> {
        let consensus = self.consensus.take()?;
        self.batch_number = consensus.number();
        Some(consensus)
    }

    /// Stores the batch. Once it is durable, a single-member group starts from its data.
    pub(super) fn begin(&mut self, batch: Batch, member: MemberId, ticket: Option<Ticket>, outbox: &mut Outbox) {
        self.change(Kind::Begin(Box::new(batch.clone()), member), batch, ticket, outbox);
    }

    fn change(&mut self, kind: Kind, batch: Batch, ticket: Option<Ticket>, outbox: &mut Outbox) {
        let number = self.batch_number + 1;
        self.change = Some(SeatChange { number, kind, ticket });
        self.persist(number, batch, outbox);
    }

    /// Returns the change that this batch has made durable, if there is one.
    fn take_change(&mut self, number: u64) -> Option<SeatChange> {
        self.change.take_if(|change| change.number == number)
    }

    pub(super) fn persist(&mut self, number: u64, batch: Batch, outbox: &mut Outbox) {
        self.batch_number = number;
        outbox.push(Effect::Persist { number, batch });
    }

    pub(super) fn feed_ticks(&mut self, now: u64) {
        let due = (now - self.ticked_at) / TICK_MS;
        self.ticked_at += due * TICK_MS;
        if let Some(consensus) = &mut self.consensus {
            for _ in 0..due.min(TICKS_FED_MAX) {
                consensus.tick();
            }
        }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        Some(self.ticked_at + self.consensus()?.ticks_until_due() * TICK_MS)
    }

    /// After an upgrade, a leader whose new program is not confirmed yet transfers leadership to another voter. Returns false if this
    /// node's program is confirmed or no other node can lead.
    pub(super) fn gives_up_leadership(&mut self, config: &Config) -> bool {
        let Some(successor) = self.successor().filter(|_| config.on_trial.is_some()) else { return false };
        if let Some(consensus) = self.consensus_mut().filter(|c| !c.is_transferring()) {
            consensus.transfer(successor);
        }
        true
    }

    /// The best successor of this leader; `None` if no other node votes, or if this node does not lead.
    pub(super) fn successor(&self) -> Option<MemberId> {
        let consensus = self.consensus().filter(|c| c.is_leader())?;
        let others: Vec<MemberId> = consensus.membership().voters.into_iter().filter(|m| *m != consensus.member()).collect();
        consensus.most_caught_up(&others)
    }

    /// Searches the commands in this node's log that are not applied yet. Returns the index of the newest one that satisfies `is_wanted`.
    pub(super) fn unapplied(&self, is_wanted: impl Fn(&Command) -> bool, applied: u64) -> Option<u64> {
        let ahead = self.consensus()?.commands_after(applied);
        let is_one = |bytes: &[u8]| codec::decode::<Proposal>(bytes).is_ok_and(|proposal| is_wanted(&proposal.command));
        ahead.into_iter().rev().find(|(_, _, bytes)| is_one(bytes)).map(|(index, _, _)| index)
    }

    pub(super) fn log_facts(&self, state: &State) -> LogFacts {
        self.consensus().map(|consensus| consensus.log_facts(state.epoch)).unwrap_or_default()
    }
}

impl Replica {
    pub(super) fn handle_persisted(&mut self, number: u64) {
        if let Some(change) = self.seat.take_change(number) {
            return self.seat_changed(change);
        }
        if let Some(consensus) = self.seat.consensus_mut() {
            let waited = consensus.would_forget_change();
            let messages = consensus.persisted(number);
            let goes_on = waited && !consensus.would_forget_change();
            self.send(messages);
            if goes_on {
                self.plan_soon();
            }
        }
    }

    fn seat_changed(&mut self, change: SeatChange) {
        let begun = match change.kind {
            Kind::Begin(batch, member) => {
                let restored =
                    Restored { member: Some(member), snapshot: batch.snapshot, entries: Vec::new(), hard_state: batch.hard_state };
                // This process has just written the data, so it need not check with other nodes whether the data on its disk is outdated.
                self.resume(member, &restored).map(|()| self.monitors.returning = Returning::default())
            }
            Kind::Take(member) => self.resume(member, &Restored { member: Some(member), ..Restored::default() }),
            Kind::Leave => {
                // Delete the keyring only now that the node has durably given up its seat, because a node with a seat but without a keyring
                // cannot start.
                self.outbox.push(Effect::Keyring(None));
                Ok(())
            }
        };
        if let Err(error) = begun {
            return self.outbox.stop(true, error.to_string());
        }
        if let Some(ticket) = change.ticket {
            self.outbox.reply(ticket, Answer::Written { index: self.applied.index(), result: Written::Done });
        }
    }

    /// Handles the leader's request to take a seat. A repeated request for the same seat gets the same answer.
    pub(super) fn handle_add_member(&mut self, ticket: Ticket, from: NodeId, member: MemberId, keyring: Keyring) {
        let current = self.seat.member();
        if self.seat.is_changing() {
            return self.outbox.reply(ticket, Answer::Busy);
        }
        if current == Some(member) {
            let taken = self.accept_next_keys(keyring);
            return self
                .outbox
                .reply(ticket, if taken { Answer::Written { index: self.applied.index(), result: Written::Done } } else { Answer::Busy });
        }
        if current.is_some_and(|current| current > member) {
            return self.outbox.refuse(
                ticket,
                "stale",
                format!("this node already has the newer seat {}", current.expect("just compared").0),
            );
        }
        self.vacate();
        self.contact.added_by(from);
        self.config.keyring = Some(keyring.clone());
        self.outbox.push(Effect::Keyring(Some(keyring)));
        self.seat.change(Kind::Take(member), Batch { seat: Some(Seat::Take(member)), ..Batch::default() }, Some(ticket), &mut self.outbox);
    }

    /// Handles the leader's request to give up the seat: the leader has removed this node from the group.
    pub(super) fn handle_remove_member(&mut self, ticket: Ticket, member: MemberId) {
        if self.seat.is_changing() {
            return self.outbox.reply(ticket, Answer::Busy);
        }
        if self.seat.member() != Some(member) {
            return self.outbox.reply(ticket, Answer::Written { index: 0, result: Written::Done });
        }
        self.give_up_seat(Some(ticket));
    }

    /// Leaves the seat if the leader's answer to a report says that the seat is no longer in the group. If the leader cannot connect to
    /// this node, that answer is the only way for the node to find out.
    pub(super) fn leave_seat(&mut self, seat: Option<MemberId>) {
        if !self.seat.is_changing() && seat.is_some() && self.seat.member() == seat {
            self.give_up_seat(None);
        }
    }

    fn give_up_seat(&mut self, ticket: Option<Ticket>) {
        self.vacate();
        self.config.keyring = None;
        self.seat.change(Kind::Leave, Batch { seat: Some(Seat::Leave), ..Batch::default() }, ticket, &mut self.outbox);
    }

    /// Forgets all data that belongs to the seat, but keeps the list of managers, to which the node will send reports.
    fn vacate(&mut self) {
        self.keep_orders();
        let Some(consensus) = self.seat.vacate() else { return };
        self.leading = None;
        self.fail_all("this node left the Raft group");
        let managers = peers_in(&consensus.membership(), &self.state);
        self.contact = Contact::knowing(managers, self.state.removed.iter().copied().collect(), self.now.mono);
        self.state = State::default();
        self.applied.set_index(0);
        self.pending.forget_requests();
    }

    pub(super) fn send(&mut self, outgoing: Vec<Outgoing>) {
        let mut by_member: BTreeMap<MemberId, Vec<Vec<u8>>> = BTreeMap::new();
        for message in outgoing {
            match message {
                Outgoing::Message { to, bytes } => by_member.entry(to).or_default().push(bytes),
                Outgoing::Snapshot { to, message, data } => {
                    if let Some((node, address)) = self.address_of(to) {
                        self.outbox.push(Effect::SendSnapshot { node, address, to, message, data });
                    } else if let Some(consensus) = self.seat.consensus_mut() {
                        consensus.snapshot_sent(to, false);
                    }
                }
            }
        }
        for (to, messages) in by_member {
            if let Some((node, address)) = self.address_of(to) {
                let clocks = self.clocks();
                self.outbox.push(Effect::Send { node, address, to, messages, clocks });
            }
        }
    }

    fn address_of(&self, member: MemberId) -> Option<(NodeId, String)> {
        if let Some(node) = self.state.node_of_member(member) {
            return Some((node.id, self.monitors.moved.newest_address(node)));
        }
        self.contact.address_of(member)
    }

    pub(super) fn handle_raft(&mut self, from: NodeId, to: MemberId, messages: &[Vec<u8>]) {
        let dropped: Vec<String> = messages.iter().filter_map(|bytes| self.step(from, to, bytes, None).err()).collect();
        // Log at most one line per batch, so that a sender cannot fill the log.
        if let Some(why) = dropped.first() {
            self.outbox.log(Level::Warn, format!("dropped {} of {} Raft messages from node {from}: {why}", dropped.len(), messages.len()));
        }
        self.check_forgetful();
        self.heard(from);
    }

    pub(super) fn handle_snapshot(&mut self, from: NodeId, to: MemberId, message: &[u8], data: Vec<u8>) {
        // Decode it first: raft-rs must not accept a state that this build cannot read.
        if let Err(error) = State::decode(&data) {
            return self.outbox.log(Level::Error, format!("the snapshot from node {from} cannot be read: {error}"));
        }
        if let Err(why) = self.step(from, to, message, Some(data)) {
            self.outbox.log(Level::Warn, format!("dropped a snapshot from node {from}: {why}"));
        }
        self.heard(from);
    }

    fn step(&mut self, from: NodeId, to: MemberId, bytes: &[u8], data: Option<Vec<u8>>) -> Result<(), String> {
        let sender = Consensus::claimed_sender(bytes).ok_or("it cannot be read")?;
        if !may_send_as(from, sender, &self.state, &self.contact, self.leading.is_some()) {
            return Err(format!("node {from} is not member {}", sender.0));
        }
        let Some(consensus) = self.seat.consensus_mut() else { return Ok(()) };
        if consensus.member() != to {
            // The message is for a seat that this node held before, or will hold soon.
            return Ok(());
        }
        if self.state.node_of_member(sender).is_none() {
            self.contact.record_sender(sender, from);
        }
        self.contact.heard_member(sender, self.now.mono);
        match data {
            None => consensus.step(sender, bytes),
            Some(data) => consensus.step_snapshot(sender, bytes, data),
        }
    }
}

/// Whether `from` may send messages as `member`. A node may do this only for its own seat; its certificate identifies the node. If the
/// state names no node for the seat, the seat may be newer than this node's copy of the state. Then the message is accepted only if
/// this node has learned in some other way that the sender is a manager. It is refused if this node leads, because a leader's state is
/// never behind. It is also refused if the seat is an old one, because such a seat was given up for good.
fn may_send_as(from: NodeId, member: MemberId, state: &State, contact: &Contact, leads: bool) -> bool {
    match state.node_of_member(member) {
        Some(owner) => owner.id == from,
        None if leads || member.0 < state.next_member => false,
        None => contact.trusts(from) || state.nodes.get(&from).is_some_and(|n| n.member.is_some()),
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
