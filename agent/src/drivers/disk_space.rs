//! Lets a push, a pull or a copy that does not fit ask the node for room. `daemon/disk_cleaner.rs`
//! makes it.

use async_channel::{Receiver, Sender};
use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// Whoever still needs the room asks again within this time.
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
    /// Asks that `room::left` of the data dir become this large.
    pub(crate) fn want(&self, bytes: u64) {
        *self.wanted.lock().unwrap_or_else(PoisonError::into_inner) = Some((bytes, Instant::now()));
        self.look_again();
    }

    pub(crate) fn look_again(&self) {
        // If the channel is full, the news is on its way.
        let _ = self.news.0.try_send(());
    }

    /// How many bytes are missing, if `left` are there. A wish that is met is forgotten.
    pub(crate) fn missing(&self, left: u64) -> Option<u64> {
        let mut wanted = self.wanted.lock().unwrap_or_else(PoisonError::into_inner);
        wanted.take_if(|(bytes, at)| *bytes <= left || at.elapsed() > WANTED_FOR);
        wanted.map(|(bytes, _)| bytes - left)
    }

    pub(crate) async fn news(&self) {
        let _ = self.news.1.recv().await;
    }
}
