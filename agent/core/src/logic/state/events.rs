//! Records the events that users see. Only the newest `EVENTS_KEPT` are kept.

use super::State;
use crate::logic::kinds;
use disco_model::{
    base::{
        ids::MemberId,
        limits::{EVENT_TEXT_BYTES_MAX, EVENTS_KEPT},
    },
    event,
    event::Event,
};

impl State {
    pub(crate) fn voters_changed(&mut self, voters: &[MemberId]) {
        if self.allows(kinds::MANAGER_EVENTS) {
            let names: Vec<&str> = voters
                .iter()
                .filter_map(|seat| Some(self.node_of_member(*seat)?.name.as_str()))
                .collect();
            self.event("managers.changed", "", &format!("the managers are {}", names.join(", ")));
        }
    }

    pub(super) fn event(&mut self, name: &str, subject: &str, text: &str) {
        debug_assert!(
            event::NAMES.split(' ').any(|known| known == name),
            "scripts cannot wait for `{name}`: add it to `event::NAMES`"
        );
        let text = bounded(&self.stored_sentence(text), EVENT_TEXT_BYTES_MAX);
        let subject = bounded(subject, EVENT_TEXT_BYTES_MAX);
        self.events.push_back(Event {
            id: self.next_event,
            at_ms: self.stamp_ms,
            name: name.into(),
            subject,
            text,
        });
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
