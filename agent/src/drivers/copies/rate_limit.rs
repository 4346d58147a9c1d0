//! Limits how fast backups transfer data. A limit can be lifted while its backup runs.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// Timers can fire late. A transfer may catch up afterwards, but by no more than this.
const CATCH_UP_MAX: Duration = Duration::from_millis(50);

/// Whether the limit of each running backup is lifted, by the number of its volume.
#[derive(Default)]
pub(crate) struct BackupRates(Mutex<BTreeMap<u64, Weak<AtomicBool>>>);

impl BackupRates {
    /// Returns the limit for a backup of `volume` that begins now.
    pub(crate) fn limit(&self, volume: u64, bytes_per_second: u64) -> RateLimit {
        let is_lifted = Arc::default();
        let mut running = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|_, is_lifted| is_lifted.strong_count() > 0);
        running.insert(volume, Arc::downgrade(&is_lifted));
        RateLimit { bytes_per_second, is_lifted, paced_until: Instant::now() }
    }

    /// Lets the running backup of `volume`, if there is one, go on at full speed.
    pub(crate) fn lift(&self, volume: u64) {
        let running = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(is_lifted) = running.get(&volume).and_then(Weak::upgrade) {
            is_lifted.store(true, Ordering::Relaxed);
        }
    }
}

/// The limit of one backup.
pub(crate) struct RateLimit {
    bytes_per_second: u64,
    is_lifted: Arc<AtomicBool>,
    /// When the wait for the previous bytes ended.
    paced_until: Instant,
}

impl RateLimit {
    /// Waits as long as it would take to send `bytes` at this rate.
    pub(crate) async fn pace(&mut self, bytes: usize) {
        if self.is_lifted.load(Ordering::Relaxed) {
            return;
        }
        let earliest = Instant::now().checked_sub(CATCH_UP_MAX).unwrap_or(self.paced_until);
        let micros = bytes as u64 * 1_000_000 / self.bytes_per_second.max(1);
        self.paced_until = earliest.max(self.paced_until) + Duration::from_micros(micros);
        async_io::Timer::at(self.paced_until).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, poll_once};

    #[test]
    fn a_lifted_limit_frees_only_the_running_backup_of_its_volume() {
        let waits = |limit: &mut RateLimit| block_on(poll_once(limit.pace(1 << 20))).is_none();
        let rates = BackupRates::default();
        let [mut lifted, mut other] = [1, 2].map(|volume| rates.limit(volume, 1));
        rates.lift(1);
        assert_eq!([waits(&mut lifted), waits(&mut other)], [false, true]);
        assert!(waits(&mut rates.limit(1, 1)), "the volume's next backup has its limit again");
    }
}
