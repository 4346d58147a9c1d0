//! The node's store of images, in three folders. `HEX` stands for a SHA-256 digest.
//!
//! - `blobs/HEX` is a layer or a JSON document. `HEX.part` is an unfinished download, and
//!   `HEX.upload` an unfinished push. Both can be resumed.
//! - `records/HEX` holds the parsed JSON documents of an image, so that the daemon parses no JSON.
//! - `proofs/HEX.*` are empty marker files with facts about a blob, such as which registry has it.
//!
//! Files are flushed with fsync only for pushed images, which no registry has. Other files that a
//! power cut has damaged fail their digest check, and are fetched again.

#![allow(clippy::disallowed_methods, reason = "runs on helper threads, or in child processes")]

use super::{
    error::{ImageStoreError, cannot},
    manifest::Blob,
    record::{Document, ImageRecord, PARTS_MAX},
};
use disco_model::base::{
    codec,
    digest::Digest,
    limits::{IMAGE_CONFIG_BYTES_MAX, IMAGE_LAYERS_MAX, IMAGE_MANIFEST_BYTES_MAX},
};
use disco_os::{
    digest::{HashingReader, digest_of, finished},
    free_space, plain_file,
    process::replace_unsynced,
};
use ring::digest::{Context, SHA256};
use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, DirEntry, File, OpenOptions},
    io::{self, ErrorKind, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

const PART: &str = "part";
/// `check_space` stops waiting for the disk cleaner when the free space has not grown for this
/// long.
const ROOM_GROWS_WITHIN: Duration = Duration::from_secs(8);
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// The size limit of a record. A record contains the image's configuration and some digests.
const RECORD_BYTES_MAX: u64 =
    (IMAGE_CONFIG_BYTES_MAX + PARTS_MAX * (IMAGE_LAYERS_MAX + 8) * 64) as u64;

/// The folder with all images of this node.
#[derive(Clone)]
pub(super) struct BlobStore {
    blobs: PathBuf,
    records: PathBuf,
    pub(super) proofs: PathBuf,
    /// Asks the node's disk cleaner to delete unused data until the given number of bytes is
    /// available.
    asks_for_room: Option<Arc<dyn Fn(u64) + Send + Sync>>,
}

impl BlobStore {
    /// Opens the store in `folder`, and creates its subfolders if they are missing.
    ///
    /// # Errors
    /// As mkdir(2).
    pub(super) fn open(folder: &Path) -> io::Result<BlobStore> {
        let store = BlobStore {
            blobs: folder.join("blobs"),
            records: folder.join("records"),
            proofs: folder.join("proofs"),
            asks_for_room: None,
        };
        [&store.blobs, &store.records, &store.proofs]
            .into_iter()
            .try_for_each(|folder| DirBuilder::new().recursive(true).mode(0o700).create(folder))?;
        Ok(store)
    }

    pub(super) fn with_low_space_callback(
        self,
        ask: impl Fn(u64) + Send + Sync + 'static,
    ) -> BlobStore {
        BlobStore { asks_for_room: Some(Arc::new(ask)), ..self }
    }

    pub(super) fn path(&self, digest: &Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }

    /// Whether the store has a file with the blob's name and size. Does not verify its content.
    pub(super) fn has(&self, blob: &Blob) -> bool {
        fs::metadata(self.path(&blob.digest)).is_ok_and(|about| about.len() == blob.bytes)
    }

    /// Returns how many bytes of the blob have yet to be stored. An unfinished download counts.
    pub(super) fn missing_bytes(&self, blob: &Blob) -> u64 {
        if self.has(blob) {
            return 0;
        }
        let part = fs::metadata(self.path(&blob.digest).with_extension(PART));
        blob.bytes.saturating_sub(part.map_or(0, |part| part.len()))
    }

    /// Reads a small blob; `None` if it is not here or damaged.
    pub(super) fn read(&self, digest: &Digest, bytes_max: usize) -> Option<Vec<u8>> {
        plain_file::read(&self.path(digest), bytes_max as u64)
            .ok()
            .filter(|bytes| digest_of(bytes) == *digest)
    }

    /// Deletes a blob if its content does not match its digest. Returns whether it was deleted.
    ///
    /// # Errors
    /// It cannot be read or deleted.
    pub(crate) fn delete_damaged(&self, digest: &Digest) -> io::Result<bool> {
        let mut hash = HashingReader::new(File::open(self.path(digest))?);
        io::copy(&mut hash, &mut io::sink())?;
        let is_damaged = hash.finish() != *digest;
        if is_damaged {
            fs::remove_file(self.path(digest))?;
        }
        Ok(is_damaged)
    }

    /// Returns how many more bytes images may take: the disk's free space, less a reserve.
    pub(super) fn room(&self) -> Result<u64, ImageStoreError> {
        File::open(&self.blobs)
            .and_then(free_space::left)
            .map_err(cannot("read the free disk space"))
    }

    /// Checks that images may take `bytes` more on the disk. If not, asks the node to free space,
    /// and waits for as long as the free space keeps growing.
    ///
    /// # Errors
    /// There is not enough room.
    pub(crate) fn check_space(&self, bytes: u64) -> Result<(), ImageStoreError> {
        // Two measures are used. `free_mib` is the disk's free space (converted from bytes), which
        // shows whether a cleanup makes progress. `room` is how many more bytes images may take.
        let free_mib = || free_space::size(&self.blobs).map_or(0, |(_, free_mib)| free_mib >> 20);
        let mut available_bytes = self.room()?;
        let mut most_free_mib = free_mib();
        let mut grown_at = Instant::now();
        // `asks_for_room` is an optional callback that wakes the disk cleaner. Give up when the
        // free space has not grown for `ROOM_GROWS_WITHIN`.
        while let Some(request_space) = self.asks_for_room.as_ref()
            && available_bytes < bytes
            && grown_at.elapsed() < ROOM_GROWS_WITHIN
        {
            request_space(bytes);
            std::thread::sleep(LOOK_AGAIN);
            if free_mib() > most_free_mib {
                (most_free_mib, grown_at) = (free_mib(), Instant::now());
            }
            available_bytes = self.room()?;
        }
        match available_bytes < bytes {
            true => Err(format!(
                "the node's disk is too full: this image needs {} MiB, but images may take only \
                 {} MiB more; `disco node df` shows what takes the space",
                bytes >> 20,
                available_bytes >> 20
            )
            .into()),
            false => Ok(()),
        }
    }

    /// Stores a small blob.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(super) fn add(&self, bytes: &[u8]) -> io::Result<Blob> {
        let blob = Blob { digest: digest_of(bytes), bytes: bytes.len() as u64 };
        replace_unsynced(&self.path(&blob.digest), bytes, 0o600)?;
        Ok(blob)
    }

    /// Stores a blob whose digest the caller does not know.
    ///
    /// # Errors
    /// It cannot be read, or the file cannot be written.
    pub(super) fn take(&self, from: impl Read) -> io::Result<Blob> {
        let path = self.blobs.join(format!("{}.{PART}", std::process::id()));
        let mut from = HashingReader::new(from);
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
        let copied = io::copy(&mut io::BufReader::with_capacity(64 * 1024, &mut from), &mut file);
        let blob = Blob { digest: from.finish(), bytes: *copied.as_ref().unwrap_or(&0) };
        let stored = copied.and_then(|_| fs::rename(&path, self.path(&blob.digest)));
        if stored.is_err() {
            let _ = fs::remove_file(&path);
        }
        stored.map(|()| blob)
    }

    /// Starts or resumes storing a blob. Waits while another process is storing the same blob.
    /// Returns `None` if the store already has the complete blob.
    ///
    /// # Errors
    /// As open(2) and read(2).
    pub(super) fn begin(&self, blob: Blob) -> io::Result<Option<PartialBlob>> {
        let path = self.path(&blob.digest).with_extension(PART);
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)?;
        file.lock()?;
        if self.has(&blob) {
            // The blob is complete. If another process finished it while we waited for the lock,
            // that process has renamed the `.part` file, and there is nothing to delete. Otherwise
            // the `open` call above has created an empty `.part` file, so delete it.
            let _ = fs::remove_file(&path);
            return Ok(None);
        }
        let mut part =
            PartialBlob { file: Some((file.try_clone()?, path)), ..PartialBlob::unstored(blob) };
        if file.metadata()?.len() > blob.bytes {
            part.restart()?;
        }

        // Hash what an earlier download has left, so that the final digest covers the whole blob.
        let mut buffer = vec![0; 64 * 1024];
        loop {
            match file.read(&mut buffer)? {
                0 => return Ok(Some(part)),
                read => {
                    part.hash.update(&buffer[..read]);
                    part.at += read as u64;
                }
            }
        }
    }

    /// Stores the record of an image. The image's layers may still be missing.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn write_record(&self, digest: &Digest, record: &ImageRecord) -> io::Result<()> {
        // An image that an earlier release has stored has no marker files (proofs) that say where
        // it came from. Keep it exempt from needing them, so that it stays usable.
        let needs_proofs = self.complete(digest).is_none_or(|stored| stored.needs_proofs);
        let record = ImageRecord { needs_proofs, ..record.clone() };
        replace_unsynced(&self.records.join(digest.hex()), &codec::encode(&record), 0o600)
    }

    /// Makes an image count as newly arrived, so that the next routine cleanup keeps it.
    ///
    /// # Errors
    /// The record is missing, or cannot be changed.
    pub(super) fn renew(&self, digest: &Digest) -> io::Result<()> {
        File::open(self.records.join(digest.hex()))?.set_modified(SystemTime::now())
    }

    /// Waits until all files of the image are on the disk.
    ///
    /// # Errors
    /// As fsync(2).
    pub(super) fn sync(&self, digest: &Digest, record: &ImageRecord) -> io::Result<()> {
        let files = record
            .files()
            .map(|blob| self.path(&blob.digest))
            .chain([self.records.join(digest.hex())]);
        files
            .chain([self.blobs.clone(), self.records.clone(), self.proofs.clone()])
            .try_for_each(|path| File::open(path)?.sync_all())
    }

    /// Reads the documents that describe an image, and stores its record. All documents must
    /// already be in the store.
    ///
    /// # Errors
    /// A document is missing or malformed, or the record cannot be written.
    pub(super) fn parse_and_store_record(
        &self,
        digest: &Digest,
    ) -> Result<ImageRecord, ImageStoreError> {
        let record = ImageRecord::read(*digest, |document| self.document(document))?;
        self.write_record(digest, &record).map_err(ImageStoreError::Disk)?;
        Ok(record)
    }

    /// Reads an image's manifest or configuration from the store. Fails if it is missing, damaged
    /// or too large.
    pub(super) fn document(&self, document: Document) -> Result<Vec<u8>, ImageStoreError> {
        let (Document::Manifest(digest) | Document::Config(digest)) = document;
        self.read(&digest, IMAGE_MANIFEST_BYTES_MAX).ok_or_else(|| {
            match self.path(&digest).metadata().map(|metadata| metadata.len()) {
                Ok(bytes) if bytes > IMAGE_MANIFEST_BYTES_MAX as u64 => format!(
                    "the document {digest} has {bytes} bytes, but at most \
                     {IMAGE_MANIFEST_BYTES_MAX} are allowed"
                )
                .into(),
                _ => format!("the document {digest} is missing").into(),
            }
        })
    }

    /// The record of an image, or `None` if the record is missing or damaged.
    pub(super) fn record(&self, digest: &Digest) -> Option<ImageRecord> {
        codec::decode(&plain_file::read(&self.records.join(digest.hex()), RECORD_BYTES_MAX).ok()?)
            .ok()
    }

    /// Like `record`, but also `None` if a blob of the image is missing.
    pub(super) fn complete(&self, digest: &Digest) -> Option<ImageRecord> {
        self.record(digest).filter(|record| record.files().all(|blob| self.has(blob)))
    }

    /// Returns the stored images whose digests have these `fingerprints`.
    pub(super) fn images_with_fingerprints(&self, fingerprints: &[u64]) -> Vec<Digest> {
        let records = fs::read_dir(&self.records).into_iter().flatten().flatten();
        let digests = records.filter_map(|entry| {
            format!("sha256:{}", entry.file_name().to_str()?).parse::<Digest>().ok()
        });
        digests.filter(|digest| fingerprints.contains(&codec::fingerprint_of(digest))).collect()
    }

    /// Returns the size of the blobs that none of `images` needs. Unfinished blobs do not count.
    pub(super) fn bytes_outside(&self, images: &[Digest]) -> u64 {
        let records = Vec::from_iter(images.iter().filter_map(|image| self.record(image)));
        let needed =
            records.iter().flat_map(ImageRecord::files).map(|blob| self.path(&blob.digest));
        let needed = BTreeSet::from_iter(needed);
        let blobs = fs::read_dir(&self.blobs).into_iter().flatten().flatten().map(|it| it.path());
        let unneeded = blobs.filter(|path| path.extension().is_none() && !needed.contains(path));
        unneeded.filter_map(|path| Some(path.metadata().ok()?.len())).sum()
    }

    /// Deletes all records, blobs and proofs, except those that `images` need and those that have
    /// arrived since `new_since`.
    ///
    /// The predicate `is_unpacked` selects the remaining images that are also needed in unpacked
    /// form. Returns the layer digests of the selected images, so that the caller can keep these
    /// layers.
    ///
    /// # Errors
    /// Some files cannot be deleted.
    pub(crate) fn keep_only(
        &self,
        images: &[Digest],
        new_since: SystemTime,
        is_unpacked: impl Fn(&Digest) -> bool,
    ) -> io::Result<BTreeSet<Digest>> {
        // A file that is dated over a minute into the future is not new: the clock was wrong.
        let recent_period = new_since..SystemTime::now() + Duration::from_secs(60);
        let is_new = |entry: &DirEntry| {
            entry
                .metadata()
                .and_then(|metadata| metadata.modified())
                .is_ok_and(|changed| recent_period.contains(&changed))
        };

        let mut blobs = BTreeSet::new();
        let mut layers = BTreeSet::new();
        for entry in fs::read_dir(&self.records)? {
            let entry = entry?;
            let digest =
                format!("sha256:{}", entry.file_name().to_string_lossy()).parse::<Digest>();
            if digest.is_err() && is_new(&entry) {
                // Another process is still writing this record, and will rename the file when it is
                // done.
                continue;
            }
            match digest
                .ok()
                .filter(|digest| images.contains(digest) || is_new(&entry))
                .and_then(|digest| Some((digest, self.record(&digest)?)))
            {
                Some((digest, record)) => {
                    // The record's own key has proofs too, even if it names no blob.
                    blobs.insert(digest.hex());
                    blobs.extend(record.files().map(|blob| blob.digest.hex()));
                    if is_unpacked(&digest) {
                        layers.extend(record.config.layers);
                    }
                }
                None => fs::remove_file(entry.path())?,
            }
        }

        // Delete the blobs and proofs that no remaining record needs.
        for entry in fs::read_dir(&self.blobs)?.chain(fs::read_dir(&self.proofs)?) {
            let entry = entry?;
            // Ignore the extension: an incomplete blob is named `HEX.part`.
            let name = entry
                .path()
                .file_stem()
                .map(|name| name.to_string_lossy().into_owned())
                .unwrap_or_default();
            if !blobs.contains(&name) && !is_new(&entry) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(layers)
    }
}

