//! Copies all that a volume has: owners, modes, times, extended attributes, hard links, holes and
//! special files. The `cp` programs of distributions differ in these.

use rustix::{
    fs::{
        AtFlags, CWD, FileType, Mode, SeekFrom, Timespec, Timestamps, XattrFlags, lgetxattr,
        llistxattr, lsetxattr, mknodat, seek, utimensat,
    },
    io::Errno,
};
use std::{
    collections::BTreeMap,
    fs::{self, File, Metadata},
    io::{self, Read as _},
    os::unix::fs::{MetadataExt as _, lchown, symlink},
    path::Path,
};

/// The kernel's limit for a value, and for the list of names (xattr(7)).
const XATTR_BYTES_MAX: usize = 64 * 1024;

/// Fills the empty folder `to`. Nothing may write to either folder meanwhile.
pub(super) fn folder(from: &Path, to: &Path) -> io::Result<()> {
    // Where each file with several names was copied to.
    let mut linked = BTreeMap::new();
    // No recursion: a service chooses the depth, and this thread's stack is small.
    let mut open = vec![(fs::read_dir(from)?, from.join("."), to.to_owned())];
    while let Some((entries, from, to)) = open.last_mut() {
        let Some(entry) = entries.next().transpose()? else {
            // Last, because new entries change a folder's time, and inherit its default ACL.
            attributes(from, to, &fs::symlink_metadata(&from)?)?;
            open.pop();
            continue;
        };
        let from = entry.path();
        let to = to.join(entry.file_name());
        let metadata = entry.metadata()?;
        let inode = (metadata.dev(), metadata.ino());
        if metadata.is_dir() {
            fs::create_dir(&to)?;
            open.push((fs::read_dir(&from)?, from, to));
        } else if let Some(first) = linked.get(&inode) {
            fs::hard_link(first, &to)?;
        } else {
            file(&from, &to, &metadata)?;
            if metadata.nlink() > 1 {
                linked.insert(inode, to);
            }
        }
    }
    Ok(())
}

fn file(from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
    match FileType::from_raw_mode(metadata.mode()) {
        FileType::RegularFile => content(&File::open(from)?, &File::create_new(to)?)?,
        FileType::Symlink => symlink(fs::read_link(from)?, to)?,
        special => mknodat(CWD, to, special, Mode::empty(), metadata.rdev())?,
    }
    attributes(from, to, metadata)
}

fn content(from: &File, mut to: &File) -> io::Result<()> {
    let mut end = 0;
    loop {
        let start = match seek(from, SeekFrom::Data(end)) {
            // At most a hole is left (lseek(2)).
            Err(Errno::NXIO) => return to.set_len(from.metadata()?.len()),
            start => start?,
        };
        end = seek(from, SeekFrom::Hole(start))?;
        seek(from, SeekFrom::Start(start))?;
        seek(to, SeekFrom::Start(start))?;
        if io::copy(&mut from.take(end - start), &mut to)? < end - start {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

fn attributes(from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
    // chown(2) clears setuid and capabilities, so it comes first.
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    let names = match read_xattr(|buffer| llistxattr(from, buffer)) {
        Err(Errno::NOTSUP) => Vec::new(),
        names => names?,
    };
    for name in names.split(|byte| *byte == 0).filter(|name| is_data(name)) {
        let value = read_xattr(|buffer| lgetxattr(from, name, buffer))?;
        match lsetxattr(to, name, &value, XattrFlags::empty()) {
            // A security module may insist on its own label.
            Err(_) if name.starts_with(b"security.") && name != b"security.capability" => {}
            set => set?,
        }
    }
    if !metadata.is_symlink() {
        fs::set_permissions(to, metadata.permissions())?;
    }
    let times = Timestamps {
        last_access: Timespec { tv_sec: metadata.atime(), tv_nsec: metadata.atime_nsec() },
        last_modification: Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() },
    };
    Ok(utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// The other extended attributes belong to one file system, like XFS's own form of an ACL.
fn is_data(name: &[u8]) -> bool {
    let starts = |prefix: &str| name.starts_with(prefix.as_bytes());
    ["user.", "trusted.", "security.", "system.posix_acl_"].into_iter().any(starts)
        && !starts("trusted.SGI_")
}

fn read_xattr(read: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    let mut bytes = vec![0; XATTR_BYTES_MAX];
    let length = read(&mut bytes)?;
    bytes.truncate(length);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{FileExt as _, PermissionsExt as _};

    #[test]
    fn each_kind_of_file_arrives_as_it_was() -> io::Result<()> {
        let folders = [tempfile::tempdir()?, tempfile::tempdir()?];
        let [from, to] = folders.each_ref().map(tempfile::TempDir::path);
        fs::create_dir_all(from.join("a/b"))?;
        let sparse = File::create(from.join("a/sparse"))?;
        sparse.write_all_at(b"one", 1 << 20)?;
        sparse.write_all_at(b"two", 8 << 20)?;
        sparse.set_len(16 << 20)?;
        sparse.set_permissions(fs::Permissions::from_mode(0o4750))?;
        sparse.set_modified(std::time::UNIX_EPOCH)?;
        fs::hard_link(from.join("a/sparse"), from.join("twin"))?;
        fs::write(from.join("empty"), "")?;
        symlink("nowhere", from.join("link"))?;
        mknodat(CWD, from.join("pipe"), FileType::Fifo, Mode::RUSR, 0)?;

        folder(from, to)?;
        for name in [".", "a", "a/b", "a/sparse", "twin", "empty", "link", "pipe"] {
            let facts = |top: &Path| {
                let found = fs::symlink_metadata(top.join(name))?;
                io::Result::Ok((found.mode(), found.nlink(), found.modified()?))
            };
            assert_eq!(facts(to)?, facts(from)?, "{name}");
        }
        assert!(fs::read(to.join("twin"))? == fs::read(from.join("twin"))?);
        assert!(fs::metadata(to.join("twin"))?.blocks() * 512 < 8 << 20, "the holes stay");
        assert_eq!(fs::read_link(to.join("link"))?, Path::new("nowhere"));
        Ok(())
    }
}
