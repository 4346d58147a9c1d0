//! Waits for something to happen, within a bound that holds on a busy machine too.

use std::time::{Duration, Instant};

/// Time limit for one step of a healthy cluster. It is long enough even if load makes the machine ten times slower.
pub const BOUND: Duration = Duration::from_secs(200);

/// Most conditions of [`wait_until`] run `disco`. Without a pause, one waiting test would take a whole core from the others.
const BETWEEN_COMMANDS: Duration = Duration::from_millis(100);

/// Calls `look` until it returns a value.
///
/// # Panics
/// `look` returns no value within `bound`.
pub fn until<T>(what: &str, bound: Duration, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + bound;
    loop {
        if let Some(seen) = look() {
            return seen;
        }
        assert!(Instant::now() < deadline, "timed out after {bound:?} waiting for: {what}");
        std::thread::park_timeout(Duration::from_millis(20));
    }
}

/// How many times slower than an idle machine the test machine is allowed to be. Tests state how long a step takes on an idle machine, and
/// [`wait_until`] multiplies that time by this factor. Tests print the durations that they measure, but make no assertions about them.
pub const SLOWER: u32 = 10;

/// Waits until the condition is true, for at most `within` times [`SLOWER`]. After that, it panics with a message that contains `what` and
/// `explain()`.
pub fn wait_until(within: Duration, what: &str, mut condition: impl FnMut() -> bool, explain: impl Fn() -> String) {
    let within = within * SLOWER;
    let until = Instant::now() + within;
    while !condition() {
        assert!(Instant::now() < until, "not within {within:?}: {what}\n{}", explain());
        std::thread::park_timeout(BETWEEN_COMMANDS);
    }
}

/// Waits until the condition is true, for at most [`BOUND`].
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    until(what, BOUND, || holds().then_some(()));
}
