//! Wraps Linux features that std does not offer. All `unsafe` code of the crate is in this module.
//!
//! Most calls go through rustix, and so need no `unsafe` code here. `unsafe` remains only where rustix lacks a call, and between fork and
//! exec. Most functions wrap one kernel or libc call and make no decisions. A review of the crate's `unsafe` code needs to cover only this
//! folder: the compiler forbids it elsewhere.

#![allow(unsafe_code)]

mod children;
mod containers;
mod files;
pub mod filter;
mod fork_exec;
mod init;
mod loop_device;
mod memory;
mod namespaces;
mod network;
mod sockets_only;
mod xfs;

pub use children::{ChildSetup, become_user, prepare_child, take_descriptor, take_descriptor_3};
pub use containers::{
    avoid_gateways, become_program, limit_unsent, new_cgroup_namespace, own_program, prefer_second_listener, restrict_mounts, set_defaults,
    socket_option,
};
pub use files::{data_from, punch};
pub use filter::filter_calls;
pub use fork_exec::{Apart, ExecFailure, HeldChild, Identity, Program, Status, Step, collect, wait_for};
pub use init::become_init;
pub use loop_device::{bind_loop_device, file_of_loop_device, free_loop_device};
pub use memory::{CODE_KEPT, give_back_memory, release_code_pages, release_stack, split_code_finely, trim_allocator, tune_memory};
pub(crate) use namespaces::new_user_namespace;
pub use namespaces::{leave_namespaces, new_network_namespace};
pub use network::{mark_socket, open_tun, waits_for_reader};
pub use sockets_only::confine_to_sockets;
pub use xfs::grow_xfs;

use rustix::{
    event::{self, PollFd, PollFlags, Timespec},
    io::Errno,
    process::{self, Pid, PidfdFlags, Rlimit, Signal},
    stdio,
};
use std::{
    fs::{self, File},
    io,
    net::IpAddr,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
    path::Path,
    time::{Duration, Instant},
};

pub use libc::{EOPNOTSUPP, O_NONBLOCK, SIGCONT, SIGHUP, SIGINT, SIGKILL, SIGSTOP, SIGTERM};
pub use rustix::process::{Resource, getrlimit as limit};

/// Converts the return value of a libc call to a `Result`. -1 means that the call failed, and errno holds the error.
fn check(answer: libc::c_int) -> io::Result<libc::c_int> {
    if answer == -1 { Err(io::Error::last_os_error()) } else { Ok(answer) }
}

// ---- processes

/// Tells the caller of [`fork`] whether it is the parent or the child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fork {
    Parent { child: u32 },
    Child,
}

/// Forks this process. Fails if there are other threads: the child would have only this thread, so locks that the others hold would never
/// be released.
///
/// # Errors
/// As fork(2), or there are other threads.
pub fn fork() -> io::Result<Fork> {
    let threads = fs::read_dir("/proc/self/task")?.count();
    if threads != 1 {
        return Err(io::Error::other(format!("cannot fork with {threads} threads")));
    }
    // SAFETY: this is the only thread (checked above), so the child's memory is consistent and no other thread can hold a lock.
    match check(unsafe { libc::fork() })? {
        0 => Ok(Fork::Child),
        child => Ok(Fork::Parent { child: child.unsigned_abs() }),
    }
}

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

/// A reference to one process. It never refers to another process, even if the pid is reused (pidfd_open(2), Linux 5.3).
#[derive(Debug)]
pub struct ProcessHandle(OwnedFd);

