//! Checks the paths that a project refers to. The project may be untrusted, and the files that it
//! reads are sent to a cluster.

use super::files::read_whole;
use disco_model::machines::node_image::VOLUNTEER;
use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

/// The folder that holds the cluster's credentials.
pub const STATE_FOLDER: &str = ".disco";

/// The folder that `disco init --image` writes.
pub const IMAGE: &str = "image";

pub const GITIGNORE: &str = ".gitignore";

/// Makes git ignore all of a folder, whatever the repository's own rules are.
///
/// # Errors
/// The folder cannot be written.
pub fn hide_from_git(folder: &Path) -> io::Result<()> {
    let path = folder.join(GITIGNORE);
    if fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.len() > 0) {
        return Ok(());
    }
    fs::write(path, "*\n")
}

/// Whether `path` is a folder with a cluster's keys or join token, which no build and no container
/// may get: any `.disco`, or an output folder of `disco init --image`.
pub fn has_keys(path: &Path) -> bool {
    let has = |name: &str| path.join(name).exists();
    path.ends_with(STATE_FOLDER)
        || path.ends_with(IMAGE) && has("ca.key") && has("token")
        || path.ends_with(VOLUNTEER) && has("disco.toml")
}

/// Resolves all links in `path`. Returns the resolved path if it lies outside the project's
/// `folder`, so that the caller can warn the user, and `None` if it lies inside.
///
/// # Errors
/// The path does not exist, or leads to the keys of this or another cluster.
pub fn outside(folder: &Path, path: &Path) -> io::Result<Option<PathBuf>> {
    let folder = fs::canonicalize(folder)?;
    let resolved = fs::canonicalize(path)?;
    // `.disco` itself may be a link to a safer place.
    let is_in_disco_folder = fs::canonicalize(folder.join(STATE_FOLDER))
        .is_ok_and(|disco_folder| resolved.starts_with(disco_folder));
    if is_in_disco_folder || resolved.components().any(|part| part.as_os_str() == STATE_FOLDER) {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            format!("it leads into {STATE_FOLDER}/, which holds the keys of a cluster"),
        ));
    }
    if let Some(keys) = resolved.ancestors().find(|ancestor| has_keys(ancestor)) {
        let name = keys.file_name().unwrap_or_default().to_string_lossy();
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            format!("it leads into {name}/, which holds the keys of a cluster"),
        ));
    }
    Ok(Some(resolved).filter(|resolved| !resolved.starts_with(folder)))
}

/// Reads a file that the project names, after checking its path with [`outside`]. Returns the
/// content, and the resolved path if the file lies outside the project's `folder`.
///
/// # Errors
/// As [`outside`], or the file is too large, or it is a pipe or a device, which may never end.
pub fn read(folder: &Path, path: &Path, bytes_max: u64) -> io::Result<(Vec<u8>, Option<PathBuf>)> {
    let outside = outside(folder, path)?;

    // A default like `${FILE:-/dev/null}` is the usual way to say "no file".
    if outside.as_deref() == Some(Path::new("/dev/null")) {
        return Ok((Vec::new(), None));
    }
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() && !metadata.is_dir() {
        return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a file"));
    }
    Ok((read_whole(path, bytes_max)?, outside))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn keys_are_refused_and_other_files_outside_are_named() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        for file in [
            "app/own.env",
            "keys/admin.key",
            "other/.disco/admin.key",
            "shared.env",
            "app/volunteer/disco.toml",
        ] {
            fs::create_dir_all(top.join(file).parent().unwrap())
                .and_then(|()| fs::write(top.join(file), ""))
                .unwrap();
        }
        for (link, target) in
            [(STATE_FOLDER, "../keys"), ("up", ".."), ("key", "../other/.disco/admin.key")]
        {
            symlink(target, top.join("app").join(link)).unwrap();
        }
        let outside = |path| {
            outside(&top.join("app"), &top.join("app").join(path)).map_err(|error| error.kind())
        };
        assert_eq!(outside("up/app/own.env"), Ok(None));
        for path in ["../shared.env", "up/shared.env"] {
            assert_eq!(outside(path), Ok(Some(top.join("shared.env"))), "{path}");
        }
        for path in [".disco/admin.key", "../keys/admin.key", "key", "volunteer/disco.toml"] {
            assert_eq!(outside(path), Err(ErrorKind::PermissionDenied), "{path}");
        }
    }
}
