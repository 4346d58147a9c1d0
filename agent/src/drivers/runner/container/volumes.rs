//! The folders of volumes: `volumes/CLUSTER/PROJECT/NAME.NUMBER` in the runner's folder.
//!
//! The path contains the cluster's id, because a machine may still have old volumes when it joins another cluster, and that cluster uses
//! the same volume numbers.
//!
//! A new volume is filled from the image: it gets the owner, the mode and the content of the image's folder at the mount path. cluster.js
//! can name other content instead. The volume has a temporary name until it is completely filled. Once a volume has its final name, it may
//! be in use, so it is never filled again.

use super::trouble::cannot;
use crate::{
    drivers::runner::storage::sized,
    model::{ids::ClusterId, service::is_name},
};
use rustix::{
    fs::{AtFlags, CWD, FlockOperation, Mode, OFlags, Timespec, Timestamps, XattrFlags, flock, getxattr, setxattr, utimensat},
    io::Errno,
    mount::{MoveMountFlags, UnmountFlags, move_mount, unmount},
};
use std::{
    fs::{self, DirBuilder, Metadata},
    io::{self, ErrorKind},
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::{DirBuilderExt, MetadataExt, lchown, symlink},
    },
    path::{Path, PathBuf},
};

/// The name of the volumes' folder in the runner's folder.
pub const FOLDER: &str = "volumes";
/// The folder with the volumes of the first project, which has no name.
pub const NO_PROJECT: &str = "_";
/// The extended attribute that holds an executable's capabilities. It has at most 24 bytes.
const CAPABILITIES: &str = "security.capability";

/// Where a new volume is mounted while it is filled.
const FILLED_AT: &str = "/dev/.disco-volume";
/// Where the folder with a new volume's content is mounted, unless the content comes from the image.
const CONTENT_AT: &str = "/dev/.disco-content";

/// A volume that has not yet been filled or given its final name.
pub struct Unfilled {
    /// The folder of the project's volumes, or the top of the volume's own file system.
    around: OwnedFd,
    name: String,
    /// The volume's folder is locked, so that two containers do not fill it at the same time.
    _locked: OwnedFd,
}

/// The folder with all volumes of a cluster. `runner`: the runner's folder.
pub fn folder_of(runner: &Path, cluster: ClusterId) -> PathBuf {
    runner.join(FOLDER).join(cluster.to_string())
}

/// The folder of one volume. `name`: its full name.
///
/// # Errors
/// The name is malformed. The error is a message for the user.
pub fn path_of(runner: &Path, cluster: ClusterId, name: &str, number: u64) -> Result<PathBuf, String> {
    let (project, folder) = names_of(name, Some(number))?;
    Ok(folder_of(runner, cluster).join(project).join(folder))
}

/// The name of the folder with all volumes of the project, and the name of the volume's folder in it. `name`: the volume's full name. The
/// volume's number is part of the folder's name. So if a volume is removed and then created again with the same name, it starts empty.
///
/// # Errors
/// The name is malformed. The error is a message for the user.
pub fn names_of(name: &str, number: Option<u64>) -> Result<(String, String), String> {
    let (project, short) = name.split_once('/').unwrap_or((NO_PROJECT, name));
    if !is_name(project) || !is_name(short) {
        return Err(format!("`{name}` is not a valid volume name"));
    }
    let number = number.map(|number| format!(".{number}")).unwrap_or_default();
    Ok((project.to_owned(), format!("{short}{number}")))
}

/// Opens the folder of a volume. A new volume has to be filled before it is used. `volumes`: see [`folder_of`]. The mounts of this
/// process must be separate from the node's.
pub fn open(volumes: &str, project: &str, name: &str) -> Result<(OwnedFd, Option<Unfilled>), String> {
    let around = format!("{volumes}/{project}");
    let path = Path::new(&around).join(name);
    let opened = match sized::needs_mount(&path) {
        true => sized::attach(&path).and_then(|mounted| open_in(&mounted.to_string_lossy(), sized::DATA)),
        false => DirBuilder::new().recursive(true).mode(0o700).create(&around).and_then(|()| open_in(&around, name)),
    };
    opened.map_err(cannot(format!("open the volume `{name}` in {around}")))
}

fn open_in(around: &str, name: &str) -> io::Result<(OwnedFd, Option<Unfilled>)> {
    let folder = |path: &str| rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let new = format!("{around}/{}", unfinished(name));
    loop {
        match folder(&format!("{around}/{name}")) {
            Err(Errno::NOENT) => {}
            opened => return Ok((opened?, None)),
        }
        match fs::create_dir(&new) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        // Another container may have filled the volume meanwhile. In that case, this folder has been renamed.
        let locked = match folder(&new) {
            Err(Errno::NOENT) => continue,
            opened => opened?,
        };
        flock(&locked, FlockOperation::LockExclusive)?;
        if Path::new(around).join(name).exists() {
            continue;
        }
        // Delete anything that an interrupted copy left behind.
        for entry in fs::read_dir(&new)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path())? } else { fs::remove_file(entry.path())? }
        }
        let volume = locked.try_clone()?;
        return Ok((volume, Some(Unfilled { around: folder(around)?, name: name.to_owned(), _locked: locked })));
    }
}

