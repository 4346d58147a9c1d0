//! A file that reserves disk space, and releases the space piece by piece when the disk is full.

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

/// How much is released at a time: enough to start a container. Pieces are small, because a task
/// that is filling the disk consumes each released piece too.
const PIECE_BYTES: u64 = DISK_RESERVE_BYTES / 32;

/// The path of the file `reserve`, whose only purpose is to occupy disk space. Shrinking it lets a
/// node write its task records although the disk is full.
#[derive(Clone, Debug)]
pub struct DiskReserve(PathBuf);

impl DiskReserve {
    pub fn of(folder: &Path) -> DiskReserve {
        DiskReserve(folder.join("reserve"))
    }

    /// Opens or creates the reserve file. Returns the file and its length.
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

    /// Allocates the whole reserve, unless the disk is nearly full. Errors are ignored, because a
    /// missing reserve matters only when the disk is full.
    pub fn fill(&self) {
        if let Some((file, _)) = self.open().filter(|(file, length)| {
            *length < DISK_RESERVE_BYTES
                && free_space::left(file).is_ok_and(|free_bytes| free_bytes > 0)
        }) {
            let _ = fallocate(&file, FallocateFlags::empty(), 0, DISK_RESERVE_BYTES);
        }
    }

    /// Releases one piece of the reserve. Returns false if none was left.
    pub fn release(&self) -> bool {
        // Sync, because a file system may hand out freed blocks only after its next commit.
        self.open().is_some_and(|(file, length)| {
            length > 0
                && file
                    .set_len(length.saturating_sub(PIECE_BYTES))
                    .and_then(|()| file.sync_all())
                    .is_ok()
        })
    }

    /// Makes sure that a few small writes can succeed on the disk that holds this reserve file.
    /// Gives a piece of the file's space back if the disk is full, and refills the file once there
    /// is free space again.
    pub fn make_way(&self) {
        let Some((file, length)) = self.open() else { return };
        if free_space::left(&file).is_ok_and(|free_bytes| free_bytes > 0) {
            return self.fill();
        }

        // The disk is nearly full, but small writes may still succeed: `left` subtracts a safety
        // margin, and omits the blocks that are reserved for root. To find out, try to grow the
        // file, and then undo that.
        let is_full =
            fallocate(&file, FallocateFlags::empty(), length, PIECE_BYTES) == Err(Errno::NOSPC);
        let _ = file.set_len(length);

        if is_full {
            self.release();
        } else {
            // Sync, because some file systems cannot reuse the blocks that the test has just freed
            // until their next journal commit.
            let _ = file.sync_all();
        }
    }
}
