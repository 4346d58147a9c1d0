//! Manages a volume that is on its own cloud disk (Amazon EBS): finds the disk's device, formats
//! it, and records whether this node may mount it.
//!
//! The cluster's leader orders a node to open the disk, which allows mounts, or to close it, so
//! that it can be moved to another node. The newest order is stored as the target text of a
//! symbolic link at the volume's path. The link also prevents anyone from creating a folder there.

use super::{
    device::{ext4_uuid_if_labelled, open_exclusively},
    file_system,
    paths::{SIZE_LOCK, TEMPORARY_VOLUME, ask_backup_to_stop, auxiliary_path, try_lock},
    tool::{self, STDIN_PATH},
};
use disco_model::volumes::disk::DiskOrder;
use disco_os::process::sync_folder_of;
use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt, symlink},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

/// The label of a disk's file system.
const LABEL: &str = "disco-disk";
/// How long an order waits for the kernel to show a device, or to release the last mount.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The newest order that this node has carried out for a disk.
#[derive(PartialEq, Eq)]
pub(super) struct DiskOrderRecord {
    sequence_number: u64,
    is_open: bool,
    id: String,
}

impl DiskOrderRecord {
    /// Reads the record from the symbolic link at a volume's `path`. The link's target is not a
    /// file, but the text `open:SEQUENCE:DISK_ID` or `closed:SEQUENCE:DISK_ID`. Returns `None` if
    /// there is no link.
    fn read(path: &Path) -> io::Result<Option<DiskOrderRecord>> {
        let target = match fs::read_link(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            target => target?.to_string_lossy().into_owned(),
        };
        match target.splitn(3, ':').collect::<Vec<_>>()[..] {
            [state, sequence_number, id] => Ok(Some(DiskOrderRecord {
                sequence_number: sequence_number.parse().map_err(io::Error::other)?,
                is_open: state == "open",
                id: id.into(),
            })),
            _ => {
                Err(io::Error::other(format!("{} is not a valid disk state file", path.display())))
            }
        }
    }

    /// Stores the record as the target of a symbolic link at the volume's `path`. An existing link
    /// is replaced atomically and durably.
    fn write(&self, path: &Path) -> io::Result<()> {
        let new_link = auxiliary_path(path, TEMPORARY_VOLUME);
        // An interrupted order may have left this link. If it cannot be removed, `symlink` below
        // fails.
        let _ = fs::remove_file(&new_link);
        let state = if self.is_open { "open" } else { "closed" };
        symlink(format!("{state}:{}:{}", self.sequence_number, self.id), &new_link)?;
        fs::rename(&new_link, path)?;
        sync_folder_of(path)
    }

    /// Reads the record at a volume's `path`. Fails unless the disk is open, which means that the
    /// leader lets this node mount it.
    pub(super) fn read_if_open(path: &Path) -> io::Result<DiskOrderRecord> {
        DiskOrderRecord::read(path)?
            .filter(|record| record.is_open)
            .ok_or_else(|| io::Error::other("its disk is not on this node now"))
    }

    /// Returns the path of the disk's block device. Fails if the disk is not attached to this
    /// machine.
    pub(super) fn device(&self) -> io::Result<PathBuf> {
        let missing = || {
            format!(
                "this machine has no NVMe device for disk {}: the disk is not attached, or this \
                 is not a Nitro instance",
                self.id
            )
        };
        find_nvme_device(&self.id)?.ok_or_else(|| io::Error::other(missing()))
    }
}

/// Checks that this node has the disk of the volume with this path.
///
/// # Errors
/// The node does not have the disk, so no task may start. The message is meant for the user.
pub fn check(path: &Path) -> io::Result<()> {
    DiskOrderRecord::read_if_open(path)?.device().map(drop)
}

