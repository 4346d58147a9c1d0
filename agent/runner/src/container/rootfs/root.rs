//! Builds a container's file system, in the container's own namespaces.
//!
//! The order of the steps ensures that no symbolic link in an image can lead to a file of the node.
//! All files of the node are opened before `pivot_root`, and all paths inside the image are looked
//! up after `pivot_root`. `/proc` is mounted last, because its links `/proc/self/fd/N` lead to the
//! node's files that this process still has open.

use super::{
    cdi::{OpenMount, PreparedHooks},
    cover::{NO_SUID_DEV_EXEC, hide},
    declared_files, devices,
    etc_files::EtcFiles,
    keep_id, kernel_mounts,
    mounts::{self, OpenedMounts, UPPER},
};
use crate::{
    container::{
        plan::{HostPaths, ProcessPlan, RootPlan},
        planned_mounts::PreviousContainer,
        users::ProcessUser,
    },
    error::{RunnerError, cannot},
    record::FILES_LOCK,
};
use disco_model::services::{
    container::contains,
    container_options::{BindOption, Tmpfs},
};
use disco_os::{folder, user_namespace};
use rustix::{
    fs::{CWD, Mode, OFlags},
    io::Errno,
    mount::{
        MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount,
        mount_bind, mount_change, mount_remount, move_mount, open_tree, unmount,
    },
    process::{chdir, pivot_root},
};
use std::{
    ffi::CString,
    fs::{self, Permissions},
    io::{self, ErrorKind},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::{PermissionsExt, chown},
    },
    path::Path,
};

/// Scripts and libraries look for this file to know that they run in a container. It is created
/// after the volumes are filled, so it also shows that a container has got that far before.
const CONTAINER_MARK: &str = "/.dockerenv";

/// Docker's lists of what a container may not change, and of what it may not read.
const READ_ONLY: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
const HIDDEN: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

/// Returns whether any bind mount has the option `slave`, and so receives the node's later mounts.
fn has_slave_mount(root: &RootPlan) -> bool {
    root.mounts.iter().any(|mount| root.options.binds_with(&mount.path, BindOption::Slave))
}

/// Sets the propagation type of the mount at `path`, and of all mounts below it.
fn set_propagation(path: &str, propagation: MountPropagationFlags) -> Result<(), RunnerError> {
    mount_change(path, MountPropagationFlags::REC | propagation)
        .map_err(cannot("separate its mounts from the node"))
}

/// Attaches the detached sysfs mount `sys` at /sys, and mounts the cgroup file system inside it.
fn mount_sys(root: &RootPlan, sys: &OwnedFd) -> Result<(), RunnerError> {
    let cgroup_flags =
        if root.privileged { NO_SUID_DEV_EXEC } else { NO_SUID_DEV_EXEC | MountFlags::RDONLY };
    attach_kernel("/sys", sys)?;
    // Ignore an error, because the kernel may not support cgroup v2.
    let _ = mount_new("/sys/fs/cgroup", "cgroup2", cgroup_flags, "");
    Ok(())
}

/// Attaches the `opened` mounts, and mounts the container's tmpfs folders. Outer folders come
/// first, because a tmpfs may be inside a volume, and a volume may be inside a tmpfs.
fn attach_mounts_and_tmpfs(root: &RootPlan, opened: OpenedMounts) -> Result<(), RunnerError> {
    let has_slave_mount = has_slave_mount(root);
    let mut tmpfs_paths: Vec<&String> = root.tmpfs.iter().collect();
    tmpfs_paths.sort_by_key(|path| depth(path));
    let mut tmpfs_paths = tmpfs_paths.into_iter().peekable();
    for open in opened.mounts {
        while let Some(path) = tmpfs_paths.next_if(|path| depth(path) <= depth(open.path())) {
            tmpfs(root, path)?;
        }

        // If any bind mount has the option `slave`, the caller has set that propagation type for
        // the whole mount namespace. So make the bind mounts without that option private again.
        let path = open.path().to_owned();
        let must_be_private = has_slave_mount
            && open.is_folder_of_node()
            && !root.options.binds_with(&path, BindOption::Slave);
        mounts::attach(open, root.privileged)?;
        if must_be_private {
            set_propagation(&path, MountPropagationFlags::PRIVATE)?;
        }
    }
    tmpfs_paths.try_for_each(|path| tmpfs(root, path))
}

/// Creates the program's working directory `cwd`, if the container has none at that path.
fn create_working_directory(cwd: &str) -> Result<(), RunnerError> {
    if Path::new(cwd).exists() {
        return Ok(());
    }
    keep_id::make_for_user(Path::new(cwd), || fs::create_dir_all(cwd))
        .map_err(cannot(format!("make its working folder {cwd}")))
}

