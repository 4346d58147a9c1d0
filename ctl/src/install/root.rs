//! How to run a command as root on a machine: as the user who has logged in, with sudo, or with
//! doas.

use super::{error::SshError, session::Session};
use crate::terminal::{out::Out, prompt};
use smol::lock::Mutex;
use std::{collections::BTreeMap, io::IsTerminal as _};

/// A shell script that finds out how the login user can become root. It prints `sudo` or `doas` if
/// that works without a password, `password` if sudo is installed but fails without one, and
/// otherwise `no`.
pub(super) const PROBE: &str = "if sudo -n true 2>/dev/null; then echo sudo; elif doas -n true \
                                2>/dev/null; then echo doas; elif command -v sudo >/dev/null; \
                                then echo password; else echo no; fi";
const TRIES: usize = 3;
/// The time limit for testing a sudo password. It allows for PAM's pause after a wrong one.
const CHECK_MAX: std::time::Duration = std::time::Duration::from_secs(60);

/// The sudo passwords that the user has typed, by machine. The lock also keeps the prompts of
/// several machines apart.
static PASSWORDS: Mutex<BTreeMap<String, Vec<u8>>> = Mutex::new(BTreeMap::new());

#[derive(Clone)]
pub(super) enum Root {
    Already,
    Sudo,
    /// With sudo and a password. The bytes are sent before each command's input: the password, a
    /// line feed, and an empty line that marks the end.
    SudoWith(Vec<u8>),
    Doas,
}

impl Root {
    /// Decides how to run commands as root in `session`. `uid` is the login user's id, and `method`
    /// is what [`PROBE`] has printed. Asks for sudo's password if one is needed and there is a
    /// terminal.
    pub(super) async fn find(session: &Session, uid: &str, method: &str) -> Result<Root, SshError> {
        match (uid, method) {
            ("0", _) => Ok(Root::Already),
            (_, "sudo") => Ok(Root::Sudo),
            (_, "doas") => Ok(Root::Doas),
            (_, "password") if std::io::stdin().is_terminal() => ask_for_password(session).await,
            _ => Err(SshError::NoRoot {
                machine: session.machine.clone(),
                why: "this user cannot become root without a password, neither with sudo nor with \
                      doas",
            }),
        }
    }

    /// Returns the text to put before a shell command, so that it runs as root.
    pub(super) fn prefix(&self) -> &'static str {
        match self {
            Root::Already => "",
            Root::Sudo => "sudo -n ",
            // If sudo does not ask for the password, it stays in the standard input. The shell
            // discards the input up to the empty line, so that the command never receives it.
            Root::SudoWith(_) => {
                r#"sudo -S -p '' sh -c 'while read -r line && [ -n "$line" ]; do :; done; exec "$@"' sh "#
            }
            Root::Doas => "doas -n ",
        }
    }

    /// Returns the bytes to send before the command's input: sudo's password, if one is needed.
    pub(super) fn input(&self) -> &[u8] {
        if let Root::SudoWith(password) = self { password } else { &[] }
    }
}

/// Asks for the sudo password of the session's machine, up to three times, and tests it there. A
/// correct password is cached until this process ends.
async fn ask_for_password(session: &Session) -> Result<Root, SshError> {
    let mut cache = PASSWORDS.lock().await;
    let machine = session.machine.clone();
    if let Some(password) = cache.get(&machine) {
        return Ok(Root::SudoWith(password.clone()));
    }
    for attempt in 0..TRIES {
        let question = format!(
            "{}password for sudo on {machine}",
            if attempt == 0 { "" } else { "sudo has refused; " }
        );
        let Ok(password) = prompt::hidden(Out::new(false), &question).await else { break };
        let line = [&password[..], b"\n"].concat();
        if !password.is_empty()
            && session
                .run("become root", "sudo -k -S -p '' true", line.clone(), CHECK_MAX)
                .await?
                .code
                == Some(0)
        {
            // Add an empty line, which marks where the password ends and the command's own input
            // begins.
            let input = [&line[..], b"\n"].concat();
            cache.insert(machine, input.clone());
            return Ok(Root::SudoWith(input));
        }
    }
    Err(SshError::NoRoot {
        machine,
        why: "the sudo password is wrong, or sudo does not let this user become root",
    })
}
