//! The files beside a volume that belong to it, and their deletion.

use crate::drivers::runner::layers;
use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

/// Extension of the lock file that a process holds while it copies the volume.
pub const COPY_LOCK: &str = "lock";
/// Extension of the file that the runner locks while it checks or changes the volume's size.
pub(super) const SIZE_LOCK: &str = "size-lock";
/// Extension of the volume's second copy: the new form while it is being written, and then the old form until it is deleted.
pub(super) const SPARE: &str = "spare";
/// Extension of a note: the file may be larger than the file system in it.
pub(super) const GROWS: &str = "grows";
/// Extension of the folder at which processes mount a volume with a size.
pub(super) const MOUNT: &str = "mount";

/// The path of something beside the volume that belongs to it. No volume can have this name.
pub fn beside(path: &Path, extension: &str) -> PathBuf {
    path.with_file_name(format!(".{}.{extension}", path.file_name().unwrap_or_default().to_string_lossy()))
}

/// Opens a lock file and tries to lock it. The returned flag says whether this process got the lock.
pub(super) fn try_lock(path: &Path) -> io::Result<(File, bool)> {
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    match file.try_lock() {
        Ok(()) => Ok((file, true)),
        Err(TryLockError::WouldBlock) => Ok((file, false)),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Deletes a volume, and all that belongs to it.
///
/// # Errors
/// As unlink(2).
pub fn delete(path: &Path) -> io::Result<()> {
    // Rename it first. So if this process ends early, no half-deleted volume has the volume's name.
    let old = beside(path, "old");
    remove(&old)?;
    match fs::rename(path, &old) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    ["old", "new", SPARE, GROWS, MOUNT, SIZE_LOCK, COPY_LOCK].iter().try_for_each(|extension| remove(&beside(path, extension)))
}

/// Deletes a file or a folder, if there is one.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    if path.is_file() { fs::remove_file(path) } else { layers::delete(path) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleting_a_volume_also_removes_what_interrupted_work_has_left() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("data.3");
        for name in ["data.3/inner", ".data.3.new", ".data.3.mount", "data.4"] {
            fs::create_dir_all(folder.path().join(name)).expect("the disk works");
        }
        for extension in [COPY_LOCK, SIZE_LOCK, SPARE, GROWS] {
            fs::write(beside(&path, extension), []).expect("the disk works");
        }
        for _ in 0..2 {
            delete(&path).expect("the disk works");
            let left: Vec<_> = fs::read_dir(folder.path()).expect("it is there").flatten().map(|entry| entry.file_name()).collect();
            assert_eq!(left, ["data.4"]);
            fs::write(&path, "a volume with a size").expect("the disk works");
        }
    }
}
