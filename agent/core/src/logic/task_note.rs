//! The status note of a task, in the form that its node keeps in memory.

use super::state::bounded;
use disco_model::{base::limits::EVENT_TEXT_BYTES_MAX, services::task_note::TaskNote};

/// A task note together with the message from the runner, the registry or the health check.
#[derive(Clone)]
pub(super) struct DetailedNote {
    pub note: TaskNote,
    pub why: String,
}

impl DetailedNote {
    pub(super) fn new(note: TaskNote, why: &str) -> DetailedNote {
        DetailedNote { note, why: bounded(why, EVENT_TEXT_BYTES_MAX) }
    }

    pub(super) fn sentence(&self) -> String {
        bounded(&self.note.sentence(&self.why), EVENT_TEXT_BYTES_MAX)
    }
}
