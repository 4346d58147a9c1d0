//! Finds out whether a folder keeps its files only in memory, and so loses them at a reboot.
//!
//! An overlay is as durable as its upper layer. That layer's path is often gone, for example if the
//! initramfs has mounted it. So an overlay is tested with a file: fsync(2) leaves a page dirty only
//! if there is no disk to write it to.

use crate::syscall;
use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
    process,
};

/// The types of file systems, from linux/magic.h.
const TMPFS: u32 = 0x0102_1994;
const RAMFS: u32 = 0x8584_58f6;
const OVERLAYFS: u32 = 0x794c_7630;

/// Returns whether `folder`, or else its nearest existing ancestor, is on a tmpfs, a ramfs, or an
/// overlay that writes to one of them. Returns `false` if that cannot be found out.
pub fn is_in_memory(folder: &Path) -> bool {
    let existing = folder.ancestors().find_map(|path| Some((path, rustix::fs::statfs(path).ok()?)));
    let Some((path, file_system)) = existing else { return false };
    match file_system.f_type as u32 {
        TMPFS | RAMFS => true,
        OVERLAYFS => stays_dirty(path).unwrap_or(false),
        _ => false,
    }
}

/// Writes and syncs a temporary file in `folder`, and returns whether its page is still dirty.
fn stays_dirty(folder: &Path) -> io::Result<bool> {
    let path = folder.join(format!(".disco-disk-test.{}", process::id()));
    // A crash may have left the file. It is created anew, so that no link is followed.
    let _ = fs::remove_file(&path);
    let mut file = File::create_new(&path)?;
    let mut test = || {
        file.write_all(&[1; 4096])?;
        file.sync_all()?;
        syscall::with_first_page(&file, |address| {
            Ok(has_dirty_pages(&fs::read_to_string("/proc/self/smaps")?, address))
        })?
    };
    let result = test();
    let _ = fs::remove_file(&path);
    result
}

/// Returns whether the mapping that starts at `address` has dirty pages. `smaps` has a line with each
/// mapping's addresses, followed by lines with its details (proc_pid_smaps(5)).
fn has_dirty_pages(smaps: &str, address: usize) -> bool {
    let heading = format!("{address:08x}-");
    smaps
        .lines()
        .skip_while(|line| !line.starts_with(&heading))
        .take_while(|line| !line.starts_with("VmFlags:"))
        .filter_map(|line| {
            line.strip_prefix("Shared_Dirty:").or(line.strip_prefix("Private_Dirty:"))
        })
        .any(|size| size.trim() != "0 kB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_synced_file_stays_dirty_only_in_memory() {
        let in_memory = tempfile::tempdir_in("/dev/shm").expect("Linux has this tmpfs");
        assert!(is_in_memory(&in_memory.path().join("not/there/yet")));
        assert!(stays_dirty(in_memory.path()).expect("the folder is writable"));
        assert_eq!(fs::read_dir(in_memory.path()).expect("the folder exists").count(), 0);

        // Files in /var/tmp survive a reboot (file-hierarchy(7)).
        let on_disk = tempfile::tempdir_in("/var/tmp").expect("Linux has this folder");
        assert!(!is_in_memory(on_disk.path()));
        assert!(!stays_dirty(on_disk.path()).expect("the folder is writable"));
    }
}
