//! Parses times and durations as people type them, like `14:30` or `5m`.

use crate::terminal::{
    local_time::{self, LocalTime},
    message::Failure,
};
use disco_model::base::duration::duration_ms;

/// A start time, relative to now or absolute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    /// This many milliseconds ago.
    Ago(u64),
    At(LocalTime),
}

impl Since {
    /// Milliseconds since 1970.
    pub fn at_ms(self, now_ms: u64) -> u64 {
        match self {
            Since::Ago(ago) => now_ms.saturating_sub(ago),
            Since::At(time) => time.at_ms(now_ms, local_time::zone),
        }
    }
}

/// # Errors
/// The text is neither a duration nor a time.
pub fn since(text: &str) -> Result<Since, Failure> {
    let ago = duration_ms(text).map(Since::Ago);
    ago.or_else(|| LocalTime::parse(text).map(Since::At)).ok_or_else(|| {
        Failure::error(format!("`{text}` is neither an age nor a time"))
            .hint("write 5m or 1h, 14:30, 2026-12-22, or '2026-12-22 14:30'")
    })
}

/// Parses a duration that must be greater than 0. Returns milliseconds.
///
/// # Errors
/// The text is not a number with a unit of time, or the duration is 0.
pub fn duration(text: &str) -> Result<u64, Failure> {
    duration_ms(text).filter(|ms| *ms > 0).ok_or_else(|| {
        Failure::error(format!("`{text}` is not a duration"))
            .hint("write it as 250ms, 30s, 5m, 1h or 7d")
    })
}
