//! Gets images from other nodes of the cluster. A node tries this before it asks a registry. It
//! verifies the digests of everything that it receives.
//!
//! Knowing a digest must not be enough to get a private image. So a request also names the image's
//! repository (its *origin*), and the serving node checks that the image belongs to it.
//! `ANY_ORIGIN` skips the check, for images that the cluster itself has chosen.

mod devices;

pub(super) use devices::FetchesForDevices;
pub(crate) use devices::needs_manager;

use super::{
    ANY_ORIGIN, Images, blobs::PartialBlob, error::ImageStoreError, manifest::Blob,
    order::FetchWork, record::PARTS_MAX,
};
use crate::drivers::{
    inbox::ReplicaHandle,
    peers::{ImageDocuments, ImageSource, Peers},
};
use async_io::Timer;
use disco_model::{
    base::{digest::Digest, ids::NodeId, limits::IMAGE_MANIFEST_BYTES_MAX},
    query::ImageSources,
    services::{container::Image, image::owner},
    volumes::local_files,
};
use disco_os::helpers;
use futures_lite::StreamExt;
use proto::with_timeout;
use std::{
    collections::BTreeSet,
    io,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

/// How long the nodes may take to say whether they have an image. So nodes that are down delay the
/// start of a task by at most this time.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(700);
/// Like `DIRECT_TIMEOUT`, for nodes that may have to ask other nodes first.
const FORWARDED_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long to retry if a pushed image (one that a user uploaded to the cluster) cannot be copied.
/// The nodes that have the image might just be busy, and there is no registry to fall back on.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of documents that describe an image: an index, and a manifest and a
/// configuration for each part of a bundle.
const DOCUMENTS_MAX: usize = 1 + 2 * PARTS_MAX;
/// How many received pieces of a file may be queued for writing.
const AHEAD: usize = 4;

/// The other nodes.
pub(crate) struct Neighbours {
    pub replica: ReplicaHandle,
    pub peers: Peers,
    /// Whether this node is a device.
    pub is_device: bool,
}

impl Neighbours {
    /// Returns the nodes that may have an image, as far as this node knows.
    pub(crate) async fn sources(&self, image: Digest) -> ImageSources {
        // If the replica does not answer, this node is busy or is shutting down. In that case,
        // return an empty list.
        self.replica.image_sources(image).await.unwrap_or_default()
    }

    /// Asks all `nodes` at once for `image` from the repository `origin`. With `only_here`, they
    /// must not forward the question to further nodes.
    ///
    /// Returns the first node that has the image, and its answer, which lists the image's JSON
    /// documents. If no node has it in time, returns `None` and an answer without documents. That
    /// answer's `is_pushed` is set if any node has said that the image is a pushed one.
    pub(crate) async fn ask(
        &self,
        image: Digest,
        origin: &str,
        nodes: &[(NodeId, String)],
        only_here: bool,
    ) -> (Option<ImageSource>, ImageDocuments) {
        let (sender, answers) = async_channel::bounded(nodes.len().max(1));
        let ask = |(node, address): &(NodeId, String)| {
            let source = self.peers.image_source(*node, address, image, origin, only_here);
            let sender = sender.clone();
            self.peers.spawner().0.spawn(async move {
                if let Ok(documents) = source.documents().await {
                    let _ = sender.send((source, documents)).await;
                }
            })
        };
        // When this function returns, it drops these async tasks, which cancels the unanswered
        // requests.
        let _requests: Vec<smol::Task<()>> = nodes.iter().map(ask).collect();
        drop(sender);

        let mut not_found = ImageDocuments::default();
        let first_offer = async {
            while let Ok((source, documents)) = answers.recv().await {
                not_found.is_pushed |= documents.is_pushed;
                if !documents.documents.is_empty() {
                    return Some((source, documents));
                }
            }
            None
        };

        match with_timeout(if only_here { DIRECT_TIMEOUT } else { FORWARDED_TIMEOUT }, first_offer)
            .await
            .flatten()
        {
            Some((source, documents)) => (Some(source), documents),
            None => (None, not_found),
        }
    }
}

impl Images {
    /// Copies an image from another node that offers it for `origin`, trying the next node if one
    /// fails. Returns `false` if none provides it; the caller must then ask a registry.
    ///
    /// # Errors
    /// It is a pushed image, and no node can provide it now.
    pub(super) async fn copy_from_any(
        &self,
        image: &Image,
        digest: Digest,
        origin: &str,
        progress: &impl Fn(u8),
    ) -> Result<bool, ImageStoreError> {
        let Some(neighbours) = &self.neighbours else { return Ok(false) };
        let started_at = Instant::now();
        let mut failed_nodes = BTreeSet::new();
        let mut last_error = None;

        loop {
            let mut sources = neighbours.sources(digest).await;
            sources.nodes.retain(|(node, _)| !failed_nodes.contains(node));
            // A worker knows only the managers, so it lets them forward the question to other
            // nodes.
            let forbids_forwarding = sources.is_complete;
            let (source, documents) =
                neighbours.ask(digest, origin, &sources.nodes, forbids_forwarding).await;
            if let Some(source) = source {
                match self
                    .copy_files(&source, &documents.documents, digest, progress)
                    .await
                    .map_err(String::from)
                {
                    Ok(()) => return Ok(true),
                    Err(reason) => {
                        log::info!(
                            "cannot copy the image {image} from node {}: {reason}",
                            source.node
                        );
                        failed_nodes.insert(source.node);
                        last_error = Some(reason);
                        continue;
                    }
                }
            }

            // Fall back to the registry unless this node or one that answered knows the image as
            // pushed. A pushed image that is stored here but is not usable for `origin` does not
            // count.
            let is_known_here_as_pushed =
                sources.is_pushed && !self.withholds(digest, origin).await;
            let is_reported_as_pushed = documents.is_pushed;
            if !is_known_here_as_pushed && !is_reported_as_pushed {
                return Ok(false);
            }

            // No registry has a pushed image, so keep asking the nodes for a while.
            if started_at.elapsed() > PATIENCE {
                let name = &image.name;
                let reason = last_error.unwrap_or_else(|| "no reachable manager has it".into());
                return Err(format!(
                    "cannot get the pushed image `{name}` from another node: {reason}; {}",
                    how_to_send_again(name)
                )
                .into());
            }

            failed_nodes.clear();
            Timer::after(PAUSE).await;
            // A push or a restore may have brought it to this very node.
            if self.usable(digest, origin).await.is_some() {
                return Ok(true);
            }
        }
    }

    /// Copies an image from the node `source_node`, unless the local store already has it.
    pub async fn copy(
        &self,
        digest: Digest,
        source_node: (NodeId, &str),
        progress: impl Fn(u8),
    ) -> Result<(), ImageStoreError> {
        let neighbours = self.neighbours.as_ref().ok_or("this node cannot contact other nodes")?;
        let (node, address) = source_node;
        // The source must serve its own copy, and not fetch the image from yet another node.
        let forbids_forwarding = true;
        let source =
            neighbours.peers.image_source(node, address, digest, ANY_ORIGIN, forbids_forwarding);

        // This runs under the image's lock, so that concurrent callers copy the image only once.
        let copy = async |_transfer: &_| {
            let is_stored = self.config(digest).await.is_some();
            if is_stored {
                return Ok(());
            }
            // Get the list of the image's manifests and configuration, and then copy all its files.
            let reply = source.documents().await.map_err(|status| status.message().to_owned())?;
            self.copy_files(&source, &reply.documents, digest, &progress).await
        };
        self.with_image_lock(digest, ANY_ORIGIN, &progress, copy).await
    }

    /// Fetches only an image's JSON documents, without its layers, and stores their parsed record.
    /// Asks `preferred_node` first, and then any node that may have the image.
    pub(super) async fn copy_record(
        &self,
        digest: Digest,
        preferred_node: (NodeId, String),
    ) -> Result<(), ImageStoreError> {
        let neighbours = self.neighbours.as_ref().ok_or("this node cannot contact other nodes")?;
        let mut answer = neighbours.ask(digest, ANY_ORIGIN, &[preferred_node], true).await;
        if answer.0.is_none() {
            let sources = neighbours.sources(digest).await;
            answer = neighbours.ask(digest, ANY_ORIGIN, &sources.nodes, sources.is_complete).await;
        }
        let (Some(source), reply) = answer else { return Err("no node has the image".into()) };
        self.copy_documents(&source, &reply.documents, digest).await
    }

    /// Copies the manifests and the configuration of the image `digest` from another node, and has
    /// a child process parse and store them. `documents` lists their digests and sizes. The list is
    /// untrusted, so its length and sizes are checked first.
    async fn copy_documents(
        &self,
        source: &ImageSource,
        documents: &[(Digest, u64)],
        digest: Digest,
    ) -> Result<(), ImageStoreError> {
        let is_small = |(_, bytes): &(Digest, u64)| *bytes <= IMAGE_MANIFEST_BYTES_MAX as u64;
        // Treat a list that exceeds the limits like an empty one.
        if documents.is_empty()
            || documents.len() > DOCUMENTS_MAX
            || !documents.iter().all(is_small)
        {
            return Err("it does not have the image".into());
        }
        for &(document, bytes) in documents {
            self.copy_file(source, Blob { digest: document, bytes }, &|_| {}).await?;
        }
        // `FetchWork::Read` parses local files, so it gets zero time for retrying network errors.
        self.child(Duration::ZERO, FetchWork::Read { digest }, |_| {}).await?;
        Ok(())
    }

    /// Copies an image from another node: first its JSON `documents`, which name the layers, and
    /// then the layers that are missing here. `progress` receives the percentage.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    async fn copy_files(
        &self,
        source: &ImageSource,
        documents: &[(Digest, u64)],
        digest: Digest,
        progress: &impl Fn(u8),
    ) -> Result<(), ImageStoreError> {
        self.copy_documents(source, documents, digest).await?;

        let store = self.store.clone();
        let is_device = self.neighbours.as_ref().is_some_and(|it| it.is_device);
        let missing = helpers::unblock(move || {
            let mut record = store.record(&digest).ok_or("its record is missing")?;
            // A device passes no image on, so it needs no layers for other architectures.
            if is_device && !record.other_layers.is_empty() {
                record.other_layers.clear();
                store.write_record(&digest, &record).map_err(ImageStoreError::Disk)?;
            }

            // Keep the order in which the layers are unpacked, and skip duplicates.
            let mut seen = BTreeSet::new();
            let missing: Vec<Blob> = record
                .files()
                .filter(|layer| !store.has(layer) && seen.insert(layer.digest))
                .copied()
                .collect();
            store.check_space(missing.iter().map(|layer| store.missing_bytes(layer)).sum())?;
            Ok::<_, ImageStoreError>(missing)
        });
        let missing = missing.await?;

        let total = missing.iter().map(|layer| layer.bytes).sum::<u64>().max(1);
        let completed_bytes = AtomicU64::new(0);
        for Blob { digest, bytes } in missing {
            let report_bytes = |file_bytes: u64| {
                let done = completed_bytes.load(Ordering::Relaxed) + file_bytes;
                progress((u128::from(done.min(total)) * 100 / u128::from(total)) as u8);
            };
            self.copy_file(source, Blob { digest, bytes }, &report_bytes).await?;
            completed_bytes.fetch_add(bytes, Ordering::Relaxed);
        }

        // The other node has offered the image for this origin, which it does only if the origin is
        // known to have the image. Record that fact here too.
        let store = self.store.clone();
        let origin = source.origin.clone();
        helpers::unblock(move || store.record_origin_has_image(&digest, &origin))
            .await
            .map_err(ImageStoreError::Disk)
    }

    /// Copies `blob` from another node into the store unless it is there already, and verifies its
    /// digest. Resumes after an interruption as long as each attempt makes progress. `report_bytes`
    /// receives the number of bytes that this node has so far.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    async fn copy_file(
        &self,
        source: &ImageSource,
        blob: Blob,
        report_bytes: &impl Fn(u64),
    ) -> Result<(), ImageStoreError> {
        let store = self.store.clone();
        let Some(mut part) =
            helpers::unblock(move || store.begin(blob)).await.map_err(ImageStoreError::Disk)?
        else {
            return Ok(());
        };

        // The bytes from an earlier try may be damaged, for example by a power cut. In that case,
        // the second iteration downloads the whole file again.
        for _ in 0..2 {
            while part.left() > 0 {
                let offset_before = part.at();
                let (updated, stream_error) =
                    copy_some(source, blob.digest, part, report_bytes).await?;
                part = updated;
                if part.at() == offset_before {
                    return Err(stream_error
                        .unwrap_or_else(|| "it sends only a part of a file".into())
                        .into());
                }
            }

            let (updated, digest_matches) = helpers::unblock(move || {
                let digest_matches = part.finish();
                (part, digest_matches)
            })
            .await;
            if digest_matches.map_err(ImageStoreError::Disk)? {
                return Ok(());
            }
            part = updated;
        }
        Err(format!("it was asked for {}, but sent data with another digest", blob.digest).into())
    }
}

