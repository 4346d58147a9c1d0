//! The extra steps for building a rootless container in which the node's user keeps the same user
//! id.
//!
//! The builder begins as that user, with all capabilities of its namespace, so that the runner can
//! use what it makes in the node's folders. After `pivot_root`, it becomes the container's root.

use crate::{
    container::{plan::RootPlan, volumes::copy},
    error::{RunnerError, cannot},
    layers,
    storage::{COPY_LOCK, beside, owners},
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

/// Converts the files that the container has from earlier runs.
pub(super) fn convert_own_files(root: &RootPlan) -> Result<(), RunnerError> {
    convert(root, |folder| !folder.starts_with(&root.places.volumes))
        .map_err(cannot("adapt the owners of its files"))
}

/// Converts the file owners in the container's volumes to its id map. Call this after opening the
/// volumes, when no other container can be filling a new volume.
pub(super) fn convert_volumes(root: &RootPlan) -> Result<(), RunnerError> {
    convert(root, |folder| folder.starts_with(&root.places.volumes))
        .map_err(cannot("adapt the owners of its volumes"))
}

fn convert(root: &RootPlan, is_meant: impl Fn(&Path) -> bool) -> io::Result<()> {
    for folder in root.keep_id.iter().flatten().map(Path::new) {
        if is_meant(folder) && !owners::is_converted(folder) {
            // A backup must not see half of the change.
            let lock = File::create(beside(folder, COPY_LOCK))?;
            lock.lock()?;
            owners::convert(folder)?;
        }
    }
    Ok(())
}

/// The folder of a layer in which the container sees the image's owners. Other containers share
/// the layer itself, so this may make a copy.
pub(super) fn layer(root: &RootPlan, name: &str) -> io::Result<PathBuf> {
    let shared = Path::new(&root.places.runner).join(layers::FOLDER).join(name);
    if root.keep_id.is_none() {
        return Ok(shared);
    }
    let around = shared.with_extension(layers::KEEP_ID);
    fs::create_dir_all(&around)?;
    let lock = File::open(&around)?;
    lock.lock()?;
    let [new, finished] = ["new", "files"].map(|name| around.join(name));
    if !finished.exists() {
        folder::delete(&new)?;
        let copied = copy_layer(&shared, &new, &mut BTreeMap::new());
        // The disk may be full.
        copied.inspect_err(|_| drop(folder::delete(&new)))?;
        owners::convert_copy(&new)?;
        syncfs(&lock)?;
        fs::rename(&new, &finished)?;
    }
    Ok(finished)
}

/// Copies a layer recursively. Unlike `copy::folder`, this keeps the markers of overlayfs. `linked`
/// records where each file with several hard links was copied to.
fn copy_layer(from: &Path, to: &Path, linked: &mut BTreeMap<u64, PathBuf>) -> io::Result<()> {
    let about = fs::symlink_metadata(from)?;
    if let Some(first) = linked.get(&about.ino()) {
        return fs::hard_link(first, to);
    }
    if about.is_file() || about.is_symlink() {
        if about.nlink() > 1 {
            linked.insert(about.ino(), to.to_owned());
        }
        return copy::one(from, to, &about);
    }
    if about.is_dir() {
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
        mknodat(CWD, to, FileType::from_raw_mode(about.mode()), Mode::empty(), 0)?;
    }
    copy::attributes(from, to, &about)
}

pub(super) fn become_root() -> io::Result<()> {
    USER.get_or_init(Owner::current);
    set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT)?;
    Ok(set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT)?)
}

/// Runs `make`, which makes `path` and the folders above it. Inside a folder of the node's user,
/// they become that user's and not root's.
pub(super) fn make_for_user(path: &Path, make: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let Some(user) = USER.get() else { return make() };
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
    let around = path.ancestors().nth(missing.len()).unwrap_or(path);
    make()?;
    if fs::metadata(around)?.uid() == user.uid {
        for path in missing {
            lchown(path, Some(user.uid), Some(user.gid))?;
        }
    }
    Ok(())
}
