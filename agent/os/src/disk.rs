//! Checks the health of a file system, and measures disk usage.

use disco_model::{
    cluster::condition::{DiskState, NodeDisk},
    services::runner::DiskUse,
    volumes::local_files::PLACEHOLDERS,
};
use rustix::fs::StatVfsMountFlags;
use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::MetadataExt,
    path::Path,
};

/// Reports the free space and health of the file system that holds `folder`. `disk` says which of
/// the node's disks that is, and is only copied into the result.
///
/// `file` is a file on it that this process may write to. It is opened for writing, to see whether
/// the file system still allows that. Nothing is written, so flash memory does not wear.
///
/// # Errors
/// The folder does not exist, or is out of this process's reach.
pub fn test(disk: NodeDisk, folder: &Path, file: Option<&Path>) -> io::Result<DiskState> {
    let device = fs::metadata(folder)?.dev();
    let stats = rustix::fs::statvfs(folder)?;

    // As in `df`, the share is relative to what an ordinary user can use, without the part that is
    // reserved for root.
    let percent = |total: u64, unused: u64, available: u64| {
        let used = u128::from(total.saturating_sub(unused));
        (used * 100 / (used + u128::from(available)).max(1)) as u8
    };
    let inodes_percent = percent(stats.f_files, stats.f_ffree, stats.f_favail);

    // Try to open the file for writing. After an error, a file system may refuse writers without
    // reporting itself as read-only.
    let opened =
        file.map_or_else(|| File::open(folder), |file| OpenOptions::new().write(true).open(file));
    let error =
        opened.err().filter(|error| matches!(error.raw_os_error(), Some(libc::EROFS | libc::EIO)));
    let is_read_only = stats.f_flag.contains(StatVfsMountFlags::RDONLY);

    let bytes_percent = percent(stats.f_blocks, stats.f_bfree, stats.f_bavail);
    Ok(DiskState {
        disk,
        device,
        free: stats.f_bavail.saturating_mul(stats.f_frsize),
        used_percent: bytes_percent.max(inodes_percent),
        lacks_inodes: inodes_percent > bytes_percent,
        failure: error
            .or_else(|| is_read_only.then(|| io::Error::from_raw_os_error(libc::EROFS)))
            .map(|error| error.to_string()),
    })
}

/// Returns whether the path exists and is not an empty folder.
///
/// # Errors
/// This process may not read the path, or the disk fails.
pub fn is_filled(path: &Path) -> io::Result<bool> {
    has_more_than(path, &[])
}

/// Returns whether the path is a file or a folder with data. Unlike `is_filled`, ignores the
/// entries that a new disk or a fresh checkout has, such as `lost+found` and `.gitkeep`.
///
/// # Errors
/// As [`is_filled`].
pub fn has_data(path: &Path) -> io::Result<bool> {
    has_more_than(path, &PLACEHOLDERS)
}

/// Returns whether the path is a file, or a folder with an entry that is not in `ignored`.
fn has_more_than(path: &Path, ignored: &[&str]) -> io::Result<bool> {
    let is_ignored = |entry: fs::DirEntry| ignored.iter().any(|name| entry.file_name() == *name);
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => {
            Ok(fs::read_dir(path)?.any(|entry| !entry.is_ok_and(is_ignored)))
        }
        Ok(_) => Ok(true),
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Returns whether the path, or else its nearest existing ancestor, is on a network file system.
pub fn is_shared(path: &Path) -> bool {
    // From statfs(2) and linux/magic.h: NFS, CIFS, SMB2, Ceph, OCFS2 and GFS2.
    const SHARED: [u32; 6] =
        [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x7461_636f, 0x0116_1970];
    let metadata = path.ancestors().find_map(|folder| rustix::fs::statfs(folder).ok());
    metadata.is_some_and(|metadata| SHARED.contains(&(metadata.f_type as u32)))
}

/// Returns the disk space that `top` and everything below it use.
pub fn bytes_in(top: &Path) -> u64 {
    count(top).0
}

/// Measures the bytes and files below `top`, as one item of a disk usage report. `kind`, like
/// `volume`, and `name` label the item.
pub fn usage(kind: &str, name: String, top: &Path) -> DiskUse {
    let (bytes, files) = count(top);
    DiskUse { kind: kind.into(), name, bytes, files }
}

/// Counts the bytes and files below `top`, like `du -x`. Ignores errors, because tasks delete files
/// at any time.
fn count(top: &Path) -> (u64, u64) {
    let Ok(root_metadata) = fs::symlink_metadata(top) else { return (0, 0) };
    let mut files = 0;
    let mut bytes = root_metadata.blocks() * 512;
    let mut folders = Vec::from_iter(root_metadata.is_dir().then(|| top.to_owned()));

    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            files += 1;
            match entry.metadata() {
                // Divide a file's size among its hard links, so that it is counted once in total.
                Ok(metadata) if !metadata.is_dir() => {
                    bytes += metadata.blocks() * 512 / metadata.nlink().max(1)
                }
                Ok(metadata) if metadata.dev() == root_metadata.dev() => {
                    bytes += metadata.blocks() * 512;
                    folders.push(entry.path());
                }
                _ => {}
            }
        }
    }
    (bytes, files)
}
