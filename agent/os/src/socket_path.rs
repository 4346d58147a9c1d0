//! Provides short paths for socket files in deeply nested folders. A socket path is limited to 107
//! bytes (unix(7), `sun_path`), although an ordinary path may be 4095 bytes long.
//!
//! On Linux, an open folder can be reached through the path of its file descriptor (in `/proc`),
//! which is short.

use std::{
    fs::File,
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

/// The size of `sun_path` without its final zero.
const SUN_PATH_BYTES_MAX: usize = 107;

/// A short path to a socket file. The path may lead through a folder that this value keeps open, so
/// it is valid only as long as the value exists.
pub struct SocketPath {
    path: PathBuf,
    _folder: Option<File>,
}

impl SocketPath {
    /// Returns `path` itself if it is short enough, and otherwise a path through `/proc/self/fd`.
    ///
    /// # Errors
    /// The path is too long and its folder cannot be opened.
    pub fn of(path: &Path) -> io::Result<SocketPath> {
        let fits = path.as_os_str().len() <= SUN_PATH_BYTES_MAX;
        let (false, Some(folder), Some(name)) = (fits, path.parent(), path.file_name()) else {
            return Ok(SocketPath { path: path.to_owned(), _folder: None });
        };
        let folder = File::open(folder)?;
        let path = Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join(name);
        Ok(SocketPath { path, _folder: Some(folder) })
    }

    /// The path for bind(2) or connect(2).
    pub fn as_path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::{UnixListener, UnixStream};

    #[test]
    fn a_socket_in_a_deep_folder_is_made_and_found() {
        let top = std::env::temp_dir().join(format!("disco-deep-{}", std::process::id()));
        let folder = top.join("d".repeat(120));
        std::fs::create_dir_all(&folder).expect("a folder");
        let path = folder.join("control.sock");
        let listener = UnixListener::bind(SocketPath::of(&path).expect("it opens").as_path())
            .expect("it listens");
        UnixStream::connect(SocketPath::of(&path).expect("it opens").as_path())
            .expect("it connects");
        assert!(path.exists());
        drop(listener);
        std::fs::remove_dir_all(top).expect("this test made it");
        assert_eq!(
            SocketPath::of(Path::new("a/b.sock")).expect("short").as_path(),
            Path::new("a/b.sock")
        );
    }
}
