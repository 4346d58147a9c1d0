//! Gets credentials from the `aws` command: `aws configure export-credentials`, which exists since
//! version 2.9.
//!
//! Roles, single sign-on and the other indirect sources of credentials each have their own
//! protocol, cache and prompts. The command supports them all, so this crate need not, and gets the
//! same credentials as the user's own `aws` commands.

use super::{Credentials, CredentialsError, environment::Environment};
use crate::time::parse_with_offset;
use std::{
    io::ErrorKind,
    process::{Command, Stdio},
    sync::{Mutex, PoisonError},
    time::SystemTime,
};

/// The newest answer of the command, with the environment and profile that it is for. It is cached
/// because one process creates many clients, and the command is slow and may prompt for an MFA
/// code.
static NEWEST: Mutex<Option<(Environment, Option<String>, Credentials)>> = Mutex::new(None);

/// Gets credentials from the `aws` command. Reuses its last answer if that is for the same
/// environment and profile, and is still valid at `reuse_until`; `None` forces a new run. `profile`
/// is the argument of `--profile`. `setting` names the configuration that makes the command
/// necessary, for error messages.
pub(super) fn credentials(
    environment: &Environment,
    profile: Option<&str>,
    setting: &str,
    reuse_until: Option<SystemTime>,
) -> Result<Credentials, CredentialsError> {
    let mut newest = NEWEST.lock().unwrap_or_else(PoisonError::into_inner);
    if let (Some((variables, name, known)), Some(until)) = (&*newest, reuse_until)
        && (variables, name.as_deref()) == (environment, profile)
        && known.expires.is_none_or(|expires| expires > until)
    {
        return Ok(known.clone());
    }

    let fresh = run(environment, profile, setting)?;
    *newest = Some((environment.clone(), profile.map(str::to_owned), fresh.clone()));
    Ok(fresh)
}

/// Runs `aws configure export-credentials` for `profile`, and parses its output. `setting` names
/// the configuration that makes the command necessary, for error messages.
fn run(
    environment: &Environment,
    profile: Option<&str>,
    setting: &str,
) -> Result<Credentials, CredentialsError> {
    let failed =
        |reason: String| CredentialsError::Command { setting: setting.to_owned(), why: reason };
    let missing = || CredentialsError::NoCommand { setting: setting.to_owned() };
    let mut command = Command::new("aws");
    command
        .args(["configure", "export-credentials", "--format", "process"])
        .args(profile.map(|name| format!("--profile={name}")));
    environment.pass_to(&mut command);

    // There is no time limit, because the command may prompt for an MFA code. It does that on
    // /dev/tty, so it needs no standard input.
    let output = match command.env("AWS_CLI_AUTO_PROMPT", "off").stdin(Stdio::null()).output() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(missing()),
        output => output.map_err(|error| failed(error.to_string()))?,
    };

    if output.status.success() {
        // Never show the output: it may contain a secret.
        return parse(&output.stdout)
            .ok_or_else(|| failed("its output has no valid credentials".into()));
    }

    // The command has failed. Report its message on one line.
    Err(
        match String::from_utf8_lossy(&output.stderr)
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
        {
            stderr if stderr.is_empty() => failed(output.status.to_string()),
            // An old version does not know the subcommand. Recognize that by the message, because
            // the exit code is also used for other errors.
            stderr if stderr.to_lowercase().contains("invalid choice") => missing(),
            stderr => failed(format!("{stderr:.1000}")),
        },
    )
}

/// Parses credentials in the JSON format of the process credential provider ("AWS SDKs and Tools
/// Reference Guide").
fn parse(output: &[u8]) -> Option<Credentials> {
    let json: serde_json::Value = serde_json::from_slice(output).ok()?;
    let text = |name: &str| json[name].as_str().filter(|text| !text.is_empty());
    let credentials = Credentials::new(
        text("AccessKeyId")?,
        text("SecretAccessKey")?,
        text("SessionToken").map(str::to_owned),
    );
    match text("Expiration") {
        Some(time) => Some(credentials.until(parse_with_offset(time)?)),
        None => Some(credentials),
    }
}
