//! `/sys` and `/proc` of a container.

use crate::error::{RunnerError, cannot};
use disco_os::syscall;
use rustix::{
    fs::CWD,
    mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, OpenTreeFlags, fsconfig_create,
        fsconfig_set_string, fsmount, fsopen, open_tree,
    },
};
use std::os::fd::OwnedFd;

/// Creates the mounts for a container's `/sys` and `/proc`, but does not attach them to a path yet.
/// In a user namespace, the kernel allows this only while the file systems of the node are visible,
/// so call it before `pivot_root`.
pub(super) fn open(privileged: bool) -> Result<[OwnedFd; 2], RunnerError> {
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
    fsconfig_set_string(&context, "source", kind)?;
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
