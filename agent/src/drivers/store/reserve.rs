//! The file of the Raft store (a redb database). It preallocates disk space beyond its end, so that
//! a manager can still write after other programs have filled the disk.
//!
//! The space must belong to this file. Blocks that are freed on a full ext4 disk may only refill
//! the reserve for root, which a container can use up but the unprivileged daemon cannot use.

use disco_model::base::limits::DISK_RESERVE_BYTES;
use disco_os::{free_space, reserve::DiskReserve};
use redb::{BackendError, DatabaseError, StorageBackend, backends::FileBackend};
use rustix::fs::{FallocateFlags, fallocate};
use std::{
    fs::{File, OpenOptions},
    io::{self, ErrorKind},
    ops::Bound,
    path::Path,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

#[derive(Debug)]
pub(super) struct ReservingFile {
    inner: FileBackend,
    file: File,
    /// The length that redb has set. The file itself may be longer, because it is not shrunk while
    /// disk space is short.
    length: AtomicU64,
    /// Reserved space outside this file, which is freed if a write finds the disk full.
    /// Preallocation does not help on a copy-on-write file system, where each write needs new
    /// blocks.
    reserve: DiskReserve,
}

impl ReservingFile {
    pub(super) fn open(path: &Path) -> Result<ReservingFile, DatabaseError> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let length = file.metadata()?.len().into();
        let reserve = DiskReserve::of(path.parent().unwrap_or(path));
        let reserved =
            ReservingFile { inner: FileBackend::new(file.try_clone()?)?, file, length, reserve };
        reserved.preallocate_beyond_end();
        Ok(reserved)
    }

    fn disk_has_free_space(&self) -> bool {
        free_space::left(&self.file).is_ok_and(|left| left > 0)
    }

    /// Preallocates disk space beyond the end of the file. Errors are ignored: not every file
    /// system supports this, and the store works without it.
    fn preallocate_beyond_end(&self) {
        if self.disk_has_free_space() {
            let _ = fallocate(
                &self.file,
                FallocateFlags::KEEP_SIZE,
                0,
                self.length.load(Relaxed) + DISK_RESERVE_BYTES,
            );
        }
    }

    /// Runs `work`. Each time it fails because the disk is full, frees reserved disk space and
    /// retries, until there is none left.
    fn retry_after_freeing_space(&self, work: impl Fn() -> io::Result<()>) -> io::Result<()> {
        loop {
            match work() {
                Err(error) if error.kind() == ErrorKind::StorageFull && self.reserve.release() => {}
                result => return result,
            }
        }
    }
}

impl StorageBackend for ReservingFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.length.load(Relaxed))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.inner.read(offset, out)
    }

    /// Sets the length that redb sees. While disk space is short, the file itself is not shrunk, so
    /// that other programs cannot take the freed blocks.
    fn set_len(&self, length: u64) -> io::Result<()> {
        let old_length = self.length.load(Relaxed);
        let on_disk = self.inner.len()?;

        // If the file was not shrunk earlier, it still has old data where redb expects zeros.
        const ZEROS: &[u8] = &[0; 4096];
        let stale_end = length.min(on_disk);
        for offset in (old_length..stale_end).step_by(ZEROS.len()) {
            let count = (stale_end - offset).min(ZEROS.len() as u64);
            self.write(offset, &ZEROS[..count as usize])?;
        }
        let must_grow = length > on_disk;
        let may_shrink = length < on_disk && self.disk_has_free_space();
        if must_grow || may_shrink {
            self.retry_after_freeing_space(|| self.inner.set_len(length))?;
        }
        self.length.store(length, Relaxed);
        self.preallocate_beyond_end();
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.retry_after_freeing_space(|| self.inner.write(offset, data))
    }

    fn close(&self) -> io::Result<()> {
        self.inner.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.inner.try_lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.query_lock_range(start, end)
    }
}
