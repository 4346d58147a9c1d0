//! Connects to the runner, and starts it if it is not running.

use super::RunnerLocation;
use disco_model::{base::ids::NodeId, services::runner::ResidentProcess};
use disco_os::{helpers, resident, syscall::ChildSetup};
use smol::Async;
use std::{io, os::unix::net::UnixStream, path::Path};

/// Connects to the runner. If the runner is not running, starts it first, unless the service
/// manager is responsible for starting it.
///
/// # Errors
/// The runner cannot be started, or does not listen.
pub(super) async fn connect(place: &RunnerLocation, node: NodeId) -> io::Result<Async<UnixStream>> {
    let socket = place.socket();
    match resident::connect(&socket).await {
        // If the data dir is gone, a new runner would make it again, and start each task twice.
        Err(_) if place.service.is_none() && place.tasks.parent().is_some_and(Path::exists) => {}
        connected => return connected,
    }
    let mut command =
        resident::command(&place.program, ResidentProcess::Runner, ChildSetup::default());
    command
        .arg("--folder")
        .arg(&place.tasks)
        .arg("--logs")
        .arg(&place.logs)
        .arg("--node")
        .arg(node.to_string());
    // The command exits as soon as the new runner listens on its socket, or when it finds that
    // another runner is already listening.
    helpers::unblock(move || resident::launch(command, ResidentProcess::Runner)).await?;
    resident::connect(&socket).await
}
