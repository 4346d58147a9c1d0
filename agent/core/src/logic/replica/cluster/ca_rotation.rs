//! Replaces the cluster's certificate authority (CA), for `disco ca rotate`.
//!
//! Any later leader must be able to sign certificates, but the Raft log never contains private
//! keys. So the leader first sends each member its *keyring* (the cluster's private keys), with the
//! new CA's keys added. Nodes that become members meanwhile get that keyring too. Only when all
//! members have saved it does the leader propose the new CA. Until then, the command can be rerun.

use super::{access::CertificateTrust, contact::LeaderContact, own_seat::LocalRaft};
use crate::logic::{
    plan::{CallKey, PlannedCall},
    replica::{Config, Replica},
    state::State,
    token,
};
use disco_model::{
    base::{
        ids::{MemberId, NodeId, RequestId, RequestTicket},
        limits::REQUEST_TIMEOUT_MS,
    },
    cluster::{
        admin::PublicKey,
        authority::{CertificateStatus, NextCaKeys, TrustedCas},
        node::NodeState,
    },
    command::Command,
    io::Keyring,
    query::{Answer, WriteResult},
};
use std::collections::BTreeMap;

/// The progress of sending the new CA's keys to the members. The keys themselves are in the
/// keyring.
pub(in crate::logic::replica) struct KeyDistribution {
    ticket: RequestTicket,
    request: RequestId,
    sender: Option<PublicKey>,
    ca: Vec<u8>,
    deadline_ms: u64,
    /// The members that have not confirmed receipt of the keys. The flag says whether the leader
    /// has sent the keys to that member.
    unconfirmed: BTreeMap<MemberId, bool>,
}

impl CertificateTrust {
    /// The command that updates this node's certificate status in the replicated state. `None` if
    /// no rotation is in progress, or if the state is up to date.
    pub(in crate::logic::replica) fn certificate_status_update(
        &self,
        state: &State,
        config: &Config,
    ) -> Option<Command> {
        let certificate_status = self.certificate_status()?;
        let node = config.node;
        let recorded =
            state.rotation.as_ref().and_then(|_| state.nodes.get(&node))?.certificate_status;
        (recorded != certificate_status)
            .then_some(Command::NodeCertificateStatus { node, certificate_status })
    }

    /// Whether the stored keys of `ca` must be kept. They must be kept if `ca` takes part in the
    /// current rotation, or if one of this node's certificates depends on `ca`. The second check
    /// matters for a node that is far behind, because such a node can get a certificate from the
    /// new CA before it applies the start of the rotation. If the certificate status is unknown,
    /// the keys are kept.
    fn must_keep_keys_of(&self, ca: &[u8], state: &State) -> bool {
        let is_in_rotation = state.rotation.as_ref().is_some_and(|r| r.ca == ca || state.ca == ca);
        let mark = token::ca_mark(ca);
        is_in_rotation
            || self.certificate_status().is_none_or(|certificate_status| {
                [
                    certificate_status.newest_trusted_ca,
                    certificate_status.newest_signing_ca,
                    certificate_status.server_ca,
                ]
                .contains(&mark)
            })
    }
}

impl LeaderContact {
    /// Returns the CAs that this node must trust, together with the list of administrators to
    /// admit.
    ///
    /// There are two sources, and the newer one wins. One is the replicated `state`, which is
    /// applied up to the log index `applied`. The other is the leader's answer to the last status
    /// report that this node has sent, which is cached in `self`.
    pub(super) fn newest_authorities(
        &self,
        state: &State,
        raft: &LocalRaft,
        applied: u64,
    ) -> TrustedCas {
        let (reported, reported_index) = self.authorities();

        // Even a Raft member's state can be older than the answer, if the leader cannot connect to
        // the member. Using that state could admit an administrator who has been revoked.
        let has_state = raft.consensus().is_some() && applied > 0;
        // Compare the versions of the CAs first, and the log indexes if the versions are equal.
        let is_state_current = (state.ca_version, applied) >= (reported.version, reported_index);
        if has_state && is_state_current { state.authorities() } else { reported.clone() }
    }
}

