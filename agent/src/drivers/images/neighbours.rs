//! Gets images from other nodes of the cluster. A node tries this before it asks a registry.
//!
//! The documents (index, manifest, configuration) that another node sends for an image cannot be
//! trusted. So this node verifies their digests. Its child process `discod __fetch` then parses the
//! documents to find out which layers the image has.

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
const ASKED_WITHIN: Duration = Duration::from_millis(700);
/// Like `ASKED_WITHIN`, for nodes that may have to ask other nodes first.
const LOOKED_WITHIN: Duration = Duration::from_millis(1_500);
/// A download fails if the other node sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(20);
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
}

impl Neighbours {
    /// Returns the nodes that may have an image, as far as this node knows.
    pub(crate) async fn sources(&self, image: Digest) -> ImageSources {
        // If the replica does not answer, this node is busy or is shutting down. In that case,
        // return an empty list.
        self.replica.image_sources(image).await.unwrap_or_default()
    }

    /// Asks all of `nodes` concurrently. Returns the first node that can provide the image,
    /// together with the image's documents.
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
        let _asking: Vec<smol::Task<()>> = nodes.iter().map(ask).collect();
        drop(sender);

        let mut none = ImageDocuments::default();
        let first = async {
            while let Ok((source, documents)) = answers.recv().await {
                none.is_pushed |= documents.is_pushed;
                if !documents.documents.is_empty() {
                    return Some((source, documents));
                }
            }
            None
        };

        match with_timeout(if only_here { ASKED_WITHIN } else { LOOKED_WITHIN }, first)
            .await
            .flatten()
        {
            Some((source, documents)) => (Some(source), documents),
            None => (None, none),
        }
    }
}

impl Images {
    /// Copies an image from another node. Returns `false` if no other node provides the image. The
    /// caller must then ask a registry.
    ///
    /// # Errors
    /// No node can provide the image now, and no registry has it because it was pushed by a user.
    pub(super) async fn copy_from_any(
        &self,
        image: &Image,
        digest: Digest,
        origin: &str,
        progress: &impl Fn(u8),
    ) -> Result<bool, ImageStoreError> {
        let Some(neighbours) = &self.neighbours else { return Ok(false) };
        let since = Instant::now();
        let mut failed = BTreeSet::new();
        let mut last = None;

        loop {
            let mut sources = neighbours.sources(digest).await;
            sources.nodes.retain(|(node, _)| !failed.contains(node));
            let (source, documents) =
                neighbours.ask(digest, origin, &sources.nodes, sources.is_complete).await;
            if let Some(source) = source {
                match self
                    .copy_files(&source, &documents.documents, digest, progress)
                    .await
                    .map_err(String::from)
                {
                    Ok(()) => return Ok(true),
                    Err(why) => {
                        log::info!(
                            "cannot copy the image {image} from node {}: {why}",
                            source.node
                        );
                        failed.insert(source.node);
                        last = Some(why);
                        continue;
                    }
                }
            }

            // No registry has a pushed image, so keep asking the nodes for a while.
            let is_pushed = sources.is_pushed && !self.withholds(digest, origin).await;
            if !is_pushed && !documents.is_pushed {
                return Ok(false);
            }
            if since.elapsed() > PATIENCE {
                let name = &image.name;
                let why = last.unwrap_or_else(|| "no reachable manager has it".into());
                return Err(format!(
                    "cannot get the pushed image `{name}` from another node: {why}; {}",
                    how_to_send_again(name)
                )
                .into());
            }

            failed.clear();
            Timer::after(PAUSE).await;
            // A push or a restore may have brought it to this very node.
            if self.usable(digest, origin).await.is_some() {
                return Ok(true);
            }
        }
    }

    /// Copies an image from the node `from`, unless the local store already has it.
    pub async fn copy(
        &self,
        digest: Digest,
        from: (NodeId, &str),
        progress: impl Fn(u8),
    ) -> Result<(), ImageStoreError> {
        let neighbours = self.neighbours.as_ref().ok_or("this node cannot contact other nodes")?;
        let source = neighbours.peers.image_source(from.0, from.1, digest, ANY_ORIGIN, true);
        let copy = async |_: &_| match self.config(digest).await {
            Some(_) => Ok(()),
            None => {
                let reply =
                    source.documents().await.map_err(|status| status.message().to_owned())?;
                self.copy_files(&source, &reply.documents, digest, &progress).await
            }
        };
        self.share(digest, ANY_ORIGIN, &progress, copy).await
    }

    /// Gets the record of an image from the node `from`, without its layers.
    pub(super) async fn copy_record(
        &self,
        digest: Digest,
        from: (NodeId, String),
    ) -> Result<(), ImageStoreError> {
        let neighbours = self.neighbours.as_ref().ok_or("this node cannot contact other nodes")?;
        let mut answer = neighbours.ask(digest, ANY_ORIGIN, &[from], true).await;
        if answer.0.is_none() {
            let sources = neighbours.sources(digest).await;
            answer = neighbours.ask(digest, ANY_ORIGIN, &sources.nodes, sources.is_complete).await;
        }
        let (Some(source), reply) = answer else { return Err("no node has the image".into()) };
        self.copy_documents(&source, &reply.documents, digest).await
    }

