//! `discod --detach`: continue in the background, and print the pid of the background process.
//!
//! The process that started `discod` (the starter) may need to save that pid, to stop the daemon
//! later. With `--await-record`, the background process therefore waits for one byte on stdin,
//! which the starter sends once it has saved the pid. If the starter dies before sending it, the
//! background process goes on only if the file `pid` beside its configuration names it. So the
//! daemon keeps running exactly if its pid was saved.

#![allow(clippy::disallowed_methods, reason = "runs before the node serves")]

use disco_os::{process::ProcessRecord, syscall, syscall::Fork};
use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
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

/// Like [`detach`], for a helper process, which has no configuration file and does not wait for its
/// starter to record its process id.
pub(in crate::daemon) fn detach_helper() -> io::Result<Detached> {
    detach(false, None)
}

/// Forks the daemon into the background, and prints the child's process id. Call this before the
/// first thread starts.
///
/// # Errors
/// The process already has other threads, or fork(2), setsid(2) or an operation on stdio fails.
pub fn detach(await_record: bool, config_file: Option<&Path>) -> io::Result<Detached> {
    if let Fork::Parent { child } = syscall::fork()? {
        writeln!(io::stdout(), "{child}")?;
        return Ok(Detached::Done);
    }
    syscall::start_session()?;
    // Redirect stdout (descriptor 1) to stderr, so that the starter sees the end of the output.
    syscall::replace_stdio(io::stderr(), 1)?;
    // Reading 0 bytes means that the starter has closed stdin without confirming.
    if await_record
        && io::stdin().lock().read(&mut [0])? == 0
        && !config_file.is_some_and(is_recorded)
    {
        return Ok(Detached::StarterGone);
    }
    // Redirect stdin (descriptor 0) to /dev/null.
    syscall::replace_stdio(File::open("/dev/null")?, 0)?;
    Ok(Detached::Background)
}

/// Whether the file `pid` beside the configuration file names this process.
fn is_recorded(config_file: &Path) -> bool {
    let record = ProcessRecord::read(&config_file.with_file_name("pid"));
    matches!(record, Ok(Some(record)) if record.is_ours())
}
