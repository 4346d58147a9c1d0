//! Reads the monotonic clock and the wall clock. Code in `logic/` never reads a clock, but gets the
//! time as an argument.

use disco_model::base::{duration::DAY_MS, ids::Now};
use disco_os::wall_clock::wall_ms;
use std::time::{Duration, Instant};

/// `Now::mono` counts the milliseconds since this clock was started.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    start: Instant,
}

impl Clock {
    pub(super) fn start() -> Clock {
        Clock { start: Instant::now() }
    }

    pub(super) fn now(&self) -> Now {
        let mono = u64::try_from(self.start.elapsed().as_millis())
            .expect("a process does not run for 500 million years");
        Now { mono, wall: wall_ms() }
    }

    /// The `Instant` at which `mono` milliseconds have passed.
    pub(crate) fn instant(&self, mono: u64) -> Instant {
        // A deadline that means "never" may be too large for the platform's clock. We therefore
        // limit the wait to one day. The caller then wakes up and computes its deadline again.
        let now = self.now().mono;
        self.start + Duration::from_millis(mono.min(now + DAY_MS))
    }
}