/// Builds the file system. Afterwards `/` is the image, and the container can reach no files of the
/// node except the attached ones.
pub(in crate::container) fn build(
    root: &RootPlan,
    process: &ProcessPlan,
) -> Result<(), RunnerError> {
    // Keep the mounts that this function creates from appearing on the node. If a bind mount has
    // the option `slave`, the node's mounts must still propagate into the container.
    let propagation = match has_slave_mount(root) {
        true => MountPropagationFlags::DOWNSTREAM,
        false => MountPropagationFlags::PRIVATE,
    };
    set_propagation("/", propagation)?;
    let nodev = if root.privileged { MountFlags::empty() } else { MountFlags::NODEV };

    // Two overlay mounts must not write to the same files, so wait until a `disco cp` that is
    // writing to this container has finished.
    let _ =
        fs::File::open(format!("{}/{FILES_LOCK}", root.host_paths.task)).map(|file| file.lock());
    keep_id::convert_own_files(root)?;
    let hooks = PreparedHooks::new(root)?;
    mount_writable_root(root, "work", nodev)?;

    // Read and open everything that is needed from the node, while its files are still visible.
    let etc_files = EtcFiles::new(root);
    let devices = devices::open(root, process)?;

    // A mount at or below /dev may cover devices, which are then attached a second time.
    let may_cover_devices =
        !root.privileged && root.mounts.iter().any(|mount| contains("/dev", &mount.path));
    let devices_to_uncover =
        if may_cover_devices { devices::open(root, process)? } else { Vec::new() };
    let cdi_mounts = root.cdi.mounts.iter().map(OpenMount::open).collect::<Result<Vec<_>, _>>()?;
    let before = root
        .previous_container
        .as_ref()
        .map(|before| mount_previous_container(root, before))
        .transpose()?;

    // The marker is in the writable layer if the container has been built before.
    let start_marker = format!("{}/{UPPER}{CONTAINER_MARK}", root.host_paths.task);
    let is_new = fs::symlink_metadata(start_marker).is_err();
    let mut opened_mounts = mounts::open(root, before.as_ref().map(|(_, files)| files), is_new)?;
    let console =
        root.options.tty.then(console).transpose().map_err(cannot("open its terminal"))?;
    let [sys, proc] = kernel_mounts::open(root.privileged)?;
    pivot(root)?;

    // The image is now the root. Mount the kernel's file systems and the devices.
    mount_sys(root, &sys)?;
    mount_dev(root, devices, console, nodev)?;

    // The lookup fails if the user is only in an /etc/passwd that is mounted later. In that case,
    // the files in the volumes keep their owners.
    let user = ProcessUser::of(process).ok();
    // Fill the volumes and write to /etc before attaching the mounts. A mount could cover the
    // image's files, or be the node's own /etc.
    let files = root.files.iter().map(|file| file.path.as_str());
    let other_mounts = Vec::from_iter(root.tmpfs.iter().map(String::as_str).chain(files));
    mounts::fill(&mut opened_mounts, user.as_ref(), &other_mounts)?;
    drop(before);
    etc_files.write()?;
    let _ = fs::File::create_new(CONTAINER_MARK);
    attach_mounts_and_tmpfs(root, opened_mounts)?;
    devices::uncover(devices_to_uncover, root)?;
    cdi_mounts.into_iter().try_for_each(OpenMount::attach)?;
    declared_files::attach(&root.files, user.as_ref())?;
    create_working_directory(&process.cwd)?;

    // Mount /proc last, because its links lead to the node's files that this process has open.
    attach_kernel("/proc", &proc)?;
    if let Some(hooks) = hooks {
        hooks.run()?;
    }
    if root.read_only {
        mount_remount("/", MountFlags::BIND | MountFlags::RDONLY | nodev, c"")
            .map_err(cannot("make its files read-only"))?;
    }
    if root.privileged { Ok(()) } else { protect() }
}

