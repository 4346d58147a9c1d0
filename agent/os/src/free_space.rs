//! Computes how much more disk space may be used for images and imported data.

use disco_model::base::limits::{DISK_BYTES_LEFT_MAX, DISK_BYTES_LEFT_MIN, DISK_PART_LEFT};
use std::{io, os::fd::AsFd, path::Path};

/// Returns how many more bytes may be used on the disk that holds the file or folder `on`. That is
/// the free space minus a reserve, which the node needs to keep writing its replicated log.
///
/// # Errors
/// As fstatvfs(3).
pub fn left(on: impl AsFd) -> io::Result<u64> {
    let disk = rustix::fs::fstatvfs(on)?;
    let [all, free] =
        [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
    Ok(of(all, free))
}

/// Like [`left`], for a path.
///
/// # Errors
/// As statvfs(3).
pub fn left_at(path: &Path) -> io::Result<u64> {
    size(path).map(|(all, free)| of(all, free))
}

/// The size of the disk that holds this file or folder, and how much of it is free, in bytes.
///
/// # Errors
/// As statvfs(3).
pub fn size(on: &Path) -> io::Result<(u64, u64)> {
    let disk = rustix::fs::statvfs(on)?;
    Ok((disk.f_blocks.saturating_mul(disk.f_frsize), disk.f_bavail.saturating_mul(disk.f_frsize)))
}

/// Returns how many bytes are free on the disk that holds `on` when `df` shows `percent` as used.
/// As in `df`, the blocks that the file system reserves count as neither used nor free.
///
/// # Errors
/// As statvfs(3).
pub fn free_at_percent(on: &Path, percent: u8) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(on)?;
    let [used, free] = [disk.f_blocks.saturating_sub(disk.f_bfree), disk.f_bavail]
        .map(|blocks| blocks.saturating_mul(disk.f_frsize));
    Ok(used.saturating_add(free) / 100 * u64::from(100 - percent))
}

/// Returns how many bytes [`left`] keeps free on a disk of this size.
pub fn reserve(all: u64) -> u64 {
    (all / DISK_PART_LEFT).clamp(DISK_BYTES_LEFT_MIN, DISK_BYTES_LEFT_MAX)
}

/// Returns the free bytes minus the share of the disk that must stay free.
fn of(all: u64, free: u64) -> u64 {
    free.saturating_sub(reserve(all))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_twentieth_of_the_disk_stays_free_within_bounds() {
        const MIB: u64 = 1 << 20;
        for (all, free, expected) in [
            (500, 400, 336),
            (500, 30, 0),
            (20_000, 20_000, 19_000),
            (20_000, 1_100, 100),
            (4_000_000, 10_000, 10_000 - 2_048),
        ] {
            assert_eq!(of(all * MIB, free * MIB), expected * MIB, "{free} of {all}");
        }
    }
}
