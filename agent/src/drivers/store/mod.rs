//! The node's durable Raft state: log, hard state and snapshot, in one file of the database redb. A
//! node must not forget its votes or the entries that it has confirmed, so these rules hold:
//! - One `StorageBatch` is one durable transaction, which survives a power cut whole or not at all.
//! - Commits have two phases. With one phase, redb would "repair" a damaged newest transaction by
//!   going back to the one before, which could undo a vote. With two, the damage is an error.
//! - A missing or damaged file is an error, because a node with an empty store could vote twice.
//!   `Store::open` checks every page before it writes anything, so a damaged file stays unchanged.
//! - After a failed write it is unknown what reached the disk, so the node stops.

#![allow(
    clippy::disallowed_methods,
    reason = "runs before the node serves, or on the store's thread"
)]

mod error;
mod overlay;
mod reserve;
mod safety_copy;
mod thread;

pub use error::StoreError;
pub(crate) use thread::DiskQueue;
pub use thread::{StoreHandle, spawn};

use disco_model::{
    base::{ids::MemberId, limits},
    io::{LogRecord, RaftSeat, SnapshotRecord, StorageBatch, StoredState},
};
use disco_os::{
    process,
    syscall::{self, Fork},
};
use overlay::Overlay;
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable, StorageBackend,
    TableDefinition, TableError, WriteTransaction,
};
use std::{
    fs::{self, File},
    io::{ErrorKind, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
const SNAPSHOT: TableDefinition<u32, &[u8]> = TableDefinition::new("snapshot");

/// Keys of `META`.
const FORMAT: &str = "format";
const MEMBER: &str = "member";
const HARD_STATE: &str = "hard_state";
const SNAPSHOT_HEAD: &str = "snapshot";

/// The file format that this build reads and writes.
const FORMAT_KNOWN: u8 = 1;
/// Size of redb's page cache. It can be small: the replica keeps the log it needs in memory, and
/// reads the store only once, at start.
const CACHE_BYTES: usize = 64 * 1024;
/// A snapshot is stored in pieces, so that neither writing nor reading needs a second copy in
/// memory. A piece and redb's own header fit in a 64 KiB page.
const PIECE_BYTES: usize = 60 * 1024;
/// The exit code of the child in `Store::try_in_child` if it panics.
const PANICKED: i32 = 101;
/// The first bytes of a redb file.
const MAGIC: [u8; 9] = *b"redb\x1A\x0A\xA9\x0D\x0A";

// The byte after the magic ("god byte" in redb's design.md). Its bit 0 says which of redb's two
// commit slots is newer.
const STATE_AT: u64 = MAGIC.len() as u64;
/// If this bit is set, the file was not closed cleanly. redb then checks all pages, checksums
/// first, before it trusts any of them.
const STATE_UNCLEAN: u8 = 2;
/// If this bit is set, the last commit had two phases. redb then does not fall back to the previous
/// commit if the last one is damaged.
const STATE_TWO_PHASE: u8 = 4;

/// Whether a store must exist. This depends on whether the node already has an identity, not on
/// whether the file is present.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// The node has no identity yet: there must be no store, or an empty one.
    New,
    /// The node has an identity: its store must exist and be undamaged.
    Existing,
}

/// The open file. Dropping it closes it cleanly.
#[derive(Debug)]
pub struct Store {
    path: PathBuf,
    database: Database,
    restored: StoredState,
    broken: bool,
}

impl Store {
    /// Checks the whole store at `path` and opens it. `OpenMode::New` creates it if it is missing.
    ///
    /// # Errors
    /// Any variant of [`StoreError`] except `Batch`, `Broken` and `NotOpen`. On error, an existing
    /// file is left unchanged.
    pub fn open(path: &Path, expect: OpenMode) -> Result<Store, StoreError> {
        match (fs::symlink_metadata(path), expect) {
            (Ok(_), _) => {}
            (Err(e), OpenMode::New) if e.kind() == ErrorKind::NotFound => create(path)?,
            (Err(e), OpenMode::Existing) if e.kind() == ErrorKind::NotFound => {
                return Err(StoreError::Missing { path: path.into() });
            }
            (Err(e), _) => return Err(StoreError::io("look at", path, e)),
        }
        let restored = verify(path)?;
        if expect == OpenMode::New && restored != StoredState::default() {
            return Err(StoreError::Unexpected { path: path.into() });
        }
        let database = reserve::ReservingFile::open(path)
            .and_then(|file| builder().create_with_backend(file))
            .map_err(|e| StoreError::engine("open", path, e))?;
        Ok(Store { path: path.into(), database, restored, broken: false })
    }

    /// Verifies the store in a child process, because redb panics on some kinds of damage, which
    /// would crash the daemon. Call this before any thread starts.
    ///
    /// # Errors
    /// `Corrupt` if the child has panicked. All other errors are left to [`Store::open`].
    pub fn try_in_child(path: &Path) -> Result<(), StoreError> {
        match path.exists().then(syscall::fork) {
            Some(Ok(Fork::Child)) => {
                std::panic::set_hook(Box::new(|_| std::process::exit(PANICKED)));
                let _ = verify(path);
                std::process::exit(0)
            }
            Some(Ok(Fork::Parent { child }))
                if syscall::wait_for(child) == Some(syscall::ChildStatus::Code(PANICKED)) =>
            {
                Err(StoreError::corrupt(path, "some of its pages cannot be read"))
            }
            _ => Ok(()),
        }
    }

    /// Returns what the file contained when it was opened. Call this once, before the first write.
    /// A second call returns an empty state.
    pub fn load(&mut self) -> StoredState {
        std::mem::take(&mut self.restored)
    }

    /// Writes the whole `batch` durably before it returns.
    ///
    /// # Errors
    /// `Batch`: the batch would leave a gap in the log. Nothing was written, and the caller has a
    /// bug. Any other error: the disk failed, and the file holds the state either before or after
    /// this batch. After any error, all later calls fail too.
    pub fn write(&mut self, batch: &StorageBatch) -> Result<(), StoreError> {
        if self.broken {
            return Err(StoreError::Broken { path: self.path.clone() });
        }
        let copied = if batch.backs_up_store { self.set_aside() } else { Ok(()) };
        let result = copied.and_then(|()| {
            transact(&self.database, &self.path, |transaction| apply(transaction, batch))
        });
        self.broken = result.is_err();
        result
    }

    /// Saves a copy of the store's file before a batch replaces its content, which may include
    /// writes that no other node has.
    fn set_aside(&self) -> Result<(), StoreError> {
        let copy = safety_copy::copy(&self.path)
            .map_err(|e| StoreError::io("keep a copy of", &self.path, e))?;
        log::warn!("the former content of the store is in {}", copy.display());
        Ok(())
    }
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

/// Creates an empty store under another name and then renames it, so `path` never holds an
/// incomplete store.
fn create(path: &Path) -> Result<(), StoreError> {
    let unfinished = path.with_extension("new");
    match fs::remove_file(&unfinished) {
        Err(e) if e.kind() != ErrorKind::NotFound => {
            return Err(StoreError::io("remove", &unfinished, e));
        }
        _ => {}
    }
    let database =
        builder().create(&unfinished).map_err(|e| StoreError::engine("create", &unfinished, e))?;
    transact(&database, &unfinished, |transaction| {
        transaction.open_table(LOG)?;
        transaction.open_table(SNAPSHOT)?;
        transaction.open_table(META)?.insert(FORMAT, [FORMAT_KNOWN].as_slice())?;
        Ok(())
    })?;
    drop(database);
    fs::rename(&unfinished, path).map_err(|e| StoreError::io("rename to", path, e))?;
    process::sync_folder_of(path).map_err(|e| StoreError::io("sync the folder of", path, e))
}

/// Runs `work` in one durable transaction, which is aborted if `work` fails. The commit has two
/// phases, because otherwise redb would silently undo a damaged newest transaction, and with it
/// perhaps a Raft vote.
fn transact(
    database: &Database,
    path: &Path,
    work: impl FnOnce(&WriteTransaction) -> Result<(), StoreProblem>,
) -> Result<(), StoreError> {
    let engine_error = |e: redb::Error| StoreError::engine("write", path, e);
    let mut transaction = database.begin_write().map_err(|e| engine_error(e.into()))?;
    transaction.set_durability(Durability::Immediate).map_err(|e| engine_error(e.into()))?;
    transaction.set_two_phase_commit(true);
    match work(&transaction) {
        Ok(()) => transaction.commit().map_err(|e| engine_error(e.into())),
        Err(problem) => {
            // Report the original error, even if the abort fails too.
            let _ = transaction.abort();
            Err(match problem {
                StoreProblem::Engine(e) => engine_error(*e),
                StoreProblem::Batch(what) => StoreError::Batch { what },
            })
        }
    }
}

enum StoreProblem {
    Engine(Box<redb::Error>),
    Batch(String),
}

impl<E: Into<redb::Error>> From<E> for StoreProblem {
    fn from(error: E) -> StoreProblem {
        StoreProblem::Engine(Box::new(error.into()))
    }
}

/// Writes a batch of Raft changes into the transaction, in this order: joining or leaving the Raft
/// group (the seat), snapshot, log entries, hard state. Fails if the entries would leave a gap in
/// the log.
fn apply(transaction: &WriteTransaction, batch: &StorageBatch) -> Result<(), StoreProblem> {
    let mut meta = transaction.open_table(META)?;
    let mut log = transaction.open_table(LOG)?;
    let mut pieces = transaction.open_table(SNAPSHOT)?;

    // Taking or leaving a Raft seat discards all earlier Raft state.
    if let Some(seat) = batch.seat {
        log.retain(|_, _| false)?;
        pieces.retain(|_, _| false)?;
        meta.remove(SNAPSHOT_HEAD)?;
        meta.remove(HARD_STATE)?;
        match seat {
            RaftSeat::Take(member) => meta.insert(MEMBER, member.0.to_le_bytes().as_slice())?,
            RaftSeat::Leave => meta.remove(MEMBER)?,
        };
    }

    if let Some(snapshot) = &batch.snapshot {
        pieces.retain(|_, _| false)?;
        for (number, piece) in (0u32..).zip(snapshot.data.chunks(PIECE_BYTES)) {
            pieces.insert(number, piece)?;
        }
        meta.insert(SNAPSHOT_HEAD, snapshot_head(snapshot).as_slice())?;
        if snapshot.reset_log {
            log.retain(|_, _| false)?;
        } else {
            log.retain_in(..=snapshot.index, |_, _| false)?;
        }
    }

    // New entries replace the stored entries from the same index on.
    if let Some(first) = batch.entries.first() {
        log.retain_in(first.index.., |_, _| false)?;
        let snapshot_index = meta
            .get(SNAPSHOT_HEAD)?
            .and_then(|head| SnapshotHead::parse(head.value()).map(|head| head.index));
        let mut last = log.last()?.map(|(index, _)| index.value()).or(snapshot_index);
        // Entries that the snapshot covers are not needed.
        for entry in batch
            .entries
            .iter()
            .filter(|entry| snapshot_index.is_none_or(|index| entry.index > index))
        {
            if last.is_some_and(|last| last + 1 != entry.index) {
                return Err(StoreProblem::Batch(format!(
                    "entry {} does not follow {}",
                    entry.index,
                    last.unwrap_or_default()
                )));
            }
            log.insert(entry.index, entry.bytes.as_slice())?;
            last = Some(entry.index);
        }
    }

    if let Some(hard_state) = &batch.hard_state {
        meta.insert(HARD_STATE, hard_state.as_slice())?;
    }
    Ok(())
}

/// Reads the whole store and checks every page's checksum, without changing the file. redb writes
/// to a file when it opens it, so it gets an overlay: a view of the file that keeps writes in
/// memory.
fn verify(path: &Path) -> Result<StoredState, StoreError> {
    let mut file = File::open(path).map_err(|e| StoreError::io("open", path, e))?;
    let metadata = file.metadata().map_err(|e| StoreError::io("look at", path, e))?;
    if !metadata.is_file() {
        return Err(StoreError::Foreign { path: path.into() });
    }
    if metadata.len() == 0 {
        return Err(StoreError::corrupt(path, "it is empty"));
    }

    let mut magic = [0; MAGIC.len() + 1];
    match file.read_exact(&mut magic) {
        Ok(()) if magic.starts_with(&MAGIC) => {}
        Ok(()) => return Err(StoreError::Foreign { path: path.into() }),
        Err(e) if e.kind() == ErrorKind::UnexpectedEof => {
            return Err(StoreError::corrupt(
                path,
                format!("it is cut off after {} bytes", metadata.len()),
            ));
        }
        Err(e) => return Err(StoreError::io("read", path, e)),
    }

    // The byte after the magic number holds redb's flags.
    let state = magic[MAGIC.len()];
    if state & STATE_UNCLEAN == 0 {
        // redb checks the pages only after a crash, and this file was closed cleanly.
        force_page_check(path, state)?;
    }

    let database = builder()
        .create_with_backend(overlay_of(path)?)
        .map_err(|e| StoreError::engine("check", path, e))?;
    let transaction = database.begin_read().map_err(|e| StoreError::engine("read", path, e))?;
    read(&transaction, path)
}

/// Makes redb verify the checksums of all pages in a file that was closed cleanly, by pretending
/// that it was not. `flags` is the flag byte from the file's header. The byte is changed only in an
/// overlay, a view of the file that keeps writes in memory.
fn force_page_check(path: &Path, flags: u8) -> Result<(), StoreError> {
    // Also clear the flag for two-phase commits, with which redb may trust the last commit and skip
    // the check.
    let flags_after_crash = (flags | STATE_UNCLEAN) & !STATE_TWO_PHASE;
    let overlay = overlay_of(path)?;
    overlay.write(STATE_AT, &[flags_after_crash]).map_err(|e| StoreError::io("read", path, e))?;

    let mut builder = builder();
    builder.set_repair_callback(|repair| {
        // redb normally reports the progress 0, 0.6 and 0.9. It reports 0.3 only if it has found
        // damage and is about to roll back the newest transaction. Turn that into an error.
        let has_found_damage = repair.progress() > 0.0 && repair.progress() < 0.5;
        if has_found_damage {
            repair.abort();
        }
    });
    builder.create_with_backend(overlay).map(drop).map_err(|e| StoreError::engine("check", path, e))
}

fn overlay_of(path: &Path) -> Result<Overlay, StoreError> {
    File::open(path).and_then(Overlay::over).map_err(|e| StoreError::io("open", path, e))
}

/// Reads the stored Raft state: member id, snapshot, log entries and hard state. Fails if the
/// file's format is unknown, the snapshot is incomplete or the log has a gap.
fn read(transaction: &ReadTransaction, path: &Path) -> Result<StoredState, StoreError> {
    let table_error = |e: TableError| match e {
        TableError::Storage(e) => StoreError::engine("read", path, e),
        // The tables are missing or belong to another program: it is a redb file, but not one that
        // discod wrote.
        _ => StoreError::Foreign { path: path.into() },
    };
    let read_error = |e: redb::StorageError| StoreError::engine("read", path, e);
    let meta = transaction.open_table(META).map_err(table_error)?;
    let value = |key: &str| Ok(meta.get(key).map_err(read_error)?.map(|v| v.value().to_vec()));

    match value(FORMAT)?.as_deref() {
        Some([FORMAT_KNOWN]) => {}
        Some([found]) => {
            return Err(StoreError::Version {
                path: path.into(),
                found: *found,
                known: FORMAT_KNOWN,
            });
        }
        _ => return Err(StoreError::Foreign { path: path.into() }),
    }
    let member = match value(MEMBER)? {
        None => None,
        Some(bytes) => Some(MemberId(
            number(&bytes)
                .ok_or_else(|| StoreError::corrupt(path, "its member id is malformed"))?,
        )),
    };
    let snapshot = match value(SNAPSHOT_HEAD)? {
        None => None,
        Some(bytes) => {
            let head = SnapshotHead::parse(&bytes)
                .ok_or_else(|| StoreError::corrupt(path, "its snapshot's head is malformed"))?;
            let pieces = transaction.open_table(SNAPSHOT).map_err(table_error)?;
            Some(read_snapshot(&head, &pieces, path)?)
        }
    };
    let log = transaction.open_table(LOG).map_err(table_error)?;
    let mut entries: Vec<LogRecord> = Vec::new();
    let mut last = snapshot.as_ref().map(|s| s.index);
    for record in log.iter().map_err(read_error)? {
        let (index, bytes) = record.map_err(read_error)?;
        let index = index.value();
        if last.is_some_and(|last| last + 1 != index) {
            return Err(StoreError::corrupt(
                path,
                format!("entry {index} follows {} in its log", last.unwrap_or_default()),
            ));
        }
        last = Some(index);
        entries.push(LogRecord { index, bytes: bytes.value().to_vec() });
    }
    Ok(StoredState { member, snapshot, entries, hard_state: value(HARD_STATE)? })
}

/// Joins the stored `pieces` of a Raft snapshot. Fails if their total length is not the one that
/// the snapshot's header `head` records. `path` names the store's file in errors.
fn read_snapshot(
    head: &SnapshotHead,
    pieces: &redb::ReadOnlyTable<u32, &'static [u8]>,
    path: &Path,
) -> Result<SnapshotRecord, StoreError> {
    let read_error = |e: redb::StorageError| StoreError::engine("read", path, e);
    let mut data = Vec::with_capacity(head.bytes);
    for row in pieces.iter().map_err(read_error)? {
        let (_number, piece) = row.map_err(read_error)?;
        data.extend_from_slice(piece.value());
    }
    if data.len() != head.bytes {
        return Err(StoreError::corrupt(
            path,
            format!("its snapshot has {} bytes instead of {}", data.len(), head.bytes),
        ));
    }
    // `reset_log` is an instruction for writing a snapshot, and means nothing here.
    Ok(SnapshotRecord {
        index: head.index,
        meta: head.meta.to_vec(),
        data: Arc::new(data),
        reset_log: false,
    })
}

/// The data stored about a snapshot besides its pieces: index, length of the data, metadata.
struct SnapshotHead<'a> {
    index: u64,
    bytes: usize,
    meta: &'a [u8],
}

impl SnapshotHead<'_> {
    fn parse(head: &[u8]) -> Option<SnapshotHead<'_>> {
        let (index, rest) = head.split_at_checked(8)?;
        let (bytes, meta) = rest.split_at_checked(8)?;
        let bytes = usize::try_from(number(bytes)?)
            .ok()
            .filter(|bytes| *bytes <= limits::SNAPSHOT_BYTES_MAX)?;
        Some(SnapshotHead { index: number(index)?, bytes, meta })
    }
}

fn snapshot_head(snapshot: &SnapshotRecord) -> Vec<u8> {
    let mut head = Vec::with_capacity(16 + snapshot.meta.len());
    head.extend_from_slice(&snapshot.index.to_le_bytes());
    head.extend_from_slice(&(snapshot.data.len() as u64).to_le_bytes());
    head.extend_from_slice(&snapshot.meta);
    head
}

fn number(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_le_bytes)
}
