//! Restores a folder of a snapshot.
//!
//! Each file is created in a folder that this process has just created and holds open. No file is replaced. So nothing outside of the new
//! folder can change, even if the copy contains malicious names or links.

use crate::{
    Error, Place, Restored, Secret,
    format::{BlobKind, Node, NodeKind, Time, unix_mode, unquote},
    repository::{Repository, damaged},
    walk::DEPTH_MAX,
};
use rustix::{
    fd::{AsFd, BorrowedFd, OwnedFd},
    fs::{
        AtFlags, CWD, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags, chownat, fchmod, fchown, fsetxattr, futimens, linkat,
        mkdirat, mkfifoat, openat, symlinkat, unlinkat, utimensat,
    },
    io::Errno,
};
use std::{
    collections::HashMap,
    ffi::OsStr,
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::{ffi::OsStrExt, fs::FileExt},
    path::{Path, PathBuf},
};

/// Restores one folder of a snapshot. `into` must be an empty folder or a path that does not exist yet. The data appears in `into` only
/// when all of it is on the disk. Until then, the data is in a temporary folder named `.restore-…` beside `into`. After a
/// crash, the caller must delete the temporary folder. `snapshot`: an id, or `latest` for the newest one.
///
/// # Errors
/// After an error, `into` is unchanged. The exception is a failure of the last step, which syncs the parent folder.
pub fn restore(place: &mut dyn Place, secret: &Secret, snapshot: &str, folder: &str, into: &Path) -> Result<Restored, Error> {
    run(place, secret, snapshot, folder, into, None)
}

/// Like [`restore`], but leaves out the files and folders whose data is damaged. Calls `lost` with the path of each, relative to `into`. No
/// file is restored in part.
///
/// # Errors
/// As [`restore`]. Damage is an error only if the list of the top folder cannot be read.
pub fn salvage(
    place: &mut dyn Place,
    secret: &Secret,
    snapshot: &str,
    folder: &str,
    into: &Path,
    lost: Lost<'_>,
) -> Result<Restored, Error> {
    run(place, secret, snapshot, folder, into, Some(lost))
}

type Lost<'a> = &'a mut dyn FnMut(&Path) -> io::Result<()>;

