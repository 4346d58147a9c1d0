//! Enlarges a mounted XFS. `xfs_growfs` cannot be used, because it needs a mount point.

use super::check;
use std::{fs::File, io, os::fd::AsRawFd};

/// `XFS_IOC_FSGROWFSDATA`.
const GROW: u32 = 0x4010_586e;

/// `struct xfs_growfs_data`.
#[repr(C)]
struct Growth {
    blocks: u64,
    inodes_percent_max: u32,
}

const _: () = assert!(size_of::<Growth>() == 16);

/// Enlarges the XFS file system that contains `folder` to this many blocks. Inodes may take up to a
/// quarter of the space.
///
/// # Errors
/// As ioctl(2).
pub fn grow_xfs(folder: &File, blocks: u64) -> io::Result<()> {
    let growth = Growth { blocks, inodes_percent_max: 25 };
    // SAFETY: the kernel reads a `struct xfs_growfs_data`, whose size is asserted above.
    check(unsafe { libc::ioctl(folder.as_raw_fd(), GROW as _, &raw const growth) }).map(drop)
}
