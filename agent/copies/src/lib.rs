//! Backs up the data of volumes into a restic-format repository, and restores the data from there.
//!
//! A backup must be readable without Disco, because Disco itself may be broken when the backup is
//! needed. So the repository has the format of
//! [restic](https://restic.readthedocs.io/en/stable/100_references.html) (version 2), and `restic`
//! can list, check and restore it with the password [`RepositorySecret::password`]. Disco does not
//! run restic itself, because restic needs ten times as much memory as this crate and cannot pause
//! services.
//!
//! A repository holds the backups of one volume, or of several volumes that are backed up together.
//! The caller must ensure that only one process writes to a repository at a time. A process that is
//! killed leaves a valid repository. At worst, the repository contains data that no snapshot uses.
//!
//! All calls block. Disco runs them in a separate, short-lived process, because their memory grows
//! with the number of chunks in the repository (docs/reference/figures.md).

#![warn(unreachable_pub)]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod check;
mod chunks;
mod copy;
mod draft;
mod error;
mod finish;
mod format;
mod index;
mod journal;
mod merge;
mod packs;
mod parent;
mod pause;
mod pieces;
mod place;
mod prune;
mod repository;
mod restore;
mod seal;
mod skip;
mod spool;
mod tree;
mod unpack;
mod walk;

use format::{Config, Id};
use repository::{Repository, storage_error};
use seal::sha256;
use std::{
    io,
    path::PathBuf,
    time::{Duration, SystemTime},
};

pub use check::{CheckSample, check, read_back};
pub use copy::copy;
pub use error::Error;
pub use journal::VerificationJournal;
pub use place::{FolderStorage, RepositoryStorage, is_name};
pub use prune::{ExpiredSnapshots, THINNABLE_TAG, measure_pruning, prune};
pub use restore::{
    SnapshotOwner, UnfinishedRestore,
    browse::{Selection, StoredFile, StoredKind, browse},
    restore, snapshot_owner, snapshot_tags,
};

/// The maximum number of bytes that [`RepositoryStorage::get`] returns.
pub const GET_BYTES_MAX: u64 = 32 << 20;

/// How often a backup with a pause calls [`RepositoryStorage::meet_other_backups`].
pub const PAUSE_MEETINGS: usize = 3;

/// The secret of a repository: 32 random bytes. It gives read and write access to all backups in
/// the repository.
#[derive(Clone)]
pub struct RepositorySecret(pub [u8; 32]);

/// How to make a backup.
#[derive(Clone, Debug)]
pub struct CopyOptions {
    /// A folder on a local disk for data that is waiting to be uploaded. The files in the folder
    /// are unnamed temporary files, so nothing remains after a crash.
    pub spool: PathBuf,
    /// The maximum number of uncompressed bytes that may wait in `spool`. The same amount of
    /// compressed data may wait there too. If the value is below 32 MiB, memory is used instead.
    pub spool_bytes_max: u64,
    /// The name of the machine, which `restic snapshots` shows.
    pub host: String,
    /// Tags of the snapshot. `restic snapshots --tag` filters snapshots by tag.
    pub tags: Vec<String>,
    /// Patterns for files and folders that are not backed up. The wildcards `*` and `?` never match
    /// a `/`. A pattern that contains `/` is a path from the top of the volume. A pattern without
    /// `/` matches a name in any folder.
    pub skip: Vec<String>,
    /// If set, only the entry with this name is backed up.
    pub only: Option<std::ffi::OsString>,
    /// How long the services may be paused. If reading the changed files takes longer, the backup
    /// fails. If the value is zero, the files are read once, without a pause.
    pub pause_max: Duration,
    /// The id of the previous snapshot in this repository, or its first digits. If that snapshot is
    /// gone, the repository is damaged. With `None`, the backup looks for a parent, which takes
    /// more requests.
    pub parent: Option<String>,
}

