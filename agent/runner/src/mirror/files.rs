//! Manages the three files of a mirrored volume, which DRBD replicates to a second node: the file
//! with its data, DRBD's metadata, and a small state file. In the state file, this node records the
//! newest order from the cluster's leader, and whether a resync has yet to be flushed to the disk.

use crate::storage::paths::{DRBD_METADATA, TEMPORARY_VOLUME, auxiliary_path, remove};
use disco_model::{
    base::{codec, units},
    volumes::mirror::{MIRROR_BLOCK_BYTES, MIRROR_RANGE_BYTES, MirrorDisk},
};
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
const UUIDS_AT: u64 = 8;
const FLAGS_AT: u64 = 56;
const CONSISTENT: u32 = 1;
const ACTIVITY_LOG_CLEAN: u32 = 128;
const MAGIC: u32 = 0x8374_026b;

/// What a node remembers of a volume's orders. It outlives the volume's files.
pub(super) struct MirrorStateFile {
    /// Locked, so that one order runs at a time.
    file: File,
    /// The highest sequence number that an order had.
    pub highest_sequence_number: u64,
    pub pairing: u64,
    pub step_count: u64,
    pub resync: Resync,
}

/// Whether the data of the last resync has reached the disk. DRBD ends a resync without a flush, so
/// a power cut can lose blocks that DRBD's metadata already counts as received.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Resync {
    /// No resync has begun since the last one was flushed.
    Flushed,
    /// A resync may be running, or has ended without a flush. After a reboot, the data is trusted
    /// only if it still has the [`generation`] that was flushed last.
    Pending { flushed_generation: u64 },
}

impl MirrorStateFile {
    /// Opens, locks and reads the state file of the mirrored volume `number`, which lies beside the
    /// path `volume`. A new file reads as zeros. Fails if this node is still carrying out an
    /// earlier order, because that holds the lock.
    pub(super) fn open(volume: &Path, number: u64) -> io::Result<MirrorStateFile> {
        let file = owner_only_options().open(volume.with_file_name(format!(".{number}.turn")))?;
        file.try_lock().map_err(|_| io::Error::other("an earlier step has not finished yet"))?;

        // The file consists of five little-endian 64-bit words.
        let mut words = [[0; 8]; 5];
        file.read_at(words.as_flattened_mut(), 0)?;
        let [
            // The leader numbers its orders. This is the highest number that has arrived.
            highest_sequence_number,
            // An id for the pair of nodes that DRBD last connected.
            pairing,
            // How many orders this node has carried out, not counting status queries.
            step_count,
            // While blocks from a resync may be only in the disk's cache, this is DRBD's id for the
            // last version of the data that was flushed. Otherwise it is 0.
            flushed_generation,
            step_count_copy,
        ] = words.map(u64::from_le_bytes);

        // After a downgrade, an older release updates `step_count`, but neither its copy nor
        // `flushed_generation`. So ignore `flushed_generation` if the two counts differ.
        let resync = if flushed_generation != 0 && step_count_copy == step_count {
            Resync::Pending { flushed_generation }
        } else {
            Resync::Flushed
        };
        Ok(MirrorStateFile { file, highest_sequence_number, pairing, step_count, resync })
    }

    /// Saves the state by overwriting its file in place, which also works on a full disk.
    ///
    /// `step_count` is stored twice, to detect a downgrade. An older release writes only the first
    /// three values. If `open` finds two different counts, it ignores the stale resync state.
    pub(super) fn write(&self) -> io::Result<()> {
        let words = [
            self.highest_sequence_number,
            // An id for the pair of nodes that DRBD last connected.
            self.pairing,
            self.step_count,
            // While a resync may have unflushed blocks, store the id of the last version of the
            // data that is known to be on the disk. 0 means that everything is flushed.
            match self.resync {
                Resync::Flushed => 0,
                Resync::Pending { flushed_generation } => flushed_generation,
            },
            self.step_count,
        ]
        .map(u64::to_le_bytes);
        self.file.write_all_at(words.as_flattened(), 0)?;
        self.file.sync_data()
    }
}

fn owner_only_options() -> OpenOptions {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    options
}

