//! Runs the file system tools that are installed on the node: the programs of e2fsprogs,
//! `mkfs.xfs` and `blkid`.

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    process::{Command, Stdio},
};

/// The path through which a program can reopen its standard input.
pub(super) const INPUT: &str = "/proc/self/fd/0";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// How many bytes of a program's stderr are included in an error message.
const SAID_BYTES_MAX: u64 = 300;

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
/// The program is missing, or its exit code is greater than the argument `fine`. The message is
/// meant for the user.
pub(crate) fn run(command: Command, input: &File, fine: i32) -> io::Result<()> {
    code(command, input, fine).map(drop)
}

/// Like [`run`], but returns the exit code.
///
/// # Errors
/// As [`run`].
pub(super) fn code(mut command: Command, input: &File, fine: i32) -> io::Result<i32> {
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
    let mut errors = child.stderr.take().expect("the stream is a pipe");
    let mut said = Vec::new();
    let read = (&mut errors)
        .take(SAID_BYTES_MAX)
        .read_to_end(&mut said)
        .and_then(|_| io::copy(&mut errors, &mut io::sink()));
    let status = child.wait()?;
    read?;
    if let Some(code) = status.code().filter(|code| *code <= fine) {
        return Ok(code);
    }
    let said = String::from_utf8_lossy(&said).split_whitespace().collect::<Vec<_>>().join(" ");
    Err(io::Error::other(format!("`{name}` has failed ({status}): {said}")))
}
