//! Property tests: a statement that must hold for many generated values.
//!
//! By default a test tries few values, and always the same ones. `DISCO_CASES=N` makes it try N
//! values from a random seed, as `scripts/soak fuzz` does. `DISCO_SEED` repeats such a run.

use proptest::{
    collection::vec,
    prelude::{Strategy, any},
    sample::{Index, select},
    test_runner::{Config, RngSeed, TestRunner},
};
use std::time::{SystemTime, UNIX_EPOCH};

/// Calls `holds` with `in_ci` values of `values`. It may use `assert!`.
///
/// # Panics
/// `holds` panics. The message has the smallest value that was found for which it does, and the
/// variables that repeat the run.
pub fn check<S: Strategy>(in_ci: u32, values: S, holds: impl Fn(S::Value)) {
    let cases: Option<u32> = std::env::var("DISCO_CASES").ok().and_then(|cases| cases.parse().ok());
    let now =
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_nanos() as u64);
    let seed = std::env::var("DISCO_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(if cases.is_some() { now } else { 1 });
    let cases = cases.unwrap_or(in_ci);
    let config = Config {
        cases,
        rng_seed: RngSeed::Fixed(seed),
        failure_persistence: None,
        max_shrink_iters: 2000,
        ..Config::default()
    };
    let outcome = TestRunner::new(config).run(&values, |value| {
        holds(value);
        Ok(())
    });
    if let Err(error) = outcome {
        panic!("{error}\nrepeat with DISCO_CASES={cases} DISCO_SEED={seed}");
    }
}

/// One of the valid `samples` after up to six small changes. Unlike random bytes, such input gets
/// past a parser's first checks.
pub fn mutated(samples: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let change = (0..7_u8, any::<Index>(), any::<Index>(), any::<u8>());
    (select(samples), vec(change, 1..=6)).prop_map(|(mut bytes, changes)| {
        for (how, at, from, byte) in changes {
            if bytes.is_empty() {
                break;
            }
            let at = at.index(bytes.len());
            let from = from.index(bytes.len());
            let piece = |start: usize| start..bytes.len().min(start + 1 + usize::from(byte % 32));
            let here = piece(at);
            let there = piece(from);
            match how {
                0 => bytes[at] = byte,
                // The values at which lengths and counts go wrong.
                1 => bytes[at] = [0, 1, 0x7f, 0x80, 0xff, b'0', b'7', b'9'][usize::from(byte % 8)],
                2 => bytes[at] = bytes[from],
                3 => bytes.insert(at, byte),
                4 => drop(bytes.drain(here)),
                5 => drop(bytes.splice(at..at, bytes[there].to_vec())),
                _ if byte < 64 => bytes.truncate(at),
                _ => bytes[at] ^= 1 << (byte % 8),
            }
        }
        bytes
    })
}
