//! Creates private temporary folders for sockets. The project folder is no place for them: its path
//! may be too long, and a Windows drive under WSL cannot hold sockets.

use disco_pki::random_bytes;
use std::{env, fs::DirBuilder, io, os::unix::fs::DirBuilderExt as _, path::PathBuf};

/// The maximum length of the path in which a socket folder is created. A socket's path has at most
/// 103 bytes on macOS. The remaining bytes are for the folder's name, the socket's name, and the 17
/// characters that `ssh` temporarily appends to it.
const PARENT_BYTES_MAX: usize = 56;

/// Creates a folder that only this user can enter, and whose path needs no quoting. The user's
/// runtime folder is preferred, because the system empties it even if `disco` was killed.
pub(super) fn create() -> io::Result<PathBuf> {
    let name = format!("disco-{:016x}", u64::from_be_bytes(random_bytes()));
    let create_in = |parent: &str| {
        let folder = PathBuf::from(parent).join(&name);
        DirBuilder::new().mode(0o700).create(&folder).map(|()| folder)
    };
    let is_suitable = |parent: &String| {
        parent.starts_with('/')
            && parent.len() <= PARENT_BYTES_MAX
            && parent.chars().all(|c| c.is_ascii_alphanumeric() || "/._-+".contains(c))
    };

    let parents = ["XDG_RUNTIME_DIR", "TMPDIR"].into_iter().filter_map(|name| env::var(name).ok());
    let created = parents.filter(is_suitable).find_map(|parent| create_in(&parent).ok());
    created.map_or_else(|| create_in("/tmp"), Ok)
}
