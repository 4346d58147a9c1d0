//! The extra steps for building a rootless container with the id map `KeepId`, under which the
//! node's user has the same uid inside and outside (like Podman's `--userns=keep-id`).
//!
//! The process that builds the container first runs as the node's user, so that the files that it
//! creates on the node belong to that user. After `pivot_root`, it becomes the container's root.

use crate::{
    container::{plan::RootPlan, volumes::copy},
    error::{RunnerError, cannot},
    layers,
    storage::{BACKUP_LOCK, auxiliary_path, open_lock_file, owners},
};
use disco_os::{folder, user_namespace::Owner};
use rustix::{
    fs::{CWD, FileType, Gid, Mode, Uid, XattrFlags, lgetxattr, lsetxattr, mknodat, syncfs},
    thread::{set_thread_res_gid, set_thread_res_uid},
};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, lchown},
    path::{Path, PathBuf},
    sync::OnceLock,
};

/// The mark of a folder that hides those of lower layers.
const OPAQUE: &str = "user.overlay.opaque";

/// The node's user, once this process has become root.
static USER: OnceLock<Owner> = OnceLock::new();

/// Adapts the file owners in the container's folders other than volumes, such as its writable
/// layer, to the id map `KeepId`. Does nothing for a container without that map.
pub(super) fn convert_own_files(root: &RootPlan) -> Result<(), RunnerError> {
    convert(root, |folder| !folder.starts_with(&root.host_paths.volumes))
        .map_err(cannot("adapt the owners of its files"))
}

/// Converts the file owners in the container's volumes to its id map. Call this after opening the
/// volumes, when no other container can be filling a new volume.
pub(super) fn convert_volumes(root: &RootPlan) -> Result<(), RunnerError> {
    convert(root, |folder| folder.starts_with(&root.host_paths.volumes))
        .map_err(cannot("adapt the owners of its volumes"))
}

/// Changes the file owners in the selected folders of `root.keep_id` so that they look the same
/// under the id map `KeepId` as they did under the default map. Skips folders that are already
/// converted.
fn convert(root: &RootPlan, is_selected: impl Fn(&Path) -> bool) -> io::Result<()> {
    for folder in root.keep_id.iter().flatten().map(Path::new) {
        if is_selected(folder) && !owners::is_converted(folder) {
            // A backup must not see half of the change.
            let lock = open_lock_file(&auxiliary_path(folder, BACKUP_LOCK))?;
            lock.lock()?;
            owners::convert(folder)?;
        }
    }
    Ok(())
}

/// Returns the folder to mount for the image layer `name`. This is normally the unpacked layer that
/// all containers share.
///
/// A rootless container with the id map `KeepId` would see wrong file owners there. It gets a copy
/// with converted owners, which is made at its first use.
pub(super) fn layer(root: &RootPlan, name: &str) -> io::Result<PathBuf> {
    let shared = Path::new(&root.host_paths.runner).join(layers::FOLDER).join(name);
    if root.keep_id.is_none() {
        return Ok(shared);
    }
    let copy_folder = shared.with_extension(layers::KEEP_ID);
    fs::create_dir_all(&copy_folder)?;
    let lock = File::open(&copy_folder)?;
    lock.lock()?;

    // Build the copy under a temporary name, so that an interrupted copy is never used.
    let [unfinished, finished] = ["new", "files"].map(|name| copy_folder.join(name));
    if !finished.exists() {
        folder::delete(&unfinished)?;
        let copied = copy_layer(&shared, &unfinished, &mut BTreeMap::new());

        // Delete a partial copy at once, because a full disk may be why it failed.
        copied.inspect_err(|_| drop(folder::delete(&unfinished)))?;
        owners::convert_copy(&unfinished)?;
        syncfs(&lock)?;
        fs::rename(&unfinished, &finished)?;
    }
    Ok(finished)
}

/// Copies an image layer recursively, so that the copy can be given the owners that `KeepId` needs.
/// Unlike `copy::folder`, this keeps the whiteouts and opaque marks of overlayfs. `linked` records
/// where each file with several hard links was copied to.
fn copy_layer(from: &Path, to: &Path, linked: &mut BTreeMap<u64, PathBuf>) -> io::Result<()> {
    let metadata = fs::symlink_metadata(from)?;
    if let Some(first_copy) = linked.get(&metadata.ino()) {
        return fs::hard_link(first_copy, to);
    }
    if metadata.is_file() || metadata.is_symlink() {
        if metadata.nlink() > 1 {
            linked.insert(metadata.ino(), to.to_owned());
        }
        return copy::copy_file_or_link(from, to, &metadata);
    }
    if metadata.is_dir() {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            copy_layer(&entry.path(), &to.join(entry.file_name()), linked)?;
        }
        let mut mark = [0];
        if lgetxattr(from, OPAQUE, &mut mark[..]).is_ok() {
            lsetxattr(to, OPAQUE, &mark, XattrFlags::empty())?;
        }
    } else {
        // A special file, usually a whiteout: a character device with the number 0.
        mknodat(CWD, to, FileType::from_raw_mode(metadata.mode()), Mode::empty(), 0)?;
    }
    copy::attributes(from, to, &metadata)
}

pub(super) fn become_root() -> io::Result<()> {
    USER.get_or_init(Owner::current);
    set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT)?;
    Ok(set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT)?)
}

/// Runs `make`, which creates `path` and its missing parents. In a container with the id map
/// `KeepId`, this process acts as the container's root, whose files the node's user does not own.
/// So if the nearest existing parent belongs to the node's user, the new entries are given to that
/// user.
pub(super) fn make_for_user(path: &Path, make: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let Some(user) = USER.get() else { return make() };
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
    let existing_ancestor = path.ancestors().nth(missing.len()).unwrap_or(path);
    make()?;
    if fs::metadata(existing_ancestor)?.uid() == user.uid {
        for path in missing {
            lchown(path, Some(user.uid), Some(user.gid))?;
        }
    }
    Ok(())
}
