//! The device files of a container.
//!
//! Each device file is a bind mount of the node's device file. All other mounts of the container
//! have the option `nodev`. So a program can use only the devices that this module attaches, even
//! if it creates device files of its own.

use super::mounts::make_place;
use crate::{
    container::plan::RootPlan,
    error::{RunnerError, cannot},
};
use rustix::{
    fs::CWD,
    mount::{MountFlags, MoveMountFlags, OpenTreeFlags, mount_remount, move_mount, open_tree},
};
use std::{
    collections::BTreeMap,
    fs,
    os::{
        fd::OwnedFd,
        unix::fs::{FileTypeExt, symlink},
    },
    path::Path,
};

const USUAL: [&str; 6] =
    ["/dev/full", "/dev/null", "/dev/random", "/dev/tty", "/dev/urandom", "/dev/zero"];
/// Even a privileged container gets its own version of these entries in /dev, not the node's.
const OWN: [&str; 4] = ["ptmx", "pts", "shm", "mqueue"];
const LINKS: [(&str, &str); 6] = [
    ("/dev/core", "/proc/kcore"),
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/ptmx", "pts/ptmx"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
];

/// A device, or a folder with devices, and its path.
pub(in crate::container) struct Device {
    tree: OwnedFd,
    path: String,
    is_folder: bool,
}

/// Opens the devices of the node.
pub(in crate::container) fn open(root: &RootPlan) -> Result<Vec<Device>, RunnerError> {
    let inside = |device: &String| {
        root.surroundings
            .device_paths
            .as_ref()
            .and_then(|paths| paths.get(device))
            .unwrap_or(device)
            .clone()
    };
    let of_node = (root.privileged || root.devices.iter().any(|device| device == "/dev"))
        .then(all)
        .into_iter()
        .flatten();
    let mut paths: BTreeMap<String, String> = USUAL
        .map(str::to_owned)
        .into_iter()
        .chain(of_node)
        .map(|path| (path.clone(), path))
        .collect();
    paths.extend(
        root.devices
            .iter()
            .filter(|device| *device != "/dev")
            .map(|device| (inside(device), device.clone())),
    );
    paths.extend(root.cdi.devices.iter().map(|it| (it.in_container.clone(), it.on_node.clone())));
    paths
        .into_iter()
        .map(|one| open_one(one).map_err(|error| error.during("attach a device of the node")))
        .collect()
}

fn open_one((path, on_node): (String, String)) -> Result<Device, RunnerError> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let tree = open_tree(CWD, &*on_node, flags).map_err(cannot(format!("open {on_node}")))?;
    Ok(Device { tree, is_folder: Path::new(&on_node).is_dir(), path })
}

/// The paths of the node's devices and device folders in /dev, except those in `OWN`.
fn all() -> impl Iterator<Item = String> {
    let found = fs::read_dir("/dev").into_iter().flatten().flatten();
    found.filter_map(|entry| {
        let kind = entry.file_type().ok()?;
        let name = entry.file_name().into_string().ok()?;
        let is_device = kind.is_dir() || kind.is_char_device() || kind.is_block_device();
        (is_device && !OWN.contains(&name.as_str())).then(|| format!("/dev/{name}"))
    })
}

/// Puts the devices into the container's /dev. Unless the container is privileged, the mounts are
/// read-only: a program can read and write the devices, but cannot change the permissions of the
/// node's device files.
pub(in crate::container) fn attach(
    devices: Vec<Device>,
    privileged: bool,
) -> Result<(), RunnerError> {
    for Device { tree, path, is_folder } in devices {
        make_place(Path::new(&path), is_folder)?;
        move_mount(&tree, "", CWD, &*path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
            .map_err(cannot(format!("attach {path}")))?;
        if !privileged {
            let flags =
                MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NOEXEC;
            mount_remount(&*path, flags, c"").map_err(cannot(format!("protect {path}")))?;
        }
    }
    for (path, to) in LINKS {
        symlink(to, path).map_err(cannot(format!("make {path}")))?;
    }
    Ok(())
}
