//! Manages the optional block device that holds all volumes of a node (the setting
//! `volumes_device`). The runner mounts it at the volumes' folder when a volume is first needed.
//! Images and other nodes' backups stay on the node's own disk.
//!
//! The UUID of the device's file system is stored in a small file next to that folder. While that
//! file exists, volumes can be used only if that file system is mounted. So if the disk is missing
//! or was replaced, tasks fail to start instead of starting with empty volumes.

use super::{
    file_system,
    paths::remove,
    tool::{self, STDIN_PATH},
    xfs,
};
use crate::error::{RunnerError, cannot};
use disco_os::{folder::is_mount_point, process, process::sync_folder_of, syscall};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Seek, SeekFrom},
    os::unix::fs::{DirBuilderExt, FileExt, FileTypeExt, MetadataExt, OpenOptionsExt},
    path::Path,
    sync::{Mutex, PoisonError},
};

/// The extension of the file that stores the UUID of the device's file system.
const UUID_FILE_EXTENSION: &str = "device";
/// The label of a file system that is meant for volumes.
const LABEL: &str = "disco-volumes";
/// XFS has room for only twelve letters.
const XFS_LABEL: &str = "disco-volume";
/// Partition tables, file systems, RAID and LVM keep their signatures within this many bytes of the
/// beginning or the end of a device.
const EDGE_BYTES: u64 = 8 << 20;
/// Some formats, such as plain dm-crypt, have no signature, so we must also look for data in the
/// rest of the device. Reading a whole disk would take hours, so we read only this many samples.
const SAMPLES: u64 = 256;
const PIECE_BYTES: u64 = 64 << 10;

/// Makes sure that `folder`, which holds all volumes, is on the right disk. `device` is the node's
/// setting `volumes_device`. If it is set, mounts that device at `folder`, and formats it first if
/// it is blank.
///
/// # Errors
/// The right disk is not available, so no volume may be used. The message is meant for the user.
pub fn ensure_mounted(folder: &Path, device: Option<&str>) -> Result<(), RunnerError> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let uuid_file = folder.with_extension(UUID_FILE_EXTENSION);

    // The UUID file shows that a device was used before. Without that device, tasks would start
    // with empty volumes.
    let Some(device) = device else {
        return match uuid_file.exists() {
            true => Err(format!(
                "this node's volumes are on a device: set `volumes_device` again, or delete {}",
                uuid_file.display()
            )
            .into()),
            false => Ok(()),
        };
    };
    let _lock = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    mount_at(folder, Path::new(device), &uuid_file)
        .map_err(cannot(format!("use `volumes_device` {device}")))
}

/// If the device is mounted, deletes the volumes on it and unmounts it. Call this when a node is
/// removed, after its tasks have ended.
///
/// # Errors
/// As unlink(2) and umount(2).
pub fn release(folder: &Path) -> io::Result<()> {
    if !folder.with_extension(UUID_FILE_EXTENSION).exists() || !is_mount_point(folder)? {
        return Ok(());
    }
    fs::read_dir(folder)?.try_for_each(|entry| remove(&entry?.path()))?;
    // Unmount lazily, because the kernel may still be freeing the loop device of a volume, which
    // keeps the file system busy.
    Ok(unmount(folder, UnmountFlags::DETACH)?)
}

/// Mounts `device` at `folder`, which holds all volumes of the node, unless it is mounted there
/// already. Refuses to hide existing volumes under the mount, and refuses any device but the one
/// recorded in `uuid_file`.
fn mount_at(folder: &Path, device: &Path, uuid_file: &Path) -> io::Result<()> {
    let refuse = |reason: &str| Err(io::Error::other(reason));
    if syscall::effective_uid() != 0 {
        return refuse("it needs root, and this node runs without it");
    }
    let device_metadata = fs::metadata(device)?;
    if !device_metadata.file_type().is_block_device() {
        return refuse("it is not a block device");
    }

    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let is_mounted = is_mount_point(folder)?;
    if is_mounted && fs::metadata(folder)?.dev() != device_metadata.rdev() {
        return refuse(&format!("something else is mounted at {}", folder.display()));
    }
    if !is_mounted && has_volumes(folder)? {
        return refuse(
            "this node has volumes on its own disk: remove the setting, move them away, and \
             delete their old data first",
        );
    }

    verify_or_record_uuid(device, uuid_file)?;
    if is_mounted {
        return Ok(());
    }
    check_and_mount(device, folder)
}

/// Checks that `device` has the file system whose UUID is recorded in `uuid_file`, so that a
/// replaced disk does not make services start with empty volumes. On first use, formats the device
/// if necessary, and records its UUID.
fn verify_or_record_uuid(device: &Path, uuid_file: &Path) -> io::Result<()> {
    let recorded_uuid = match fs::read_to_string(uuid_file) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        recorded_uuid => Some(recorded_uuid?),
    };
    // This is `None` unless the device's file system has Disco's label for volumes.
    let device_uuid = uuid_if_labelled_for_volumes(&File::open(device)?)?;

    if recorded_uuid.is_none() {
        let uuid = match device_uuid {
            Some(uuid) => uuid,
            None => format(device)?,
        };
        process::replace(uuid_file, uuid.as_bytes(), 0o600)?;
        return sync_folder_of(uuid_file);
    }
    if recorded_uuid != device_uuid {
        return Err(io::Error::other(format!(
            "it is not the device that has this node's volumes; if that one is lost, delete {}",
            uuid_file.display()
        )));
    }
    Ok(())
}

