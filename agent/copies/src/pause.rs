//! For a consistent backup, the services that use the data are paused during its last step. To keep
//! that pause short, changed data is only saved on this machine, and is processed afterwards.
//!
//! If the file system supports it, a changed file is *cloned*: it gets a reflink copy, which reads
//! no data. Otherwise its changed ranges are copied to a temporary file ("set aside").

use crate::{Error, pieces::FilePiece, spool::Spool};
use rustix::{
    fd::BorrowedFd,
    fs::{Mode, OFlags, fstatvfs, ioctl_ficlone, openat},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

/// Smaller files are not cloned. Reading them is faster, because a clone waits until the file's
/// dirty pages are on the disk.
const CLONE_BYTES_MIN: u64 = 256 << 10;
/// Cloning requires free disk space: a quarter of the clones' total size, or this much if that is
/// less. While a clone exists, the services need new space for all that they overwrite.
const REQUIRED_FREE_BYTES_MAX: u64 = 4 << 30;
/// Each clone needs a descriptor. This many are left for folders and packs.
const OTHER_DESCRIPTORS: u64 = 512;
const BUFFER_BYTES: u64 = 128 << 10;

/// Pauses the services when called with `true`, and resumes them when called with `false`.
pub(crate) type PauseControl<'a> = &'a mut dyn FnMut(bool) -> io::Result<()>;

/// The services are paused from [`Pause::begin`] until [`Pause::end`], or until the time is up.
pub(crate) struct Pause<'a> {
    switch: PauseControl<'a>,
    began: Instant,
    limit: Duration,
    is_late: bool,
}

impl<'a> Pause<'a> {
    /// Pauses the services by calling `set_paused(true)`, for at most `limit`. If that fails,
    /// resumes them and returns an error.
    pub(crate) fn begin(set_paused: PauseControl<'a>, limit: Duration) -> Result<Pause<'a>, Error> {
        let began = Instant::now();
        if let Err(source) = set_paused(true) {
            // Some of the services may be paused.
            set_paused(false).map_err(|source| Error::Pause { action: "resume", source })?;
            return Err(Error::Pause { action: "pause", source });
        }
        Ok(Pause { switch: set_paused, began, limit, is_late: false })
    }

    /// Resumes the services if the pause has exceeded its limit. The caller keeps reading the
    /// changed files anyway, so that `end` can report how long the pause would have to be.
    pub(crate) fn tick(&mut self) {
        if !self.is_late && self.began.elapsed() > self.limit {
            self.is_late = true;
            // This fails if the parent process, which also watches the time, has resumed them
            // already.
            let _ = (self.switch)(false);
        }
    }

    /// Resumes the services, and returns how long they were paused. Fails if the pause exceeded its
    /// limit.
    pub(crate) fn end(mut self) -> Result<Duration, Error> {
        self.tick();
        if self.is_late {
            return Err(Error::PauseTooShort { limit: self.limit, needed: self.began.elapsed() });
        }
        (self.switch)(false).map_err(|source| Error::Pause { action: "resume", source })?;
        Ok(self.began.elapsed())
    }
}

/// The changed data, as it was captured during the pause.
pub(crate) struct HeldChanges<'a> {
    spool: Spool<'a>,
    /// A temporary file with the changed parts of the files that were not cloned.
    pub aside: File,
    aside_bytes: u64,
    /// The reflink copies, in the order in which the backup has listed their files. Each clone is
    /// closed as soon as it is read: while it exists, the services' writes fragment the file, which
    /// slows down later cloning.
    pub clones: VecDeque<File>,
    clones_max: u64,
    cloned_bytes: u64,
    /// The file system can clone, and every large file so far was cloned.
    pub is_cloned: bool,
}

