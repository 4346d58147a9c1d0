//! Waits for something to happen, within a bound that holds on a busy machine too.

use std::time::{Duration, Instant};

/// Time limit for one step of a healthy cluster. It is long enough even if load makes the machine
/// ten times slower.
pub const BOUND: Duration = Duration::from_secs(200);

/// Most conditions of [`wait_until`] run `disco`, some of them several times. The pause grows with
/// the time that a look took, so that a waiting test leaves the cores to the others, above all on a
/// busy machine.
fn pause_after(look: Duration) -> Duration {
    (4 * look).clamp(Duration::from_millis(100), Duration::from_secs(1))
}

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

/// How many times slower than an idle machine the test machine is allowed to be. Tests state how
/// long a step takes on an idle machine, and [`wait_until`] multiplies that time by this factor.
/// Tests print the durations that they measure, but make no assertions about them.
pub const SLOWER: u32 = 10;

/// Waits until the condition is true, for at most `within` times [`SLOWER`]. After that, it panics
/// with a message that contains `what` and `explain()`.
pub fn wait_until(
    within: Duration,
    what: &str,
    mut condition: impl FnMut() -> bool,
    explain: impl Fn() -> String,
) {
    let within = within * SLOWER;
    let until = Instant::now() + within;
    loop {
        let began = Instant::now();
        if condition() {
            return;
        }
        assert!(Instant::now() < until, "not within {within:?}: {what}\n{}", explain());
        std::thread::park_timeout(pause_after(began.elapsed()));
    }
}

/// Waits until the condition is true, for at most [`BOUND`].
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    until(what, BOUND, || holds().then_some(()));
}
