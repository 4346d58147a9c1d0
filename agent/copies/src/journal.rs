//! Remembers which data of a backup has been uploaded, and which has been read back and verified,
//! so that another attempt at the same backup continues where the last one ended.
//!
//! A backup is attempted again whenever the cluster's leader changes. On a slow link, reading all
//! of it back can take longer than a leader lasts, so without the journal it might never finish.

use crate::{format::Id, repository::id_of, seal::sha256};
use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
};

/// Entries are trusted for this long after the journal was begun. Verified data can be damaged
/// later, so a backup that keeps failing must not rely on them for ever.
const LIFETIME_MS: u64 = 24 * 3_600_000;
/// In place of an offset, this value says that the whole file has been verified.
const WHOLE_FILE: u32 = u32::MAX;
/// In place of an offset, this value says that an attempt has uploaded the file.
const UPLOADED: u32 = u32::MAX - 1;

/// The first 12 bytes of the id of a repository file, followed by the offset of a verified chunk in
/// that file, or by `WHOLE_FILE` or `UPLOADED`.
type Entry = [u8; 16];

/// A local file that lists the uploaded repository files, and the verified files and chunks.
///
/// The file begins with a digest of the parent snapshot's id, and the time at which the journal was
/// begun. The entries follow. The default value remembers nothing.
///
/// The file is never synced, and write errors are ignored. If an entry is lost, some data is read
/// again, or an upload stays unverified until the rotating sample of later backups reaches it.
#[derive(Default)]
pub struct VerificationJournal {
    file: Option<File>,
    /// The entries of earlier attempts, sorted.
    earlier_entries: Vec<Entry>,
}

impl VerificationJournal {
    /// Opens the journal at `path` for the backup that follows the snapshot `parent`. Starts an
    /// empty journal if the file belongs to another backup, has expired at `now_ms`, or is corrupt.
    ///
    /// Once the cluster has recorded a backup, that backup is the parent of the next one, which
    /// therefore starts with an empty journal.
    ///
    /// # Errors
    /// The file cannot be read or created.
    pub fn open(path: &Path, parent: Option<&str>, now_ms: u64) -> io::Result<VerificationJournal> {
        let mut file = File::options().read(true).append(true).create(true).open(path)?;
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;

        let parent_digest = sha256(parent.unwrap_or_default().as_bytes());
        let mut earlier_entries =
            valid_entries(&content, &parent_digest, now_ms).unwrap_or_default();
        if earlier_entries.is_empty() {
            file.set_len(0)?;
            file.write_all(&[&parent_digest[..], &now_ms.to_be_bytes()].concat())?;
        }
        earlier_entries.sort_unstable();
        Ok(VerificationJournal { file: Some(file), earlier_entries })
    }

    /// Records that the repository file `name` is being uploaded. If this attempt is interrupted,
    /// the next one may reuse the file, and must then verify it.
    pub fn add_upload(&mut self, name: &str) {
        if let Some(id) = id_of(name) {
            self.append(entry(&id, UPLOADED));
        }
    }

    /// Whether an earlier attempt has uploaded the repository file `id`.
    pub(crate) fn has_upload(&self, id: &Id) -> bool {
        self.earlier_entries.binary_search(&entry(id, UPLOADED)).is_ok()
    }

    /// Whether an earlier attempt has uploaded a file whose id begins with this byte.
    pub(crate) fn has_upload_beginning_with(&self, first_byte: u8) -> bool {
        let matches =
            |entry: &Entry| entry[0] == first_byte && entry.ends_with(&UPLOADED.to_be_bytes());
        self.earlier_entries.iter().any(matches)
    }

    /// Whether an earlier attempt has verified the whole repository file `id`.
    pub(crate) fn has_file(&self, id: &Id) -> bool {
        self.earlier_entries.binary_search(&entry(id, WHOLE_FILE)).is_ok()
    }

    /// Whether an earlier attempt has verified the chunk at `offset` in the file `pack`.
    pub(crate) fn has_chunk(&self, pack: &Id, offset: u32) -> bool {
        self.earlier_entries.binary_search(&entry(pack, offset)).is_ok()
    }

    pub(crate) fn add_file(&mut self, id: &Id) {
        self.append(entry(id, WHOLE_FILE));
    }

    pub(crate) fn add_chunk(&mut self, pack: &Id, offset: u32) {
        self.append(entry(pack, offset));
    }

    fn append(&mut self, entry: Entry) {
        if let Some(file) = &mut self.file {
            let _ = file.write_all(&entry);
        }
    }
}

/// Parses the `content` of a journal's file. Returns `None` if it does not begin with
/// `parent_digest`, has expired at `now_ms`, or ends in the middle of an entry.
fn valid_entries(content: &[u8], parent_digest: &[u8; 32], now_ms: u64) -> Option<Vec<Entry>> {
    let (begun_ms, entries) = content.strip_prefix(parent_digest)?.split_first_chunk()?;
    let age_ms = now_ms.abs_diff(u64::from_be_bytes(*begun_ms));
    let (entries, incomplete_entry) = entries.as_chunks();
    (age_ms < LIFETIME_MS && incomplete_entry.is_empty()).then(|| entries.to_vec())
}

fn entry(file: &Id, offset: u32) -> Entry {
    let mut entry = [0; 16];
    entry[..12].copy_from_slice(&file.0[..12]);
    entry[12..].copy_from_slice(&offset.to_be_bytes());
    entry
}
