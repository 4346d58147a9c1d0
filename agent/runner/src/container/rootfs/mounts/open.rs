//! Opens the sources of a container's mounts as detached mounts (open_tree(2)). This happens before
//! `pivot_root`, while the node's files are still visible.

use super::{
    FillTarget, NewVolume, OpenedMount, OpenedMounts, UPPER, Volume,
    bind::open_bind_mount,
    clone_mount, no_subpath,
    uploads::{link_shared_file, open_copies_folder, open_layer_content, open_part},
};
use crate::{
    container::{
        plan::{HostPaths, RootPlan},
        planned_mounts::{MountOrigin, PlannedMount, VolumeContent},
        rootfs::{keep_id, local_parts::OpenMerge, missing_files},
        volumes::{
            folders::{self, InitialContent},
            nfs,
            refill::Ownership,
        },
    },
    error::{RunnerError, cannot},
    record::HELD,
};
use disco_model::{
    projects::key_socket,
    services::{container_options::BindOption, docker_api},
};
use rustix::{
    fs::{AtFlags, Mode, OFlags, ResolveFlags, openat2, statat},
    io::Errno,
};
use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

/// Opens the sources of all of a container's mounts, so that they can be filled and attached once
/// `pivot_root` has hidden the node's files. Creates missing volumes and bind mount folders.
///
/// `previous_files` is the file system of the replaced container, if new volumes take over its
/// files. `is_new` means that the container starts for the first time, so existing volumes that are
/// empty will get the image's files.
pub(in crate::container) fn open<'a>(
    root: &'a RootPlan,
    previous_files: Option<&OwnedFd>,
    is_new: bool,
) -> Result<OpenedMounts<'a>, RunnerError> {
    let mut volume_folders = BTreeMap::new();
    let mut volumes = BTreeMap::new();
    // Opening a new volume locks it. The map is sorted, so all containers take these locks in the
    // same order.
    for (source, mount) in first_mount_by_source(&root.mounts) {
        if let MountOrigin::Volume { project, name } = source {
            let (folder, volume) = open_volume(root, mount, (project, name), previous_files)?;
            volume_folders.insert(source, folder);
            volumes.insert(source, volume);
        }
    }
    keep_id::convert_volumes(root)?;

    // Disco's daemon may serve its own version of Docker's API, in a folder of sockets for this
    // task.
    let socket_folder = root.mounts.iter().find_map(|mount| match mount.source {
        MountOrigin::DaemonSockets(task) => open_socket_folder(&root.host_paths, task).ok(),
        _ => None,
    });
    let has_docker_api = socket_folder
        .as_ref()
        .is_some_and(|folder| statat(folder, docker_api::NAME, AtFlags::SYMLINK_NOFOLLOW).is_ok());

    let mut mounts = Vec::new();
    for mount in &root.mounts {
        if should_mount(root, mount, socket_folder.is_some()) {
            mounts.push(open_source(root, mount, &volume_folders, is_new, has_docker_api)?);
        }
    }

    // Uploaded files may need a folder for private copies, and a file in which to report
    // conflicting changes. Open both now, while the task's folder is visible.
    let task_folder = &root.host_paths.task;
    let mounts_layer = mounts.iter().any(|open| matches!(open.mount.source, MountOrigin::Layer(_)));
    let copies = mounts_layer.then(|| open_copies_folder(task_folder)).transpose()?;
    let mut conflicts = Vec::new();
    for open in &mounts {
        conflicts.extend(link_shared_file(root, open.mount)?);
    }
    let may_conflict = |open: &OpenedMount| {
        open.part.is_some() || matches!(open.mount.content, VolumeContent::SharedFile(_))
    };
    let report = mounts.iter().any(may_conflict).then(|| {
        File::create(format!("{task_folder}/{HELD}")).map_err(cannot("make a file in its folder"))
    });
    Ok(OpenedMounts { mounts, volumes, copies, conflicts, conflict_report: report.transpose()? })
}

/// Chooses one mount for each source: the first one without a `subpath`, or else the last one.
fn first_mount_by_source(mounts: &[PlannedMount]) -> BTreeMap<&MountOrigin, &PlannedMount> {
    // In the map, the last entry for a key wins.
    let whole_mounts = mounts.iter().rev().filter(|mount| mount.subpath.is_none());
    mounts.iter().chain(whole_mounts).map(|mount| (&mount.source, mount)).collect()
}

/// Returns `false` for an optional mount whose source is missing, so that the container starts
/// without it. If a file is skipped, writes a warning to the task's log.
fn should_mount(root: &RootPlan, mount: &PlannedMount, has_socket_folder: bool) -> bool {
    let options = &root.options;
    match &mount.source {
        // This folder has the Unix sockets through which the task talks to Disco's daemon. If the
        // folder is missing, the container normally starts without it. But a task that uses the
        // key-value store (`keys`) needs it. Return `true` then, so that the start fails.
        MountOrigin::DaemonSockets(_) => has_socket_folder || options.keys.is_some(),
        // A container that joins another task's network also mounts that task's /etc/resolv.conf.
        // The other task may have replaced the file with a symbolic link.
        MountOrigin::Task(task) if file_of_task(&root.host_paths, *task, &mount.path).is_err() => {
            eprintln!(
                "disco: {} is not shared with the service whose network this container uses: it is \
                 not a regular file in that service",
                mount.path
            );
            false
        }
        MountOrigin::Node(path) if is_missing_and_optional(root, mount, path) => {
            eprintln!(
                "disco: this node has no file {path}, so the container runs without that mount"
            );
            false
        }
        _ => true,
    }
}

