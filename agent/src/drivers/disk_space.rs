//! Lets a push, pull or backup that does not fit request more disk space. `daemon/disk_cleaner.rs`
//! frees the space.

use async_channel::{Receiver, Sender};
use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// A request expires after this time. Whoever still needs the space asks again before then.
const WANTED_FOR: Duration = Duration::from_secs(45);

#[derive(Debug)]
pub struct SpaceRequests {
    wanted: Mutex<Option<(u64, Instant)>>,
    news: (Sender<()>, Receiver<()>),
}

impl Default for SpaceRequests {
    fn default() -> SpaceRequests {
        SpaceRequests { wanted: Mutex::default(), news: async_channel::bounded(1) }
    }
}

impl SpaceRequests {
    /// Asks the disk cleaner to delete unused data until `bytes` are available in the data
    /// directory. Replaces any earlier request.
    pub(crate) fn want(&self, bytes: u64) {
        *self.wanted.lock().unwrap_or_else(PoisonError::into_inner) = Some((bytes, Instant::now()));
        self.look_again();
    }

    /// Wakes the disk cleaner, so that it checks the free space again.
    pub(crate) fn look_again(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.news.0.try_send(());
    }

    /// Returns how many more bytes must be freed, given that `left` bytes are free. Forgets a
    /// request that is satisfied or has expired.
    pub(crate) fn missing(&self, left: u64) -> Option<u64> {
        let mut wanted = self.wanted.lock().unwrap_or_else(PoisonError::into_inner);
        wanted.take_if(|(bytes, at)| *bytes <= left || at.elapsed() > WANTED_FOR);
        wanted.map(|(bytes, _)| bytes - left)
    }

    /// Waits until `want` or `look_again` is called.
    pub(crate) async fn news(&self) {
        let _ = self.news.1.recv().await;
    }
}
