//! Converts the owners of a volume's files on a node that runs without root.
//!
//! There, containers run in a user namespace with one of two id maps. `IdMap::Root` maps the node's
//! user to the container's root. `IdMap::KeepId` lets that user keep its id, like Podman's
//! `--userns=keep-id`. A folder must be converted once, before its first use with `KeepId`, because
//! an ordinary user cannot make an id-mapped mount. A marker file beside the folder records that.

use super::paths::{self, KEEP_ID, auxiliary_path};
use disco_os::{
    archive::CAPABILITIES,
    process::{self, sync_folder_of},
    user_namespace::{self, IdMap, IdRanges, Owner, SPARE_ID, is_rootless},
};
use rustix::{
    fs::{
        AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, Uid, XattrFlags, chownat, fchmod, fchown,
        fgetxattr, fsetxattr, fstat, openat, statat, syncfs,
    },
    io::{Errno, Result},
};
use std::{
    ffi::{CStr, CString},
    fs::{self, DirBuilder, File},
    io,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::{ffi::OsStrExt, fs::DirBuilderExt},
    },
    path::{Path, PathBuf},
};

/// A conversion passes over the folder twice: see [`run_conversion_step`]. Only Disco's own folders
/// are converted: volumes, a container's own files, and copies of layers.
const STEPS: usize = 2;

fn marker_of(folder: &Path) -> PathBuf {
    auxiliary_path(folder, KEEP_ID)
}

/// The map under which a folder must be used.
pub(crate) fn id_map_of(folder: &Path) -> IdMap {
    if marker_of(folder).exists() { IdMap::KeepId } else { IdMap::Root }
}

/// Decides that a folder, which need not exist yet, is used under `KeepId` from now on.
pub(crate) fn mark_as_keep_id(folder: &Path) -> io::Result<()> {
    let marker = marker_of(folder);
    if marker.exists() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(marker.parent().unwrap_or(&marker))?;
    File::options().create(true).append(true).open(&marker)?;
    sync_folder_of(&marker)
}

/// Removes a folder's id map marker. Use this only for a folder that does not exist.
pub(crate) fn unmark(folder: &Path) -> io::Result<()> {
    paths::remove(&marker_of(folder))
}

/// Copies a folder's id map marker to a new path. Call this before renaming the folder.
pub(crate) fn copy_marker(from: &Path, to: &Path) -> io::Result<()> {
    match fs::read(marker_of(from)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        steps => process::replace(&marker_of(to), &steps?, 0o600),
    }
}

pub(crate) fn is_converted(folder: &Path) -> bool {
    fs::metadata(marker_of(folder)).is_ok_and(|marker| marker.len() == STEPS as u64)
}

/// Changes the owners of the files in `folder` to suit the id map `KeepId`, under which the node's
/// user keeps its own id inside containers. Call this as the node's user, in a user namespace with
/// that map.
///
/// Suppose that the node's user has uid 1000. Under the new map, root's files appear to belong to
/// 1000, and those of 1000 to 65535. Two steps restore the owners that containers saw before: the
/// first changes 1000 to 0, and the second changes 65535 to 1000.
///
/// The folder's marker file must exist, and grows by one byte after each step. So a conversion
/// continues after a crash, and a finished one is not repeated.
pub(crate) fn convert(folder: &Path) -> io::Result<()> {
    // If we are root, our namespace has the wrong map, `Root`. That happens in a race: this process
    // found no marker and chose `Root`, and then a starting container created the marker.
    if Owner::current().uid == 0 {
        return Err(io::Error::other(
            "a container has just begun to change the owners of these files; try again",
        ));
    }
    let marker = File::options().write(true).open(marker_of(folder))?;
    marker.lock()?;
    for step in marker.metadata()?.len() as usize..STEPS {
        if folder.exists() {
            run_conversion_step(folder, step)?;
            syncfs(&marker)?;
        }
        marker.set_len(step as u64 + 1)?;
        marker.sync_all()?;
    }
    Ok(())
}

/// Like [`convert`], for a copy that is thrown away after a crash.
pub(crate) fn convert_copy(folder: &Path) -> io::Result<()> {
    (0..STEPS).try_for_each(|step| run_conversion_step(folder, step))
}

/// Lets this process read a volume with the owners that its containers see. The process must have
/// only one thread.
pub(crate) fn enter_namespace_for_backup(volume: &Path) -> io::Result<()> {
    let map = id_map_of(volume);
    if map == IdMap::KeepId {
        return user_namespace::enter_new(map).and_then(|()| convert(volume));
    }
    if needs_namespace() { user_namespace::enter_new(map) } else { Ok(()) }
}

