//! Settings for a process through which the kernel writes dirty pages. Such a process must never
//! wait for free memory: freeing memory needs those writes, so it would deadlock.

use super::{check, give_back_memory, set_oom_score};
use rustix::{
    process::{Gid, Resource, Rlimit, Uid, setrlimit},
    thread,
};
use std::io;

/// linux/prctl.h
const PR_SET_IO_FLUSHER: i32 = 57;

/// Exempts this process from the OOM killer and from the limit on locked memory, marks it as an I/O
/// flusher, and then switches to this user and group. Call it before the first thread starts.
///
/// # Errors
/// This process is not root.
pub fn become_io_flusher(user: u32, group: u32) -> io::Result<()> {
    set_oom_score(-1000)?;
    setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None })?;
    let [on, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: the call takes only numbers.
    check(unsafe { libc::prctl(PR_SET_IO_FLUSHER, on, unused, unused, unused) })?;

    thread::set_thread_groups(&[])?;
    thread::set_thread_gid(Gid::from_raw(group))?;
    Ok(thread::set_thread_uid(Uid::from_raw(user))?)
}

/// Prevents this process's memory from being paged out. Releases unused memory first, and then
/// locks the pages that are in memory now, and each further page when it is first touched.
///
/// # Errors
/// As mlockall(2).
pub fn lock_used_memory() -> io::Result<()> {
    give_back_memory();
    // SAFETY: the call takes only flags.
    check(unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT) })
        .map(drop)
}
