//! `discod install`: makes this machine a device, or prepares an SD card that enrols at its first
//! boot. It runs the script with which `disco` installs a server over SSH, so it can be repeated.

#![allow(clippy::disallowed_methods, reason = "runs in a process of its own")]

mod card;
mod options;

use super::enrolment::KEEP_DATA_ON_A_DISK;
use crate::drivers::api::clients::devices::enrolment::Progress;
use disco_os::{digest::Digest, folder::volatile, machine, process, syscall};
use disco_provider::unit::{self, AS_NODE, DATA_DIR, ENROLMENT_PROGRESS, RUNNER_FOLDER};
use options::{HELP, Options};
use std::{
    ffi::OsString,
    fs::{self, DirBuilder},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    thread,
    time::{Duration, Instant},
};

const OWN_PROGRAM: &str = "/proc/self/exe";
/// How long the command waits for the device to join.
const JOINS_WITHIN: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The commands that delete a device's identity, and keep its volumes.
const START_ANEW: &str = "systemctl stop disco; mv /var/lib/disco /var/lib/disco.old";

/// Why the command has failed, and the way out.
struct Failure {
    what: String,
    hint: String,
    /// 1 if the installation has worked, but the device has not joined. Otherwise 2.
    exit_code: u8,
}

impl Failure {
    fn new(what: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure { what: what.into(), hint: hint.into(), exit_code: 2 }
    }

    fn not_joined(what: String, hint: impl Into<String>) -> Failure {
        Failure { exit_code: 1, ..Failure::new(what, hint) }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let hint = "correct the cause, and run the same command again";
        Failure::new(format!("cannot install the device\n  caused by: {error}"), hint)
    }
}

/// Runs `discod install` with the arguments after that word.
pub(in crate::daemon) fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let done = Options::parse(arguments)
        .and_then(|options| options.map_or(Ok(HELP.to_owned()), |options| install(&options)));
    match done {
        Ok(message) => {
            println!("{message}");
            ExitCode::SUCCESS
        }
        Err(Failure { what, hint, exit_code }) => {
            eprintln!("error: {what}\nhint: {hint}");
            ExitCode::from(exit_code)
        }
    }
}

/// Installs the device, and returns the message of success.
fn install(options: &Options) -> Result<String, Failure> {
    if syscall::effective_uid() != 0 {
        return Err(Failure::new("only root can install a device", "run the command with sudo"));
    }
    if let Some(folder) = &options.root {
        let (root, program) = card::examine(folder)?;
        set_up(&root, &program, options, Some(&options.token))?;
        return Ok(format!(
            "{} is prepared: each copy of it joins {} at its first boot, while the token is valid\n\
             before you ship them, boot one copy: `disco doctor` then shows whether it can run containers",
            root.display(),
            options.server
        ));
    }

    if !Path::new("/run/systemd/system").is_dir() {
        let hint = "for an SD card or an image, pass --root; otherwise write a disco.toml with `seeds` \
                    and `token`";
        return Err(Failure::new("systemd does not run on this machine", hint));
    }
    if volatile::is_in_memory(Path::new(DATA_DIR)) {
        let what = format!(
            "{DATA_DIR} is on a file system in memory, so this device would lose its identity at each \
             reboot; nothing was changed"
        );
        return Err(Failure::new(what, KEEP_DATA_ON_A_DISK));
    }
    let has_joined = Path::new(DATA_DIR).join("identity.toml").exists();
    let token = (!has_joined).then_some(options.token.as_str());
    set_up(Path::new("/"), Path::new(OWN_PROGRAM), options, token)?;
    warn_about_containers();
    warn_about_folders_in_memory();

    if has_joined {
        eprintln!(
            "this device has joined before, so it keeps its identity, its name and its labels"
        );
    }
    eprintln!("the device is installed; waiting for {}", options.server);
    let progress = await_daemon();
    as_node(&format!("rm -f {ENROLMENT_PROGRESS}"))?;
    verdict(progress, options, has_joined)
}

/// Tries what containers need, and prints what is missing. That does not stop the installation,
/// because a device may run only plain processes, or containers in the machine's network.
fn warn_about_containers() {
    for obstacle in disco_runner::container::obstacles(Path::new(RUNNER_FOLDER)) {
        eprintln!("warning: containers may not start on this device\n  caused by: {obstacle}");
    }
}

/// Names the device's folders other than the data dir that are in memory.
fn warn_about_folders_in_memory() {
    for (folder, content, hint) in [
        (unit::UNIT_FOLDER, "installation", "turn the read-only overlay off while you install"),
        (RUNNER_FOLDER, "volumes", "mount a disk there"),
    ] {
        if volatile::is_in_memory(Path::new(folder)) {
            eprintln!(
                "warning: {folder} is in memory, so this device loses its {content} at the next \
                 reboot\nhint: {hint}"
            );
        }
    }
}

