//! Decides whether to retry a request, and how long to wait first.
//!
//! The client repeats a request only if the repetition does no harm. A throttled request is always
//! safe to repeat. After a lost answer, the client repeats the request only if a second delivery
//! changes nothing. This is true for reading, deleting and setting. It is also true for launching,
//! because a launch has a client token. The pauses grow, and each has a random length ("full
//! jitter"). Otherwise a hundred clients that were refused at the same time would also try again at
//! the same time.

use crate::{Error, error::is_broken};
use std::time::Duration;

/// The default time limit for one call with all its repetitions.
pub(crate) const CALL_TIME_MAX: Duration = Duration::from_secs(30);
/// The upper bound of the first pause. It doubles with each attempt, up to `LONGEST`.
const FIRST: Duration = Duration::from_millis(200);
const LONGEST: Duration = Duration::from_secs(5);
/// The shortest pause: a random length near zero would be no pause at all.
const SHORTEST: Duration = Duration::from_millis(50);

/// The effect if the service receives the same request twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Idempotency {
    /// Two deliveries have the same effect as one.
    Idempotent,
    /// The service does the work twice. So the client repeats a request only if it is certain that
    /// the first one was not carried out.
    NotIdempotent,
}

/// Decides whether to retry a request after `error`. Returns the pause before the next attempt, or
/// `None` if the error is permanent, a repetition could do harm, or the pause would not fit into
/// `time_left`. `attempt` counts from 0, and `random` supplies the jitter.
pub(crate) fn pause(
    error: &Error,
    idempotency: Idempotency,
    attempt: u32,
    random: u64,
    time_left: Duration,
) -> Option<Duration> {
    let transient = match error {
        Error::Api { status, code, .. } => {
            code.is_throttling()
                || (idempotency == Idempotency::Idempotent && is_broken(*status, code))
        }
        Error::Transport { unsent, .. } => *unsent || idempotency == Idempotency::Idempotent,
        // The answer may be incomplete, for example because a proxy or the server failed while
        // sending it.
        Error::Reply { .. } => idempotency == Idempotency::Idempotent && attempt < 2,
        _ => false,
    };

    // Exponential backoff with full jitter: a random fraction of a limit that doubles each time.
    // The top 53 bits of `random` give that fraction, because an `f64` has 53 bits of precision.
    let longest_pause = FIRST.saturating_mul(1 << attempt.min(10)).min(LONGEST);
    let pause = longest_pause.mul_f64((random >> 11) as f64 / (1_u64 << 53) as f64).max(SHORTEST);
    (transient && pause < time_left).then_some(pause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorCode;

    fn refused(status: u16, code: ErrorCode) -> Error {
        Error::Api {
            action: "RunInstances",
            status,
            code,
            message: String::new(),
            request_id: None,
        }
    }

    fn lost(unsent: bool) -> Error {
        let source = Box::new(ureq::Error::ConnectionFailed);
        Error::Transport {
            action: "RunInstances",
            endpoint: "http://127.0.0.1/".to_owned(),
            unsent,
            source,
        }
    }

    #[test]
    fn a_request_is_repeated_only_if_a_second_delivery_is_harmless() {
        let table = [
            (refused(503, ErrorCode::RequestLimitExceeded), true, true),
            (refused(400, ErrorCode::Throttling), true, true),
            (refused(500, ErrorCode::InternalError), true, false),
            (refused(502, ErrorCode::Other("BadGateway".to_owned())), true, false),
            (refused(500, ErrorCode::InsufficientInstanceCapacity), false, false),
            (refused(400, ErrorCode::InvalidParameterValue), false, false),
            (refused(403, ErrorCode::UnauthorizedOperation), false, false),
            (lost(true), true, true),
            (lost(false), true, false),
        ];
        for (error, harmless, again) in table {
            let paused = |repeat| pause(&error, repeat, 0, u64::MAX, CALL_TIME_MAX).is_some();
            assert_eq!(
                (paused(Idempotency::Idempotent), paused(Idempotency::NotIdempotent)),
                (harmless, again),
                "{error}"
            );
        }
    }

    #[test]
    fn pauses_grow_up_to_a_maximum_and_end_at_the_time_limit() {
        let error = refused(503, ErrorCode::RequestLimitExceeded);
        let longest: Vec<u128> = (0..8)
            .filter_map(|attempt| {
                pause(&error, Idempotency::Idempotent, attempt, u64::MAX, CALL_TIME_MAX)
            })
            .map(|pause| pause.as_millis())
            .collect();
        assert_eq!(longest, [200, 400, 800, 1600, 3200, 5000, 5000, 5000]);
        assert_eq!(pause(&error, Idempotency::Idempotent, 5, 0, CALL_TIME_MAX), Some(SHORTEST));
        assert_eq!(
            pause(&error, Idempotency::Idempotent, 60, u64::MAX, Duration::from_secs(4)),
            None
        );
    }
}
