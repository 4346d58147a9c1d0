//! Records the events that users see. Only the newest `EVENTS_KEPT` are kept.

use super::State;
use disco_model::{
    codec,
    event::{self, Event},
    limits::{EVENT_TEXT_BYTES_MAX, EVENTS_KEPT},
};

impl State {
    /// The digest from kind 8 on. It leaves out the sentences of events and of remembered refusals, so members whose builds word them
    /// differently have the same state, and a better wording needs no new kind.
    pub(super) fn digest_without_words(&self) -> u64 {
        // The numbers of the fields `clients` and `events`, which are their places in the encoded array.
        const WORDED: [u64; 2] = [15, 16];
        let bytes = minicbor::to_vec(self).expect("writing to a Vec cannot fail");
        let mut decoder = minicbor::Decoder::new(&bytes);
        let fields = decoder.array().ok().flatten().expect("a struct is encoded as an array");
        let mut parts = Vec::new();
        for field in 0..fields {
            let from = decoder.position();
            decoder.skip().expect("the state was just encoded");
            if !WORDED.contains(&field) {
                parts.push(codec::fingerprint(&bytes[from..decoder.position()]));
            }
        }
        let events: Vec<_> = self.events.iter().map(|event| (event.id, event.at_ms, &event.name, &event.subject)).collect();
        codec::fingerprint(&codec::encode(&(parts, events, self.clients.without_words())))
    }

    pub(super) fn event(&mut self, name: &str, subject: &str, text: &str) {
        debug_assert!(event::NAMES.split(' ').any(|known| known == name), "scripts cannot wait for `{name}`: add it to `event::NAMES`");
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
