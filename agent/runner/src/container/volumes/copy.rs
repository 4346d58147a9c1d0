//! Copies files into volumes, with their owners, modes and times.
//!
//! All of this runs after `pivot_root` and before /proc is mounted. A link that a service has put
//! into its volume can then lead only to files of this container, never to files of the node.
//!
//! A volume that is filled from an image gets the owners of the image's files. Its root folder
//! keeps its owner and mode if a non-root user can already write to it.

use crate::storage::attributes::copy_attributes;
use disco_os::archive::{is_portable, place::begins_with};
use rustix::{
    fs::CWD,
    io::Errno,
    mount::{MoveMountFlags, UnmountFlags, move_mount, unmount},
};
use std::{
    collections::BTreeMap,
    fs::{self, File, Metadata},
    io::{self, ErrorKind},
    ops::Deref,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::{MetadataExt, lchown, symlink},
    },
    path::{Path, PathBuf},
    sync::Once,
};

/// What a file's name ends with after it has made way for another one.
const ASIDE: &str = ".before-merge";

/// An open mount, attached at a path of its own for as long as this value lives.
pub(in crate::container) struct AttachedMount(PathBuf);

impl AttachedMount {
    /// Attaches the detached `mount` at a temporary path in the container's /dev, so that ordinary
    /// file operations can reach it.
    pub(in crate::container) fn new(mount: &OwnedFd) -> io::Result<AttachedMount> {
        let path = PathBuf::from(format!("/dev/.disco-{}", mount.as_raw_fd()));
        if File::from(mount.try_clone()?).metadata()?.is_dir() {
            fs::create_dir(&path)?
        } else {
            fs::write(&path, "")?
        }
        move_mount(mount, "", CWD, &path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
        Ok(AttachedMount(path))
    }
}

impl Deref for AttachedMount {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

/// A panic ends the process before the container's program runs, which must not find the mount.
impl Drop for AttachedMount {
    fn drop(&mut self) {
        unmount(&self.0, UnmountFlags::DETACH).expect("it was attached");
        let _ = fs::remove_dir(&self.0).or_else(|_| fs::remove_file(&self.0));
    }
}

/// Copies the content of a folder into another one. A different file that is there already is
/// renamed, not replaced. Leaves out folders on other devices, because only the image's own files
/// belong in a volume.
pub(in crate::container) fn folder(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = fs::metadata(from)?;
    copy_content(from, to, metadata.dev(), &mut BTreeMap::new())?;
    attributes(&from.join("."), &to.join("."), &metadata)
}

/// Like [`folder`], but the folder `to` keeps its own owner and mode.
pub(in crate::container) fn entries(from: &Path, to: &Path) -> io::Result<()> {
    copy_content(from, to, fs::metadata(from)?.dev(), &mut BTreeMap::new())
}

/// Copies the content of the folder `from` into `to`, recursively. Skips special files, and folders
/// that are not on `device`. `linked` records where each file with several hard links was copied
/// to, so that the copies are linked too.
fn copy_content(
    from: &Path,
    to: &Path,
    device: u64,
    linked: &mut BTreeMap<(u64, u64), PathBuf>,
) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        let metadata = entry.metadata()?;
        if metadata.is_dir() && metadata.dev() == device {
            make_folder(&to)?;
            copy_content(&from, &to, device, linked)?;
            // Copy the folder's owner, mode and times last, because filling it changes its times.
            attributes(&from, &to, &metadata)?;
        } else if metadata.is_file() || metadata.is_symlink() {
            // Delete what is at `to`, or rename it if deleting would lose data.
            make_way(&from, &to)?;
            match linked.get(&(metadata.dev(), metadata.ino())) {
                Some(first_copy) => fs::hard_link(first_copy, &to)?,
                None => copy_file_or_link(&from, &to, &metadata)?,
            }
            if metadata.nlink() > 1 {
                linked.insert((metadata.dev(), metadata.ino()), to);
            }
        }
    }
    Ok(())
}

