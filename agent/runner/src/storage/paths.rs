//! Names the auxiliary files that are stored next to a volume, and deletes a volume together with
//! these files.

use disco_os::folder;
use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

/// Extension of the lock file that a process holds while it copies the volume.
pub(crate) const BACKUP_LOCK: &str = "lock";
/// Extension of the file that lists the data that the current backup has read back and verified.
pub(crate) const VERIFICATION_JOURNAL: &str = "verified";
/// Extension of the list of the files that a restore from a damaged copy has left out.
pub(crate) const SKIPPED_FILES_LIST: &str = "lost";
/// Extension of the folder in which the node notes what it has brought into the volume from beside
/// cluster.js.
pub(crate) const NOTES: &str = "notes";
/// Extension of the file that the runner locks while it checks or changes the volume's size.
pub(super) const SIZE_LOCK: &str = "size-lock";
/// Extension of the second copy that exists while a volume is created or resized. The new volume is
/// written under this name. After the two copies are swapped, the old volume has this name until it
/// is deleted.
pub(crate) const TEMPORARY_VOLUME: &str = "spare";
/// Extension of a marker file that exists while the volume is being enlarged. During that time, the
/// volume's file may be larger than the file system in it.
pub(super) const GROWING_MARKER: &str = "grows";
/// Extension of DRBD's metadata, for a volume with a mirror.
pub(crate) const DRBD_METADATA: &str = "mirror";
/// Extension of the marker file of `owners`.
pub(super) const KEEP_ID: &str = "keep-id";
/// Extension of the mount point for a volume that has a `size`.
pub(super) const MOUNT_POINT: &str = "mount";

/// Returns the path of the volume's auxiliary file with this extension. The name begins with a dot,
/// so it cannot be the name of a volume.
pub(crate) fn auxiliary_path(path: &Path, extension: &str) -> PathBuf {
    path.with_file_name(format!(
        ".{}.{extension}",
        path.file_name().unwrap_or_default().to_string_lossy()
    ))
}

/// Opens or creates a lock file without truncating it. A non-empty file is a request to the lock's
/// holder (see [`ask_backup_to_stop`]), which other processes must not erase.
pub(crate) fn open_lock_file(path: &Path) -> io::Result<File> {
    File::options().create(true).truncate(false).write(true).open(path)
}

/// Opens a lock file and tries to lock it. The returned flag says whether this process got the
/// lock.
pub(crate) fn try_lock(path: &Path) -> io::Result<(File, bool)> {
    let file = open_lock_file(path)?;
    match file.try_lock() {
        Ok(()) => Ok((file, true)),
        Err(TryLockError::WouldBlock) => Ok((file, false)),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Locks the volume at `path` for a backup or restore. Returns `None` if another process holds the
/// lock.
pub(crate) fn try_lock_for_backup(path: &Path) -> io::Result<Option<File>> {
    let (lock_file, got_lock) = try_lock(&auxiliary_path(path, BACKUP_LOCK))?;
    if !got_lock {
        return Ok(None);
    }
    // Clear any request to stop that was meant for an earlier holder.
    lock_file.set_len(0)?;
    Ok(Some(lock_file))
}

/// Asks a running backup or restore of the volume at `path` to stop, because it may keep the volume
/// mounted for hours. That process stops when it finds its lock file non-empty.
pub(crate) fn ask_backup_to_stop(path: &Path) -> io::Result<()> {
    let (lock_file, got_lock) = try_lock(&auxiliary_path(path, BACKUP_LOCK))?;
    if got_lock { Ok(()) } else { lock_file.set_len(1) }
}

/// Deletes the volume at `path`, and all the locks, markers and temporary folders that are stored
/// next to it.
///
/// # Errors
/// As unlink(2).
pub fn delete(path: &Path) -> io::Result<()> {
    // Rename the volume first, so that a crash cannot leave half-deleted data under the volume's
    // name.
    let old = auxiliary_path(path, "old");
    remove(&old)?;
    match fs::rename(path, &old) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    [
        "old",
        "new",
        TEMPORARY_VOLUME,
        GROWING_MARKER,
        MOUNT_POINT,
        SIZE_LOCK,
        BACKUP_LOCK,
        VERIFICATION_JOURNAL,
        SKIPPED_FILES_LIST,
        NOTES,
        DRBD_METADATA,
        KEEP_ID,
    ]
    .iter()
    .try_for_each(|extension| remove(&auxiliary_path(path, extension)))
}

/// Deletes a file or a folder, if there is one.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    if path.is_file() { fs::remove_file(path) } else { folder::delete(path) }
}

pub(crate) fn is_mirrored(path: &Path) -> bool {
    auxiliary_path(path, DRBD_METADATA).exists()
}

/// The path of an open device.
pub(crate) fn path_of_open_file(device: &File) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", device.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::is_stop_requested;

    #[test]
    fn a_request_to_stop_lasts_until_the_next_backup_gets_the_lock() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("data.3");
        let lock = || try_lock_for_backup(&path).expect("the disk works");

        let running = lock().expect("the lock is free");
        ask_backup_to_stop(&path).expect("the disk works");
        assert!(lock().is_none());
        assert!(is_stop_requested(&running));

        // Unlock explicitly, because a child of another test may have inherited the descriptor.
        running.unlock().expect("the lock is held");
        assert!(!is_stop_requested(&lock().expect("the lock is free again")));
    }

    #[test]
    fn deleting_a_volume_also_removes_what_interrupted_work_has_left() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("data.3");
        for name in ["data.3/inner", ".data.3.new", ".data.3.mount", ".data.3.notes", "data.4"] {
            fs::create_dir_all(folder.path().join(name)).expect("the disk works");
        }
        for extension in [
            BACKUP_LOCK,
            VERIFICATION_JOURNAL,
            SIZE_LOCK,
            TEMPORARY_VOLUME,
            GROWING_MARKER,
            SKIPPED_FILES_LIST,
            DRBD_METADATA,
        ] {
            fs::write(auxiliary_path(&path, extension), []).expect("the disk works");
        }
        for _ in 0..2 {
            delete(&path).expect("the disk works");
            let left: Vec<_> = fs::read_dir(folder.path())
                .expect("it is there")
                .flatten()
                .map(|entry| entry.file_name())
                .collect();
            assert_eq!(left, ["data.4"]);
            fs::write(&path, "a volume with a size").expect("the disk works");
        }
    }
}
