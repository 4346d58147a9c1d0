//! Opens the sources for mounts of files that the user has uploaded, like `./config`.
//!
//! An upload is stored like an image layer, which containers share. A container that cannot use the
//! shared files gets a copy, either in its task's folder or in a volume.

use super::{COPIES, OpenedMount, clone_mount};
use crate::{
    container::{
        plan::RootPlan,
        planned_mounts::{MountOrigin, PlannedMount, VolumeContent},
        rootfs::{keep_id, local_parts::OpenPart},
        users::ProcessUser,
        volumes::copy::{self, AttachedMount},
    },
    error::{RunnerError, cannot},
};
use disco_model::{base::codec, services::container::CONTENT};
use disco_os::syscall::restrict_mounts;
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

/// Opens the files that are needed to update an uploaded file or folder inside a volume. Returns
/// `None` if `mount` is of another kind.
///
/// Suppose that the user uploads a new `./config`, to which the service also writes. The update
/// then needs the new upload, and the previous one to see what the service has changed.
pub(super) fn open_part<'a>(
    root: &RootPlan,
    mount: &'a PlannedMount,
) -> Result<Option<OpenPart<'a>>, RunnerError> {
    // `declared_path` is the path as the user wrote it, and `layer` identifies the new upload.
    let VolumeContent::UploadedFiles { part, written: declared_path, layer, service } =
        &mount.content
    else {
        return Ok(None);
    };

    // Find the previous upload. If the previous container had a private copy, take that copy and
    // its original. Otherwise take `first_layer`, which is set if an older release of Disco filled
    // the volume.
    let (private_copy, previous_layer) = match previous_private_copy(root, &mount.path) {
        Some((copy, layer)) => (Some(copy), Some(layer)),
        None => (None, part.first_layer.map(|layer| layer.hex())),
    };
    // Without a `layer`, there is nothing new to copy into the volume.
    let new_upload = match layer.as_deref() {
        Some(layer) => Some((layer, open_layer_read_only(root, layer)?)),
        None => None,
    };
    // The previous layer may have been deleted since.
    let previous_upload = previous_layer.and_then(|layer| open_layer_read_only(root, &layer).ok());
    let private_copy = private_copy.map(|file| clone_mount(&file.into())).transpose()?;
    Ok(Some(OpenPart {
        part,
        declared_path,
        service,
        layer: new_upload,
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

/// The name of a copy in [`COPIES`]. `/a/b` and `/a_b` must get different names.
fn copy_name(path: &str) -> String {
    path.replace('_', "_u").replace('/', "_s")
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

/// Gives each mount of uploaded files that has no volume its final source.
///
/// Normally that is the uploaded layer, which containers share. But if the mount is writable, or
/// the program's `user` could not read the files, the container gets a private copy in the folder
/// `copies`.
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
        let uploaded =
            AttachedMount::new(&layer).map_err(cannot(format!("open the files for {path}")))?;
        // This makes that choice, and opens `uploaded` itself if no copy is needed.
        let source = open_private_copy(&uploaded, open.mount, &copies, user)
            .map_err(cannot(format!("copy the files for {path}")))?;
        open.detached_mount = Some(clone_mount(&source.into())?);
    }
    Ok(())
}

/// Opens the file or folder to mount for the uploaded files at `from`. They are in a layer that
/// containers share. So if the mount is writable, or if `user` could not read all of the files, the
/// container gets a private copy in the folder `copies`. An existing copy is reused.
///
/// # Errors
/// The mount is a writable folder, or copying fails.
fn open_private_copy(
    from: &Path,
    mount: &PlannedMount,
    copies: &Path,
    user: Option<&ProcessUser>,
) -> io::Result<File> {
    let metadata = fs::metadata(from)?;
    let to = copy_path(mount, copies)?;
    // Writable private copies are supported only for single files.
    if !mount.read_only && metadata.is_dir() {
        return Err(io::Error::other("the folder can only be mounted with `:ro`"));
    }

    // 4 is the permission to read, and 6 to read and write.
    let permissions = if mount.read_only { 4 } else { 6 };
    // If the check itself fails, assume that the user has access.
    let lacks_access =
        |user: &ProcessUser| !has_access_recursively(user, permissions, from).unwrap_or(true);
    // Skip that slow check for root, and if there is a copy from an earlier start.
    let user_without_access = match user {
        Some(user) if user.uid != 0 && !to.exists() && lacks_access(user) => Some(user),
        _ => None,
    };
    let needs_copy = user_without_access.is_some() || !mount.read_only;
    if !to.exists() && needs_copy {
        // Copy under a temporary name, so that an interrupted copy is never used.
        let unfinished = copies.join("new");
        let _ = fs::remove_dir_all(&unfinished).or_else(|_| fs::remove_file(&unfinished));
        if metadata.is_dir() {
            fs::create_dir(&unfinished).and_then(|()| copy::folder(from, &unfinished))
        } else {
            copy::copy_file_or_link(from, &unfinished, &metadata)
        }?;
        if let Some(user) = user_without_access {
            // Give the user those files that belong to the upload's owner.
            let only_owned_by = Some(metadata.uid());
            copy::chown_recursively(&unfinished, only_owned_by, (user.uid, user.gid))?;
        }
        copy::sync(&unfinished).and_then(|()| fs::rename(&unfinished, &to))?;
    }
    // Use the copy if there is one, and otherwise the shared original.
    File::open(if to.exists() { &to } else { from })
}

/// Returns the path of the container's copy of this mount. A restart can bring new content for a
/// read-only mount, so such a copy is named after its layer, and those of other layers are deleted.
fn copy_path(mount: &PlannedMount, copies: &Path) -> io::Result<PathBuf> {
    let name = copy_name(&mount.path);
    let (MountOrigin::Layer(layer), true) = (&mount.source, mount.read_only) else {
        return Ok(copies.join(name));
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
