//! The step of a restore that writes files, links and folders.
//!
//! It follows the *list*, which has one entry for each file of the snapshot. Each folder's entry is
//! followed by its content. An entry's `node` is the file's metadata. Its flag `is_there` says that
//! a previous restore has already written the file, which is then skipped.

use super::{
    attributes::{
        OWNER_READ_WRITE, enter, ignore_refusal, is_untouched, kind, look, open, set_attributes,
        set_link_attributes,
    },
    content,
    list::{Entry, Reader},
    plan::{UnreadableCallback, skip_if_damaged},
    prune::remove,
};
use crate::{
    Error, RestoreSummary,
    format::{Id, NodeKind, unix_mode},
    repository::{Repository, damaged},
};
use rustix::{
    fd::{AsFd, BorrowedFd},
    fs::{
        AtFlags, FileType, Mode, OFlags, Stat, chmodat, fstat, linkat, mkfifoat, mknodat, symlinkat,
    },
};
use std::{
    collections::HashSet,
    fs::File,
    io,
    path::{Path, PathBuf},
};

/// Creates or updates in the folder `top` all entries of `list`, the files that the folder must
/// contain, and returns their totals. With `on_unreadable`, files whose data is damaged are
/// reported to that callback and left out.
pub(super) fn write(
    repository: &mut Repository<'_>,
    top: BorrowedFd<'_>,
    mut list: Reader,
    on_unreadable: &mut Option<UnreadableCallback<'_>>,
) -> Result<RestoreSummary, Error> {
    let top_entry = list.read_root_entry()?;
    let restored = RestoreSummary { files: 0, bytes: 0, without_owner: 0 };
    let mut files = Files {
        repository,
        top,
        list,
        on_unreadable,
        reused_inodes: HashSet::new(),
        zeros: HashSet::new(),
        restored,
    };
    files.restore_folder(top, &top_entry, Path::new(""))?;
    Ok(files.restored)
}

struct Files<'a, 'p, 'l> {
    repository: &'a mut Repository<'p>,
    top: BorrowedFd<'a>,
    list: Reader,
    on_unreadable: &'a mut Option<UnreadableCallback<'l>>,
    /// The inodes with several hard links that have been reused for a file of the list. The other
    /// links to such an inode may be separate files in the snapshot.
    reused_inodes: HashSet<u64>,
    zeros: HashSet<Id>,
    restored: RestoreSummary,
}

impl Files<'_, '_, '_> {
    /// Restores the open `folder`, which `folder_entry` describes, from the entries that follow in
    /// the list. The content comes first and the attributes last, because they may make the folder
    /// read-only. `path` is for messages.
    fn restore_folder(
        &mut self,
        folder: BorrowedFd<'_>,
        folder_entry: &Entry,
        path: &Path,
    ) -> Result<(), Error> {
        while let Some(entry) = self.list.next_at(folder_entry.depth + 1)? {
            let path = path.join(entry.name());
            if entry.node.kind == NodeKind::Dir {
                let subfolder = enter(folder, &entry.name.0).map_err(failed(&path))?;
                self.restore_folder(subfolder.as_fd(), &entry, &path)?;
                continue;
            }

            // If the file's data is damaged in the backup, the restore may be allowed to go on
            // without it. Then delete what was written of the file.
            let result = self.restore_entry(folder, &entry, &path);
            let is_skipped = skip_if_damaged(result, self.on_unreadable, &path)?;
            if is_skipped {
                remove(folder, &entry.name.0).map_err(failed(&path))?;
            } else {
                self.restored.files += 1;
                self.restored.bytes += entry.node.size;
            }
        }

        // Set the attributes, unless an earlier restore has done so and they are still intact.
        let has_attributes = folder_entry.is_there
            && fstat(folder).is_ok_and(|stat| is_untouched(&stat, &folder_entry.node));
        if !has_attributes {
            // Without root, setting the owner or an extended attribute may be refused. That is not
            // an error. The summary counts both cases as `without_owner`.
            let could_set_all = set_attributes(folder, &folder_entry.node).map_err(failed(path))?;
            if !could_set_all {
                self.restored.without_owner += 1;
            }
        }
        Ok(())
    }

    /// Restores `entry` in `folder`: a file, a hard link, a symbolic link, a pipe or an overlayfs
    /// whiteout. Does nothing if an earlier restore has completed it, and updates an existing file
    /// in place. `path` is for messages.
    fn restore_entry(
        &mut self,
        folder: BorrowedFd<'_>,
        entry: &Entry,
        path: &Path,
    ) -> Result<(), Error> {
        let name = &*entry.name.0;
        let node = &entry.node;
        let failed = &failed(path);
        // Get the `stat` of whatever has this name now, if anything.
        let existing = look(folder, name).map_err(failed)?;

        // `entry.first` is set if the same file was already restored under another path, relative
        // to the target folder `self.top`. Make a hard link to it.
        if let Some(first_path) = &entry.first {
            let is_linked =
                link(self.top, &first_path.0, folder, name, existing).map_err(failed)?;
            return if is_linked {
                Ok(())
            } else {
                Err(damaged("a file", "it is a hard link to a file that could not be restored"))
            };
        }

        // An existing entry can be reused if it has the right type, and no other path has reused
        // its inode. If the list also marks it as present (`is_there`), it is complete.
        let is_reused = existing.is_some_and(|stat| self.try_reuse(&stat, node.kind));
        if is_reused && entry.is_there {
            return Ok(());
        }
        if is_reused && node.kind == NodeKind::File {
            // The file may be read-only, so make it writable. It gets its real mode at the end.
            chmodat(folder, name, OWNER_READ_WRITE, AtFlags::empty())
                .map_err(|errno| failed(errno.into()))?;
        } else if existing.is_some() {
            remove(folder, name).map_err(failed)?;
        }

        self.write_entry(folder, entry, is_reused, failed)
    }

    /// Writes the content and the attributes of `entry` in `folder`. With `is_reused`, a regular
    /// file is updated in place. In all other cases, the entry's name must be free.
    fn write_entry(
        &mut self,
        folder: BorrowedFd<'_>,
        entry: &Entry,
        is_reused: bool,
        failed: &dyn Fn(io::Error) -> Error,
    ) -> Result<(), Error> {
        let name = &*entry.name.0;
        let node = &entry.node;

        // Write the file's content, or create the link, pipe or whiteout. Both branches then set
        // the attributes. `Ok(false)` means that this was not permitted.
        let could_set_attributes = if node.kind == NodeKind::File {
            // Omit `CREATE` for an existing file. In a sticky folder, Linux refuses that flag on
            // another user's file, even for root (fs.protected_regular).
            let create_flags =
                if is_reused { OFlags::empty() } else { OFlags::CREATE | OFlags::EXCL };
            let file = File::from(open(folder, name, OFlags::RDWR | create_flags).map_err(failed)?);
            // `self.zeros` collects the ids of all-zero chunks, so that they are not fetched again.
            content::write(self.repository, &mut self.zeros, &file, entry, failed)?;
            set_attributes(file.as_fd(), node)
        } else {
            create_special_file(folder, entry)
        };
        // Without root, setting the owner or an extended attribute may be refused. That is only
        // counted for the summary.
        if !could_set_attributes.map_err(failed)? {
            self.restored.without_owner += 1;
        }
        Ok(())
    }

    /// Returns whether the `existing` file may be reused for an entry of this kind.
    ///
    /// Two paths that are hard links to one inode on the disk may be different files in the
    /// snapshot. Writing both would make one overwrite the other, so only the first path may reuse
    /// the inode.
    fn try_reuse(&mut self, existing: &Stat, entry_kind: NodeKind) -> bool {
        if kind(existing) != entry_kind {
            return false;
        }
        existing.st_nlink == 1 || self.reused_inodes.insert(existing.st_ino)
    }
}

