//! Makes many files durable at about the cost of one.
//!
//! Each fsync(2) waits for the disk, so 20,000 of them take many seconds. One syncfs(2) does the
//! same work at once, but it also waits for what other programs have written, such as a busy
//! database. So a few files are synced one by one, and many files together.

use rustix::io::Errno;
use std::{
    collections::{BTreeMap, VecDeque},
    fs::{self, File},
    io, mem,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// Up to this many files are synced one by one.
const FEW_FILES: usize = 32;
/// Limits on the files that wait in a [`Batch`]. They take extra space, and a crash leaves them
/// behind.
const BATCH_FILES_MAX: u64 = 2_048;
const BATCH_BYTES_MAX: u64 = 64 << 20;
/// The space that a file may take beyond its length.
const BLOCK_BYTES: u64 = 4_096;

/// Collects written files and folders, and syncs them together.
#[derive(Default)]
pub(crate) struct Flush {
    files: Vec<File>,
    /// One open file on each file system that will be synced as a whole, by device. It is the first
    /// one, because syncfs(2) reports the write errors since its file was opened.
    file_systems: BTreeMap<u64, File>,
    /// The last file that got a plain fsync(2). On macOS, that leaves the data in the drive's cache,
    /// which one full sync at the end empties.
    last_synced: Option<File>,
}

impl Flush {
    /// Adds a file or folder that will not be written again.
    ///
    /// # Errors
    /// As fsync(2).
    pub(crate) fn add(&mut self, file: File) -> io::Result<()> {
        self.files.push(file);
        if self.files.len() <= FEW_FILES && self.file_systems.is_empty() {
            return Ok(());
        }

        for file in self.files.drain(..) {
            let device = file.metadata()?.dev();
            if self.file_systems.contains_key(&device) {
                continue;
            }
            if honors_syncfs(&file) {
                self.file_systems.insert(device, file);
            } else {
                if_supported(rustix::fs::fsync(&file).map_err(Into::into))?;
                self.last_synced = Some(file);
            }
        }
        Ok(())
    }

    /// Waits until everything that was added is on the disk.
    ///
    /// # Errors
    /// As fsync(2) and syncfs(2).
    pub(crate) fn finish(self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        self.file_systems.values().try_for_each(rustix::fs::syncfs)?;
        self.files.iter().chain(&self.last_synced).try_for_each(|it| if_supported(it.sync_all()))
    }
}

/// Ignores the error of a file system that has no way to sync a file or a folder.
fn if_supported(synced: io::Result<()>) -> io::Result<()> {
    let is_unsupported = |error: &io::Error| {
        Errno::from_io_error(error).is_some_and(|it| [Errno::INVAL, Errno::NOTSUP].contains(&it))
    };
    synced.or_else(|error| if is_unsupported(&error) { Ok(()) } else { Err(error) })
}

/// Whether syncfs(2) is known to be as good as fsync(2) for `file`. FUSE, for example, accepts the
/// call without passing it on.
fn honors_syncfs(file: &File) -> bool {
    // From linux/magic.h: ext4, XFS, Btrfs, F2FS, overlayfs and tmpfs. The last is ZFS.
    const KNOWN: [u32; 7] =
        [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x794c_7630, 0x0102_1994, 0x2fc1_2fc1];
    cfg!(target_os = "linux")
        && rustix::fs::fstatfs(file).is_ok_and(|about| KNOWN.contains(&(about.f_type as u32)))
}

/// Waits until the entries of these folders are on the disk.
///
/// # Errors
/// As open(2) and fsync(2).
pub fn sync_folders(folders: impl IntoIterator<Item = PathBuf>) -> io::Result<()> {
    let mut flush = Flush::default();
    folders.into_iter().try_for_each(|folder| flush.add(File::open(folder)?))?;
    flush.finish()
}

/// Waits until the file or folder `top`, and everything in it, is on the disk. Follows no links.
///
/// # Errors
/// As open(2) and fsync(2).
pub fn sync_tree(top: &Path) -> io::Result<()> {
    let mut flush = Flush::default();
    let mut pending = vec![(top.to_owned(), fs::symlink_metadata(top)?.file_type())];
    while let Some((path, kind)) = pending.pop() {
        if kind.is_dir() {
            for entry in fs::read_dir(&path)? {
                let entry = entry?;
                pending.push((entry.path(), entry.file_type()?));
            }
        }
        if kind.is_dir() || kind.is_file() {
            flush.add(File::open(&path)?)?;
        }
    }
    flush.finish()
}

/// Replaces many files, so that a power cut leaves each with its old or its new content.
///
/// The caller writes each file under a temporary name beside its destination. The batch syncs these
/// files together, and only then renames them. Dropping it deletes the files that still wait.
pub struct Batch {
    /// Moves a synced file from its temporary path to its destination.
    rename: fn(&Path, &Path) -> io::Result<()>,
    /// The temporary path and the destination of each file, oldest first.
    waiting: VecDeque<(PathBuf, PathBuf)>,
    /// The disk space that the caller has announced since the first waiting file.
    bytes: u64,
    flush: Flush,
}

impl Batch {
    pub fn new(rename: fn(&Path, &Path) -> io::Result<()>) -> Batch {
        Batch { rename, waiting: VecDeque::new(), bytes: 0, flush: Flush::default() }
    }

    /// Commits the batch if it is full. Call this before writing a file of `bytes`.
    ///
    /// Old files keep their space until the commit. So a batch is also full once it has taken half
    /// of the free space or inodes, and a copy needs no more room than one file after the other.
    ///
    /// # Errors
    /// As [`Batch::commit`].
    pub fn make_room(&mut self, bytes: u64) -> io::Result<()> {
        let bytes = bytes.saturating_add(BLOCK_BYTES);
        let Some((temporary, _)) = self.waiting.back() else {
            self.bytes = bytes;
            return Ok(());
        };

        self.bytes = self.bytes.saturating_add(bytes);
        let files = self.waiting.len() as u64;
        let fits = rustix::fs::statvfs(temporary.parent().unwrap_or(temporary)).is_ok_and(|disk| {
            let has_inodes = disk.f_files == 0 || files < disk.f_favail;
            has_inodes && self.bytes <= disk.f_bavail.saturating_mul(disk.f_frsize)
        });
        if !fits || files >= BATCH_FILES_MAX || self.bytes > BATCH_BYTES_MAX {
            self.commit()?;
            self.bytes = bytes;
        }
        Ok(())
    }

    /// Adds the complete `file` at `temporary`, which is to replace `destination`. A symbolic link
    /// has no `file`.
    ///
    /// # Errors
    /// As fsync(2). The waiting files are then deleted.
    pub fn add(
        &mut self,
        temporary: PathBuf,
        destination: PathBuf,
        file: Option<File>,
    ) -> io::Result<()> {
        self.waiting.push_back((temporary, destination));
        file.map_or(Ok(()), |file| self.flush.add(file)).inspect_err(|_| self.discard())
    }

    /// Syncs the waiting files, and moves them to their destinations. Does not sync their folders,
    /// so a power cut may still bring an old file back.
    ///
    /// # Errors
    /// As fsync(2) and rename(2). The files that were not moved are then deleted.
    pub fn commit(&mut self) -> io::Result<()> {
        let mut result = mem::take(&mut self.flush).finish();
        while result.is_ok()
            && let Some((temporary, destination)) = self.waiting.pop_front()
        {
            result = (self.rename)(&temporary, &destination);
            if result.is_err() {
                let _ = fs::remove_file(temporary);
            }
        }
        self.discard();
        result
    }

    fn discard(&mut self) {
        for (temporary, _) in self.waiting.drain(..) {
            let _ = fs::remove_file(temporary);
        }
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.discard();
    }
}
