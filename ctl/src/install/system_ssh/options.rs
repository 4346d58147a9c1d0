//! The options that Disco passes to the system's `ssh` program to log in to a machine. They take
//! precedence over the user's configuration.

use super::paths;
use crate::install::{
    login,
    target::{Keys, SystemSsh},
    trust::ExpectedHostKeys,
};
use russh::keys::ssh_key::LineEnding;
use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

pub(super) const ALWAYS: [&str; 17] = [
    // Accept only a known host key, and leave known_hosts as it is.
    "-oStrictHostKeyChecking=yes",
    "-oNoHostAuthenticationForLocalhost=no",
    "-oVerifyHostKeyDNS=no",
    "-oUpdateHostKeys=no",
    "-oCheckHostIP=no",
    "-oFingerprintHash=sha256",
    // Give the server no access to this machine.
    "-oForwardAgent=no",
    "-oForwardX11=no",
    "-oClearAllForwardings=yes",
    "-oTunnel=no",
    // Skip what is meant for an interactive login.
    "-oRemoteCommand=none",
    "-oPermitLocalCommand=no",
    // Share the connection until `disco` closes it.
    "-oControlMaster=yes",
    "-oControlPersist=no",
    // Give an overloaded server a minute.
    "-oConnectTimeout=60",
    // Show the server's banner, which may have a link that approves the login.
    "-oLogLevel=INFO",
    "-oVisualHostKey=no",
];

/// Makes `ssh` exit once the server has been silent for this long.
pub(super) fn keepalive(silence_max: Duration) -> [String; 2] {
    const INTERVAL_SECONDS: u64 = 5;
    [
        format!("-oServerAliveInterval={INTERVAL_SECONDS}"),
        format!("-oServerAliveCountMax={}", silence_max.as_secs() / INTERVAL_SECONDS),
    ]
}

/// The file in the connection's folder that gets the fingerprint of the server's host key.
pub(super) const PRESENTED: &str = "presented";
/// The subfolder of the connection's folder that has copies of private keys during the login.
pub(super) const KEY_COPIES: &str = "keys";

/// `ssh` runs this script to look up the key that the server presents. The script saves the key's
/// fingerprint, and answers with a line of known_hosts if the fingerprint is pinned.
const LOOK_UP: &str = r#"[ "$1" = HOSTNAME ] || exit 0
key="$2 $3" fingerprint=$4
echo "$fingerprint" >"$5"
shift 5
for pinned; do [ "$pinned" != "$fingerprint" ] || echo "* $key"; done
"#;

/// Makes `ssh` accept these host keys, and none from any file.
pub(super) fn pinned_keys(pinned: &ExpectedHostKeys, folder: &Path) -> io::Result<Vec<String>> {
    let algorithms = Vec::from_iter(pinned.algorithms().iter().map(ToString::to_string));
    Ok(vec![
        "-oUserKnownHostsFile=/dev/null".into(),
        "-oGlobalKnownHostsFile=/dev/null".into(),
        format!("-oHostKeyAlgorithms={},rsa-sha2-512,rsa-sha2-256", algorithms.join(",")),
        look_up_command(&pinned.shown(), folder)?,
    ])
}

/// Returns the options that make `ssh` accept the host keys in these known_hosts `files`. Relative
/// paths are ignored. `folder` is this connection's temporary folder, for helper files.
pub(super) fn known_keys(
    files: &[PathBuf],
    ssh: &SystemSsh,
    folder: &Path,
) -> io::Result<Vec<String>> {
    let mut quoted = Vec::new();
    for file in files.iter().filter(|file| file.is_absolute()) {
        // `ssh` would expand characters like `%`, so such a path is replaced by a symbolic link.
        let literal_path = paths::of_known_hosts(file, folder)?;
        quoted.push(format!("\"{}\"", literal_path.display()));
    }
    let mut options = vec![format!("-oGlobalKnownHostsFile={}", quoted.join(" "))];
    // Disco uses a `KnownHostsCommand` to capture the server's fingerprint for error messages. Do
    // not override one that the user has configured.
    if !ssh.has_known_hosts_command {
        options.push(record_fingerprint_option(folder)?);
    }
    Ok(options)
}

/// Returns a `KnownHostsCommand` option that writes the server's fingerprint into `folder`, for
/// error messages. The command accepts no key by itself.
fn record_fingerprint_option(folder: &Path) -> io::Result<String> {
    look_up_command(&[], folder)
}

/// Writes the script `LOOK_UP` into `folder`, and returns the option that makes `ssh` run it. The
/// script records the server's fingerprint, and accepts the key if that is in `pinned`.
fn look_up_command(pinned: &[String], folder: &Path) -> io::Result<String> {
    let script = folder.join("look-up");
    fs::write(&script, LOOK_UP)?;
    Ok(format!(
        "-oKnownHostsCommand=/bin/sh {} %I %t %K %f {} {}",
        script.display(),
        folder.join(PRESENTED).display(),
        pinned.join(" ")
    ))
}

/// Returns the `-i` options for the private keys, or none if `ssh` finds and reads all of them by
/// itself. A key that `ssh` would ignore is replaced by a usable copy in `folder`.
pub(super) fn identities(keys: &Keys, ssh: &SystemSsh, folder: &Path) -> io::Result<Vec<OsString>> {
    let mut options = Vec::from_iter(keys.file.is_some().then(|| "-oIdentitiesOnly=yes".into()));
    let mut must_name = keys.file.is_some() || ssh.has_other_home;

    for (number, file) in keys.files().into_iter().enumerate() {
        let copy = folder.join(KEY_COPIES).join(number.to_string());
        let is_copied = copy_if_unusable(file, &copy)?;
        must_name |= is_copied;
        let path = if is_copied { copy } else { paths::of_key(file, folder)? };
        options.extend([OsString::from("-i"), path.into()]);
    }
    Ok(if must_name { options } else { Vec::new() })
}

/// Returns the arguments that name the configuration file and the machine.
pub(super) fn last_arguments(ssh: &SystemSsh, folder: &Path) -> io::Result<Vec<OsString>> {
    let mut arguments = Vec::from_iter(ssh.arguments.iter().map(OsString::from));
    if let Some(flag) = ssh.arguments.iter().position(|argument| argument == "-F")
        && let Some(config) = arguments.get_mut(flag + 1)
    {
        *config = paths::of_config(Path::new(config), folder)?.into();
    }
    Ok(arguments)
}

/// Writes a private copy of a key that `disco` can read but `ssh` would ignore, and returns whether
/// it did. Keys from a CI variable or on a Windows drive are often readable by others, or have
/// other line endings.
fn copy_if_unusable(file: &Path, copy: &Path) -> io::Result<bool> {
    let Ok(key) = login::load(file) else { return Ok(false) };
    let is_private = file.metadata()?.permissions().mode() & 0o077 == 0;
    if is_private && fs::read(file)?.ends_with(b"OPENSSH PRIVATE KEY-----\n") {
        return Ok(false);
    }

    let text = key.to_openssh(LineEnding::LF).map_err(io::Error::other)?;
    fs::create_dir_all(copy.parent().expect("the copy is in a folder"))?;
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(copy)?
        .write_all(text.as_bytes())?;
    // Most keys have no certificate.
    let _ = fs::copy(login::with_suffix(file, "-cert.pub"), login::with_suffix(copy, "-cert.pub"));
    Ok(true)
}