/// A blob that is not complete yet. Only one process at a time can have it open.
pub(super) struct PartialBlob {
    blob: Blob,
    file: Option<(File, PathBuf)>,
    at: u64,
    hash: Context,
}

impl PartialBlob {
    /// Returns a `PartialBlob` that only hashes the written bytes, and stores nothing. This
    /// verifies a download of a blob that the store has already.
    pub(super) fn unstored(blob: Blob) -> PartialBlob {
        PartialBlob { blob, file: None, at: 0, hash: Context::new(&SHA256) }
    }

    /// How many bytes are stored already.
    pub(super) fn at(&self) -> u64 {
        self.at
    }

    /// How many bytes are missing.
    pub(super) fn left(&self) -> u64 {
        self.blob.bytes - self.at
    }

    /// Deletes the stored bytes, so that the download starts again from the beginning.
    ///
    /// # Errors
    /// As ftruncate(2).
    pub(super) fn restart(&mut self) -> io::Result<()> {
        if let Some((file, _)) = &mut self.file {
            file.set_len(0)?;
            io::Seek::rewind(file)?;
        }
        (self.at, self.hash) = (0, Context::new(&SHA256));
        Ok(())
    }

    /// Adds the next bytes.
    ///
    /// # Errors
    /// The bytes cannot be written, or they exceed the blob's size.
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() as u64 > self.left() {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "a file of the image has more bytes than the manifest says",
            ));
        }
        if let Some((file, _)) = &mut self.file {
            file.write_all(bytes)?;
        }
        self.hash.update(bytes);
        self.at += bytes.len() as u64;
        Ok(())
    }

    /// Gives the blob its final name. Returns `false` if the content does not match the digest. The
    /// content is then discarded and must be fetched again.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(super) fn finish(&mut self) -> io::Result<bool> {
        let hash = std::mem::replace(&mut self.hash, Context::new(&SHA256));
        if self.left() > 0 || finished(hash) != self.blob.digest {
            self.restart()?;
            return Ok(false);
        }
        if let Some((_, path)) = &self.file {
            fs::rename(path, path.with_extension(""))?;
        }
        Ok(true)
    }
}
