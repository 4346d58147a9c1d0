//! Lets one manager continue alone, as a new Raft group, after most managers were lost permanently.
//! Only in this case can acknowledged writes be lost.
//!
//! A silent manager may still be alive, so a node never starts a recovery by itself. An
//! administrator (or the provider) names the managers that are gone, and asks one node to continue.

use super::{contact::LeaderContact, own_seat::LocalRaft};
use crate::logic::{
    raft::originate,
    replica::{Config, Replica, reads::PendingReads},
    state::State,
};
use disco_model::{
    base::ids::{MemberId, NodeId, RequestTicket},
    cluster::node::NodeRecord,
    io::LogLevel,
    query::{Answer, RecoverView},
    refusal::RefusalReason,
};
use std::sync::Arc;

/// How far log indexes jump. The lost managers cannot have written this many entries without this
/// node's knowledge.
const INDEX_JUMP: u64 = 1 << 20;
/// How far terms jump. The jump is needed because the lost managers may have elected leaders
/// without this node's knowledge.
const TERM_JUMP: u64 = 1 << 10;

/// A majority that can communicate elects a leader within this time.
const ELECTS_WITHIN_MS: u64 = 10_000;

impl Replica {
    /// Handles `disco recover`. `lost` lists the managers that the client declares permanently
    /// lost. If it is empty, the answer only lists the managers that do not respond.
    ///
    /// This node applies its whole log, acknowledged or not, and removes the lost nodes for good.
    /// It starts a Raft group of one under a new member id, so that messages to its old id are
    /// ignored. It raises the epoch (the number of recoveries), so that operations from before and
    /// after the recovery never share an id. Log indexes jump ahead, so that every new index is
    /// higher than any index that a node remembers from the old log.
    pub(in crate::logic::replica) fn handle_recover(
        &mut self,
        ticket: RequestTicket,
        lost: &[NodeId],
    ) {
        match self.missing_managers() {
            Err(refusal) => self.outbox.reply(ticket, *refusal),
            Ok(view) if lost.is_empty() => {
                self.outbox.reply(ticket, Answer::Recover(Box::new(view)))
            }
            Ok(view) => {
                match check_lost(&view, lost, &self.state, &self.raft, &self.contact, self.now.mono)
                {
                    Err((code, reason)) => self.outbox.refuse(ticket, code, reason),
                    Ok(()) => self.recover(ticket, lost, view.last_index),
                }
            }
        }
    }

    /// Returns the other voters that do not respond, with the position of this node's log, so that
    /// the client can decide on a recovery.
    ///
    /// Fails with the answer for the client if this node has no copy of the state, or if the
    /// cluster has a leader and so needs no recovery.
    fn missing_managers(&self) -> Result<RecoverView, Box<Answer>> {
        let message =
            "this node has no copy of the cluster's state, because it is a worker; ask a manager";
        let not_a_manager = || {
            Box::new(Answer::Refused { code: "not_a_manager", why: message.into(), reason: None })
        };
        // A node that has applied no entry, or is just joining or leaving the Raft group, has no
        // usable state either. It gets the same answer as a worker.
        if self.applied.index() == 0 || self.raft.is_membership_changing() {
            return Err(not_a_manager());
        }
        let consensus = self.raft.consensus().ok_or_else(not_a_manager)?;
        if let Some((leader, address)) = self.leader_address() {
            return Err(Box::new(
                RefusalReason::HasLeader { leader: leader.to_string(), address }.into(),
            ));
        }
        // Without a leader, this node's state may be outdated, and list a voter that has since
        // become a worker. If that node still sends reports, it is alive, even if calls to it fail.
        let is_missing = |voter: &&NodeRecord| {
            voter.member.is_some_and(|m| self.contact.is_silent(m, &self.state, self.now.mono))
                && !self.contact.runs_as_worker(voter.id, self.now.mono)
        };
        let missing = other_voters(&self.state, &self.config, &self.raft)
            .filter(is_missing)
            .cloned()
            .collect();
        let node = self.config.node;
        let name = self.config.name.clone();
        Ok(RecoverView {
            node,
            name,
            last_index: consensus.last_index(),
            last_term: consensus.last_term(),
            missing,
        })
    }

