//! Runs the file system tools that are installed on the node: the programs of e2fsprogs, `mkfs.xfs`
//! and `blkid`. Also runs `modprobe` for mirrored volumes.

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    process::{Command, Stdio},
};

/// The path through which a program can reopen its standard input.
pub(super) const STDIN_PATH: &str = "/proc/self/fd/0";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The `exit_code_max` for a program that must exit with the code 0.
pub(crate) const EXIT_SUCCESS: i32 = 0;
/// How many bytes of a program's stderr are included in an error message.
const STDERR_BYTES_MAX: u64 = 300;

/// Builds a command whose environment has only PATH. `line` is the program and its arguments,
/// separated by spaces.
pub(crate) fn command(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).env_clear().env("PATH", PATH);
    command
}

/// Runs a program and waits for it to exit. The program gets `input` as its standard input. If
/// `input` is locked, the lock therefore stays in force while the program runs, even if this
/// process dies.
///
/// # Errors
/// The program is missing, or its exit code is greater than `exit_code_max`. The message is
/// meant for the user.
pub(crate) fn run(command: Command, input: &File, exit_code_max: i32) -> io::Result<()> {
    run_for_exit_code(command, input, exit_code_max).map(drop)
}

/// Runs a file system tool with `input` as its standard input, waits for it, and returns its exit
/// code.
///
/// # Errors
/// The program cannot be started, is killed, or exits with a code above `exit_code_max`. The
/// message is meant for the user, and names the missing package or quotes the program's stderr.
pub(super) fn run_for_exit_code(
    mut command: Command,
    input: &File,
    exit_code_max: i32,
) -> io::Result<i32> {
    let name = command.get_program().display().to_string();
    let started =
        command.stdin(input.try_clone()?).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let mut child = started.map_err(|error| match error.kind() {
        ErrorKind::NotFound if name == "mkfs.xfs" => {
            io::Error::other("this node lacks the package xfsprogs")
        }
        ErrorKind::NotFound if name == "modprobe" => {
            io::Error::other("this node lacks the package kmod")
        }
        ErrorKind::NotFound => io::Error::other(format!(
            "this node lacks `{name}`: install the packages e2fsprogs and util-linux"
        )),
        _ => io::Error::other(format!("cannot run `{name}`: {error}")),
    })?;

    // Keep the beginning of stderr, and drain the rest so that the program does not block.
    let mut stderr = child.stderr.take().expect("the stream is a pipe");
    let mut message = Vec::new();
    let read_result = (&mut stderr)
        .take(STDERR_BYTES_MAX)
        .read_to_end(&mut message)
        .and_then(|_| io::copy(&mut stderr, &mut io::sink()));
    let status = child.wait()?;
    read_result?;
    if let Some(code) = status.code().filter(|code| *code <= exit_code_max) {
        return Ok(code);
    }
    let message =
        String::from_utf8_lossy(&message).split_whitespace().collect::<Vec<_>>().join(" ");
    Err(io::Error::other(format!("`{name}` has failed ({status}): {message}")))
}
