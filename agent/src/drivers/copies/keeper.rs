//! Stores backup repositories on this node, each in the folder `copies/NUMBER` of the data dir, or
//! on a disk that cluster.js names. The files are encrypted, and this node does not need the key to
//! store them.

use crate::drivers::disk_space::{SpaceNeed, SpaceRequests};
use async_channel::{Receiver, Sender};
use disco_copies::{FolderStorage, GET_BYTES_MAX, RepositoryStorage, is_name};
use disco_model::{
    base::{codec, limits::OWN_DISK_PERCENT_MAX, shell},
    cluster::disk_space::ShortageCause,
};
use disco_os::{free_space, syscall::effective_uid};
use disco_runner::copies::message::{FileAnswer, FileRequest, FromChild, NAMES_MAX, PIECE_BYTES};
use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Read},
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

const DISK_IS_FULL: &str = "the disk of the node that keeps the backups is full";
/// An empty file that marks the repository of a device.
const DEVICE_MARK: &str = ".device";

/// The lengths of the files that devices are writing now. Several devices write at once, and must
/// not each count on the same free space.
static DEVICE_BYTES_ARRIVING: AtomicU64 = AtomicU64::new(0);

/// Returns the folder of a backup repository on this node. It is in `custom_dir` if that is not
/// empty, and otherwise in `default_dir`.
///
/// # Errors
/// The named folder cannot be used. The message says what to do.
pub(crate) fn folder_of(
    default_dir: &Path,
    custom_dir: &str,
    repository: u64,
) -> io::Result<PathBuf> {
    Ok(folder_of_cluster(default_dir, custom_dir)?.join(repository.to_string()))
}

/// Returns the folder that holds this cluster's backup repositories: `default_dir` if `custom_dir`
/// is empty. Otherwise checks the disk of `custom_dir`, and creates that folder if necessary.
pub(crate) fn folder_of_cluster(default_dir: &Path, custom_dir: &str) -> io::Result<PathBuf> {
    match Path::new(custom_dir).parent() {
        Some(declared) => {
            check_disk(declared, Path::new(custom_dir), default_dir).map(|()| custom_dir.into())
        }
        None => Ok(default_dir.to_owned()),
    }
}

/// Creates `cluster_dir`, this cluster's folder inside the backup folder `declared` that the user
/// has configured. The errors tell the user what to do.
///
/// `declared` must exist, and must not be on the disk of `/` or of the node's data dir. Otherwise
/// the empty mount point of a missing disk would silently receive the backups. `default_dir` is the
/// default backup folder, whose parent is the data dir.
fn check_disk(declared: &Path, cluster_dir: &Path, default_dir: &Path) -> io::Result<()> {
    let shown = declared.display();
    // The suggested commands use the numeric user id, because the daemon's user name varies.
    let user = effective_uid();
    let explain = |error: io::Error| {
        io::Error::other(match error.kind() {
            ErrorKind::NotFound => format!(
                "the node has no folder {shown}: mount the disk for backups, and create the \
                 folder on it with `install -d -o {user} {shown}`"
            ),
            ErrorKind::PermissionDenied => {
                format!(
                    "discod may not write to {shown}: run `chown {user} {}` on the node",
                    shell::word(&shown)
                )
            }
            ErrorKind::ReadOnlyFilesystem => format!(
                "{shown} is read-only: check its disk, or add `ReadWritePaths=-{shown}` to \
                 disco.service"
            ),
            _ => format!("cannot use {shown}: {error}"),
        })
    };
    let disk = fs::metadata(declared).map_err(explain)?.dev();
    let mut system_folders =
        default_dir.parent().into_iter().chain([Path::new("/")]).flat_map(fs::metadata);
    if system_folders.any(|metadata| metadata.dev() == disk) {
        return Err(io::Error::other(format!(
            "{shown} is on the node's own disk: mount the disk for backups there"
        )));
    }
    DirBuilder::new().recursive(true).mode(0o700).create(cluster_dir).map_err(explain)
}