impl ProcessHandle {
    /// Opens the process `pid` that started at `started` (see [`process_started`]). `None` if it has ended or is a zombie.
    ///
    /// # Errors
    /// As pidfd_open(2).
    pub fn open(pid: u32, started: u64) -> io::Result<Option<ProcessHandle>> {
        let handle = match process::pidfd_open(pid_of(pid)?, PidfdFlags::empty()) {
            Ok(fd) => ProcessHandle(fd),
            Err(Errno::SRCH) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // Check the start time after opening the handle. If the pid was reused before we opened it, the start time differs.
        Ok((process_started(pid) == Some(started)).then_some(handle))
    }

    /// Opens a handle to a child that has not been reaped yet, so its pid cannot belong to another process.
    ///
    /// # Errors
    /// As pidfd_open(2).
    pub fn of_child(pid: u32) -> io::Result<ProcessHandle> {
        Ok(ProcessHandle(process::pidfd_open(pid_of(pid)?, PidfdFlags::empty())?))
    }

    /// Sends the process a signal. `false`: the process has ended and was reaped.
    ///
    /// # Errors
    /// As pidfd_send_signal(2).
    pub fn signal(&self, signal: i32) -> io::Result<bool> {
        match process::pidfd_send_signal(&self.0, signal_of(signal)?) {
            Ok(()) => Ok(true),
            Err(Errno::SRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits up to `at_most` for the process to end, and returns whether it has ended. A zombie counts as ended.
    ///
    /// # Errors
    /// As poll(2).
    pub fn wait(&self, at_most: Duration) -> io::Result<bool> {
        let deadline = Instant::now() + at_most;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match event::poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Timespec::try_from(left).ok().as_ref()) {
                Ok(ready) => return Ok(ready == 1),
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

impl ProcessHandle {
    /// Returns how the process ended. This works even if it was not our child. `None`: it still runs, its parent has not reaped it yet, or
    /// the kernel cannot tell (before Linux 6.15).
    pub fn status(&self) -> Option<Status> {
        /// `struct pidfd_info` (include/uapi/linux/pidfd.h) as of Linux 6.15.
        #[repr(C)]
        #[derive(Default)]
        struct Info {
            mask: u64,
            cgroup: u64,
            ids: [u32; 3],
            credentials: [u32; 8],
            exit_code: i32,
        }
        const PIDFD_INFO_EXIT: u64 = 1 << 3;
        // _IOWR(PIDFS_IOCTL_MAGIC, 11, struct pidfd_info): the request number encodes how many bytes the kernel writes.
        const PIDFD_GET_INFO: u64 = (3 << 30) | ((size_of::<Info>() as u64) << 16) | (0xff << 8) | 11;
        let mut info = Info { mask: PIDFD_INFO_EXIT, ..Info::default() };
        // SAFETY: the kernel reads and writes at most `size_of::<Info>()` bytes of the structure, all of which may have any value.
        let answer = unsafe { libc::ioctl(self.0.as_raw_fd(), PIDFD_GET_INFO as _, &raw mut info) };
        (answer == 0 && info.mask & PIDFD_INFO_EXIT != 0).then(|| Status::of(info.exit_code))
    }
}

/// The descriptor becomes readable when the process ends.
impl AsFd for ProcessHandle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Sends a signal to every process of a group.
///
/// # Errors
/// As kill(2).
pub fn signal_group(leader: u32, signal: i32) -> io::Result<()> {
    Ok(process::kill_process_group(pid_of(leader)?, signal_of(signal)?)?)
}

/// Converts a pid. Refuses 0, 1 and values that would be negative as a `pid_t`. These have special meanings (the caller's process group,
/// init, all processes), and we must not signal those targets by accident.
fn pid_of(pid: u32) -> io::Result<Pid> {
    let raw = i32::try_from(pid).ok().filter(|pid| *pid > 1);
    raw.and_then(Pid::from_raw)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, format!("{pid} is not a process id that can get a signal")))
}

fn signal_of(number: i32) -> io::Result<Signal> {
    Signal::from_named_raw(number).ok_or_else(|| io::Error::from_raw_os_error(libc::EINVAL))
}

/// When a process started, in clock ticks since boot (field 22 of proc_pid_stat(5)). Pid and start time together identify
/// one process until the next boot. `None`: there is no such process, or it is a zombie.
pub fn process_started(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the program's name in parentheses, which may itself contain spaces and parentheses.
    let after_name = stat.get(stat.rfind(')')? + 2..)?;
    let mut fields = after_name.split(' ');
    let state = fields.next()?;
    if matches!(state, "Z" | "X" | "x") {
        return None;
    }
    fields.nth(18)?.parse().ok()
}

/// Effective user id of this process.
pub fn effective_uid() -> u32 {
    process::geteuid().as_raw()
}

/// Addresses of the network interfaces that are up, with the interface's name, in the kernel's order.
///
/// # Errors
/// As getifaddrs(3).
pub fn interface_addresses() -> io::Result<Vec<(String, IpAddr)>> {
    let mut list: *mut libc::ifaddrs = std::ptr::null_mut();
    // SAFETY: on success `list` points to a list that stays valid until freeifaddrs below.
    check(unsafe { libc::getifaddrs(&raw mut list) })?;
    let mut found = Vec::new();
    let mut next = list;
    // SAFETY: `next` is null or points to an entry of the list. The name of an entry ends with NUL. If an entry has an address, the address
    // is a properly aligned sockaddr of the type that its `sa_family` names.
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
                libc::AF_INET6 => IpAddr::from(entry.ifa_addr.cast::<libc::sockaddr_in6>().read_unaligned().sin6_addr.s6_addr),
                _ => continue,
            }
        };
        // SAFETY: as above.
        let name = unsafe { std::ffi::CStr::from_ptr(entry.ifa_name) };
        found.push((name.to_string_lossy().into_owned(), ip));
    }
    // SAFETY: `list` came from getifaddrs, and nothing borrowed from it is left.
    unsafe { libc::freeifaddrs(list) };
    Ok(found)
}

/// Blocks these signals, so that they no longer end the process, and returns a descriptor from which [`next_signal`] reads
/// them. Each signal arrives as a `signalfd_siginfo` of 128 bytes, and the first four bytes hold the signal's number. Call this before the
/// first thread starts, so that all threads inherit the mask. Child processes inherit the mask too, so start them with [`prepare_child`],
/// which resets it. The descriptor is non-blocking and close-on-exec.
///
/// # Errors
/// As signalfd(2).
pub fn signals(numbers: &[i32]) -> io::Result<OwnedFd> {
    // SAFETY: an all-zero sigset_t is a valid value to initialise; sigemptyset/sigaddset write only into it, the mask call
    // reads it, and signalfd returns a new descriptor that nothing else owns.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for number in numbers {
            check(libc::sigaddset(&raw mut set, *number))?;
        }
        let refused = libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut());
        if refused != 0 {
            return Err(io::Error::from_raw_os_error(refused));
        }
        let fd = check(libc::signalfd(-1, &raw const set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK))?;
        Ok(OwnedFd::from_raw_fd(fd))
    }
}

