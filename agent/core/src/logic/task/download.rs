//! Paces the attempts to fetch an image, and decides when a device's download has stalled.

use super::{BACKOFF_MS_MAX, FETCH_AGAIN_MS, exponential_backoff_ms};
use crate::logic::task_note::DetailedNote;
use disco_model::services::{task::turn::StalledDownload, task_note::TaskNote};

/// The longest pause between two attempts of a stalled download. Each one costs a device traffic.
const STALLED_PAUSE_MS_MAX: u64 = 30 * BACKOFF_MS_MAX;

/// The attempts to fetch one image.
#[derive(Default)]
pub(in crate::logic) struct Download {
    pub failures: u32,
    best_percent: u8,
    /// When the first attempt has failed that got no further than the earlier ones.
    stuck_since: Option<u64>,
    /// Why the download has stalled.
    stalled: Option<String>,
}

impl Download {
    /// Returns the value of `TaskReport::stalled`, if this download is for `version`.
    pub(in crate::logic) fn stall(&self, version: u64) -> Option<Box<StalledDownload>> {
        Some(Box::new(StalledDownload { version, why: self.stalled.clone()? }))
    }

    pub(in crate::logic) fn handle_progress(&mut self, percent: u8) {
        if percent > self.best_percent {
            *self = Download { best_percent: percent, ..Download::default() };
        }
    }

    /// Records a failed attempt, and returns when to make the next one. On a device, the download
    /// stalls after `deadline_ms` without progress, and the pauses then grow with that time.
    pub(in crate::logic) fn handle_failure(
        &mut self,
        reason: &str,
        deadline_ms: Option<u64>,
        now: u64,
    ) -> u64 {
        let retry_at = now + exponential_backoff_ms(FETCH_AGAIN_MS, self.failures);
        self.failures += 1;
        let Some(deadline_ms) = deadline_ms else { return retry_at };
        let stalls_at = *self.stuck_since.get_or_insert(now) + deadline_ms;
        if now < stalls_at {
            return retry_at.min(stalls_at);
        }
        self.stalled = Some(DetailedNote::new(TaskNote::ImageNotFetched, reason).sentence());
        retry_at.max(now + ((now - stalls_at) / 4).min(STALLED_PAUSE_MS_MAX))
    }
}