/// The storage that holds the files of a repository: a local folder or a bucket.
pub(crate) trait RepositoryStore: RepositoryStorage {
    /// Whether to skip `put` for this file. That is necessary if the file exists and `put` could
    /// change its content.
    ///
    /// # Errors
    /// The storage failed, or cannot be reached.
    fn protects(&mut self, name: &str) -> io::Result<bool>;

    /// Returns how many more bytes may be stored. Pruning may also use the space that is normally
    /// kept free, because it frees more than it writes.
    ///
    /// # Errors
    /// The storage failed.
    fn room(&self, prunes: bool) -> io::Result<u64>;

    /// Locks the repository until the result is dropped: exclusively for pruning, and otherwise
    /// shared. Waits for a conflicting lock. Returns `None` if there is nothing to lock.
    ///
    /// # Errors
    /// The storage failed.
    fn lock(&self, _prunes: bool) -> io::Result<Option<File>> {
        Ok(None)
    }

    /// Called when `length` more bytes do not fit. Frees the space if the storage can do that now.
    /// `is_whole` says that they are for a whole backup, and not for its next file.
    ///
    /// # Errors
    /// They still do not fit. The message is for the user.
    fn make_room(&mut self, _length: u64, _is_whole: bool) -> io::Result<()> {
        Err(io::Error::new(ErrorKind::StorageFull, DISK_IS_FULL))
    }
}

/// What a repository on this node is opened for. That decides how much of the disk it may fill.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    /// Backups leave the node's reserve free.
    InDataDir,
    /// The same, in a folder that cluster.js names.
    InFolder,
    /// A scheduled backup on its volume's own disk fills that only up to `OWN_DISK_PERCENT_MAX`. The
    /// backups of devices do not count as used space here, or they would displace this one.
    OwnDisk,
    /// A device's backup fills the disk only up to `OWN_DISK_PERCENT_MAX`, and leaves a part of
    /// that to the other devices (see `left_for_other_devices`).
    Device,
    ReadOnly,
}

/// A repository on this node.
pub(crate) struct NodeFiles {
    folder: FolderStorage,
    number: u64,
    usage: Usage,
    room: Arc<SpaceRequests>,
    written: u64,
    /// For a device's repository: its size when it was opened.
    stored_bytes: u64,
    /// The used bytes that do not count towards `OWN_DISK_PERCENT_MAX`.
    ignored_bytes: u64,
}

impl NodeFiles {
    /// Opens the repository with this `number` in `folder`. When it lacks space, it asks `room`.
    ///
    /// # Errors
    /// The folder for a device cannot be made.
    pub(crate) fn new(
        folder: PathBuf,
        number: u64,
        usage: Usage,
        room: Arc<SpaceRequests>,
    ) -> io::Result<NodeFiles> {
        let ignored_bytes = match usage {
            Usage::OwnDisk => folder.parent().map_or(0, bytes_of_devices),
            _ => 0,
        };
        let stored_bytes = if usage == Usage::Device { bytes_in(&folder) } else { 0 };
        let folder = FolderStorage(folder);
        let files =
            NodeFiles { folder, number, usage, room, written: 0, stored_bytes, ignored_bytes };
        if usage == Usage::Device {
            files.open()?;
            File::create(files.folder.0.join(DEVICE_MARK))?;
        }
        Ok(files)
    }

    /// Opens the repository at `path`, which an earlier cluster has left, for reading only.
    ///
    /// # Errors
    /// This node does not have it. The message says what to do.
    pub(crate) fn read_only(path: &str) -> io::Result<NodeFiles> {
        fs::read_dir(path).map_err(|error| {
            let remedy = match error.kind() {
                ErrorKind::PermissionDenied => "the user disco must be able to read it",
                _ => "mount its disk on a node, below /mnt or /media",
            };
            io::Error::other(format!("cannot read {path}: {error}; {remedy}"))
        })?;
        NodeFiles::new(path.into(), 0, Usage::ReadOnly, Arc::default())
    }

