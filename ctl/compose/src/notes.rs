//! Warnings about a valid Compose file, for example about fields that have no effect here.

use std::{cell::RefCell, collections::BTreeSet, fmt::Display};

#[derive(Debug, Default)]
pub(crate) struct Warnings {
    texts: RefCell<Vec<String>>,
    /// The subjects that `warn_once` has already warned about.
    subjects: RefCell<BTreeSet<String>>,
}

impl Warnings {
    pub(crate) fn warn(&self, position: &dyn Display, message: impl Display) {
        self.texts.borrow_mut().push(format!("{position}: {message}"));
    }

    /// Adds a warning, unless there is already one about this subject.
    pub(crate) fn warn_once(&self, subject: &str, position: &dyn Display, message: impl Display) {
        if self.subjects.borrow_mut().insert(subject.to_owned()) {
            self.warn(position, message);
        }
    }

    pub(crate) fn into_texts(self) -> Vec<String> {
        self.texts.into_inner()
    }
}
