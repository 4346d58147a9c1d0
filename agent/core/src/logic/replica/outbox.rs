//! The effects that the drivers have not taken yet. Every part of the replica acts on the outside
//! world through this queue.

use disco_model::{
    base::ids::RequestTicket,
    io::{Effect, LogLevel},
    query::Answer,
};
use std::collections::VecDeque;

#[derive(Default)]
pub(super) struct Outbox {
    effects: VecDeque<Effect>,
    has_stopped: bool,
}

impl Outbox {
    pub(super) fn push(&mut self, effect: Effect) {
        self.effects.push_back(effect);
    }

    pub(super) fn extend(&mut self, effects: impl Iterator<Item = Effect>) {
        self.effects.extend(effects);
    }

    pub(super) fn poll(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    pub(super) fn log(&mut self, level: LogLevel, text: String) {
        self.push(Effect::Log { level, text });
    }

    pub(super) fn reply(&mut self, ticket: RequestTicket, answer: Answer) {
        self.push(Effect::Reply { ticket, answer });
    }

    pub(super) fn refuse(&mut self, ticket: RequestTicket, code: &'static str, why: String) {
        self.reply(ticket, Answer::Refused { code, why, reason: None });
    }

    /// Stops the daemon. Only the first call has an effect.
    pub(super) fn stop(&mut self, failed: bool, why: String) {
        if !self.has_stopped {
            self.has_stopped = true;
            self.push(Effect::Stop { failed, why });
        }
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.has_stopped
    }
}