    fn open(&self) -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder.0)?;
        File::open(&self.folder.0)
    }

    /// Returns how many bytes backups must leave free for the node, and how many they must leave
    /// free to stay below `OWN_DISK_PERCENT_MAX`, which for a device includes the others' part.
    fn floors(&self) -> io::Result<(u64, u64)> {
        let (total, _) = free_space::size(&self.folder.0)?;
        let reserve = free_space::reserve(total);
        // This much more is for the node's own images and volumes.
        let spared = (total / 10).min(10 << 30);
        if !matches!(self.usage, Usage::OwnDisk | Usage::Device) {
            return Ok((reserve + spared, 0));
        }
        let at_limit = free_space::free_at_percent(&self.folder.0, OWN_DISK_PERCENT_MAX)?;
        if self.usage == Usage::Device {
            let own_bytes = self.stored_bytes.saturating_add(self.written);
            return Ok((reserve, at_limit + left_for_other_devices(own_bytes, total)));
        }
        // Even beside the backups of devices, the node keeps all of its reserve.
        let for_node = if self.ignored_bytes > 0 { reserve + spared } else { reserve };
        Ok((for_node, at_limit.saturating_sub(self.ignored_bytes)))
    }

    /// Returns what the node must free so that `length` more bytes fit.
    fn need(&self, length: u64, is_whole: bool) -> io::Result<SpaceNeed> {
        let (for_node, at_limit) = self.floors()?;
        let repository = self.number;
        let cause = match self.usage {
            Usage::InFolder => ShortageCause::BackupInFolder(repository),
            Usage::Device => ShortageCause::DeviceBackup(repository),
            _ => ShortageCause::Backup { repository, counts_devices: for_node >= at_limit },
        };
        Ok(SpaceNeed {
            cause,
            // The repository's own folder may be deleted while the need lasts.
            folder: self.folder.0.parent().unwrap_or(&self.folder.0).to_owned(),
            free_bytes: for_node.max(at_limit).saturating_add(length),
            is_whole,
            is_for_leader: false,
        })
    }
}

/// Returns how much of the space for backups a device's repository of `own_bytes` must leave
/// unused: as much as it takes itself, up to a tenth of the disk. So a repository that keeps
/// growing is refused while the smaller ones still fit.
fn left_for_other_devices(own_bytes: u64, disk_bytes: u64) -> u64 {
    own_bytes.min(disk_bytes / 10)
}

/// Returns the disk space of the devices' repositories in `backups_dir`.
fn bytes_of_devices(backups_dir: &Path) -> u64 {
    let folders =
        fs::read_dir(backups_dir).into_iter().flatten().flatten().map(|entry| entry.path());
    folders.filter(|folder| folder.join(DEVICE_MARK).exists()).map(|folder| bytes_in(&folder)).sum()
}

fn bytes_in(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let bytes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(metadata.blocks() * 512 + if metadata.is_dir() { bytes_in(&entry.path()) } else { 0 })
    });
    bytes.sum()
}

impl RepositoryStorage for NodeFiles {
    fn put(&mut self, name: &str, length: u64, content: &mut dyn Read) -> io::Result<()> {
        if self.usage == Usage::ReadOnly {
            return Err(ErrorKind::ReadOnlyFilesystem.into());
        }
        self.written += length;
        if self.usage != Usage::Device {
            return self.folder.put(name, length, content);
        }
        let arriving = DEVICE_BYTES_ARRIVING.fetch_add(length, Ordering::Relaxed) + length;
        let stored =
            has_room(self, false, arriving).and_then(|()| self.folder.put(name, length, content));
        DEVICE_BYTES_ARRIVING.fetch_sub(length, Ordering::Relaxed);
        stored
    }

    fn get(&mut self, name: &str, from: u64, length: u64) -> io::Result<Vec<u8>> {
        self.folder.get(name, from, length)
    }

    fn stream(
        &mut self,
        name: &str,
        from: u64,
        length: u64,
        sink: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        self.folder.stream(name, from, length, sink)
    }

    fn list(&mut self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        self.folder.list(folder)
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        self.folder.delete(name)
    }
}

impl RepositoryStore for NodeFiles {
    fn protects(&mut self, name: &str) -> io::Result<bool> {
        Ok(is_name(name) && self.folder.0.join(name).exists())
    }

