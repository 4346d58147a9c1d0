//! Serves container images to other nodes.
//!
//! A worker knows only the managers, so it always asks a manager for an image. If the manager lacks
//! the image, the manager fetches it from another node and forwards it to the worker.

pub(super) mod devices;
pub(super) mod uploads;

use super::{Api, artifact::ArtifactStream, tasks::logs::Replies};
use crate::drivers::{
    artifacts,
    images::{ANY_ORIGIN, Blob, Neighbours},
};
use async_channel::Receiver;
use bytes::Bytes;
use disco_model::base::{digest::Digest, limits::ARTIFACT_FETCH_MS_MAX};
use futures_lite::{StreamExt, stream};
use proto::{
    v1,
    wire::{from_proto, refusal::refuse},
    with_timeout,
};
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};
use tonic::Status;

/// How often a node reports its progress while it copies an image.
const TELL_EVERY: Duration = Duration::from_millis(500);

/// Returns the digests and sizes of an image's JSON documents, such as its manifest, for a node
/// that wants to fetch the image. The list is empty if the image is not found.
///
/// The reply also says whether a user has pushed (uploaded) the image to the cluster. If so, the
/// caller keeps asking nodes for it and does not turn to a registry.
///
/// # Errors
/// The digest is malformed.
pub(super) async fn documents(
    api: &Api,
    query: v1::ImageQuery,
) -> Result<v1::ImageDocumentsReply, Status> {
    let image = digest(&query.digest)?;
    // `sources` lists the other nodes that may have the image, and says whether it was pushed.
    let neighbours = neighbours(api);
    let sources = neighbours.sources(image).await;
    // Knowing a digest must not give access to a private image. So this node withholds an image
    // unless it belongs to `query.origin`, the repository that the caller names. A withheld image
    // is never reported as pushed, because the caller would then keep asking for it in vain.
    let mut pushed = sources.is_pushed && !api.images.withholds(image, &query.origin).await;
    let documents: Vec<(Digest, u64)> = match api.images.documents(image, &query.origin).await {
        Some(documents) => {
            documents.into_iter().map(|Blob { digest, bytes }| (digest, bytes)).collect()
        }
        // This node lacks the image. As a manager, it asks other nodes on the caller's behalf.
        None if may_ask_others(api, &query) => {
            // Those nodes must answer only for themselves, and not ask further nodes in turn.
            let forbids_forwarding = true;
            let (_, remote) =
                neighbours.ask(image, &query.origin, &sources.nodes, forbids_forwarding).await;
            pushed |= remote.is_pushed;
            remote.documents
        }
        None => Vec::new(),
    };
    let documents = documents
        .into_iter()
        .map(|(digest, bytes)| v1::FileInfo { digest: digest.bytes().to_vec(), bytes })
        .collect();
    Ok(v1::ImageDocumentsReply { documents, pushed })
}

/// Streams one file of an image, such as a layer, to another node. The file comes from this node,
/// or is forwarded from another node.
///
/// # Errors
/// `busy`: this node is already sending the maximum number of files. `not_found`: no node has the
/// file.
pub(super) async fn file(
    api: &Api,
    request: v1::ImageFileRequest,
) -> Result<Replies<v1::FilePiece>, Status> {
    let query = request.image.unwrap_or_default();
    let image = digest(&query.digest)?;
    let file = digest(&request.digest)?;
    let permit = api.image_files.clone().try_acquire_arc();
    let permit = permit.ok_or_else(|| {
        refuse("busy", "this node is already sending as many image files as it can")
    })?;
    let chunks = match api.images.open_file(file, request.offset).await {
        Some(opened) => artifacts::chunks(opened),
        None if may_ask_others(api, &query) => relay(api, image, file, request.offset).await?,
        None => return Err(refuse("not_found", "this node does not have that file")),
    };
    // Limit the stream's duration, so that a caller that stops reading does not block other
    // callers. If the time runs out, the caller asks again for the rest of the file.
    let sending = ArtifactStream::begin(
        api.peers.spawner(),
        chunks,
        permit,
        Duration::from_millis(ARTIFACT_FETCH_MS_MAX),
    );
    Ok(Box::pin(sending.map(|chunk| match chunk {
        Ok(chunk) => Ok(v1::FilePiece { data: chunk.to_vec(), is_compressed: false }),
        Err(error) => Err(refuse("unavailable", format!("the file cannot be read: {error}"))),
    })))
}

