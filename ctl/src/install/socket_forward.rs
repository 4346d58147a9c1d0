//! Forwards a node's control socket to a socket on this machine. For each connection, a command on
//! the node's machine copies the bytes.
//!
//! The control socket admits only root and the daemon's user. SSH can forward sockets by itself,
//! but sshd opens the remote socket as the login user, and the control socket refuses that user. So
//! `disco` runs `discod __door` on the node's machine as the daemon's user, through sudo or doas.

use super::{session::Session, shell, socket_folder, thread::on_tokio};
use crate::terminal::message::{Failure, FailureContext as _};
use std::{
    fs,
    path::{Path, PathBuf},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    net::{UnixListener, UnixStream},
};

/// A local socket that leads to a remote node's control socket. Dropping this value removes it.
pub struct SocketForward {
    folder: PathBuf,
    socket: PathBuf,
    close: smol::channel::Sender<()>,
}

impl SocketForward {
    /// Creates a local socket that leads to a node's control socket. For each connection, runs
    /// `command` over `session`, which must connect its standard input and output to the node's
    /// socket. `input`, such as sudo's password, is sent to the command first.
    pub(super) async fn open(
        session: Session,
        command: String,
        input: Vec<u8>,
    ) -> Result<SocketForward, Failure> {
        let folder = socket_folder::create().context("cannot make a folder in /tmp")?;
        let socket = folder.join("control.sock");
        let socket_failure = |e: &dyn std::error::Error| {
            Failure::error(format!("cannot make the socket {}", socket.display())).caused_by(e)
        };

        let (close, closed) = smol::channel::bounded::<()>(1);
        let forward = SocketForward { folder, socket: socket.clone(), close };
        let path = socket.clone();
        let opened = on_tokio(async move {
            let listener = UnixListener::bind(path)?;
            tokio::spawn(async move {
                let serve = async {
                    while let Ok((stream, _)) = listener.accept().await {
                        tokio::spawn(copy(session.clone(), command.clone(), input.clone(), stream));
                    }
                };
                let until_closed = async {
                    let _ = closed.recv().await;
                };
                futures_lite::future::or(serve, until_closed).await;
            });
            std::io::Result::Ok(())
        });
        opened.await.map_err(|e| socket_failure(&e))?;
        Ok(forward)
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }
}

impl Drop for SocketForward {
    fn drop(&mut self) {
        self.close.close();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Relays one local connection (`stream`) to `command` on the machine, after sending it `input`. On
/// any failure, the connection is just closed, and the client can connect again.
async fn copy(
    session: Session,
    command: String,
    input: Vec<u8>,
    mut stream: UnixStream,
) -> Option<()> {
    let mut remote = session.attach(shell::command_line(&command)).await?;
    let mut greeting = Vec::new();
    remote.write_all(&input).await.ok()?;

    // Discard the login shell's greeting, up to and including the marker line. Read one byte at a
    // time, so that none of the real data is consumed.
    while !greeting.ends_with(shell::MARK.as_bytes()) {
        greeting.drain(..greeting.len().saturating_sub(shell::MARK.len()));
        greeting.push(remote.read_u8().await.ok()?);
    }
    copy_bidirectional(&mut stream, &mut remote).await.ok().map(drop)
}