/// Mounts the container's /dev, with the node's `devices`, pseudo-terminals, shared memory and
/// message queues. `console` is a detached mount of the container's terminal, if it has one. The
/// caller passes `MountFlags::NODEV` as `nodev`, or no flags for a privileged container.
fn mount_dev(
    root: &RootPlan,
    devices: Vec<devices::Device>,
    console: Option<OwnedFd>,
    nodev: MountFlags,
) -> Result<(), RunnerError> {
    mount_at_exact_path("/dev", "tmpfs", MountFlags::NOSUID | nodev, "mode=755,size=64m")?;
    devices::attach(devices, root.privileged)?;
    // Another Disco node on this machine must be able to tell which service a container runs, to
    // detect two writers of one folder. Any user may read a process's mounts, so put a label in
    // this mount's source name. (gid 5 is the group `tty` in every distribution.)
    mount_new_with_source(
        &root.service_label,
        "/dev/pts",
        "devpts",
        MountFlags::NOSUID | MountFlags::NOEXEC,
        "newinstance,ptmxmode=0666,mode=0620,gid=5",
    )?;
    mount_new(
        "/dev/shm",
        "tmpfs",
        NO_SUID_DEV_EXEC,
        &format!("mode=1777,size={}", root.shm_bytes),
    )?;
    // Not every kernel has message queues.
    let _ = mount_new("/dev/mqueue", "mqueue", NO_SUID_DEV_EXEC, "");
    if let Some(console) = console {
        // Programs find the name of their terminal by searching /dev.
        let is_folder = false;
        mounts::create_mount_point(Path::new("/dev/console"), is_folder)?;
        move_mount(console, "", CWD, "/dev/console", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
            .map_err(cannot("attach /dev/console"))?;
    }
    Ok(())
}

/// Builds the file system of a stopped container for `disco cp`, and makes it this process's root.
/// It has only the image, the container's writable layer and its mounts. Unless the command
/// `writes`, the image and the writable layer are mounted read-only.
pub(in crate::container) fn build_for_files(
    root: &RootPlan,
    writes: bool,
) -> Result<(), RunnerError> {
    mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE)
        .map_err(cannot("separate its mounts from the node"))?;
    keep_id::convert_own_files(root)?;
    let read_only = MountFlags::NODEV | MountFlags::RDONLY;
    if writes {
        // The container may be starting, and use its own work folder.
        mount_writable_root(root, "files-work", MountFlags::NODEV)?;
    } else {
        let upper = format!("{}/{UPPER}", root.host_paths.task);
        // Without a work folder, overlayfs treats the writable layer as another read-only one.
        mount_overlayfs(root, &root.layers, &upper, None, "root", read_only)?;
    }
    // This is not a first start, and no files are taken over from a replaced container.
    let mut opened_mounts = mounts::open(root, None, false)?;
    pivot(root)?;

    // The next steps attach temporary mounts in /dev, and hide files by mounting /dev/null on them.
    mount_at_exact_path("/dev", "tmpfs", NO_SUID_DEV_EXEC, "mode=755,size=64k")?;
    fs::write("/dev/null", "").map_err(cannot("make /dev/null"))?;
    // No program will run, so there is no user to adapt the files to, and there are no other
    // mounts.
    mounts::fill(&mut opened_mounts, None, &[])?;
    let privileged = false;
    for open in opened_mounts.mounts {
        mounts::attach(open, privileged)?;
    }

    let make_read_only = |path: &str| {
        mount_remount(path, MountFlags::BIND | read_only, c"")
            .map_err(cannot("make its files read-only"))
    };
    make_read_only("/dev")?;
    if root.read_only {
        make_read_only("/")?;
    }
    Ok(())
}

/// Makes the mounted image the root of this process, and unmounts the node's file systems. Under
/// the id map `KeepId`, the process then switches from the node's user to the container's root.
fn pivot(root: &RootPlan) -> Result<(), RunnerError> {
    chdir(&*format!("{}/root", root.host_paths.task)).map_err(cannot("enter its files"))?;
    // The old root is now mounted over the new one (pivot_root(2)). Paths that begin with `/` lead
    // into the new one.
    pivot_root(".", ".").map_err(cannot("make the image its root"))?;
    unmount(".", UnmountFlags::DETACH)
        .and_then(|()| chdir("/"))
        .map_err(cannot("unmount the files of the node"))?;
    if root.keep_id.is_some() {
        keep_id::become_root().map_err(cannot("become its root"))?;
    }
    Ok(())
}

/// The number of components in a path. The plan sorts its mounts by the same number.
fn depth(path: &str) -> usize {
    path.split('/').count()
}

