//! Finds out whether a folder keeps its files only in memory, and so loses them at a reboot.
//!
//! An overlay is as durable as its upper layer. That layer's path is often gone, for example if the
//! initramfs has mounted it. Such an overlay is tested with a file: fsync(2) leaves a page dirty if
//! there is no disk to write it to.

use super::mount_table::{self, Mount};
use crate::syscall;
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write as _},
    path::{Path, PathBuf},
    process,
};

/// How many symbolic links to missing files are followed.
const LINKS_MAX: usize = 8;

/// Returns whether `folder` is, or would be created, on a tmpfs, a ramfs, a RAM disk such as zram, or
/// an overlay that writes to one of them. Returns `false` if that cannot be found out.
pub fn is_in_memory(folder: &Path) -> bool {
    let Some(path) = nearest_existing(folder, LINKS_MAX) else { return false };
    let table = mount_table::read("self").unwrap_or_default();
    let Some(mount) = mount_table::find(&table, &path) else { return false };
    if mount.file_system != "overlay" {
        return is_memory(&mount);
    }
    match upper_layer(&table, &mount, &path) {
        Some(upper) => is_memory(&upper),
        None => !skips_syncs(&mount) && stays_dirty(&path).unwrap_or(false),
    }
}

/// Returns `path` if it exists, and otherwise the existing folder below which it would be created.
/// Follows up to `links` symbolic links to missing files. Returns `None` if a folder is unreadable.
fn nearest_existing(path: &Path, links: usize) -> Option<PathBuf> {
    match fs::metadata(path) {
        Ok(_) => Some(path.to_owned()),
        Err(error) if error.kind() != ErrorKind::NotFound => None,
        Err(_) => match fs::read_link(path) {
            Ok(target) => nearest_existing(&path.parent()?.join(target), links.checked_sub(1)?),
            Err(_) => nearest_existing(path.parent()?, links),
        },
    }
}

fn is_memory(mount: &Mount) -> bool {
    ["tmpfs", "ramfs", "rootfs"].contains(&mount.file_system)
        || mount.is_on_zram()
        || mount.source.starts_with("/dev/ram")
}

/// Returns the mount of the upper layer of the `overlay` that contains `path`, if that layer is
/// still where the overlay's options say.
fn upper_layer<'a>(table: &'a str, overlay: &Mount, path: &Path) -> Option<Mount<'a>> {
    let option = overlay.options.split(',').find_map(|it| it.strip_prefix("upperdir="))?;
    let upper = PathBuf::from(mount_table::unescape(option));
    // By now, the path may lead to another file system. An overlay has the size of its upper layer.
    let blocks = |path: &Path| rustix::fs::statfs(path).ok().map(|it| it.f_blocks);
    if !upper.is_absolute() || blocks(&upper)? != blocks(path)? {
        return None;
    }
    mount_table::find(table, &upper).filter(|mount| mount.file_system != "overlay")
}

/// Whether the `overlay` ignores fsync(2), so that its pages stay dirty on a disk too.
fn skips_syncs(overlay: &Mount) -> bool {
    overlay.options.split(',').any(|option| ["volatile", "fsync=volatile"].contains(&option))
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

    #[test]
    fn a_link_to_a_missing_folder_counts_where_it_leads() {
        let in_memory = tempfile::tempdir_in("/dev/shm").expect("Linux has this tmpfs");
        let on_disk = tempfile::tempdir_in("/var/tmp").expect("Linux has this folder");
        let [memory, disk] = [in_memory.path(), on_disk.path()];
        for (from, to, expected) in [(disk, memory, true), (memory, disk, false)] {
            let link = from.join("link");
            std::os::unix::fs::symlink(to.join("missing"), &link).expect("the folder is writable");
            assert_eq!(is_in_memory(&link.join("data")), expected, "{}", link.display());
        }
    }

    #[test]
    fn a_ram_disk_is_memory_whatever_its_file_system() {
        let table = "1 0 252:0 / /a rw - ext4 /dev/zram0 rw\n\
                     2 0 1:0 / /b rw - ext2 /dev/ram0 rw\n\
                     3 0 179:2 / /c rw - ext4 /dev/mmcblk0p2 rw";
        let found = Vec::from_iter(mount_table::parse(table).iter().map(is_memory));
        assert_eq!(found, [true, true, false]);
    }

    #[test]
    fn an_overlay_is_judged_by_its_upper_layer_if_that_is_in_sight() {
        let table = mount_table::read("self").expect("/proc exists");
        let overlays = "1 0 0:1 / / rw - overlay o rw,lowerdir=/a,upperdir=/dev/shm\n\
                        2 0 0:2 / / rw - overlay o rw,upperdir=/no/such/folder,volatile";
        let overlays = mount_table::parse(overlays);
        let upper = |overlay: &Mount, path: &str| {
            upper_layer(&table, overlay, Path::new(path)).map(|it| is_memory(&it))
        };
        assert_eq!(upper(&overlays[0], "/dev/shm"), Some(true));
        assert_eq!(upper(&overlays[0], "/proc"), None, "the sizes differ");
        assert_eq!(upper(&overlays[1], "/dev/shm"), None);
        assert!(!skips_syncs(&overlays[0]) && skips_syncs(&overlays[1]));
    }
}
