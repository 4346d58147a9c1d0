//! Implements `run()` for users' scripts: runs a program without a shell, with limits on time and
//! output.
//!
//! Each program has a process group of its own, which is killed when the program ends. All groups
//! are in the session of the script's process, so that they can be killed together with it.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::process::{CommandExt, ExitStatusExt},
    },
    process::{Child, ChildStdin, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use serde::Deserialize;
use serde_json::{Value, json};

use super::channel::THREAD_STACK_BYTES;
use crate::error::format_duration;
use disco_model::base::limits::{EXTERNAL_COMMAND_OUTPUT_BYTES_MAX, EXTERNAL_COMMAND_TIMEOUT_MS};
use disco_os::{
    syscall,
    syscall::{PollInterest, ProcessHandle, Resource, SIGKILL},
};

/// When poll(2) reports a pipe as writable, this many bytes can be written without blocking (POSIX
/// PIPE_BUF).
const PIPE_BUF: usize = if cfg!(target_os = "macos") { 512 } else { 4096 };
/// How long to wait for more output after a program has exited. Its process group is killed then,
/// so only a process that has left the group can keep the pipes open for longer.
const OUTPUT_GRACE_PERIOD: Duration = Duration::from_millis(100);

#[derive(Deserialize)]
struct Request {
    program: String,
    args: Vec<String>,
    stdin: Option<String>,
    cwd: Option<String>,
    env: Option<BTreeMap<String, String>>,
    timeout_ms: Option<u64>,
}

/// Implements a script's `run()`: starts the program that the JSON `request` describes, and
/// monitors it on a new thread. `done` gets `{ status, signal, stdout, stderr }`, or the reason why
/// there is no result.
pub(super) fn start(
    request: Value,
    done: impl FnOnce(Result<Value, String>) + Clone + Send + 'static,
) {
    let request: Request = match serde_json::from_value(request) {
        Ok(request) => request,
        Err(e) => return done(Err(format!("run(): {e}"))),
    };
    let child = match spawn(&request) {
        Ok(child) => child,
        Err(e) => return done(Err(format!("cannot run `{}`: {e}", request.program))),
    };

    // The thread takes `done`, so keep a clone for the case that the thread cannot start.
    let done_on_failure = done.clone();
    let program = request.program.clone();
    let spawned = thread::Builder::new().stack_size(THREAD_STACK_BYTES).spawn(move || {
        let timeout =
            Duration::from_millis(request.timeout_ms.unwrap_or(EXTERNAL_COMMAND_TIMEOUT_MS));
        let input = request.stdin.unwrap_or_default().into_bytes();
        let result = watch(child, input, timeout);
        done(result.map_err(|reason| format!("`{}` {reason}", request.program)));
    });
    if let Err(e) = spawned {
        done_on_failure(Err(format!("cannot monitor the process of `{program}`: {e}")));
    }
}

/// Starts the program in a process group of its own, without the script's limit on address space.
fn spawn(request: &Request) -> io::Result<Child> {
    let mut command = Command::new(&request.program);
    command.args(&request.args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    if let Some(folder) = &request.cwd {
        command.current_dir(folder);
    }
    if let Some(variables) = &request.env {
        command.env_clear().envs(variables);
    }
    command.process_group(0);

    // The program inherits this process's limit, so lift the limit while the program starts. The
    // script cannot use that memory, because its own thread is running this code.
    let script_limit = syscall::limit(Resource::As);
    syscall::set_soft_limit(Resource::As, script_limit.maximum)?;
    let child = command.spawn();
    syscall::set_soft_limit(Resource::As, script_limit.current)?;
    child
}

/// Feeds `input` to the program `child`, waits for it to exit, and returns its status and output as
/// JSON. Kills it after `timeout`, or if it prints too much. The caller puts the program's name
/// before the error, as in "`curl` took longer than 5 s".
fn watch(mut child: Child, input: Vec<u8>, timeout: Duration) -> Result<Value, String> {
    let error = match run_to_completion(&mut child, &input, Instant::now() + timeout) {
        Ok(result) => return Ok(result),
        Err(error) => error,
    };
    let _ = kill_group_and_reap(&mut child);
    Err(match error {
        RunError::TimedOut => {
            format!("took longer than {} and was stopped", format_duration(timeout))
        }
        RunError::TooMuchOutput => format!(
            "wrote more than {} KiB and was stopped",
            EXTERNAL_COMMAND_OUTPUT_BYTES_MAX / 1024
        ),
        RunError::Io(e) => format!("could not be monitored: {e}"),
    })
}

/// Waits for the program to exit, reaps it, and returns its status and output as JSON.
fn run_to_completion(
    child: &mut Child,
    input: &[u8],
    deadline: Instant,
) -> Result<Value, RunError> {
    let (stdout, stderr) = communicate(child, input, deadline)?;
    let status = kill_group_and_reap(child)?;
    Ok(json!({
        "status": status.code(),
        "signal": status.signal(),
        "stdout": String::from_utf8_lossy(&stdout),
        "stderr": String::from_utf8_lossy(&stderr),
    }))
}

/// Kills all remaining processes in the program's group, and reaps the program.
fn kill_group_and_reap(child: &mut Child) -> io::Result<ExitStatus> {
    kill_group(child);
    child.wait()
}

/// Kills the program's process group. The program is not reaped yet, so its pid cannot have been
/// reused as the id of another group.
fn kill_group(child: &Child) {
    let _ = syscall::signal_group(child.id(), SIGKILL);
}

enum RunError {
    TimedOut,
    TooMuchOutput,
    Io(io::Error),
}

impl From<io::Error> for RunError {
    fn from(e: io::Error) -> RunError {
        RunError::Io(e)
    }
}

/// Writes `input` to the program and collects its stdout and stderr until it has exited, and
/// returns the two outputs. Does all of that at once, so that neither side blocks on a full pipe.
/// After the exit, waits at most [`OUTPUT_GRACE_PERIOD`] for more output.
///
/// Fails if the program still runs at `deadline`, or prints too much.
fn communicate(
    child: &mut Child,
    mut input: &[u8],
    deadline: Instant,
) -> Result<(Vec<u8>, Vec<u8>), RunError> {
    let mut stdin = child.stdin.take();
    let mut stdout_pipe = child.stdout.take();
    let mut stderr_pipe = child.stderr.take();
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let mut process = Some(ProcessHandle::of_child(child.id())?);
    let mut wait_until = deadline;

    // The process and each pipe become `None` when they are finished.
    while process.is_some() || stdout_pipe.is_some() || stderr_pipe.is_some() {
        // Close stdin after the last byte, so that the program sees the end of its input.
        if input.is_empty() {
            stdin = None;
        }

        let time_left = wait_until.saturating_duration_since(Instant::now());
        if time_left.is_zero() && process.is_some() {
            return Err(RunError::TimedOut);
        }
        // The handle of the process becomes readable when the process exits.
        let interests = [
            stdin.as_ref().map(|pipe| (pipe.as_fd(), PollInterest::Write)),
            readable(stdout_pipe.as_ref()),
            readable(stderr_pipe.as_ref()),
            readable(process.as_ref()),
        ];
        let [can_write, out_ready, err_ready, has_exited] = syscall::poll(interests, time_left)?;
        // The wait after the exit is over. Still read what is in the pipes, because a busy machine
        // may not have let us do so in time.
        if time_left.is_zero() && !out_ready && !err_ready {
            break;
        }

        if can_write {
            write_some_input(&mut stdin, &mut input);
        }
        if out_ready {
            read_some_output(&mut stdout_pipe, &mut stdout)?;
        }
        if err_ready {
            read_some_output(&mut stderr_pipe, &mut stderr)?;
        }
        if stdout.len() + stderr.len() > EXTERNAL_COMMAND_OUTPUT_BYTES_MAX {
            return Err(RunError::TooMuchOutput);
        }

        // The program has exited. Kill the rest of its group, and wait briefly for the last output.
        if has_exited {
            kill_group(child);
            process = None;
            wait_until = Instant::now() + OUTPUT_GRACE_PERIOD;
        }
    }
    Ok((stdout, stderr))
}

fn readable<P: AsFd>(pipe: Option<&P>) -> Option<(BorrowedFd<'_>, PollInterest)> {
    pipe.map(|pipe| (pipe.as_fd(), PollInterest::Read))
}

/// Writes the next part of the input to the program. A program may stop reading before its input
/// ends (`head -1`). Then we stop writing, and that is not an error.
fn write_some_input(stdin: &mut Option<ChildStdin>, input: &mut &[u8]) {
    let Some(pipe) = stdin else { return };
    match pipe.write(&input[..input.len().min(PIPE_BUF)]) {
        Ok(written) => *input = &input[written..],
        Err(_) => *stdin = None,
    }
}

/// Reads once from the pipe, and closes the pipe at the end of the output.
fn read_some_output(pipe: &mut Option<impl Read>, into: &mut Vec<u8>) -> io::Result<()> {
    let Some(open) = pipe else { return Ok(()) };
    let mut buffer = [0; 8192];
    match open.read(&mut buffer)? {
        0 => *pipe = None,
        n => into.extend_from_slice(&buffer[..n]),
    }
    Ok(())
}