/// Returns whether the bind `mount` of the node's `path` may be skipped, because it is a time zone
/// file or a device that the node lacks. The option `NoCreate` makes a missing source an error.
fn is_missing_and_optional(root: &RootPlan, mount: &PlannedMount, path: &str) -> bool {
    missing_files::is_left_out(path) && !root.options.binds_with(&mount.path, BindOption::NoCreate)
}

/// Opens the source of one `mount` as a detached mount. `volume_folders` has the open folder of
/// each volume. `is_new` means that the container starts for the first time, and `has_docker_api`
/// that Disco serves Docker's API for it.
fn open_source<'a>(
    root: &'a RootPlan,
    mount: &'a PlannedMount,
    volume_folders: &BTreeMap<&MountOrigin, OwnedFd>,
    is_new: bool,
    has_docker_api: bool,
) -> Result<OpenedMount<'a>, RunnerError> {
    let host_paths = &root.host_paths;
    // A mount may cover less than a whole volume: either a copy of uploaded files (`part`), or a
    // subfolder that the user has named (`subpath`). For a part, this opens only the uploads to
    // copy from.
    let part = open_part(root, mount)?;
    let is_whole_volume = part.is_none() && mount.subpath.is_none();
    // `hidden` will list the paths inside a bind mount that the container must not see.
    let mut open =
        OpenedMount { mount, detached_mount: None, hidden: Vec::new(), part, to_fill: None };
    match &mount.source {
        MountOrigin::Volume { .. } if is_whole_volume => {
            let folder = &volume_folders[&mount.source];
            // An in-memory volume has its files in a tmpfs, which is mounted instead of its folder.
            open.detached_mount = Some(match &mount.tmpfs {
                Some(path) => {
                    clone_mount(&File::open(path).map_err(cannot("open a tmpfs"))?.into())?
                }
                None => clone_mount(folder)?,
            });
            // If the volume is empty, it will get the image's files. It also gets the owner and
            // mode of the image's folder, but only if it is still writable by root alone
            // ("unclaimed").
            if is_new && mount.content == VolumeContent::Image {
                open.to_fill = Some(FillTarget {
                    scratch_mount: clone_mount(folder)?,
                    ownership: Ownership::IfUnclaimed,
                });
            }
        }
        // The /etc/resolv.conf of the task whose network this container shares.
        MountOrigin::Task(task) => {
            let file = file_of_task(host_paths, *task, &mount.path);
            open.detached_mount =
                Some(clone_mount(&file.map_err(cannot(format!("share {}", mount.path)))?)?);
        }
        MountOrigin::Node(path) => open_bind_mount(root, path, has_docker_api, &mut open)?,
        MountOrigin::Layer(layer) => {
            open.detached_mount = Some(clone_mount(&open_layer_content(root, layer)?)?)
        }
        MountOrigin::Nfs(share) => {
            open.detached_mount = Some(nfs::open(share, host_paths.runner_pid)?)
        }
        // The folder with the Unix sockets through which the task talks to Disco's daemon.
        MountOrigin::DaemonSockets(task) => {
            let folder =
                open_socket_folder(host_paths, *task).map_err(cannot("find its sockets"))?;
            open.detached_mount = Some(clone_mount(&folder)?);
        }
        // A part or subpath may not exist in the volume yet, so `fill` opens it later. A `VOLUME`
        // of the image needs nothing from the node.
        MountOrigin::Volume { .. } | MountOrigin::Image => {}
    }
    Ok(open)
}

/// Opens the volume `name` of `project`, creating it if necessary. Returns its folder, and what is
/// needed to fill it after `pivot_root`.
///
/// `mount` is the volume's first mount, which decides the initial content. A new volume may also
/// start with files of the container that this one replaces. `previous_files` is then that
/// container's root file system.
fn open_volume(
    root: &RootPlan,
    mount: &PlannedMount,
    (project, name): (&str, &str),
    previous_files: Option<&OwnedFd>,
) -> Result<(OwnedFd, Volume), RunnerError> {
    let volumes_folder = &root.host_paths.volumes;
    let (folder, new_volume) = folders::open(volumes_folder, project, name)?;
    // `new_volume` is set if the volume is yet to get its initial content. `unfilled` then
    // describes that content for the later step that copies it.
    let mut unfilled = None;
    if let Some(new_volume) = new_volume {
        // A new volume has no subfolders, so a mount of a subfolder (`subpath`) fails. Do not fill
        // the volume from this image first: another service may mount the whole volume, and should
        // fill it from its own image.
        if let Some(subpath) = &mount.subpath {
            return Err(no_subpath(mount, subpath));
        }
        let content = initial_content(root, mount, previous_files)?;
        unfilled = Some(NewVolume {
            volume: new_volume,
            content,
            container_path: PathBuf::from(&mount.path),
        });
    }

    // A volume with uploaded files has a metadata folder, which records what was copied into it.
    let has_uploads = matches!(mount.content, VolumeContent::UploadedFiles { .. });
    let metadata_folder = has_uploads
        .then(|| clone_mount(&folders::open_metadata_folder(volumes_folder, project, name)?));
    // Open any other volumes whose files must be merged into subfolders of this one.
    let merges = open_merges(volumes_folder, mount)?;
    let volume = Volume {
        // An extra mount, through which the volume is filled before the container gets it.
        scratch_mount: clone_mount(&folder)?,
        unfilled,
        metadata_folder: metadata_folder.transpose()?,
        merges,
    };
    Ok((folder, volume))
}