/// Reads the next signal from a descriptor that [`signals`] returned.
///
/// # Errors
/// `WouldBlock` when there is none.
pub fn next_signal(mut fd: &File) -> io::Result<i32> {
    let mut info = [0; size_of::<libc::signalfd_siginfo>()];
    io::Read::read_exact(&mut fd, &mut info)?;
    Ok(i32::from_ne_bytes([info[0], info[1], info[2], info[3]]))
}

// ---- limits

/// Sets the soft limit of this process; `None` means no limit. The hard limit is unchanged, so the process or a child can raise the soft
/// limit again.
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

/// Makes a write past `Resource::Fsize` fail with `EFBIG`, instead of ending the process.
pub fn ignore_file_size_signal() {
    // SAFETY: SIG_IGN is a disposition that runs no code of ours.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}

/// Makes a write to a closed pipe or socket fail with `EPIPE`, instead of ending the process. Normally std does this when a program starts.
pub(crate) fn ignore_broken_pipes() {
    // SAFETY: SIG_IGN is a disposition that runs no code of ours.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}

/// Sets how likely the kernel is to kill this process when memory runs out: from -1000 (never) to 1000 (first).
///
/// # Errors
/// Lowering the value needs privileges.
pub fn set_oom_score(score: i32) -> io::Result<()> {
    fs::write("/proc/self/oom_score_adj", score.to_string())
}

/// Closes every descriptor numbered `first` or higher, in case the parent left some open by mistake. Call it before this process
/// opens such a descriptor itself.
///
/// # Errors
/// As close_range(2); `ENOSYS` before Linux 5.9.
pub fn close_descriptors_from(first: u32) -> io::Result<()> {
    // SAFETY: the caller guarantees that nothing in this process owns these descriptors yet.
    let answer = unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, 0) };
    if answer == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The CPU time that a process has used, with all its threads.
///
/// # Errors
/// `ESRCH`: there is no such process.
pub fn processor_time(pid: u32) -> io::Result<Duration> {
    let pid = libc::pid_t::try_from(pid).map_err(|_| io::ErrorKind::InvalidInput)?;
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: the call writes only to the local variable `clock`. It returns the error number instead of setting errno.
    let error = unsafe { libc::clock_getcpuclockid(pid, &raw mut clock) };
    if error != 0 {
        return Err(io::Error::from_raw_os_error(error));
    }
    // SAFETY: the call writes only to the local variable `time`.
    check(unsafe { libc::clock_gettime(clock, &raw mut time) })?;
    Ok(Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32))
}

