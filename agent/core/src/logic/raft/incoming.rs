//! Checks messages from peers before raft-rs gets them: raft-rs trusts its peers and panics on an
//! invalid message.

use super::{IncomingSnapshot, RaftNode, codec::decode};
use disco_model::{
    base::{ids::MemberId, limits::RAFT_MESSAGE_BYTES_MAX},
    io::StorageBatch,
};
use raft::eraftpb::{Message, MessageType};
use std::sync::Arc;

impl RaftNode {
    /// Returns the sender field of a peer's message. Nothing in the message is verified yet.
    pub(crate) fn claimed_sender(bytes: &[u8]) -> Option<MemberId> {
        decode::<Message>(bytes, "message").ok().map(|m| MemberId(m.from))
    }

    /// Processes a message from a peer. If an honest peer would not send such a message, drops it
    /// and returns the reason.
    pub fn step(&mut self, from: MemberId, bytes: &[u8]) -> Result<(), String> {
        let message = self.decode_and_validate(from, bytes)?;
        if message.get_msg_type() == MessageType::MsgSnapshot {
            return Err("a snapshot message came without the snapshot's data".into());
        }
        self.step_checked(message);
        Ok(())
    }

    /// Processes a snapshot message from the member `from`. The snapshot's `data` was sent
    /// separately from the message's `bytes`. There are two kinds:
    /// - An ordinary snapshot goes to raft-rs, and the result is `None`.
    /// - A replacement repairs a member whose state differs from the majority's. It bypasses
    ///   raft-rs, and the result is a storage batch that overwrites all of this member's data.
    ///
    /// `incarnation` changes whenever this member restarts or is repaired. A replacement names the
    /// incarnation that it is meant for, so that a late one is ignored.
    ///
    /// # Errors
    /// The message is invalid, or is not a snapshot.
    pub(crate) fn step_snapshot(
        &mut self,
        from: MemberId,
        bytes: &[u8],
        data: Vec<u8>,
        incarnation: u64,
    ) -> Result<Option<StorageBatch>, String> {
        let message = self.decode_and_validate(from, bytes)?;
        if message.get_msg_type() != MessageType::MsgSnapshot {
            return Err("not a snapshot message".into());
        }
        // The leader puts the incarnation into the message's `context` field, for replacements
        // only.
        let is_replacement = !message.context.is_empty();
        if is_replacement {
            return Ok(self.replacing_batch(&message, incarnation, data));
        }
        // raft-rs gets only the message. Keep the data until raft-rs asks to install the snapshot.
        let meta = message.get_snapshot().get_metadata();
        let (index, term) = (meta.index, meta.term);
        let earlier =
            self.incoming_snapshot.replace(IncomingSnapshot { index, term, data: Arc::new(data) });
        self.step_checked(message);
        // raft-rs may have rejected this snapshot, and still be about to install an earlier one.
        // Put the earlier snapshot's data back in that case.
        let pending_snapshot = self
            .node
            .snap()
            .map(|snapshot| (snapshot.get_metadata().index, snapshot.get_metadata().term));
        if pending_snapshot != Some((index, term)) {
            self.incoming_snapshot = earlier;
        }
        Ok(None)
    }

    /// Decodes a Raft message from the member `from`, and checks that an honest peer could have
    /// sent it. raft-rs trusts its peers, and would panic on some invalid messages.
    ///
    /// # Errors
    /// Why the message must be dropped.
    fn decode_and_validate(&self, from: MemberId, bytes: &[u8]) -> Result<Message, String> {
        if bytes.len() > RAFT_MESSAGE_BYTES_MAX {
            return Err(format!(
                "{} bytes, but at most {RAFT_MESSAGE_BYTES_MAX} are allowed",
                bytes.len()
            ));
        }

        let message: Message = decode(bytes, "message").map_err(|error| error.to_string())?;
        if message.from != from.0 {
            return Err(format!("from member {} but sent by member {}", message.from, from.0));
        }
        if message.to != self.member.0 {
            return Err(format!("for member {}, this is member {}", message.to, self.member.0));
        }

        let log = &self.node.raft.raft_log;
        match message.get_msg_type() {
            MessageType::MsgAppend => self.check_entries(&message)?,
            MessageType::MsgAppendResponse
                if !message.reject && message.index > log.last_index() =>
            {
                return Err(format!("acknowledges entry {} that was never sent", message.index));
            }
            // Nodes never send proposals as Raft messages. They forward requests to the leader,
            // together with the client's identity. The other types are internal to one node.
            MessageType::MsgPropose
            | MessageType::MsgReadIndex
            | MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgCheckQuorum
            | MessageType::MsgSnapStatus
            | MessageType::MsgUnreachable => {
                return Err("unexpected type of Raft message".into());
            }
            _ => {}
        }

        Ok(message)
    }

    /// Checks that the entries in an append `message` are consecutive, and do not overwrite
    /// committed entries.
    fn check_entries(&self, message: &Message) -> Result<(), String> {
        let log = &self.node.raft.raft_log;
        for (offset, entry) in message.entries.iter().enumerate() {
            if entry.index != message.index + 1 + offset as u64 {
                return Err("its entries have a gap".into());
            }
            // Only an outdated leader may send an entry that conflicts with a committed one.
            let conflicts = entry.index <= log.committed
                && log.term(entry.index).is_ok_and(|term| term != entry.term);
            if conflicts && message.term >= self.node.raft.term {
                return Err(format!("entry {} differs from the committed one", entry.index));
            }
        }
        Ok(())
    }

    /// Passes a validated message to raft-rs, unless this member must ignore it for now.
    fn step_checked(&mut self, mut message: Message) {
        // This message tells the member to start an election, but raft-rs would panic if it did so
        // while a snapshot is being installed.
        if message.get_msg_type() == MessageType::MsgTimeoutNow && self.is_installing_snapshot() {
            return;
        }
        if !self.filter_incoming(&mut message) {
            return;
        }
        // An error means that raft-rs ignored the message (unknown peer, dropped) and changed
        // nothing.
        let _ = self.node.step(message);

        // If the term or role has changed, raft-rs has picked a random election timeout. Replace it
        // with one from the seed, so that runs can be replayed.
        self.set_seeded_election_timeout();
    }
}
