//! Brings back a node that knows none of the present managers, because all were replaced while it
//! was away.
//!
//! The leader invites lost nodes: it tells them its address. The node cannot know whether the
//! caller leads, so it treats the address like a seed. It tries it after all managers that it
//! knows, and the server there must prove that it is a manager.

use crate::logic::{
    replica::{Config, outbox::Outbox},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeState, is_address},
    io::{Effect, LogLevel},
    query::ManagerAddress,
};

const INVITES_EVERY_MS: u64 = 5_000;
/// A node accepts invitations when no leader has answered for this long. An election takes less.
const STRANDED_AFTER_MS: u64 = 10_000;
const INVITATIONS_MAX: usize = 3;
const ADVICE: &str = "no leader answers this node. If all managers were replaced meanwhile, the \
                      leader contacts this node at its last address. If it cannot, add the address \
                      of a current manager to `seeds` in this node's disco.toml, and restart \
                      discod";

#[derive(Default)]
pub(in crate::logic::replica) struct StrandedNodes {
    /// When the first of the reports began that have found no leader.
    since: Option<u64>,
    is_stranded: bool,
    /// The newest first, and one for each caller.
    invitations: Vec<ManagerAddress>,
    invites_at: u64,
}

impl StrandedNodes {
    /// Runs on the leader, and regularly tells each lost server the leader's address. If all managers
    /// were replaced while a node was away, it could not find the cluster otherwise.
    pub(in crate::logic::replica) fn invite_lost_nodes(
        &mut self,
        state: &State,
        config: &Config,
        now: u64,
        outbox: &mut Outbox,
    ) {
        if now >= self.invites_at {
            self.invites_at = now + INVITES_EVERY_MS;
            for node in state
                .servers()
                .filter(|node| node.state == NodeState::Lost && node.id != config.node)
            {
                outbox.push(Effect::Invite {
                    node: node.id,
                    address: node.address.clone(),
                    to: config.address.clone(),
                });
            }
        }
    }

    pub(super) fn found_leader(&mut self) {
        *self = StrandedNodes { invites_at: self.invites_at, ..StrandedNodes::default() };
    }

    /// Records that a report, which started at the time `began`, has found no leader. After enough
    /// time without one, the node counts as stranded: it logs advice, and accepts invitations from
    /// leaders that it does not know.
    pub(super) fn report_failed(&mut self, began: u64, now: u64, outbox: &mut Outbox) {
        if now >= *self.since.get_or_insert(began) + STRANDED_AFTER_MS && !self.is_stranded {
            self.is_stranded = true;
            outbox.log(LogLevel::Warn, ADVICE.into());
        }
    }

    pub(in crate::logic::replica) fn handle_invitation(&mut self, from: NodeId, address: String) {
        if self.is_stranded && is_address(&address) {
            self.invitations.retain(|invitation| invitation.node != Some(from));
            self.invitations.insert(0, ManagerAddress::to(from, address));
            self.invitations.truncate(INVITATIONS_MAX);
        }
    }

    pub(super) fn invitations(&self) -> impl Iterator<Item = ManagerAddress> {
        self.invitations.iter().cloned()
    }

    pub(in crate::logic::replica) fn advice(&self) -> Option<&'static str> {
        self.is_stranded.then_some(ADVICE)
    }
}

/// Returns a note for the leader's status about each lost node that may be unable to find the
/// cluster, because all managers were replaced while it was away.
pub(in crate::logic::replica) fn stranded_notes(
    state: &State,
    config: &Config,
) -> impl Iterator<Item = String> {
    state.stranded_nodes().map(|node| {
        format!(
            "all managers were replaced while node {} was lost. The leader is trying to reach it \
             at {}. If the node is running but stays lost, add \"{}\" to `seeds` in its \
             disco.toml, and restart its discod",
            node.name, node.address, config.address
        )
    })
}
