//! The hidden command `discod __fill`: unpacks an archive (tar) that arrives on its standard input into a new volume.
//!
//! As for layers of images, a second process with few rights reads the archive. The volume gets its name when all files are on the disk.

use super::{
    order::{receive, send},
    tree::Tree,
    unpack::{Limited, Unfinished, enter},
};
use crate::drivers::{
    runner::{
        layers,
        storage::{self, COPY_LOCK, beside, sized},
        wire::VolumeAnswer,
    },
    syscall::{self, Fork},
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

/// `arguments`: the path that the volume gets, and its size in bytes if it has one. The folder around it exists.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    syscall::tune_memory();
    let (Ok(mut daemon), Some(path)) =
        (io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from), arguments.next().map(PathBuf::from))
    else {
        return ExitCode::FAILURE;
    };
    let size = arguments.next().and_then(|bytes| bytes.to_str()?.parse().ok());
    let answer = match fill(&path, size, &daemon).and_then(|()| storage::look(&path)) {
        Ok(data) => VolumeAnswer::Data(data),
        Err(error) => VolumeAnswer::Refused(sized::with_size(error.to_string(), size)),
    };
    if send(&mut daemon, &answer).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn fill(volume: &Path, size: Option<u64>, from: &UnixStream) -> io::Result<()> {
    // The child watches the free space of the node's disk through this file. It must not get a descriptor of a folder, which would give it
    // access to the other volumes.
    let disk = File::create(beside(volume, COPY_LOCK)).and_then(|_| File::open(beside(volume, COPY_LOCK)))?;
    let path = &sized::enter(volume, size)?;
    let new = beside(path, "new");
    layers::delete(&new)?;
    fs::create_dir(&new)?;
    let unfinished = Unfinished { folder: File::open(&new)?, path: new.clone() };
    let (mut messages, sender) = io::pipe()?;
    let child = match syscall::fork()? {
        Fork::Parent { child } => child,
        Fork::Child => {
            drop(messages);
            exit(read_archive(unfinished, from, disk, sender).map_or(1, |()| 0))
        }
    };
    drop(sender);
    let message = receive::<Option<String>>(&mut messages);
    let status = syscall::wait_for(child);
    let filled = match message? {
        Some(None) => {
            rustix::fs::syncfs(&unfinished.folder).map_err(io::Error::from).and_then(|()| fs::rename(&new, path)).and_then(|()| {
                // Make the volume's name durable, so that it survives a power cut.
                File::open(path.parent().unwrap_or(path))?.sync_all()
            })
        }
        Some(Some(why)) => Err(io::Error::other(why)),
        None => Err(io::Error::other(format!("the process that reads the data ended early ({status:?})"))),
    };
    if filled.is_err() {
        layers::delete(&new)?;
    }
    filled
}

/// The work of the child process. Sends the parent process the reason for a failure, or `None`.
fn read_archive(unfinished: Unfinished, from: &UnixStream, disk: File, mut sender: PipeWriter) -> io::Result<()> {
    let filled = enter(unfinished).and_then(|root| {
        let archive = BufReader::with_capacity(64 * 1024, Limited::new(from, disk, u64::MAX));
        Tree::of_volume(OwnedFd::from(root), &mut |_| Ok(())).fill(archive)
    });
    send(&mut sender, &filled.err().map(|error| error.to_string()))
}
