//! Creates and mounts volumes that have a size limit. Such a volume is a sparse file that contains
//! a file system (XFS or ext4), and is mounted through a loop device.
//!
//! Each process that needs the data mounts the volume for itself, and the kernel unmounts it when
//! the last of them ends. So a crash leaves no mounts behind, a restart has nothing to mount again,
//! and it does not matter which mounts are visible to a systemd unit.
//!
//! Two loop devices on one file would destroy the data. So the file is locked with flock(2) before
//! it is attached, and the kernel keeps that lock as long as it is attached. Programs that work on
//! the file itself hold the same lock.

use super::{
    disk::DiskOrderRecord,
    file_system,
    paths::{self, GROWING_MARKER, MOUNT_POINT, TEMPORARY_VOLUME, auxiliary_path, remove},
    tool::{self, STDIN_PATH},
    xfs,
};
use disco_model::base::units;
use disco_os::{process::sync_folder_of, syscall};
use rustix::{
    fs::{CWD, RenameFlags, renameat_with, syncfs},
    mount::{MountPropagationFlags, MoveMountFlags, mount_change, move_mount},
};
use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::{MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

// What users see of `size`:
// - The overhead of ext4 is about 4 percent, or more for a small volume, and it holds one file per
//   8 KiB. The overhead of XFS is 100 MiB plus 1 percent. The file system is chosen again whenever
//   all files are rewritten: in a move, a restore, or a resize that copies.
// - The size affects placement. For a new volume, Disco prefers a node whose disk can hold all of
//   its volumes at their full sizes. If a node has a `disk` share, the volume must fit into that
//   share.
// - A resize stops any scheduled run or `disco run`, and cannot be cancelled. If the files do not
//   fit, the volume is left unchanged, and the task does not start until `size` is corrected.
// - Backups, moves, restores and imports work as usual, but fail if the data does not fit.

/// The folder that holds the data, inside the volume's file system. The root folder is not used,
/// because it contains `lost+found`, and PostgreSQL refuses a folder that is not empty.
pub const DATA: &str = "data";
const BLOCK_BYTES: u32 = 4096;
/// How long to wait for a loop device that is being detached, or for a program that works on the
/// file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A mount that has no mount point and is reachable only through this descriptor. Dropping this
/// value unmounts it.
pub struct DetachedMount(OwnedFd);

impl DetachedMount {
    /// The path by which this process reaches the folder with the data. A volume that was never
    /// filled has no such folder.
    pub fn data_folder(&self) -> PathBuf {
        format!("/proc/self/fd/{}/{DATA}", self.0.as_raw_fd()).into()
    }
}

/// # Errors
/// This process is not root. The message is meant for the user.
pub(super) fn need_root() -> io::Result<()> {
    if syscall::effective_uid() == 0 {
        return Ok(());
    }
    Err(io::Error::other(
        "`size` needs root, and this node runs without it: leave out `size`, or make the cluster \
         with `sudo`",
    ))
}

/// Creates an empty volume. `path` must not exist yet.
pub(super) fn create(path: &Path, bytes: u64) -> io::Result<()> {
    let spare = auxiliary_path(path, TEMPORARY_VOLUME);
    format(&spare, bytes)?;
    renameat_with(CWD, &spare, CWD, path, RenameFlags::NOREPLACE)?;
    sync_folder_of(path)
}

/// Creates a sparse file of `bytes` bytes that contains an empty file system: XFS if the size and
/// the node allow it, and otherwise ext4. Anything that is already at `path` is deleted first.
pub(super) fn format(path: &Path, bytes: u64) -> io::Result<()> {
    need_root()?;
    let create_blank_file = || {
        remove(path)?;
        let file =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        file.set_len(bytes).map(|()| file)
    };
    let file = create_blank_file()?;
    let xfs_flags = format!("-b size={BLOCK_BYTES} -s size={BLOCK_BYTES}");
    let test_mount = || mount(path).map(drop);
    if xfs::try_format(&file, bytes, &xfs_flags, test_mount) {
        return file.sync_all();
    }
    let file = create_blank_file()?;
    // Set block size, inode ratio and inode size explicitly: mkfs has different defaults for a
    // small file system, and these values cannot change when it grows. No space is reserved for
    // root.
    tool::run(
        tool::command(&format!(
            "mkfs.ext4 -q -F -m 0 -b {BLOCK_BYTES} -i 8192 -I 256 {STDIN_PATH}"
        )),
        &file,
        tool::EXIT_SUCCESS,
    )?;
    file.sync_all()
}

/// Opens and locks the file. Returns `None` if a loop device or a program is using the file.
pub(super) fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let file = File::options().read(true).write(true).open(path)?;
    match file.try_lock() {
        // Also check for a loop device, because an administrator may have mounted the file by hand
        // without taking the lock.
        Ok(()) => Ok(attached_loop_device(&file.metadata()?)?.is_none().then_some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Finds and opens the loop device to which the file with this metadata is attached, if there is
/// one. The file stays attached as long as the device is open.
fn attached_loop_device(file: &fs::Metadata) -> io::Result<Option<File>> {
    let file_id = (file.dev(), file.ino());
    for entry in fs::read_dir("/dev")?.flatten() {
        if !is_loop_device(&entry) {
            continue;
        }
        let Ok(device) = File::open(entry.path()) else { continue };
        if syscall::file_of_loop_device(&device).is_ok_and(|backing_id| backing_id == file_id) {
            return Ok(Some(device));
        }
    }
    Ok(None)
}

/// Returns whether an entry of `/dev` has a name like `loop7`.
fn is_loop_device(entry: &fs::DirEntry) -> bool {
    let name = entry.file_name();
    let number = name.to_str().and_then(|name| name.strip_prefix("loop"));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Opens the file's loop device. If there is none, first attaches the file to a free device.
fn open_or_attach_loop_device(path: &Path) -> io::Result<File> {
    retry_until_device(|| match try_lock(path)? {
        Some(file) => try_bind(&file),
        None => attached_loop_device(&fs::metadata(path)?),
    })
}

/// Attaches a file that nothing uses to a loop device.
pub(crate) fn bind(path: &Path) -> io::Result<File> {
    retry_until_device(|| try_lock(path)?.map_or(Ok(None), |file| try_bind(&file)))
}

/// Opens the DRBD device through which the mirrored volume at `path` is mounted. That device is
/// stacked on the loop device of the volume's file.
///
/// # Errors
/// This node is not DRBD's primary, which alone may write to the volume.
pub(super) fn mirror_device(path: &Path) -> io::Result<File> {
    // Ask sysfs which device holds the loop device. DRBD's netlink interface cannot be reached from
    // a process that has its own network namespace.
    let open = || {
        let volume_file = fs::metadata(path).ok()?;
        let loop_device = {
            let device = attached_loop_device(&volume_file).ok().flatten()?;
            paths::path_of_open_file(&device).ok()?
        };
        let holders = Path::new("/sys/block").join(loop_device.file_name()?).join("holders");
        let drbd_device = fs::read_dir(holders).ok()?.next()?.ok()?;
        // DRBD refuses to open the device on a secondary.
        File::open(Path::new("/dev").join(drbd_device.file_name())).ok()
    };
    open().ok_or_else(|| {
        io::Error::other("it has a mirror, and the leader does not let this node write yet")
    })
}

/// Attaches a locked file to a free loop device, and returns the open device. Returns `None` if
/// another process took that device first, in which case the caller should try again.
fn try_bind(file: &File) -> io::Result<Option<File>> {
    let no_device = |error| {
        io::Error::other(format!(
            "this node has no loop device for it ({error}): `modprobe loop` may help"
        ))
    };
    let number = File::open("/dev/loop-control")
        .and_then(|control| syscall::free_loop_device(&control))
        .map_err(no_device)?;
    let device = File::options().read(true).write(true).open(format!("/dev/loop{number}"));
    let bound = device.and_then(|device| {
        syscall::bind_loop_device(&device, file, BLOCK_BYTES)?;
        Ok(device)
    });
    match bound {
        // Another process took the device first, and may already have released it. Try again.
        Err(error) if [Some(libc::EBUSY), Some(libc::ENXIO)].contains(&error.raw_os_error()) => {
            Ok(None)
        }
        bound => bound.map(Some).map_err(no_device),
    }
}

/// Repeats `attempt` until it returns a device. Fails at its first error, or if the volume stays
/// busy for `BUSY_TIMEOUT`.
fn retry_until_device(attempt: impl Fn() -> io::Result<Option<File>>) -> io::Result<File> {
    let began = Instant::now();
    while began.elapsed() < BUSY_TIMEOUT {
        if let Some(device) = attempt()? {
            return Ok(device);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Err(io::Error::new(
        ErrorKind::ResourceBusy,
        "its file system is in use, or is being checked or enlarged: try again later",
    ))
}

/// Whether the volume has a file system of its own, which a process must mount: it has a size or a
/// disk.
pub(crate) fn needs_mount(path: &Path) -> bool {
    path.is_file() || path.is_symlink()
}

/// Mounts the volume at `path` for this process only, without a mount point. There are three kinds:
/// - A plain file with a file system, which is mounted through a loop device.
/// - Such a file that is replicated to a second node, which is mounted through DRBD.
/// - A cloud disk. `path` is then a symbolic link whose text is not a path but a small record.
///
/// # Errors
/// This process is not root, the node has no loop devices or lacks the volume's disk, or the file
/// system is damaged.
pub fn mount(path: &Path) -> io::Result<DetachedMount> {
    need_root()?;
    // The record names the cloud disk, and says whether the cluster's leader currently lets this
    // node use it. `read_if_open` fails if the leader does not.
    let disk_record =
        if path.is_symlink() { Some(DiskOrderRecord::read_if_open(path)?) } else { None };
    let device = match &disk_record {
        Some(record) => File::open(record.device()?)?,
        None if paths::is_mirrored(path) => {
            // A file system check locks the DRBD device exclusively. Take a shared lock, to wait
            // until any such check has finished.
            let device = mirror_device(path)?;
            device.lock_shared()?;
            device
        }
        None => open_or_attach_loop_device(path)?,
    };

    // This marker exists while the volume is being enlarged, and after that was interrupted.
    if auxiliary_path(path, GROWING_MARKER).exists() {
        return Err(io::Error::new(
            ErrorKind::ResourceBusy,
            "its file system is being enlarged: this will finish when its service next starts",
        ));
    }
    let mounted = DetachedMount(file_system::mount(&device, path)?);
    // The node may have lost its permission to use the cloud disk since we read the record, and the
    // cloud provider may then detach the disk.
    if disk_record.is_some() && disk_record != Some(DiskOrderRecord::read_if_open(path)?) {
        return Err(io::Error::other("this node has released its disk in the meantime"));
    }
    // The files are in the folder `DATA` of the file system, and a volume without it counts as new.
    // But fsck may have moved it to lost+found. Fail then, or a task would start without its data,
    // and a resize would discard the volume as empty.
    if is_data_in_lost_and_found(&mounted)? {
        return Err(io::Error::other(format!(
            "a repair has moved the files of {} to lost+found: move them to `{DATA}`",
            path.display()
        )));
    }
    Ok(mounted)
}

/// Returns whether the volume's data folder is missing while `lost+found` has files, which means
/// that a repair has moved the data there.
fn is_data_in_lost_and_found(mounted: &DetachedMount) -> io::Result<bool> {
    let lost_and_found = mounted.data_folder().with_file_name("lost+found");
    if mounted.data_folder().try_exists()? || !lost_and_found.try_exists()? {
        return Ok(false);
    }
    Ok(fs::read_dir(lost_and_found)?.next().is_some())
}

/// Grows the file system in a volume's `file` to the file's length. The caller must have locked and
/// enlarged the file. `path` is the volume's path.
pub(super) fn grow_file_system(file: &File, path: &Path) -> io::Result<()> {
    let Some(superblock) = xfs::superblock(file)? else {
        // It is ext4. `resize2fs` gets the open file as its standard input, and opens that by path.
        return tool::run(
            tool::command(&format!("resize2fs {STDIN_PATH}")),
            file,
            tool::EXIT_SUCCESS,
        );
    };
    let blocks = file.metadata()?.len() / u64::from(BLOCK_BYTES);
    // XFS cannot use a remainder of less than 64 blocks.
    if blocks < superblock.blocks + 64 {
        return Ok(());
    }
    // XFS grows only while it is mounted, so attach the file to a loop device and mount that.
    let loop_device = retry_until_device(|| try_bind(file))?;
    let mounted = DetachedMount(file_system::mount(&loop_device, path)?);
    drop(loop_device);
    // The root of the file system is the parent of the volume's data folder.
    let root = File::open(mounted.data_folder().with_file_name("."))?;
    syscall::grow_xfs(&root, blocks)?;
    Ok(syncfs(root)?)
}

/// Mounts the volume and returns the mount point, which contains [`DATA`]. This process must have
/// its own mount namespace.
///
/// # Errors
/// As [`mount`].
pub fn attach(path: &Path) -> io::Result<PathBuf> {
    let mounted = mount(path)?;
    let folder = auxiliary_path(path, MOUNT_POINT);
    fs::create_dir_all(&folder)?;
    move_mount(&mounted.0, "", CWD, &folder, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    Ok(folder)
}

/// Returns the path of the volume's data folder, which the caller may have to create. If the volume
/// has a size, this process enters new namespaces and mounts the volume there. So call this
/// function only in a short-lived, single-threaded process that needs no network. `size`: the size
/// to give the volume if it does not exist yet.
///
/// # Errors
/// As [`mount`].
pub(crate) fn mount_if_needed(path: &Path, size: Option<u64>) -> io::Result<PathBuf> {
    if let Some(bytes) = size
        && !path.exists()
    {
        create(path, bytes)?;
    }
    if !needs_mount(path) {
        return Ok(path.to_owned());
    }
    need_root()?;
    syscall::leave_namespaces()?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    Ok(attach(path)?.join(DATA))
}

/// Returns the error `message`. If it says that no space is left and the volume has a `size`, adds
/// that size, so that the user knows which limit was hit.
pub(crate) fn explain_size_limit(message: String, size: Option<u64>) -> String {
    match size {
        Some(bytes)
            if message.contains(&io::Error::from_raw_os_error(libc::ENOSPC).to_string()) =>
        {
            format!(
                "the data does not fit into the volume's `size` of {}: {message}",
                units::size(bytes)
            )
        }
        _ => message,
    }
}