/// Checks the XFS or ext4 file system on `device`, and mounts it at `folder`.
fn check_and_mount(device: &Path, folder: &Path) -> io::Result<()> {
    // The device is not in /etc/fstab, so it was not checked at boot. Check it now, unless it is in
    // use, for example by containers of an earlier runner.
    if open_exclusively(device).is_ok() {
        file_system::check(&File::open(device)?, file_system::SAFE_REPAIRS)?;
    }
    let is_xfs = xfs::superblock(&File::open(device)?)?.is_some();
    let (file_system_type, options) =
        if is_xfs { ("xfs", c"") } else { ("ext4", c"errors=remount-ro") };
    Ok(mount(device, folder, file_system_type, MountFlags::NODEV, options)?)
}

/// Whether any volume exists. Volumes are at `<folder>/<cluster>/<project>/<volume>`. Entries whose
/// names begin with a dot are not volumes.
fn has_volumes(folder: &Path) -> io::Result<bool> {
    for cluster in fs::read_dir(folder)? {
        for project in fs::read_dir(cluster?.path())? {
            for volume in fs::read_dir(project?.path())? {
                if !volume?.file_name().as_encoded_bytes().starts_with(b".") {
                    return Ok(true);
                }
            }
        }
    }
    Ok(false)
}

/// The UUID of the device's file system, if it is an ext4 file system with this label. The offsets
/// are from "Super Block" in the kernel's ext4 documentation.
pub(super) fn ext4_uuid_if_labelled(device: &File, label: &str) -> io::Result<Option<String>> {
    let mut block = [0; 1024];
    device.read_exact_at(&mut block, 1024)?;
    let is_ours = block[0x38..0x3a] == [0x53, 0xef]
        && block[0x78..].starts_with(label.as_bytes())
        && block[0x78 + label.len()] == 0;
    Ok(is_ours.then(|| uuid_text(&block[0x68..])))
}

/// The UUID of the device's file system, if that is meant for volumes.
fn uuid_if_labelled_for_volumes(device: &File) -> io::Result<Option<String>> {
    match xfs::superblock(device)? {
        Some(superblock) => {
            Ok((superblock.label == XFS_LABEL.as_bytes()).then(|| uuid_text(&superblock.uuid)))
        }
        None => ext4_uuid_if_labelled(device, LABEL),
    }
}

fn uuid_text(uuid: &[u8]) -> String {
    [0..4, 4..6, 6..8, 8..10, 10..16]
        .map(|part| uuid[part].iter().map(|byte| format!("{byte:02x}")).collect::<String>())
        .join("-")
}

/// Fails if the device or one of its partitions is in use (open(2), O_EXCL).
pub(super) fn open_exclusively(device: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_EXCL).open(device)
}

/// Creates a file system for volumes on `device`, and returns its UUID. Chooses XFS if the device
/// is large enough and the node supports it, and otherwise ext4. Refuses a device that is in use or
/// seems to hold data.
fn format(device: &Path) -> io::Result<String> {
    if !is_blank(&open_exclusively(device)?)? {
        let remedy = format!("erase it with `mkfs.ext4 -L {LABEL} {}`", device.display());
        return Err(io::Error::other(format!(
            "it is not blank; if you need none of its data, {remedy}"
        )));
    }
    let file = File::open(device)?;
    let bytes = (&file).seek(SeekFrom::End(0))?;
    let test_mount = || file_system::mount(&file, device).map(drop);
    let has_xfs = xfs::try_format(&file, bytes, &format!("-L {XFS_LABEL}"), test_mount);
    if !has_xfs {
        // Tasks cannot start meanwhile, so save time: do not discard blocks, and skip zeroing the
        // journal if the device is blank. Check that again, because `mkfs.xfs` may have written to
        // the device before it failed.
        let skips_zeroing = u8::from(is_blank(&file)?);
        tool::run(
            tool::command(&format!(
                "mkfs.ext4 -q -F -m 0 -L {LABEL} -E nodiscard,lazy_journal_init={skips_zeroing} \
                 {STDIN_PATH}"
            )),
            &file,
            tool::EXIT_SUCCESS,
        )?;
    }
    uuid_if_labelled_for_volumes(&file)?
        .ok_or_else(|| io::Error::other("`mkfs` did not create a file system"))
}

/// Whether the device looks blank: its beginning, its end, and evenly spaced samples in between
/// contain only zeros.
fn is_blank(mut device: &File) -> io::Result<bool> {
    let last_offset = device.seek(SeekFrom::End(0))?.saturating_sub(PIECE_BYTES);
    // The offsets of the pieces to read: all near the two ends, and some in between.
    let edges = (0..EDGE_BYTES.min(last_offset + 1))
        .step_by(PIECE_BYTES as usize)
        .flat_map(|offset| [offset, last_offset - offset]);
    let samples = (1..SAMPLES).map(|sample| last_offset / SAMPLES * sample);

    let mut piece = vec![0; PIECE_BYTES as usize];
    for offset in edges.chain(samples) {
        device.read_exact_at(&mut piece, offset)?;
        if piece.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_at_an_edge_or_a_larger_piece_anywhere_is_data() {
        const SIZE: u64 = 64 << 20;
        for (at, length) in [
            (0, 0),
            (510, 1),
            (EDGE_BYTES - 1, 1),
            (SIZE - EDGE_BYTES, 1),
            (SIZE - 1, 1),
            (29 << 20, 256 << 10),
        ] {
            let file = tempfile::tempfile().expect("a temporary file");
            file.set_len(SIZE)
                .and_then(|()| file.write_all_at(&vec![1; length], at))
                .expect("the disk works");
            assert_eq!(
                is_blank(&file).expect("the disk works"),
                length == 0,
                "{length} bytes at {at}"
            );
        }
    }
}
