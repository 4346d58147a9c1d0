//! Records the events that users see, like `task.exited`, in one list with the oldest first.
//!
//! The newest `EVENTS_KEPT` events are kept without gaps, for scripts and `disco events -f`. Before
//! them comes the *history*: up to `OLDER_EVENTS_KEPT` older events, without the routine ones.

// The manual has the rules for users: docs/reference/monitoring.md#events.

use super::State;
use crate::logic::levels;
use disco_model::{
    base::{
        ids::MemberId,
        limits::{EVENT_TEXT_BYTES_MAX, EVENTS_KEPT, OLDER_EVENTS_KEPT, OLDER_EVENTS_KEPT_MS},
    },
    event,
    event::{Event, Importance, UpdateKind},
    services::{migration::awaits_program, service::service_of_one_off},
};
use std::{cmp::Reverse, collections::BTreeMap};

/// Frozen: replaying the log can call these methods.
impl State {
    pub(crate) fn voters_changed(&mut self, voters: &[MemberId]) {
        if self.allows(levels::MANAGER_EVENTS) {
            let names: Vec<&str> = voters
                .iter()
                .filter_map(|seat| Some(self.node_of_member(*seat)?.name.as_str()))
                .collect();
            self.event("managers.changed", "", &format!("the managers are {}", names.join(", ")));
        }
    }

    pub(super) fn event(&mut self, name: &str, subject: &str, text: &str) {
        self.event_with_importance(None, name, subject, text);
    }

    /// Adds the event with which an update of the service `name` begins.
    pub(super) fn update_event(&mut self, kind: UpdateKind, name: &str, text: &str) {
        self.event("service.updated", name, text);
        if self.allows(levels::DEPLOY_RECORDS)
            && let Some(event) = self.events.back_mut()
        {
            event.begins = Some(kind);
        }
    }

    /// Adds an event, and drops older ones if the list is full. `name` must be one of
    /// `event::NAMES`, and `subject` names the affected node, service or other object. The
    /// `importance` decides which events stay longest in the history.
    pub(super) fn event_with_importance(
        &mut self,
        importance: Option<Importance>,
        name: &str,
        subject: &str,
        text: &str,
    ) {
        debug_assert!(
            event::NAMES.split(' ').any(|valid_name| valid_name == name),
            "scripts cannot wait for `{name}`: add it to `event::NAMES`"
        );
        // All managers must store the same events. So until the whole cluster is upgraded, the text
        // is converted to the older release's wording, and `allows` keeps newer rules off.
        let text = bounded(&self.stored_sentence(text), EVENT_TEXT_BYTES_MAX);
        let subject = bounded(subject, EVENT_TEXT_BYTES_MAX);

        // Make space before adding the event, because pushing to a full `VecDeque` would double its
        // memory. Older releases keep no history, and just drop the oldest event.
        if self.allows(levels::OLDER_EVENTS) {
            self.thin_out_events();
        } else if self.events.len() >= EVENTS_KEPT {
            self.events.pop_front();
        }

        let importance = if self.allows(levels::OLDER_EVENTS) {
            let is_routine = || self.is_coming_or_going(name, &subject);
            importance
                .or(default_importance(name, &subject))
                .or_else(|| is_routine().then_some(Importance::Routine))
        } else {
            None
        };

        self.events.push_back(Event {
            id: self.next_event,
            at_ms: self.stamp_ms,
            name: name.into(),
            subject,
            text,
            importance,
            author: None,
            begins: None,
        });
        self.next_event += 1;
    }

    /// Whether the event only tells that devices come and go. A fleet causes thousands of those each
    /// day, which must not displace other events from the history.
    fn is_coming_or_going(&self, name: &str, subject: &str) -> bool {
        match name {
            "node.lost" | "node.back" | "node.booted" | "node.room" => {
                self.devices().any(|node| node.name == subject)
            }
            "service.degraded" | "service.healthy" => self
                .services
                .get(subject)
                .is_some_and(|it| self.has_devices_for(subject, it.spec())),
            _ => false,
        }
    }

    /// Deletes events to make space for a new one.
    ///
    /// The new event pushes one event out of the newest `EVENTS_KEPT`. That one is deleted if it is
    /// routine, and otherwise joins the history. Events in the history are deleted when they
    /// expire, or when the history is full.
    fn thin_out_events(&mut self) {
        let events = &mut self.events;
        let is_expired =
            |event: &Event| self.stamp_ms.saturating_sub(event.at_ms) > OLDER_EVENTS_KEPT_MS;
        while events.len() >= EVENTS_KEPT && events.front().is_some_and(is_expired) {
            events.pop_front();
        }

        // Find the event that is pushed out. All events before it are the history, so its index is
        // also the history's length.
        let Some(leaving_index) = events.len().checked_sub(EVENTS_KEPT) else { return };
        if events[leaving_index].importance == Some(Importance::Routine) {
            events.remove(leaving_index);
        } else if leaving_index >= OLDER_EVENTS_KEPT {
            // The history is full. Group the events by their service or topic, and delete the
            // oldest of the largest group. A service in a crash loop then displaces only its own
            // events.
            let index = oldest_of_largest_group(events.iter(), leaving_index);
            events.remove(index.unwrap_or(0));
        }
    }
}

/// Returns the importance of an event for which none is given.
///
/// Each `disco run` creates and removes a temporary service, whose task waits for the client's
/// program (`awaits_program`). The events about such a service are routine.
fn default_importance(name: &str, subject: &str) -> Option<Importance> {
    let is_about_disco_run = name.starts_with("service.") && awaits_program(subject);
    is_about_disco_run.then_some(Importance::Routine)
}

/// Chooses the event to delete when the history is full, and returns its index in `events`.
///
/// Events are grouped by topic, such as the failures of one service. The largest group loses its
/// oldest event, so that a service in a crash loop does not displace the events of other services.
/// The history reaches from index 0 to `last_history_index`, and later events must not be deleted.
fn oldest_of_largest_group<'a>(
    events: impl Iterator<Item = &'a Event>,
    last_history_index: usize,
) -> Option<usize> {
    // Find each group's size and its oldest event. Count the events after the history too, so that
    // a sudden flood is recognized early.
    let mut groups = BTreeMap::new();
    for (index, event) in events.enumerate() {
        if event.importance != Some(Importance::Routine) {
            let (count, _oldest_index) = groups.entry(group_of(event)).or_insert((0, index));
            *count += 1;
        }
    }

    let groups_in_history =
        groups.into_values().filter(|&(_, oldest_index)| oldest_index <= last_history_index);
    // Of two groups of the same size, choose the one with the older event.
    let (_count, oldest_index) =
        groups_in_history.max_by_key(|&(count, oldest_index)| (count, Reverse(oldest_index)))?;
    Some(oldest_index)
}

/// Returns the group within which this event competes for space: the failures of one service, its
/// other events, or all events with the same name prefix, like `node.`.
fn group_of(event: &Event) -> (&str, &str) {
    let service = match event.name.split('.').next().unwrap_or_default() {
        "service" => event.subject.as_str(),
        "task" => event.subject.rsplit_once('.').map_or("", |(service, _)| service),
        topic => return (topic, ""),
    };
    let topic = if event.importance == Some(Importance::Failure) { "failure" } else { "service" };
    (topic, service_of_one_off(service).unwrap_or(service))
}

/// The first `max` bytes of the text, or slightly fewer, so that no character is cut in two.
pub(in crate::logic) fn bounded(text: &str, max: usize) -> String {
    let mut end = text.len().min(max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].into()
}
