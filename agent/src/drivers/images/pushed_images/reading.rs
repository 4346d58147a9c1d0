//! Reads a stored upload of a project's folder, so that the next upload can keep the files that its
//! checkout lacks. The layer is read in small pieces, so its size does not affect the memory use.

#![allow(clippy::disallowed_methods, reason = "uses files only on helper threads")]

use crate::drivers::images::{ImageStoreError, Images, cannot, record::Document};
use disco_model::{
    base::codec,
    projects::uploads::{ListedEntry, ListedKind, ListingHead},
    services::container::Image,
};
use disco_os::{
    archive::tar::{Kind, Tar},
    digest::HashingReader,
    helpers,
};
use futures_lite::{Stream, stream};
use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    mem,
};

const PIECE_BYTES: usize = 64 * 1024;

/// The layer and the configuration of an upload.
pub(crate) struct StoredUpload {
    layer: File,
    head: ListingHead,
}

impl Images {
    /// Opens the upload `image`, and first copies it from another node if this one lacks it.
    ///
    /// # Errors
    /// No reachable node has the image, or it is no upload.
    pub(crate) async fn open_upload(&self, image: &Image) -> Result<StoredUpload, ImageStoreError> {
        self.fetch(image, None, |_| {}).await?;
        let (store, digest) = (self.store.clone(), image.digest.ok_or("it has no digest")?);
        helpers::unblock(move || {
            let record = store.complete(&digest).ok_or("some of its files are missing")?;
            let ([layer], [_manifest, config]) = (&record.layers[..], &record.documents[..]) else {
                return Err("it is no upload of a file or folder".into());
            };
            let head = ListingHead {
                config: store.document(Document::Config(config.digest))?,
                layer: layer.digest,
                layer_bytes: layer.bytes,
                reader: None,
            };
            let layer = File::open(store.path(&layer.digest)).map_err(cannot("read a layer"))?;
            Ok(StoredUpload { layer, head })
        })
        .await
    }
}

impl StoredUpload {
    /// Streams a [`ListingHead`] and then each [`ListedEntry`], as CBOR after its length in four
    /// bytes, little-endian. `reader` is the name of the caller's certificate.
    pub(crate) fn listing(
        self,
        reader: Option<String>,
    ) -> io::Result<impl Stream<Item = io::Result<Vec<u8>>> + use<>> {
        // Both handles share their position in the file.
        let mut position = self.layer.try_clone()?;
        let mut tar = Some(Tar::new(self.layer));
        let mut pending = framed(codec::encode(&ListingHead { reader, ..self.head }));
        Ok(pieces(move || {
            while pending.len() < PIECE_BYTES
                && let Some(open) = &mut tar
            {
                match next_entry(open, &mut position)? {
                    Some(entry) => pending.extend(framed(codec::encode(&entry))),
                    None => tar = None,
                }
            }
            let rest = pending.split_off(pending.len().min(PIECE_BYTES));
            Ok(mem::replace(&mut pending, rest))
        }))
    }

    /// Streams these `ranges` of the layer, each an offset and a length, one after the other.
    pub(crate) fn contents(
        mut self,
        mut ranges: Vec<(u64, u64)>,
    ) -> impl Stream<Item = io::Result<Vec<u8>>> {
        ranges.reverse();
        pieces(move || {
            let mut piece = Vec::new();
            while piece.len() < PIECE_BYTES
                && let Some((offset, left)) = ranges.pop()
            {
                let (start, bytes) = (piece.len(), left.min((PIECE_BYTES - piece.len()) as u64));
                piece.resize(start + bytes as usize, 0);
                self.layer.seek(SeekFrom::Start(offset))?;
                self.layer.read_exact(&mut piece[start..])?;
                if bytes < left {
                    ranges.push((offset + bytes, left - bytes));
                }
            }
            Ok(piece)
        })
    }
}

/// Reads the next entry of the layer, and hashes its content. `position` is a handle of the same
/// open file.
fn next_entry(tar: &mut Tar<File>, position: &mut File) -> io::Result<Option<ListedEntry>> {
    let Some(entry) = tar.next_entry()? else { return Ok(None) };
    let offset = position.stream_position()?;
    let kind = match entry.kind {
        Kind::Folder => ListedKind::Folder,
        Kind::Symlink => ListedKind::Link { target: entry.link },
        Kind::File => {
            let mut content = HashingReader::new(tar);
            io::copy(&mut content, &mut io::sink())?;
            ListedKind::File { bytes: entry.size, digest: Some(content.finish()) }
        }
        Kind::HardLink | Kind::Fifo | Kind::Device => {
            return Err(io::Error::other("it has an entry that `disco` never uploads"));
        }
    };
    Ok(Some(ListedEntry {
        name: entry.path,
        kind,
        mode: entry.mode,
        owner: (entry.uid, entry.gid),
        modified: entry.modified.try_into().unwrap_or(0),
        offset,
    }))
}

fn framed(bytes: Vec<u8>) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat()
}

/// Streams the results of `next` until one is empty. Each call runs on a helper thread, and no
/// thread waits for a slow client.
fn pieces(
    next: impl FnMut() -> io::Result<Vec<u8>> + Send + 'static,
) -> impl Stream<Item = io::Result<Vec<u8>>> {
    stream::try_unfold(next, |mut next| {
        helpers::unblock(move || {
            let piece = next()?;
            Ok((!piece.is_empty()).then_some((piece, next)))
        })
    })
}
