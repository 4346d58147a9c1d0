//! Simulated clocks. They are wrong in two ways: they run too fast or too slowly, and they show a
//! wrong date.
//!
//! The monotonic clock (`mono`) begins with a random value in each process, and drifts. The wall
//! clock (`wall`) is wrong by `skew_ms`. The skew may jump by minutes or by months, on one machine
//! or on most machines at once. The simulation's own time ("world time") is exact, and the nodes do
//! not know it.
//!
//! A *history* is one run of the simulator with one seed.

use crate::{counts::Count, mutants::Mutant, world::World};
use disco_model::base::{duration, ids::Now};

/// The simulated world's time 0, in milliseconds since 1970.
const WALL_ORIGIN_MS: i64 = 1_760_000_000_000;
const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = duration::DAY_MS as i64;
/// The possible skews after a large jump. They model a user who sets the wrong hour, a dead battery
/// that resets the date, and a correction of the clock (0).
const LEAPS_MS: [i64; 6] = [HOUR_MS, 300 * DAY_MS, -HOUR_MS, -30 * DAY_MS, 0, 0];
/// The maximum skew after a small jump. If the history's option `skew_ms` is larger, that option is
/// the maximum.
const SMALL_MS: u64 = 60_000;

#[derive(Clone, Copy)]
pub struct Clock {
    /// The value of `mono` when the process started, at world time `started`.
    pub mono_base: u64,
    pub started: u64,
    /// The drift in parts per million: positive if the clock runs fast, negative if it runs slow.
    pub drift_ppm: i64,
    pub skew_ms: i64,
}

impl Clock {
    pub fn read(&self, world: u64) -> Now {
        let passed = (world - self.started) as i64;
        let mono = self.mono_base + (passed + passed * self.drift_ppm / 1_000_000) as u64;
        Now { mono, wall: wall(world, self.skew_ms) }
    }

    /// The first world time at which `mono` is reached.
    pub fn world_at(&self, mono: u64) -> u64 {
        let ahead = mono.saturating_sub(self.mono_base) as i64;
        let mut world = self.started + (ahead * 1_000_000 / (1_000_000 + self.drift_ppm)) as u64;
        while self.read(world).mono < mono {
            world += 1;
        }
        world
    }
}

/// The time that a wall clock shows if it is wrong by `skew_ms`.
pub fn wall(world: u64, skew_ms: i64) -> u64 {
    (WALL_ORIGIN_MS + world as i64 + skew_ms) as u64
}

impl World {
    /// Draws the initial clock skew of a new machine.
    pub fn first_skew(&mut self) -> i64 {
        let skew = self.rng.signed(self.options.skew_ms);
        if self.options.leap > 0 && self.rng.chance(250) {
            *self.rng.pick(&LEAPS_MS).expect("not empty")
        } else {
            skew
        }
    }

    /// Changes a wall clock, as a user or a time server does. Sometimes changes most clocks at
    /// once.
    pub fn clocks_jump(&mut self, victim: usize, up: &[usize]) {
        self.counts.add(Count::ClockJumps);
        if !self.rng.chance(self.options.leap) {
            let skew = self.rng.signed(self.options.skew_ms.max(SMALL_MS));
            return self.set_clock(victim, skew);
        }
        self.counts.add(Count::ClockLeaps);
        let skew = *self.rng.pick(&LEAPS_MS).expect("not empty");
        self.set_clock(victim, skew);
        if up.len() > 2 && self.rng.chance(400) {
            self.counts.add(Count::ClockLeapsOfMost);
            let others = up.iter().filter(|host| **host != victim).take(up.len() / 2);
            others.for_each(|host| self.set_clock(*host, skew));
        }
    }

    pub fn set_clock(&mut self, host: usize, skew_ms: i64) {
        let world = self.now;
        let counts_leaps = self.mutant == Some(Mutant::MaxForMin);
        let machine = &mut self.machines[host];
        machine.skews.push((world, machine.skew_ms));
        let leap = skew_ms - machine.skew_ms;
        machine.skew_ms = skew_ms;
        if let Some(running) = machine.running() {
            running.clock.skew_ms = skew_ms;
            if counts_leaps && leap > 0 {
                running.clock.mono_base += leap as u64;
            }
        }
    }
}