/// Enters a user namespace with `map`, if this node needs one, so that this process can restore a
/// volume's files with their owners. The process must have only one thread. Only a bind mount may
/// have the map `KeepId`.
pub(crate) fn enter_namespace_for_restore(volume: &Path, map: IdMap) -> io::Result<()> {
    if !needs_namespace() {
        return Ok(());
    }

    // A marker left by an earlier volume must not apply to the new files.
    if !volume.exists() {
        unmark(volume)?;
    }
    user_namespace::enter_new(map)
}

/// Returns whether access to containers' files needs a user namespace. A user who cannot run
/// containers has no such files, and needs no namespace.
fn needs_namespace() -> bool {
    is_rootless() && IdRanges::find().is_ok() && user_namespace::forbidden().is_none()
}

/// Runs one step of converting `folder` to the id map `KeepId`. Step 0 gives the files of the
/// current user to root, and step 1 gives the files of the spare id to the current user.
fn run_conversion_step(folder: &Path, step: usize) -> io::Result<()> {
    let [root, spare] = [0, SPARE_ID].map(|id| Owner { uid: id, gid: id });
    let user = Owner::current();
    // Before the conversion, root's files seem to be the user's, and the user's have the spare id.
    let steps: [(Owner, Owner); STEPS] = [(user, root), (spare, user)];
    Ok(replace_owner_recursively(CWD, &CString::new(folder.as_os_str().as_bytes())?, steps[step])?)
}

/// Replaces the user and group `from` by `to` on the entry `name` of the folder `parent`, and on
/// everything below it. Follows no symbolic link, because a running container may put one in the
/// place of any file.
fn replace_owner_recursively(
    parent: BorrowedFd<'_>,
    name: &CStr,
    (from, to): (Owner, Owner),
) -> Result<()> {
    let open = || {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        openat(parent, name, flags, Mode::empty())
    };
    let stat = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let kind = FileType::from_raw_mode(stat.st_mode);
    if kind == FileType::Directory {
        let folder = open()?;
        for entry in Dir::read_from(&folder)? {
            let entry = entry?;
            if ![c".", c".."].contains(&entry.file_name()) {
                match replace_owner_recursively(folder.as_fd(), entry.file_name(), (from, to)) {
                    // The entry has been deleted meanwhile.
                    Err(Errno::NOENT) => {}
                    result => result?,
                }
            }
        }
    }
    // `None` leaves an id unchanged.
    let new_uid = (stat.st_uid == from.uid).then(|| Uid::from_raw(to.uid));
    let new_gid = (stat.st_gid == from.gid).then(|| Gid::from_raw(to.gid));
    match (new_uid, new_gid) {
        (None, None) => Ok(()),
        // chown(2) clears a file's setuid bits and capabilities, so they must be restored.
        (uid, gid) if kind == FileType::RegularFile => {
            chown_keeping_privileges(open()?.as_fd(), uid, gid)
        }
        (uid, gid) => chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW),
    }
}

/// Changes the owner of an open file, and then restores its setuid and setgid bits and its
/// capabilities, which chown(2) clears. `None` leaves an id unchanged.
fn chown_keeping_privileges(
    file: BorrowedFd<'_>,
    uid: Option<Uid>,
    gid: Option<Gid>,
) -> Result<()> {
    // Capabilities are stored as a `struct vfs_cap_data`. In its format revision 3, four more bytes
    // hold the uid of the namespace's root. Write them back in revision 2, without those bytes, so
    // that the kernel fills in the current uid.
    const REVISION_2_BYTES: usize = 20;
    const REVISION_OFFSET: usize = 3;
    let mode = Mode::from_raw_mode(fstat(file)?.st_mode);
    let mut capabilities = [0; REVISION_2_BYTES + 4];
    let has_capabilities = fgetxattr(file, CAPABILITIES, &mut capabilities[..]).is_ok();
    fchown(file, uid, gid)?;
    if mode.intersects(Mode::SUID | Mode::SGID) {
        fchmod(file, mode)?;
    }
    if has_capabilities {
        capabilities[REVISION_OFFSET] = 2;
        fsetxattr(file, CAPABILITIES, &capabilities[..REVISION_2_BYTES], XattrFlags::empty())?;
    }
    Ok(())
}
