//! Wraps system calls that std does not offer. All `unsafe` code of the crate is in this module.
//!
//! Most calls go through rustix, and so need no `unsafe` code here. `unsafe` remains only where
//! rustix lacks a call, and between fork and exec. Most functions wrap one kernel or libc call and
//! make no decisions. A review of the crate's `unsafe` code needs to cover only this folder: the
//! compiler forbids it elsewhere.

#![allow(unsafe_code)]

mod children;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;

pub use children::{ChildSetup, prepare_child, take_descriptor, take_descriptor_3};
#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(target_os = "macos")]
pub use macos::*;

use rustix::{
    event::{self, PollFd, PollFlags, Timespec},
    io::Errno,
    process::{self, Pid, Rlimit},
    stdio,
};
use std::{
    io,
    net::IpAddr,
    os::fd::{AsFd, BorrowedFd, RawFd},
    path::Path,
    time::{Duration, Instant},
};

pub use libc::{EOPNOTSUPP, O_NONBLOCK, SIGCONT, SIGHUP, SIGINT, SIGKILL, SIGSTOP, SIGTERM};
pub use rustix::process::{Resource, getrlimit as limit};

/// Converts the return value of a libc call to a `Result`. -1 means that the call failed, and errno
/// holds the error.
fn check(answer: libc::c_int) -> io::Result<libc::c_int> {
    if answer == -1 { Err(io::Error::last_os_error()) } else { Ok(answer) }
}

// ---- processes

/// Detaches from the terminal and process group of the parent.
///
/// # Errors
/// `EPERM` if this process already leads a group.
pub fn start_session() -> io::Result<()> {
    Ok(process::setsid().map(drop)?)
}

/// Makes `fd` the process's stdin, stdout or stderr (0, 1, 2).
///
/// # Errors
/// As dup2(2).
pub fn replace_stdio(fd: impl AsFd, number: RawFd) -> io::Result<()> {
    Ok(match number {
        0 => stdio::dup2_stdin(fd),
        1 => stdio::dup2_stdout(fd),
        2 => stdio::dup2_stderr(fd),
        _ => panic!("only stdin, stdout and stderr may be replaced"),
    }?)
}

impl ProcessHandle {
    /// Waits up to `at_most` for the process to exit, and returns whether it has. A zombie counts
    /// as exited.
    ///
    /// # Errors
    /// As poll(2).
    pub fn wait(&self, at_most: Duration) -> io::Result<bool> {
        let deadline = Instant::now() + at_most;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match event::poll(
                &mut [PollFd::new(self, PollFlags::IN)],
                Timespec::try_from(remaining).ok().as_ref(),
            ) {
                Ok(ready) => return Ok(ready == 1),
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Sends a signal to every process of a group.
///
/// # Errors
/// As kill(2).
pub fn signal_group(leader: u32, signal: i32) -> io::Result<()> {
    let (group, signal) = (pid_of(leader)?.as_raw_pid(), signal_of(signal)?);
    // SAFETY: kill(2) accesses no memory.
    check(unsafe { libc::kill(-group, signal) }).map(drop)
}

/// Converts a pid. Refuses 0, 1 and values that would be negative as a `pid_t`. These have special
/// meanings (the caller's process group, init, all processes), and we must not signal those targets
/// by accident.
fn pid_of(pid: u32) -> io::Result<Pid> {
    let raw = i32::try_from(pid).ok().filter(|pid| *pid > 1);
    raw.and_then(Pid::from_raw).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("{pid} is not a process id that can get a signal"),
        )
    })
}

/// Validates a signal number. Refuses 0, with which kill(2) succeeds without sending anything. We
/// do not use rustix's `Signal`, because it excludes real-time signals, like the one that stops
/// systemd.
fn signal_of(number: i32) -> io::Result<libc::c_int> {
    if number > 0 { Ok(number) } else { Err(io::Error::from_raw_os_error(libc::EINVAL)) }
}

/// Effective user id of this process.
pub fn effective_uid() -> u32 {
    process::geteuid().as_raw()
}

/// Addresses of the network interfaces that are up, with the interface's name, in the kernel's
/// order.
///
/// # Errors
/// As getifaddrs(3).
pub fn interface_addresses() -> io::Result<Vec<(String, IpAddr)>> {
    let mut list: *mut libc::ifaddrs = std::ptr::null_mut();
    // SAFETY: on success `list` points to a list that stays valid until freeifaddrs below.
    check(unsafe { libc::getifaddrs(&raw mut list) })?;

    let mut addresses = Vec::new();
    let mut next = list;
    // SAFETY: `next` is null or points to an entry of the list. The name of an entry ends with NUL.
    // If an entry has an address, the address is a properly aligned sockaddr of the type that its
    // `sa_family` names.
    while let Some(entry) = unsafe { next.as_ref() } {
        next = entry.ifa_next;
        if entry.ifa_addr.is_null() || entry.ifa_flags & libc::IFF_UP as libc::c_uint == 0 {
            continue;
        }
        // SAFETY: as above.
        let ip = unsafe {
            match i32::from((*entry.ifa_addr).sa_family) {
                libc::AF_INET => {
                    let address = entry.ifa_addr.cast::<libc::sockaddr_in>().read_unaligned();
                    IpAddr::from(u32::from_be(address.sin_addr.s_addr).to_be_bytes())
                }
                libc::AF_INET6 => IpAddr::from(
                    entry.ifa_addr.cast::<libc::sockaddr_in6>().read_unaligned().sin6_addr.s6_addr,
                ),
                _ => continue,
            }
        };
        // SAFETY: as above.
        let name = unsafe { std::ffi::CStr::from_ptr(entry.ifa_name) };
        addresses.push((name.to_string_lossy().into_owned(), ip));
    }

    // SAFETY: `list` came from getifaddrs, and nothing borrowed from it is left.
    unsafe { libc::freeifaddrs(list) };
    Ok(addresses)
}