impl Replica {
    /// Handles an administrator's request to replace the cluster's certificate authority (CA).
    /// Stores the new CA's `keys` and begins to send them to the other Raft members. The CA is
    /// proposed only once they all have the keys, so the request is refused while a manager is
    /// down.
    pub(in crate::logic::replica) fn handle_ca_rotate(
        &mut self,
        ticket: RequestTicket,
        request: RequestId,
        sender: Option<PublicKey>,
        mut keys: NextCaKeys,
    ) {
        if self.state.rotation.is_some() {
            // A rotation is already in progress. Report success: the client then continues that
            // rotation with `CaAdvance`.
            return self.outbox.reply(
                ticket,
                Answer::Written { index: self.applied.index(), result: WriteResult::Done },
            );
        }

        let is_alive = |state| matches!(state, NodeState::Ready | NodeState::Draining);
        if let Some(absent) =
            self.state.servers().find(|node| node.member.is_some() && !is_alive(node.state))
        {
            let reason = format!(
                "manager {} is {}: the CA can be replaced only while all managers are running, \
                 because each of them needs the new keys",
                absent.name,
                absent.state.as_str()
            );
            return self.outbox.refuse(ticket, "waiting", reason);
        }

        // Do not overwrite the keys of another rotation that has begun but is not applied yet.
        let is_ready = self.is_caught_up_leader()
            && self.pending.key_distribution.is_none()
            && !self.outbox.is_saving_keyring()
            && !has_unapplied_ca(&self.raft, self.applied.index());
        let (Some(consensus), Some(keyring), true) =
            (self.raft.consensus(), &mut self.config.keyring, is_ready)
        else {
            return self.outbox.reply(ticket, Answer::Busy);
        };

        // Store the new keys locally, then send them to all other members.
        keys.term = consensus.term();
        let local_member = consensus.member();
        let ca = keys.ca.clone();
        keyring.next = Some(keys);
        self.outbox.save_keyring(Some(keyring.clone()));
        let unconfirmed = self
            .state
            .servers()
            .filter_map(|node| node.member)
            .filter(|member| *member != local_member)
            .map(|member| (member, false))
            .collect();
        self.pending.key_distribution = Some(KeyDistribution {
            ticket,
            request,
            sender,
            ca,
            deadline_ms: self.now.mono + REQUEST_TIMEOUT_MS,
            unconfirmed,
        });
        self.continue_key_distribution();
    }

    /// Sends the new CA's keys to the Raft members that have not confirmed receipt yet. Proposes
    /// the new CA once all members have confirmed, or fails the client's request if that takes too
    /// long.
    pub(in crate::logic::replica) fn continue_key_distribution(&mut self) {
        let Some(mut key_distribution) = self.pending.key_distribution.take() else { return };
        key_distribution
            .unconfirmed
            .retain(|member, _| self.state.node_of_member(*member).is_some());
        if key_distribution.unconfirmed.is_empty() {
            let KeyDistribution { ticket, request, sender, ca, .. } = key_distribution;
            let command = Command::CaIntroduce(ca);
            return self.propose_for(ticket, Some(request), sender, None, command, None);
        }
        if key_distribution.deadline_ms <= self.now.mono {
            let name = |member: &MemberId| {
                self.state.node_of_member(*member).map_or_else(String::new, |n| n.name.clone())
            };
            let names: Vec<String> = key_distribution.unconfirmed.keys().map(name).collect();
            let reason = format!("{} did not confirm the new keys in time", names.join(", "));
            return self.outbox.reply(key_distribution.ticket, Answer::Unavailable { reason });
        }
        for (member, sent) in &mut key_distribution.unconfirmed {
            let may_call = self.leading.as_ref().is_some_and(|leading| {
                leading.may_call(CallKey::AddMember(*member), self.now.mono)
            });
            if let (true, Some(node)) = (may_call, self.state.node_of_member(*member).map(|n| n.id))
            {
                *sent = true;
                // The call that adds a node to the Raft group also contains the keyring. A node
                // that is already a member takes only the new keys from that keyring.
                self.call(PlannedCall::AddMember { node, member: *member });
            }
        }
        self.pending.key_distribution = Some(key_distribution);
    }