fn run(
    place: &mut dyn Place,
    secret: &Secret,
    snapshot: &str,
    folder: &str,
    into: &Path,
    lost: Option<Lost<'_>>,
) -> Result<Restored, Error> {
    let mut repository = Repository::open(place, secret)?;
    let tree = match snapshot {
        "latest" => repository.snapshots()?.pop().ok_or_else(|| Error::Missing("snapshot".into()))?.1.tree,
        id => repository.snapshot(id)?.tree,
    };
    repository.load_index(lost.is_some())?;
    let missing = || Error::Missing(format!("folder `{folder}` in snapshot {snapshot}"));
    let top =
        repository.tree(&tree)?.nodes.into_iter().find(|node| node.name == folder && node.kind == NodeKind::Dir).ok_or_else(missing)?;

    let failed = |source| Error::File { action: "restore", path: into.to_owned(), source };
    if fs::read_dir(into).is_ok_and(|mut files| files.next().is_some()) {
        return Err(failed(ErrorKind::DirectoryNotEmpty.into()));
    }
    let beside = into.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let new = tempfile::Builder::new().prefix(".restore-").tempdir_in(beside).map_err(failed)?;
    let open = openat(CWD, new.path(), OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    let open = open.map_err(|error| failed(error.into()))?;
    let restored = Restored { files: 0, bytes: 0, without_owner: 0 };
    let mut restore = Restore { repository, top: into, path: PathBuf::new(), links: HashMap::new(), root: open.as_fd(), restored, lost };
    restore.fill(open.as_fd(), &top, 0)?;
    let restored = restore.restored;
    rustix::fs::syncfs(&open).map_err(|error| failed(error.into()))?;
    // The rename fails if `into` is not empty.
    fs::rename(new.path(), into).map_err(failed)?;
    // The temporary folder was renamed, so there is nothing to delete.
    let _ = new.keep();
    File::open(beside).and_then(|parent| parent.sync_all()).map_err(failed)?;
    Ok(restored)
}

struct Restore<'a, 'l> {
    repository: Repository<'a>,
    /// The final path of the restored folder, for error messages.
    top: &'a Path,
    /// The path of the current file, relative to the restored folder.
    path: PathBuf,
    /// The restored files that have several hard links. Maps each file's inode and device to its path within the restored folder.
    links: HashMap<(u64, u64), PathBuf>,
    root: BorrowedFd<'a>,
    restored: Restored,
    /// `None`: damage is an error.
    lost: Option<Lost<'l>>,
}

impl Restore<'_, '_> {
    /// Restores a folder's content first and its attributes last, because the attributes may make the folder read-only.
    fn fill(&mut self, folder: BorrowedFd<'_>, about: &Node, depth: usize) -> Result<(), Error> {
        let tree = about.subtree.as_ref().ok_or_else(|| damaged("a tree", "a folder has no list of files"))?;
        if depth > DEPTH_MAX {
            return Err(damaged(&format!("tree {tree}"), "its folders are too deep"));
        }
        for node in self.repository.tree(tree)?.nodes {
            let name = unquote(&node.name).ok_or_else(|| damaged(&format!("tree {tree}"), "it contains an invalid file name"))?;
            self.path.push(OsStr::from_bytes(&name));
            match (self.node(folder, &name, &node, depth), &mut self.lost) {
                (Err(Error::Damaged { .. }), Some(lost)) => {
                    lost(&self.path).map_err(|error| self.io_failed(error))?;
                    let flags = if node.kind == NodeKind::Dir { AtFlags::REMOVEDIR } else { AtFlags::empty() };
                    unlinkat(folder, &*name, flags).map_err(|error| self.failed(error))?;
                }
                (restored, _) => restored?,
            }
            self.path.pop();
        }
        self.finish(folder, about)
    }

    fn node(&mut self, folder: BorrowedFd<'_>, name: &[u8], node: &Node, depth: usize) -> Result<(), Error> {
        let private = Mode::RUSR | Mode::WUSR;
        match node.kind {
            NodeKind::Dir => {
                mkdirat(folder, name, private | Mode::XUSR).map_err(|error| self.failed(error))?;
                let child = self.open(folder, name, OFlags::RDONLY | OFlags::DIRECTORY)?;
                return self.fill(child.as_fd(), node, depth + 1);
            }
            NodeKind::File => {
                let inode = (node.inode, node.device_id);
                if node.links > 1
                    && let Some(first) = self.links.get(&inode)
                {
                    linkat(self.root, first, folder, name, AtFlags::empty()).map_err(|error| self.failed(error))?;
                    self.restored.bytes += node.size;
                } else {
                    let file = File::from(self.open(folder, name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?);
                    self.write(&file, node)?;
                    self.finish(file.as_fd(), node)?;
                    if node.links > 1 {
                        self.links.insert(inode, self.path.clone());
                    }
                }
            }
            NodeKind::Symlink => {
                let target = node.linktarget_raw.as_ref().map_or(node.linktarget.as_bytes(), |target| &target.0);
                symlinkat(target, folder, name).map_err(|error| self.failed(error))?;
                self.finish_link(folder, name, node)?;
            }
            NodeKind::Fifo => {
                mkfifoat(folder, name, private).map_err(|error| self.failed(error))?;
                let fifo = self.open(folder, name, OFlags::RDONLY | OFlags::NONBLOCK)?;
                self.finish(fifo.as_fd(), node)?;
            }
            // Restic copies sockets and devices; a volume needs neither.
            NodeKind::Other => return Ok(()),
        }
        self.restored.files += 1;
        Ok(())
    }
}

/// Writes a file's content, and sets its owner, attributes, mode and times.
impl Restore<'_, '_> {
    fn write(&mut self, file: &File, node: &Node) -> Result<(), Error> {
        let mut length = 0;
        // Remember the last chunk that contained only zeros, because a sparse file repeats that chunk many times.
        let mut zeros = None;
        for id in node.content.iter().flatten() {
            let position = self.repository.position(id)?;
            if let Some((known, bytes)) = zeros
                && known == position
            {
                length += bytes;
                continue;
            }
            let chunk = self.repository.blob(position, BlobKind::Data)?;
            if chunk.iter().all(|byte| *byte == 0) {
                zeros = Some((position, chunk.len() as u64));
            } else {
                file.write_all_at(&chunk, length).map_err(|error| self.io_failed(error))?;
            }
            length += chunk.len() as u64;
        }
        if length != node.size {
            return Err(damaged("a tree", &format!("{} has {length} bytes instead of {}", self.path.display(), node.size)));
        }
        self.restored.bytes += length;
        // Chunks of zeros were not written. If the file ends with such chunks, setting the length adds them as a hole.
        file.set_len(length).map_err(|error| self.io_failed(error))
    }

    /// Sets the attributes of a file or folder once its content is complete. Changing the owner clears capabilities and some bits of the
    /// mode, so the owner is set first. The times are set last.
    fn finish(&mut self, file: BorrowedFd<'_>, node: &Node) -> Result<(), Error> {
        let is_owned = self.allowed(fchown(file, Some(Uid::from_raw(node.uid)), Some(Gid::from_raw(node.gid))))?;
        let mut is_complete = is_owned;
        for attribute in &node.extended_attributes {
            let value = attribute.value.as_ref().map_or(&[][..], |value| &value.0);
            is_complete &= self.allowed(fsetxattr(file, attribute.name.as_str(), value, XattrFlags::empty()))?;
        }
        self.restored.without_owner += u64::from(!is_complete);
        // If the owner could not be set, drop the set-user-id and set-group-id bits, so that a program does not run with a different
        // owner's rights.
        let mode = unix_mode(node.mode) & if is_owned { 0o7777 } else { 0o1777 };
        fchmod(file, Mode::from_raw_mode(mode)).map_err(|error| self.failed(error))?;
        futimens(file, &times(node)).map_err(|error| self.failed(error))
    }

    /// Sets the owner and the times of a symbolic link. `finish` cannot do this, because a link cannot be opened.
    fn finish_link(&mut self, folder: BorrowedFd<'_>, name: &[u8], node: &Node) -> Result<(), Error> {
        let owner = chownat(folder, name, Some(Uid::from_raw(node.uid)), Some(Gid::from_raw(node.gid)), AtFlags::SYMLINK_NOFOLLOW);
        self.restored.without_owner += u64::from(!self.allowed(owner)?);
        utimensat(folder, name, &times(node), AtFlags::SYMLINK_NOFOLLOW).map_err(|error| self.failed(error))
    }

    /// Returns true if the call succeeded, and false if it is not permitted or not supported. Other failures are errors.
    fn allowed(&self, result: Result<(), Errno>) -> Result<bool, Error> {
        match result {
            Ok(()) => Ok(true),
            Err(Errno::PERM | Errno::ACCESS | Errno::OPNOTSUPP | Errno::INVAL) => Ok(false),
            Err(error) => Err(self.failed(error)),
        }
    }

    fn open(&self, folder: BorrowedFd<'_>, name: &[u8], flags: OFlags) -> Result<OwnedFd, Error> {
        openat(folder, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR).map_err(|error| self.failed(error))
    }

    fn failed(&self, error: Errno) -> Error {
        self.io_failed(error.into())
    }

    fn io_failed(&self, source: io::Error) -> Error {
        Error::File { action: "restore", path: self.top.join(&self.path), source }
    }
}

fn times(node: &Node) -> Timestamps {
    let time = |time: Time| Timespec { tv_sec: time.seconds(), tv_nsec: time.nanoseconds() };
    Timestamps { last_access: time(node.atime), last_modification: time(node.mtime) }
}