    async fn copy_documents(
        &self,
        source: &ImageSource,
        documents: &[(Digest, u64)],
        digest: Digest,
    ) -> Result<(), ImageStoreError> {
        let is_small = |(_, bytes): &(Digest, u64)| *bytes <= IMAGE_MANIFEST_BYTES_MAX as u64;
        if documents.is_empty()
            || documents.len() > DOCUMENTS_MAX
            || !documents.iter().all(is_small)
        {
            return Err("it does not have the image".into());
        }
        for (digest, bytes) in documents {
            self.copy_file(source, Blob { digest: *digest, bytes: *bytes }, &|_| {}).await?;
        }
        self.child(Duration::ZERO, FetchWork::Read { digest }, |_| {}).await?;
        Ok(())
    }

    async fn copy_files(
        &self,
        source: &ImageSource,
        documents: &[(Digest, u64)],
        digest: Digest,
        progress: &impl Fn(u8),
    ) -> Result<(), ImageStoreError> {
        self.copy_documents(source, documents, digest).await?;

        let store = self.store.clone();
        let missing = helpers::unblock(move || {
            let known = store.record(&digest).ok_or("its record is missing")?;
            // In the order in which they are unpacked.
            let mut seen = BTreeSet::new();
            let missing: Vec<(Digest, u64)> = known
                .files()
                .filter(|layer| !store.has(layer) && seen.insert(layer.digest))
                .map(|layer| (layer.digest, layer.bytes))
                .collect();
            store.check_space(missing.iter().map(|(_, bytes)| bytes).sum())?;
            Ok::<_, ImageStoreError>(missing)
        });
        let missing = missing.await?;

        let total = missing.iter().map(|(_, bytes)| bytes).sum::<u64>().max(1);
        let before = AtomicU64::new(0);
        for (digest, bytes) in missing {
            let tell = |here: u64| {
                let done = before.load(Ordering::Relaxed) + here;
                progress((u128::from(done.min(total)) * 100 / u128::from(total)) as u8);
            };
            self.copy_file(source, Blob { digest, bytes }, &tell).await?;
            before.fetch_add(bytes, Ordering::Relaxed);
        }

        // The other node has offered the image for this origin, so it has the proof.
        let store = self.store.clone();
        let origin = source.origin.clone();
        helpers::unblock(move || store.credit_image(&digest, &origin))
            .await
            .map_err(ImageStoreError::Disk)
    }

    /// Copies one file. Reports progress by calling `tell` with the number of bytes that this node
    /// has so far.
    async fn copy_file(
        &self,
        source: &ImageSource,
        piece: Blob,
        tell: &impl Fn(u64),
    ) -> Result<(), ImageStoreError> {
        let store = self.store.clone();
        let Some(mut part) =
            helpers::unblock(move || store.begin(piece)).await.map_err(ImageStoreError::Disk)?
        else {
            return Ok(());
        };

        // The bytes from an earlier try may be damaged, for example by a power cut. In that case,
        // the second iteration downloads the whole file again.
        for _ in 0..2 {
            while part.left() > 0 {
                let before = part.at();
                let (now, ended) = copy_some(source, piece.digest, part, tell).await?;
                part = now;
                if part.at() == before {
                    return Err(ended
                        .unwrap_or_else(|| "it sends only a part of a file".into())
                        .into());
                }
            }

            let (now, is_whole) = helpers::unblock(move || {
                let is_whole = part.finish();
                (part, is_whole)
            })
            .await;
            if is_whole.map_err(ImageStoreError::Disk)? {
                return Ok(());
            }
            part = now;
        }
        Err(format!("it was asked for {}, but sent data with another digest", piece.digest).into())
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

/// Copies the next bytes of a file until the stream ends. If the stream failed, also returns the
/// reason.
async fn copy_some(
    source: &ImageSource,
    file: Digest,
    part: PartialBlob,
    tell: &impl Fn(u64),
) -> Result<(PartialBlob, Option<String>), ImageStoreError> {
    let mut at = part.at();
    let mut pieces = source.file(file, at).await.map_err(|status| status.message().to_owned())?;

    let (sender, received) = async_channel::bounded::<Vec<u8>>(AHEAD);
    let writing = helpers::unblock(move || {
        let mut part = part;
        while let Ok(piece) = received.recv_blocking() {
            part.write(&piece)?;
        }
        io::Result::Ok(part)
    });

    let ended = loop {
        match with_timeout(SILENCE_MAX, pieces.next()).await {
            None => break Some("it has stopped sending".into()),
            Some(None) => break None,
            Some(Some(Err(status))) => break Some(status.message().to_owned()),
            Some(Some(Ok(piece))) => {
                at += piece.len() as u64;
                tell(at);
                // The channel is closed only if `PartialBlob::write` has failed. `writing` returns
                // that error.
                if sender.send(piece).await.is_err() {
                    break None;
                }
            }
        }
    };

    drop(sender);
    Ok((writing.await.map_err(ImageStoreError::Disk)?, ended))
}
