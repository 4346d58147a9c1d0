//! Opens the sources for mounts of files that the user has uploaded, like `./config`.
//!
//! An upload is stored like an image layer, which containers share. A container that cannot use the
//! shared files gets a copy: in its task's folder, in a volume, or one that it shares with the
//! node's other tasks (`volumes::shared_files`).

use super::{OpenedMount, clone_mount};
use crate::{
    container::{
        plan::RootPlan,
        planned_mounts::{MountOrigin, PlannedMount, VolumeContent},
        rootfs::{keep_id, local_parts::OpenPart},
        users::ProcessUser,
        volumes::{
            copy::{self, AttachedMount},
            shared_files::{COPIES, SharedFile, copy_name},
        },
    },
    error::{RunnerError, cannot},
};
use disco_model::{
    base::codec,
    services::{container::CONTENT, task::WithheldFiles},
};
use disco_os::{folder::durable, syscall::restrict_mounts};
use rustix::fs::{Mode, OFlags};
use std::{
    fs::{self, File},
    io,
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

/// Creates the folder for a container's private copies of uploaded files, and returns a detached
/// mount of it.
pub(super) fn open_copies_folder(task_folder: &str) -> Result<OwnedFd, RunnerError> {
    let path = format!("{task_folder}/{COPIES}");
    let folder = fs::create_dir_all(&path).and_then(|()| File::open(&path));
    clone_mount(&folder.map_err(cannot("make a folder for its files"))?.into())
}

/// If `mount` is a shared file, puts a hard link to it among the container's copies. Returns a
/// report if the user's edit of the file is held back. Call this before `pivot_root`, because a hard
/// link cannot cross mounts.
pub(super) fn link_shared_file(
    root: &RootPlan,
    mount: &PlannedMount,
) -> Result<Option<WithheldFiles>, RunnerError> {
    let (VolumeContent::SharedFile(file), MountOrigin::Layer(layer), false) =
        (&mount.content, &mount.source, mount.read_only)
    else {
        return Ok(None);
    };
    let upload = keep_id::layer(root, layer).map_err(cannot("prepare its files"))?.join(CONTENT);
    // A symbolic link must not be followed while the node's files are visible.
    if !fs::symlink_metadata(&upload).is_ok_and(|metadata| metadata.is_file()) {
        return Ok(None);
    }

    let path = file.declared_path();
    let link = Path::new(&root.host_paths.task).join(COPIES).join(copy_name(&mount.path));
    let is_held = SharedFile::open(Path::new(&root.host_paths.shared_files), &file.path)
        .and_then(|shared| shared.link(&upload, file.overwrite.as_ref(), &link))
        .map_err(cannot(format!("share {path} with the other tasks")))?;
    Ok(is_held.then(|| WithheldFiles {
        path: path.into(),
        count: 1,
        names: vec![path.into()],
        restart_limit: None,
    }))
}

/// Opens the files that are needed to update an uploaded file or folder inside a volume. Returns
/// `None` if `mount` is of another kind.
///
/// Suppose that the user uploads a new `./config`, to which the service also writes. The update
/// then needs the new upload, and the previous one to see what the service has changed.
pub(super) fn open_part<'a>(
    root: &RootPlan,
    mount: &'a PlannedMount,
) -> Result<Option<OpenPart<'a>>, RunnerError> {
    // `part` says where the files are in the volume, and `written` is their path as the user has
    // declared it, such as `./config`.
    let VolumeContent::UploadedFiles { part, written, layer: new_layer, service, newer_uploads } =
        &mount.content
    else {
        return Ok(None);
    };

    // Each update saves a list of the uploaded files, for comparison at the next update. The first
    // update has no such list, so look for the previous upload itself.
    let (private_copy, previous_layer) = match previous_private_copy(root, &mount.path) {
        // The container that this one replaces had a writable copy of the file, outside any volume.
        // Open that copy too, so that its edits can be carried over into the volume.
        Some((copy, original_layer)) => (Some(copy), Some(original_layer)),
        // Older releases filled a volume once, and kept no list. `first_layer` is the upload that
        // they used, if any.
        None => (None, part.first_layer.map(|layer| layer.hex())),
    };

    // There is no new layer if the user has not sent the files with this deploy.
    let new_upload = match new_layer.as_deref() {
        Some(name) => Some((name, open_layer_read_only(root, name)?)),
        None => None,
    };
    // The previous layer may have been deleted since.
    let previous_upload = previous_layer.and_then(|layer| open_layer_read_only(root, &layer).ok());
    let private_copy = private_copy.map(|file| clone_mount(&file.into())).transpose()?;
    Ok(Some(OpenPart {
        part,
        declared_path: written,
        service,
        layer: new_upload,
        newer_uploads,
        previous_upload,
        private_copy,
    }))
}

/// Opens the private copy of an uploaded file that the replaced container had at `path`, if it had
/// one. Also returns the name of the layer that the copy was made from.
fn previous_private_copy(root: &RootPlan, path: &str) -> Option<(File, String)> {
    let previous = root.previous_container.as_ref()?;
    let layer = previous.paths.get(path)?.clone()?;
    let copy = File::open(format!("{}/{COPIES}/{}", previous.folder, copy_name(path))).ok()?;
    Some((copy, layer))
}

/// Returns a detached, read-only mount of the uploaded files in `layer`.
fn open_layer_read_only(root: &RootPlan, layer: &str) -> Result<OwnedFd, RunnerError> {
    let files = clone_mount(&open_layer_content(root, layer)?)?;
    let (read_only, allows_devices) = (true, false);
    restrict_mounts(&files, read_only, allows_devices).map_err(cannot("protect a layer"))?;
    Ok(files)
}

