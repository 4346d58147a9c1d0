//! Supports containers on a node that does not run as root, and checks whether this machine can run
//! such containers.
//!
//! The container is in a user namespace in which the node's user is root (`user_namespace`). There,
//! an ordinary user may mount overlayfs (Linux 5.11) and may make all other namespaces. `relay`
//! connects the network.

use super::{
    channel::{self, ChildCommand},
    helper,
};
use crate::error::{RunnerError, cannot};
use disco_model::base::error_chain::with_causes;
use disco_os::{
    syscall,
    syscall::{HeldChild, wait_for},
    user_namespace,
    user_namespace::{IdRanges, NEW_USER},
};
use futures_lite::future::block_on;
use rustix::{
    fs::CWD,
    mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MountPropagationFlags,
        OpenTreeFlags, UnmountFlags, fsconfig_create, fsmount, fsopen, mount, mount_change,
        open_tree, unmount,
    },
};
use std::{
    fs::{self, File},
    io,
    os::fd::OwnedFd,
    path::Path,
    sync::{Mutex, PoisonError},
};

const NAMESPACES: i32 = NEW_USER | libc::CLONE_NEWNS | libc::CLONE_NEWPID | libc::CLONE_NEWNET;

/// This process's user cannot run containers on this machine.
#[derive(Debug, thiserror::Error)]
#[error("{}, or make the cluster with `sudo`", with_causes(why))]
pub struct NoContainers {
    /// What is missing, and how to add it.
    why: RunnerError,
}

/// Checks whether this process's user can run containers whose files are in `folder`. Call this
/// before an image is fetched.
///
/// # Errors
/// The user cannot.
pub fn check(folder: &Path) -> Result<(), NoContainers> {
    static IS_FINE: Mutex<bool> = Mutex::new(false);
    // Only one thread at a time: all use the same folder.
    let mut is_fine = IS_FINE.lock().unwrap_or_else(PoisonError::into_inner);
    if syscall::effective_uid() != 0 && !*is_fine {
        let tried = IdRanges::find().map_err(RunnerError::from).and_then(|ids| {
            try_in(folder, &ids)
                .map_err(|why| user_namespace::forbidden().map_or(why, RunnerError::Other))
        });
        tried.map_err(|why| NoContainers { why })?;
        *is_fine = true;
    }
    Ok(())
}

fn try_in(folder: &Path, ids: &IdRanges) -> Result<(), RunnerError> {
    fs::create_dir_all(folder).map_err(cannot(format!("make the folder {}", folder.display())))?;
    let (program, control) = helper::program(NAMESPACES.cast_unsigned(), false)?;
    let null = File::options()
        .read(true)
        .write(true)
        .open("/dev/null")
        .map_err(cannot("open /dev/null"))?;
    let child =
        HeldChild::fork(&program, [&null; 3], None).map_err(cannot("make a user namespace"))?;
    let pid = child.pid;
    ids.give(pid)?;
    child.release().map_err(|failure| cannot("start a container")(failure.source))?;
    drop(program);
    let sent = channel::send(&control, &ChildCommand::Try(folder.to_string_lossy().into_owned()));
    let answer = block_on(channel::answer(control));
    wait_for(pid);
    answer.and_then(|()| sent.map_err(cannot("start a container")))
}

/// Tries out the mounts that every container needs. Runs in the namespaces of a new container.
pub(super) fn attempt(folder: &str) -> Result<(), RunnerError> {
    mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE)
        .map_err(cannot("separate its mounts from the node"))?;
    let place = format!("{folder}/.try");
    let tried = attempt_in(&place);
    // The folder holds no files of a real container, so this process may delete everything.
    fs::remove_dir_all(&place).map_err(cannot(format!("delete {place}")))?;
    tried
}

fn attempt_in(place: &str) -> Result<(), RunnerError> {
    for name in ["lower", "upper", "work", "root"] {
        fs::create_dir_all(format!("{place}/{name}"))
            .map_err(cannot(format!("make a folder in {place}")))?;
    }
    let root = format!("{place}/root");
    let options =
        format!("lowerdir={place}/lower,upperdir={place}/upper,workdir={place}/work,userxattr");
    let options =
        std::ffi::CString::new(options).map_err(|_| "a path contains a NUL byte".to_owned())?;
    let done = |result: rustix::io::Result<()>| result.map_err(io::Error::from);
    done(mount("overlay", &*root, "overlay", MountFlags::empty(), Some(&*options))).map_err(
        |error| {
            format!(
                "an ordinary user cannot mount overlayfs in {place} ({error}): it needs Linux \
                 5.11 and a disk with ext4, xfs or btrfs"
            )
        },
    )?;
    done(unmount(&*root, UnmountFlags::DETACH)).map_err(cannot("remove a mount"))?;
    done(mount("proc", &*root, "proc", MountFlags::empty(), None)).map_err(|error| {
        format!(
            "cannot mount /proc for a container ({error}): this machine may be a container itself"
        )
    })?;
    done(unmount(&*root, UnmountFlags::DETACH)).map_err(cannot("remove a mount"))
}

/// Creates the mounts for a container's `/sys` and `/proc`, but does not attach them to a path yet.
/// An ordinary user may do this only while the file systems of the node are visible, so call it
/// before `pivot_root`.
pub(crate) fn of_kernel(privileged: bool) -> Result<[OwnedFd; 2], RunnerError> {
    let plain = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    let read_only =
        if privileged { MountAttrFlags::empty() } else { MountAttrFlags::MOUNT_ATTR_RDONLY };
    // This mount fails if the container uses the node's network, or if something on the node covers
    // a part of /sys. In that case, use the node's own mount.
    let sys = new("sysfs", plain | read_only).or_else(|_| of_node("/sys"))?;
    let proc = match new("proc", plain) {
        // If this process does not have pid 1, the container shares the node's PID namespace.
        Err(_) if std::process::id() != 1 => of_node("/proc")?,
        made => made.map_err(cannot("mount /proc"))?,
    };
    Ok([sys, proc])
}

fn new(kind: &str, attributes: MountAttrFlags) -> rustix::io::Result<OwnedFd> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

/// Copies a mount of the node, with the mounts below it. The container cannot write there.
fn of_node(path: &str) -> Result<OwnedFd, RunnerError> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE;
    let tree = open_tree(CWD, path, flags).map_err(cannot(format!("copy the mount {path}")))?;
    syscall::restrict_mounts(&tree, true, false).map_err(cannot(format!("protect {path}")))?;
    Ok(tree)
}