/// Returns whether the resolver gives a definite answer for this host: an address, or that there is
/// none. std cannot tell the latter from a failure of the resolver.
pub fn is_lookup_answered(host: &str) -> bool {
    let Ok(host) = std::ffi::CString::new(host) else { return false };
    // SAFETY: all-zero hints are valid, the arguments outlive the call, and the list is freed only
    // if the call has made one.
    unsafe {
        let hints = std::mem::zeroed::<libc::addrinfo>();
        let mut list = std::ptr::null_mut();
        let code =
            libc::getaddrinfo(host.as_ptr(), std::ptr::null(), &raw const hints, &raw mut list);
        if code == 0 {
            libc::freeaddrinfo(list);
        }
        matches!(code, 0 | libc::EAI_NONAME | libc::EAI_NODATA)
    }
}

// ---- limits

/// Sets the soft limit of this process; `None` means no limit. The hard limit is unchanged, so the
/// process or a child can raise the soft limit again.
///
/// # Errors
/// As setrlimit(2): a value above the hard limit is refused.
pub fn set_soft_limit(resource: Resource, soft: Option<u64>) -> io::Result<()> {
    Ok(process::setrlimit(resource, Rlimit { current: soft, ..limit(resource) })?)
}

/// Lets this process open as many files as the hard limit allows.
///
/// # Errors
/// As setrlimit(2).
pub fn raise_files_max() -> io::Result<()> {
    set_soft_limit(Resource::Nofile, limit(Resource::Nofile).maximum)
}

/// Makes a write past `Resource::Fsize` fail with `EFBIG`, instead of killing the process.
pub fn ignore_file_size_signal() {
    // SAFETY: SIG_IGN is a disposition that runs no code of ours.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}

/// Makes a write to a closed pipe or socket fail with `EPIPE`, instead of killing the process.
/// Normally std does this when a program starts.
pub(crate) fn ignore_broken_pipes() {
    // SAFETY: SIG_IGN is a disposition that runs no code of ours.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}

/// Returns how many bytes are available to an unprivileged process on the file system that contains
/// `path`.
///
/// # Errors
/// As statvfs(3).
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let stats = rustix::fs::statvfs(path)?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Sets an alarm that kills this process with SIGALRM after `seconds`. The alarm survives
/// execve(2). 0 cancels the alarm.
pub fn end_after(seconds: u32) {
    // SAFETY: `set` is a local variable that sigemptyset(3) initialises, and no other memory is
    // passed. We unblock the signal and restore its default action, because our parent may have
    // blocked or ignored it, and execve(2) preserves both settings.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigaddset(&raw mut set, libc::SIGALRM);
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const set, std::ptr::null_mut());
        libc::signal(libc::SIGALRM, libc::SIG_DFL);
        libc::alarm(seconds);
    }
}

/// Returns the local time's offset from UTC, in seconds, at the Unix time `seconds`. The offset
/// comes from `TZ` or /etc/localtime (tzset(3)), and is 0 if both are missing.
pub fn local_offset(seconds: i64) -> i64 {
    // SAFETY: an all-zero `struct tm` is a valid value, and localtime_r writes only into it.
    unsafe {
        let mut local: libc::tm = std::mem::zeroed();
        if libc::localtime_r(&raw const seconds, &raw mut local).is_null() {
            0
        } else {
            local.tm_gmtoff
        }
    }
}

/// Lowers the priority of this thread and of the threads it will start: from 0 (normal) to 19
/// (lowest).
///
/// # Errors
/// As setpriority(2).
pub fn lower_priority(nice: i32) -> io::Result<()> {
    Ok(process::setpriority_process(None, nice)?)
}

/// What [`poll`] waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PollInterest {
    /// There is data to read, or the other end is closed.
    Read,
    /// There is room to write, or the reader has closed its end.
    Write,
}

/// Waits until one of the descriptors is ready or the timeout expires. Returns which ones are
/// ready. An entry that is `None` is never ready.
///
/// # Errors
/// As poll(2). A signal is not an error: it only ends the wait early.
pub fn poll<const N: usize>(
    interests: [Option<(BorrowedFd<'_>, PollInterest)>; N],
    timeout: Duration,
) -> io::Result<[bool; N]> {
    let to_poll_fd = |(fd, ready)| {
        PollFd::from_borrowed_fd(
            fd,
            if ready == PollInterest::Read { PollFlags::IN } else { PollFlags::OUT },
        )
    };
    let mut polled: heapless::Vec<PollFd<'_>, N> =
        interests.into_iter().flatten().map(to_poll_fd).collect();

    let timeout = Timespec::try_from(timeout.max(Duration::from_millis(1))).ok();
    match event::poll(&mut polled, timeout.as_ref()) {
        Err(Errno::INTR) => Ok([false; N]),
        Err(error) => Err(error.into()),
        Ok(_) => {
            let mut ready = polled.iter().map(|polled| !polled.revents().is_empty());
            Ok(interests.map(|interest| interest.is_some() && ready.next() == Some(true)))
        }
    }
}
