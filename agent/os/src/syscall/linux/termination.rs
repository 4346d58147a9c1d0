//! Catches SIGTERM with a handler. Unlike a blocked signal, a handler is not inherited by a program
//! that this process starts or executes.

use super::super::check;
use std::{
    io,
    os::{fd::IntoRawFd, unix::net::UnixStream},
    sync::atomic::{AtomicI32, Ordering},
};

/// The socket to which the signal handler writes a byte.
static WRITER: AtomicI32 = AtomicI32::new(-1);
/// The pid of the process that installed the handler. A forked child has another pid.
static OWNER: AtomicI32 = AtomicI32::new(0);

/// The handler for SIGTERM: wakes the reader of the socket that `catch_termination` has returned.
extern "C" fn handle(signal: libc::c_int) {
    // SAFETY: all these calls are async-signal-safe, and errno is restored for the interrupted
    // code.
    unsafe {
        let errno = *libc::__errno_location();
        if libc::getpid() == OWNER.load(Ordering::Relaxed) {
            libc::write(WRITER.load(Ordering::Relaxed), [0u8].as_ptr().cast(), 1);
        } else {
            // This is a child between fork(2) and execve(2), which should terminate as usual.
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
        }
        *libc::__errno_location() = errno;
    }
}

/// Makes SIGTERM turn the returned socket readable, instead of terminating this process. Call this
/// only once.
///
/// # Errors
/// As socketpair(2) and sigaction(2).
pub fn catch_termination() -> io::Result<UnixStream> {
    let (reader, writer) = UnixStream::pair()?;
    writer.set_nonblocking(true)?;
    WRITER.store(writer.into_raw_fd(), Ordering::Relaxed);
    OWNER.store(std::process::id().cast_signed(), Ordering::Relaxed);

    // SAFETY: zeros are a valid `sigaction` with an empty mask, and `handle` has the type that the
    // kernel expects without SA_SIGINFO.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        (action.sa_sigaction, action.sa_flags) = (handle as *const () as usize, libc::SA_RESTART);
        check(libc::sigaction(libc::SIGTERM, &raw const action, std::ptr::null_mut()))?;
    }
    Ok(reader)
}
