//! The files of a mirrored volume: the room for its data, DRBD's metadata, and the node's note of
//! the leader's orders.

use crate::storage::paths::{MIRROR, SPARE, beside, remove};
use disco_model::{base::units, volumes::mirror::MirrorDisk};
use disco_os::{free_space, process::sync_folder_of};
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};
use std::{
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::Path,
};

/// The offsets and values are those of `struct meta_data_on_disk` in the kernel's `drbd_main.c`.
const FLAGS_AT: u64 = 56;
const CONSISTENT: u32 = 1;
const ACTIVITY_LOG_CLEAN: u32 = 128;
const MAGIC: u32 = 0x8374_026b;

/// What a node remembers of a volume's orders. It outlives the volume's files.
pub(super) struct Note {
    /// Locked, so that one order runs at a time.
    file: File,
    /// The highest turn that an order had.
    pub turn: u64,
    pub pairing: u64,
    pub steps: u64,
}

impl Note {
    pub(super) fn open(volume: &Path, number: u64) -> io::Result<Note> {
        let file = private().open(volume.with_file_name(format!(".{number}.turn")))?;
        file.try_lock().map_err(|_| io::Error::other("an earlier step has not ended yet"))?;
        let mut words = [[0; 8]; 3];
        file.read_at(words.as_flattened_mut(), 0)?;
        let [turn, pairing, steps] = words.map(u64::from_le_bytes);
        Ok(Note { file, turn, pairing, steps })
    }

    /// In place, so that a full disk does not prevent it.
    pub(super) fn write(&self) -> io::Result<()> {
        let words = [self.turn, self.pairing, self.steps].map(u64::to_le_bytes);
        self.file.write_all_at(words.as_flattened(), 0)?;
        self.file.sync_data()
    }
}

fn private() -> OpenOptions {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    options
}

/// Makes sure that no write to the file can fail for lack of room. Makes the file if necessary.
pub(super) fn reserve(path: &Path, bytes: u64) -> io::Result<()> {
    let file = private().open(path)?;
    let needed = bytes.saturating_sub(file.metadata()?.blocks() * 512);
    // A failed fallocate(2) would leave the disk full.
    if needed > free_space::left(&file)? {
        let needed = units::size(needed);
        return Err(io::Error::other(format!("its disk has no room for {needed} more")));
    }
    match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
        Ok(()) | Err(Errno::OPNOTSUPP) => file.set_len(bytes)?,
        Err(error) => return Err(error.into()),
    }
    file.sync_all().and_then(|()| sync_folder_of(path))
}

/// Writes metadata that knows nothing about the volume's file. While there is metadata, no process
/// mounts that file itself.
pub(super) fn reset_metadata(volume: &Path, bytes: u64) -> io::Result<()> {
    const JUST_CREATED: u64 = 4;
    // The bitmap has one bit for each 4 KiB.
    let length = (1 << 20) + (bytes / (8 * 4096)).next_multiple_of(4096) + 4096;
    let new = beside(volume, SPARE);
    remove(&new)?;
    reserve(&new, length)?;
    let file = private().open(&new)?;
    // From `flags` on: the places of the activity log and the bitmap, as drbdmeta makes them.
    let fields = [ACTIVITY_LOG_CLEAN, MAGIC, (length / 512) as u32, 8, 257, 72, 4096, 0, 1, 8];
    file.write_all_at(&JUST_CREATED.to_be_bytes(), 8)?;
    file.write_all_at(fields.map(u32::to_be_bytes).as_flattened(), FLAGS_AT)?;
    file.sync_all()?;
    fs::rename(new, beside(volume, MIRROR))?;
    sync_folder_of(volume)
}

/// The kernel refuses metadata whose activity log `drbdmeta` has not replayed. Ours has none.
pub(super) fn clean_metadata(volume: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(beside(volume, MIRROR))?;
    let fields = [flags(&file)? | ACTIVITY_LOG_CLEAN, MAGIC];
    file.write_all_at(fields.map(u32::to_be_bytes).as_flattened(), FLAGS_AT)?;
    file.sync_data()
}

/// The state of a file that is not attached.
pub(super) fn disk(volume: &Path) -> io::Result<MirrorDisk> {
    match File::open(beside(volume, MIRROR)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(MirrorDisk::Missing),
        file => Ok(match flags(&file?)? & CONSISTENT != 0 && volume.is_file() {
            true => MirrorDisk::Consistent,
            false => MirrorDisk::Inconsistent,
        }),
    }
}

fn flags(metadata: &File) -> io::Result<u32> {
    let mut flags = [0; 4];
    metadata.read_exact_at(&mut flags, FLAGS_AT).map(|()| u32::from_be_bytes(flags))
}
