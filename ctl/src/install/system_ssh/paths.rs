//! Gives paths to `ssh` so that it takes them literally.
//!
//! `ssh` expands `%` and `${…}` in some paths, and splits others at spaces. Escaping does not help:
//! `-i` checks that the file exists before it expands `%%`, and `${` has no escape. So such a file
//! gets a symbolic link in the connection's folder, whose own path has no special characters.

use crate::install::login::with_suffix;
use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf, absolute},
};

const LINKS: &str = "links";

/// Returns a path for `-i`. `ssh` also looks for the public key and the certificate beside it.
pub(super) fn of_key(file: &Path, folder: &Path) -> io::Result<PathBuf> {
    literal(file, folder, &["", ".pub", "-cert.pub"], |c| "%$".contains(c))
}

/// Returns a path that can stand between double quotes in an option.
pub(super) fn of_known_hosts(file: &Path, folder: &Path) -> io::Result<PathBuf> {
    literal(file, folder, &[""], |c| "%$\"\\".contains(c))
}

/// Returns a path for `-F`. For a jump host, `ssh` puts it into a shell command without quotes.
pub(super) fn of_config(file: &Path, folder: &Path) -> io::Result<PathBuf> {
    literal(file, folder, &[""], |c| !is_plain(c) && c != '/')
}

/// Returns a path to `file` that `ssh` takes literally: `file` itself if it has no special
/// character, and otherwise a new symbolic link below `folder`.
///
/// `suffixes` selects the files to link: `["", ".pub"]` links `file` itself and its public key.
fn literal(
    file: &Path,
    folder: &Path,
    suffixes: &[&str],
    is_special: fn(char) -> bool,
) -> io::Result<PathBuf> {
    if file.to_str().is_some_and(|path| !path.contains(is_special)) {
        return Ok(file.to_owned());
    }

    // Give each call a new numbered subfolder, so that equal file names do not collide.
    let links = folder.join(LINKS);
    fs::create_dir_all(&links)?;
    let parent = links.join(fs::read_dir(&links)?.count().to_string());
    fs::create_dir(&parent)?;

    // Keep the harmless characters of the name, because `ssh` shows the name in prompts.
    let name = file.file_name().unwrap_or(file.as_os_str()).to_string_lossy();
    let link = parent.join(name.replace(|c| !is_plain(c), "_"));
    for suffix in suffixes {
        symlink(with_suffix(&absolute(file)?, suffix), with_suffix(&link, suffix))?;
    }
    Ok(link)
}

fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || "._-+".contains(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_path_that_ssh_would_change_gets_a_link() {
        let work = tempfile::tempdir().expect("a temporary folder");
        for (name, is_linked) in [("my key", false), ("a%2Fb", true), ("${HOME}", true)] {
            let key = work.path().join(name);
            fs::write(with_suffix(&key, "-cert.pub"), name).expect("the disk works");

            let given = of_key(&key, work.path()).expect("the disk works");
            assert_eq!(given != key, is_linked, "{name}");
            assert!(!given.to_string_lossy().contains(['%', '$']), "{name}");
            let certificate = fs::read_to_string(with_suffix(&given, "-cert.pub"));
            assert_eq!(certificate.ok().as_deref(), Some(name));
        }
    }
}