/// Returns how many bytes are available to an unprivileged process on the file system that contains `path`.
///
/// # Errors
/// As statvfs(3).
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let found = rustix::fs::statvfs(path)?;
    Ok(found.f_bavail.saturating_mul(found.f_frsize))
}

/// Sets an alarm that ends this process with SIGALRM after `seconds`. The alarm survives execve(2). 0 cancels the alarm.
pub fn end_after(seconds: u32) {
    // SAFETY: `set` is a local variable that sigemptyset(3) initialises, and no other memory is passed. We unblock the signal and restore
    // its default action, because our parent may have blocked or ignored it, and execve(2) preserves both settings.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigaddset(&raw mut set, libc::SIGALRM);
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const set, std::ptr::null_mut());
        libc::signal(libc::SIGALRM, libc::SIG_DFL);
        libc::alarm(seconds);
    }
}

/// Returns the local time's offset from UTC, in seconds, at the Unix time `seconds`. The offset comes from `TZ` or /etc/localtime
/// (tzset(3)), and is 0 if both are missing.
pub fn local_offset(seconds: i64) -> i64 {
    // SAFETY: an all-zero `struct tm` is a valid value, and localtime_r writes only into it.
    unsafe {
        let mut local: libc::tm = std::mem::zeroed();
        if libc::localtime_r(&raw const seconds, &raw mut local).is_null() { 0 } else { local.tm_gmtoff }
    }
}

/// Lowers the priority of this thread and of the threads it will start: from 0 (normal) to 19 (lowest).
///
/// # Errors
/// As setpriority(2).
pub fn lower_priority(nice: i32) -> io::Result<()> {
    Ok(process::setpriority_process(None, nice)?)
}

/// Whether the other end of a socket was closed, even if there is still data to read.
///
/// # Errors
/// As poll(2).
pub fn is_hung_up(socket: impl AsFd) -> io::Result<bool> {
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    match event::poll(&mut [PollFd::new(&socket, PollFlags::RDHUP)], Some(&now)) {
        Err(Errno::INTR) => Ok(false),
        ready => Ok(ready? == 1),
    }
}

/// What [`poll`] waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ready {
    /// There is data to read, or the other end is closed.
    Read,
    /// There is room to write, or the reader has closed its end.
    Write,
}

/// Waits until one of the descriptors is ready or the timeout expires. Returns which ones are ready. An entry that is `None` is never
/// ready.
///
/// # Errors
/// As poll(2). A signal is not an error: it only ends the wait early.
pub fn poll<const N: usize>(wanted: [Option<(BorrowedFd<'_>, Ready)>; N], timeout: Duration) -> io::Result<[bool; N]> {
    let watched = |(fd, ready)| PollFd::from_borrowed_fd(fd, if ready == Ready::Read { PollFlags::IN } else { PollFlags::OUT });
    let mut polled: heapless::Vec<PollFd<'_>, N> = wanted.into_iter().flatten().map(watched).collect();
    let timeout = Timespec::try_from(timeout.max(Duration::from_millis(1))).ok();
    match event::poll(&mut polled, timeout.as_ref()) {
        Err(Errno::INTR) => Ok([false; N]),
        Err(error) => Err(error.into()),
        Ok(_) => {
            let mut ready = polled.iter().map(|polled| !polled.revents().is_empty());
            Ok(wanted.map(|want| want.is_some() && ready.next() == Some(true)))
        }
    }
}