    /// Makes this node the only manager, and removes the `lost` nodes from the cluster.
    /// `last_index` is the end of its log. Refuses the request if a log entry cannot be read.
    fn recover(&mut self, ticket: RequestTicket, lost: &[NodeId], last_index: u64) {
        let Some(consensus) = self.raft.consensus() else { return };

        // Apply the rest of the log, committed or not: the lost managers may have committed these
        // entries without this node's knowledge.
        let mut state = self.state.clone();
        for entry in consensus.commands_after(self.applied.index()) {
            let index = entry.index;
            // `config.build` has this release's functions for decoding and applying a log entry. No
            // client waits for the entry's outcome, so that is dropped.
            match self.config.build.read(&entry.bytes) {
                Ok(proposal) => {
                    drop((self.config.build.apply)(&mut state, index, entry.term, proposal))
                }
                Err(error) => {
                    return self.outbox.refuse(
                        ticket,
                        "internal",
                        format!("log entry {index} cannot be read: {error}"),
                    );
                }
            }
        }
        // Remove the lost nodes from the state, and get this node's member id in the new group.
        let member = state.recover(self.config.node, lost, last_index);
        self.outbox.log(
            LogLevel::Warn,
            format!(
                "continuing alone from log index {last_index} as member {}, without the lost \
                 managers {lost:?}",
                member.0
            ),
        );
        self.continue_alone(ticket, &state, member, last_index);
    }

    /// Replaces this node's Raft group with a new one that starts from `state`, and has this node
    /// as its only member, with the id `member`. The new log begins far beyond `last_index`, so
    /// that no index of the old log is reused. The client is answered once the state is durable.
    pub(super) fn continue_alone(
        &mut self,
        ticket: RequestTicket,
        state: &State,
        member: MemberId,
        last_index: u64,
    ) {
        let Some(consensus) = self.raft.consensus() else { return };
        let term = consensus.term() + TERM_JUMP;
        let first_index = last_index + INDEX_JUMP;
        // The new group's log starts with a snapshot of `state`.
        let initial_snapshot = originate(member, first_index, term, Arc::new(state.encode()));

        // Save this node's list of tasks before the old state is cleared, so that they keep
        // running.
        self.keep_orders();

        // Shut down the old group, and forget its managers.
        self.raft.stop();
        self.leading = None;
        self.fail_all(
            "this node is replacing its cluster state, and continues as the only manager",
        );
        self.contact =
            LeaderContact::with_managers_and_removed(Vec::new(), Vec::new(), self.now.mono);
        self.pending.reads = PendingReads::default();

        // The new state is loaded from the snapshot once that is durable. Until then, there is
        // none.
        self.clear_cluster_state();

        // The epoch counts the cluster's recoveries, and tells the new group from the old one. It
        // is also stored in the keyring, the file with the cluster's private keys.
        if let Some(keyring) = &mut self.config.keyring {
            keyring.epoch = state.epoch;
            self.outbox.save_keyring(Some(keyring.clone()));
        }
        self.raft.start_new_group(initial_snapshot, member, Some(ticket), &mut self.outbox);
    }
}

/// Checks that a recovery without the managers in `lost` is justified: all of them must be
/// unreachable, and the rest must be unable to elect a leader. Otherwise returns the code and text
/// of the refusal.
fn check_lost(
    view: &RecoverView,
    lost: &[NodeId],
    state: &State,
    raft: &LocalRaft,
    contact: &LeaderContact,
    now: u64,
) -> Result<(), (&'static str, String)> {
    if let Some(not_missing) = lost.iter().find(|id| !view.missing.iter().any(|n| n.id == **id)) {
        return Err(("invalid", format!("node {not_missing} is not an unreachable manager")));
    }

    let group = raft.group();
    let is_lost =
        |member: &MemberId| state.node_of_member(*member).is_some_and(|n| lost.contains(&n.id));
    if !group.is_majority(|member| !is_lost(member)) {
        return Ok(());
    }

    // The remaining managers, including this node, should be able to elect a leader. But this
    // node's list of managers may be outdated. So still allow a recovery if `lost` names every
    // unreachable manager, and elections keep failing anyway.
    let names_all_unreachable = view.missing.iter().all(|node| lost.contains(&node.id));
    let elections_keep_failing = || contact.leaderless_for_ms(now) >= ELECTS_WITHIN_MS;

    // That is unsafe if the other remaining managers could form a second cluster.
    let has_majority_without_this_node =
        group.is_majority(|member| !is_lost(member) && Some(*member) != raft.member());
    if names_all_unreachable && !has_majority_without_this_node && elections_keep_failing() {
        return Ok(());
    }

    let remaining = group.voters.iter().filter(|m| !is_lost(m)).count();
    let total = group.voters.len();
    Err((
        "invalid",
        format!(
            "{remaining} of {total} managers are left, which is a majority; they elect a leader without \
             a recovery"
        ),
    ))
}

fn other_voters<'a>(
    state: &'a State,
    config: &'a Config,
    raft: &'a LocalRaft,
) -> impl Iterator<Item = &'a NodeRecord> {
    let group = raft.group();
    let votes = move |n: &&NodeRecord| {
        n.member.is_some_and(|m| group.voters.contains(&m) || group.outgoing.contains(&m))
    };
    state.servers().filter(|n| n.id != config.node).filter(votes)
}
