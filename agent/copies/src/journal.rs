//! Remembers which data of a backup has already been read back and verified, so that another
//! attempt at the same backup continues where the last one ended.
//!
//! A backup is attempted again whenever the cluster's leader changes. On a slow link, reading all
//! of it back can take longer than a leader lasts, so without the journal it might never finish.

use crate::{format::Id, seal::sha256};
use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
};

/// Entries are trusted for this long after the journal was begun. Verified data can be damaged
/// later, so a backup that keeps failing must not rely on them for ever.
const LIFETIME_MS: u64 = 24 * 3_600_000;
/// The offset that stands for a whole file. No chunk can begin there.
const WHOLE_FILE: u32 = u32::MAX;

/// The first 12 bytes of the id of a repository file, followed by an offset in that file.
type Entry = [u8; 16];

/// A local file that lists the repository files and chunks that have been verified.
///
/// The file begins with a digest that identifies the backup, and the time at which the journal was
/// begun. The entries follow. The file is never synced and write errors are ignored, because a lost
/// entry only means that some data is read again. The default value remembers nothing.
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
    /// Once the cluster has recorded a backup, that backup is the parent of the next one. So only
    /// attempts at the same backup share a journal.
    ///
    /// # Errors
    /// The file cannot be read or created.
    pub fn open(path: &Path, parent: Option<&str>, now_ms: u64) -> io::Result<VerificationJournal> {
        let mut file = File::options().read(true).append(true).create(true).open(path)?;
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;

        let backup_id = sha256(parent.unwrap_or_default().as_bytes());
        let mut earlier_entries = valid_entries(&content, &backup_id, now_ms).unwrap_or_default();
        if earlier_entries.is_empty() {
            file.set_len(0)?;
            file.write_all(&[&backup_id[..], &now_ms.to_be_bytes()].concat())?;
        }
        earlier_entries.sort_unstable();
        Ok(VerificationJournal { file: Some(file), earlier_entries })
    }

    /// Whether an earlier attempt has verified the whole repository file `id`.
    pub(crate) fn has_file(&self, id: &Id) -> bool {
        self.has_chunk(id, WHOLE_FILE)
    }

    /// Whether an earlier attempt has verified the chunk at `offset` in the file `pack`.
    pub(crate) fn has_chunk(&self, pack: &Id, offset: u32) -> bool {
        self.earlier_entries.binary_search(&entry(pack, offset)).is_ok()
    }

    pub(crate) fn add_file(&mut self, id: &Id) {
        self.add_chunk(id, WHOLE_FILE);
    }

    pub(crate) fn add_chunk(&mut self, pack: &Id, offset: u32) {
        if let Some(file) = &mut self.file {
            let _ = file.write_all(&entry(pack, offset));
        }
    }
}

/// Parses the `content` of a journal's file. Returns `None` if it does not begin with `backup_id`,
/// has expired at `now_ms`, or ends in the middle of an entry.
fn valid_entries(content: &[u8], backup_id: &[u8; 32], now_ms: u64) -> Option<Vec<Entry>> {
    let (begun_ms, entries) = content.strip_prefix(backup_id)?.split_first_chunk()?;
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
