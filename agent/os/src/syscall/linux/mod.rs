//! The calls that only Linux has, or that differ on macOS.

mod allocator;
mod containers;
mod files;
pub mod filter;
mod fork_exec;
mod init;
mod loop_device;
mod mapped_file;
mod memory;
mod namespaces;
mod network;
mod sockets_only;
mod termination;
mod vfork;
mod watchdog;
mod writeback;
mod xfs;

pub use containers::{
    avoid_gateways, become_program, limit_unsent, new_cgroup_namespace, own_program,
    prefer_second_listener, restrict_mounts, set_defaults, socket_option,
};
pub use files::{data_from, punch};
pub use filter::filter_calls;
pub use fork_exec::{
    ChildStatus, ExecFailure, ExecStep, HeldChild, Identity, IsolationOptions, Program, collect,
    wait_for,
};
pub use init::become_init;
pub use loop_device::{bind_loop_device, file_of_loop_device, free_loop_device};
pub(crate) use mapped_file::with_first_page;
pub use memory::{CODE_KEPT, give_back_memory, release_stack, tune_memory};
pub use namespaces::{leave_namespaces, new_network_namespace};
pub(crate) use namespaces::{new_user_namespace, owner_of};
pub use network::{
    PACKET_PEER, TcpProgress, limit_receive_window, limit_sending_rate, mark_socket,
    open_packet_socket, open_tun, tcp_progress, waits_for_reader,
};
pub use sockets_only::confine_to_sockets;
pub use termination::catch_termination;
pub(crate) use vfork::in_child;
pub use watchdog::Watchdog;
pub use writeback::{become_io_flusher, lock_used_memory};
pub use xfs::grow_xfs;

use super::{Resource, check, pid_of, set_soft_limit, signal_of};
use rustix::{
    event::{self, PollFd, PollFlags, Timespec},
    io::Errno,
    process::{self, PidfdFlags},
};
use std::{
    fs::{self, File},
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
    path::PathBuf,
    time::Duration,
};

/// Tells the caller of [`fork`] whether it is the parent or the child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fork {
    Parent { child: u32 },
    Child,
}

/// Forks this process. Fails if there are other threads: the child would have only this thread, so
/// locks that the others hold would never be released.
///
/// # Errors
/// As fork(2), or there are other threads.
pub fn fork() -> io::Result<Fork> {
    let threads = fs::read_dir("/proc/self/task")?.count();
    if threads != 1 {
        return Err(io::Error::other(format!("cannot fork with {threads} threads")));
    }
    // SAFETY: this is the only thread (checked above), so the child's memory is consistent and no
    // other thread can hold a lock.
    match check(unsafe { libc::fork() })? {
        0 => Ok(Fork::Child),
        child => Ok(Fork::Parent { child: child.unsigned_abs() }),
    }
}

/// A reference to one process. It never refers to another process, even if the pid is reused
/// (pidfd_open(2), Linux 5.3).
#[derive(Debug)]
pub struct ProcessHandle(OwnedFd);