    fn room(&self, is_pruning: bool) -> io::Result<u64> {
        self.open()?;
        let (_, free) = free_space::size(&self.folder.0)?;
        let (for_node, at_limit) = if is_pruning { (0, 0) } else { self.floors()? };
        Ok(free.saturating_sub(for_node.max(at_limit)))
    }

    fn lock(&self, is_pruning: bool) -> io::Result<Option<File>> {
        // A repository that does not exist yet has nothing to prune.
        let Ok(folder) = File::open(&self.folder.0) else { return Ok(None) };
        if is_pruning { folder.lock() } else { folder.lock_shared() }?;
        if is_pruning {
            self.folder.delete_unfinished()?;
        }
        Ok(Some(folder))
    }

    /// Waits while the node deletes its caches and trims its logs. If that is not enough, asks for
    /// old versions and backups too, and fails, because a repository in use cannot be pruned. The
    /// backup's total size is unknown, and the next attempt stores everything again. So that request
    /// includes all that this attempt has written.
    fn make_room(&mut self, length: u64, is_whole: bool) -> io::Result<()> {
        let need = self.need(length, is_whole)?;
        let is_in_data_dir = !matches!(self.usage, Usage::InFolder | Usage::ReadOnly);
        if is_in_data_dir && self.room.wait_for_cleaner(&need) {
            return Ok(());
        }
        let free_bytes = need.free_bytes.saturating_add(self.written);
        self.room.want_for_backup(SpaceNeed { free_bytes, is_for_leader: true, ..need });
        if !matches!(self.usage, Usage::OwnDisk | Usage::Device) {
            return Err(io::Error::new(ErrorKind::StorageFull, DISK_IS_FULL));
        }

        // The cluster prunes only repositories that have a backup.
        if self.folder.list("snapshots").is_ok_and(|snapshots| snapshots.is_empty())
            && let Err(error) = fs::remove_dir_all(&self.folder.0)
        {
            log::warn!("cannot delete an unfinished backup: {error}");
        }
        let mut reason =
            format!("it would fill the server's own disk beyond {OWN_DISK_PERCENT_MAX} %");
        if self.usage == Usage::Device {
            reason += ", counting the space that it must leave for other devices";
        }
        Err(io::Error::new(ErrorKind::StorageFull, reason))
    }
}

/// Answers the file requests of a process that works on the backup repository `files`, until
/// `requests` is closed. Each request's answers end with `Done` or `Failed`. This blocks, so it
/// needs a thread of its own.
///
/// With `is_pruning`, files may be deleted, and a repository in a local folder is locked
/// exclusively.
pub(crate) fn serve(
    files: &mut dyn RepositoryStore,
    is_pruning: bool,
    requests: &Receiver<Vec<u8>>,
    answers: &Sender<Vec<u8>>,
) {
    // The lock is exclusive for pruning, and otherwise shared. Only pruning deletes files, and it
    // must not run without the lock.
    let lock = files.lock(is_pruning);
    let lacks_required_lock = is_pruning && lock.is_err();
    while let Ok(request) = requests.recv_blocking() {
        let result = match codec::decode::<FromChild>(&request) {
            _ if lacks_required_lock => {
                Err(io::Error::other("the backup repository cannot be locked"))
            }
            Ok(FromChild::Request(request)) => {
                answer(files, is_pruning, request, requests, answers)
            }
            _ => Err(io::Error::new(ErrorKind::InvalidData, "an unknown request")),
        };
        let final_answer = match result {
            Ok(()) => FileAnswer::Done,
            Err(error) => FileAnswer::Failed {
                // A file on a bad sector is lost like a missing one.
                is_missing: error.kind() == ErrorKind::NotFound
                    || error.raw_os_error() == Some(libc::EIO),
                is_full: error.kind() == ErrorKind::StorageFull,
                why: error.to_string(),
            },
        };
        if send(answers, &final_answer).is_err() {
            return;
        }
    }
}

