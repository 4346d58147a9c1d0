//! Runs programs that were just written to the disk, and finds out whether they work on this
//! machine.

use super::process::ProcessRecord;
use std::{
    io::{self, Error, ErrorKind, Read},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

const ANSWERS_WITHIN: Duration = Duration::from_secs(20);
const ANSWER_BYTES_MAX: u64 = 64 * 1024;
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// Starts a program that this process has just written.
///
/// # Errors
/// Those of [`Command::spawn`].
pub fn spawn_new(command: &mut Command) -> io::Result<Child> {
    let began = Instant::now();
    loop {
        match command.spawn() {
            // Retry on ETXTBSY. Another thread may have forked a child while the file was open for
            // writing. That child inherits the descriptor, and the file cannot be executed until
            // the child closes it by calling execve(2).
            Err(error)
                if error.kind() == ErrorKind::ExecutableFileBusy
                    && began.elapsed() < ANSWERS_WITHIN =>
            {
                thread::sleep(BUSY_PAUSE)
            }
            started => return started,
        }
    }
}

/// Waits up to `ANSWERS_WITHIN` for the process `pid` to exit, and returns whether it has.
/// `Child::wait` has no timeout, so this uses a pidfd.
fn exits_in_time(pid: u32) -> io::Result<bool> {
    // Each of the two lookups finds nothing if the process has exited already.
    let Some(process) = ProcessRecord::of(pid)? else { return Ok(true) };
    let Some(pidfd) = process.open_handle()? else { return Ok(true) };
    Ok(pidfd.wait(ANSWERS_WITHIN).unwrap_or(false))
}

/// Runs a program with these arguments and returns its standard output. Kills the program if it
/// does not exit within `ANSWERS_WITHIN`.
///
/// # Errors
/// `InvalidInput`: the program does not run on this machine, does not know the arguments, or hangs.
/// The error's text is meant for the user.
pub fn answer_of(path: &Path, arguments: &[&str]) -> io::Result<String> {
    let cannot_run = |reason: String| {
        Error::new(
            ErrorKind::InvalidInput,
            format!("the program does not run on this machine: {reason}"),
        )
    };

    let mut command = Command::new(path);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = spawn_new(&mut command).map_err(|error| cannot_run(error.to_string()))?;

    if !exits_in_time(child.id())? {
        child.kill()?;
        child.wait()?;
        return Err(cannot_run(format!("it did not exit within {} s", ANSWERS_WITHIN.as_secs())));
    }

    let status = child.wait()?;
    // We read both outputs only after the program has exited. They are short, so the pipes can hold
    // them.
    let out = child.stdout.take().expect("the stream is a pipe");
    let err = child.stderr.take().expect("the stream is a pipe");
    let mut output = String::new();
    let mut errors = String::new();
    out.take(ANSWER_BYTES_MAX).read_to_string(&mut output)?;
    if status.success() {
        return Ok(output);
    }

    err.take(ANSWER_BYTES_MAX).read_to_string(&mut errors)?;
    Err(cannot_run(format!("{status}, {}", errors.lines().next().unwrap_or("without a message"))))
}
