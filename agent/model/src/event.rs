//! Events for users and scripts. Their names are those of `disco.d.ts` (`EventName`).

use super::project::Project;
use alloc::string::String;
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Event {
    /// The event's number. Numbers ascend, and are the same on every node.
    #[n(0)]
    pub id: u64,
    #[n(1)]
    pub at_ms: u64,
    /// As in `disco.d.ts`, e.g. `node.lost`.
    #[n(2)]
    pub name: String,
    /// What the event is about, like a node or a service; empty for the whole cluster.
    #[n(3)]
    pub subject: String,
    #[n(4)]
    pub text: String,
}

impl Event {
    /// The project whose service, task or script the event is about; `None` if it is about something else.
    pub fn project(&self) -> Option<Project> {
        project_of(&self.name, &self.subject)
    }
}

/// Like `Event::project`, but takes only the event's name and subject.
pub fn project_of(name: &str, subject: &str) -> Option<Project> {
    match name.split('.').next() {
        Some("service" | "task") => Some(Project::of(subject)),
        Some("script") => Project::parse(subject),
        _ => None,
    }
}