/// Returns advice on how to upload a lost image again. A plain `disco apply` skips an unchanged
/// image that the cluster lists, even if no node has it.
pub(super) fn how_to_send_again(name: &str) -> String {
    if owner(name).is_none() {
        format!("run `disco image push {name}` to send it again")
    } else if local_files::is_image_name(name) {
        "to send the mounted files again, edit one of them and run `disco apply`".into()
    } else {
        "run `rm -f .disco/images; disco apply` to send it again".into()
    }
}

/// Requests the rest of `file` from another node, and appends it to `part` until the stream ends.
/// Returns `part`, and the reason if the stream broke off. `report_bytes` receives the new length.
async fn copy_some(
    source: &ImageSource,
    file: Digest,
    part: PartialBlob,
    report_bytes: &impl Fn(u64),
) -> Result<(PartialBlob, Option<String>), ImageStoreError> {
    let mut offset = part.at();
    let mut pieces =
        source.file(file, offset).await.map_err(|status| status.message().to_owned())?;

    let (sender, received) = async_channel::bounded::<Vec<u8>>(AHEAD);
    let writing = helpers::unblock(move || {
        let mut part = part;
        while let Ok(piece) = received.recv_blocking() {
            part.write(&piece)?;
        }
        io::Result::Ok(part)
    });

    let stream_error = loop {
        match with_timeout(source.silence_max(), pieces.next()).await {
            None => break Some("it has stopped sending".into()),
            Some(None) => break None,
            Some(Some(Err(status))) => break Some(status.message().to_owned()),
            Some(Some(Ok(piece))) => {
                offset += piece.len() as u64;
                report_bytes(offset);
                // The channel is closed only if `PartialBlob::write` has failed. `writing` returns
                // that error.
                if sender.send(piece).await.is_err() {
                    break None;
                }
            }
        }
    };

    drop(sender);
    Ok((writing.await.map_err(ImageStoreError::Disk)?, stream_error))
}
