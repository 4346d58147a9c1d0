//! Deletes, compares and syncs folders that hold the files of containers.

pub mod durable;
#[cfg(target_os = "linux")]
pub mod mount_table;
pub mod sums;
#[cfg(target_os = "linux")]
pub mod volatile;

#[cfg(target_os = "linux")]
use crate::user_namespace;
use std::{
    fs::{self, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
};

/// Deletes a folder, even if it has read-only subfolders, or files that belong to other users of
/// the image.
///
/// # Errors
/// As `std::fs::remove_dir_all`.
pub fn delete(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let deleted = open_up(path).and_then(|()| fs::remove_dir_all(path));
            #[cfg(target_os = "linux")]
            let deleted = deleted.or_else(|_| user_namespace::delete(path));
            deleted
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        deleted => deleted,
    }
}

/// Whether another file system is mounted at this folder.
///
/// # Errors
/// As stat(2).
pub fn is_mount_point(folder: &Path) -> io::Result<bool> {
    Ok(folder.exists() && fs::metadata(folder)?.dev() != fs::metadata(folder.join(".."))?.dev())
}

/// Gives the owner full access to a folder and all its subfolders.
fn open_up(folder: &Path) -> io::Result<()> {
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            open_up(&entry.path())?;
        }
    }
    Ok(())
}
