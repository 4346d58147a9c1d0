//! Sends image layers to the runner (the process that runs containers), which unpacks them. This
//! can begin while the rest of the image is still downloading.
//!
//! A layer has two digests: that of its blob, the compressed file in the store, and that of its
//! uncompressed content (OCI's diff ID). The runner identifies layers by the diff ID. An image
//! could claim the diff ID of another project's private layer, so the store records which blobs
//! have been verified to unpack to which diff ID.

use super::{
    Images, archive::unpacked_digest, ask, blobs::BlobStore, manifest::Blob, proofs::Proof,
    record::ImageRecord,
};
use async_channel::Receiver;
use disco_model::{
    base::digest::Digest,
    services::runner::{LayerAnswer, Request},
};
use disco_os::{frame::blocking, helpers, socket_path::SocketPath};
use proto::with_timeout;
use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read},
    os::unix::net::UnixStream,
    path::Path,
    sync::Arc,
    time::Duration,
};

/// A layer is sent to the runner in steps of this size, with a check for cancellation after each.
const STEP_BYTES: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A layer's unpacked size is estimated as this multiple of its compressed size. Few layers grow
/// more.
pub(super) const UNPACKED_SIZE_FACTOR: u64 = 4;

/// Unpacks the layers of `image` while the image is still downloading. The channel `download`
/// carries no messages, and closes when the download ends.
///
/// Layers are unpacked one at a time, lowest first, because a folder may inherit its owner from a
/// lower layer. Errors are ignored: `Images::unpack` later unpacks the rest, and reports them.
#[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
pub(super) async fn unpack_while_downloading(
    download: Receiver<()>,
    store: &BlobStore,
    image: Digest,
    runner: &Path,
) {
    let mut unpacked = 0;

    // This is dropped if the future is cancelled, which tells the helper thread to stop.
    let alive = Arc::new(());
    while !download.is_closed() {
        let store = store.clone();
        let runner = runner.to_owned();
        let alive = Arc::downgrade(&alive);
        let step = move || match store.record(&image) {
            Some(record) => {
                try_unpack(&store, &record, unpacked, &runner, || alive.strong_count() > 0)
            }
            None => Ok(false),
        };
        match helpers::unblock(step).await {
            Ok(true) => unpacked += 1,
            // The next layer is not ready yet, so wait a moment.
            Ok(false) => _ = with_timeout(POLL_INTERVAL, download.recv()).await,
            Err(_) => return,
        }
    }
}

