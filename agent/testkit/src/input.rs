//! Runs commands that read a secret or a passphrase from standard input.

use std::{
    io::Write,
    process::{Command, Stdio},
};

pub const PASSPHRASE: &str = "correct horse battery";

/// Runs the command with `line` as its standard input. Returns the command's standard error, in
/// `Ok` if the command succeeded and in `Err` otherwise.
pub fn with_line(mut command: Command, line: &str) -> Result<String, String> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the command starts");
    // The command may fail before it reads.
    let _ = writeln!(child.stdin.take().expect("it is piped"), "{line}");
    let output = child.wait_with_output().expect("it is a child of this process");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.success() { Ok(said) } else { Err(said) }
}
