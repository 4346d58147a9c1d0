//! Parses times and durations as people type them, like `14:30` or `5m`.

use crate::terminal::{
    local_time::{self, LocalTime},
    message::Failure,
};
use disco_model::base::duration::{DAY_MS, duration_ms};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// A start time, relative to now or absolute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    /// This many milliseconds ago.
    Ago(u64),
    At(LocalTime),
    /// Milliseconds since 1970.
    Moment(u64),
}

impl Since {
    /// Milliseconds since 1970.
    pub fn at_ms(self, now_ms: u64) -> u64 {
        match self {
            Since::Ago(ago) => now_ms.saturating_sub(ago),
            Since::Moment(ms) => ms,
            Since::At(time) => time.at_ms(now_ms, local_time::zone),
        }
    }

    /// Returns this time as the end of a range that starts at `begin_ms`, in milliseconds since
    /// 1970. A time of day like `14:30` normally means its most recent occurrence. If that is
    /// before the range starts, the first occurrence after the start is used.
    pub fn end_ms(self, begin_ms: u64, now_ms: u64) -> u64 {
        let end_ms = self.at_ms(now_ms);
        if end_ms < begin_ms && matches!(self, Since::At(_)) {
            return self.at_ms(begin_ms + DAY_MS);
        }
        end_ms
    }
}

/// Parses the value of a flag like `--since`, if the flag was given.
///
/// # Errors
/// The text is neither a duration nor a time.
pub fn optional_time(text: Option<String>) -> Result<Option<Since>, Failure> {
    text.as_deref().map(since).transpose()
}

/// # Errors
/// The text is neither a duration nor a time.
pub fn since(text: &str) -> Result<Since, Failure> {
    let ago = age_ms(text).map(Since::Ago);
    ago.or(moment_ms(text).map(Since::Moment))
        .or_else(|| LocalTime::parse(text).map(Since::At))
        .ok_or_else(|| {
            Failure::error(format!("`{text}` is neither an age nor a time"))
                .hint("write 5m or 1h, 14:30, 2026-12-22, or '2026-12-22 14:30'")
        })
}

/// Parses a duration with one or more units, like `5m` or `1h30m`, into milliseconds.
fn age_ms(text: &str) -> Option<u64> {
    let unit_start = text.find(char::is_alphabetic)?;
    match text[unit_start..].find(|c: char| c.is_ascii_digit()) {
        Some(unit_length) => duration_ms(&text[..unit_start + unit_length])?
            .checked_add(age_ms(&text[unit_start + unit_length..])?),
        None => duration_ms(text),
    }
}

/// A time with its zone, as in RFC 3339.
pub fn moment_ms(text: &str) -> Option<u64> {
    let moment = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    u64::try_from(moment.unix_timestamp_nanos() / 1_000_000).ok()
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