/// Carries out one `request` on the backup repository `files`, and sends any data to `answers`. The
/// caller sends the final `Done` or `Failed`. The content of a `Put` follows in `requests`. Only a
/// pruning process may delete files.
fn answer(
    files: &mut dyn RepositoryStore,
    is_pruning: bool,
    request: FileRequest,
    requests: &Receiver<Vec<u8>>,
    answers: &Sender<Vec<u8>>,
) -> io::Result<()> {
    match request {
        FileRequest::Put { name, length } => {
            // `content` reads the file's `length` bytes from the next messages in `requests`.
            let mut content = Content { requests, left: length, piece: Vec::new(), position: 0 };

            // The files under `data/` hold the backed-up data. They may have up to 4 GiB, because
            // the whole listing of a huge folder must fit into one of them. All other files must be
            // small enough to read with one request.
            let length_max =
                if name.starts_with("data/") { u32::MAX.into() } else { GET_BYTES_MAX };
            // Never overwrite an existing file, so that even the node that holds the volume cannot
            // damage earlier backups. `protects` returns true for a file that exists and must be
            // kept.
            let stored = match files.protects(&name) {
                Err(error) => Err(error),
                // The file exists, so skip the write and report success.
                Ok(true) => Ok(()),
                // Pruning may use all the free space, because it frees more than it writes.
                _ if length <= length_max => has_room(files, is_pruning, length)
                    .and_then(|()| files.put(&name, length, &mut content)),
                _ => Err(io::Error::new(
                    ErrorKind::InvalidInput,
                    format!("a file of {length} bytes is too large"),
                )),
            };
            // Discard any unread data: the sender reads the answer only after it has sent the whole
            // file.
            let discarded = io::copy(&mut content, &mut io::sink());
            stored.and(discarded.map(drop))
        }
        FileRequest::Get { name, from, length } => {
            // A `length` of 0 means: read to the end of the file.
            let length = if length == 0 { GET_BYTES_MAX } else { length.min(GET_BYTES_MAX) };
            send_part(files, &name, from, length, answers)
        }
        FileRequest::List(folder) => {
            let listing = files.list(&folder)?;
            listing
                .chunks(NAMES_MAX)
                .try_for_each(|batch| send(answers, &FileAnswer::Files(batch.to_vec())))
        }
        FileRequest::Delete(name) if is_pruning => files.delete(&name),
        FileRequest::Delete(name) => Err(io::Error::new(
            ErrorKind::PermissionDenied,
            format!("deleting {name} is not allowed"),
        )),
        FileRequest::FreeBytes => send(answers, &FileAnswer::FreeBytes(files.room(is_pruning)?)),
        FileRequest::MakeRoom(bytes) if files.room(false)? < bytes => files.make_room(bytes, true),
        FileRequest::MakeRoom(_) => Ok(()),
        FileRequest::Data(_) => Err(io::Error::new(
            ErrorKind::InvalidData,
            "received backup data that belongs to no file",
        )),
    }
}

/// Sends up to `length` bytes of the file `name` from `offset`, in messages of at most
/// `PIECE_BYTES`, without holding the whole range in memory if the storage can stream it.
fn send_part(
    files: &mut dyn RepositoryStore,
    name: &str,
    offset: u64,
    length: u64,
    answers: &Sender<Vec<u8>>,
) -> io::Result<()> {
    let mut piece = Vec::with_capacity(PIECE_BYTES.min(length as usize));
    let mut sent = Ok(());
    files.stream(name, offset, length, &mut |mut bytes| {
        while !bytes.is_empty() && sent.is_ok() {
            if piece.len() == PIECE_BYTES {
                let full = std::mem::replace(&mut piece, Vec::with_capacity(PIECE_BYTES));
                sent = send(answers, &FileAnswer::Data(full));
            }
            let (head, tail) = bytes.split_at(bytes.len().min(PIECE_BYTES - piece.len()));
            piece.extend_from_slice(head);
            bytes = tail;
        }
    })?;
    sent?;
    if piece.is_empty() { Ok(()) } else { send(answers, &FileAnswer::Data(piece)) }
}

fn send(answers: &Sender<Vec<u8>>, answer: &FileAnswer) -> io::Result<()> {
    answers.send_blocking(codec::encode(answer)).map_err(|_| ErrorKind::BrokenPipe.into())
}