/// Creates a symbolic link, a whiteout or a named pipe, with its attributes. Returns false if this
/// process may not create the whiteout, or set the owner or an extended attribute.
fn create_special_file(folder: BorrowedFd<'_>, entry: &Entry) -> io::Result<bool> {
    let name: &[u8] = &entry.name.0;
    let node = &entry.node;
    match node.kind {
        NodeKind::Symlink => {
            // Restic stores a target that is not valid UTF-8 in `linktarget_raw`.
            let target =
                node.linktarget_raw.as_ref().map_or(node.linktarget.as_bytes(), |target| &target.0);
            symlinkat(target, folder, name)?;
            set_link_attributes(folder, name, node)
        }
        // The only device in a backup is a whiteout: the character device 0:0, with which overlayfs
        // marks a deleted file.
        NodeKind::CharDevice => {
            let is_created =
                ignore_refusal(mknodat(folder, name, FileType::CharacterDevice, Mode::empty(), 0))?;
            if !is_created {
                return Ok(false);
            }
            let mode = Mode::from_raw_mode(unix_mode(node.mode) & 0o777);
            chmodat(folder, name, mode, AtFlags::empty())?;
            // Like a link, a whiteout cannot be opened, so its attributes are set by name.
            set_link_attributes(folder, name, node)
        }
        _ => {
            mkfifoat(folder, name, OWNER_READ_WRITE)?;
            set_attributes(open(folder, name, OFlags::RDONLY | OFlags::NONBLOCK)?.as_fd(), node)
        }
    }
}

/// Makes `name` in `folder` a hard link to the file at `first_path`, which is relative to `top`.
/// `existing` is the status of what is at `name` now. Returns false if there is no file at
/// `first_path`.
///
/// The restore has already handled all folders on the way to `first_path`, so none of them is a
/// symbolic link.
fn link(
    top: BorrowedFd<'_>,
    first_path: &[u8],
    folder: BorrowedFd<'_>,
    name: &[u8],
    existing: Option<Stat>,
) -> io::Result<bool> {
    let Some(target) = look(top, first_path)? else { return Ok(false) };
    if existing.is_none_or(|existing| existing.st_ino != target.st_ino) {
        remove(folder, name)?;
        linkat(top, first_path, folder, name, AtFlags::empty())?;
    }
    Ok(true)
}

fn failed(path: &Path) -> impl Fn(io::Error) -> Error {
    move |source| Error::File { action: "restore", path: PathBuf::from(".").join(path), source }
}
