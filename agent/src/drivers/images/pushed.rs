//! Images that users have uploaded (pushed) to the cluster. Every manager keeps a copy of each such image, so that no image is lost if one
//! node fails.

use super::{Images, Transfer, manifest::Blob, order::Work};
use async_io::Timer;
use disco_model::{container::Image, digest::Digest};
use std::{
    collections::BTreeSet,
    os::fd::OwnedFd,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// How often a manager tries again to get images that it lacks.
const TRY_AGAIN: Duration = Duration::from_secs(30);

/// The images that this node must have.
#[derive(Default)]
pub(super) struct Pushed(Mutex<(BTreeSet<Digest>, Option<smol::Task<()>>)>);

/// A newly imported image. As long as this value exists, the image is protected from deletion, even though no task needs it yet.
pub struct NewImage {
    pub digest: Digest,
    /// The size of its files.
    pub bytes: u64,
    /// Empty: it names none.
    pub(crate) architectures: Vec<String>,
    _transfer: Arc<Transfer>,
}

impl Images {
    /// Imports an image from an archive, like `import`. Concurrent calls run one after the other. `joins`: see `Work::Import`.
    pub async fn take(&self, archive: OwnedFd, name: String, joins: Option<Vec<Digest>>) -> Result<NewImage, String> {
        let _turn = self.importing.lock().await;
        let digest = self.import_with(archive, Work::Import { name: Some(name), joins }).await?;
        let transfer = self.transfer(digest);
        let record = self.complete(digest).await.ok_or("some of its files are missing")?;
        Ok(NewImage {
            digest,
            bytes: record.files().map(|file| file.bytes).sum(),
            architectures: record.manifests.into_keys().collect(),
            _transfer: transfer,
        })
    }

    /// Returns all files of an image, or `None` if this node lacks any of them. The documents that describe the image come first, followed
    /// by its layers.
    pub(super) async fn files(&self, digest: Digest) -> Option<Vec<Blob>> {
        self.complete(digest).await.map(|known| known.files().copied().collect())
    }

    /// Replaces the list of images that this node must have, and starts to copy the missing images from other nodes.
    pub fn have(self: &Arc<Images>, images: Vec<Image>) {
        let digests = images.iter().filter_map(|image| image.digest).collect();
        let neighbours = self.neighbours.as_ref().filter(|_| !images.is_empty());
        let copying = neighbours.map(|neighbours| neighbours.peers.spawner().0.spawn(self.clone().get(images)));
        // The assignment drops, and thereby cancels, the async task that the previous call started.
        *self.pushed.lock() = (digests, copying);
    }

    async fn get(self: Arc<Images>, mut images: Vec<Image>) {
        loop {
            let mut missing = Vec::new();
            for image in images {
                if let Err(why) = self.fetch(&image, None, |_| {}).await {
                    log::warn!("this manager lacks the image {image}: {why}");
                    missing.push(image);
                }
            }
            if missing.is_empty() {
                return;
            }
            images = missing;
            Timer::after(TRY_AGAIN).await;
        }
    }

    /// Returns the images that must be kept even if no task needs them: pushed images, and images that are being transferred.
    pub(super) fn kept_anyway(&self) -> Vec<Digest> {
        let transfers = self.transfers();
        let arriving = transfers.iter().filter(|(_, transfer)| transfer.strong_count() > 0).map(|(digest, _)| *digest);
        self.pushed.lock().0.iter().copied().chain(arriving).collect()
    }
}

impl Pushed {
    fn lock(&self) -> MutexGuard<'_, (BTreeSet<Digest>, Option<smol::Task<()>>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
