//! Formats an error for a log, an event or a status, where it must fit on one line.

use alloc::{
    format,
    string::{String, ToString},
};
use core::{error::Error, iter::successors};

/// The error, followed by each of its causes after a colon.
pub fn with_causes(error: &dyn Error) -> String {
    successors(error.source(), |cause| (*cause).source())
        .fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