impl<'a> HeldChanges<'a> {
    /// Creates an empty store for the data that a backup captures while the services are paused.
    /// Tests whether all `folders` support cloning files (reflinks), by cloning an empty file in
    /// each.
    pub(crate) fn new<'f>(
        spool: Spool<'a>,
        mut folders: impl Iterator<Item = BorrowedFd<'f>>,
    ) -> Result<HeldChanges<'a>, Error> {
        let can_clone = folders.all(|folder| {
            create_unnamed_file(folder).and_then(|empty| clone(folder, &empty)).is_ok()
        });

        // Each clone stays open until it is read, so the limit of open files bounds their number.
        let clones_max =
            if can_clone { raise_open_files_limit().saturating_sub(OTHER_DESCRIPTORS) } else { 0 };
        Ok(HeldChanges {
            spool,
            aside: spool.file()?,
            aside_bytes: 0,
            clones: VecDeque::new(),
            clones_max,
            cloned_bytes: 0,
            is_cloned: can_clone,
        })
    }

    /// Captures the current content of `file`, which is in `folder` and has `size` bytes, by making
    /// an unnamed reflink copy of it. Returns false if the caller must read the file instead,
    /// because it is small or cannot be cloned.
    pub(crate) fn try_clone(&mut self, folder: BorrowedFd<'_>, file: &File, size: u64) -> bool {
        if size < CLONE_BYTES_MIN {
            return false;
        }

        let bytes = self.cloned_bytes.saturating_add(size);
        let has_spare_descriptor = (self.clones.len() as u64) < self.clones_max;
        if has_spare_descriptor
            && has_space_for_clones(file, bytes)
            && let Ok(clone) = clone(folder, file)
        {
            self.clones.push_back(clone);
            self.cloned_bytes = bytes;
            return true;
        }

        // Record for the backup's summary that not all large files could be cloned.
        self.is_cloned = false;
        false
    }

    /// Copies the changed ranges of `file` to the temporary file `self.aside`. Returns false, and
    /// copies nothing, if the temporary file would exceed its size limit.
    ///
    /// The changed ranges are the `Unread` items of `pieces`, which means "not in the backup yet".
    /// Each stays `Unread`, but its offsets then refer to the temporary file.
    ///
    /// `pause` resumes the services if this takes too long. `failed` converts a read error.
    pub(crate) fn try_set_aside(
        &mut self,
        file: &File,
        pieces: &mut [FilePiece],
        pause: &mut Pause<'_>,
        failed: &dyn Fn(io::Error) -> Error,
    ) -> Result<bool, Error> {
        let bytes: u64 = pieces
            .iter()
            .filter(|piece| matches!(piece, FilePiece::Unread { .. }))
            .map(FilePiece::length)
            .sum();
        if self.aside_bytes + bytes > self.spool.bytes_max() {
            return Ok(false);
        }

        let mut buffer = vec![0; bytes.min(BUFFER_BYTES) as usize];
        for piece in pieces {
            let FilePiece::Unread { mut from, to } = *piece else { continue };
            let start = self.aside_bytes;
            while from < to {
                pause.tick();
                let length = file
                    .read_at(&mut buffer[..(to - from).min(BUFFER_BYTES) as usize], from)
                    .map_err(failed)?;
                if length == 0 {
                    break;
                }
                self.aside
                    .write_all_at(&buffer[..length], self.aside_bytes)
                    .map_err(|error| self.spool.failed(error))?;
                from += length as u64;
                self.aside_bytes += length as u64;
            }
            *piece = FilePiece::Unread { from: start, to: self.aside_bytes };
        }
        Ok(true)
    }
}

/// Returns whether the disk of `file` has enough free space for clones of `cloned_bytes` in total.
/// While clones exist, the services need new space for all that they overwrite.
fn has_space_for_clones(file: &File, cloned_bytes: u64) -> bool {
    let required_bytes = (cloned_bytes / 4).min(REQUIRED_FREE_BYTES_MAX);
    fstatvfs(file).is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= required_bytes)
}

/// Clones `file` into an unnamed file in `folder`, which is the file's own folder. The clone must
/// be on the same mount, and on btrfs it must inherit the same flags.
fn clone(folder: BorrowedFd<'_>, file: &File) -> io::Result<File> {
    let clone = create_unnamed_file(folder)?;
    ioctl_ficlone(&clone, file)?;
    Ok(clone)
}

/// Creates an unnamed file, which the services cannot see. The folder's timestamps do not change.
fn create_unnamed_file(folder: BorrowedFd<'_>) -> io::Result<File> {
    Ok(openat(
        folder,
        ".",
        OFlags::TMPFILE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC,
        Mode::RUSR | Mode::WUSR,
    )?
    .into())
}

/// Raises this process's limit of open files to the hard limit, and returns the resulting limit.
fn raise_open_files_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .map_or(current, |()| maximum)
        .unwrap_or(u64::MAX)
}
