//! Waits for resources that were created a moment ago.
//!
//! For some seconds, AWS may answer that such a resource does not exist, or leave it out of a list
//! (EC2 Developer Guide, "Eventual consistency"). This can happen even after another call has seen
//! the resource. These functions block, so only `disco` uses them: a leader repeats a failed call
//! by itself.

use sigv4_ec2::Error;
use std::time::{Duration, Instant};

/// After this time, a resource that AWS does not know counts as deleted.
const UNKNOWN_MAX: Duration = Duration::from_secs(60);
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Repeats a call while AWS answers that a resource does not exist.
pub(crate) fn until_known<T>(call: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
    repeat(call, |answer| answer.as_ref().is_err_and(Error::is_not_found))
}

/// Repeats a search until its result `is_complete`. Returns the last result, which is incomplete
/// after a timeout.
pub(crate) fn until_listed<T, E>(
    search: impl FnMut() -> Result<T, E>,
    is_complete: impl Fn(&T) -> bool,
) -> Result<T, E> {
    repeat(search, |answer| answer.as_ref().is_ok_and(|found| !is_complete(found)))
}

/// Repeats a call with exponential backoff, for up to `UNKNOWN_MAX`, while `is_early` says that its
/// answer does not yet reflect a recent change. Returns the last answer.
pub(crate) fn repeat<T>(mut call: impl FnMut() -> T, is_early: impl Fn(&T) -> bool) -> T {
    let started = Instant::now();
    let mut pause = PAUSE_MIN;
    loop {
        let answer = call();
        if !is_early(&answer) || started.elapsed() > UNKNOWN_MAX {
            return answer;
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(PAUSE_MAX);
    }
}
