//! A file that only takes space, and gives it back piece by piece when the disk is full.

use crate::free_space;
use disco_model::base::limits::DISK_RESERVE_BYTES;
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};
use std::{
    fs::{File, OpenOptions},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

/// Enough to start a container. A task that fills the disk takes each piece too, so they are small.
const PIECE_BYTES: u64 = DISK_RESERVE_BYTES / 32;

#[derive(Clone, Debug)]
pub struct DiskReserve(PathBuf);

impl DiskReserve {
    pub fn of(folder: &Path) -> DiskReserve {
        DiskReserve(folder.join("reserve"))
    }

    fn open(&self) -> Option<(File, u64)> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&self.0)
            .ok()?;
        let length = file.metadata().ok()?.len();
        Some((file, length))
    }

    /// Takes the whole reserve, if the disk has room. Without one, only a full disk is worse, so
    /// errors do not count.
    pub fn fill(&self) {
        if let Some((file, _)) = self.open().filter(|(file, length)| {
            *length < DISK_RESERVE_BYTES && free_space::left(file).is_ok_and(|left| left > 0)
        }) {
            let _ = fallocate(&file, FallocateFlags::empty(), 0, DISK_RESERVE_BYTES);
        }
    }

    /// Returns whether there was a piece left.
    pub fn release(&self) -> bool {
        // A file system may hand freed blocks out only after its next commit.
        self.open().is_some_and(|(file, length)| {
            length > 0
                && file
                    .set_len(length.saturating_sub(PIECE_BYTES))
                    .and_then(|()| file.sync_all())
                    .is_ok()
        })
    }

    /// Call it before a few small writes. Gives a piece back if they would fail, and fills the
    /// reserve again once there is room.
    pub fn make_way(&self) {
        let Some((file, length)) = self.open() else { return };
        if free_space::left(&file).is_ok_and(|left| left > 0) {
            return self.fill();
        }
        // Only an attempt tells how many of the free blocks this user may take.
        let is_full =
            fallocate(&file, FallocateFlags::empty(), length, PIECE_BYTES) == Err(Errno::NOSPC);
        let _ = file.set_len(length);
        if is_full {
            self.release();
        } else {
            let _ = file.sync_all();
        }
    }
}
