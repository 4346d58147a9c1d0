//! `disco forward`: carries a connection from the user's machine to a port of a task.

use super::{
    exec::{FoundTask, explain, find, keep_awake, number_of},
    logs::Replies,
};
use crate::drivers::{api::Api, peers::keeping};
use disco_model::query::Principal;
use futures_lite::{AsyncReadExt, AsyncWriteExt, Stream, StreamExt, stream};
use proto::{
    v1,
    wire::refusal::{invalid, refuse},
};
use smol::{Async, lock::SemaphoreGuardArc};
use std::{
    net::{Shutdown, TcpStream},
    sync::Arc,
};
use tonic::{Status, Streaming};

pub(crate) type TunnelStream = Replies<v1::TunnelPiece>;

/// The maximum number of data bytes in one message.
pub(super) const PIECE: usize = 16 * 1024;

/// Serves `disco forward`: opens a tunnel to the task and port that the first message of `input`
/// names. The task can be on any node.
///
/// # Errors
/// No such task is running, the task's node cannot be reached, or the task does not accept the
/// connection.
pub(crate) async fn serve_on_any_node(
    api: &Arc<Api>,
    principal: Principal,
    mut input: Streaming<v1::TunnelPiece>,
) -> Result<TunnelStream, Status> {
    let start = start_of(&mut input).await?;
    open(api, principal, start, input).await
}

/// Opens a tunnel to the port of the task or service that `start` names, on whichever node it runs.
/// `input` is the data for the task; the returned stream is the data from it.
pub(super) async fn open(
    api: &Arc<Api>,
    principal: Principal,
    start: v1::TunnelPiece,
    input: impl Stream<Item = Result<v1::TunnelPiece, Status>> + Send + Unpin + 'static,
) -> Result<TunnelStream, Status> {
    // `unreachable_message` is the error text to use if the task's node cannot be reached.
    let FoundTask { task, node, address, unreachable: unreachable_message } =
        find(api, principal, &start.task).await?;
    let start = v1::TunnelPiece { task, ..start };
    if node == api.node {
        return connect(api, &start, input).await;
    }
    // Relay the tunnel to the task's node. The permit counts against this node's limit of tunnels.
    let permit = acquire_tunnel_permit(api)?;
    let inputs = stream::once(start).chain(input.map_while(Result::ok));
    let output = api
        .peers
        .task_tunnel(node, &address, inputs)
        .await
        .map_err(|status| explain(unreachable_message, status))?;
    // The returned stream holds the permit until it is dropped.
    Ok(Box::pin(keeping(permit, output)))
}

/// Opens a tunnel that a manager has forwarded. The task must be running on this node.
///
/// # Errors
/// The task is not running on this node, or does not accept the connection.
pub(crate) async fn here(
    api: &Arc<Api>,
    mut input: Streaming<v1::TunnelPiece>,
) -> Result<TunnelStream, Status> {
    let start = start_of(&mut input).await?;
    connect(api, &start, input).await
}

async fn start_of(input: &mut Streaming<v1::TunnelPiece>) -> Result<v1::TunnelPiece, Status> {
    let first = input.message().await?;
    first
        .filter(|piece| !piece.task.is_empty())
        .ok_or_else(|| refuse("invalid", "the first message must specify a task"))
}

fn acquire_tunnel_permit(api: &Api) -> Result<SemaphoreGuardArc, Status> {
    api.tunnels.try_acquire_arc().ok_or_else(|| {
        refuse("busy", "this node already serves as many `disco forward` connections as it can")
    })
}

/// The part of a connection that reads from the task.
struct Reading {
    task: Arc<Async<TcpStream>>,
    /// The async task that writes the user's data to the connection. It ends when the user's side
    /// of the connection is closed.
    writing: smol::Task<()>,
    has_ended: bool,
    _permit: SemaphoreGuardArc,
}

/// Connects to the port of a task on this node, as `start` names it. Writes `input` to the
/// connection, and returns a stream of what the task sends. In both directions, an empty piece
/// means the end of the data. The task is kept from being put to sleep while `input` is open.
async fn connect(
    api: &Arc<Api>,
    start: &v1::TunnelPiece,
    mut input: impl Stream<Item = Result<v1::TunnelPiece, Status>> + Send + Unpin + 'static,
) -> Result<TunnelStream, Status> {
    let number = number_of(&start.task)?;
    let port = u16::try_from(start.port).map_err(|_| invalid("port", &start.port.to_string()))?;
    // The permit counts against this node's limit of tunnels, until the returned stream is dropped.
    let permit = acquire_tunnel_permit(api)?;
    let awake = keep_awake(api, number).await?;

    let task = api
        .links
        .connect_inside(number, port)
        .await
        .map_err(|reason| refuse("not_found", format!("task {}: {reason}", start.task)))?;
    // Ignore an error: this option only improves speed.
    let _ = task.get_ref().set_nodelay(true);
    let task = Arc::new(task);

    let write_half = task.clone();
    let writing = api.peers.spawner().0.spawn(async move {
        let _awake = awake;
        while let Some(Ok(piece)) = input.next().await {
            let written = match piece.data.is_empty() {
                true => write_half.get_ref().shutdown(Shutdown::Write),
                false => (&*write_half).write_all(&piece.data).await,
            };
            if written.is_err() {
                break;
            }
        }
        // Close both directions, which also ends the returned stream. Ignore the error: `shutdown`
        // fails if the task has closed the connection already.
        let _ = write_half.get_ref().shutdown(Shutdown::Both);
    });

    let reading = Reading { task, writing, has_ended: false, _permit: permit };
    Ok(Box::pin(stream::unfold(reading, |mut reading| async move {
        if reading.has_ended {
            // The user may still send data. Ending this stream would cancel `writing`, so wait
            // until `writing` has finished.
            (&mut reading.writing).await;
            return None;
        }
        let mut data = vec![0; PIECE];
        let read = (&*reading.task).read(&mut data).await;
        let piece = read
            .map_err(|error| {
                refuse("unavailable", format!("the connection to the task was lost: {error}"))
            })
            .map(|bytes| {
                data.truncate(bytes);
                v1::TunnelPiece { data, ..Default::default() }
            });
        reading.has_ended = piece.as_ref().map_or(true, |piece| piece.data.is_empty());
        Some((piece, reading))
    })))
}
