//! Starts the processes `discod links` and `discod ingress`.

use crate::{
    socket_path::SocketPath,
    syscall,
    syscall::{ChildSetup, prepare_child},
};
use std::{
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind},
    os::{
        fd::OwnedFd,
        unix::{
            fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown},
            net::UnixListener,
            process::CommandExt,
        },
    },
    path::Path,
    process::{Command, Stdio},
};

/// The process's socket in the daemon's data dir.
pub const SOCKET: &str = "ingress.sock";
/// The ingress process exits when this file is deleted. The process has no access to the data dir, so it keeps the file open and checks the
/// file's link count.
const LIFE: &str = "ingress.life";

/// Starts the process, and returns when it listens on its socket. `folder` is the data dir. The folder's owner may connect to the socket.
///
/// # Errors
/// The folder cannot be used, or the process does not start.
pub fn start(program: &Path, folder: &Path) -> io::Result<()> {
    let (life, listener) = (make_life(folder)?, listen(folder)?);
    let mut command = Command::new(program);
    // The name that `ps` shows.
    command.arg0("discod").arg("ingress").current_dir("/").stdin(Stdio::from(life)).stdout(Stdio::null());
    prepare_child(&mut command, ChildSetup { descriptor_3: Some(OwnedFd::from(listener)), own_session: false });
    let status = command.status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("`discod ingress` ended with {status}"))) }
}

/// The command that starts `discod links`, unless it is already running. The command ends as soon as that process listens on its socket.
///
/// `folder`: the daemon's data dir. `runner`: the runner's socket.
pub fn links_command(program: &Path, folder: &Path, runner: &Path) -> Command {
    let mut command = Command::new(program);
    // The name that `ps` shows.
    command.arg0("discod");
    prepare_child(&mut command, ChildSetup::default());
    command.arg("links").arg("--folder").arg(folder).arg("--runner").arg(runner).stdin(Stdio::null()).stdout(Stdio::null());
    command
}

/// Replaces the file `LIFE`. If an earlier ingress process has the old file open, deleting that file makes the process exit.
fn make_life(folder: &Path) -> io::Result<File> {
    let path = folder.join(LIFE);
    remove(&path)?;
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    File::open(path)
}

fn listen(folder: &Path) -> io::Result<UnixListener> {
    let path = folder.join(SOCKET);
    remove(&path)?;
    let listener = UnixListener::bind(SocketPath::of(&path)?.as_path())?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    let owner = fs::metadata(folder)?;
    if owner.uid() != syscall::effective_uid() {
        chown(&path, Some(owner.uid()), Some(owner.gid()))?;
        chown(folder.join(LIFE), Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(listener)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
