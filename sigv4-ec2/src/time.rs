//! Dates in AWS's formats, and the source of time and random numbers.
//!
//! Signatures contain the time, and retries wait for a random time. The client gets both from a
//! [`Clock`], so that tests can control them.

use aws_smithy_types::{DateTime, date_time::Format};
use std::{
    fmt,
    hash::{BuildHasher, Hasher, RandomState},
    thread,
    time::{Duration, Instant, SystemTime},
};

/// Provides time and random numbers to a client.
pub trait Clock: Send + Sync + fmt::Debug {
    /// The time of day, for signatures. This time may be wrong: the client then uses the service's
    /// time instead.
    fn now(&self) -> SystemTime;
    /// The time since some fixed moment. It never goes backwards.
    fn since_start(&self) -> Duration;
    /// Blocks the current thread for the given time.
    fn sleep(&self, time: Duration);
    /// A uniformly distributed random number, to spread the retries of many clients. It must not be
    /// used for secrets.
    fn random(&self) -> u64;
}

/// The machine's clock.
#[derive(Debug)]
pub struct SystemClock {
    start: Instant,
}

impl SystemClock {
    /// Creates a clock whose [`Clock::since_start`] begins at zero now.
    pub fn new() -> SystemClock {
        SystemClock { start: Instant::now() }
    }
}

impl Default for SystemClock {
    fn default() -> SystemClock {
        SystemClock::new()
    }
}

impl Clock for SystemClock {
    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn since_start(&self) -> Duration {
        self.start.elapsed()
    }

    fn sleep(&self, time: Duration) {
        thread::sleep(time);
    }

    fn random(&self) -> u64 {
        // The standard library seeds each hasher with random numbers from the kernel, which is
        // enough to spread retries.
        RandomState::new().build_hasher().finish()
    }
}

/// Parses RFC 3339 in UTC, `2026-01-31T12:00:00.000Z`, to the second.
pub(crate) fn parse_rfc3339(text: &str) -> Option<SystemTime> {
    parse(text, Format::DateTime)
}

/// Like `parse_rfc3339`, for any time zone: `2026-01-31T14:00:00+02:00`. The `aws` command writes
/// times in this way.
pub(crate) fn parse_with_offset(text: &str) -> Option<SystemTime> {
    parse(text, Format::DateTimeWithOffset)
}

/// Formats a time as RFC 3339 in UTC, to the second.
pub(crate) fn rfc3339(time: SystemTime) -> String {
    let seconds = time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
    DateTime::from_secs(seconds.cast_signed())
        .fmt(Format::DateTime)
        .expect("a Linux clock cannot reach the year 10000")
}

/// Parses `Sun, 06 Nov 1994 08:49:37 GMT`, the format in which servers must write dates (RFC 9110,
/// 5.6.7).
pub(crate) fn parse_http_date(text: &str) -> Option<SystemTime> {
    parse(text, Format::HttpDate)
}

fn parse(text: &str, format: Format) -> Option<SystemTime> {
    let seconds = DateTime::from_str(text, format).ok()?.secs();
    Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_is_written_as_it_is_read() {
        for text in [
            "1970-01-01T00:00:00Z",
            "2015-08-30T12:36:00Z",
            "2024-02-29T23:59:59Z",
            "2100-03-01T00:00:00Z",
            "2026-12-31T01:02:03Z",
        ] {
            assert_eq!(parse_rfc3339(text).map(rfc3339).as_deref(), Some(text));
        }
    }

    #[test]
    fn both_ways_to_write_a_date_are_read() {
        let at = |seconds| Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        assert_eq!(parse_rfc3339("2015-08-30T12:36:00Z"), at(1_440_938_160));
        assert_eq!(parse_rfc3339("2015-08-30T12:36:00.999Z"), at(1_440_938_160));
        assert_eq!(parse_http_date("Sun, 06 Nov 1994 08:49:37 GMT"), at(784_111_777));
        for wrong in [
            "",
            "2015-08-30",
            "2015-13-30T12:36:00Z",
            "2015-08-30T25:36:00Z",
            "1-1-1T0:0:0Z",
            "2015-08-30T12:36:00+02:00",
        ] {
            assert_eq!(parse_rfc3339(wrong), None, "{wrong}");
        }
        for wrong in [
            "",
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun, 06 Now 1994 08:49:37 GMT",
            "Sun, 06 Nov 1994 08:49:37 CET",
        ] {
            assert_eq!(parse_http_date(wrong), None, "{wrong}");
        }
    }
}
