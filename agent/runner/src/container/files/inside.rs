//! The child process for `disco cp`. It changes its root and drops its privileges before it
//! resolves any path. Standard input is its connection to the daemon.

use crate::container::files_order::{CopyRequest, EXIT_CONTAINER_ENDED, FilesRoot};
use crate::{
    archives::{transfer, unpack},
    container::{rootfs::root, users::ProcessUser, volumes::uploads::replaced},
    error::{RunnerError, cannot},
    storage::{loop_volume, open_lock_file, owners},
};
use disco_model::volumes::{
    files::{FilesAction, FilesWork},
    local_part::REPLACED,
};
use disco_os::{
    archive::{
        pack,
        place::{Owners, Shape, place},
    },
    syscall::{self, ProcessHandle},
    user_namespace::IdMap,
};
use rustix::{
    io::Errno,
    mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount},
    thread::{ThreadNameSpaceType, move_into_thread_name_spaces},
};
use std::{
    env,
    fs::{self, File},
    io,
    os::{
        fd::AsFd,
        unix::{fs::MetadataExt, net::UnixStream},
    },
    path::Path,
    process::exit,
};

/// Runs the helper process of `disco cp`: carries out `order`, reports the result to the daemon
/// over the socket on standard input, and exits.
pub(in crate::container) fn run(order: &CopyRequest) -> ! {
    let Ok(daemon) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else {
        exit(1)
    };
    transfer::finish(&daemon, carry_out(order, &daemon));
    exit(0)
}

/// Copies the files that `request` names, and holds its lock file while writing. Returns how many
/// files were left out.
fn carry_out(request: &CopyRequest, daemon: &UnixStream) -> io::Result<u64> {
    let lock_file = match &request.lock {
        None => None,
        Some(path) if request.work.action.writes() => {
            let file = open_lock_file(Path::new(path))?;
            file.lock()?;
            Some(file)
        }
        // Reading takes no lock, and opens the file only for the check below. It must also work if
        // a full disk prevents creating the file.
        Some(path) => open_lock_file(Path::new(path)).ok(),
    };
    let left_out = copy(request, daemon)?;

    // The lock file is deleted together with its task or volume, so the copy is void if it is gone.
    let is_deleted = |file: File| file.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
    if lock_file.is_some_and(is_deleted) {
        return Err(io::Error::other("the task or volume was replaced meanwhile; try again"));
    }
    Ok(left_out)
}

/// Enters the container or volume of `order`, and then sends its files to the `daemon` or writes
/// the files that the daemon sends. Returns how many entries were skipped.
fn copy(order: &CopyRequest, daemon: &UnixStream) -> io::Result<u64> {
    let CopyRequest { root, work, process, .. } = order;
    enter(root, work).map_err(|reason| io::Error::other(String::from(reason)))?;
    // A relative path starts at the task's working directory.
    if let Some((_user, cwd)) = process.as_ref()
        && !work.path.starts_with('/')
    {
        env::set_current_dir(cwd)?;
    }
    let path = Path::new(&work.path);
    if !work.action.writes() {
        // The other reading actions need only the files' metadata.
        let includes_content = work.action == FilesAction::Read;
        return transfer::send_files(daemon, work.action, |visit| {
            pack::walk(path, work.follows_link, includes_content, visit)
        });
    }

    let owners = owners_for_written_files(order);
    // An archive may have any entries. Otherwise, expect exactly one file or folder.
    let shape = if work.action == FilesAction::Extract { Shape::Arbitrary } else { Shape::One };
    // Write the received files at `path`.
    place(transfer::receive_files(daemon)?, path, shape, owners)
}

/// Decides who will own the files that `order` writes. Call this inside the container or volume.
fn owners_for_written_files(order: &CopyRequest) -> Owners {
    if matches!(order.root, FilesRoot::Node) {
        // The task is not a container, and this process already runs as its user.
        return Owners::CurrentUser;
    }
    if order.work.keeps_owners {
        return Owners::FromArchive;
    }
    // A volume has no process and so no user. Its files get the owner of their folder.
    let Some((user, _cwd)) = &order.process else { return Owners::OfFolder };
    match ProcessUser::named(user, &[]) {
        Ok(user) => Owners::User(user.uid, user.gid),
        // Tolerate a failed lookup, because the copy may be meant to repair /etc/passwd.
        Err(_) => Owners::OfFolder,
    }
}

/// Makes a volume or a container's file system the root of this process, and drops all privileges
/// except those over files. For a task that is not a container, nothing is needed, because this
/// process already runs as the task's user.
fn enter(root: &FilesRoot, work: &FilesWork) -> Result<(), RunnerError> {
    let writes = work.action.writes();
    match root {
        FilesRoot::Node => return Ok(()),
        FilesRoot::Volume(path) => {
            // The replaced files lie beside the volume, but are read as if they were at its top.
            if !writes
                && Path::new(work.path.trim_start_matches('/')).starts_with(REPLACED)
                && let Some(folder) = replaced::folder_of(Path::new(path))
                && let Some(notes) = folder.parent()
            {
                return unpack::confine(notes).map_err(cannot("enter the volume"));
            }
            let data = loop_volume::mount_if_needed(Path::new(path), None)?;
            if !data.exists() {
                return Err("the volume has no data: no task has used it, or it is gone".into());
            }
            // On a rootless node, a volume may have switched to the uid mapping `KeepId` (as
            // Podman's `keep-id`). All its files must then be chowned to match. Finish that if it
            // is incomplete.
            if owners::id_map_of(&data) == IdMap::KeepId {
                owners::convert(&data).map_err(cannot("adapt the owners of its files"))?;
            }
            // `confine` both changes the root and drops the privileges.
            return unpack::confine(&data).map_err(cannot("enter the volume"));
        }
        FilesRoot::Running { pid, started } => {
            enter_running(*pid, *started).map_err(cannot("enter the container"))?
        }
        FilesRoot::Stopped(plan) => root::build_for_files(plan, writes)?,
    }
    unpack::keep_file_privileges().map_err(cannot("give up rights"))
}

/// Enters the file system of the running container whose first process has this `pid` and start
/// time. If the container has ended, exits with the code `EXIT_CONTAINER_ENDED`, so that the runner can retry
/// with the stopped container's files.
fn enter_running(pid: u32, started: u64) -> io::Result<()> {
    let root_identity = || fs::metadata("/").map(|metadata| (metadata.dev(), metadata.ino()));
    let node_root = root_identity()?;
    let Some(first_process) = ProcessHandle::open(pid, started)? else {
        exit(EXIT_CONTAINER_ENDED)
    };
    let mut namespaces = ThreadNameSpaceType::MOUNT;
    namespaces.set(ThreadNameSpaceType::USER, syscall::effective_uid() != 0);
    match move_into_thread_name_spaces(first_process.as_fd(), namespaces) {
        Err(Errno::SRCH) => exit(EXIT_CONTAINER_ENDED),
        entered => entered?,
    }

    // Until the container has called `pivot_root`, its root is still the node's.
    if root_identity()? == node_root {
        return Err(io::Error::other("the container is still being set up; try again"));
    }

    // The links in /proc lead out of the container. Unmount it and /sys, in a private copy of the
    // mount namespace so that the container keeps them.
    syscall::leave_namespaces()?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    for path in ["/proc", "/sys"] {
        // A privileged container may have done so itself.
        let _ = unmount(path, UnmountFlags::DETACH);
    }
    Ok(())
}
