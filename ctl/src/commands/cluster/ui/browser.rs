//! Opens the page in the user's browser.
//!
//! All users of a machine can read command lines, and the page's address is a secret. So the
//! browser gets the name of a private file that redirects to the page.

use crate::cluster::client::random;
use std::{
    env, fs,
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::PathBuf,
    process::{Command, Stdio},
};

/// The path of the temporary file that redirects to the page. Dropping this value removes the file.
pub struct Redirect(PathBuf);

impl Drop for Redirect {
    fn drop(&mut self) {
        // A leftover file is harmless: the address in it stops working when this process exits.
        let _ = fs::remove_file(&self.0);
    }
}

/// Opens `url` in the browser, and returns the redirect file, which must exist until the browser
/// has read it. Returns `None` and does nothing if this machine has no desktop.
///
/// # Errors
/// The file cannot be written, or `xdg-open` (`open` on macOS) cannot be started.
pub fn open(url: &str) -> io::Result<Option<Redirect>> {
    let variable = |name: &str| env::var_os(name).filter(|value| !value.is_empty());
    if !has_desktop(env::consts::OS, |name| variable(name).is_some()) {
        return Ok(None);
    }
    let path = variable("XDG_RUNTIME_DIR")
        .map_or_else(env::temp_dir, PathBuf::from)
        .join(format!("disco-ui-{:016x}.html", random()));
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    let redirect = Redirect(path);
    writeln!(
        file,
        "<!doctype html><meta http-equiv=\"refresh\" content=\"0; url={url}\"><a \
         href=\"{url}\">Disco</a>"
    )?;
    Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" })
        .arg(&redirect.0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok(Some(redirect))
}

/// Whether this session can show a browser window. `is_set` tells whether an environment variable
/// is set. macOS has no variable for its display, so there only a login over SSH has no desktop.
fn has_desktop(os: &str, is_set: impl Fn(&str) -> bool) -> bool {
    match os {
        "macos" => !is_set("SSH_CONNECTION"),
        _ => is_set("DISPLAY") || is_set("WAYLAND_DISPLAY"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mac_has_a_desktop_without_a_display_variable() {
        for (os, variable, expected) in [
            ("macos", "HOME", true),
            ("macos", "SSH_CONNECTION", false),
            ("linux", "HOME", false),
            ("linux", "DISPLAY", true),
            ("linux", "WAYLAND_DISPLAY", true),
        ] {
            assert_eq!(has_desktop(os, |name| name == variable), expected, "{os} {variable}");
        }
    }
}
