//! Makes this node join and leave the Raft group, and sends and receives its Raft messages.
//!
//! A node gets a new member id each time that it joins. Members also hold the keyring, which is the
//! cluster's private keys. A change of membership takes effect only once it is saved to disk.

use super::{
    contact::{LeaderContact, peers_in},
    own_seat::{ChangeKind, MembershipChange, OldRaftData},
    stale_members::StaleMemberCheck,
};
use crate::logic::{
    raft::{OutgoingMessage, RaftNode},
    replica::{LogLevel, Replica},
    state::State,
};
use disco_model::{
    base::ids::{MemberId, NodeId, RequestTicket},
    io::{Effect, Keyring, RaftSeat, StorageBatch, StoredState},
    query::{Answer, WriteResult},
};
use std::collections::BTreeMap;

impl Replica {
    /// Continues after the storage batch `number` has become durable: completes a change of this
    /// node's membership in the Raft group, or sends the Raft messages that had to wait.
    pub(in crate::logic::replica) fn handle_persisted(&mut self, number: u64) {
        if let Some(change) = self.raft.take_change(number) {
            return self.finish_membership_change(change);
        }
        if let Some(consensus) = self.raft.consensus_mut() {
            let was_change_unsaved = consensus.would_forget_change();
            let messages = consensus.persisted(number);
            let has_saved_change = was_change_unsaved && !consensus.would_forget_change();
            self.send(messages);

            // The plan may have been waiting for a membership change to become durable.
            if has_saved_change {
                self.plan_soon();
            }
        }
    }

    /// Completes a change of this node's membership in the Raft group that is now durable. Starts
    /// Raft unless the node has left, and answers the request that caused the change. Stops the
    /// daemon if Raft cannot start.
    fn finish_membership_change(&mut self, change: MembershipChange) {
        let as_stored_state = |batch: StorageBatch, member| StoredState {
            member: Some(member),
            snapshot: batch.snapshot,
            entries: Vec::new(),
            hard_state: batch.hard_state,
        };
        let result = match change.kind {
            // This node's state was wrong, and the leader's snapshot has replaced it.
            ChangeKind::ReplaceData(batch, member) => {
                self.resume(member, &as_stored_state(*batch, member))
            }
            // This node is the only member of a new group. `resume` begins to ask other nodes
            // whether the data on disk is outdated. Cancel that, because this process has just
            // written it.
            ChangeKind::StartNewGroup(batch, member) => self
                .resume(member, &as_stored_state(*batch, member))
                .map(|()| self.monitors.stale_data_check = StaleMemberCheck::default()),
            // This node joins an existing group with an empty log, which the leader will fill.
            ChangeKind::Join(member) => {
                self.resume(member, &StoredState { member: Some(member), ..StoredState::default() })
            }
            ChangeKind::Leave => {
                // Delete the keyring only now, because a node that is still a member according to
                // its disk cannot start without one.
                self.outbox.save_keyring(None);
                Ok(())
            }
        };

        if let Err(error) = result {
            return self.outbox.stop_with_error(error.to_string());
        }
        if let Some(ticket) = change.ticket {
            self.outbox.reply_once_keys_are_saved(
                ticket,
                Answer::Written { index: self.applied.index(), result: WriteResult::Done },
            );
        }
    }

    /// Whether a change of the membership or of the keyring is not durable yet. The leader's next
    /// request is refused until then, so that a repeated request is not confirmed too early.
    fn is_saving_membership(&self) -> bool {
        self.raft.is_membership_changing() || self.outbox.is_saving_keyring()
    }

    /// Handles the request of the leader `from` to join the Raft group as `member`. Stores
    /// `keyring`, the cluster's private keys, and the new member id, and answers once both are
    /// durable.
    ///
    /// If this node already is that member, it takes only the keys of a new CA from `keyring`. A
    /// request for an older member id than the current one is refused.
    pub(in crate::logic::replica) fn handle_add_member(
        &mut self,
        ticket: RequestTicket,
        from: NodeId,
        member: MemberId,
        keyring: Keyring,
    ) {
        let current = self.raft.member();
        if self.is_saving_membership() || self.damaged_store().is_some() {
            return self.outbox.reply(ticket, Answer::Busy);
        }
        if current == Some(member) {
            let are_keys_accepted = self.accept_next_keys(keyring);
            return self.outbox.reply_once_keys_are_saved(
                ticket,
                if are_keys_accepted {
                    Answer::Written { index: self.applied.index(), result: WriteResult::Done }
                } else {
                    Answer::Busy
                },
            );
        }
        if current.is_some_and(|current| current > member) {
            return self.outbox.refuse(
                ticket,
                "stale",
                format!(
                    "this node already has the newer Raft member id {}",
                    current.expect("just compared").0
                ),
            );
        }

        // End any earlier membership, and save the new one.
        self.stop_raft();
        self.contact.added_by(from);
        self.config.keyring = Some(keyring.clone());
        self.outbox.save_keyring(Some(keyring));
        self.raft.change(
            ChangeKind::Join(member),
            StorageBatch { seat: Some(RaftSeat::Take(member)), ..StorageBatch::default() },
            Some(ticket),
            &mut self.outbox,
        );
    }

