//! Opens the sources of bind mounts, and keeps containers out of the folders with Disco's keys.

use super::{FillTarget, OpenedMount, clone_mount};
use crate::{
    container::{plan::RootPlan, rootfs::missing_files, volumes::refill::Ownership},
    error::{RunnerError, cannot},
};
use disco_model::services::{container_options::BindOption, docker::is_socket};
use rustix::fs::{Mode, OFlags};
use std::{
    fs,
    os::fd::{AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

/// Returns the folders that containers must not access, given the runner's `folder`, the folder for
/// `logs` and the path of its `socket`. They hold keys, and sockets that give full control of the
/// node.
pub(crate) fn protected_folders(folder: &Path, logs: &Path, socket: &Path) -> Vec<PathBuf> {
    // On a developer's machine, the folder `.disco` also has the keys of the other nodes and of the
    // administrator.
    let project = folder.ancestors().find(|ancestor| ancestor.ends_with(".disco"));
    // The logs are in the folder with the daemon's data.
    let folders =
        [Some(folder), logs.parent(), socket.parent(), Some(Path::new("/etc/disco")), project];
    // Keep a path even if it cannot be resolved, because the folder may be created later.
    let mut folders: Vec<PathBuf> = folders
        .into_iter()
        .flatten()
        .map(|path| fs::canonicalize(path).unwrap_or(path.to_owned()))
        .collect();
    folders.sort();
    folders.dedup();
    folders
}

/// Opens the node's `path` as the source of a bind mount, and stores the result in `open`.
/// `has_docker_api` says whether Disco's own version of Docker's API is available to this
/// container.
pub(super) fn open_bind_mount(
    root: &RootPlan,
    path: &str,
    has_docker_api: bool,
    open: &mut OpenedMount,
) -> Result<(), RunnerError> {
    let options = &root.options;
    let target = &open.mount.path;
    // `is_socket` tests whether `path` is Docker's or Podman's API socket. The container gets
    // Disco's socket instead if the service asks for that (`options.docker_api`), or if the node
    // has no such socket. There is nothing to open then, because a later step creates a symbolic
    // link.
    if is_socket(path)
        && has_docker_api
        && (options.docker_api.is_some() || !Path::new(path).exists())
    {
        return Ok(());
    }
    if options.binds_with(target, BindOption::NoCreate) && !Path::new(path).exists() {
        return Err(format!(
            "this node has no {path}, and this bind mount is set not to create it: mount \
             its disk, or create the folder"
        )
        .into());
    }

    // A missing source is created as a folder, so fail if it is evidently meant to be a file.
    missing_files::check(root, path, target)?;
    // `protected` lists Disco's own folders. Those below `path` are returned in `hidden`, to be
    // concealed from the container.
    let (detached_mount, hidden) = open_bind_source(Path::new(path), &root.host_paths.protected)?;
    open.detached_mount = Some(detached_mount);
    open.hidden = hidden;
    // With the option `Copy`, a later step copies the image's files into the folder if it is empty,
    // and gives the folder the owner that it has in the image. That step attaches the folder at a
    // temporary path, so it needs a mount of its own.
    if options.binds_with(target, BindOption::Copy) {
        let (second_mount, _) = open_bind_source(Path::new(path), &root.host_paths.protected)?;
        open.to_fill =
            Some(FillTarget { scratch_mount: second_mount, ownership: Ownership::Always });
    }
    Ok(())
}

/// Opens `path` on the node as the source of a bind mount, and creates it as a folder if it is
/// missing. Returns a detached mount, and the relative paths of the `protected` folders inside it,
/// which the caller must hide. These folders hold Disco's keys and sockets.
///
/// # Errors
/// The path is inside a protected folder, is a missing Docker socket, or cannot be created or
/// opened.
fn open_bind_source(
    path: &Path,
    protected: &[String],
) -> Result<(OwnedFd, Vec<PathBuf>), RunnerError> {
    let shown = path.display();
    if !path.exists() {
        // Never create a folder in place of Docker's socket, because Docker could then not start.
        if path.to_str().is_some_and(is_socket) {
            return Err(format!(
                "this node has no {shown}: start Docker, or set `docker` in the disco.toml of the \
                 nodes that have it"
            )
            .into());
        }
        // The missing folder will be created. First check that it would not be inside one of
        // Disco's own folders.
        let ancestor = path
            .ancestors()
            .find(|ancestor| ancestor.exists())
            .and_then(|ancestor| ancestor.canonicalize().ok());
        refuse_protected(&ancestor.unwrap_or_default(), protected, path)?;
        fs::create_dir_all(path)
            .map_err(cannot(format!("make the folder {shown} on this node")))?;
    }

    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let source = rustix::fs::open(path, flags, Mode::empty())
        .map_err(cannot(format!("open {shown} on this node")))?;
    // Check the real path of the open descriptor. If we checked the path before opening it, its
    // target could change in between.
    let real_path = fs::read_link(format!("/proc/self/fd/{}", source.as_raw_fd()))
        .map_err(cannot(format!("find {shown}")))?;
    refuse_protected(&real_path, protected, path)?;

    let hidden = protected
        .iter()
        .filter_map(|protected| Path::new(protected).strip_prefix(&real_path).ok())
        .map(Path::to_owned)
        .collect();
    Ok((clone_mount(&source)?, hidden))
}

/// Fails if `real_path`, the resolved form of the declared `path`, is inside one of the `protected`
/// folders, which hold Disco's keys.
fn refuse_protected(
    real_path: &Path,
    protected: &[String],
    path: &Path,
) -> Result<(), RunnerError> {
    match protected.iter().find(|protected| real_path.starts_with(protected)) {
        Some(protected) => Err(format!(
            "{} is in {protected}, which holds the keys of this node: containers may not mount it",
            path.display()
        )
        .into()),
        None => Ok(()),
    }
}