/// Sends the image's layer number `index` to the runner for unpacking, if it has been downloaded.
/// Returns whether the runner has the layer now and the blob is known to match it. The transfer is
/// aborted once `should_continue` returns false.
#[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
fn try_unpack(
    store: &BlobStore,
    record: &ImageRecord,
    index: usize,
    runner: &Path,
    should_continue: impl Fn() -> bool,
) -> io::Result<bool> {
    // A blob is in the store only once its digest is checked.
    let Some(blob) = record.layers.get(index).filter(|blob| store.has(blob)) else {
        return Ok(false);
    };
    let diff_id = record.config.layers[index];
    let _lock = store.lock_layer(&diff_id)?;
    if has_layer(runner, diff_id)? {
        return Ok(store.is_known_to_unpack(&blob.digest, diff_id));
    }

    // Leave enough disk space for the rest of the download, which checks the space only once, at
    // its start.
    let bytes_to_download: u64 =
        record.files().filter(|it| !store.has(it)).map(|it| it.bytes).sum();

    let free_bytes = store.room().map_err(io::Error::other)?;
    let estimated_unpacked_bytes = UNPACKED_SIZE_FACTOR * blob.bytes;
    if free_bytes < bytes_to_download + estimated_unpacked_bytes {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let lower_layers = &record.config.layers[..index];
    match hand_over(store, runner, blob, diff_id, lower_layers, should_continue)? {
        Some(LayerAnswer::Unpacked) => Ok(true),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Ensures that the runner has the layer whose uncompressed content has the hash `digest` (its diff
/// ID), and that the compressed `blob` really unpacks to it. `below` lists the layers underneath.
///
/// Returns `None` if the runner closed the connection without an answer.
#[allow(clippy::disallowed_methods, reason = "runs in a child process")]
pub(super) fn provide(
    store: &BlobStore,
    runner: &Path,
    blob: &Blob,
    digest: Digest,
    below: &[Digest],
) -> io::Result<Option<LayerAnswer>> {
    let lock = store.lock_layer(&digest)?;
    if !has_layer(runner, digest)? {
        // Send the blob to the runner, which unpacks and verifies it.
        return hand_over(store, runner, blob, digest, below, || true);
    }
    drop(lock);
    // The runner has the layer from another image, and would not read this blob. Verify it here.
    if store.is_known_to_unpack(&blob.digest, digest) {
        return Ok(Some(LayerAnswer::Unpacked));
    }
    Ok(Some(match unpacked_digest(store, blob) {
        Ok(actual) if actual == digest => LayerAnswer::Unpacked,
        Ok(actual) => {
            LayerAnswer::Refused(format!("its content has the digest {actual}, and not {digest}"))
        }
        Err(error) => LayerAnswer::Refused(error.to_string()),
    }))
}

impl Images {
    /// Has the runner at the socket `runner` delete the unpacked layers of `images`, except those
    /// that the `used` images have too. The images stay in the store, and can be unpacked again.
    ///
    /// # Errors
    /// The runner does not answer, or is too old for the request.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub(crate) async fn delete_unpacked(
        &self,
        images: Vec<Digest>,
        mut used: Vec<Digest>,
        runner: &Path,
    ) -> io::Result<()> {
        used.extend(self.in_transfer());
        let store = self.store.clone();
        let unused = move || &unpacked_layers(&store, &images) - &unpacked_layers(&store, &used);
        let unused = helpers::unblock(unused).await;
        ask(runner, Request::DeleteLayers(unused.into_iter().collect())).await.map(drop)
    }
}

/// Returns the digests under which the runner has the layers of `images`.
#[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
pub(super) fn unpacked_layers(store: &BlobStore, images: &[Digest]) -> BTreeSet<Digest> {
    images.iter().filter_map(|image| store.record(image)).flat_map(|it| it.config.layers).collect()
}

fn has_layer(runner: &Path, digest: Digest) -> io::Result<bool> {
    let mut stream =
        send(runner, &Request::Layers { wanted: vec![digest], keep: None, syncs: None })?;
    let missing = blocking::receive::<Vec<Digest>>(&mut stream)?;
    Ok(missing.ok_or(io::ErrorKind::UnexpectedEof)?.is_empty())
}

/// Sends `blob` to the runner, to be unpacked as the layer `diff_id` on top of `lower_layers`.
/// Returns the runner's answer, or `None` if it closed the connection without one.
///
/// The caller must hold the layer's lock, and must have checked that the runner lacks the layer. If
/// the runner had it, it would report success without reading the blob, and the blob would wrongly
/// be recorded as verified.
#[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
fn hand_over(
    store: &BlobStore,
    runner: &Path,
    blob: &Blob,
    diff_id: Digest,
    lower_layers: &[Digest],
    should_continue: impl Fn() -> bool,
) -> io::Result<Option<LayerAnswer>> {
    let mut layer = File::open(store.path(&blob.digest))?;
    let request =
        Request::Layer { digest: diff_id, bytes: blob.bytes, below: lower_layers.to_vec() };
    let mut stream = send(runner, &request)?;
    let sent = loop {
        match io::copy(&mut layer.by_ref().take(STEP_BYTES), &mut stream) {
            Ok(STEP_BYTES) if should_continue() => {}
            Ok(STEP_BYTES) => return Err(io::ErrorKind::ConnectionAborted.into()),
            last => break last,
        }
    };
    // If the runner refuses the layer, it sends the reason and closes the connection, which
    // makes `copy` fail. So prefer the runner's answer to the error from `copy`.
    match (blocking::receive(&mut stream), sent) {
        (Ok(None) | Err(_), Err(error)) => Err(error),
        (Ok(Some(LayerAnswer::Unpacked)), _) => {
            // The runner has verified that the blob unpacks to `diff_id`, so record that.
            store.add_proof(&blob.digest, Proof::UnpacksTo(diff_id))?;
            Ok(Some(LayerAnswer::Unpacked))
        }
        (answer, _) => answer,
    }
}

fn send(runner: &Path, request: &Request) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(SocketPath::of(runner)?.as_path())?;
    blocking::send(&mut stream, request)?;
    Ok(stream)
}