/// Copies a file or a link to a path at which there is nothing.
pub(in crate::container) fn copy_file_or_link(
    from: &Path,
    to: &Path,
    metadata: &Metadata,
) -> io::Result<()> {
    if metadata.is_symlink() {
        symlink(fs::read_link(from)?, to)?;
    } else {
        io::copy(&mut File::open(from)?, &mut File::create_new(to)?)?;
    }
    attributes(from, to, metadata)
}

/// Makes sure that there is a real folder at this path. Returns whether it is new.
pub(crate) fn make_folder(path: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => return Ok(false),
        Ok(_) => set_aside(path)?,
        Err(_) => {}
    }
    fs::create_dir(path).map(|()| true)
}

/// Clears the path `to` for a copy of the file or link `from`. An existing entry is deleted if no
/// data is lost by that: it equals `from`, or is its beginning, as an interrupted copy leaves it.
/// Anything else is renamed.
pub(crate) fn make_way(from: &Path, to: &Path) -> io::Result<()> {
    let existing = match fs::symlink_metadata(to) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        existing => existing?,
    };
    let is_redundant = match fs::read_link(from) {
        Ok(target) => fs::read_link(to).is_ok_and(|existing_target| existing_target == target),
        // `from` is not a symbolic link, so compare the content.
        Err(_) => {
            existing.is_file()
                && begins_with(File::open(from)?, File::open(to)?, &mut vec![0; 64 << 10])?
        }
    };
    if is_redundant { fs::remove_file(to) } else { set_aside(to) }
}

/// Frees `path` by appending `.before-merge` to the entry's name until the name is unused, and says
/// so in the task's log.
fn set_aside(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    while fs::symlink_metadata(&name).is_ok() {
        name.push(ASIDE);
    }
    eprintln!(
        "disco: two folders were merged, and both contained {:?}: one was renamed to {:?}",
        path.file_name().unwrap_or_default(),
        Path::new(&name).file_name().unwrap_or_default()
    );
    fs::rename(path, name)
}

/// Gives a file or folder, and all in it, to another user and group. With `owner`, only what
/// belongs to that user changes.
pub(in crate::container) fn chown_recursively(
    path: &Path,
    owner: Option<u32>,
    (uid, gid): (u32, u32),
) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir() {
        fs::read_dir(path)?
            .try_for_each(|entry| chown_recursively(&entry?.path(), owner, (uid, gid)))?;
    }

    // Change the folder itself last. Callers check its owner, so they repeat an interrupted call.
    if owner.is_none_or(|owner| owner == metadata.uid()) {
        lchown(path, Some(uid), Some(gid))
    } else {
        Ok(())
    }
}

/// Gives `to` the owner, the mode, the extended attributes and the times of `from`.
pub(in crate::container) fn attributes(
    from: &Path,
    to: &Path,
    metadata: &Metadata,
) -> io::Result<()> {
    copy_attributes(from, to, metadata, is_copied, |name, error| leave_out(from, name, error))
}

/// Handles the failure to copy an extended attribute of `file`. If the attribute cannot be set on
/// this node, returns `Ok` so that the task starts without it, and warns once in the task's log.
/// Other errors are returned.
fn leave_out(file: &Path, attribute: &[u8], error: Errno) -> Result<(), Errno> {
    // The file system has no extended attributes, only root may set this one, or it names a user
    // that this namespace lacks.
    if !matches!(error, Errno::OPNOTSUPP | Errno::PERM | Errno::INVAL | Errno::OVERFLOW) {
        return Err(error);
    }
    // Thousands of files may have the same attribute.
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        eprintln!(
            "disco: the copy of {file:?} lacks the extended attribute {}, and further copies may \
             lack theirs: {error}",
            attribute.escape_ascii()
        );
    });
    Ok(())
}

/// Returns whether to copy an extended attribute. The markers of overlayfs and Disco are skipped,
/// because they describe only the original file.
fn is_copied(attribute: &[u8]) -> bool {
    let starts = |prefix: &str| attribute.starts_with(prefix.as_bytes());
    let is_mark = starts("user.overlay.") || starts("user.disco.");
    !is_mark && is_portable(attribute)
}
