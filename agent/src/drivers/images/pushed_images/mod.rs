//! Images that users have uploaded (pushed) to the cluster. Every manager keeps a copy of each such
//! image, so that no image is lost if one node fails.

mod reading;
mod upload;

use super::{
    ANY_ORIGIN, Images, Transfer,
    error::{ImageStoreError, cannot},
    manifest::Blob,
    order::FetchWork,
    proofs::Proof,
};
use async_io::Timer;
use disco_model::{
    base::digest::Digest,
    io::Input,
    services::{container::Image, image::owner},
    volumes::local_files,
};
use std::{
    collections::BTreeMap,
    os::fd::OwnedFd,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// How often a manager tries again to get images that it lacks.
const TRY_AGAIN: Duration = Duration::from_secs(30);

/// How often a departing node asks whether another manager has its images.
const ASK_AGAIN: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct PushedImages(Mutex<Copies>);

#[derive(Default)]
struct Copies {
    /// The images that this node must have, and for each whether all projects may use it. That is
    /// known before the image arrives; the store gets its `Proof::Shared` only afterwards.
    wanted: BTreeMap<Digest, bool>,
    /// Those of `wanted` that hold uploaded files.
    uploads: Vec<Digest>,
    /// The images that the latest run of `copy_missing` has not copied yet.
    lacking: Vec<Digest>,
    copying: Option<smol::Task<()>>,
}

/// A newly imported image. As long as this value exists, the image is protected from deletion, even
/// though no task needs it yet.
pub struct NewImage {
    pub digest: Digest,
    /// The size of its files.
    pub bytes: u64,
    /// The CPU architectures for which it was built. Empty if the image names none.
    pub(crate) architectures: Vec<String>,
    _transfer: Arc<Transfer>,
}

impl Images {
    /// Imports a pushed image from `archive` and flushes it to disk. Concurrent calls run one after
    /// the other. The image is protected from cleanup until the result is dropped.
    ///
    /// The parameter `joins` lists builds for other CPU architectures, with which the new image
    /// forms one multi-platform image.
    ///
    /// The archive may omit the layers of the stored images in `readable`, which the sender is
    /// allowed to read. `None` allows the layers of all stored images.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub async fn take(
        &self,
        archive: OwnedFd,
        name: String,
        joins: Option<Vec<Digest>>,
        readable: Option<Vec<Digest>>,
    ) -> Result<NewImage, ImageStoreError> {
        let _lock = self.importing.lock().await;
        // The image's digest is not known yet, so protect all new files during the import.
        let _cleanup_protection = self.protect_arriving_files();
        let architectures = match &self.neighbours {
            Some(neighbours) => neighbours.replica.device_architectures().await,
            None => Vec::new(),
        };
        let work = FetchWork::Import { name: Some(name), joins, readable, architectures };
        let digest = self.import_with(archive, work).await?;
        // Now the digest is known, so protect just this image. This guard goes into the result, and
        // so outlasts the one above.
        let transfer = self.transfer(digest);
        let record = self.complete_record(digest).await.ok_or("some of its files are missing")?;
        let store = self.store.clone();
        let synced =
            disco_os::helpers::unblock(move || store.sync(&digest, &record).map(|()| record)).await;
        let record = synced.map_err(cannot("store it"))?;
        Ok(NewImage {
            digest,
            bytes: record.files().map(|file| file.bytes).sum(),
            architectures: record.manifests.into_keys().collect(),
            _transfer: transfer,
        })
    }

    /// The layers of these images that this node has.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub(crate) async fn layers_of(&self, images: Vec<Digest>) -> Vec<Blob> {
        let store = self.store.clone();
        disco_os::helpers::unblock(move || {
            let records = Vec::from_iter(images.iter().filter_map(|image| store.record(image)));
            let mut layers = Vec::new();
            for layer in records.iter().flat_map(|record| record.all_layers()).copied() {
                if !layers.contains(&layer) && store.has(&layer) {
                    layers.push(layer);
                }
            }
            layers
        })
        .await
    }

    /// Returns all files of an image, or `None` if this node lacks any of them. The documents that
    /// describe the image come first, followed by its layers.
    pub(super) async fn files(&self, digest: Digest) -> Option<Vec<Blob>> {
        self.complete_record(digest).await.map(|known| known.files().copied().collect())
    }

    /// Sets the pushed `images` (those that users have uploaded to the cluster) that this manager
    /// must keep, and starts copying the missing ones from other nodes.
    pub fn have(self: &Arc<Images>, images: Vec<Image>) {
        // Pair each digest with whether all projects may use the image, which they may if no
        // project owns it.
        let entry = |image: &Image| Some((image.digest?, owner(&image.name).is_none()));
        let digests = images.iter().filter_map(entry).collect();
        let uploads = images.iter().filter(|image| local_files::is_image_name(&image.name));
        let uploads = uploads.filter_map(|image| image.digest).collect();
        let neighbours = if images.is_empty() { None } else { self.neighbours.as_ref() };
        // Start the copying in the background, unless there are no images.
        let copying = neighbours.map(|neighbours| {
            neighbours.peers.spawner().0.spawn(self.clone().copy_missing(images))
        });
        let mut copies = self.pushed.lock();
        (copies.wanted, copies.uploads) = (digests, uploads);
        // The assignment drops, and thereby cancels, the async task that the previous call started.
        copies.copying = copying;
        drop(copies);
        // Wake the disk cleaner, because images that are no longer listed can be deleted now.
        self.room.look_again();
    }

    /// The images that this node must have, and has not copied yet.
    pub(crate) fn lacking(&self) -> Vec<Digest> {
        let copies = self.pushed.lock();
        copies.lacking.iter().copied().filter(|it| copies.wanted.contains_key(it)).collect()
    }

    /// Records which images this node lacks. A change triggers the node's self-test, which informs
    /// the leader.
    fn set_lacking(&self, lacking: &[Digest]) {
        let before = std::mem::replace(&mut self.pushed.lock().lacking, lacking.to_vec());
        if before != lacking {
            self.room.look_again();
        }
    }

    /// Copies those of the pushed `images` that this manager lacks from other nodes, retrying until
    /// it has all. Keeps the list of lacking images up to date for the leader.
    async fn copy_missing(self: Arc<Images>, mut images: Vec<Image>) {
        // An image that an administrator has pushed is meant for all projects. But projects can use
        // this node's copy only once it is marked as shared. So mark the stored images first,
        // before any slow download.
        for image in &images {
            let _ = self.mark_shared(image).await;
        }

        // An image is lacking unless all its files are stored here.
        let mut lacking = Vec::new();
        for image in &images {
            if let Some(digest) = image.digest
                && self.complete_record(digest).await.is_none()
            {
                lacking.push(digest);
            }
        }
        self.set_lacking(&lacking);

        loop {
            let mut failed = Vec::new();
            for image in images {
                let fetched = async {
                    // Accept any node's copy, whichever registry it came from, and do not unpack
                    // it.
                    let (unpacking_runner, registry_login) = (None, None);
                    self.fetch_as(ANY_ORIGIN, unpacking_runner, &image, registry_login, |_| {})
                        .await?;
                    self.mark_shared(&image).await
                };
                if let Err(reason) = fetched.await.map_err(String::from) {
                    log::warn!("this manager lacks the image {image}: {reason}");
                    failed.push(image);
                } else {
                    lacking.retain(|digest| Some(*digest) != image.digest);
                    self.set_lacking(&lacking);
                }
            }

            if failed.is_empty() {
                return;
            }
            images = failed;
            Timer::after(TRY_AGAIN).await;
        }
    }

    /// Records that all projects may use this node's copy of a pushed image. Does nothing if the
    /// image belongs to one project, or has not arrived yet.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    async fn mark_shared(&self, image: &Image) -> Result<(), ImageStoreError> {
        let (Some(digest), None) = (image.digest, owner(&image.name)) else { return Ok(()) };
        let store = self.store.clone();
        disco_os::helpers::unblock(move || {
            if !store.has_proof(&digest, Proof::Shared)
                && store.has_proof(&digest, Proof::ImageAt(ANY_ORIGIN))
            {
                store.add_proof(&digest, Proof::Shared).map_err(ImageStoreError::Disk)?;
            }
            Ok(())
        })
        .await
    }

    /// Delays this node's shutdown while it has the only copy of a pushed image that another
    /// manager needs.
    ///
    /// The node's decision logic (`replica`) delays the shutdown after `ImagesAwaited(true)`, and
    /// continues it after `false`. This reports `true` at once, and then checks in the background.
    pub(crate) fn watch_handover(self: &Arc<Images>) {
        let mut unconfirmed = self.pushed.digests();
        if unconfirmed.is_empty() {
            return;
        }
        // Without connections to other nodes, there is nobody to hand images to.
        let Some(neighbours) = self.neighbours.as_ref() else {
            return;
        };
        neighbours.replica.report(Input::ImagesAwaited(true));
        let images = self.clone();
        let replica = neighbours.replica.clone();
        let watching = async move {
            // If no other manager answers the first check, let the shutdown continue: the whole
            // cluster is probably stopping.
            let mut are_awaited = false;
            while !unconfirmed.is_empty() {
                // Each check shrinks `unconfirmed` to the images that may still need copying. If no
                // manager answers, keep the last result, because one that is copying may be slow.
                are_awaited = images
                    .is_only_source_for_a_manager(&mut unconfirmed)
                    .await
                    .unwrap_or(are_awaited);
                replica.report(Input::ImagesAwaited(are_awaited));
                Timer::after(ASK_AGAIN).await;
            }
        };
        neighbours.peers.spawner().0.spawn(watching).detach();
    }

    /// Returns whether this node, which is about to leave, has the only copy of a pushed image that
    /// another manager needs. Returns `None` if no other manager answers.
    ///
    /// `unchecked` lists the images to examine. Those that need no handover are removed from it, so
    /// that the next call does not ask about them again.
    async fn is_only_source_for_a_manager(&self, unchecked: &mut Vec<Digest>) -> Option<bool> {
        let neighbours = self.neighbours.as_ref()?;
        while let Some(digest) = unchecked.last().copied() {
            let is_stored_here = self.complete_record(digest).await.is_some();
            if is_stored_here {
                // Ask the other nodes that might have the image whether they do. `ANY_ORIGIN`
                // accepts a copy no matter where it came from. Each node must answer only for
                // itself.
                let sources = neighbours.sources(digest).await;
                let forbids_forwarding = true;
                let (node_with_copy, answers) =
                    neighbours.ask(digest, ANY_ORIGIN, &sources.nodes, forbids_forwarding).await;
                if node_with_copy.is_none() {
                    // No other node has a copy. Only managers know which images are pushed, so
                    // `is_pushed` proves that a manager has answered. Every manager needs a copy.
                    if answers.is_pushed {
                        return Some(true);
                    }
                    // No manager has answered. If there is no other node at all, nobody needs any
                    // image. Otherwise a manager may just be slow.
                    return if sources.nodes.is_empty() { Some(false) } else { None };
                }
            }
            unchecked.pop();
        }
        Some(false)
    }

    /// Returns the images that are being fetched, unpacked or pushed now. A cleanup must keep them.
    pub(super) fn in_transfer(&self) -> Vec<Digest> {
        self.transfers()
            .iter()
            .filter(|(_, transfer)| transfer.strong_count() > 0)
            .map(|(digest, _)| *digest)
            .collect()
    }
}

impl PushedImages {
    pub(super) fn digests(&self) -> Vec<Digest> {
        self.lock().wanted.keys().copied().collect()
    }

    pub(super) fn uploads(&self) -> Vec<Digest> {
        self.lock().uploads.clone()
    }

    pub(super) fn is_shared(&self, image: &Digest) -> bool {
        self.lock().wanted.get(image) == Some(&true)
    }

    fn lock(&self) -> MutexGuard<'_, Copies> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