    /// Handles the leader's request to stop being the Raft member `member`, which the leader has
    /// removed from the group. Succeeds at once if this node is not that member, so the request can
    /// be repeated.
    pub(in crate::logic::replica) fn handle_remove_member(
        &mut self,
        ticket: RequestTicket,
        member: MemberId,
    ) {
        if self.is_saving_membership() {
            return self.outbox.reply(ticket, Answer::Busy);
        }
        if self.raft.member() != Some(member) {
            return self
                .outbox
                .reply(ticket, Answer::Written { index: 0, result: WriteResult::Done });
        }
        self.leave_group(Some(ticket), OldRaftData::Discard);
    }

    /// Leaves the Raft group if the leader's answer to a report names this node's member id as
    /// `removed`. If the leader cannot connect to this node, that answer is the only way for the
    /// node to find out.
    pub(in crate::logic::replica) fn leave_group_if_removed(&mut self, removed: Option<MemberId>) {
        if !self.raft.is_membership_changing() && removed.is_some() && self.raft.member() == removed
        {
            self.leave_group(None, OldRaftData::Discard);
        }
    }

    /// Leaves the Raft group and drops the cluster's private keys. `ticket` is the request to
    /// answer once that is durable. `old_data` says whether to back up the Raft data before it is
    /// deleted.
    pub(super) fn leave_group(&mut self, ticket: Option<RequestTicket>, old_data: OldRaftData) {
        self.stop_raft();
        let backs_up_store = matches!(old_data, OldRaftData::BackUp);
        if backs_up_store {
            self.warn_of_discarded_state();
        }
        self.config.keyring = None;

        // Remove this node's member id (its "seat") and its Raft data from the disk.
        let batch =
            StorageBatch { backs_up_store, seat: Some(RaftSeat::Leave), ..StorageBatch::default() };
        self.raft.change(ChangeKind::Leave, batch, ticket, &mut self.outbox);
    }

    /// Stops Raft, forgets this node's copy of the state, and fails the pending requests. The node
    /// then acts as a worker: its tasks keep running, and it sends status reports to the managers.
    pub(super) fn stop_raft(&mut self) {
        // Copy this node's list of tasks out of the state before the state is dropped.
        self.keep_orders();
        let Some(consensus) = self.raft.stop() else { return };
        self.leading = None;
        self.fail_all("this node left the Raft group");

        // Likewise, remember the managers and the removed nodes.
        let managers = peers_in(&consensus.membership(), &self.state);
        let removed_nodes = self.state.removed.iter().copied().collect();
        self.contact =
            LeaderContact::with_managers_and_removed(managers, removed_nodes, self.now.mono);

        self.clear_cluster_state();
        self.pending.forget_requests();
    }

    /// Drops this node's copy of the cluster's state, and the digests that were computed from it.
    pub(super) fn clear_cluster_state(&mut self) {
        self.state = State::default();
        self.applied.set_index(0);
        self.monitors.state_comparison.forget_state();
    }

