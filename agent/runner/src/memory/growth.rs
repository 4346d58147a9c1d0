//! Tells a task that grows from one that is merely large.

/// Less than this is noise.
const RISE_BYTES: u64 = 1 << 20;
/// A task is steady after this long without a rise.
const STEADY_MS: u64 = 5_000;
/// A slow leak shows only over minutes or hours.
const PERIODS_MS: [u64; 4] = [30_000, 240_000, 1_800_000, 14_400_000];
const NET_PERIOD_MS: u64 = 300_000;

/// How the use of memory has developed. Sizes are bytes.
#[derive(Clone, Debug)]
pub(super) struct Growth {
    pub used: u64,
    /// The least use since it was last steady.
    base: u64,
    /// The use at the last rise.
    peak: u64,
    pub rose_ms: u64,
    noted_ms: u64,
    /// The least use in the last `NET_PERIOD_MS`, and in the present one.
    lows: [u64; 2],
    /// For each of `PERIODS_MS`: the use when the last three periods began, the oldest first.
    marks: [[u64; 3]; PERIODS_MS.len()],
}

impl Growth {
    pub(super) fn new(now_ms: u64, used: u64) -> Growth {
        // No growth is counted from before the first mark.
        let marks = [[u64::MAX; 3]; PERIODS_MS.len()];
        Growth {
            used,
            base: used,
            peak: used,
            rose_ms: now_ms,
            noted_ms: now_ms,
            lows: [used; 2],
            marks,
        }
    }

    /// A stall slows the task that causes it, so nothing becomes steady during one.
    pub(super) fn note(&mut self, now_ms: u64, used: u64, is_stalling: bool) {
        for (marks, period) in self.marks.iter_mut().zip(PERIODS_MS) {
            if now_ms / period != self.noted_ms / period {
                *marks = [marks[1], marks[2], used];
            }
        }
        if now_ms / NET_PERIOD_MS != self.noted_ms / NET_PERIOD_MS {
            self.lows = [self.lows[1], used];
        }
        self.lows[1] = self.lows[1].min(used);
        self.noted_ms = now_ms;
        self.used = used;
        self.base = self.base.min(used);
        if used >= self.peak + RISE_BYTES {
            self.peak = used;
            self.rose_ms = now_ms;
        } else if !is_stalling && !self.is_changing(now_ms) {
            self.settle();
        }
    }

    pub(super) fn is_changing(&self, now_ms: u64) -> bool {
        now_ms - self.rose_ms < STEADY_MS
    }

    pub(super) fn settle(&mut self) {
        self.base = self.used;
        self.peak = self.used;
    }

    /// The growth since it was last steady.
    pub(super) fn recent(&self) -> u64 {
        self.used - self.base
    }

    /// The growth within the last five to ten minutes, in whatever steps.
    pub(super) fn net(&self) -> u64 {
        self.used - self.lows[0].min(self.lows[1])
    }

    /// The growth that has gone on for two periods in a row. A single step, like a start, is none.
    pub(super) fn lasting(&self) -> u64 {
        let in_both = |[first, second, _]: &[u64; 3]| {
            2 * second.saturating_sub(*first).min(self.used.saturating_sub(*second))
        };
        self.marks.iter().map(in_both).max().unwrap_or(0)
    }
}