/// Allocates disk space for all `bytes` of the file at `path`, so that no later write can fail for
/// lack of space. Creates the file if necessary. On a file system without fallocate(2), only checks
/// the free space and sets the length.
pub(super) fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let file = owner_only_options().open(path)?;
    let needed = bytes.saturating_sub(file.metadata()?.blocks() * 512);
    // A failed fallocate(2) would leave the disk full.
    if needed > free_space::left(&file)? {
        let needed = units::size(needed);
        return Err(io::Error::other(format!(
            "it needs another {needed}, which is not free on the node's disk"
        )));
    }
    match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
        Ok(()) | Err(Errno::OPNOTSUPP) => file.set_len(bytes)?,
        Err(error) => return Err(error.into()),
    }
    file.sync_all().and_then(|()| sync_folder_of(path))
}

/// Writes fresh DRBD metadata for a mirrored `volume` of `bytes` bytes, as `drbdmeta create-md`
/// does, and atomically replaces any old metadata. DRBD then knows nothing about the volume's
/// content.
///
/// The new file also marks the volume as mirrored, so that it is mounted only through DRBD.
pub(super) fn reset_metadata(volume: &Path, bytes: u64) -> io::Result<()> {
    /// The special data UUID by which DRBD recognizes a device that has never been synchronized.
    const UUID_JUST_CREATED: u64 = 4;
    /// Ample space for the header and the activity log.
    const FIXED_BYTES: u64 = 1 << 20;
    const BLOCK_BYTES: u64 = 4096;

    // The bitmap has one bit for each block of the volume. One more block makes up for rounding.
    let bitmap_bytes = (bytes / (8 * BLOCK_BYTES)).next_multiple_of(BLOCK_BYTES);
    let length = FIXED_BYTES + bitmap_bytes + BLOCK_BYTES;
    let temporary = auxiliary_path(volume, TEMPORARY_VOLUME);
    remove(&temporary)?;
    allocate(&temporary, length)?;
    let file = owner_only_options().open(&temporary)?;
    // The fields of the kernel's `struct meta_data_on_disk`, with the values that drbdmeta writes.
    let fields = [
        ACTIVITY_LOG_CLEAN,    // flags
        MAGIC,                 // magic
        (length / 512) as u32, // md_size_sect
        8,                     // al_offset
        257,                   // al_nr_extents
        72,                    // bm_offset
        4096,                  // bm_bytes_per_bit
        0,                     // la_peer_max_bio_size
        1,                     // al_stripes
        8,                     // al_stripe_size_4k
    ];
    file.write_all_at(&UUID_JUST_CREATED.to_be_bytes(), UUIDS_AT)?;
    file.write_all_at(fields.map(u32::to_be_bytes).as_flattened(), FLAGS_AT)?;
    file.sync_all()?;
    fs::rename(temporary, auxiliary_path(volume, DRBD_METADATA))?;
    sync_folder_of(volume)
}

/// Marks the activity log in DRBD's metadata as clean. The kernel refuses metadata whose activity
/// log `drbdmeta` has not replayed, but Disco uses no activity log.
pub(super) fn clean_metadata(volume: &Path) -> io::Result<()> {
    let file =
        File::options().read(true).write(true).open(auxiliary_path(volume, DRBD_METADATA))?;
    let fields = [flags(&file)? | ACTIVITY_LOG_CLEAN, MAGIC];
    file.write_all_at(fields.map(u32::to_be_bytes).as_flattened(), FLAGS_AT)?;
    file.sync_data()
}

/// Returns the state of a mirrored volume's file while it is not attached to DRBD, from its
/// metadata file. `Consistent` means that the file holds a usable file system, however old.
pub(super) fn detached_disk_state(
    volume: &Path,
    state_file: &MirrorStateFile,
) -> io::Result<MirrorDisk> {
    let metadata = match File::open(auxiliary_path(volume, DRBD_METADATA)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(MirrorDisk::Missing),
        metadata => metadata?,
    };

    // DRBD marks the file as consistent when a resync ends, but does not flush the new blocks, so a
    // power cut can lose them. A finished resync also changes DRBD's id for the data's version
    // (`generation`). So trust the mark only if that id has not changed since our last flush.
    let is_flushed = match state_file.resync {
        Resync::Flushed => true,
        Resync::Pending { flushed_generation } => flushed_generation == generation(volume)?,
    };
    let is_usable = flags(&metadata)? & CONSISTENT != 0 && is_flushed && volume.is_file();
    Ok(if is_usable { MirrorDisk::Consistent } else { MirrorDisk::Inconsistent })
}

