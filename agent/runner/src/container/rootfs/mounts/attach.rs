//! Attaches a container's opened mounts at their paths. This happens after `pivot_root`.

use super::OpenedMount;
use crate::{
    container::{
        planned_mounts::{MountOrigin, PlannedMount},
        rootfs::{cover::hide, keep_id},
        volumes::{nfs, shared_tmpfs},
    },
    error::{RunnerError, cannot},
};
use disco_model::{projects::key_socket, services::docker_api};
use disco_os::syscall::restrict_mounts;
use rustix::{
    fs::{CWD, major, minor},
    mount::{MoveMountFlags, mount_bind, move_mount},
};
use std::{
    fs::{self, File, Metadata},
    os::unix::fs::{FileTypeExt, MetadataExt, symlink},
    path::Path,
};

/// Attaches an opened mount at its path in the container, and hides any folders with Disco's keys
/// inside it. Device files in the mount work only if the container is `privileged`, or if the
/// source itself is a harmless device like /dev/null. Call this after `pivot_root`.
pub(in crate::container) fn attach(
    open: OpenedMount<'_>,
    privileged: bool,
) -> Result<(), RunnerError> {
    let PlannedMount { path, read_only, source, .. } = open.mount;
    let OpenedMount { detached_mount: Some(detached_mount), hidden, .. } = open else {
        return attach_without_source(source, path);
    };
    let detached_mount = File::from(detached_mount);
    let metadata = detached_mount
        .metadata()
        .map_err(cannot(format!("inspect the source of the mount at {path}")))?;
    create_mount_point(Path::new(path), metadata.is_dir())?;
    if let Some(options) = &open.mount.tmpfs_options {
        shared_tmpfs::set_owner(&detached_mount, options)
            .map_err(cannot(format!("set the owner of {path}")))?;
    }

    let is_bind_mount = matches!(source, MountOrigin::Node(_));
    let allows_devices = privileged || (is_bind_mount && is_harmless_device(&metadata));
    // This needs Linux 5.12. Older kernels cannot make the submounts of a folder read-only.
    restrict_mounts(&detached_mount, *read_only, allows_devices)
        .map_err(cannot(format!("protect {path}")))?;

    // Follow a symbolic link at the target path, as Docker does. For example, /var/run is a link in
    // many images.
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    let is_empty = || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
    let nfs_covers_files = matches!(source, MountOrigin::Nfs(_)) && !is_empty();
    move_mount(&detached_mount, "", CWD, &**path, flags)
        .map_err(cannot(format!("attach {path}")))?;
    if nfs_covers_files && is_empty() {
        eprintln!(
            "disco: the NFS share at {path} is empty, and does not get the files that the image \
             has there"
        );
    }
    for hidden_path in &hidden {
        hide(&Path::new(path).join(hidden_path).to_string_lossy())?;
    }
    Ok(())
}

/// Sets up a mount at `path` that needs no file or folder of the node. There are two cases:
/// - The container mounts Docker's socket, but gets Disco's own version of that API instead.
/// - The image declares a `VOLUME`, and the folder stays in the container's own file system.
fn attach_without_source(source: &MountOrigin, path: &str) -> Result<(), RunnerError> {
    // `Node` is a bind mount. The only bind mount that gets here is that of Docker's socket.
    let is_docker_socket = matches!(source, MountOrigin::Node(_));
    if is_docker_socket {
        // Use a symbolic link into the mounted socket folder. The daemon makes a new socket
        // whenever it starts, so a mount of the socket itself would go stale.
        let _ = fs::remove_file(path);
        if let Some(parent) = Path::new(path).parent() {
            fs::create_dir_all(parent).map_err(cannot(format!("make {path}")))?;
        }
        // The constant `key_socket::INSIDE` is that folder's path inside the container.
        let socket = Path::new(key_socket::INSIDE).join(docker_api::NAME);
        return symlink(socket, path).map_err(cannot(format!("make {path}")));
    }

    // Mounting the `VOLUME` folder on itself keeps it writable when the root is made read-only.
    fs::create_dir_all(path).map_err(cannot(format!("make {path}")))?;
    mount_bind(path, path).map_err(cannot(format!("keep {path} writable")))
}

/// Whether a file is one of the devices that Docker lets every container open. The device's number
/// decides, because any path can lead to a disk.
pub(in crate::container::rootfs) fn is_harmless_device(file: &Metadata) -> bool {
    // null, zero, full, random, urandom, tty and net/tun.
    const NUMBERS: [(u32, u32); 7] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (10, 200)];
    file.file_type().is_char_device() && NUMBERS.contains(&(major(file.rdev()), minor(file.rdev())))
}

/// Creates a mount point (a folder or a file), if the image has none at this path.
pub(crate) fn create_mount_point(path: &Path, is_folder: bool) -> Result<(), RunnerError> {
    if path.exists() {
        return match path.is_dir() == is_folder {
            true => Ok(()),
            false if is_folder => Err(format!(
                "{} is a file in the image, so a folder cannot be mounted there",
                path.display()
            )
            .into()),
            false => Err(format!(
                "{} is a folder in the image, so a file cannot be mounted there",
                path.display()
            )
            .into()),
        };
    }

    // The path does not resolve, so a symbolic link here is dangling. Replace it, but do not delete
    // anything on an NFS share.
    if path.is_symlink() {
        if path.parent().is_some_and(nfs::is_on_nfs) {
            return Err(format!(
                "{} is a link on an NFS share, and its target does not exist: remove it, or choose \
                 another path",
                path.display()
            )
            .into());
        }
        fs::remove_file(path)
            .map_err(cannot(format!("replace the broken symbolic link {}", path.display())))?;
    }

    let parent = path.parent().unwrap_or(Path::new("/"));
    // On a rootless node, the mount point may lie in a folder that belongs to the user who runs
    // Disco. `make_for_user` runs the closure, and makes sure that this user owns the new entries.
    let made = keep_id::make_for_user(path, || {
        fs::create_dir_all(parent)?;
        if is_folder { fs::create_dir(path) } else { fs::write(path, "") }
    });
    made.map_err(cannot(format!("make {}", path.display())))
}