/// Finds another node that has `image`, and streams the image's `file` from there, starting at
/// `offset`. A manager does this for workers, which know only the managers.
async fn relay(
    api: &Api,
    image: Digest,
    file: Digest,
    offset: u64,
) -> Result<Receiver<io::Result<Bytes>>, Status> {
    // `neighbours` is the client for other nodes' image stores.
    let neighbours = neighbours(api);
    let sources = neighbours.sources(image).await;
    // Ask the candidate nodes whether they have the image, from any registry (`ANY_ORIGIN`). Each
    // must answer only for itself. `source` is a node that has it.
    let forbids_forwarding = true;
    let (source, _documents) =
        neighbours.ask(image, ANY_ORIGIN, &sources.nodes, forbids_forwarding).await;
    let source = source.ok_or_else(|| refuse("not_found", "no node has that file"))?;
    let mut pieces = source.file(file, offset).await?;
    let (sender, chunks) = async_channel::bounded(1);
    let forward = async move {
        while let Some(piece) = pieces.next().await {
            let piece = piece
                .map(Bytes::from)
                .map_err(|status| io::Error::other(status.message().to_owned()));
            let is_broken = piece.is_err();
            if sender.send(piece).await.is_err() || is_broken {
                return;
            }
        }
    };
    api.peers.spawner().0.spawn(forward).detach();
    Ok(chunks)
}

/// Whether this node may ask other nodes on the caller's behalf. Only a manager does so. For a
/// worker it would be pointless: a worker knows only the managers, and they already ask the other
/// nodes themselves.
fn may_ask_others(api: &Api, asked: &v1::ImageQuery) -> bool {
    !asked.only_here && api.authorizer.is_manager(api.node)
}

/// Copies a newly pushed image to this node from the manager that `request` names. The returned
/// stream reports the percentage at regular intervals, and ends when the copy is complete. Dropping
/// it cancels the copy.
///
/// # Errors
/// The request is malformed. The stream ends with an error if the image cannot be copied.
pub(super) fn copy(
    api: &Arc<Api>,
    request: v1::CopyImageRequest,
) -> Result<Replies<v1::CopyProgress>, Status> {
    let image = digest(&request.digest)?;
    let source_node = from_proto::node_id(&request.node)?;
    let percent = Arc::new(AtomicU32::new(0));
    let images = api.images.clone();
    let shared_percent = percent.clone();
    let copying = api.peers.spawner().0.spawn(async move {
        images
            .copy(image, (source_node, &request.address), |percent| {
                shared_percent.store(percent.into(), Ordering::Relaxed)
            })
            .await
    });
    Ok(Box::pin(stream::unfold(Some(copying), move |copying| {
        let percent = percent.clone();
        async move {
            let mut copying = copying?;
            match with_timeout(TELL_EVERY, &mut copying).await {
                None => Some((
                    Ok(v1::CopyProgress { percent: percent.load(Ordering::Relaxed) }),
                    Some(copying),
                )),
                Some(Ok(())) => None,
                Some(Err(error)) => Some((Err(refuse("unavailable", String::from(error))), None)),
            }
        }
    })))
}

fn neighbours(api: &Api) -> Neighbours {
    Neighbours { replica: api.replica.clone(), peers: api.peers.clone(), is_device: false }
}

fn digest(bytes: &[u8]) -> Result<Digest, Status> {
    Digest::read(bytes)
        .ok_or_else(|| refuse("invalid", format!("a digest has 32 bytes, not {}", bytes.len())))
}
