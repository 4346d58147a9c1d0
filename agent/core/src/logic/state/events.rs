//! Records the events that users see. Only the newest `EVENTS_KEPT` are kept.

use super::State;
use disco_model::{
    event::Event,
    limits::{EVENT_TEXT_BYTES_MAX, EVENTS_KEPT},
};

impl State {
    /// Events and refusals are part of the state, so all members must write the same text. Returns the new wording `text` once command kind
    /// 7 is allowed. Until then, returns `before`, the wording of earlier releases.
    pub(super) fn reworded(&self, text: String, before: String) -> String {
        if self.allows(7) { text } else { before }
    }

    pub(super) fn event(&mut self, name: &str, subject: &str, text: &str) {
        let text = bounded(text, EVENT_TEXT_BYTES_MAX);
        let subject = bounded(subject, EVENT_TEXT_BYTES_MAX);
        self.events.push_back(Event { id: self.next_event, at_ms: self.stamp_ms, name: name.into(), subject, text });
        self.next_event += 1;
        if self.events.len() > EVENTS_KEPT {
            self.events.pop_front();
        }
    }
}

/// The first `max` bytes of the text, or slightly fewer, so that no character is cut in two.
pub(in crate::logic) fn bounded(text: &str, max: usize) -> String {
    let mut end = text.len().min(max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].into()
}
