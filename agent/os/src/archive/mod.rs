//! Tar archives: reads them, and packs and unpacks files for both sides of `disco cp`.

pub mod pack;
pub mod place;
pub mod tar;

use std::{io, path::Path};

/// The name of a folder in an archive that stands for the folder's content.
pub const CONTENT: &[u8] = b".";

/// The name that the file or folder at `path` has in an archive. As with `docker cp`, `folder/.`
/// means the folder's content.
pub fn name_of(path: &[u8]) -> &[u8] {
    let last = path.rsplit(|byte| *byte == b'/').find(|part| !part.is_empty());
    last.filter(|name| *name != b"..").unwrap_or(CONTENT)
}

/// Whether this extended attribute travels with its file. Others belong to the machine, like the
/// labels of SELinux.
fn is_portable(attribute: &[u8]) -> bool {
    attribute == b"security.capability" || attribute.starts_with(b"user.")
}

/// For `map_err`: says which file an error is about.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
