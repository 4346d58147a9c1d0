//! Lets a push, pull or backup that does not fit request more disk space. `daemon/disk_cleaner.rs`
//! frees the space.

use async_channel::{Receiver, Sender};
use disco_model::{base::limits::WAITING_BACKUPS_MAX, cluster::disk_space::ShortageCause};
use disco_os::free_space;
use std::{
    path::PathBuf,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// A request expires after this time. Whoever still needs the space asks again before then.
const WANTED_FOR: Duration = Duration::from_secs(45);
/// How often a backup that waits for the disk cleaner looks at the disk.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// A need for free disk space.
#[derive(Clone, Debug)]
pub(crate) struct SpaceNeed {
    pub cause: ShortageCause,
    /// A folder on the disk.
    pub folder: PathBuf,
    /// The need is met once the disk has this many free bytes.
    pub free_bytes: u64,
    /// The need is for a whole image or backup, whose size is known. A part of it is of no use.
    pub is_whole: bool,
    /// Whether the leader may be asked for it. A backup that is still running asks only the node.
    pub is_for_leader: bool,
}

impl SpaceNeed {
    /// Returns how many more bytes must be freed, or `None` if the need is met or the disk cannot be
    /// measured.
    pub(crate) fn missing_bytes(&self) -> Option<u64> {
        let (_, free) = free_space::size(&self.folder).ok()?;
        self.free_bytes.checked_sub(free).filter(|bytes| *bytes > 0)
    }

    fn is_like(&self, other: &SpaceNeed) -> bool {
        (self.cause.repository(), self.is_for_leader)
            == (other.cause.repository(), other.is_for_leader)
    }
}

#[derive(Debug)]
pub struct SpaceRequests {
    wanted: Mutex<Option<(u64, Instant)>>,
    /// The needs of backups, oldest first, each with the time of its request.
    of_backups: Mutex<Vec<(SpaceNeed, Instant)>>,
    news: (Sender<()>, Receiver<()>),
}

impl Default for SpaceRequests {
    fn default() -> SpaceRequests {
        SpaceRequests {
            wanted: Mutex::default(),
            of_backups: Mutex::default(),
            news: async_channel::bounded(1),
        }
    }
}

impl SpaceRequests {
    /// Asks the disk cleaner to delete unused data until images may take `bytes` more. Replaces any
    /// earlier request of an image.
    pub(crate) fn want(&self, bytes: u64) {
        *self.wanted.lock().unwrap_or_else(PoisonError::into_inner) = Some((bytes, Instant::now()));
        self.look_again();
    }

    /// Asks for the space that a backup needs. Replaces an earlier such request for its repository.
    pub(crate) fn want_for_backup(&self, need: SpaceNeed) {
        let mut needs = self.of_backups();
        needs.retain(|(other, _)| !other.is_like(&need));
        if needs.len() >= WAITING_BACKUPS_MAX {
            // Devices are many, and must not displace a server's request.
            let of_device = needs
                .iter()
                .position(|(other, _)| matches!(other.cause, ShortageCause::DeviceBackup(_)));
            needs.remove(of_device.unwrap_or(0));
        }
        needs.push((need, Instant::now()));
        drop(needs);
        self.look_again();
    }

    /// Asks for the space that a running backup needs, and blocks until the node has freed it or can
    /// free no more. Returns whether the need is met.
    pub(crate) fn wait_for_cleaner(&self, need: &SpaceNeed) -> bool {
        self.want_for_backup(need.clone());
        let began = Instant::now();
        let is_pending = || self.of_backups().iter().any(|(other, _)| other.is_like(need));
        while need.missing_bytes().is_some() && is_pending() && began.elapsed() < WANTED_FOR {
            std::thread::sleep(LOOK_AGAIN);
        }
        self.end(need);
        need.missing_bytes().is_none()
    }

    /// Ends the request of a backup.
    pub(crate) fn end(&self, need: &SpaceNeed) {
        self.of_backups().retain(|(other, _)| !other.is_like(need));
    }

    /// Returns the needs of backups. Forgets those that have expired.
    pub(crate) fn needs_of_backups(&self) -> Vec<SpaceNeed> {
        let mut needs = self.of_backups();
        needs.retain(|(_, at)| at.elapsed() <= WANTED_FOR);
        needs.iter().map(|(need, _)| need.clone()).collect()
    }

    /// Wakes the disk cleaner, so that it checks the free space again.
    pub(crate) fn look_again(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.news.0.try_send(());
    }

    /// Returns how many more bytes must be freed for an image, given that images may take `left`
    /// bytes. Forgets a request that is satisfied or has expired.
    pub(crate) fn missing(&self, left: u64) -> Option<u64> {
        let mut wanted = self.wanted.lock().unwrap_or_else(PoisonError::into_inner);
        wanted.take_if(|(bytes, at)| *bytes <= left || at.elapsed() > WANTED_FOR);
        wanted.map(|(bytes, _)| bytes - left)
    }

    /// Waits for a new request, or until `look_again` is called.
    pub(crate) async fn news(&self) {
        let _ = self.news.1.recv().await;
    }

    fn of_backups(&self) -> MutexGuard<'_, Vec<(SpaceNeed, Instant)>> {
        self.of_backups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
