//! Gives a volume the size that the cluster's configuration declares, before a task that uses it
//! starts. A volume with a size is a file that contains a file system, and one without is a plain
//! folder.
//!
//! A volume that grows is enlarged in place. If that is interrupted, the next start repairs the
//! file system and finishes the job. For any other change, the files are copied to a new volume
//! next to the old one, and one rename swaps the two. So a failure leaves the volume as it was.

use super::{
    exact_copy, file_system,
    inspection::count_files,
    loop_volume,
    paths::{
        BACKUP_LOCK, GROWING_MARKER, SIZE_LOCK, TEMPORARY_VOLUME, auxiliary_path, remove, try_lock,
    },
};
use crate::record;
use disco_model::base::units;
use disco_os::{free_space, helpers, process::sync_folder_of};
use rustix::fs::{CWD, RenameFlags, renameat_with, syncfs};
use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// How long to wait for other processes to stop using the volume.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The largest factor by which a volume may grow in place in one step. Beyond it, the files are
/// copied to a new volume, because the old journal would be too small and resize2fs might have to
/// move data.
const GROWTH_MAX: u64 = 16;

/// Says how to find the tasks that use a volume, which must not be resized under a running task.
#[derive(Clone, Copy)]
pub(crate) struct TaskLookup<'a> {
    /// The folder with the records of this node's tasks.
    pub(crate) runner_folder: &'a Path,
    pub(crate) volume_number: u64,
}

enum Attempt {
    Done,
    /// Another task is starting, and the volume is being checked or resized for it. This may take a
    /// long time, but it always finishes.
    Locked,
    /// The volume is in use. The text says what uses it.
    InUse(String),
}

/// Creates or resizes the volume at `path` if necessary, so that it has `size` bytes, or no limit
/// for `None`. Waits for other users of the volume to finish. `runner` is the runner's folder,
/// whose task records show which tasks use the volume.
///
/// Call this after the task's record has been written to the disk, and before the task opens the
/// volume.
///
/// # Errors
/// The volume could not be given this size. The message is meant for the user.
pub async fn prepare(
    runner: PathBuf,
    path: PathBuf,
    volume_number: u64,
    size: Option<u64>,
) -> io::Result<()> {
    let mut waiting_since = Instant::now();
    loop {
        let runner = runner.clone();
        let path = path.clone();
        let attempt = helpers::unblock(move || {
            try_resize(&path, size, Some(TaskLookup { runner_folder: &runner, volume_number }))
        });
        match attempt.await? {
            Attempt::Done => return Ok(()),
            // Another task's check or resize always ends, so it does not count towards the timeout.
            Attempt::Locked => waiting_since = Instant::now(),
            Attempt::InUse(user) if waiting_since.elapsed() > BUSY_TIMEOUT => {
                return Err(io::Error::other(format!("{user} still uses it")));
            }
            Attempt::InUse(_) => {}
        }
        async_io::Timer::after(POLL_INTERVAL).await;
    }
}

/// Like [`prepare`], for a volume that is being filled from a copy. It blocks.
pub(crate) fn prepare_unfinished(path: &Path, size: Option<u64>) -> io::Result<()> {
    prepare_blocking(path, size, None)
}

