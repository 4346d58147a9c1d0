//! Serves images to devices. A device may be stolen, so it gets only the files of the images that
//! its own tasks need. Its link may be thin, so the files travel compressed.

use super::digest;
use crate::drivers::{
    api::{Api, authorizer::denied, tasks::logs::Replies},
    images::{Blob, needs_manager, origin_of},
    peers::COMPRESSED_PIECE_BYTES,
};
use async_channel::Sender;
use disco_model::{
    base::{
        digest::Digest,
        ids::NodeId,
        limits::{
            ARTIFACT_FETCH_MS_MAX, DEVICE_IMAGE_FILES_SENT_MAX, IMAGE_FILES_SENT_PER_DEVICE_MAX,
        },
    },
    query::{Answer, DeviceImage, Principal, Request},
};
use disco_os::helpers;
use proto::{
    v1,
    wire::refusal::{into_status, refuse},
    with_timeout,
};
use std::{
    io::{self, Read},
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};
use tonic::Status;

/// How long a request waits for this node's own download. The device then asks again.
const FETCH_WAIT: Duration = Duration::from_secs(10);
/// A device that takes no data for this long loses its turn. It may have been switched off.
const STALL_MAX: Duration = Duration::from_secs(60);
/// This level compresses about as well as gzip does, in a third of the time.
const ZSTD_LEVEL: i32 = 5;

/// The devices to which this node is sending files, once for each file.
#[derive(Default)]
pub(in crate::drivers::api) struct Downloads(Mutex<Vec<Weak<NodeId>>>);

impl Downloads {
    /// Gives `device` a turn until the result is dropped, unless it or all devices have too many.
    fn try_begin(&self, device: NodeId) -> Option<Arc<NodeId>> {
        let mut turns = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|turn| turn.strong_count() > 0);
        let own = turns.iter().filter_map(Weak::upgrade).filter(|turn| **turn == device).count();
        if turns.len() >= DEVICE_IMAGE_FILES_SENT_MAX || own >= IMAGE_FILES_SENT_PER_DEVICE_MAX {
            return None;
        }
        let turn = Arc::new(device);
        turns.push(Arc::downgrade(&turn));
        Some(turn)
    }
}

/// Returns the digests and sizes of the JSON documents of an image that `device` needs. Fetches the
/// image first if it is private. The list is empty if the device must ask the registry itself.
///
/// # Errors
/// `denied`: no task of the device needs the image. `busy`: this node is still fetching it.
/// `unresolved`: this node cannot fetch it.
pub(in crate::drivers::api) async fn documents(
    api: &Api,
    device: NodeId,
    query: v1::ImageQuery,
) -> Result<v1::ImageDocumentsReply, Status> {
    let (wanted, image) = needed_image(api, device, &query).await?;
    let is_private = needs_manager(&wanted);
    let mut documents = api.images.documents_for_device(&wanted, image).await;
    if documents.is_none() && is_private {
        let busy = || refuse("busy", "the server is still fetching the image");
        let fetch = api.images.fetch_for_device(api.peers.spawner(), &wanted, image);
        let fetched = with_timeout(FETCH_WAIT, fetch).await.ok_or_else(busy)?;
        fetched.map_err(|reason| refuse("unresolved", reason))?;
        documents = Some(api.images.documents_for_device(&wanted, image).await.ok_or_else(busy)?);
    }
    let describe = |Blob { digest, bytes }| v1::FileInfo { digest: digest.bytes().to_vec(), bytes };
    let documents = documents.into_iter().flatten().map(describe).collect();
    Ok(v1::ImageDocumentsReply { documents, pushed: is_private })
}

