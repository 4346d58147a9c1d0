//! Attaches the mounts of a container's CDI devices, and runs their hooks.

use super::mounts::create_mount_point;
use crate::{
    container::{
        cdi::{Hook, NodeFile},
        plan::RootPlan,
    },
    error::{RunnerError, cannot},
};
use disco_os::syscall;
use rustix::{
    fs::CWD,
    mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount},
    process::{chdir, pivot_root},
};
use serde_json::json;
use std::{
    fs,
    io::{self, Write},
    os::{fd::OwnedFd, unix::process::CommandExt},
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

/// The version of the OCI runtime specification that defines what a hook gets.
const OCI_VERSION: &str = "1.0.2";

/// A mount whose source has been opened.
pub(super) struct OpenMount<'a> {
    tree: OwnedFd,
    path: &'a str,
    is_folder: bool,
}

impl OpenMount<'_> {
    /// Prepares a mount of one of the node's files. Call this before `pivot_root`.
    pub(super) fn open(file: &NodeFile) -> Result<OpenMount<'_>, RunnerError> {
        let NodeFile { on_node, in_container, read_only } = file;
        let tree = copy_mounts(on_node)?;
        syscall::restrict_mounts(&tree, *read_only, false)
            .map_err(cannot(format!("protect {on_node}")))?;
        Ok(OpenMount { tree, path: in_container, is_folder: Path::new(on_node).is_dir() })
    }

    /// Attaches the mount inside the container. Call this after `pivot_root`.
    pub(super) fn attach(self) -> Result<(), RunnerError> {
        create_mount_point(Path::new(self.path), self.is_folder)?;
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
        move_mount(&self.tree, "", CWD, self.path, flags)
            .map_err(cannot(format!("attach {}", self.path)))
    }
}

/// Hooks that are ready to run.
///
/// A hook expects the files of the node at `/`, and the container's finished file system in a
/// folder. But the container's mounts are attached only after `pivot_root`. So this keeps a copy of
/// the node's mounts, and makes that copy the root again while the hooks run.
pub(super) struct PreparedHooks<'a> {
    hooks: &'a [Hook],
    node_root: OwnedFd,
    /// The folder of the node in which the hooks find the container's files.
    container_root: String,
    /// The standard input of each hook.
    state: String,
}

impl PreparedHooks<'_> {
    /// Prepares the hooks of the container's CDI devices. Call this before the image is mounted.
    /// Returns `None` if there are no hooks.
    pub(super) fn new(root: &RootPlan) -> Result<Option<PreparedHooks<'_>>, RunnerError> {
        if root.cdi.hooks.is_empty() {
            return Ok(None);
        }

        // A hook reads the path of the container's files from the config.json of an OCI "bundle".
        // The task's folder on the node serves as the bundle.
        let bundle = fs::canonicalize(&root.host_paths.task).map_err(cannot("open its folder"))?;
        let container_root = format!("{}/root", bundle.display());
        let config = json!({ "ociVersion": OCI_VERSION, "root": { "path": container_root } });
        fs::write(bundle.join("config.json"), config.to_string())
            .map_err(cannot("write config.json for its CDI hooks"))?;

        // The node's /proc shows the id that this process has outside of the container.
        let pid = fs::read_link("/proc/self").map_err(cannot("read /proc/self"))?;
        let state = json!({
            "ociVersion": OCI_VERSION,
            // The container's host name serves as its id.
            "id": root.host_name,
            "status": "creating",
            "pid": pid.to_string_lossy().parse::<u32>().ok(),
            "bundle": bundle.to_string_lossy(),
        });

        Ok(Some(PreparedHooks {
            hooks: &root.cdi.hooks,
            // Hooks are programs of the node, so keep the node's files for after `pivot_root`.
            node_root: copy_mounts("/")?,
            container_root,
            state: state.to_string(),
        }))
    }

    /// Runs the hooks of the container's CDI devices with the node's files as the root, and then
    /// makes the container's files the root again. Call this after /proc is mounted. After an
    /// error, the files of the node may still be visible, so the container must not start.
    pub(super) fn run(self) -> Result<(), RunnerError> {
        // `pivot_root` can only switch to a mount below the current root. So first mount the node's
        // files on top of /proc, a path that no symbolic link of the image can redirect. Then make
        // that mount the root. The second argument says where the old root goes: after the switch,
        // the container's files are at `container_root`, where the hooks expect them.
        move_mount(&self.node_root, "", CWD, "/proc", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
            .and_then(|()| pivot_root("/proc", format!("/proc{}", self.container_root)))
            .and_then(|()| chdir(&self.container_root))
            .map_err(cannot("mount the node's files for its CDI hooks"))?;

        for hook in self.hooks {
            run_hook(hook, &self.state)
                .map_err(cannot(format!("run the CDI hook {}", hook.path)))?;
        }

        // Switch back, with the idiom from pivot_root(2): the working directory (the container's
        // files) becomes the root, and the old root (the node's files) is stacked on top of it.
        // Unmounting "." then removes the node's files.
        pivot_root(".", ".")
            .and_then(|()| unmount(".", UnmountFlags::DETACH))
            .and_then(|()| chdir("/"))
            .map_err(cannot("unmount the files of the node"))
    }
}

/// Runs one CDI hook with the container's OCI `state` as its input, and waits for it. Its output
/// goes to the task's log. A hook that exceeds its timeout is killed, and counts as failed.
fn run_hook(hook: &Hook, state: &str) -> io::Result<()> {
    let (input, mut writer) = io::pipe()?;
    writer.write_all(state.as_bytes())?;
    drop(writer);

    let mut child = Command::new(&hook.path)
        .arg0(hook.arguments.first().unwrap_or(&hook.path))
        .args(hook.arguments.iter().skip(1))
        .envs(hook.environment.iter().filter_map(|variable| variable.split_once('=')))
        .stdin(input)
        .spawn()?;

    let started = Instant::now();
    while started.elapsed().as_secs() < hook.timeout_seconds {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(io::Error::other(format!("{status}; see the task's log"))),
            None => thread::sleep(Duration::from_millis(5)),
        }
    }
    child.kill()?;
    Err(io::Error::other(format!("it took more than {} s", hook.timeout_seconds)))
}

/// Makes a detached copy of a path of the node, with all mounts below it.
fn copy_mounts(path: &str) -> Result<OwnedFd, RunnerError> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE;
    open_tree(CWD, path, flags).map_err(cannot(format!("open {path}")))
}
