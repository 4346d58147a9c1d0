//! Builds user-facing error messages that say which step failed.

use std::{fmt::Display, io};

/// For `map_err`: says what could not be done, and why.
pub(super) fn cannot<E: Into<io::Error>>(what: impl Display) -> impl FnOnce(E) -> String {
    move |error| format!("cannot {what}: {}", error.into())
}