/// Carries out the leader's order to open or close the cloud disk of the volume at `path`, and
/// records the order at that path. An order may be repeated.
///
/// Opening waits for the device, formats or checks it, and allows processes to mount it. Closing
/// forbids new mounts, and waits until the disk is unmounted, so that it can be detached. Blocks
/// for some seconds, or for as long as a repair of the file system takes.
///
/// # Errors
/// The order is outdated, or the device is missing, has unexpected content or is still mounted. The
/// message is meant for the user.
pub fn open_or_close(path: &Path, order: &DiskOrder) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
    // `SIZE_LOCK` is held for all slow work on a volume's file system. For a cloud disk, that is
    // usually an earlier call of this function, which is still checking the file system.
    let (_lock, got_lock) = try_lock(&auxiliary_path(path, SIZE_LOCK))?;
    if !got_lock {
        return Err(io::Error::other("its file system is being checked"));
    }
    let old = DiskOrderRecord::read(path)?;
    let new = DiskOrderRecord {
        sequence_number: order.generation,
        is_open: order.opens,
        id: order.id.clone(),
    };

    // Compare the sequence numbers, because a delayed order must not undo a later one.
    if old.as_ref().is_some_and(|old| old.sequence_number > new.sequence_number) {
        return Err(io::Error::other("the node has already received a newer order for this disk"));
    }
    if !order.opens {
        // Write the record first. A process rereads it after mounting the disk, so either that
        // process gives up, or we see its mount.
        new.write(path)?;
        return retry_briefly(|| check_unmounted(path, &new.id));
    }
    if old.as_ref() != Some(&new) {
        // The kernel may take a moment to show a disk that has just been attached.
        let device = retry_briefly(|| new.device())?;
        prepare(&device, order.may_format)?;
        new.write(path)?;
    }
    Ok(())
}

/// Repeats `attempt` until it succeeds or a few seconds have passed, and returns its last result.
fn retry_briefly<T>(attempt: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(_) if began.elapsed() < RETRY_TIMEOUT => thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

/// Checks that no process has the cloud disk `disk_id` mounted, so that it can be detached. A disk
/// that is not attached passes. Also asks a running backup or restore of the volume at `path` to
/// stop.
fn check_unmounted(path: &Path, disk_id: &str) -> io::Result<()> {
    ask_backup_to_stop(path)?;

    // An exclusive open fails while the device is mounted.
    let Some(device) = find_nvme_device(disk_id)? else { return Ok(()) };
    match open_exclusively(&device) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            Err(io::Error::other("a process on its node still has it mounted"))
        }
        Err(error) => Err(error),
    }
}

/// Makes a cloud disk ready to be mounted. If `device` has Disco's file system, checks and repairs
/// it. Otherwise formats the device, but only if `may_format` is set and the device is blank. Fails
/// if the device is in use.
fn prepare(device: &Path, may_format: bool) -> io::Result<()> {
    // An exclusive open fails if the device is in use.
    drop(open_exclusively(device)?);
    let file = File::open(device)?;
    if ext4_uuid_if_labelled(&file, LABEL)?.is_some() {
        return file_system::check(&file, file_system::SAFE_REPAIRS);
    }
    if !may_format {
        return Err(io::Error::other(
            "its file system is gone, and the disk is not formatted again: run `disco volume \
             restore` to restore a backup",
        ));
    }
    // A new encrypted disk returns random bytes, not zeros. So a disk counts as blank if blkid(8)
    // recognizes nothing (exit code 2).
    const NOTHING_RECOGNIZED: i32 = 2;
    let blkid = tool::command(&format!("blkid -p {STDIN_PATH}"));
    if tool::run_for_exit_code(blkid, &file, NOTHING_RECOGNIZED)? != NOTHING_RECOGNIZED {
        return Err(io::Error::other(format!(
            "it is new, but not blank; to discard its data, run `wipefs -a {}`",
            device.display()
        )));
    }
    // mkfs writes the superblock last, so an interrupted run leaves a blank disk.
    tool::run(
        tool::command(&format!("mkfs.ext4 -q -m 0 -L {LABEL} -E nodiscard {STDIN_PATH}")),
        &file,
        tool::EXIT_SUCCESS,
    )?;
    file.sync_all()
}

/// The device of the disk with this id. The kernel numbers NVMe devices in the order in which they
/// answer, so only the serial number identifies a disk: it is the id without the dash (EBS User
/// Guide, "Map Amazon EBS volumes to NVMe device names").
fn find_nvme_device(id: &str) -> io::Result<Option<PathBuf>> {
    let has_id = |entry: &fs::DirEntry| {
        fs::read_to_string(entry.path().join("device/serial"))
            .is_ok_and(|serial| serial.trim().replace('-', "") == id.replace('-', ""))
    };
    Ok(fs::read_dir("/sys/block")?
        .flatten()
        .find(has_id)
        .map(|entry| Path::new("/dev").join(entry.file_name())))
}
