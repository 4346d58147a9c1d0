//! The child process for `disco cp`. It changes its root and drops its privileges before it
//! resolves any path. Standard input is its connection to the daemon.

use crate::container::files_order::{FilesOrder, FilesRoot, HAS_ENDED};
use crate::{
    archives::{transfer, unpack},
    container::{rootfs::root, users::ProcessUser},
    error::{RunnerError, cannot},
    storage::{loop_volume, owners},
};
use disco_model::volumes::files::FilesAction;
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

pub(in crate::container) fn run(order: &FilesOrder) -> ! {
    let Ok(daemon) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else {
        exit(1)
    };
    transfer::finish(&daemon, carry_out(order, &daemon));
    exit(0)
}

fn carry_out(order: &FilesOrder, daemon: &UnixStream) -> io::Result<u64> {
    let lock = match order.lock.as_ref().map(File::create).transpose() {
        // A full disk must not keep anybody from reading.
        lock if !order.work.action.writes() => lock.unwrap_or(None),
        lock => lock?.map(|file| file.lock().map(|()| file)).transpose()?,
    };
    let left_out = copy(order, daemon)?;
    if lock.is_some_and(|file| file.metadata().is_ok_and(|about| about.nlink() == 0)) {
        return Err(io::Error::other("the task or volume was replaced meanwhile; try again"));
    }
    Ok(left_out)
}

fn copy(order: &FilesOrder, daemon: &UnixStream) -> io::Result<u64> {
    let FilesOrder { root, work, process, .. } = order;
    enter(root, work.action.writes()).map_err(|why| io::Error::other(String::from(why)))?;
    if let Some((_, cwd)) = process.as_ref()
        && !work.path.starts_with('/')
    {
        env::set_current_dir(cwd)?;
    }
    let path = Path::new(&work.path);
    if !work.action.writes() {
        let has_content = work.action == FilesAction::Read;
        return transfer::send_files(daemon, work.action, |visit| {
            pack::walk(path, work.follows_link, has_content, visit)
        });
    }
    let owners = match (root, process) {
        (FilesRoot::Node, _) => Owners::Own,
        _ if work.keeps_owners => Owners::Kept,
        // A broken /etc/passwd may be what the copy is to mend.
        (_, Some((user, _))) => ProcessUser::named(user, &[])
            .map_or(Owners::OfFolder, |who| Owners::User(who.uid, who.gid)),
        (_, None) => Owners::OfFolder,
    };
    let shape = if work.action == FilesAction::Extract { Shape::Any } else { Shape::One };
    place(transfer::receive_files(daemon)?, path, shape, owners)
}

fn enter(root: &FilesRoot, writes: bool) -> Result<(), RunnerError> {
    match root {
        FilesRoot::Node => return Ok(()),
        FilesRoot::Volume(path) => {
            let data = loop_volume::enter(Path::new(path), None)?;
            if !data.exists() {
                return Err("the volume has no data: no task has used it, or it is gone".into());
            }
            if owners::map_of(&data) == IdMap::KeepId {
                owners::convert(&data).map_err(cannot("adapt the owners of its files"))?;
            }
            return unpack::confine(&data).map_err(cannot("enter the volume"));
        }
        FilesRoot::Running { pid, started } => {
            enter_running(*pid, *started).map_err(cannot("enter the container"))?
        }
        FilesRoot::Stopped(plan) => root::build_for_files(plan, writes)?,
    }
    unpack::keep_file_privileges().map_err(cannot("give up rights"))
}

fn enter_running(pid: u32, started: u64) -> io::Result<()> {
    let top = || fs::metadata("/").map(|about| (about.dev(), about.ino()));
    let of_node = top()?;
    let Some(first) = ProcessHandle::open(pid, started)? else { exit(HAS_ENDED) };
    let mut namespaces = ThreadNameSpaceType::MOUNT;
    namespaces.set(ThreadNameSpaceType::USER, syscall::effective_uid() != 0);
    match move_into_thread_name_spaces(first.as_fd(), namespaces) {
        Err(Errno::SRCH) => exit(HAS_ENDED),
        entered => entered?,
    }
    if top()? == of_node {
        return Err(io::Error::other("the container is still being set up; try again"));
    }
    // The links in /proc lead out of the container. Take it away, in a copy of the mounts.
    syscall::leave_namespaces()?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    for path in ["/proc", "/sys"] {
        // A privileged container may have done so itself.
        let _ = unmount(path, UnmountFlags::DETACH);
    }
    Ok(())
}
