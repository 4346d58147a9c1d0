//! Warnings about a valid Compose file, for example about fields that have no effect here.

use super::yaml::Place;
use std::cell::RefCell;

#[derive(Debug, Default)]
pub struct Notes(RefCell<Vec<Note>>);

#[derive(Debug)]
struct Note {
    /// Of several warnings with the same subject, only the first is printed.
    subject: Option<String>,
    text: String,
}

impl Notes {
    pub fn warn(&self, place: &Place, why: impl Into<String>) {
        self.0.borrow_mut().push(Note { subject: None, text: place.error(why.into()) });
    }

    /// Adds a warning, unless there is already one about this subject.
    pub fn warn_once(&self, subject: &str, place: &Place, why: impl Into<String>) {
        let mut notes = self.0.borrow_mut();
        if !notes.iter().any(|note| note.subject.as_deref() == Some(subject)) {
            notes.push(Note { subject: Some(subject.to_owned()), text: place.error(why.into()) });
        }
    }

    pub fn into_texts(self) -> Vec<String> {
        self.0.into_inner().into_iter().map(|note| note.text).collect()
    }
}