    /// Sends Raft's messages, in one batch for each member. Messages to a member with an unknown
    /// address are dropped; for a snapshot, Raft is told of the failure, so that it tries again.
    pub(in crate::logic::replica) fn send(&mut self, outgoing: Vec<OutgoingMessage>) {
        let mut by_member: BTreeMap<MemberId, Vec<Vec<u8>>> = BTreeMap::new();
        for message in outgoing {
            match message {
                OutgoingMessage::Message { to, bytes } => {
                    by_member.entry(to).or_default().push(bytes)
                }
                OutgoingMessage::Snapshot { to, message, data } => {
                    if let Some((node, address)) = self.address_of(to) {
                        self.outbox.push(Effect::SendSnapshot { node, address, to, message, data });
                    } else if let Some(consensus) = self.raft.consensus_mut() {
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
            return Some((node.id, self.monitors.moved_managers.newest_address(node)));
        }
        self.contact.address_of(member)
    }

    /// Passes the messages that the node `from` has sent to the member `to` on to Raft. Invalid
    /// messages are dropped with a warning.
    pub(in crate::logic::replica) fn handle_raft(
        &mut self,
        from: NodeId,
        to: MemberId,
        messages: &[Vec<u8>],
    ) {
        let errors: Vec<String> =
            messages.iter().filter_map(|bytes| self.step(from, to, bytes, None).err()).collect();
        // Log at most one line per batch, so that a sender cannot fill the log.
        if let Some(reason) = errors.first() {
            self.outbox.log(
                LogLevel::Warn,
                format!(
                    "dropped {} of {} Raft messages from node {from}: {reason}",
                    errors.len(),
                    messages.len()
                ),
            );
        }
        self.check_for_lost_entries();
        self.heard(from);
    }

    /// Passes a snapshot from the node `from` on to Raft. `message` is the Raft message, and `data`
    /// the encoded state. An unreadable or invalid snapshot is logged and dropped.
    pub(in crate::logic::replica) fn handle_snapshot(
        &mut self,
        from: NodeId,
        to: MemberId,
        message: &[u8],
        data: Vec<u8>,
    ) {
        // Decode it first: raft-rs must not accept a state that this build cannot read.
        if let Err(error) = State::decode(&data) {
            return self.outbox.log(
                LogLevel::Error,
                format!("the snapshot from node {from} cannot be read: {error}"),
            );
        }
        if let Err(reason) = self.step(from, to, message, Some(data)) {
            self.outbox
                .log(LogLevel::Warn, format!("dropped a snapshot from node {from}: {reason}"));
        }
        self.heard(from);
    }

    /// Gives one message to Raft, after checking that the node `from` is the member that the
    /// message names as its sender. Ignores the message if this node is not the member `to`.
    /// `snapshot_data` is the encoded state that accompanies a snapshot message. Returns the reason
    /// as an error if the message is invalid.
    fn step(
        &mut self,
        from: NodeId,
        to: MemberId,
        bytes: &[u8],
        snapshot_data: Option<Vec<u8>>,
    ) -> Result<(), String> {
        let sender = RaftNode::claimed_sender(bytes).ok_or("it cannot be read")?;
        if !may_send_as(from, sender, &self.state, &self.contact, self.leading.is_some()) {
            return Err(format!("node {from} is not member {}", sender.0));
        }
        let Some(consensus) = self.raft.consensus_mut() else { return Ok(()) };
        if consensus.member() != to {
            // The message is for a member id that this node had before, or will get soon.
            return Ok(());
        }

        // This node's state may be too old to list the sender. So note in `contact`, the in-memory
        // address book, which node has that member id. Raft's answers can then be addressed to it.
        if self.state.node_of_member(sender).is_none() {
            self.contact.record_sender(sender, from);
        }
        self.contact.heard_member(sender, self.now.mono);
        let Some(snapshot_data) = snapshot_data else { return consensus.step(sender, bytes) };
        // Raft installs an ordinary snapshot itself. But the leader also uses snapshots to repair a
        // member whose state differs from the majority's. For those, `step_snapshot` returns data
        // that replaces everything on this node's disk.
        //
        // `incarnation` changes with each restart or repair, so that a late repair is ignored.
        let incarnation = self.monitors.state_comparison.data_id(&self.config);
        let replacement = consensus.step_snapshot(sender, bytes, snapshot_data, incarnation)?;
        if let Some(batch) = replacement {
            self.replace_data(to, batch);
        }
        Ok(())
    }
}

/// Whether the node `from`, which its certificate identifies, may send Raft messages under the id
/// `member`. A node may use only its own member id. `leads` says whether this node is the leader.
fn may_send_as(
    from: NodeId,
    member: MemberId,
    state: &State,
    contact: &LeaderContact,
    leads: bool,
) -> bool {
    if let Some(owner) = state.node_of_member(member) {
        return owner.id == from;
    }

    // The state names no owner. An id that was assigned earlier is never used again. And a
    // leader's state is never behind, so it knows all valid ids.
    let is_retired = member.0 < state.next_member;
    if leads || is_retired {
        return false;
    }

    // The id may be newer than this node's state. Accept it if the sender is known as a manager.
    contact.trusts(from) || state.nodes.get(&from).is_some_and(|node| node.member.is_some())
}
