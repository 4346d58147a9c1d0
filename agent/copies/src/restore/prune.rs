//! The step of a restore that deletes old files from the target folder.
//!
//! An earlier step has made a *list* with one entry for each file of the snapshot. Files that the
//! list does not name, or names as another kind of file, are deleted. This comes before all
//! writing, which may need the disk space.

use super::{
    attributes::{enter, kind, look},
    list::{Entry, Reader},
};
use crate::{Error, format::NodeKind};
use rustix::{
    fd::{AsFd, BorrowedFd},
    fs::{AtFlags, Dir, unlinkat},
    io::Errno,
};
use std::{
    hash::{BuildHasher, RandomState},
    io,
    path::Path,
};

/// Deletes everything below the folder `top` that `list`, the files to restore, does not name, or
/// names as another kind of file.
pub(super) fn prune(top: BorrowedFd<'_>, mut list: Reader) -> Result<(), Error> {
    let top_entry = list.read_root_entry()?;
    folder(top, &top_entry, &mut list, Path::new("."))
}

/// Deletes the files in `open_folder` and its subfolders that the list of the files to restore does
/// not name, or names as another kind of file. `folder_entry` is the folder's own entry, and its
/// content comes next in `list`.
fn folder(
    open_folder: BorrowedFd<'_>,
    folder_entry: &Entry,
    list: &mut Reader,
    path: &Path,
) -> Result<(), Error> {
    // If an earlier restore has written this same folder completely, nothing in it is obsolete.
    if folder_entry.is_there {
        return Ok(());
    }

    let failed =
        |source| Error::File { action: "delete old files in", path: path.to_owned(), source };

    // Collect the names to keep. To save memory, only a randomly keyed hash of each is stored.
    // Among a million names, an old file is overlooked with a chance of 1 in 10^13.
    let hasher = RandomState::new();
    let mut names_to_keep = Vec::new();
    // Go through the folder's direct children. `next_at` skips the entries of deeper levels.
    while let Some(entry) = list.next_at(folder_entry.depth + 1)? {
        let name = &*entry.name.0;
        let is_already_restored = entry.is_there;
        if !is_already_restored {
            // Get the metadata of whatever has this name on the disk now.
            let existing = look(open_folder, name).map_err(failed)?;
            let has_right_kind = existing.is_some_and(|stat| kind(&stat) == entry.node.kind);
            if !has_right_kind {
                // The name is not kept, so whatever has it is deleted below.
                continue;
            }
            if entry.node.kind == NodeKind::Dir {
                let subfolder = enter(open_folder, name).map_err(failed)?;
                folder(subfolder.as_fd(), &entry, list, &path.join(entry.name()))?;
            }
        }
        names_to_keep.push(hasher.hash_one(name));
    }

    // Delete all other files in the folder.
    names_to_keep.sort_unstable();
    let is_kept = |name: &[u8]| names_to_keep.binary_search(&hasher.hash_one(name)).is_ok();
    retain(open_folder, &is_kept).map_err(failed)
}

/// Deletes each entry of `folder` for whose name `stays` returns false.
fn retain(folder: BorrowedFd<'_>, stays: &dyn Fn(&[u8]) -> bool) -> io::Result<()> {
    for entry in Dir::read_from(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if !matches!(name, b"." | b"..") && !stays(name) {
            remove(folder, name)?;
        }
    }
    Ok(())
}

/// Deletes a file, or a folder with all its content. Succeeds if `name` does not exist.
pub(super) fn remove(folder: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    match unlinkat(folder, name, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        Err(Errno::ISDIR) => {
            retain(enter(folder, name)?.as_fd(), &|_| false)?;
            Ok(unlinkat(folder, name, AtFlags::REMOVEDIR)?)
        }
        removed => Ok(removed?),
    }
}
