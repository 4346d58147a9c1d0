//! Caches the digests of a mounted path in `.disco/sources`, so that unchanged files are not read
//! again. The cache is safe to delete, and errors in writing it are ignored.
//!
//! Like git, it takes a file for unchanged if its size, inode, mode and both times are the same,
//! and distrusts a file that was changed within a tick of the clock before it was read.

use crate::folder::sources::Listings;
use disco_model::base::{codec, digest::Digest};
use disco_os::process::replace_unsynced;
use std::{
    fs::{self, File},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// What reading all files of a path yields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hashed {
    pub layer: Digest,
    pub layer_bytes: u64,
    pub fingerprint: Digest,
}

/// The cache of one mounted path. The default stores nothing.
#[derive(Clone, Debug, Default)]
pub struct UploadCache {
    file: Option<PathBuf>,
}

impl UploadCache {
    /// Returns the cache for `path` in the project `folder`, which is stored beside `listings`.
    pub fn of(listings: &Listings, folder: &Path, path: &str) -> UploadCache {
        let key = format!("upload 1 {} {path}", folder.display());
        UploadCache { file: listings.file(Path::new(&key)) }
    }

    /// Returns the cached result for the files whose metadata has this `stamp`, or else that of
    /// `read`. A new result is cached if the time `settled_at` has passed before `read` begins.
    pub(super) fn hashed<E>(
        &self,
        stamp: u64,
        settled_at: Duration,
        read: impl FnOnce() -> Result<Hashed, E>,
    ) -> Result<Hashed, E> {
        let Some(file) = &self.file else { return read() };
        let stored = fs::read(file).unwrap_or_default();
        if let Ok((stored_stamp, layer, layer_bytes, fingerprint)) =
            codec::decode::<(u64, Digest, u64, Digest)>(&stored)
            && stored_stamp == stamp
        {
            return Ok(Hashed { layer, layer_bytes, fingerprint });
        }

        // Empty the cache file. That also shows the time of the file system, because the clock of a
        // file server may be behind this machine's.
        save(file, b"");
        let now = fs::metadata(file).and_then(|about| about.modified()).unwrap_or(UNIX_EPOCH);
        let now = now.min(SystemTime::now()).duration_since(UNIX_EPOCH).unwrap_or_default();

        let hashed = read()?;
        if now > settled_at {
            let Hashed { layer, layer_bytes, fingerprint } = hashed;
            save(file, &codec::encode(&(stamp, layer, layer_bytes, fingerprint)));
        }
        Ok(hashed)
    }

    /// Reads the record of the path's last upload as the image `name`.
    pub(super) fn sent(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.file_of_sent(name)?).ok()
    }

    pub(super) fn save_sent(&self, name: &str, record: &[u8]) {
        if let Some(file) = self.file_of_sent(name) {
            save(&file, record);
        }
    }

    /// Each environment of a project has its own image, and so its own record.
    fn file_of_sent(&self, name: &str) -> Option<PathBuf> {
        let name = codec::fingerprint(name.as_bytes());
        Some(self.file.as_ref()?.with_extension(format!("{name:016x}.sent")))
    }

    /// Whether the cached digests are for this `stamp`, so that it differs after any further change.
    pub(super) fn trusts(&self, stamp: u64) -> bool {
        let stored = self.file.as_ref().and_then(|file| fs::read(file).ok()).unwrap_or_default();
        codec::decode::<(u64, Digest, u64, Digest)>(&stored).is_ok_and(|it| it.0 == stamp)
    }

    /// Reads a slot, a further file of this path's cache.
    pub(super) fn load(&self, slot: &str) -> Option<Vec<u8>> {
        fs::read(self.file_of_slot(slot)?).ok()
    }

    pub(super) fn save(&self, slot: &str, bytes: &[u8]) {
        if let Some(file) = self.file_of_slot(slot) {
            save(&file, bytes);
        }
    }

    pub fn open(&self, slot: &str) -> Option<File> {
        File::open(self.file_of_slot(slot)?).ok()
    }

    /// Replaces a slot by an empty file, and opens it. A command that has the old file open can
    /// still read it.
    pub fn create(&self, slot: &str) -> Option<File> {
        let path = self.file_of_slot(slot)?;
        let _ = fs::create_dir(path.parent()?);
        let _ = fs::remove_file(&path);
        File::options().read(true).write(true).create_new(true).mode(0o600).open(path).ok()
    }

    fn file_of_slot(&self, slot: &str) -> Option<PathBuf> {
        let slot = codec::fingerprint(slot.as_bytes());
        Some(self.file.as_ref()?.with_extension(format!("{slot:016x}.slot")))
    }

    /// Drops the cached digests, so that the next command reads the files.
    pub(super) fn forget(&self) {
        if let Some(file) = &self.file {
            let _ = fs::remove_file(file);
        }
    }
}

/// Keeps the file private: whoever has the digest of a short password file can test guesses.
fn save(file: &Path, bytes: &[u8]) {
    if let Some(folder) = file.parent() {
        let _ = fs::create_dir(folder);
    }
    let _ = replace_unsynced(file, bytes, 0o600);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_again_unless_they_had_settled_and_have_the_same_stamp() {
        let top = tempfile::tempdir().unwrap();
        let cache = UploadCache::of(&Listings::stored_in(top.path()), top.path(), "./site");
        let mut reads = 0;
        let mut bytes_seen = |stamp, settled_at| {
            let digest = Digest::new([0; 32]);
            let read = || {
                reads += 1;
                Ok::<_, ()>(Hashed { layer: digest, layer_bytes: reads, fingerprint: digest })
            };
            cache.hashed(stamp, settled_at, read).unwrap().layer_bytes
        };
        let (settled, young) = (Duration::ZERO, Duration::MAX);
        assert_eq!([1, 1, 2, 2].map(|stamp| bytes_seen(stamp, settled)), [1, 1, 2, 2]);
        assert_eq!([young, young, settled, settled].map(|at| bytes_seen(3, at)), [3, 4, 5, 5]);
        fs::write(cache.file.as_ref().unwrap(), [0; 90]).unwrap();
        assert_eq!(bytes_seen(3, settled), 6, "a power cut has damaged the cache");
    }
}