/// Mounts a tmpfs at `path` in the container, with the options that the service declares for it.
fn tmpfs(root: &RootPlan, path: &str) -> Result<(), RunnerError> {
    let Tmpfs { exec, suid, dev, read_only, has_mode, mut data } =
        Tmpfs::parse(root.options.tmpfs.get(path).map_or("", String::as_str))
            .map_err(String::from)?;
    let mut flags = NO_SUID_DEV_EXEC;
    for (flag, is_set) in [
        (MountFlags::NOEXEC, !exec),
        (MountFlags::NOSUID, !suid),
        (MountFlags::NODEV, !dev),
        (MountFlags::RDONLY, read_only),
    ] {
        flags.set(flag, is_set);
    }

    // Unless a mode is declared, a Compose service's tmpfs gets the mode of the folder that it
    // covers, as in Docker. The default is 1777.
    let covered_mode = if root.options.compose {
        fs::metadata(path).ok().map(|metadata| metadata.permissions().mode() & 0o7777)
    } else {
        None
    };
    if !has_mode {
        data.push(format!("mode={:o}", covered_mode.unwrap_or(0o1777)));
    }
    mount_new(path, "tmpfs", flags, &data.join(","))
}

/// A mount of the terminal, which is standard input.
fn console() -> io::Result<OwnedFd> {
    Ok(open_tree(
        CWD,
        fs::read_link("/proc/self/fd/0")?,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?)
}

/// Mounts the container's root file system: its writable layer over the image's layers. The
/// writable layer is created unless the task or its predecessor has left one. `work` names the
/// scratch folder for overlayfs inside the task's folder, and `nodev` has the mount flags.
fn mount_writable_root(root: &RootPlan, work: &str, nodev: MountFlags) -> Result<(), RunnerError> {
    let HostPaths { task, .. } = &root.host_paths;
    let upper = format!("{task}/{UPPER}");
    let work = format!("{task}/{work}");
    if !Path::new(&upper).exists() {
        // `upper` determines the mode of `/`. Make it accessible to all users, so that a program
        // that does not run as root can enter `/`.
        let made = fs::create_dir(&upper)
            .and_then(|()| fs::set_permissions(&upper, Permissions::from_mode(0o755)))
            .and_then(|()| chown(&upper, Some(0), Some(0)));
        made.map_err(cannot("make a folder for its files"))?;
    }

    // Start with an empty work folder. Earlier releases have left a marker in it that makes
    // overlayfs refuse a second mount.
    let made = folder::delete(Path::new(&work)).and_then(|()| fs::create_dir(&work));
    made.map_err(cannot("make a folder for its files"))?;
    mount_overlayfs(root, &root.layers, &upper, Some(&work), "root", nodev)
}

/// Mounts the file system of the container that this one replaces, read-only, so that new volumes
/// can be filled from it. Returns a lock that keeps the runner from deleting those files, and the
/// root folder of the mount.
fn mount_previous_container(
    root: &RootPlan,
    before: &PreviousContainer,
) -> Result<(fs::File, OwnedFd), RunnerError> {
    let lock =
        fs::File::open(&before.folder).and_then(|folder| folder.lock_shared().map(|()| folder));
    let lock = lock.map_err(cannot("open the files of the previous container"))?;
    // Stack the previous container's changes (`UPPER`) on its image, and mount the result at the
    // subfolder "before" of this task's folder. A read-only overlay needs no work folder (`None`).
    mount_overlayfs(
        root,
        &before.layers,
        &format!("{}/{UPPER}", before.folder),
        None,
        "before",
        MountFlags::NODEV | MountFlags::RDONLY,
    )?;
    Ok((
        lock,
        folder(&format!("{}/before", root.host_paths.task))
            .map_err(cannot("open the files of the previous container"))?,
    ))
}

fn folder(path: &str) -> Result<OwnedFd, Errno> {
    rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
}

/// Mounts an overlayfs of the folder `upper` over the image's `layers` (the top one first), at the
/// subfolder `name` of the task's folder. `work` is the scratch folder that overlayfs needs in
/// order to write to `upper`. Without it, the mount is read-only.
fn mount_overlayfs(
    root: &RootPlan,
    layers: &[String],
    upper: &str,
    work: Option<&str>,
    name: &str,
    flags: MountFlags,
) -> Result<(), RunnerError> {
    let task_folder = &root.host_paths.task;
    let mount_point = format!("{task_folder}/{name}");
    fs::create_dir_all(&mount_point).map_err(cannot("make a folder for its files"))?;
    let lower = layers.iter().map(|name| open_layer(root, name)).collect::<Result<Vec<_>, _>>()?;
    let open_folder = |path| folder(path).map_err(cannot("open its folder"));
    let upper = open_folder(upper)?;
    let work = work.map(open_folder).transpose()?;

    // All options together have to fit into 4096 bytes, so the layers are named by the numbers of
    // their descriptors.
    chdir("/proc/self/fd").map_err(cannot("enter /proc/self/fd"))?;
    let lower_names =
        lower.iter().map(|layer| layer.as_raw_fd().to_string()).collect::<Vec<_>>().join(":");
    let mut options = match &work {
        // The kernel may not have released the previous mount of `upper` yet. With `index=on`, it
        // would refuse to mount `upper` again.
        Some(work) => format!(
            "lowerdir={lower_names},upperdir={},workdir={},index=off",
            upper.as_raw_fd(),
            work.as_raw_fd()
        ),
        None => format!("lowerdir={}:{lower_names}", upper.as_raw_fd()),
    };
    // In a user namespace, overlayfs must keep its metadata in extended attributes that an ordinary
    // user may set.
    if user_namespace::is_inside() {
        options.push_str(",userxattr");
    }
    mount("overlay", &*mount_point, "overlay", flags, Some(&*to_c_string(options)?))
        .map_err(|error| explain_overlay_error(error.into(), task_folder))
}

/// Opens the folder with the unpacked image layer `name`.
fn open_layer(root: &RootPlan, name: &str) -> Result<OwnedFd, RunnerError> {
    let opened = keep_id::layer(root, name).and_then(|path| Ok(folder(&path.to_string_lossy())?));
    opened.map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            format!("layer {name} of its image is not on this node: start the task again").into()
        }
        _ => cannot(format!("prepare layer {name} of its image"))(error),
    })
}

