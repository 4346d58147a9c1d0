//! Limits the work that callers without a certificate can cause.
//!
//! Each source (the network address of a caller) has its own token bucket, so a source that sends
//! too many requests slows down only itself. No other limit applies to requests with a valid join
//! token. A request with a wrong join token is called a guess, and the guesses of all sources share
//! one additional bucket. The limits exist only to reduce load. They are not needed for security,
//! because a join token has at least 128 random bits and cannot be guessed.

use proto::{Caller, SourceNetwork};
use std::{
    net::SocketAddr,
    sync::Mutex,
    time::{Duration, Instant},
};

/// How many join tokens are checked per second for each source. This is also the burst size.
const CHECKS_PER_SECOND: u32 = 20;
/// How many guesses are processed per second, for all sources together. This is also the burst
/// size.
const GUESSES_PER_SECOND: u32 = 10;
/// The maximum number of sources that have their own bucket.
const SOURCES_MAX: usize = 64;
/// How many delayed refusals may be pending at the same time.
const REFUSALS_MAX: usize = 16;
/// A refusal is delayed by this value, multiplied by a random factor between 1 and 2.
pub(crate) const REFUSAL_DELAY: Duration = Duration::from_millis(500);

pub(super) struct Throttle {
    buckets: Mutex<Buckets>,
    /// Each wrong guess holds a permit until its delayed refusal is sent.
    pub(super) refusals: smol::lock::Semaphore,
}

#[derive(Default)]
struct Buckets {
    guesses: Option<Bucket>,
    sources: Vec<(Option<SourceNetwork>, Bucket)>,
}

/// A token bucket for rate limiting. Its capacity is one second's worth of requests, and it refills
/// at a constant rate.
#[derive(Clone, Copy)]
struct Bucket {
    left: u32,
    since: Instant,
}

impl Bucket {
    fn full(per_second: u32, now: Instant) -> Bucket {
        Bucket { left: per_second, since: now }
    }

    /// Refills the bucket for the time that has passed, and takes one token. Returns `false` if
    /// there is none.
    fn try_take(&mut self, per_second: u32, now: Instant) -> bool {
        let interval = Duration::from_secs(1) / per_second;
        let new_tokens = now.duration_since(self.since).as_millis() / interval.as_millis();
        let new_tokens = u32::try_from(new_tokens).unwrap_or(u32::MAX).min(per_second);
        if new_tokens > 0 {
            self.left = (self.left + new_tokens).min(per_second);
            self.since = now;
        }
        let taken = self.left > 0;
        self.left = self.left.saturating_sub(1);
        taken
    }
}

impl Default for Throttle {
    fn default() -> Throttle {
        Throttle { buckets: Mutex::default(), refusals: smol::lock::Semaphore::new(REFUSALS_MAX) }
    }
}

impl Throttle {
    /// Whether the rate limit of this source allows another token check now.
    pub(super) fn allows_token_check(&self, source: Option<SourceNetwork>, now: Instant) -> bool {
        let sources =
            &mut self.buckets.lock().expect("no code that holds this lock can panic").sources;
        bucket_of(sources, source, now).try_take(CHECKS_PER_SECOND, now)
    }

    /// Whether the shared rate limit allows another guess (a request without a valid token) now.
    pub(super) fn allows_wrong_token(&self, now: Instant) -> bool {
        let guesses =
            &mut self.buckets.lock().expect("no code that holds this lock can panic").guesses;
        guesses
            .get_or_insert(Bucket::full(GUESSES_PER_SECOND, now))
            .try_take(GUESSES_PER_SECOND, now)
    }
}

/// Returns the bucket of a source, and creates it if necessary. If the list is full, the new source
/// replaces the source that has been idle longest.
fn bucket_of(
    sources: &mut Vec<(Option<SourceNetwork>, Bucket)>,
    source: Option<SourceNetwork>,
    now: Instant,
) -> &mut Bucket {
    let index = sources.iter().position(|(existing, _)| *existing == source).unwrap_or_else(|| {
        let fresh = (source, Bucket::full(CHECKS_PER_SECOND, now));
        if sources.len() < SOURCES_MAX {
            sources.push(fresh);
            return sources.len() - 1;
        }
        let oldest = (0..sources.len())
            .min_by_key(|index| sources[*index].1.since)
            .expect("the list is full");
        sources[oldest] = fresh;
        oldest
    });
    &mut sources[index].1
}

/// The network source of a request; `None` if it came over the socket file.
pub(super) fn source_of(extensions: &http::Extensions) -> Option<SourceNetwork> {
    let address: SocketAddr = extensions.get::<Caller>()?.address.parse().ok()?;
    Some(SourceNetwork::of(address.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    fn source(n: u8) -> Option<SourceNetwork> {
        Some(SourceNetwork::of(IpAddr::from([10, 0, 0, n])))
    }

    #[test]
    fn guesses_are_limited_to_the_rate_of_their_bucket() {
        let throttle = Throttle::default();
        let start = Instant::now();
        let taken = |ms| {
            (0..100)
                .filter(|_| throttle.allows_wrong_token(start + Duration::from_millis(ms)))
                .count()
        };
        // (Milliseconds since the start, accepted guesses out of 100.)
        for (ms, expected) in [(0, 10), (99, 0), (300, 3), (60_000, 10)] {
            assert_eq!(taken(ms), expected, "after {ms} ms");
        }
    }

    #[test]
    fn a_source_with_too_many_requests_slows_down_only_itself() {
        let throttle = Throttle::default();
        let start = Instant::now();
        for second in 0..100 {
            let now = start + Duration::from_secs(second);
            assert_eq!(
                (0..1000).filter(|_| throttle.allows_token_check(source(1), now)).count(),
                20,
                "second {second}"
            );
            assert!(
                throttle.allows_token_check(source(2), now)
                    && throttle.allows_token_check(source(3), now)
            );
        }
        for n in 0..=255 {
            throttle.allows_token_check(source(n), start + Duration::from_secs(200));
        }
        assert_eq!(throttle.buckets.lock().expect("no code panicked").sources.len(), SOURCES_MAX);
    }
}