/// Returns a number that identifies the version of a volume's data. It is a hash of DRBD's data
/// UUIDs, which change with each resync.
pub(super) fn generation(volume: &Path) -> io::Result<u64> {
    let mut uuids = [[0; 8]; 4];
    File::open(auxiliary_path(volume, DRBD_METADATA))?
        .read_exact_at(uuids.as_flattened_mut(), UUIDS_AT)?;
    // The lowest bit is the node's role.
    Ok(codec::fingerprint_of(&uuids.map(|uuid| u64::from_be_bytes(uuid) >> 1)))
}

/// Returns a CRC for each block in one range of a mirrored volume's file, starting at `offset`, so
/// that the leader can compare the files of the two nodes. `bytes` is the volume's size. The
/// checksum is 0 exactly for a block of zeros.
pub(super) fn checksums(volume: &Path, mut offset: u64, bytes: u64) -> io::Result<Vec<u32>> {
    const BLOCK_BYTES: usize = MIRROR_BLOCK_BYTES as usize;
    const READ_BYTES: usize = 256 << 10;

    // Bypass the page cache, as the loop device does, unless the file system cannot do that.
    let file = match File::options().read(true).custom_flags(libc::O_DIRECT).open(volume) {
        Err(error) if error.kind() == ErrorKind::InvalidInput => File::open(volume)?,
        file => file?,
    };
    let end = (bytes - bytes % MIRROR_BLOCK_BYTES).min(offset.saturating_add(MIRROR_RANGE_BYTES));

    // `O_DIRECT` needs an aligned buffer.
    let mut allocation = vec![0_u8; READ_BYTES + BLOCK_BYTES];
    let aligned_start = allocation.as_ptr().align_offset(BLOCK_BYTES);
    let mut checksums = Vec::new();
    while offset < end {
        let buffer = &mut allocation[aligned_start..][..READ_BYTES.min((end - offset) as usize)];
        file.read_exact_at(buffer, offset)?;
        offset += buffer.len() as u64;
        for block in buffer.chunks(BLOCK_BYTES) {
            let mut crc = flate2::Crc::new();
            crc.update(block);
            checksums.push(if block == [0; BLOCK_BYTES] { 0 } else { crc.sum().max(1) });
        }
    }
    Ok(checksums)
}

fn flags(metadata: &File) -> io::Result<u32> {
    let mut flags = [0; 4];
    metadata.read_exact_at(&mut flags, FLAGS_AT).map(|()| u32::from_be_bytes(flags))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_whole_unless_a_resync_has_followed_its_last_flush() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let volume = folder.path().join("db.1");
        fs::write(&volume, [])?;
        let metadata = owner_only_options().open(auxiliary_path(&volume, DRBD_METADATA))?;
        metadata.write_all_at(&CONSISTENT.to_be_bytes(), FLAGS_AT)?;
        let mut note = MirrorStateFile::open(&volume, 1)?;
        note.resync = Resync::Pending { flushed_generation: generation(&volume)? };
        note.write()?;
        note.file.unlock()?;
        let after_reboot = || {
            let note = MirrorStateFile::open(&volume, 1)?;
            note.file.unlock().and_then(|()| detached_disk_state(&volume, &note))
        };
        assert_eq!(after_reboot()?, MirrorDisk::Consistent, "it has only listened");
        metadata.write_all_at(&6_u64.to_be_bytes(), UUIDS_AT)?;
        assert_eq!(after_reboot()?, MirrorDisk::Inconsistent);
        note.file.write_all_at(&1_u64.to_le_bytes(), 16)?;
        assert_eq!(after_reboot()?, MirrorDisk::Consistent, "an older runner has taken a step");
        Ok(())
    }
}
