//! Records which sources have proved that they have a file's content, and do not merely know its
//! digest.
//!
//! All projects share the store and the runner's layers, and each may name a registry of its own.
//! So a stored file saves a download only for a repository that is known to have it.
//!
//! A proof is an empty file, `proofs/HEX.HASH`, so processes add them without a lock. It is deleted
//! with the blob `HEX`.

#![allow(clippy::disallowed_methods, reason = "runs on helper threads, or in child processes")]

use super::{blobs::BlobStore, manifest::Blob, name::ImageName, record::ImageRecord};
use disco_model::{base::digest::Digest, services::image::owner};
use disco_os::digest::digest_of;
use std::{fs::File, io, os::unix::fs::MetadataExt as _, path::PathBuf, time::Duration};

/// How long `Proof::Sound` holds: a disk can also damage a file without a write.
const SOUND_FOR: Duration = Duration::from_secs(3600);
/// A smaller blob gets no `Proof::Sound`, because hashing it again costs less than recording the
/// proof.
const SOUND_BYTES_MIN: u64 = 1 << 20;

/// Used in place of a repository's name if a stored copy from any source is acceptable. This is for
/// images that the cluster itself has chosen, such as pushed ones.
pub(crate) const ANY_ORIGIN: &str = "";

/// The repository of an image name, like `ghcr.io/acme/app`, or `ANY_ORIGIN` if it has none.
pub(crate) fn origin_of(name: &str) -> String {
    match name.parse::<ImageName>() {
        Ok(parsed) if owner(name).is_none() => parsed.origin(),
        _ => ANY_ORIGIN.into(),
    }
}

pub(super) fn registry_of(origin: &str) -> &str {
    origin.split_once('/').map_or(origin, |(registry, _)| registry)
}

/// What is known about a blob.
#[derive(Clone, Copy)]
pub(super) enum Proof<'a> {
    /// This repository or registry has the blob.
    FileAt(&'a str),
    /// The blob is an image's index or manifest, and this repository has all files of that image.
    ImageAt(&'a str),
    /// The blob is the index or manifest of an image that an administrator has pushed for all
    /// projects.
    Shared,
    /// The blob is a layer whose uncompressed content has this digest.
    UnpacksTo(Digest),
    /// When the proof was written, the blob was synced to disk and matched its digest.
    Sound,
}

impl BlobStore {
    pub(super) fn has_proof(&self, blob: &Digest, proof: Proof) -> bool {
        self.proof_path(blob, proof).exists()
    }

    pub(super) fn add_proof(&self, blob: &Digest, proof: Proof) -> io::Result<()> {
        File::create(self.proof_path(blob, proof)).map(drop)
    }

    /// Syncs a large blob to disk, and records that it is intact. Call this when the blob has just
    /// matched its digest.
    pub(super) fn note_sound(&self, blob: &Blob) -> io::Result<()> {
        if blob.bytes < SOUND_BYTES_MIN {
            return Ok(());
        }
        File::open(self.path(&blob.digest))?.sync_all()?;
        self.add_proof(&blob.digest, Proof::Sound)
    }

    /// Whether the blob has matched its digest lately, and nothing has written to it since.
    pub(super) fn is_known_sound(&self, blob: &Digest) -> bool {
        let Ok(proof) = self.proof_path(blob, Proof::Sound).metadata() else { return false };
        let Ok(file) = self.path(blob).metadata() else { return false };
        let age = proof.modified().ok().and_then(|time| time.elapsed().ok());
        age.is_some_and(|age| age < SOUND_FOR)
            && (file.ctime(), file.ctime_nsec()) < (proof.mtime(), proof.mtime_nsec())
    }

    pub(super) fn record_origin_has_blob(&self, blob: &Digest, origin: &str) -> io::Result<()> {
        self.add_proof(blob, Proof::FileAt(registry_of(origin)))?;
        self.add_proof(blob, Proof::FileAt(origin))
    }

    /// Records that `origin` has all files of the image.
    pub(super) fn record_origin_has_image(&self, image: &Digest, origin: &str) -> io::Result<()> {
        self.add_proof(image, Proof::ImageAt(ANY_ORIGIN))?;
        if origin == ANY_ORIGIN {
            return Ok(());
        }
        let record = self.record(image).ok_or(io::ErrorKind::NotFound)?;
        record.files().try_for_each(|file| self.record_origin_has_blob(&file.digest, origin))?;
        self.add_proof(image, Proof::ImageAt(origin))
    }

    /// Returns the image's record if all its files are here and the repository `origin` may use
    /// them: it is known to have the image, the image is shared by all projects, or the record
    /// predates such proofs. Otherwise a project could obtain another project's image by naming its
    /// digest.
    pub(super) fn usable(&self, image: &Digest, origin: &str) -> Option<ImageRecord> {
        self.complete(image).filter(|record| {
            !record.needs_proofs
                || self.has_proof(image, Proof::ImageAt(origin))
                || self.has_proof(image, Proof::Shared)
        })
    }

    /// Whether the uncompressed content of `blob` is known to have the digest `to`. If the two
    /// digests are equal, the blob is not compressed and needs no proof.
    pub(super) fn is_known_to_unpack(&self, blob: &Digest, to: Digest) -> bool {
        *blob == to || self.has_proof(blob, Proof::UnpacksTo(to))
    }

    /// Returns the layers of the image, by the digests of their uncompressed content, whose blobs
    /// have not been verified to unpack to those digests. Images from earlier releases are exempt.
    pub(super) fn unverified_layers(&self, record: &ImageRecord) -> Vec<Digest> {
        if !record.needs_proofs {
            return Vec::new();
        }
        let pairs = record.layers.iter().zip(record.config.layers.iter().copied());
        pairs
            .filter(|(blob, layer)| !self.is_known_to_unpack(&blob.digest, *layer))
            .map(|(_, layer)| layer)
            .collect()
    }

    /// Takes the lock for sending this layer to the runner, waiting if necessary. Dropping the file
    /// releases the lock.
    pub(super) fn lock_layer(&self, layer: &Digest) -> io::Result<File> {
        let file = File::create(self.proofs.join(layer.hex()).with_extension("lock"))?;
        file.lock()?;
        Ok(file)
    }

    /// Returns the path of the marker file for `proof`: the blob's digest, with a hash of the fact
    /// as its extension.
    fn proof_path(&self, blob: &Digest, proof: Proof) -> PathBuf {
        let text = match proof {
            Proof::FileAt(source) => format!("file {source}"),
            Proof::ImageAt(origin) => format!("image {origin}"),
            Proof::Shared => "shared".into(),
            Proof::Sound => "sound".into(),
            Proof::UnpacksTo(layer) => format!("layer {layer}"),
        };
        self.proofs.join(blob.hex()).with_extension(digest_of(text.as_bytes()).hex())
    }
}
