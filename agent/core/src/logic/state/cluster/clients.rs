//! Remembers the last answers to each client, so that a repeated request is not applied twice.
//!
//! The number of remembered clients is limited. Near that limit, the state forgets clients whose
//! requests are too old to be repeated, by the leader's monotonic clock. If there are none, and the
//! limit is reached, new clients must wait.

use crate::logic::state::apply::CommandOutcome;
use disco_model::{
    base::{
        codec::fingerprint_of,
        codes::CodeWithFields,
        ids::{NodeId, RequestId},
        limits::{ANSWERS_PER_CLIENT_MAX, CLIENTS_MAX, CLIENTS_MAX_BEFORE},
    },
    refusal::{CODES, RefusalReason},
};
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ClientReplies {
    #[n(0)]
    clients: BTreeMap<u64, Client>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
struct Client {
    /// Log index of the newest answer to this client.
    #[n(0)]
    last_answer_index: u64,
    /// Oldest first.
    #[n(1)]
    answers: Vec<RememberedAnswer>,
    /// The highest sequence number whose answer is no longer remembered.
    #[n(2)]
    last_forgotten_sequence: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct RememberedAnswer {
    #[n(0)]
    sequence: u64,
    #[n(1)]
    index: u64,
    #[n(2)]
    outcome: StoredOutcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
enum StoredOutcome {
    #[n(0)]
    Done,
    #[n(1)]
    Existed(#[n(0)] bool),
    #[n(2)]
    Token(#[n(0)] String),
    #[n(3)]
    Refused(#[n(0)] String, #[n(1)] String),
    #[n(4)]
    Joined(#[n(0)] NodeId, #[n(1)] u64),
    #[n(5)]
    AdminIssued(#[n(0)] String, #[n(1)] u64),
    /// A refusal without its sentence (feature level 8).
    #[n(6)]
    RefusedWithCode(#[n(0)] CodeWithFields),
}

/// Converts the outcome of a command into the form in which it is stored. If the client repeats its
/// request, the answer is rebuilt from that form.
///
/// `keeps_reasons` is true once the whole cluster runs a release that can store typed errors.
fn outcome_to_store(outcome: &CommandOutcome, keeps_reasons: bool) -> StoredOutcome {
    match outcome {
        CommandOutcome::Done => StoredOutcome::Done,
        CommandOutcome::Existed(existed) => StoredOutcome::Existed(*existed),
        CommandOutcome::TokenCreated { id } => StoredOutcome::Token(id.clone()),
        CommandOutcome::Joined { node, stamp_ms } => StoredOutcome::Joined(*node, *stamp_ms),
        CommandOutcome::AdminIssued { name, stamp_ms } => {
            StoredOutcome::AdminIssued(name.clone(), *stamp_ms)
        }
        // This refusal has a typed error (`reason`). Store only its serialized form, `coded()`,
        // from which the error code and the message can be rebuilt.
        CommandOutcome::Refused { reason: Some(reason), .. } if keeps_reasons => {
            StoredOutcome::RefusedWithCode(reason.coded())
        }
        // Otherwise store the error code, like `not_found`, and the message as strings. When the
        // answer is rebuilt, the code is looked up in `CODES`, so it must be listed there.
        CommandOutcome::Refused { code, why: message, .. } => {
            debug_assert!(
                CODES.contains(code),
                "`{code}` is missing in CODES, so a repeated request would get another answer"
            );
            StoredOutcome::Refused((*code).into(), message.clone())
        }
    }
}

impl ClientReplies {
    /// Returns the log index and the outcome of a request that was already applied, so that a retry
    /// gets the same answer. Returns `None` if the request is new, or its answer was forgotten.
    pub fn answer(&self, id: RequestId) -> Option<(u64, CommandOutcome)> {
        let client = self.clients.get(&id.client)?;
        let remembered = client.answers.iter().find(|a| a.sequence == id.sequence)?;
        let outcome = match &remembered.outcome {
            StoredOutcome::Done => CommandOutcome::Done,
            StoredOutcome::Existed(existed) => CommandOutcome::Existed(*existed),
            StoredOutcome::Token(id) => CommandOutcome::TokenCreated { id: id.clone() },
            StoredOutcome::Joined(node, stamp_ms) => {
                CommandOutcome::Joined { node: *node, stamp_ms: *stamp_ms }
            }
            StoredOutcome::AdminIssued(name, stamp_ms) => {
                CommandOutcome::AdminIssued { name: name.clone(), stamp_ms: *stamp_ms }
            }
            StoredOutcome::Refused(code, message) => {
                // The outcome needs a `&'static str`, so look the code up among the known ones.
                let code = CODES.iter().find(|known| *known == code).copied().unwrap_or("invalid");
                CommandOutcome::Refused { code, why: message.clone(), reason: None }
            }
            StoredOutcome::RefusedWithCode(coded) => match RefusalReason::read(coded) {
                Some(reason) => CommandOutcome::because(reason),
                None => CommandOutcome::refused("invalid", coded.code.clone()),
            },
        };
        Some((remembered.index, outcome))
    }

    /// Whether this request is so old that its answer may have been forgotten. Such a request must
    /// not be applied, because it may have been applied before.
    pub(in crate::logic::state) fn may_be_forgotten(&self, id: RequestId) -> bool {
        self.clients
            .get(&id.client)
            .is_some_and(|client| id.sequence <= client.last_forgotten_sequence)
    }

    /// Returns a hash of each client's remembered answers, for the digest with which managers
    /// compare their states.
    pub(super) fn fingerprints(&self) -> impl Iterator<Item = u64> {
        self.clients.iter().map(|(id, client)| {
            let Client { last_answer_index, answers, last_forgotten_sequence } = client;
            let mut hash = fingerprint_of(&(id, last_answer_index, last_forgotten_sequence));
            for answer in answers {
                hash = match &answer.outcome {
                    // Leave out the message, because different releases may word it differently.
                    StoredOutcome::Refused(code, _message) => {
                        fingerprint_of(&(hash, answer.sequence, answer.index, code))
                    }
                    _ => fingerprint_of(&(hash, answer)),
                };
            }
            hash
        })
    }

    pub fn len(&self) -> usize {
        self.clients.len()
    }

    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    pub fn knows(&self, client: u64) -> bool {
        self.clients.contains_key(&client)
    }

    /// Whether there is a client whose newest answer is at this log index or before.
    pub(crate) fn has_client_idle_since(&self, up_to: u64) -> bool {
        self.clients.values().any(|client| client.last_answer_index <= up_to)
    }

    pub(in crate::logic::state) fn has_room_for(&self, client: u64) -> bool {
        self.clients.len() < CLIENTS_MAX || self.knows(client)
    }

    /// Forgets all clients whose newest answer is at this log index or before.
    pub(in crate::logic::state) fn forget(&mut self, up_to: u64) {
        self.clients.retain(|_, client| client.last_answer_index > up_to);
    }

    /// Stores the answer to a request that was applied at the log `index`, so that a retry is not
    /// applied again. Only the newest answers of each client are retained.
    ///
    /// Both flags depend on how far the cluster is upgraded. `evicts_when_full` is the rule of
    /// early releases, in which a new client replaces the one that has been silent the longest.
    /// `keeps_reasons` stores a refusal as its code and fields, instead of its message.
    pub(in crate::logic::state) fn remember(
        &mut self,
        id: RequestId,
        index: u64,
        outcome: &CommandOutcome,
        evicts_when_full: bool,
        keeps_reasons: bool,
    ) {
        let outcome = outcome_to_store(outcome, keeps_reasons);
        if evicts_when_full && !self.knows(id.client) && self.clients.len() >= CLIENTS_MAX_BEFORE {
            let longest_silent =
                self.clients.iter().min_by_key(|(_, client)| client.last_answer_index);
            if let Some((&evicted, _)) = longest_silent {
                self.clients.remove(&evicted);
            }
        }
        let client = self.clients.entry(id.client).or_default();
        client.last_answer_index = index;
        // Most clients write only once, so reserve room for one answer.
        client.answers.reserve_exact(1);
        client.answers.push(RememberedAnswer { sequence: id.sequence, index, outcome });
        if client.answers.len() > ANSWERS_PER_CLIENT_MAX {
            let oldest = client.answers.remove(0);
            client.last_forgotten_sequence = client.last_forgotten_sequence.max(oldest.sequence);
        }
    }
}
