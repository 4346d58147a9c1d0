//! Tracks the peak demand in a recent time window. Autoscaling never scales down below this peak,
//! which prevents flapping.

use std::collections::BTreeMap;

/// When each number was last needed.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentPeak(BTreeMap<u32, u64>);

impl RecentPeak {
    /// Records a need, and forgets those that are older than `window_ms`.
    pub(super) fn record(&mut self, need: u32, now: u64, window_ms: u64) {
        self.0.retain(|earlier, at| *earlier > need && now < at.saturating_add(window_ms));
        self.0.insert(need, now);
    }

    /// Returns the peak demand. If nothing is recorded, returns `u32::MAX`, which prevents scaling
    /// down.
    pub(super) fn highest(&self) -> u32 {
        self.0.last_key_value().map_or(u32::MAX, |(need, _)| *need)
    }
}
