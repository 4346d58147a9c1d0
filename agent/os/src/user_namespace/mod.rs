//! Uses user namespaces (user_namespaces(7)) to let an ordinary user do what containers need:
//! handle files of many owners, and set up networks. The user gains no privileges outside the
//! namespace.
//!
//! The node's own processes stay outside, so that programs without an image run as they would from
//! a shell. They enter a namespace for one piece of work at a time.

mod ids;

pub use ids::{IdMap, IdRanges, IdsError, Owner, SPARE_ID, map};

use crate::{
    syscall,
    syscall::{ChildStatus, Fork, in_child, wait_for},
};
use rustix::{
    io::Errno,
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    os::fd::AsFd,
    path::Path,
    process::exit,
    sync::{OnceLock, mpsc},
    thread,
};

/// The clone(2) flag that starts a new process in its own user namespace.
pub const NEW_USER: i32 = libc::CLONE_NEWUSER;

/// Kernel settings that can forbid user namespaces. Each entry has the setting's name, the value
/// that forbids namespaces, and a value that allows them.
const SETTINGS: [(&str, &str, &str); 3] = [
    ("kernel.unprivileged_userns_clone", "0", "1"),
    ("user.max_user_namespaces", "0", "15000"),
    // Ubuntu 23.10 and later.
    ("kernel.apparmor_restrict_unprivileged_userns", "1", "0"),
];

/// Returns whether this process runs as an ordinary user. Call this before entering a namespace,
/// where the process may be root.
pub fn is_rootless() -> bool {
    syscall::effective_uid() != 0
}

/// Whether this process is in a user namespace: one that it has entered, or that of an unprivileged
/// system container such as LXC. Only the machine's own namespace has all user ids.
pub fn is_inside() -> bool {
    std::fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]))
}

/// If a kernel setting forbids user namespaces, returns an error message that names the setting and
/// a command to change it.
pub fn forbidden() -> Option<String> {
    forbidden_by(|setting| {
        fs::read_to_string(format!("/proc/sys/{}", setting.replace('.', "/"))).ok()
    })
}

fn forbidden_by(read: impl Fn(&str) -> Option<String>) -> Option<String> {
    let (setting, forbids, allows) = SETTINGS.into_iter().find(|(setting, forbids, _)| {
        read(setting).is_some_and(|value| value.trim() == *forbids)
    })?;
    Some(format!(
        "this machine lets only root run containers ({setting}={forbids}): `echo \
         {setting}={allows} | sudo tee /etc/sysctl.d/60-disco.conf && sudo sysctl --system`"
    ))
}

/// Moves this process into a new user namespace, where it has all capabilities. The process must be
/// single-threaded.
///
/// # Errors
/// As [`map`], or user namespaces are forbidden.
pub fn enter_new(ids: IdMap) -> io::Result<()> {
    let parent_pid = std::process::id();
    // The parent writes a byte to this pipe once it has entered the namespace.
    let (mut entered_reader, entered_writer) = io::pipe()?;
    // Fork a child that stays outside, because only a process outside the namespace can write its
    // id maps.
    let mapper_pid = match syscall::fork()? {
        Fork::Parent { child } => child,
        Fork::Child => {
            drop(entered_writer);
            let has_parent_entered = entered_reader.read(&mut [0]).is_ok_and(|read| read == 1);
            let mapped = if has_parent_entered {
                map(parent_pid, ids).map_err(String::from)
            } else {
                Err("the namespace is missing".into())
            };
            exit(mapped.map_or_else(
                |reason| {
                    eprintln!("disco: {reason}");
                    1
                },
                |()| 0,
            ))
        }
    };

    // Enter the namespace, and let the child map the ids.
    let entered = syscall::new_user_namespace().and_then(|()| (&entered_writer).write_all(&[1]));
    drop(entered_writer);
    let status = wait_for(mapper_pid);
    // If a kernel setting forbids user namespaces, name that setting instead of the raw error.
    entered.map_err(|error| forbidden().map_or(error, io::Error::other))?;
    if status == Some(ChildStatus::Code(0)) {
        Ok(())
    } else {
        Err(io::Error::other("cannot map the ids from /etc/subuid and /etc/subgid"))
    }
}

