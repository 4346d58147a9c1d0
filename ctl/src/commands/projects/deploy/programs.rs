//! Runs the subprocesses of a deploy, and keeps the end of their output.

use super::refs::{self, Found};
use crate::terminal::message::ProgramError;
use disco_model::projects::deploy::{DeploySource, LOG_BYTES_KEPT};
use futures_lite::{AsyncBufReadExt as _, AsyncReadExt as _, io::BufReader};
use proto::with_timeout;
use rustix::process::{Pid, Signal, kill_process_group};
use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::process::CommandExt as _,
    process::{Command, Output, Stdio},
    time::Duration,
};

/// The deploy task's home folder, which only root can read.
pub const HOME: &str = "/var/lib/deploy";
/// `disco-git head` leaves the key of an SSH login here.
pub const SSH_KEY: &str = "/var/lib/deploy/head/key";
/// `disco-git head` writes the references here. A pipe would fill up while `run` reads stderr.
const REFS: &str = "/var/lib/deploy/head/refs";
/// `disco-git times` writes a line with the id and the time of each commit here.
const TIMES: &str = "/var/lib/deploy/times/list";
const POLL_MAX: Duration = Duration::from_secs(30);
const LINE_BYTES_MAX: u64 = 64 * 1024;

/// The last lines of a log.
#[derive(Default)]
pub struct Tail(pub String);

impl Tail {
    /// Appends up to 500 characters of `line`, and drops the oldest lines to stay within
    /// `LOG_BYTES_KEPT`.
    pub fn push(&mut self, line: &str) {
        self.0 += &format!("{line:.500}\n");
        while self.0.len() > LOG_BYTES_KEPT {
            self.0.drain(..=self.0.find('\n').expect("it ends with a line feed"));
        }
    }

    pub fn in_one_line(&self) -> String {
        // ssh draws a frame of `@` around its warnings.
        self.0
            .split_whitespace()
            .filter(|word| !word.starts_with('@'))
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// Builds a command that runs `disco-git` for this repository. See scripts/builder/disco-git.
pub fn git(source: &DeploySource, arguments: &[&str]) -> Command {
    let mut command = Command::new("disco-git");
    command.args(arguments).env("HOME", HOME).env("DEPLOY_GIT", &source.git);
    command.env("DEPLOY_HOST_KEYS", &source.host_keys).env("DEPLOY_CA", &source.ca);
    command
}

/// Runs git to list the repository's references, and returns the commit to deploy and the branches
/// that get previews.
///
/// # Errors
/// Git fails or times out, or the repository lacks the branch or tag. The error includes git's
/// output.
pub async fn poll(source: &DeploySource) -> Result<Found, ProgramError> {
    let mut git_output = Tail::default();
    let mut command = git(source, &["head"]);
    command.args(refs::prefixes(source));
    let result =
        with_timeout(POLL_MAX, run(command, Stdio::null(), |line| git_output.push(line))).await;
    let start_error = |source| ProgramError::Start { program: "git".into(), source };
    let result = result.ok_or_else(|| format!("no answer within {} s", POLL_MAX.as_secs()))?;
    if !result.map_err(start_error)?.status.success() {
        return Err(git_output.in_one_line().into());
    }
    let list = fs::read(REFS).map_err(start_error)?;
    Ok(Found::read(source, String::from_utf8_lossy(&list).lines())?)
}

/// Returns the time of each of `commits`, in milliseconds since the Unix epoch. If git fails, the
/// result is empty, because the times only help to choose which branches get previews.
pub async fn commit_times(source: &DeploySource, commits: &[&str]) -> BTreeMap<String, u64> {
    let mut command = git(source, &["times"]);
    command.args(commits);
    with_timeout(POLL_MAX, run(command, Stdio::null(), |_| {})).await;
    let read = |line: &str| {
        let (commit, seconds) = line.split_once(' ')?;
        Some((commit.to_owned(), seconds.parse::<u64>().ok()?.checked_mul(1000)?))
    };
    fs::read_to_string(TIMES).unwrap_or_default().lines().filter_map(read).collect()
}

/// Runs `command` until it exits, and calls `on_line` with each line of its standard error. The
/// program runs in its own process group, so that dropping the future also kills its children.
pub async fn run(
    mut command: Command,
    stdout: Stdio,
    mut on_line: impl FnMut(&str),
) -> io::Result<Output> {
    command.process_group(0);
    let mut child = smol::process::Command::from(command)
        .stdin(Stdio::null())
        .stdout(stdout)
        .stderr(Stdio::piped())
        .spawn()?;
    let _group = child.id().try_into().ok().and_then(Pid::from_raw).map(Group);
    let mut stderr = BufReader::new(child.stderr.take().expect("it is a pipe"));
    let mut line = Vec::new();
    while (&mut stderr).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await? > 0 {
        on_line(String::from_utf8_lossy(&line).trim_end());
        line.clear();
    }
    child.output().await
}

/// Kills a process group when it is dropped.
struct Group(Pid);

impl Drop for Group {
    fn drop(&mut self) {
        // This fails if all of the group's processes have exited already, which is fine.
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}