/// Returns the place of the absolute `path` in the system at `root`.
fn below(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

/// Puts `program` and the configuration into the system at `root`, and runs the setup script there.
/// `token` is `None` if the device has joined already.
fn set_up(
    root: &Path,
    program: &Path,
    options: &Options,
    token: Option<&str>,
) -> Result<(), Failure> {
    let existing = match fs::read_to_string(below(root, unit::CONFIG)) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        text => Some(text?),
    };
    let has_node = existing.is_some() || token.is_none();
    if has_node && !below(root, unit::DEVICE_MARK).exists() {
        return Err(Failure::new(
            "this system has a node that `discod install` has not installed; nothing was changed",
            format!(
                "to replace that node, remove it with `disco node rm`, and run `{START_ANEW}; rm -f {}`",
                unit::CONFIG
            ),
        ));
    }
    let is_card = options.root.is_some();
    let default_name = (!is_card).then(machine::name);
    let config = options.config(existing.as_deref(), token.is_some(), default_name)?;

    // The mark comes first, so that an interrupted installation can be repeated.
    let new_config = below(root, unit::CONFIG_NEW);
    let new_program = below(root, unit::PROGRAM_NEW);
    for (file, mode) in [(&new_config, 0o750), (&new_program, 0o755)] {
        let folder = file.parent().expect("both files are in a folder");
        DirBuilder::new().recursive(true).mode(mode).create(folder)?;
    }
    fs::write(below(root, unit::DEVICE_MARK), "")?;
    process::replace(&new_config, config.as_bytes(), 0o600)?;
    if Digest::of_file(&below(root, unit::PROGRAM)).ok() != Some(Digest::of_file(program)?) {
        let part = new_program.with_extension("new.part.0");
        fs::copy(program, &part)?;
        fs::rename(part, new_program)?;
    }
    run_script(root, &unit::device_setup(token, is_card))?;
    Ok(())
}

/// Waits until the daemon has joined or was refused. Returns what it has said last.
fn await_daemon() -> Option<Progress> {
    let began = Instant::now();
    let mut last = None;
    while began.elapsed() < JOINS_WITHIN && matches!(last, None | Some(Progress::Waiting(_))) {
        thread::sleep(POLL_INTERVAL);
        let text = as_node(&format!("head -c 4096 {ENROLMENT_PROGRESS}")).unwrap_or_default();
        last = serde_json::from_str(&text).ok().or(last);
    }
    last
}

/// Turns the daemon's last `progress` into the outcome of the command.
fn verdict(
    progress: Option<Progress>,
    options: &Options,
    had_joined: bool,
) -> Result<String, Failure> {
    let server = &options.server;
    let plain = |text: String| text.replace(char::is_control, " ");
    let anew = format!("to enrol it as a new device, run `{START_ANEW}`, and this command again");
    let failure = match progress {
        Some(Progress::Joined(name)) => {
            return Ok(format!("this device has joined {server} as {}", plain(name)));
        }
        Some(Progress::Refused(reason)) => Failure::not_joined(
            format!("this device has not joined\n  caused by: {}", plain(reason)),
            "run this command again, with a token from `disco token create --role device`",
        ),
        Some(Progress::Removed) => {
            Failure::not_joined("this device was removed from its cluster".into(), anew)
        }
        Some(Progress::Waiting(problem)) if had_joined => Failure::not_joined(
            format!("this device has no contact with {server}\n  caused by: {}", plain(problem)),
            format!("it keeps trying. If it has joined another cluster: {anew}"),
        ),
        Some(Progress::Waiting(problem)) => Failure::not_joined(
            format!("this device has not joined yet\n  caused by: {}", plain(problem)),
            format!(
                "it keeps trying, also after a reboot. Check that it can reach {server} over TCP, or \
                 run this command again with another --server"
            ),
        ),
        None => Failure::not_joined(
            "this device has not joined: its daemon does not answer".into(),
            "`journalctl -u disco` shows why",
        ),
    };
    Err(failure)
}

/// Runs a command in the data dir as the node's user, because root must not follow that user's links.
fn as_node(command: &str) -> io::Result<String> {
    run_script(Path::new(DATA_DIR), &format!("{AS_NODE} {command}"))
}

/// Runs a shell script in `folder`, and returns its output. The script is on no command line, because
/// it may contain a token.
///
/// # Errors
/// The script has failed. The error has what it has written to standard error.
pub(in crate::daemon) fn run_script(folder: &Path, script: &str) -> io::Result<String> {
    let mut command = Command::new("/bin/sh");
    command.arg("-s").current_dir(folder).env_remove("CDPATH");
    let mut shell =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // If the shell has exited early, its own message says more than a broken pipe.
    let _ = shell.stdin.take().expect("the stream is a pipe").write_all(script.as_bytes());
    let output = shell.wait_with_output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(io::Error::other(match String::from_utf8_lossy(&output.stderr).trim() {
        "" => format!("a script has failed ({})", output.status),
        message => message.to_owned(),
    }))
}