/// The temporary name of a volume that is being filled. No real volume can have such a name.
fn unfinished(name: &str) -> String {
    format!(".{name}.new")
}

impl Unfilled {
    /// Fills the volume, and then gives it its final name. The files come from `content` if it is given, and otherwise from the image's
    /// folder `from` if that exists. Files from `content` get the owner of the image's folder, because that user will work with them.
    pub fn fill(self, volume: impl AsFd, from: &Path, content: Option<OwnedFd>) -> Result<(), String> {
        let wrong = || format!("fill the volume at {} with the files of the image", from.display());
        let device = |path: &Path| fs::metadata(path).ok().filter(Metadata::is_dir).map(|about| about.dev());
        let image = device(Path::new("/"));
        // A link in the image may lead into a kernel file system like /sys, whose files must not be copied into a volume.
        let in_image = device(from).filter(|from| Some(*from) == image);
        if in_image.is_some() || content.is_some() {
            let to = attach_at(FILLED_AT, &volume).map_err(cannot(wrong()))?;
            // After a power cut, a volume that has its final name must have its content too.
            let filled = match (&content, in_image) {
                (Some(content), _) => attach_at(CONTENT_AT, content).and_then(|content| {
                    copy_folder(content, to, fs::metadata(content)?.dev())?;
                    if in_image.is_some() {
                        own_all(to, &fs::metadata(from)?)?;
                    }
                    detach(content)
                }),
                (None, Some(image)) => copy_folder(from, to, image),
                (None, None) => Ok(()),
            };
            filled.and_then(|()| sync_files(to)).and_then(|()| detach(to)).map_err(cannot(wrong()))?;
        }
        let named = rustix::fs::renameat(&self.around, unfinished(&self.name), &self.around, &*self.name);
        // Sync the parent folder. Otherwise a power cut could undo the rename, and the volume's data would be lost.
        named.and_then(|()| rustix::fs::fsync(&self.around)).map_err(cannot(wrong()))
    }
}

/// Attaches an open mount to a new folder.
fn attach_at(path: &'static str, mount: impl AsFd) -> io::Result<&'static Path> {
    fs::create_dir(path)?;
    move_mount(&mount, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    Ok(Path::new(path))
}

fn detach(path: &Path) -> io::Result<()> {
    unmount(path, UnmountFlags::DETACH)?;
    fs::remove_dir(path)
}

/// Gives a folder, and everything in it, the same owner and group as `like`.
fn own_all(path: &Path, like: &Metadata) -> io::Result<()> {
    let about = fs::symlink_metadata(path)?;
    lchown(path, Some(like.uid()), Some(like.gid()))?;
    if about.is_dir() {
        for entry in fs::read_dir(path)? {
            own_all(&entry?.path(), like)?;
        }
    }
    Ok(())
}

/// Copies the content of a folder, preserving owner, mode and times. Leaves out folders on other devices, because only the
/// image's own files belong in a volume.
fn copy_folder(from: &Path, to: &Path, device: u64) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        let kind = entry.file_type()?;
        if kind.is_dir() {
            if entry.metadata()?.dev() == device {
                fs::create_dir(&to)?;
                copy_folder(&from, &to, device)?;
            }
        } else if kind.is_symlink() {
            let about = fs::symlink_metadata(&from)?;
            symlink(fs::read_link(&from)?, &to)?;
            lchown(&to, Some(about.uid()), Some(about.gid()))?;
        } else if kind.is_file() {
            fs::copy(&from, &to)?;
            copy_attributes(&from, &to, &fs::metadata(&from)?)?;
        }
    }
    copy_attributes(from, to, &fs::metadata(from)?)
}

/// Waits until the copied files are on the disk. Does not use syncfs(2), because that call also waits for everything that other programs
/// write.
fn sync_files(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            sync_files(&entry.path())?;
        } else if kind.is_file() {
            fs::File::open(entry.path())?.sync_all()?;
        }
    }
    Ok(())
}

fn copy_attributes(from: &Path, to: &Path, about: &Metadata) -> io::Result<()> {
    // chown(2) clears setuid and capabilities, so it comes first.
    std::os::unix::fs::chown(to, Some(about.uid()), Some(about.gid()))?;
    fs::set_permissions(to, about.permissions())?;
    let mut value = [0; 24];
    if let Ok(length) = getxattr(from, CAPABILITIES, &mut value[..]) {
        setxattr(to, CAPABILITIES, &value[..length], XattrFlags::empty())?;
    }
    let time = |seconds, nanoseconds: i64| Timespec { tv_sec: seconds, tv_nsec: nanoseconds as _ };
    let times =
        Timestamps { last_access: time(about.atime(), about.atime_nsec()), last_modification: time(about.mtime(), about.mtime_nsec()) };
    Ok(utimensat(CWD, to, &times, AtFlags::empty())?)
}
