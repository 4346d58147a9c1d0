//! Moves a process into namespaces of its own.

use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::{
    fs::File,
    io,
    os::fd::{AsRawFd, FromRawFd},
};

/// Moves this process into new mount, UTS, IPC and network namespaces (unshare(2)). It starts with
/// a copy of the current mounts, and without a network. Call this only while the process is
/// single-threaded.
///
/// # Errors
/// `EPERM` without the capability SYS_ADMIN.
pub fn leave_namespaces() -> io::Result<()> {
    let flags =
        UnshareFlags::NEWNS | UnshareFlags::NEWNET | UnshareFlags::NEWIPC | UnshareFlags::NEWUTS;
    // SAFETY: the call is unsound only with UnshareFlags::FILES, which gives a thread descriptors
    // of its own.
    Ok(unsafe { unshare_unsafe(flags) }?)
}

/// Gives this process a user namespace of its own, in which it has all capabilities. The process's
/// user id is not mapped into the new namespace yet. Call this only while the process is
/// single-threaded.
///
/// # Errors
/// As unshare(2).
pub(crate) fn new_user_namespace() -> io::Result<()> {
    // SAFETY: as in `leave_namespaces`, the flags do not include UnshareFlags::FILES.
    Ok(unsafe { unshare_unsafe(UnshareFlags::NEWUSER) }?)
}

/// Moves this thread into a new, empty network namespace.
///
/// # Errors
/// As unshare(2).
pub fn new_network_namespace() -> io::Result<()> {
    // SAFETY: as in `leave_namespaces`, the flags do not include UnshareFlags::FILES.
    Ok(unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?)
}

/// The user namespace to which another namespace belongs (ioctl_nsfs(2)).
pub(crate) fn owner_of(namespace: &File) -> io::Result<File> {
    // SAFETY: this request takes no argument.
    let owner = super::check(unsafe { libc::ioctl(namespace.as_raw_fd(), libc::NS_GET_USERNS) })?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { File::from_raw_fd(owner) })
}