/// Fails if `files` has no space for `length` more bytes, and cannot free it now.
fn has_room(files: &mut dyn RepositoryStore, is_pruning: bool, length: u64) -> io::Result<()> {
    match files.room(is_pruning)? < length {
        false => Ok(()),
        true if is_pruning => Err(io::Error::new(ErrorKind::StorageFull, DISK_IS_FULL)),
        true => files.make_room(length, false),
    }
}

/// A reader for the content of a file, which arrives as `Data` messages after its `Put` request.
struct Content<'a> {
    requests: &'a Receiver<Vec<u8>>,
    left: u64,
    piece: Vec<u8>,
    /// How much of the piece was read.
    position: usize,
}

impl Read for Content<'_> {
    /// Reads the file's content from the `Data` messages that follow its `Put` request, until the
    /// announced length is reached.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position == self.piece.len() {
            if self.left == 0 {
                return Ok(0);
            }
            let next = self
                .requests
                .recv_blocking()
                .map_err(|_| io::Error::from(ErrorKind::UnexpectedEof))?;
            self.piece = match codec::decode::<FromChild>(&next) {
                Ok(FromChild::Request(FileRequest::Data(piece)))
                    if !piece.is_empty() && piece.len() as u64 <= self.left =>
                {
                    piece
                }
                // The sender cannot read the rest of its file, or does not follow the protocol.
                _ => {
                    self.left = 0;
                    self.piece.clear();
                    self.position = 0;
                    return Err(io::Error::new(
                        ErrorKind::InvalidData,
                        "the file's data is incomplete",
                    ));
                }
            };
            (self.left, self.position) = (self.left - self.piece.len() as u64, 0);
        }
        let count = buffer.len().min(self.piece.len() - self.position);
        buffer[..count].copy_from_slice(&self.piece[self.position..self.position + count]);
        self.position += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread;

    fn open(folder: PathBuf, usage: Usage) -> NodeFiles {
        NodeFiles::new(folder, 7, usage, Arc::default()).expect("the disk works")
    }

    /// Returns a length that fills the disk beyond 85 %.
    fn too_much(folder: &Path) -> u64 {
        let at_limit = free_space::free_at_percent(folder, 85).expect("the disk works");
        free_space::size(folder).expect("the disk works").1.saturating_sub(at_limit) + 1
    }

    /// Runs `work` beside a disk cleaner that is asked once, and has nothing to delete.
    fn with_cleaner<T>(files: &mut NodeFiles, work: impl FnOnce(&mut NodeFiles) -> T) -> T {
        let room = files.room.clone();
        let cleaner = thread::spawn(move || {
            futures_lite::future::block_on(room.news());
            let needs = room.needs_of_backups();
            assert!(matches!(&needs[..], [need] if !need.is_for_leader), "{needs:?}");
            room.end(&needs[0]);
        });
        let result = work(files);
        cleaner.join().expect("the node is asked before the leader");
        result
    }

    #[test]
    fn a_backup_that_spares_the_disk_leaves_a_fifth_of_it_and_no_unfinished_first_backup() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let name = |kind: &str| format!("{kind}/{}", "ab".repeat(32));
        for (kind, stays) in [("index", false), ("snapshots", true)] {
            let mut files = open(folder.path().join(kind), Usage::OwnDisk);
            files.put(&name(kind), 1, &mut &b"x"[..]).expect("the disk works");
            let length = too_much(folder.path());
            let result = with_cleaner(&mut files, |files| has_room(files, false, length));
            let error = result.expect_err("85 % is too much");
            assert!(error.to_string().contains("beyond 80 %"), "{error}");
            assert_eq!(files.get(&name(kind), 0, 0).is_ok(), stays);
        }
    }

    #[test]
    fn a_device_stays_below_the_limit_and_its_backups_do_not_count_against_the_servers() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let name = format!("snapshots/{}", "ab".repeat(32));
        let mut device = open(folder.path().join("1"), Usage::Device);
        let length = too_much(folder.path());
        let result = with_cleaner(&mut device, |files| files.put(&name, length, &mut io::empty()));
        assert_eq!(result.expect_err("85 % is too much").kind(), ErrorKind::StorageFull);

        let ignored = || open(folder.path().join("3"), Usage::OwnDisk).ignored_bytes >> 20;
        let megabyte = vec![1; 1 << 20];
        let store = |number: &str| {
            let mut files = FolderStorage(folder.path().join(number));
            files.put(&name, 1 << 20, &mut &megabyte[..]).expect("the disk works");
        };
        store("2");
        assert_eq!(ignored(), 0, "that is a server's repository");
        open(folder.path().join("1"), Usage::Device);
        store("1");
        assert_eq!(ignored(), 1);
    }

    #[test]
    fn a_large_repository_of_a_device_leaves_space_that_a_small_one_may_use() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (total, _) = free_space::size(folder.path()).expect("the disk works");
        let must_leave = |stored_bytes| {
            let files = NodeFiles { stored_bytes, ..open(folder.path().join("1"), Usage::Device) };
            files.floors().expect("the disk works").1
        };
        // Other programs may write to the disk meanwhile.
        let is_about = |bytes: u64, expected: u64| bytes.abs_diff(expected) < total / 100;
        assert!(is_about(must_leave(1 << 20), must_leave(0)));
        assert!(is_about(must_leave(total / 20), must_leave(0) + total / 20));
        assert!(is_about(must_leave(total / 2), must_leave(0) + total / 10));
    }

    #[test]
    fn only_a_backup_that_does_not_fit_asks_for_room_and_first_asks_the_node() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut files = open(folder.path().join("7"), Usage::OwnDisk);
        has_room(&mut files, false, 0).expect("nothing always fits");
        assert!(files.room.needs_of_backups().is_empty());

        let result = with_cleaner(&mut files, |files| has_room(files, false, u64::MAX / 2));
        result.expect_err("no disk is that large");
        let needs = files.room.needs_of_backups();
        let is_own = |need: &SpaceNeed| need.is_for_leader && need.cause.repository() == Some(7);
        assert!(matches!(&needs[..], [need] if is_own(need)), "{needs:?}");
    }

    #[test]
    fn files_go_in_and_out_in_pieces_and_a_failed_one_does_not_disturb_the_next() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (to_keeper, asks) = async_channel::unbounded();
        let (answers, from_keeper) = async_channel::unbounded();
        let name = format!("index/{}", "ab".repeat(32));
        let data: Vec<u8> = (0..PIECE_BYTES * 2 + 7).map(|number| number as u8).collect();
        let put = |name: &str| {
            let pieces = data.chunks(PIECE_BYTES).map(|piece| FileRequest::Data(piece.to_vec()));
            [FileRequest::Put { name: name.into(), length: data.len() as u64 }]
                .into_iter()
                .chain(pieces)
                .collect::<Vec<_>>()
        };
        let rest = [
            FileRequest::Get { name: name.clone(), from: 5, length: 0 },
            FileRequest::FreeBytes,
            FileRequest::List("index".into()),
            FileRequest::Delete(name.clone()),
            FileRequest::Get { name: name.replace('a', "c"), from: 0, length: 1 },
        ];
        for ask in put("../../etc/passwd").into_iter().chain(put(&name)).chain(rest) {
            to_keeper.try_send(codec::encode(&FromChild::Request(ask))).expect("it is unbounded");
        }
        drop(to_keeper);
        serve(&mut open(folder.path().join("7"), Usage::InDataDir), false, &asks, &answers);
        drop(answers);
        let mut got = Vec::new();
        let mut others = Vec::new();
        while let Ok(answer) = from_keeper.try_recv() {
            match codec::decode(&answer).expect("an answer") {
                FileAnswer::Data(piece) => got.extend(piece),
                FileAnswer::Failed { is_missing, .. } => {
                    others.push(if is_missing { "missing" } else { "failed" }.to_owned())
                }
                FileAnswer::Done => others.push("done".into()),
                FileAnswer::FreeBytes(bytes) => others.push(format!("room {}", bytes > 0)),
                FileAnswer::Files(files) => {
                    others.push(format!("{}", files == [(name.clone(), data.len() as u64)]))
                }
            }
        }
        assert!(got == data[5..], "{} bytes", got.len());
        assert_eq!(
            others,
            ["failed", "done", "done", "room true", "done", "true", "done", "failed", "missing"]
        );
    }
}
