//! Starts the `ssh` that logs in and then holds the connection (OpenSSH's control master).

use super::{SOCKET, options};
use crate::{
    install::{
        error::SshError,
        target::{SshTarget, SystemSsh},
        trust::HostKeySource,
    },
    terminal::{meter, text::plain},
};
use futures_lite::future;
use proto::with_timeout;
use smol::{
    Timer,
    lock::Mutex,
    process::{Command, Stdio},
};
use std::{
    env, fs,
    io::{self, IsTerminal as _},
    path::Path,
    time::Duration,
};

/// The time limits for a login without a terminal, and for one at which `ssh` may prompt the user.
const SCRIPT_LOGIN_MAX: Duration = Duration::from_secs(120);
const PERSON_LOGIN_MAX: Duration = Duration::from_secs(600);
/// If a server has not presented its key after this time, it gets `PROBE_MAX` to accept a
/// connection.
const PROBE_AFTER: Duration = Duration::from_secs(2);
const PROBE_MAX: Duration = Duration::from_secs(3);
const LOG_LINES_SHOWN: usize = 3;

/// Held during a login that may prompt the user, so that the prompts of several servers do not mix.
static TERMINAL: Mutex<()> = Mutex::new(());

/// Starts the `ssh` that logs in and then stays in the background as OpenSSH's control master.
/// Returns when its control socket in `folder` is ready. That `ssh` exits once the server has been
/// silent for `silence_max`. It may prompt the user only on a terminal.
pub(super) async fn log_in(
    target: &SshTarget,
    ssh: &SystemSsh,
    folder: &Path,
    silence_max: Duration,
) -> Result<(), SshError> {
    let machine = target.shown();
    let host_keys = match &target.trust {
        HostKeySource::Given(_) => options::pinned_keys(&target.expected_keys()?, folder),
        HostKeySource::KnownHosts(files) => options::known_keys(files, ssh, folder),
    };

    // Banners and the messages of jump hosts go to our standard error, and the log to a file.
    let log = folder.join("log");
    let mut command = Command::new("ssh");
    command.args(["-f", "-N", "-T", "-E"]).arg(&log).arg("-S").arg(folder.join(SOCKET));
    command.args(options::ALWAYS).args(options::keepalive(silence_max));
    command.args(host_keys.map_err(SshError::Start)?);
    command.args(options::identities(&target.keys, ssh, folder).map_err(SshError::Start)?);
    command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);

    let may_prompt = io::stdin().is_terminal() && io::stderr().is_terminal();
    let _terminal_lock = if may_prompt { Some(TERMINAL.lock().await) } else { None };
    if !may_prompt {
        forbid_prompts(&mut command);
    }
    // Clear our progress line, because `ssh` may write to the terminal.
    meter::erase();

    // During the login, the fingerprint of the server's host key is written to this file.
    let presented = folder.join(options::PRESENTED);
    // Add the configuration file and the destination, and start `ssh`. Because of `-f`, the process
    // exits after the login, and a copy of it keeps running.
    let arguments = options::last_arguments(ssh, folder).map_err(SshError::Start)?;
    let mut process = command.args(arguments).spawn().map_err(SshError::Start)?;
    // Wait for that exit, but give up early if the server accepts no TCP connection.
    let exited = async { process.status().await.map_err(SshError::Start) };
    let unreachable = async { Err(when_unreachable(target, ssh, &presented).await) };
    let limit = if may_prompt { PERSON_LOGIN_MAX } else { SCRIPT_LOGIN_MAX };
    let status = with_timeout(limit, future::or(exited, unreachable)).await;
    // Delete the temporary copies of private keys, which only the login needed.
    let _ = fs::remove_dir_all(folder.join(options::KEY_COPIES));

    let slow = SshError::Slow { machine, what: "log in".into(), seconds: limit.as_secs() };
    // The first `?` reports a timeout, and the second an error from the wait itself.
    if status.ok_or(slow)??.success() {
        return Ok(());
    }
    let presented = fs::read_to_string(presented).ok().map(|text| text.trim().to_owned());
    Err(explain(target, presented, &String::from_utf8_lossy(&fs::read(log).unwrap_or_default())))
}

/// Stops `ssh` from prompting on the terminal. It may still ask the user's `SSH_ASKPASS` program,
/// if there is one. This uses environment variables, because the `ssh` for a jump host inherits
/// those but no options.
fn forbid_prompts(command: &mut Command) {
    let has_askpass = env::var_os("SSH_ASKPASS").is_some_and(|program| !program.is_empty())
        && env::var_os("SSH_ASKPASS_REQUIRE").is_none_or(|when| when != "never");
    command.env("SSH_ASKPASS_REQUIRE", "force");
    if !has_askpass {
        command.env("SSH_ASKPASS", "false").arg("-oBatchMode=yes");
    }
}

/// Runs alongside a login, and returns an error if the server accepts no TCP connection. Otherwise
/// it never completes.
///
/// This makes a login fail quickly if the server is off. `ssh` alone would wait a minute, because
/// it has a single timeout, which must allow for an overloaded server. The file `presented` exists
/// once the server has shown its host key, which may also happen during the probe.
async fn when_unreachable(target: &SshTarget, ssh: &SystemSsh, presented: &Path) -> SshError {
    Timer::after(PROBE_AFTER).await;
    if ssh.has_proxy
        || presented.exists()
        || target.accepts_within(PROBE_MAX).await
        || presented.exists()
    {
        return future::pending().await;
    }
    SshError::Connect { machine: target.shown(), source: io::ErrorKind::TimedOut.into() }
}

/// Chooses the error for a failed login. `ssh` has one exit code for all failures, so only its log
/// tells them apart. `presented`: the fingerprint of the server's host key, if it got that far.
fn explain(target: &SshTarget, presented: Option<String>, log: &str) -> SshError {
    let machine = target.shown();
    let lines = Vec::from_iter(log.lines().map(str::trim).filter(|line| !line.is_empty()));
    let log_tail =
        plain(&lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("; ")).to_string();
    let Some(fingerprint) = presented else {
        // A firewall refuses the connection, and sshd closes it if a client has made too many.
        // But "closed by UNKNOWN" is no refusal: `ssh` logs that whenever a proxy command fails.
        let refusals = ["Connection refused", "Connection reset by", "Connection closed by"];
        let is_refused =
            refusals.iter().any(|words| log.contains(words)) && !log.contains("by UNKNOWN");
        let kind = if is_refused { io::ErrorKind::ConnectionRefused } else { io::ErrorKind::Other };
        return SshError::Connect { machine, source: io::Error::new(kind, log_tail) };
    };
    if !log.contains("Host key verification failed") {
        return SshError::Denied { machine, why: log_tail };
    }

    let mut expected = target.expected_keys().unwrap_or_default().shown();
    expected.dedup();
    if log.contains("REVOKED HOST KEY") || log.contains("revoked by file") {
        SshError::RevokedKey { machine, shown: fingerprint }
    } else if !expected.is_empty() {
        SshError::WrongKey { machine, shown: fingerprint, expected }
    } else if log.contains("host key is known for") {
        // The whole message reads "No … host key is known for HOST".
        SshError::UnknownKey { machine, shown: fingerprint }
    } else {
        SshError::WrongKey {
            machine,
            shown: fingerprint,
            expected: vec!["the one in known_hosts".into()],
        }
    }
}