/// Opens the file or folder that a layer holds. The layer was packed from local files next to
/// cluster.js.
pub(super) fn open_layer_content(root: &RootPlan, layer: &str) -> Result<OwnedFd, RunnerError> {
    let path = keep_id::layer(root, layer).map_err(cannot("prepare its files"))?.join(CONTENT);
    let opened =
        rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    opened.map_err(|_| {
        format!("layer {layer} with its files is not on this node: start the task again").into()
    })
}

/// Chooses the source for each upload that is mounted without a volume. Normally that is the shared
/// layer. But the container needs its own copy if the mount is a writable file, or if the program's
/// `user` cannot read the shared files. Such a copy is made in the folder `copies`.
pub(super) fn open_uploads_without_volume(
    mounts: &mut [OpenedMount<'_>],
    copies: &OwnedFd,
    user: Option<&ProcessUser>,
) -> Result<(), RunnerError> {
    let copies = AttachedMount::new(copies).map_err(cannot("open the folder for its files"))?;
    for open in mounts {
        if !matches!(open.mount.source, MountOrigin::Layer(_)) {
            continue;
        }
        let Some(layer) = open.detached_mount.take() else { continue };
        let path = &open.mount.path;
        // `layer` is a detached mount, which has no path. Attach it at a temporary path to read it.
        let uploaded =
            AttachedMount::new(&layer).map_err(cannot(format!("open the files for {path}")))?;
        let source = open_original_or_copy(&uploaded, open.mount, &copies, user)
            .map_err(cannot(format!("copy the files for {path}")))?;
        // Put back a detached mount of the chosen source. The container gets that one.
        open.detached_mount = Some(clone_mount(&source.into())?);
    }
    Ok(())
}

/// Opens the source for a `mount` of the uploaded files at `original`, which containers share.
///
/// The container gets its own copy in the folder `copies` if the mount is a writable file, or if
/// `user` could not read all of the files. An existing copy is reused: one from an earlier start,
/// or that of [`link_shared_file`].
///
/// # Errors
/// The mount is a writable folder, which is not supported, or copying fails.
fn open_original_or_copy(
    original: &Path,
    mount: &PlannedMount,
    copies: &Path,
    user: Option<&ProcessUser>,
) -> io::Result<File> {
    let metadata = fs::metadata(original)?;
    let copy = copy_path(mount, copies)?;
    if !mount.read_only && metadata.is_dir() {
        return Err(io::Error::other("the folder can only be mounted with `:ro`"));
    }
    if copy.exists() {
        if let Some(user) = user.filter(|user| !mount.read_only && lacks_access(user, mount, &copy))
        {
            copy::chown_recursively(&copy, None, (user.uid, user.gid))?;
        }
        return File::open(&copy);
    }

    let new_owner = user.filter(|user| lacks_access(user, mount, original));
    if mount.read_only && new_owner.is_none() {
        return File::open(original);
    }

    // Copy under a temporary name, so that an interrupted copy is never used.
    let unfinished = copies.join("new");
    let _ = fs::remove_dir_all(&unfinished).or_else(|_| fs::remove_file(&unfinished));
    if metadata.is_dir() {
        fs::create_dir(&unfinished)?;
        copy::folder(original, &unfinished)?;
    } else {
        copy::copy_file_or_link(original, &unfinished, &metadata)?;
    }
    if let Some(user) = new_owner {
        // Give the user those files that belong to the upload's owner.
        copy::chown_recursively(&unfinished, Some(metadata.uid()), (user.uid, user.gid))?;
    }
    durable::sync_tree(&unfinished)?;
    fs::rename(&unfinished, &copy)?;
    File::open(&copy)
}

/// Returns whether `user` is known to lack the permissions that `mount` needs for the `files`. If
/// the check itself fails, assumes that the user has them.
fn lacks_access(user: &ProcessUser, mount: &PlannedMount, files: &Path) -> bool {
    const READ: u32 = 4;
    const WRITE: u32 = 2;
    let permissions = if mount.read_only { READ } else { READ | WRITE };
    user.uid != 0 && matches!(has_access_recursively(user, permissions, files), Ok(false))
}

/// Returns the path in `copies` for the container's own copy of the uploaded files of `mount`.
///
/// A writable copy may hold the container's edits, so it keeps one name and is reused. A read-only
/// copy must follow the upload, which a restart can replace. So its name includes the id of the
/// upload's layer, and this function deletes the copies of the mount's earlier uploads.
fn copy_path(mount: &PlannedMount, copies: &Path) -> io::Result<PathBuf> {
    let name = copy_name(&mount.path);
    let layer = match &mount.source {
        MountOrigin::Layer(layer) if mount.read_only => layer,
        _ => return Ok(copies.join(name)),
    };

    let prefix = format!("{:016x}-", codec::fingerprint(name.as_bytes()));
    let current = copies.join(format!("{prefix}{layer}"));
    for entry in fs::read_dir(copies)? {
        let entry = entry?;
        let path = entry.path();
        if path != current && entry.file_name().to_string_lossy().starts_with(&prefix) {
            fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path))?;
        }
    }
    Ok(current)
}

/// Returns whether `user` has these `permissions` (4: read, 2: write) for `path` and everything in
/// it, and may enter all of its folders.
fn has_access_recursively(user: &ProcessUser, permissions: u32, path: &Path) -> io::Result<bool> {
    let metadata = fs::symlink_metadata(path)?;
    let may = user.has_permissions(
        permissions | u32::from(metadata.is_dir()),
        (metadata.uid(), metadata.gid(), metadata.mode()),
    );
    if may && metadata.is_dir() {
        return fs::read_dir(path)?.try_fold(true, |all, entry| {
            Ok(all && has_access_recursively(user, permissions, &entry?.path())?)
        });
    }
    Ok(may)
}
