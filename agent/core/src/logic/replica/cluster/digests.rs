//! Decides when a Raft member computes a digest (hash) of its copy of the cluster's state.
//!
//! Members compare digests to detect copies that differ. Two digests are comparable only if they
//! were computed after the same log entry, so all members choose these entries by the same rules.

use crate::logic::{raft::RaftNode, state::State};

/// The period for each MiB of the state, so that digests take the same small share of the time at
/// any size.
const PERIOD_MS: u64 = 4_000;
const PAUSE_MS: u64 = 1_000;

#[derive(Default)]
pub(in crate::logic::replica) struct StateDigests {
    /// Log indexes and digests, the newest first.
    recent: [Option<(u64, u64)>; 4],
    /// The time stamp of the previous entry.
    stamp_ms: u64,
    /// The earliest monotonic times at which `handle_entry` and `handle_pause` may compute again.
    rate_limited_until: u64,
    idle_rate_limited_until: u64,
}

impl StateDigests {
    pub(in crate::logic::replica) fn newest(&self) -> Option<(u64, u64)> {
        self.recent[0]
    }

    pub(in crate::logic::replica) fn at(&self, index: u64) -> Option<u64> {
        self.recent.iter().flatten().find(|(at, _)| *at == index).map(|(_, digest)| *digest)
    }

    /// Computes a digest of the state if the entry just applied, at `index`, is the first of a
    /// period. Periods are measured by the entries' time stamps, so all members choose the same
    /// entries, and can compare their digests.
    pub(super) fn handle_entry(
        &mut self,
        index: u64,
        stamp_ms: u64,
        state: &State,
        consensus: &RaftNode,
        now: u64,
    ) {
        let previous_ms = std::mem::replace(&mut self.stamp_ms, stamp_ms);
        let period = period_ms(consensus);

        let begins_period = previous_ms / period != stamp_ms / period;

        // A member that catches up passes through many periods in a moment. It skips most of their
        // digests, which only means that fewer digests can be compared.
        if begins_period && now >= self.rate_limited_until {
            self.rate_limited_until = now + period / 4;
            self.compute(index, state);
        }
    }

    /// Computes a digest once the log has been idle for a while. `since` is when the newest entry,
    /// at `index`, was applied.
    pub(super) fn handle_pause(
        &mut self,
        index: u64,
        since: u64,
        state: &State,
        consensus: &RaftNode,
        now: u64,
    ) {
        if now >= self.idle_rate_limited_until.max(since + PAUSE_MS) && self.at(index).is_none() {
            self.idle_rate_limited_until = now + period_ms(consensus);
            self.compute(index, state);
        }
    }

    fn compute(&mut self, index: u64, state: &State) {
        self.recent.rotate_right(1);
        self.recent[0] = Some((index, state.digest()));
    }
}

/// Returns the time between two digests. Members estimate the state's size differently, so periods
/// grow in powers of two: a longer period always begins together with a shorter period.
fn period_ms(consensus: &RaftNode) -> u64 {
    PERIOD_MS * (consensus.state_bytes() as u64).div_ceil(1 << 20).next_power_of_two()
}
