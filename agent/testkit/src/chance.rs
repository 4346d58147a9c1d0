//! Tests that choose at random: how often they repeat, and their random numbers.

/// Number of rounds of a random test: few in CI, many in `scripts/soak`.
pub fn rounds(in_ci: usize) -> usize {
    std::env::var("DISCO_ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(in_ci)
}

/// Random numbers for tests that choose random moments. The seed is printed, so that a run can be
/// repeated.
pub struct Chance(u64);

impl Default for Chance {
    fn default() -> Chance {
        Chance::new()
    }
}

impl Chance {
    pub fn new() -> Chance {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .map_or(1, |d| d.as_nanos() as u64);
        let seed = std::env::var("DISCO_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or(now);
        println!("DISCO_SEED={seed}");
        Chance(seed | 1)
    }

    pub fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }
}
