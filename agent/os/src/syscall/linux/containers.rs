//! Container-related system calls that rustix does not offer.

use super::{
    check,
    filter::Instruction,
    fork_exec::{pointers, reset_signals},
};
use rustix::{
    fs::{CWD, Mode},
    mount::{OpenTreeFlags, open_tree},
    thread::UnshareFlags,
};
use std::{
    ffi::{CStr, CString},
    io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
};

/// `struct mount_attr`, mount_setattr(2).
#[repr(C)]
struct MountAttributes {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}
const READ_ONLY: u64 = 1;
const NO_DEVICES: u64 = 4;

/// Opens the executable of this process through a read-only mount that has no mount point. A
/// process in a container may be able to reach the executable as `/proc/PID/exe`. The read-only
/// mount prevents that process from overwriting it.
///
/// # Errors
/// Fails without root, or on kernels before Linux 5.12.
pub fn own_program() -> io::Result<OwnedFd> {
    let tree = open_tree(
        CWD,
        "/proc/self/exe",
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;
    restrict_mounts(&tree, true, true)?;
    Ok(tree)
}

/// Restricts a tree of mounts that open_tree(2) has copied: `read_only` forbids all writes to it,
/// and if `devices` is false, its device files do not work.
///
/// # Errors
/// As mount_setattr(2).
pub fn restrict_mounts(tree: impl AsFd, read_only: bool, devices: bool) -> io::Result<()> {
    let set = if read_only { READ_ONLY } else { 0 } | if devices { 0 } else { NO_DEVICES };
    let attributes = MountAttributes { set, clear: 0, propagation: 0, user_namespace: 0 };
    let tree = tree.as_fd().as_raw_fd();
    let flags = libc::AT_EMPTY_PATH | libc::AT_RECURSIVE;
    // SAFETY: the kernel reads an empty path and `attributes`, whose exact size we pass.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree,
            c"".as_ptr(),
            flags,
            &raw const attributes,
            size_of::<MountAttributes>(),
        )
    };
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Enters a new cgroup namespace, so that this process sees its own control group as the root.
///
/// # Errors
/// As unshare(2).
pub fn new_cgroup_namespace() -> io::Result<()> {
    // SAFETY: unshare is unsound only if it unshares the descriptor table (`UnshareFlags::FILES`),
    // and this call does not.
    Ok(unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWCGROUP) }?)
}

/// Reads an option of a socket into `value`. Returns the option's length.
///
/// # Errors
/// As getsockopt(2).
pub fn socket_option(
    socket: impl AsFd,
    level: i32,
    option: i32,
    value: &mut [u8],
) -> io::Result<usize> {
    let mut length = libc::socklen_t::try_from(value.len()).map_err(io::Error::other)?;
    // SAFETY: the kernel writes at most `length` bytes into `value`, and then stores the option's
    // length in `length`.
    check(unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            level,
            option,
            value.as_mut_ptr().cast(),
            &raw mut length,
        )
    })?;
    Ok(length as usize)
}

/// Restricts a socket to directly connected hosts, so that it never sends through a gateway
/// (`SO_DONTROUTE` in socket(7)).
///
/// # Errors
/// As setsockopt(2).
pub fn avoid_gateways(socket: impl AsFd) -> io::Result<()> {
    let on: libc::c_int = 1;
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes, which is the size of `on`.
    check(unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_DONTROUTE,
            (&raw const on).cast(),
            length,
        )
    })
    .map(drop)
}

/// Makes a TCP socket accept more data only while fewer than `bytes` bytes wait to be sent
/// (`TCP_NOTSENT_LOWAT`).
///
/// # Errors
/// As setsockopt(2).
pub fn limit_unsent(socket: impl AsFd, bytes: libc::c_int) -> io::Result<()> {
    let socket = socket.as_fd().as_raw_fd();
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes, which is the size of `bytes`.
    check(unsafe {
        libc::setsockopt(
            socket,
            libc::IPPROTO_TCP,
            libc::TCP_NOTSENT_LOWAT,
            (&raw const bytes).cast(),
            length,
        )
    })
    .map(drop)
}

/// Directs all new connections of a port that two sockets share (`SO_REUSEPORT`) to the socket that
/// began listening later. When only one socket is left, it gets all connections
/// (`SO_ATTACH_REUSEPORT_CBPF` in socket(7)).
///
/// # Errors
/// As setsockopt(2).
pub fn prefer_second_listener(socket: impl AsFd) -> io::Result<()> {
    const SO_ATTACH_REUSEPORT_CBPF: libc::c_int = 51;

    // The BPF program returns the index of the socket to use, which is always 1.
    let mut second =
        [Instruction { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: 1 }];
    let program = libc::sock_fprog { len: 1, filter: second.as_mut_ptr() };
    let socket = socket.as_fd().as_raw_fd();
    let length = size_of::<libc::sock_fprog>() as libc::socklen_t;
    // SAFETY: the kernel reads `program` and its one instruction, and copies them.
    check(unsafe {
        libc::setsockopt(
            socket,
            libc::SOL_SOCKET,
            SO_ATTACH_REUSEPORT_CBPF,
            (&raw const program).cast(),
            length,
        )
    })
    .map(drop)
}

/// Resets inherited settings that a new program does not expect: ignored signals, blocked signals
/// and the umask.
pub fn set_defaults() {
    reset_signals();
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
}

/// Replaces the program of this process. Returns only if that fails.
pub fn become_program(path: &CStr, arguments: &[CString], environment: &[CString]) -> io::Error {
    let arguments = pointers(arguments);
    let environment = pointers(environment);
    // SAFETY: a NUL-terminated path and null-terminated arrays of NUL-terminated strings, which
    // live until the call returns.
    match check(unsafe { libc::execve(path.as_ptr(), arguments.as_ptr(), environment.as_ptr()) }) {
        Ok(_) => io::ErrorKind::Other.into(),
        Err(error) => error,
    }
}