/// Moves this process into a user namespace. It must have only one thread.
///
/// # Errors
/// As setns(2).
pub fn enter(namespace: &File) -> io::Result<()> {
    match move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::User)) {
        // The process is there already.
        Err(Errno::INVAL) => Ok(()),
        entered => Ok(entered?),
    }
}

/// Moves this process into `network`, a network namespace that our unprivileged user has created.
/// First enters the user namespace that owns it, which grants the capabilities for that.
///
/// # Errors
/// As [`enter`].
pub fn enter_network(network: &File) -> io::Result<()> {
    enter(&syscall::owner_of(network)?)?;
    Ok(move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))?)
}

/// Runs `work` in a short-lived child process that has entered `network`, a network namespace that
/// our unprivileged user has created, and has all capabilities there. `work` must not start a
/// thread, and cannot enter a network namespace that another user namespace owns.
///
/// # Errors
/// As `work`, or as [`enter`].
pub fn in_network<T>(network: &File, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    in_child(|| enter_network(network).and_then(|()| work()))
}

/// Runs `work` in a short-lived child process in a new user namespace, where it has the
/// capabilities to create network namespaces. No ids are mapped there. `work` must not start a
/// thread.
///
/// # Errors
/// As `work`, or user namespaces are forbidden.
pub fn in_new_user_namespace<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    in_child(|| syscall::new_user_namespace().and_then(|()| work()))
}

/// Runs `work` with access to the files of all users of our containers. Without root, those files
/// belong to ids from /etc/subuid, so `work` runs in a child inside a user namespace that maps
/// these ids. `work` must not start a thread.
///
/// # Errors
/// As `work`, or as [`enter`].
pub fn with_all_files<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    static NAMESPACE: OnceLock<File> = OnceLock::new();
    if !is_rootless() {
        return work();
    }

    // Create the namespace once. Ignore a failure: a user who cannot create it has no containers.
    if NAMESPACE.get().is_none()
        && let Ok(namespace) = create()
    {
        NAMESPACE.get_or_init(|| namespace);
    }

    match NAMESPACE.get() {
        Some(namespace) => in_child(|| enter(namespace).and_then(|()| work())),
        None => work(),
    }
}

/// Creates a user namespace in which our user is root, and returns a descriptor that keeps it
/// alive.
///
/// A short-lived child process creates the namespace. As with vfork(2), it shares this process's
/// memory and descriptors, so it can use channels and return a file. This thread is suspended
/// meanwhile.
fn create() -> io::Result<File> {
    let ranges = IdRanges::find().map_err(io::Error::other)?;
    let (pid_sender, pid_receiver) = mpsc::channel();
    let (result_sender, result_receiver) = mpsc::channel();

    // The child's ids must be mapped from outside of the namespace. This thread will be suspended,
    // so another thread does that.
    thread::Builder::new().spawn(move || {
        if let Ok(pid) = pid_receiver.recv() {
            let _ = result_sender.send(ranges.write_id_maps(pid, IdMap::Root));
        }
    })?;

    // This closure runs in the child, inside the new namespace.
    in_new_user_namespace(|| {
        pid_sender.send(std::process::id()).map_err(io::Error::other)?;
        let mapping_result = result_receiver.recv().map_err(io::Error::other)?;
        mapping_result.map_err(io::Error::other)?;
        File::open("/proc/self/ns/user")
    })
}

/// Deletes a folder, even if files in it are owned by ids from /etc/subuid. Does nothing if there
/// is no such folder.
///
/// # Errors
/// As `std::fs::remove_dir_all`.
pub fn delete(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            with_all_files(|| fs::remove_dir_all(folder))
        }
        deleted => deleted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_that_forbids_namespaces_is_named_with_the_command_that_helps() {
        let only = |name: &'static str, value: &'static str| {
            move |setting: &str| (setting == name).then(|| format!("{value}\n"))
        };
        for (setting, forbids, allows) in SETTINGS {
            let why =
                forbidden_by(only(setting, forbids)).expect("the setting forbids user namespaces");
            assert!(why.contains(&format!("echo {setting}={allows} | sudo tee")), "{why}");
            assert_eq!(forbidden_by(only(setting, allows)), None);
        }
        assert_eq!(forbidden_by(|_| None), None);
    }
}