    /// Records that a member has stored the keyring that the leader sent.
    pub(in crate::logic::replica) fn handle_keys_stored(&mut self, member: MemberId) {
        // Ignore the answer to a call that began before this rotation: that call did not contain
        // the new keys.
        if let Some(key_distribution) = &mut self.pending.key_distribution
            && key_distribution.unconfirmed.get(&member) == Some(&true)
        {
            key_distribution.unconfirmed.remove(&member);
            self.continue_key_distribution();
        }
    }

    pub(in crate::logic::replica) fn fail_key_distribution(&mut self, answer: &Answer) {
        if let Some(key_distribution) = self.pending.key_distribution.take() {
            self.outbox.reply(key_distribution.ticket, answer.clone());
        }
    }

    pub(in crate::logic::replica) fn forget_key_distribution(&mut self, ticket: RequestTicket) {
        self.pending.key_distribution.take_if(|key_distribution| key_distribution.ticket == ticket);
    }

    /// Stores the new CA's keys from a keyring that the leader has sent to this member. Returns
    /// false if this node refuses them.
    ///
    /// A keyring has room for only one new CA, so the offered keys overwrite any stored ones. They
    /// are refused if the stored keys come from a later leader, or may be in use already.
    pub(super) fn accept_next_keys(&mut self, received: Keyring) -> bool {
        // A node without a keyring has nowhere to add the new keys.
        let Some(keyring) = &self.config.keyring else { return false };
        // A keyring's `next` has the new CA's keys. Without any, there is nothing to store.
        let Some(offered) = received.next else { return true };
        if let Some(stored) = &keyring.next {
            if *stored == offered {
                return true;
            }
            let is_from_earlier_leader = stored.term > offered.term;
            if is_from_earlier_leader || self.trust.must_keep_keys_of(&stored.ca, &self.state) {
                return false;
            }
        }
        let keyring = Keyring { next: Some(offered), ..keyring.clone() };
        self.outbox.save_keyring(Some(keyring.clone()));
        self.config.keyring = Some(keyring);
        true
    }

    /// Once the new CA is the only one, its keys become the main keys of the keyring.
    pub(in crate::logic::replica) fn promote_next_keys(&mut self) {
        let Some(keyring) = &mut self.config.keyring else { return };
        let is_complete = self.applied.index() > 0 && self.state.rotation.is_none();
        if let Some(next) = keyring.next.take_if(|next| is_complete && next.ca == self.state.ca) {
            (keyring.ca_key, keyring.join_key) = (next.ca_key, next.join_key);
            self.outbox.save_keyring(Some(keyring.clone()));
        }
    }

    pub(in crate::logic::replica) fn handle_certificate_status(
        &mut self,
        certificate_status: CertificateStatus,
    ) {
        self.trust.set_certificate_status(certificate_status);
        self.plan_soon();
    }

    /// Records in the log which CAs another node trusts and uses, if that has changed during a CA
    /// rotation. The rotation needs this to know when it may advance.
    pub(in crate::logic::replica) fn handle_reported_certificate_status(
        &mut self,
        node: NodeId,
        certificate_status: CertificateStatus,
    ) {
        // A node that has just started reports the default, until its driver has told it the
        // status.
        let is_news = |recorded| {
            certificate_status != recorded && certificate_status != CertificateStatus::default()
        };
        if self.state.rotation.is_some()
            && self.state.nodes.get(&node).is_some_and(|n| is_news(n.certificate_status))
        {
            self.propose_soon(Command::NodeCertificateStatus { node, certificate_status });
        }
    }
}

/// Whether the log contains a new CA that this node has not applied yet. If so, a second rotation
/// must not overwrite the keys of that CA.
fn has_unapplied_ca(raft: &LocalRaft, applied: u64) -> bool {
    raft.find_unapplied(|command| matches!(command, Command::CaIntroduce(_)), applied).is_some()
}
