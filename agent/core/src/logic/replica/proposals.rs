//! Turns a command into a log entry, or refuses it.

use super::{
    Config, Replica,
    cluster::{own_seat::LocalRaft, time::ClockTracker},
};
use crate::logic::{
    levels,
    raft::NotProposed,
    state::{State, into_pieces},
};
use disco_model::{
    base::{codec, ids::RequestId, limits::COMMAND_BYTES_MAX},
    cluster::{admin::PublicKey, node::NodeRecord},
    command::{Command, ProjectChange, Proposal},
    volumes::volume::VolumeChange,
};

/// Why a command did not become a log entry.
pub(super) enum ProposeError {
    TooLarge(usize),
    /// The state exceeds its size limit, so it must not grow. Contains the error message.
    NoRoom(String),
    /// The named node runs a build that does not understand the command.
    TooOld(String),
    /// An upgrade is not finished: older programs must still be able to read the log.
    NotYet,
    Raft(NotProposed),
}

pub(super) const NOT_YET: &str = "the upgrade must be finished first: run `disco upgrade \
                                  --finish`, after which there is no way back";

impl Replica {
    pub(super) fn propose(
        &mut self,
        request: Option<RequestId>,
        fence: Option<u64>,
        command: Command,
    ) -> Result<(u64, u64), ProposeError> {
        self.propose_as(None, request, fence, command)
    }

    /// Appends a command to the Raft log, and returns the term and the index of its entry. A large
    /// command is split over several entries.
    ///
    /// `sender` is the key of the client's certificate, and `request` lets the state recognize a
    /// retry. `fence` is the only term in which a script's command may take effect.
    ///
    /// # Errors
    /// The command is too new for the cluster or for one of its members, is too large, or would
    /// grow a state that is full. Or this node does not lead, or cannot take more entries now.
    pub(super) fn propose_as(
        &mut self,
        sender: Option<&PublicKey>,
        request: Option<RequestId>,
        fence: Option<u64>,
        mut command: Command,
    ) -> Result<(u64, u64), ProposeError> {
        // `disco node restore` must also work during an upgrade, where it is a plain restore.
        if let Command::Volume(VolumeChange::FromCopy { is_failover, .. }) = &mut command
            && !self.state.all_members_support(levels::STACK_FAILOVER)
        {
            *is_failover = None;
        }

        let level = command.feature_level();
        let finishes_upgrade = matches!(command, Command::FeatureLevelRaise(_));
        if level > self.state.feature_level() && !finishes_upgrade {
            return Err(ProposeError::NotYet);
        }
        // Check only members. Other nodes do not read the log, and become members only once they
        // understand the log's commands.
        let in_group =
            |member| self.raft.consensus().is_some_and(|raft| raft.membership().contains(member));
        let cannot_read =
            |node: &&NodeRecord| node.feature_level < level && node.member.is_some_and(in_group);
        if let Some(outdated_node) = self.state.nodes.servers_and_devices().find(cannot_read) {
            return Err(ProposeError::TooOld(outdated_node.name.clone()));
        }

        if command.adds() {
            check_room(&self.state, &self.raft).map_err(ProposeError::NoRoom)?;
        }

        let stamp_ms = match self.is_setting_clock_back() {
            false => self.time.reading(self.now.mono),
            // The cluster's time is being set back, so other commands must wait. But a new leader
            // needs its `Leading` entry before it can do anything else, so propose that one at
            // once. A timestamp of 0 does not affect the cluster's time.
            true if matches!(command, Command::Leading(_)) => 0,
            true => return Err(ProposeError::Raft(NotProposed::Full)),
        };

        // Encode the command, splitting a large command into several entries.
        let Some(consensus) = self.raft.consensus_mut() else {
            return Err(ProposeError::Raft(NotProposed::NotLeader));
        };
        let term = consensus.term();
        let author = self.state.author_of(sender);
        let size = self.config.piece_bytes;
        let is_split = may_be_cut(&command)
            && self.state.allows(levels::CAPACITY)
            && codec::encoded_len(&command) > size;
        let commands = if is_split { into_pieces(&command, size) } else { vec![command] };
        let entries: Vec<_> = commands
            .into_iter()
            .map(|command| {
                let author = author.clone();
                codec::encode(&Proposal { stamp_ms, term, request, command, fence, author })
            })
            .collect();
        if let Some(entry) = entries.iter().find(|entry| entry.len() > COMMAND_BYTES_MAX) {
            return Err(ProposeError::TooLarge(entry.len()));
        }

        let proposed = consensus.propose(entries).map_err(ProposeError::Raft)?;

        // Make no plan until the command that finishes the upgrade is applied. Otherwise the plan
        // could add a Raft member whose program is too old for the newly allowed commands.
        if finishes_upgrade && let Some(leading) = self.leading.as_mut() {
            leading.holds_plan_until(proposed.1);
        }
        Ok(proposed)
    }

    /// Whether the state has room to remember an answer to this client, so that it can detect a
    /// repeated request. Assumes the worst case, in which all pending requests come from new
    /// clients.
    pub(super) fn can_remember_client(&self, client: u64) -> bool {
        let clients = &self.state.clients;
        !self.state.allows(levels::ANSWERS_BY_AGE)
            || clients.knows(client)
            || clients.len() + self.pending.writes.len() < self.config.clients_max
    }
}

/// The state remembers each client's last answers, so that a repeated request is not applied twice.
/// If that table is half full, returns a command that forgets the clients whose requests are too
/// old to be repeated. Runs on the leader.
pub(super) fn forget_clients(
    state: &State,
    config: &Config,
    time: &ClockTracker,
    now: u64,
) -> Option<Command> {
    let clients = &state.clients;
    // The command may be used only once the whole cluster runs a release that knows it.
    let is_command_supported = state.allows(levels::ANSWERS_BY_AGE);
    if !is_command_supported || clients.len() < config.clients_max / 2 {
        return None;
    }
    let expired_index = time.clock().index_before(config.timings.answers_kept_ms, now);
    let has_expired_clients = clients.has_client_idle_since(expired_index);
    has_expired_clients.then_some(Command::ClientsForget(expired_index))
}

/// Refuses a command that adds data if the state is too large. First checks an estimate, which is
/// cheap: the size of the last snapshot plus that of the log. Both may contain data that was
/// deleted since. So if the estimate is above the limit, the state's real size is measured.
pub(super) fn check_room(state: &State, raft: &LocalRaft) -> Result<(), String> {
    let max_bytes = state.capacity().state_bytes;
    if raft.consensus().is_none_or(|consensus| consensus.state_bytes() <= max_bytes) {
        return Ok(());
    }
    match codec::encoded_len(state) - state.evaluations_bytes() {
        used_bytes if used_bytes <= max_bytes => Ok(()),
        used_bytes => Err(format!(
            "the cluster's state has {used_bytes} bytes, but at most {max_bytes} are allowed; delete keys \
             or remove services first"
        )),
    }
}

/// Whether the command may be split into several log entries. Only versions and declarations are
/// large enough to need that.
fn may_be_cut(command: &Command) -> bool {
    use ProjectChange::{Apply, Declare, ModulesPut};
    matches!(
        command,
        Command::ModulesPut(_)
            | Command::Declare { .. }
            | Command::Project { change: Apply(_) | ModulesPut(_) | Declare { .. }, .. }
    )
}
