//! Backs up the images that users have uploaded (*pushed*) to the cluster, because no registry has
//! them. They go to the same bucket or folder as the cluster's backup. Each file is stored once, in
//! encrypted pieces. [`disco_model::services::image_backup`] describes the format.

use super::{ANY_ORIGIN, Images, blobs::BlobStore, manifest::Blob};
use crate::drivers::copies::place::PlaceFiles;
use disco_model::{
    base::{codec, digest::Digest},
    services::{
        container::Image,
        image_backup::{FOLDER, list_name, pieces, sweep},
    },
    volumes::backup_options::PlainBackup,
};
use disco_os::{helpers, plain_file};
use disco_pki::age::Key;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::unix::fs::FileExt,
    sync::Arc,
};

/// The passphrase has 256 random bits, so scrypt need not make guesses slow.
const SCRYPT_WORK_FACTOR: u8 = 1;

/// The folder of images in the backup storage. The bucket's listing is the only record of them, so
/// a new leader sends nothing twice, and a lost object is sent again.
///
/// The encryption key comes from the cluster backup. Corrupted content is detected only during a
/// restore. An image is deleted when no cluster backup has needed it for the `keep` period.
struct Folder {
    bucket: Arc<dyn PlaceFiles>,
    store: BlobStore,
    key: Key,
    /// The length of each object.
    objects: BTreeMap<String, u64>,
    /// The files of the images that are stored so far.
    needed: BTreeSet<Digest>,
}

impl Images {
    /// Uploads the files of a cluster backup's images that the bucket lacks. If all images are
    /// stored, deletes the files that no backup has needed for the retention period.
    ///
    /// # Errors
    /// A message for the user. An image that this node lacks does not hold up the others.
    pub(crate) async fn back_up(
        &self,
        backup: &PlainBackup,
        bucket: Arc<dyn PlaceFiles>,
    ) -> Result<(), String> {
        let store = self.store.clone();
        let key = Key::new(backup.images_passphrase.as_bytes(), SCRYPT_WORK_FACTOR);
        let mut folder = helpers::unblock(move || Folder::open(bucket, store, key))
            .await
            .map_err(|error| error.to_string())?;
        let mut first_error = None;
        for image in &backup.images {
            // Fetching an image that this node lacks can take long. After one failure, upload only
            // the images that are here already.
            let may_fetch = first_error.is_none();
            let (digest, files) = match self.files_to_store(image, may_fetch).await {
                Ok(found) => found,
                Err(reason) => {
                    first_error.get_or_insert_with(|| format!("image {}: {reason}", image.name));
                    continue;
                }
            };
            let stored =
                helpers::unblock(move || folder.add_image(digest, &files).map(|()| folder)).await;
            folder = stored.map_err(|error| format!("image {}: {error}", image.name))?;
        }
        if let Some(error) = first_error {
            return Err(error);
        }
        let now_ms = backup.at_ms;
        let retention_ms = backup.retention_ms;
        // A bucket may forbid deletion. The backup is complete nevertheless.
        if let Err(error) = helpers::unblock(move || folder.sweep(now_ms, retention_ms)).await {
            log::warn!("cannot delete old images from the bucket: {error}");
        }
        Ok(())
    }

    /// Returns an image's digest and files, fetching the image first if `may_wait` is set. A new
    /// leader may still have to get the image from another manager.
    async fn files_to_store(
        &self,
        image: &Image,
        may_wait: bool,
    ) -> Result<(Digest, Vec<Blob>), String> {
        let digest = image.digest.ok_or("its digest is unknown")?;
        if may_wait {
            self.fetch_as(ANY_ORIGIN, None, image, None, |_| {}).await?;
        }
        Ok((digest, self.files(digest).await.ok_or("the leader does not have the image")?))
    }
}

impl Folder {
    fn open(bucket: Arc<dyn PlaceFiles>, store: BlobStore, key: Key) -> io::Result<Folder> {
        let objects = bucket
            .objects(FOLDER)?
            .into_iter()
            .filter_map(|(name, bytes)| Some((name.strip_prefix(FOLDER)?.to_owned(), bytes)));
        Ok(Folder { objects: objects.collect(), bucket, store, key, needed: BTreeSet::new() })
    }

    /// Uploads the `files` of `image` that the bucket lacks, and then the list of these files.
    fn add_image(&mut self, image: Digest, files: &[Blob]) -> io::Result<()> {
        files.iter().try_for_each(|file| self.add_file(file))?;
        let name = list_name(image);
        let list =
            codec::encode(&Vec::from_iter(files.iter().map(|file| (file.digest, file.bytes))));
        if self.has(&name, list.len() as u64) { Ok(()) } else { self.put(name, &list) }
    }

    /// Marks a blob as needed, and uploads those of its pieces that the bucket lacks.
    #[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
    fn add_file(&mut self, file: &Blob) -> io::Result<()> {
        self.needed.insert(file.digest);
        let missing: Vec<_> = pieces(file.digest, file.bytes)
            .filter(|(name, _, bytes)| !self.has(name, *bytes))
            .collect();

        if missing.is_empty() {
            return Ok(());
        }

        // A stored piece is never replaced, so check the local blob's digest before uploading.
        let was_damaged = self.store.delete_damaged(&file.digest)?;
        if was_damaged {
            return Err(io::Error::other("a file of the image was damaged on the leader's disk"));
        }
        for (name, offset, bytes) in missing {
            let mut piece = vec![0; bytes as usize];
            plain_file::open(&self.store.path(&file.digest))?.read_exact_at(&mut piece, offset)?;
            self.put(name, &piece)?;
        }
        Ok(())
    }

    /// Returns whether the file is already stored with the expected size. `bytes` is the length
    /// before encryption. `age` adds a tag of 16 bytes to each 64 KiB, and an empty file has one
    /// tag.
    fn has(&self, name: &str, bytes: u64) -> bool {
        self.objects.get(name)
            == Some(
                &(self.key.seal(&[]).len() as u64 + bytes + 16 * (bytes.saturating_sub(1) >> 16)),
            )
    }

    /// Encrypts `content`, and uploads it as the object `name`.
    fn put(&mut self, name: String, content: &[u8]) -> io::Result<()> {
        let sealed = self.key.seal(content);
        self.bucket.put_object(&format!("{FOLDER}{name}"), &sealed)?;
        self.objects.insert(name, sealed.len() as u64);
        Ok(())
    }

    /// Marks the files that the current backup does not need, and deletes those that have been
    /// marked for `kept_ms`. The delay keeps older backups restorable.
    fn sweep(mut self, now_ms: u64, kept_ms: u64) -> io::Result<()> {
        let objects = std::mem::take(&mut self.objects);
        let (marks, deleted) =
            sweep(objects.keys().map(String::as_str), &self.needed, now_ms, kept_ms);
        marks.into_iter().try_for_each(|mark| self.put(mark, &[]))?;
        deleted
            .into_iter()
            .try_for_each(|name| self.bucket.delete_object(&format!("{FOLDER}{name}")))
    }
}