/// Turns the `error` of an overlayfs mount into a message that names the likely cause. `task` is
/// the folder that holds the container's files.
pub(in crate::container) fn explain_overlay_error(error: io::Error, task: &str) -> RunnerError {
    if error.raw_os_error() == Some(Errno::NODEV.raw_os_error()) {
        return "this machine's kernel has no overlayfs, which containers need: `modprobe overlay` \
                loads it if it is installed".into();
    }
    if error.kind() == ErrorKind::InvalidInput {
        return format!(
            "the file system of {task} cannot hold the files of containers (overlayfs): use a \
             disk with ext4, xfs or btrfs"
        )
        .into();
    }
    cannot("put the layers of its image together (overlayfs)")(error)
}

/// Mounts a file system exactly at this path, never through a symbolic link. Kernel file systems
/// contain files that the container must not use. `protect` hides these files by their paths, which
/// works only if the file system is at its expected path.
fn mount_at_exact_path(
    path: &str,
    kind: &str,
    flags: MountFlags,
    options: &str,
) -> Result<(), RunnerError> {
    replace_link(path)?;
    mount_new(path, kind, flags, options)
}

/// As [`mount_at_exact_path`], for a detached mount, which has been created but is not attached to a path
/// yet.
fn attach_kernel(path: &str, tree: &OwnedFd) -> Result<(), RunnerError> {
    replace_link(path)?;
    fs::create_dir_all(path).map_err(cannot(format!("make {path}")))?;
    move_mount(tree, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(cannot(format!("attach {path}")))
}

/// If the image has a link or a file at this path, deletes it. A mount that followed a link would
/// end up at a different path, where its files are not hidden.
fn replace_link(path: &str) -> Result<(), RunnerError> {
    match fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_dir()) {
        true => fs::remove_file(path).map_err(cannot(format!("replace {path} of the image"))),
        false => Ok(()),
    }
}

/// Mounts a new file system, and makes the folder for it if the image has none.
fn mount_new(path: &str, kind: &str, flags: MountFlags, options: &str) -> Result<(), RunnerError> {
    mount_new_with_source(kind, path, kind, flags, options)
}

fn mount_new_with_source(
    source: &str,
    path: &str,
    kind: &str,
    flags: MountFlags,
    options: &str,
) -> Result<(), RunnerError> {
    fs::create_dir_all(path).map_err(cannot(format!("make {path}")))?;
    mount(source, path, kind, flags, Some(&*to_c_string(options.to_owned())?))
        .map_err(cannot(format!("mount {path}")))
}

fn to_c_string(options: String) -> Result<CString, RunnerError> {
    CString::new(options).map_err(|_| "a path contains a NUL byte".into())
}

/// Makes the dangerous parts of /proc read-only, and hides the parts of /proc and /sys that reveal
/// too much about the node. Docker does the same for containers that are not privileged.
fn protect() -> Result<(), RunnerError> {
    for path in READ_ONLY {
        match mount_bind(path, path) {
            // This path does not exist on this kernel.
            Err(Errno::NOENT) => continue,
            bound => bound.and_then(|()| {
                mount_remount(path, MountFlags::BIND | MountFlags::RDONLY | NO_SUID_DEV_EXEC, c"")
            }),
        }
        .map_err(cannot(format!("protect {path}")))?;
    }
    for path in HIDDEN {
        hide(path)?;
    }
    Ok(())
}
