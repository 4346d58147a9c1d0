//! Connects to the runner, and starts it if it is not running.

use super::Place;
use disco_model::ids::NodeId;
use disco_os::{
    helpers,
    socket_path::SocketPath,
    syscall::{ChildSetup, prepare_child},
};
use smol::Async;
use std::{
    io,
    os::unix::{net::UnixStream, process::CommandExt},
    process::{Command, Stdio},
};

/// Connects to the runner. If the runner is not running, starts it first, unless the service manager is responsible for starting it.
///
/// # Errors
/// The runner cannot be started, or does not listen.
pub async fn connect(place: &Place, node: NodeId) -> io::Result<Async<UnixStream>> {
    let socket = place.socket();
    if place.service.is_some() {
        return Async::<UnixStream>::connect(SocketPath::of(&socket)?.as_path()).await;
    }
    if let Ok(path) = SocketPath::of(&socket)
        && let Ok(stream) = Async::<UnixStream>::connect(path.as_path()).await
    {
        return Ok(stream);
    }
    let place = place.clone();
    let started = helpers::unblock(move || {
        let mut command = Command::new(&place.program);
        // The name that `ps` shows.
        command.arg0("discod");
        prepare_child(&mut command, ChildSetup::default());
        // The runner continues in the background. The command itself exits as soon as the new runner listens on its socket, or when it
        // finds that another runner is already listening.
        command
            .arg("runner")
            .arg("--folder")
            .arg(&place.tasks)
            .arg("--logs")
            .arg(&place.logs)
            .arg("--node")
            .arg(node.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .status()
    });
    let status = started.await?;
    if !status.success() {
        return Err(io::Error::other(format!("`discod runner` ended with {status}")));
    }
    Async::<UnixStream>::connect(SocketPath::of(&socket)?.as_path()).await
}
