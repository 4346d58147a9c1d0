//! The hidden command `discod __fill`: reads a tar archive from standard input and unpacks it into
//! a new volume.
//!
//! A second process with few privileges reads the archive, in the same way that image layers are
//! unpacked. The files go into a temporary folder, which is renamed to the volume's path when all
//! files are on the disk.

use super::{
    tree::TarExtractor,
    unpack::{LimitedReader, UnfinishedFolder, enter_sandbox},
};
use crate::{
    storage,
    storage::{BACKUP_LOCK, auxiliary_path, loop_volume, open_lock_file, owners},
};
use disco_model::services::runner::VolumeAnswer;
use disco_os::{
    folder,
    frame::blocking::{receive, send},
    syscall,
    syscall::Fork,
    user_namespace::IdMap,
};
use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, BufReader, PipeWriter},
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
    path::{Path, PathBuf},
    process::{ExitCode, exit},
};

/// Runs the process that fills a new volume from a tar archive. Standard input is a socket to the
/// daemon, which sends the archive and gets the volume's size or an error in return.
///
/// `arguments` are the path of the new volume and, optionally, its size limit in bytes. The parent
/// folder must exist.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    syscall::tune_memory();
    let Ok(mut daemon) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else {
        return ExitCode::FAILURE;
    };
    let Some(path) = arguments.next().map(PathBuf::from) else { return ExitCode::FAILURE };
    let size = arguments.next().and_then(|bytes| bytes.to_str()?.parse().ok());
    let answer =
        match import_volume(&path, size, &daemon).and_then(|()| storage::measure_volume(&path)) {
            Ok(data) => VolumeAnswer::Data(data),
            Err(error) => {
                VolumeAnswer::Refused(loop_volume::explain_size_limit(error.to_string(), size))
            }
        };
    if send(&mut daemon, &answer).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Unpacks the tar archive that `daemon` sends into a new volume at the path `volume`, with the
/// size limit `size`. The archive may be hostile, so a confined child process reads it. The files
/// get the volume's name only once all are on the disk, and are deleted if unpacking fails.
fn import_volume(volume: &Path, size: Option<u64>, daemon: &UnixStream) -> io::Result<()> {
    // The child checks the free space through `disk`, which can be any open file on the node's
    // disk. A folder would give the child access to the other volumes, so use the volume's lock
    // file. Create that file, and then reopen it read-only.
    let disk = open_lock_file(&auxiliary_path(volume, BACKUP_LOCK))
        .and_then(|_| File::open(auxiliary_path(volume, BACKUP_LOCK)))?;
    // `path` is where the data goes: `volume` itself, or for a volume with a size limit, a folder
    // in its mounted file system.
    let path = &loop_volume::mount_if_needed(volume, size)?;
    // A rootless node needs a user namespace to set the files' owners.
    owners::enter_namespace_for_restore(volume, IdMap::Root)?;

    // A child process unpacks the archive into a temporary folder.
    let temporary_folder = auxiliary_path(path, "new");
    folder::delete(&temporary_folder)?;
    fs::create_dir(&temporary_folder)?;
    let unfinished =
        UnfinishedFolder { folder: File::open(&temporary_folder)?, path: temporary_folder.clone() };
    let (mut messages, sender) = io::pipe()?;
    let child = match syscall::fork()? {
        Fork::Parent { child } => child,
        Fork::Child => {
            drop(messages);
            exit(read_archive(unfinished, daemon, disk, sender).map_or(1, |()| 0))
        }
    };
    drop(sender);

    // The child sends one message with its error, if any. So `Some(None)` is a message without an
    // error, and the temporary folder becomes the volume. `None` means that the child exited
    // without sending a message.
    let message = receive::<Option<String>>(&mut messages);
    let status = syscall::wait_for(child);
    let result = match message? {
        Some(None) => sync_and_rename(&unfinished, path),
        Some(Some(reason)) => Err(io::Error::other(reason)),
        None => Err(io::Error::other(format!(
            "the process that reads the data exited unexpectedly ({status:?})"
        ))),
    };
    if result.is_err() {
        folder::delete(&temporary_folder)?;
    }
    result
}

/// Renames the folder `unfinished` to `path`. Syncs its files before, and the new name afterwards,
/// so that a power cut cannot leave an incomplete volume.
fn sync_and_rename(unfinished: &UnfinishedFolder, path: &Path) -> io::Result<()> {
    rustix::fs::syncfs(&unfinished.folder)?;
    fs::rename(&unfinished.path, path)?;
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

/// Runs in the child process: confines itself to the folder `unfinished`, and unpacks the archive
/// from `daemon` into it. `disk` is any file on the node's disk, for checking the free space.
///
/// Sends one message to the parent process: the reason for a failure, or `None` on success.
fn read_archive(
    unfinished: UnfinishedFolder,
    daemon: &UnixStream,
    disk: File,
    mut sender: PipeWriter,
) -> io::Result<()> {
    let result = enter_sandbox(unfinished).and_then(|root| {
        // Only the free disk space limits the size of the archive.
        let archive =
            BufReader::with_capacity(64 * 1024, LimitedReader::new(daemon, disk, u64::MAX));
        // Folder actions relate a folder to the lower layers of an image. A volume has no layers.
        let mut ignore_folder_actions = |_| Ok(());
        TarExtractor::of_volume(OwnedFd::from(root), &mut ignore_folder_actions).extract(archive)
    });
    send(&mut sender, &result.err().map(|error| error.to_string()))
}