/// Prepares the volume at `path` for use by giving it this `size`, or no size limit for `None`.
/// Blocks the thread, and retries while the volume is busy. Fails with `ResourceBusy` after
/// `BUSY_TIMEOUT`.
///
/// A volume must not be resized while a running task uses it. `task_lookup` says where to find the
/// records of such tasks. Pass `None` only if there cannot be any.
pub(crate) fn prepare_blocking(
    path: &Path,
    size: Option<u64>,
    task_lookup: Option<TaskLookup>,
) -> io::Result<()> {
    let began = Instant::now();
    // The kernel frees a loop device a moment after its last use.
    while !matches!(try_resize(path, size, task_lookup)?, Attempt::Done) {
        if began.elapsed() > BUSY_TIMEOUT {
            return Err(ErrorKind::ResourceBusy.into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns whether the backup or restore that holds `copy_lock` (see [`BACKUP_LOCK`]) has been
/// asked to stop. Whoever must resize or unmount the volume asks by making that file non-empty.
pub(crate) fn is_stop_requested(copy_lock: &File) -> bool {
    copy_lock.metadata().is_ok_and(|metadata| metadata.len() > 0)
}

/// Makes one attempt to create or resize the volume at `path`, or to remove its size limit if
/// `size` is `None`. Does not wait if the volume is busy, but says so in the result.
///
/// `task_lookup` says where to find the running tasks that may be using the volume.
fn try_resize(
    path: &Path,
    size: Option<u64>,
    task_lookup: Option<TaskLookup>,
) -> io::Result<Attempt> {
    // Shortcut: a plain folder that stays a plain folder needs no work. Take it only if there is no
    // lock file, because otherwise a resize for another task may be in progress.
    //
    // A resize that begins after this check is no danger. The task that we prepare for already has
    // its record on disk, so that resize sees that the volume is in use, and waits.
    let is_plain_folder = || !path.is_file();
    if size.is_none() && !auxiliary_path(path, SIZE_LOCK).exists() && is_plain_folder() {
        return Ok(Attempt::Done);
    }
    if size.is_some() {
        loop_volume::need_root()?;
    }
    let parent = path.parent().unwrap_or(path);
    DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    let (_size_lock, got_lock) = try_lock(&auxiliary_path(path, SIZE_LOCK))?;
    if !got_lock {
        return Ok(Attempt::Locked);
    }
    resize_while_locked(path, size, task_lookup)
}

/// Gives the volume at `path` the requested `size`, unless a task or a backup is using it. The
/// caller must hold the volume's resize lock.
///
/// `task_lookup` says where to find the running tasks that may be using the volume.
fn resize_while_locked(
    path: &Path,
    size: Option<u64>,
    task_lookup: Option<TaskLookup>,
) -> io::Result<Attempt> {
    // An interrupted resize may have left its temporary volume behind.
    remove(&auxiliary_path(path, TEMPORARY_VOLUME))?;

    // Nothing needs resizing if the size is right, unless a marker file shows that the last growth
    // was interrupted.
    let current_size = current_size(path)?;
    let was_growth_interrupted = auxiliary_path(path, GROWING_MARKER).exists();
    if current_size == size && !was_growth_interrupted {
        // Check an unused file system, as a machine does at boot. This is quick, unless the kernel
        // has recorded an error.
        if size.is_some()
            && let Some(file) = loop_volume::try_lock(path)?
        {
            check_file_system(&file, path, file_system::SAFE_REPAIRS)?;
        }
        return Ok(Attempt::Done);
    }

    if let Some(TaskLookup { runner_folder, volume_number }) = task_lookup
        && let Some(task) = task_that_blocks_resize(runner_folder, volume_number, size)?
    {
        return Ok(Attempt::InUse(format!("task {}", task.id())));
    }
    let Some(_backup_lock) = try_lock_out_backups(path)? else {
        return Ok(Attempt::InUse("a copy".into()));
    };
    change_size(path, current_size, size, was_growth_interrupted)
}

/// Takes the lock that keeps backups and restores away from the volume at `path`.
///
/// If one of them is running, asks it to stop and returns `None`. It may take hours, and the
/// service would be down all that time. It is started again later.
fn try_lock_out_backups(path: &Path) -> io::Result<Option<File>> {
    let (lock, got_lock) = try_lock(&auxiliary_path(path, BACKUP_LOCK))?;
    if got_lock {
        return Ok(Some(lock));
    }
    // The holder of the lock takes a non-empty lock file as the request to stop.
    lock.set_len(1)?;
    Ok(None)
}

/// Changes the size limit of the volume at `path` from `current_size` to `size`, where `None` means
/// no limit. Grows the volume in place if possible, and otherwise copies its files to a new one.
/// The caller must have made sure that no task or backup uses the volume.
fn change_size(
    path: &Path,
    current_size: Option<u64>,
    size: Option<u64>,
    was_growth_interrupted: bool,
) -> io::Result<Attempt> {
    if let Some(current_size) = current_size {
        let Some(file) = loop_volume::try_lock(path)? else {
            return Ok(Attempt::InUse("a process that has it mounted".into()));
        };
        // Beyond the factor `GROWTH_MAX`, the file system's journal would be too small.
        let sizes_in_place = current_size..=current_size.saturating_mul(GROWTH_MAX);
        if let Some(size) = size
            && sizes_in_place.contains(&size)
        {
            grow(&file, path, size)?;
            return Ok(Attempt::Done);
        }

        // The files must be copied to a new volume. If an earlier growth has enlarged the volume's
        // file but not finished with the file system in it, complete that first.
        if was_growth_interrupted {
            grow(&file, path, current_size)?;
        }
    }

    create_or_rewrite(path, size)?;
    Ok(Attempt::Done)
}

/// Returns the size limit of the volume at `path`, which is the length of its file. Returns `None`
/// if the volume is a plain folder or does not exist.
fn current_size(path: &Path) -> io::Result<Option<u64>> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => Ok(Some(metadata.len())),
        Ok(_) => Ok(None),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Finds a running task that may have the volume open, and so prevents its resize to `new_size`.
/// The task records are in the folder `runner`.
///
/// Tasks that ask for `new_size` do not count. They wait for the same resize, so they cannot have
/// opened the volume yet.
fn task_that_blocks_resize(
    runner: &Path,
    volume_number: u64,
    new_size: Option<u64>,
) -> io::Result<Option<record::TaskFile>> {
    for task in record::all_in(runner)? {
        let uses_volume = task.exit.is_none() && task.order.volumes.contains(&volume_number);
        let requested_size = task.order.sizes.get(&volume_number).copied();
        if uses_volume && requested_size != new_size {
            return Ok(Some(task));
        }
    }
    Ok(None)
}

/// Creates the volume at `path` with this `size`. If it exists, copies its files into a new volume
/// that replaces it.
fn create_or_rewrite(path: &Path, size: Option<u64>) -> io::Result<()> {
    if let Some(bytes) = size
        && !path.exists()
    {
        return loop_volume::create(path, bytes);
    }
    let result = rewrite(path, size);
    // The temporary path now holds the old volume, or after a failure the unfinished new one.
    remove(&auxiliary_path(path, TEMPORARY_VOLUME))?;
    result
}

fn check_file_system(file: &File, path: &Path, flags: &str) -> io::Result<()> {
    file_system::check(file, flags).map_err(|error| {
        io::Error::other(format!(
            "{error}; to repair it, run `flock {0} e2fsck -f {0}` on its node",
            path.display()
        ))
    })
}

/// Enlarges the volume's locked `file` and the file system in it to `bytes`. A marker file exists
/// next to `path` meanwhile, so that the next start notices an interruption and finishes the job.
fn grow(file: &File, path: &Path, bytes: u64) -> io::Result<()> {
    // resize2fs requires a full check first. If an earlier resize2fs was interrupted, it has left
    // errors in its own tables. `e2fsck -p` does not repair these errors, so use `-y` in that case.
    check_file_system(
        file,
        path,
        if auxiliary_path(path, GROWING_MARKER).exists() { "-f -y" } else { "-f -p" },
    )?;
    File::create(auxiliary_path(path, GROWING_MARKER))?;
    sync_folder_of(path)?;
    file.set_len(bytes)?;
    loop_volume::grow_file_system(file, path)?;
    // resize2fs truncates the file if ext4 cannot use a small remainder at its end. Restore the
    // length, because it records the volume's size.
    file.set_len(bytes)?;
    file.sync_all()?;
    fs::remove_file(auxiliary_path(path, GROWING_MARKER))
}

/// Changes the size of the volume at `path` by copying its files into a new volume, and swapping
/// the two atomically. The new volume is a file system of `size` bytes, or a plain folder for
/// `None`.
///
/// The new volume is built at a temporary path next to `path`, which the caller must delete
/// afterwards.
fn rewrite(path: &Path, size: Option<u64>) -> io::Result<()> {
    let new_path = auxiliary_path(path, TEMPORARY_VOLUME);
    let data = count_files(path, None)?;
    if !data.exists {
        // The volume is a file with a file system, but no task has created the data folder in it
        // yet. There is nothing to copy, so start afresh.
        fs::remove_file(path)?;
        return size.map_or(Ok(()), |bytes| loop_volume::create(path, bytes));
    }

    let too_small = || {
        io::Error::other(format!(
            "its data ({}) does not fit: choose a larger `size`",
            units::size(data.bytes)
        ))
    };
    if size.is_some_and(|size| data.bytes > size) {
        return Err(too_small());
    }
    if data.bytes > free_space::left(File::open(path)?)? {
        return Err(io::Error::other(format!(
            "the change needs {} of free disk on its node",
            units::size(data.bytes)
        )));
    }

    // Mount the old and the new volume, unless they are plain folders.
    let old = if path.is_file() { Some(loop_volume::mount(path)?) } else { None };
    let new = match size {
        Some(bytes) => {
            loop_volume::format(&new_path, bytes)?;
            Some(loop_volume::mount(&new_path)?)
        }
        None => None,
    };
    let from =
        old.as_ref().map_or_else(|| path.to_owned(), loop_volume::DetachedMount::data_folder);
    let to = new.as_ref().map_or_else(|| new_path.clone(), loop_volume::DetachedMount::data_folder);
    fs::create_dir(&to)?;
    let target = File::open(&to)?;
    exact_copy::folder(&from, &to).map_err(|error| match error.kind() {
        ErrorKind::StorageFull if size.is_some() => too_small(),
        _ => io::Error::other(format!("cannot copy its files: {error}")),
    })?;

    // Make the new files durable, and then swap the old and the new volume atomically.
    syncfs(target)?;
    renameat_with(CWD, &new_path, CWD, path, RenameFlags::EXCHANGE)?;
    sync_folder_of(path)
}