/// A finished backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopySummary {
    /// The id of the snapshot, 64 hexadecimal digits.
    pub snapshot: String,
    /// Number of files, not counting folders.
    pub files: u64,
    /// Their total size. A file with several hard links counts once for each link.
    pub bytes: u64,
    /// Bytes that this backup added to the repository.
    pub new_bytes: u64,
    /// Number of device files that were left out. The only device that is backed up is the
    /// whiteout, with which overlayfs marks a deleted file.
    pub skipped_devices: u64,
    /// How long the services were paused.
    pub paused: Duration,
    /// Whether the file system supports reflink copies, and each large file that had to be saved
    /// during the pause was cloned instead of read.
    pub is_cloned: bool,
}

/// What a restore wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreSummary {
    /// Number of files, not counting folders.
    pub files: u64,
    /// Their total size. A file with several hard links counts once for each link.
    pub bytes: u64,
    /// Number of files and folders whose owner or extended attributes could not be set, because
    /// this process lacks permission. Whiteouts that could not be created count too.
    pub without_owner: u64,
}

/// What [`check`] read and verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckSummary {
    /// Number of files, not counting folders.
    pub files: u64,
    /// Bytes verified. A chunk of the snapshot counts with its uncompressed length, and a file of
    /// the sample with its stored length.
    pub bytes: u64,
}

/// A backup in the repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// 64 hexadecimal digits.
    pub id: String,
    /// When it was made.
    pub time: SystemTime,
    /// The machine on which it was made.
    pub host: String,
    /// Its tags.
    pub tags: Vec<String>,
    /// The names of the folders in it.
    pub folders: Vec<String>,
}

/// Makes sure that `storage` has the two files that make it a repository, encrypted with `secret`:
/// a key file and `config`. Any backups that are there already stay as they are.
///
/// # Errors
/// An operation on `storage` failed, or it already holds a repository that is damaged or has a
/// different secret.
pub fn create(storage: &mut dyn RepositoryStorage, secret: &RepositorySecret) -> Result<(), Error> {
    let has_config = match storage.get("config", 0, 0) {
        Ok(_) => true,
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(storage_error("read", "config")(error)),
    };
    if has_config && Repository::open(storage, secret)?.has_key_file()? {
        return Ok(());
    }

    let mut put = |name: &str, bytes: &[u8]| {
        storage.put(name, bytes.len() as u64, &mut &*bytes).map_err(storage_error("write", name))
    };
    let created_at = copy::now();
    let key = secret.key_file(created_at.into());
    put(&format!("keys/{}", Id(sha256(&key))), &key)?;
    if has_config {
        return Ok(());
    }

    let mut id = [0; 32];
    seal::random(&mut id);
    // Restic uses this polynomial to cut its own chunks. The polynomial must be irreducible. This
    // value comes from restic's tests.
    let config = Config { version: 2, id: Id(id), chunker_polynomial: "3DA3358B4DC173".to_owned() };
    // The file `config` is written last, because the repository exists as soon as this file does.
    put(
        "config",
        &secret.key().seal(&serde_json::to_vec(&config).expect("all fields are text and numbers")),
    )
}

/// Finds the snapshots in the repository, the oldest first.
///
/// # Errors
/// An operation on `storage` failed, or a file is damaged.
pub fn snapshots(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
) -> Result<Vec<Snapshot>, Error> {
    find_snapshots(storage, secret, "")
}

/// Finds the snapshots whose ids begin with `prefix`, the oldest first.
///
/// # Errors
/// As [`snapshots`].
pub fn find_snapshots(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    prefix: &str,
) -> Result<Vec<Snapshot>, Error> {
    let snapshots = Repository::open(storage, secret)?.snapshots_beginning_with(prefix)?;
    let public = |(id, file): (Id, format::SnapshotFile)| Snapshot {
        id: id.to_string(),
        time: file.time.system(),
        host: file.hostname,
        tags: file.tags,
        folders: file.paths.iter().map(|path| path.trim_start_matches('/').to_owned()).collect(),
    };
    Ok(snapshots.into_iter().map(public).collect())
}
