//! `discod --detach`: continue in the background, and print the pid of the background process.
//!
//! With `--await-record` the background process first waits for one byte on stdin. The process that
//! started `discod` (the starter) sends this byte after it has recorded the pid. If the starter
//! dies before that, the background process exits too, because otherwise it would keep running
//! although its pid was never recorded.

use disco_os::{syscall, syscall::Fork};
use std::{
    fs::File,
    io::{self, Read, Write},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detached {
    /// The parent: it has printed the child's pid and must exit with 0.
    Done,
    /// The child: it continues in its own session. Its stdout goes to stderr, and its stdin is
    /// /dev/null.
    Background,
    /// The child, if the starter died before recording the pid. The child must exit.
    StarterGone,
}

/// Call this before the first thread starts.
///
/// # Errors
/// The process already has other threads, or fork(2), setsid(2) or an operation on stdio fails.
pub fn detach(await_record: bool) -> io::Result<Detached> {
    if let Fork::Parent { child } = syscall::fork()? {
        writeln!(io::stdout(), "{child}")?;
        return Ok(Detached::Done);
    }
    syscall::start_session()?;
    syscall::replace_stdio(io::stderr(), 1)?;
    if await_record && io::stdin().lock().read(&mut [0])? == 0 {
        return Ok(Detached::StarterGone);
    }
    syscall::replace_stdio(File::open("/dev/null")?, 0)?;
    Ok(Detached::Background)
}
