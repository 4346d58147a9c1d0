//! The node's caches, which are what it can make again: unused images, unpacked layers that no task
//! needs, and build caches.

use super::{Fetches, exec::RunnerHandle};
use crate::drivers::images::Images;
use async_io::Timer;
use disco_model::{
    base::digest::Digest,
    projects::builds::{CacheCleanup, CacheCleanupResult},
};
use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

/// No image is deleted until this long after the start. The replica may not have applied the log
/// entries that list the pushed images yet, so those images would seem unused.
const SETTLED_AFTER: Duration = Duration::from_secs(5);
/// The pause between two requests to delete a build cache. The runner answers at once while it is
/// still deleting for another request.
const ASK_AGAIN: Duration = Duration::from_millis(50);

pub struct Caches {
    pub(super) fetches: Arc<Fetches>,
    pub(super) images: Arc<Images>,
    pub(super) runner: Arc<RunnerHandle>,
    pub(super) started: Instant,
}

impl Caches {
    /// Whether the daemon has run for long enough to know which images it must keep.
    pub(crate) fn is_settled(&self) -> bool {
        self.started.elapsed() >= SETTLED_AFTER
    }

    /// Deletes the unused images and layers. Returns false if some may be left, because the node
    /// does not know yet which it needs, or because the runner does not answer.
    pub(crate) async fn delete_images(&self) -> bool {
        self.is_settled() && self.fetches.make_room().await
    }

    /// Deletes all caches, except those of running builds. Returns how many bytes they took.
    ///
    /// # Errors
    /// The runner does not answer, or the node does not know which images it needs.
    pub(crate) async fn delete_all(&self) -> io::Result<u64> {
        Timer::at(self.started + SETTLED_AFTER).await;
        let _runner = self.runner.wake().await?;
        let bytes_before = self.bytes().await;
        if !self.delete_images().await {
            return Err(io::Error::other("the node does not know yet which images it needs"));
        }
        let short_devices = self.runner.disks().await.iter().map(|disk| disk.device).collect();
        let order = CacheCleanup { projects: None, short_devices };
        while self.runner.clean_build_cache(order.clone()).await? == CacheCleanupResult::Progress {
            Timer::after(ASK_AGAIN).await;
        }
        Ok(bytes_before.saturating_sub(self.bytes().await))
    }

    /// Returns the size of the caches. Leaves out the layers and build caches of a runner that
    /// cannot measure them.
    pub(crate) async fn bytes(&self) -> u64 {
        let Some((used, without_task)) = self.fetches.needed_images().await else { return 0 };
        let layers = self.images.layers_in_use(used.clone()).await;
        let packed = self.images.unneeded_bytes([used, without_task].concat(), &[]).await;
        packed + self.runner.cache_bytes(layers).await.unwrap_or(0)
    }

    /// Returns how many more bytes would be caches if the `spare` images were no longer pushed.
    pub(crate) async fn bytes_of_spare_images(&self, spare: &[Digest]) -> u64 {
        if spare.is_empty() {
            return 0;
        }
        let Some((used, without_task)) = self.fetches.needed_images().await else { return 0 };
        let needed = [used, without_task].concat();
        let with_spare = self.images.unneeded_bytes(needed.clone(), spare).await;
        with_spare.saturating_sub(self.images.unneeded_bytes(needed, &[]).await)
    }
}
