//! Runs many histories on several threads, and collects their results.
//!
//! A *history* is one run of the simulator with one seed. A *mutant* is a deliberate bug that the
//! checkers must find (`mutants.rs`).

use crate::{
    counts::{Count, Counts},
    history,
    trace::{Lines, Trace},
    world::{Origin, World},
};
use std::{
    cell::RefCell,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

thread_local! {
    /// File and line of the last panic in this thread.
    static PANICKED_AT: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Every nth history is run twice, to check that the simulation is deterministic: both runs must
/// give the same trace.
const TWICE_EVERY: u64 = 20;
/// A long run prints its progress each time this many histories have finished.
const SAID_EVERY: usize = 5_000;
/// A run ends after this many failures, because further failures probably have the same cause.
const FAILURES_MAX: usize = 100;

/// Which seeds to run, and when to stop.
#[derive(Clone)]
pub struct Run {
    pub origin: Origin,
    /// Seeds that run first.
    pub listed: Vec<u64>,
    /// The first of the consecutive seeds that run after the listed ones. `seeds` says how many
    /// there are.
    pub start: u64,
    pub seeds: u64,
    pub until: Option<Instant>,
    /// Whether the first failure ends the run.
    pub first_failure: bool,
    pub threads: usize,
    pub verbose: bool,
}

#[derive(Default)]
pub struct Results {
    pub counts: Counts,
    pub passed: usize,
    /// The failed seeds, with the text of each violation.
    pub failures: Vec<(u64, String)>,
}

impl Results {
    pub fn histories(&self) -> usize {
        self.passed + self.failures.len()
    }

    pub fn merge(&mut self, other: Self) {
        self.counts.merge(&other.counts);
        self.passed += other.passed;
        self.failures.extend(other.failures);
    }
}

/// Replaces the panic hook with one that prints nothing. The checkers report a violation by
/// panicking, and the violation's text must be printed later, together with the result of the
/// history.
pub fn listen_to_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(|place| format!("{}:{}", place.file(), place.line()));
        PANICKED_AT.set(place.unwrap_or_default());
    }));
}

pub fn text_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic
        .downcast_ref::<String>()
        .cloned()
        .or(panic.downcast_ref::<&str>().map(|text| text.to_string()));
    let text = text.unwrap_or("panic".into());
    // The text of a violation is clear without its position. For any other panic, add file and
    // line.
    if text.starts_with("violation") {
        text
    } else {
        format!("{text} ({})", PANICKED_AT.with_borrow(String::clone))
    }
}

/// # Errors
/// The text of the violation.
pub fn play(origin: Origin) -> Result<history::Outcome, String> {
    catch_unwind(|| {
        let mut world = World::new(origin, Lines::Off);
        history::play_in(&mut world);
        history::finish(&world)
    })
    .map_err(|panic| text_of(&*panic))
}

/// Replays a failing history and returns its last trace lines.
pub fn last_lines(origin: Origin) -> String {
    let mut world = World::new(origin, Trace::kept());
    let _ = catch_unwind(AssertUnwindSafe(|| history::play_in(&mut world)));
    match world.trace.lines {
        Lines::Kept(lines) => lines.into_iter().collect::<Vec<_>>().join("\n"),
        _ => String::new(),
    }
}

pub fn run(run: &Run) -> Results {
    let next = AtomicU64::new(0);
    let results = Mutex::new(Results::default());
    let listed = run.listed.len() as u64;
    let enough = |results: &Results| {
        let failed = results.failures.len();
        failed >= FAILURES_MAX
            || (run.first_failure && failed > 0)
            || run.until.is_some_and(|until| Instant::now() >= until)
    };
    std::thread::scope(|scope| {
        for _ in 0..run.threads {
            scope.spawn(|| {
                loop {
                    let turn = next.fetch_add(1, Ordering::Relaxed);
                    if turn >= listed + run.seeds
                        || enough(
                            &results.lock().expect("no thread panics while it holds the results"),
                        )
                    {
                        return;
                    }
                    let seed = run
                        .listed
                        .get(turn as usize)
                        .copied()
                        .unwrap_or(run.start + turn.saturating_sub(listed));
                    let result = play_turn(Origin { seed, ..run.origin }, turn);
                    if let (true, Ok(outcome)) = (run.verbose, &result) {
                        println!(
                            "seed {seed} ok {:016x} {} events",
                            outcome.hash,
                            outcome.counts.of(Count::Events)
                        );
                    }
                    let mut results =
                        results.lock().expect("no thread panics while it holds the results");
                    match result {
                        Ok(outcome) => {
                            results.counts.merge(&outcome.counts);
                            results.passed += 1;
                        }
                        Err(why) => {
                            // Print a failure at once, because a long run might be interrupted.
                            // With a mutant, failures are expected.
                            if run.origin.mutant.is_none() {
                                println!(
                                    "seed {seed} FAILED {}",
                                    why.lines().next().unwrap_or_default()
                                );
                            }
                            results.failures.push((seed, why));
                        }
                    }
                    if results.histories().is_multiple_of(SAID_EVERY) {
                        println!(
                            "... {} histories, {} failed",
                            results.histories(),
                            results.failures.len()
                        );
                    }
                }
            });
        }
    });
    let mut results = results.into_inner().expect("all threads ended");
    results.failures.sort();
    results
}

fn play_turn(origin: Origin, turn: u64) -> Result<history::Outcome, String> {
    let mut outcome = play(origin)?;
    if turn.is_multiple_of(TWICE_EVERY) {
        outcome.counts.add(Count::PlayedTwice);
        let again = play(origin)?;
        if again.hash != outcome.hash {
            return Err("violation: the same seed gave two different histories".into());
        }
    }
    Ok(outcome)
}
