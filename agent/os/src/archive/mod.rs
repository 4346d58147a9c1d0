//! Tar archives: reads them, and packs and unpacks files for both sides of `disco cp`.

pub mod pack;
pub mod patch;
pub mod place;
pub mod tar;

use rustix::{
    fs::{XattrFlags, fsetxattr},
    io::Errno,
};
use std::{io, os::fd::AsFd, path::Path};

/// The archive name that stands for a folder's content, without the folder itself.
pub const CONTENT: &[u8] = b".";

/// The extended attribute with the capabilities of a program.
pub const CAPABILITIES: &[u8] = b"security.capability";
/// The extended attribute with the access control list of a file or folder.
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// The extended attribute with the access control list that a folder gives to each new file in it.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// The extended attribute with the SHA-256 of a file in a large upload. It is set while the layer is
/// unpacked, so that a delivery into a volume need not read all files while their service is down.
pub const CONTENT_DIGEST: &[u8] = b"user.disco.sha256";

/// Returns the name that the file or folder at `path` gets in an archive: the last part of the
/// path. As with `docker cp`, `folder/.` means the folder's content, and so do `/` and `..`.
pub fn name_of(path: &[u8]) -> &[u8] {
    let last = path.rsplit(|byte| *byte == b'/').find(|part| !part.is_empty());
    last.filter(|name| *name != b"..").unwrap_or(CONTENT)
}

/// Returns whether this extended attribute is copied with its file. Other attributes, such as
/// SELinux labels, are specific to one machine, and the digest holds only inside its layer.
pub fn is_portable(attribute: &[u8]) -> bool {
    attribute.starts_with(b"user.") && attribute != CONTENT_DIGEST
        || [CAPABILITIES, ACCESS_ACL, DEFAULT_ACL].contains(&attribute)
}

/// Sets an extended attribute from an archive. Skips attributes that are not portable.
///
/// # Errors
/// The file cannot have this attribute, so it would be lost.
pub fn restore_attribute(file: impl AsFd, name: &[u8], value: &[u8]) -> io::Result<()> {
    if !is_portable(name) {
        return Ok(());
    }

    let reason = match fsetxattr(file, name, value, XattrFlags::empty()) {
        Err(Errno::OPNOTSUPP) => "this file system does not support it",
        Err(Errno::PERM) => "that needs root",
        Err(Errno::INVAL) => "it is malformed, or refers to a user who does not exist here",
        result => return Ok(result?),
    };

    let escaped_name = name.escape_ascii();
    // Suggest `setfacl` for an access control list (ACL). After removing an ACL with `setfattr`,
    // the file's group could have more permissions than before.
    let remove_command = match name {
        ACCESS_ACL | DEFAULT_ACL => "setfacl -b".to_owned(),
        _ => format!("setfattr -x {escaped_name}"),
    };
    Err(io::Error::other(format!(
        "cannot keep its extended attribute {escaped_name}: {reason}; to continue without it, remove it from \
         the original with `{remove_command} FILE`"
    )))
}

/// Returns a function for `map_err` that prefixes an error with the file's path.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
