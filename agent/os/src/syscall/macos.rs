//! The calls that `disco` needs on macOS. The module `linux` documents them under the same names.
//! No node runs on macOS.

use super::{check, pid_of, signal_of};
use rustix::io::Errno;
use std::{
    env, fs, io, mem,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
    path::PathBuf,
    ptr,
    time::Duration,
};

/// A kqueue(2) that becomes readable when the process exits. Nothing reads the event, so it stays
/// readable.
#[derive(Debug)]
pub struct ProcessHandle {
    pid: u32,
    queue: OwnedFd,
}

impl ProcessHandle {
    pub fn open(pid: u32, started: u64) -> io::Result<Option<ProcessHandle>> {
        let handle = ProcessHandle::of_child(pid)?;
        Ok((process_started(pid) == Some(started)).then_some(handle))
    }

    /// Opens a handle that becomes readable when the process `pid` exits, or almost at once if it
    /// has exited already.
    pub fn of_child(pid: u32) -> io::Result<ProcessHandle> {
        // SAFETY: kqueue returns a new descriptor that nothing else owns. Children do not inherit
        // it.
        let queue = unsafe { OwnedFd::from_raw_fd(check(libc::kqueue())?) };
        let watch = |filter, fflags, data| {
            let event = libc::kevent {
                ident: pid as usize,
                filter,
                flags: libc::EV_ADD | libc::EV_ONESHOT,
                fflags,
                data,
                udata: ptr::null_mut(),
            };
            // SAFETY: the kernel reads one event, and writes none.
            check(unsafe {
                libc::kevent(
                    queue.as_raw_fd(),
                    &raw const event,
                    1,
                    ptr::null_mut(),
                    0,
                    ptr::null(),
                )
            })
        };

        match watch(libc::EVFILT_PROC, libc::NOTE_EXIT, 0) {
            // A process that has exited cannot be watched, so use a timer of one millisecond
            // instead.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {
                watch(libc::EVFILT_TIMER, 0, 1)
            }
            watched => watched,
        }?;
        Ok(ProcessHandle { pid, queue })
    }

    /// Sends a signal to the process. Returns false if it has already exited.
    pub fn signal(&self, signal: i32) -> io::Result<bool> {
        if self.wait(Duration::ZERO)? {
            return Ok(false);
        }
        let (pid, signal) = (pid_of(self.pid)?.as_raw_pid(), signal_of(signal)?);
        // SAFETY: kill(2) accesses no memory.
        match check(unsafe { libc::kill(pid, signal) }) {
            Ok(_) => Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl AsFd for ProcessHandle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.queue.as_fd()
    }
}

/// Returns the kernel's record of a process, or `None` if it has exited or belongs to another user.
fn info_of(pid: u32) -> Option<libc::proc_taskallinfo> {
    let size = size_of::<libc::proc_taskallinfo>() as libc::c_int;
    // SAFETY: the structure has only numbers, and the kernel writes at most `size` bytes into it.
    unsafe {
        let mut info: libc::proc_taskallinfo = mem::zeroed();
        (libc::proc_pidinfo(
            pid.cast_signed(),
            libc::PROC_PIDTASKALLINFO,
            0,
            (&raw mut info).cast(),
            size,
        ) == size)
            .then_some(info)
    }
}

/// Returns when the process started, in microseconds since 1970.
pub fn process_started(pid: u32) -> Option<u64> {
    info_of(pid).map(|info| info.pbsd.pbi_start_tvsec * 1_000_000 + info.pbsd.pbi_start_tvusec)
}

#[expect(deprecated, reason = "libc points to another crate for the same call")]
pub fn processor_time(pid: u32) -> io::Result<Duration> {
    let task = info_of(pid).ok_or(Errno::SRCH)?.ptinfo;
    // The times are in ticks, which are longer than a nanosecond on Apple's processors.
    let mut tick = libc::mach_timebase_info { numer: 1, denom: 1 };
    // SAFETY: the call writes only to `tick`.
    unsafe { libc::mach_timebase_info(&raw mut tick) };
    Ok(Duration::from_nanos(task.pti_total_user + task.pti_total_system) * tick.numer / tick.denom)
}

pub(crate) fn process_ids() -> io::Result<impl Iterator<Item = u32>> {
    // An id has at most five digits.
    let mut ids = vec![0_u32; 100_000];
    // SAFETY: the kernel writes at most as many bytes as `ids` has.
    let count = check(unsafe {
        libc::proc_listallpids(ids.as_mut_ptr().cast(), size_of_val(&*ids) as libc::c_int)
    })?;
    Ok(ids.into_iter().take(count as usize))
}

pub fn this_program() -> PathBuf {
    // Scripts start in another folder, so the path must be absolute.
    env::current_exe().and_then(fs::canonicalize).unwrap_or_else(|_| "disco".into())
}

pub fn peer_uid(socket: impl AsFd) -> io::Result<u32> {
    let (mut user, mut group) = (0, 0);
    // SAFETY: the call writes only to the two local variables.
    check(unsafe { libc::getpeereid(socket.as_fd().as_raw_fd(), &raw mut user, &raw mut group) })?;
    Ok(user)
}

pub fn close_descriptors_from(first: u32) -> io::Result<()> {
    let open: Vec<u32> = fs::read_dir("/dev/fd")?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    for number in open.into_iter().filter(|number| *number >= first) {
        // SAFETY: the caller guarantees that nothing in this process owns these descriptors yet.
        unsafe { libc::close(number.cast_signed()) };
    }
    Ok(())
}

/// Unsupported. Only the task of `cluster.deploy` waits for signals, and that task runs on Linux.
pub fn signals(_numbers: &[i32]) -> io::Result<std::os::fd::OwnedFd> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn next_signal(_fd: &std::fs::File) -> io::Result<i32> {
    Err(io::ErrorKind::Unsupported.into())
}

// The rest saves or limits the memory of a node. On a person's Mac it does nothing, so client.js
// has no memory limit there.

pub const CODE_KEPT: Duration = Duration::from_secs(3600);

pub fn tune_memory() {}

pub fn give_back_memory() {}

pub(super) fn reset_inherited() {}

pub fn release_stack() -> io::Result<()> {
    Ok(())
}

pub fn set_oom_score(_score: i32) -> io::Result<()> {
    Ok(())
}

pub fn limit_growth(_bytes: u64) -> io::Result<()> {
    Ok(())
}
