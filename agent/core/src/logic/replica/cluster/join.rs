//! Handles requests from machines that have no certificate: joining with a token, checking
//! whether a token is valid, and the return of a device.

use super::{contact::peers_in, own_seat::LocalRaft};
use crate::logic::{replica::Replica, state::State, token};
use disco_model::{
    base::ids::{NodeId, RequestTicket},
    cluster::{
        fleet::DeviceVolumes,
        token::{JoinCredential, PresentedToken},
    },
    command::{Command, JoiningNode},
    io::Keyring,
    machines::instance::InstanceDesired,
    query::{Answer, JoinAdmission, WriteResult},
};

impl Replica {
    /// Handles a machine's request to join the cluster with a token. The leader identifies the
    /// token, and proposes the join; whether the token is still valid is decided when that entry is
    /// applied. Any other node redirects the machine to the leader.
    pub(in crate::logic::replica) fn handle_join(
        &mut self,
        ticket: RequestTicket,
        token: &PresentedToken,
        node: JoiningNode,
    ) {
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(ticket, answer);
        }
        if !self.is_caught_up_leader() {
            return self.ask_again(ticket);
        }

        let Some(keyring) = &self.config.keyring else {
            return self.outbox.reply(ticket, Answer::Busy);
        };
        let Some(credential) = credential(keyring, token, &self.state) else {
            return self.outbox.refuse(
                ticket,
                "token_unknown",
                "the token is not of this cluster, or was revoked".into(),
            );
        };

        self.propose_for(
            ticket,
            None,
            None,
            None,
            Command::Join { credential, node: Box::new(node) },
            None,
        );
    }

    /// Handles the request of a device whose certificate is from an earlier CA or cluster. The
    /// leader recognizes the device by its key. Only its first return to a restored cluster needs
    /// a log entry.
    pub(in crate::logic::replica) fn handle_readmit(
        &mut self,
        ticket: RequestTicket,
        node: NodeId,
        public_key: &[u8],
        volumes: DeviceVolumes,
    ) {
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(ticket, answer);
        }
        if !self.is_caught_up_leader() {
            return self.ask_again(ticket);
        }
        if let Err((code, reason)) = self.state.check_readmission(node, public_key) {
            return self.outbox.refuse(ticket, code, reason);
        }
        if self.state.is_returning(node) {
            let command = Command::DeviceReturn { node, volumes };
            return self.propose_for(ticket, None, None, None, command, None);
        }
        let answer = admission(node, self.time.reading(self.now.mono), &self.state, &self.raft);
        self.outbox.reply(ticket, answer);
    }

    /// Answers whether the token would admit `node` now, without using it up. The check uses this
    /// manager's own copy of the state. If that copy does not contain the token yet, the caller is
    /// treated like any caller without a valid token, and must wait.
    pub(in crate::logic::replica) fn handle_invited(
        &mut self,
        ticket: RequestTicket,
        token: &PresentedToken,
        node: NodeId,
    ) {
        let credential = self
            .config
            .keyring
            .as_ref()
            .and_then(|keyring| credential(keyring, token, &self.state));
        let stamp_ms = self.time.reading(self.now.mono);
        match credential
            .is_some_and(|credential| self.state.would_admit(&credential, node, stamp_ms))
        {
            true => self.outbox.reply(
                ticket,
                Answer::Written { index: self.applied.index(), result: WriteResult::Done },
            ),
            false => self.outbox.refuse(
                ticket,
                "token_unknown",
                "this manager knows of no valid token for this node".into(),
            ),
        }
    }

    /// Answers whether a machine that has no certificate yet may download the program with this
    /// token. A join token qualifies until it expires, even if it is used up, and a launch token as
    /// long as its machine should exist.
    ///
    /// The check uses this manager's own copy of the state. If the copy does not contain a new
    /// token yet, the same request succeeds a moment later.
    pub(in crate::logic::replica) fn handle_fetch(
        &mut self,
        ticket: RequestTicket,
        token: &PresentedToken,
    ) {
        let Some(keyring) = &self.config.keyring else {
            return self.outbox.refuse(
                ticket,
                "not_a_manager",
                "this node is a worker; ask a manager".into(),
            );
        };

        let stamp_ms = self.time.reading(self.now.mono);
        let is_valid = match token::check_launch(keyring, self.state.cluster, token) {
            Some(operation) => self.state.instances.get(&operation).is_some_and(|instance| {
                !instance.ended() && instance.desired != InstanceDesired::Terminated
            }),
            None => self
                .state
                .token_by_key(&token.key)
                .is_some_and(|record| record.expires_ms > stamp_ms),
        };

        match is_valid {
            true => self.outbox.reply(
                ticket,
                Answer::Written { index: self.applied.index(), result: WriteResult::Done },
            ),
            false => self.outbox.refuse(
                ticket,
                "token_unknown",
                "the token is not of this cluster, or was revoked".into(),
            ),
        }
    }
}

/// The answer for a node that has been admitted. `stamp_ms` is the time stamp of the log entry that
/// admitted it.
pub(in crate::logic::replica) fn admission(
    node: NodeId,
    stamp_ms: u64,
    state: &State,
    raft: &LocalRaft,
) -> Answer {
    let Some(record) = state.nodes.get(&node) else {
        return Answer::Refused {
            code: "removed",
            why: format!("node {node} was removed meanwhile"),
            reason: None,
        };
    };
    let group = raft.group();
    Answer::Joined(JoinAdmission {
        node,
        cluster: state.cluster,
        cluster_name: state.name.clone(),
        public_key: record.public_key.clone(),
        stamp_ms,
        ca: state.ca.clone(),
        managers: peers_in(&group, state),
        is_device: record.is_device(),
        fleet: if record.is_device() { state.fleet_trust() } else { None },
    })
}

/// Identifies a token: it either belongs to a machine that the cluster launched, or is stored in
/// the state. Returns `None` if the token does not belong to this cluster.
fn credential(keyring: &Keyring, token: &PresentedToken, state: &State) -> Option<JoinCredential> {
    if let Some(operation) = token::check_launch(keyring, state.cluster, token) {
        return Some(JoinCredential::Launch(operation));
    }
    state.token_by_key(&token.key).map(|record| JoinCredential::Token(record.id.clone()))
}