/// Decides which files the new volume of `mount` starts with. `previous_files` is the file system
/// of the container that this one replaces, if new volumes take over its files.
fn initial_content(
    root: &RootPlan,
    mount: &PlannedMount,
    previous_files: Option<&OwnedFd>,
) -> Result<InitialContent, RunnerError> {
    match &mount.content {
        // Uploaded files that are kept up to date are copied in a later step, on every start.
        VolumeContent::Nothing
        | VolumeContent::UploadedFiles { .. }
        | VolumeContent::SharedFile(_) => {
            return Ok(InitialContent::Nothing);
        }
        // This mount was deployed by an earlier release, which copied uploaded files only once,
        // into a new volume. `layer` names the stored upload.
        VolumeContent::Once(layer) => {
            return Ok(InitialContent::Packed(clone_mount(&open_layer_content(root, layer)?)?));
        }
        // In both cases, a new volume starts with the image's files.
        VolumeContent::Image | VolumeContent::ImageOnce => {}
    }

    // If the replaced container had a folder at this path, use that instead of the image's folder.
    // `previous.paths` lists the mount paths for which this is wanted.
    let (Some(files), Some(previous)) = (previous_files, &root.previous_container) else {
        return Ok(InitialContent::Image);
    };
    if !previous.paths.contains_key(&mount.path) {
        return Ok(InitialContent::Image);
    }
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let folder = match openat2(files, &*mount.path, flags, Mode::empty(), resolve) {
        Err(Errno::NOENT | Errno::NOTDIR) => return Ok(InitialContent::Image),
        opened => {
            opened.map_err(cannot(format!("open {} in the previous container", mount.path)))?
        }
    };
    Ok(InitialContent::PreviousContainer(clone_mount(&folder)?))
}

/// Opens the volumes whose files must be copied into the volume of `mount`. Fails if one of them is
/// not on this node.
///
/// Data that used to have a volume of its own may now belong in a subfolder of this one.
/// `mount.merges` lists each such old volume with its subfolder.
fn open_merges(volumes_folder: &str, mount: &PlannedMount) -> Result<Vec<OpenMerge>, RunnerError> {
    let mut merges = Vec::new();
    for (source, subfolder) in &mount.merges {
        let MountOrigin::Volume { project, name } = source else { continue };
        let (files, new_volume) = folders::open(volumes_folder, project, name)?;
        // `folders::open` returns a `new_volume` to fill if this node did not have the volume.
        if new_volume.is_some() {
            return Err(format!(
                "the volume `{name}` must be copied into another one, but its files are not \
                 on this node"
            )
            .into());
        }
        // This folder beside the volume records which uploaded files were copied into it.
        let metadata_folder =
            clone_mount(&folders::open_metadata_folder(volumes_folder, project, name)?)?;
        merges.push(OpenMerge {
            name: name.clone(),
            files: clone_mount(&files)?,
            metadata_folder,
            subfolder: subfolder.clone(),
        });
    }
    Ok(merges)
}

/// Opens the folder with the daemon's sockets for `task`, without following symbolic links. The
/// daemon owns the folder, and must not be able to redirect root to another path.
fn open_socket_folder(host_paths: &HostPaths, task: u64) -> io::Result<OwnedFd> {
    let path = format!("{}/{task}", key_socket::FOLDER);
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(openat2(
        File::open(&host_paths.daemon)?,
        path,
        flags,
        Mode::empty(),
        ResolveFlags::NO_SYMLINKS,
    )?)
}

/// Opens the regular file `path` in the writable layer of `task`.
fn file_of_task(host_paths: &HostPaths, task: u64, path: &str) -> io::Result<OwnedFd> {
    open_in_writable_layer(format!("{}/{task}", host_paths.runner).as_ref(), path)
}

/// Opens a regular file with `O_PATH` in the writable layer of the task that has `task_folder`.
/// Follows no symbolic links, because the container controls these files.
pub(in crate::container) fn open_in_writable_layer(
    task_folder: &Path,
    path: &str,
) -> io::Result<OwnedFd> {
    let folder = File::open(task_folder)?;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let path = format!("{UPPER}{path}");
    let file = File::from(openat2(folder, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?);
    if file.metadata()?.is_file() { Ok(file.into()) } else { Err(io::ErrorKind::NotFound.into()) }
}