/// Streams one file of an image that `device` needs, in compressed pieces. The stream may end
/// early, so that other devices get a turn. The device then asks for the rest.
///
/// # Errors
/// `denied`: no task of the device needs the image. `not_found`: this node does not have the image,
/// or the file is no part of it. `busy`: this node is sending as many files as it can.
pub(in crate::drivers::api) async fn file(
    api: &Api,
    device: NodeId,
    request: v1::ImageFileRequest,
) -> Result<Replies<v1::FilePiece>, Status> {
    let turn = api.device_downloads.try_begin(device).ok_or_else(|| {
        refuse("busy", "this node is already sending as many image files as it can")
    })?;
    let (wanted, image) = needed_image(api, device, &request.image.unwrap_or_default()).await?;
    let file = digest(&request.digest)?;
    let missing = || refuse("not_found", "this node does not have that file");
    if !api.images.has_file_for_device(&wanted, image, file).await {
        return Err(missing());
    }
    let content = api.images.open_file(file, request.offset).await.ok_or_else(missing)?;

    let (sender, pieces) = async_channel::bounded(1);
    let send = async move {
        let _turn = turn;
        let time_limit = Duration::from_millis(ARTIFACT_FETCH_MS_MAX);
        with_timeout(time_limit, send_pieces(content, sender)).await;
    };
    api.peers.spawner().0.spawn(send).detach();
    Ok(Box::pin(pieces))
}

/// Returns the image that `query` names, and its digest, if a task of `device` needs that image.
async fn needed_image(
    api: &Api,
    device: NodeId,
    query: &v1::ImageQuery,
) -> Result<(DeviceImage, Digest), Status> {
    let digest = digest(&query.digest)?;
    let images =
        match api.replica.ask(Principal::Admin, Request::DeviceImages { device, digest }).await {
            Answer::DeviceImages(images) => images,
            other => return Err(into_status(other)),
        };
    let wanted = images.into_iter().find(|it| origin_of(&it.image.name) == query.origin);
    Ok((wanted.ok_or_else(|| denied("no task of this device needs that image"))?, digest))
}

/// Sends `content` until it ends, or until the receiver is gone or stalls. Occupies a helper thread
/// only while it reads and compresses, because a thin link can take minutes.
async fn send_pieces(
    mut content: Box<dyn Read + Send>,
    pieces: Sender<Result<v1::FilePiece, Status>>,
) {
    loop {
        let (rest, next) = helpers::unblock(move || {
            let next = next_piece(&mut content);
            (content, next)
        })
        .await;
        content = rest;
        let unreadable = |error| refuse("unavailable", format!("the file cannot be read: {error}"));
        let Some(piece) = next.map_err(unreadable).transpose() else { return };
        let is_broken = piece.is_err();
        if !matches!(with_timeout(STALL_MAX, pieces.send(piece)).await, Some(Ok(()))) || is_broken {
            return;
        }
    }
}

/// Reads the next piece of a file, and compresses it unless that makes it larger. Returns `None` at
/// the file's end.
fn next_piece(content: impl Read) -> io::Result<Option<v1::FilePiece>> {
    let mut plain = Vec::with_capacity(COMPRESSED_PIECE_BYTES);
    if content.take(COMPRESSED_PIECE_BYTES as u64).read_to_end(&mut plain)? == 0 {
        return Ok(None);
    }
    let packed = zstd::bulk::compress(&plain, ZSTD_LEVEL)?;
    let is_compressed = packed.len() < plain.len();
    Ok(Some(v1::FilePiece { data: if is_compressed { packed } else { plain }, is_compressed }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_device_cannot_take_all_turns() {
        let downloads = Downloads::default();
        let take_all = |id| Vec::from_iter(std::iter::from_fn(|| downloads.try_begin(NodeId(id))));
        let first = take_all(0);
        assert_eq!(first.len(), IMAGE_FILES_SENT_PER_DEVICE_MAX);
        let others = Vec::from_iter((1..100).flat_map(take_all));
        assert_eq!(first.len() + others.len(), DEVICE_IMAGE_FILES_SENT_MAX);
        drop(first);
        assert!(downloads.try_begin(NodeId(100)).is_some());
    }
}