impl ProcessHandle {
    /// Opens the process `pid` that started at `started` (see [`process_started`]). Returns `None`
    /// if it has exited, even if it is still a zombie.
    ///
    /// # Errors
    /// As pidfd_open(2).
    pub fn open(pid: u32, started: u64) -> io::Result<Option<ProcessHandle>> {
        let handle = match process::pidfd_open(pid_of(pid)?, PidfdFlags::empty()) {
            Ok(fd) => ProcessHandle(fd),
            Err(Errno::SRCH) => return Ok(None),
            // The id may belong to a thread by now, for which the kernel returns other errors.
            Err(Errno::NOENT | Errno::INVAL) if process_started(pid) != Some(started) => {
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        // Check the start time after opening the handle. If the pid was reused before we opened it,
        // the start time differs.
        Ok((process_started(pid) == Some(started)).then_some(handle))
    }

    /// Opens a handle to a child that has not been reaped yet, so its pid cannot belong to another
    /// process.
    ///
    /// # Errors
    /// As pidfd_open(2).
    pub fn of_child(pid: u32) -> io::Result<ProcessHandle> {
        Ok(ProcessHandle(process::pidfd_open(pid_of(pid)?, PidfdFlags::empty())?))
    }

    /// Sends the process a signal. Returns `false` if the process has exited and was reaped.
    ///
    /// # Errors
    /// As pidfd_send_signal(2).
    pub fn signal(&self, signal: i32) -> io::Result<bool> {
        let (pidfd, signal) = (self.0.as_raw_fd(), signal_of(signal)?);
        let no_info = std::ptr::null::<libc::siginfo_t>();
        // SAFETY: without a `siginfo_t`, the kernel accesses no memory of this process.
        let answer =
            unsafe { libc::syscall(libc::SYS_pidfd_send_signal, pidfd, signal, no_info, 0_u32) };
        match check(answer as libc::c_int) {
            Ok(_) => Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the process's exit status. This works even if it was not our child. Returns `None`
    /// if it is still running, its parent has not reaped it yet, or the kernel cannot tell (before
    /// Linux 6.15).
    pub fn status(&self) -> Option<ChildStatus> {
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
        // _IOWR(PIDFS_IOCTL_MAGIC, 11, struct pidfd_info): the request number encodes how many
        // bytes the kernel writes.
        const PIDFD_GET_INFO: u64 =
            (3 << 30) | ((size_of::<Info>() as u64) << 16) | (0xff << 8) | 11;

        let mut info = Info { mask: PIDFD_INFO_EXIT, ..Info::default() };
        // SAFETY: the kernel reads and writes at most `size_of::<Info>()` bytes of the structure,
        // all of which may have any value.
        let answer = unsafe { libc::ioctl(self.0.as_raw_fd(), PIDFD_GET_INFO as _, &raw mut info) };
        (answer == 0 && info.mask & PIDFD_INFO_EXIT != 0).then(|| ChildStatus::of(info.exit_code))
    }
}

/// The descriptor becomes readable when the process exits.
impl AsFd for ProcessHandle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// When a process started, in clock ticks since boot (field 22 of proc_pid_stat(5)). Pid and start
/// time together identify one process until the next boot. `None`: there is no such process, or it
/// is a zombie.
pub fn process_started(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the program's name in parentheses, which may itself contain spaces and
    // parentheses.
    let after_name = stat.get(stat.rfind(')')? + 2..)?;
    let mut fields = after_name.split(' ');
    let state = fields.next()?;
    if matches!(state, "Z" | "X" | "x") {
        return None;
    }
    fields.nth(18)?.parse().ok()
}

/// Blocks these signals, so that they no longer terminate the process, and returns a descriptor
/// from which [`next_signal`] reads them. Each signal arrives as a `signalfd_siginfo` of 128 bytes,
/// and the first four bytes hold the signal's number. The descriptor is non-blocking and
/// close-on-exec.
///
/// Call this before the first thread starts, so that all threads inherit the mask. Child processes
/// inherit the mask too, so start them with `prepare_child`, which resets it.
///
/// # Errors
/// As signalfd(2).
pub fn signals(numbers: &[i32]) -> io::Result<OwnedFd> {
    // SAFETY: an all-zero sigset_t is a valid value to initialise; sigemptyset/sigaddset write only
    // into it, the mask call reads it, and signalfd returns a new descriptor that nothing else
    // owns.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for number in numbers {
            check(libc::sigaddset(&raw mut set, *number))?;
        }
        let error_number =
            libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut());
        if error_number != 0 {
            return Err(io::Error::from_raw_os_error(error_number));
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

/// Sets how likely the kernel is to kill this process when memory runs out: from -1000 (never) to
/// 1000 (first).
///
/// # Errors
/// Lowering the value needs privileges.
pub fn set_oom_score(score: i32) -> io::Result<()> {
    fs::write("/proc/self/oom_score_adj", score.to_string())
}

/// Closes every descriptor numbered `first` or higher, in case the parent left some open by
/// mistake. Call it before this process opens such a descriptor itself.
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
    let mut clock = 0;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to the local variable `clock`. It returns the error number
    // instead of setting errno.
    let error = unsafe { libc::clock_getcpuclockid(pid, &raw mut clock) };
    if error != 0 {
        return Err(io::Error::from_raw_os_error(error));
    }
    // SAFETY: the call writes only to the local variable `time`.
    check(unsafe { libc::clock_gettime(clock, &raw mut time) })?;
    Ok(Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32))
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

/// Switches from root to the user and group with this id, and drops all supplementary groups. Call
/// it before the first thread starts: it changes only this thread.
///
/// # Errors
/// This process is not root, or the id is not mapped in the current user namespace
/// (`InvalidInput`).
pub fn become_user(number: u32) -> io::Result<()> {
    // SAFETY: the calls change only user and group ids. The list of groups has length 0, so the
    // kernel does not read the null pointer.
    unsafe {
        check(libc::syscall(libc::SYS_setgroups, 0, std::ptr::null::<libc::gid_t>()) as i32)?;
        check(libc::syscall(libc::SYS_setgid, number) as i32)?;
        // This must be last: afterwards the process may no longer change its groups.
        check(libc::syscall(libc::SYS_setuid, number) as i32)?;
    }
    Ok(())
}

/// Undoes the settings of this process that a child must not inherit. It may be called between fork
/// and exec.
pub(super) fn reset_inherited() {
    memory::set_huge_pages(true);
    // The daemon blocks the signals that it reads through signalfd, and the child would otherwise
    // inherit this signal mask.
    fork_exec::reset_signals();
}

/// The ids of all processes.
pub(crate) fn process_ids() -> io::Result<impl Iterator<Item = u32>> {
    Ok(fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok()))
}

/// A path that starts this program, even after an upgrade has replaced the file.
pub fn this_program() -> PathBuf {
    "/proc/self/exe".into()
}

/// The user at the other end of a Unix socket.
///
/// # Errors
/// As getsockopt(2).
pub fn peer_uid(socket: impl AsFd) -> io::Result<u32> {
    Ok(rustix::net::sockopt::socket_peercred(socket)?.uid.as_raw())
}

/// Lets the address space grow by at most `bytes`. This is a soft limit, which the process can lift
/// for its children.
///
/// # Errors
/// proc_pid_status(5) cannot be read, or the hard limit is lower.
pub fn limit_growth(bytes: u64) -> io::Result<()> {
    let status = fs::read_to_string("/proc/self/status")?;
    let kb = status.lines().find_map(|line| {
        line.strip_prefix("VmSize:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    });
    let kb =
        kb.ok_or_else(|| io::Error::other("cannot find the memory size in /proc/self/status"))?;
    set_soft_limit(Resource::As, Some(kb.saturating_mul(1024).saturating_add(bytes)))
}
