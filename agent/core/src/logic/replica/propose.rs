//! Turns a command into a log entry, or refuses it.

use super::Replica;
use crate::logic::raft::NotProposed;
use disco_model::{
    codec,
    command::{Command, Proposal},
    ids::RequestId,
    limits::{COMMAND_BYTES_MAX, STATE_BYTES_MAX},
    node::NodeRecord,
};

/// Why a command did not become a log entry.
pub(super) enum Refusal {
    TooLarge(usize),
    /// The state has this many bytes, which is above the limit, so it must not grow.
    NoRoom(usize),
    /// The named node runs a build that does not understand the command.
    TooOld(String),
    /// An upgrade is not finished: older programs must still be able to read the log.
    NotYet,
    Raft(NotProposed),
}

pub(super) const NOT_YET: &str = "the upgrade must be finished first: run `disco upgrade --finish`, after which there is no way back";

impl Replica {
    pub(super) fn propose(&mut self, request: Option<RequestId>, fence: Option<u64>, command: Command) -> Result<(u64, u64), Refusal> {
        let (kind, raises) = (command.kind(), matches!(command, Command::KindsAllow(_)));
        if kind > self.state.kinds_allowed() && !raises {
            return Err(Refusal::NotYet);
        }
        // Check only members. Other nodes do not read the log, and become members only once they understand the log's commands.
        let in_group = |member| self.consensus.as_ref().is_some_and(|c| c.membership().contains(member));
        let cannot_read = |n: &&NodeRecord| n.commands_known < kind && n.member.is_some_and(in_group);
        if let Some(old) = self.state.nodes.values().find(cannot_read) {
            return Err(Refusal::TooOld(old.name.clone()));
        }
        if command.adds() {
            self.check_room()?;
        }
        let stamp_ms = match self.is_setting_clock_back() {
            false => self.clock.reading(self.now.mono),
            // The cluster's time is being set back, so other commands must wait. But a new leader needs its `Leading` entry before it can
            // do anything else, so propose that one at once. A timestamp of 0 does not affect the cluster's time.
            true if matches!(command, Command::Leading(_)) => 0,
            true => return Err(Refusal::Raft(NotProposed::Full)),
        };
        let Some(consensus) = &mut self.consensus else { return Err(Refusal::Raft(NotProposed::NotLeader)) };
        let bytes = codec::encode(&Proposal { stamp_ms, term: consensus.term(), request, command, fence });
        if bytes.len() > COMMAND_BYTES_MAX {
            return Err(Refusal::TooLarge(bytes.len()));
        }
        let proposed = consensus.propose(bytes).map_err(Refusal::Raft)?;
        // Make no plan until the command that raises the ceiling is applied. Otherwise the plan could give a seat to a node whose program
        // is too old for the new ceiling.
        if let Some(leading) = self.leading.as_mut().filter(|_| raises) {
            leading.holds_plan_until(proposed.1);
        }
        Ok(proposed)
    }

    /// Refuses a command that adds data if the state is too large. First checks an estimate, which is cheap: the size of the last snapshot.
    /// The snapshot may contain data that was deleted since. So if the estimate is above the limit, the state is encoded and measured.
    fn check_room(&self) -> Result<(), Refusal> {
        if self.consensus.as_ref().is_none_or(|consensus| consensus.state_bytes() <= STATE_BYTES_MAX) {
            return Ok(());
        }
        let taken = self.state.encode().len();
        if taken > STATE_BYTES_MAX { Err(Refusal::NoRoom(taken)) } else { Ok(()) }
    }

    /// Whether the state has room to remember an answer to this client, so that it can detect a repeated request. Assumes the worst case,
    /// in which all pending requests come from new clients.
    pub(super) fn can_remember_client(&self, client: u64) -> bool {
        let clients = &self.state.clients;
        !self.state.allows(6) || clients.knows(client) || clients.len() + self.writes.len() < self.config.clients_max
    }

    /// Runs on the leader. If the state has little room for new clients, returns a command that forgets the clients whose requests are too
    /// old to be repeated.
    pub(super) fn forget_clients(&self) -> Option<Command> {
        let clients = &self.state.clients;
        if !self.state.allows(6) || clients.len() < self.config.clients_max / 2 {
            return None;
        }
        let up_to = self.clock.index_before(self.config.timings.answers_kept_ms, self.now.mono);
        clients.has_settled(up_to).then_some(Command::ClientsForget(up_to))
    }

    /// Searches the commands in this node's log that are not applied yet. Returns the index of the newest one that satisfies `is_wanted`.
    pub(super) fn unapplied(&self, is_wanted: impl Fn(&Command) -> bool) -> Option<u64> {
        let ahead = self.consensus.as_ref()?.commands_after(self.applied);
        let is_one = |bytes: &[u8]| codec::decode::<Proposal>(bytes).is_ok_and(|proposal| is_wanted(&proposal.command));
        ahead.into_iter().rev().find(|(_, _, bytes)| is_one(bytes)).map(|(index, _, _)| index)
    }
}

pub(super) fn no_room(taken: usize) -> String {
    format!("the cluster's state has {taken} bytes, but at most {STATE_BYTES_MAX} are allowed; delete keys or remove services first")
}
