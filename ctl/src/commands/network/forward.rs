//! `disco forward SERVICE PORT[:LOCALPORT]`: makes a service's port available at 127.0.0.1 on this
//! machine.
//!
//! For each local connection, `disco` opens a separate connection to the cluster, so that a stalled
//! connection does not block the others.

use crate::{
    cluster::client::Client,
    commands::{services::service::find, session::ClusterSession},
    folder::context::Context,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        text::plain,
    },
    web,
};
use async_io::Async;
use futures_lite::{AsyncReadExt as _, AsyncWriteExt as _, future::zip};
use proto::{Spawner, v1};
use std::{
    io::ErrorKind,
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    sync::Arc,
    time::Duration,
};

/// `PIECE` is the number of bytes in one message. `AHEAD` is the number of messages that may be
/// queued.
const PIECE: usize = 16 * 1024;
const AHEAD: usize = 4;
/// The maximum number of simultaneous connections. Further connections wait until one ends.
const CONNECTIONS_MAX: usize = 16;

/// The target of the forwarding, and what each local connection needs to open its own tunnel there.
struct Forward {
    context: Context,
    spawner: Spawner,
    out: Out,
    task: String,
    port: u16,
}

/// Runs `disco forward`: listens at `local_port` of 127.0.0.1, and tunnels each connection to
/// `port` of `service` until interrupted. `service` may also name a single task.
pub async fn run(
    mut session: ClusterSession,
    spawner: &Spawner,
    service: &str,
    port: u16,
    local_port: u16,
) -> Result<Exit, Failure> {
    let task = session.service_name(service).await?;
    let error_title = format!("cannot forward port {port} of `{}`", plain(&task));
    let status = session.client.status(false).await.context(&error_title)?;
    session.remember(&status).await;
    let is_task =
        status.services.iter().flat_map(|service| &service.tasks).any(|listed| listed.id == task);
    if !is_task {
        find(&status.services, &task)?;
    }

    let listener = listen(port, local_port).context(&error_title)?;
    let address = listener
        .get_ref()
        .local_addr()
        .map_err(|error| Failure::error(error_title.as_str()).because(error.to_string()))?;
    let forward = Arc::new(Forward {
        context: session.context,
        spawner: spawner.clone(),
        out: session.out,
        task,
        port,
    });

    // Find out now whether the port answers, instead of failing later when the first local program
    // connects.
    forward.open().await.context(&error_title)?;
    if session.out.json {
        session.out.line(&serde_json::json!({ "address": address.to_string(), "service": forward.task, "port": port }))?;
    } else {
        session.out.say(format!(
            "{address} on this machine leads to port {port} of `{}`; press Ctrl-C to stop",
            plain(&forward.task)
        ));
    }

    let serve_connection = |socket: Async<TcpStream>| {
        let forward = forward.clone();
        async move {
            if let Err(failure) = forward.carry(&socket).await {
                forward.out.say(format!("a connection was closed: {}", failure.in_one_line()));
                // Reset the connection instead of closing it: the local program must not mistake a
                // truncated answer for a complete one.
                let _ = rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO));
            }
        }
    };
    web::accept_each(listener, spawner, CONNECTIONS_MAX, serve_connection).await
}

/// Listens at `local_port` of 127.0.0.1. If that fails, the error suggests another local port,
/// derived from the service's `port`.
fn listen(port: u16, local_port: u16) -> Result<Async<TcpListener>, Failure> {
    Async::<TcpListener>::bind((Ipv4Addr::LOCALHOST, local_port)).map_err(|error| {
        let suggested = if port < 1024 {
            port + 8000
        } else {
            port.checked_add(10_000).unwrap_or_else(|| port - 10_000)
        };
        let hint = format!("choose another port of this machine, like `{port}:{suggested}`");
        let reason = match error.kind() {
            ErrorKind::AddrInUse => {
                format!("another program of this machine uses port {local_port}")
            }
            ErrorKind::PermissionDenied => {
                format!("only root may open port {local_port} of this machine")
            }
            _ => error.to_string(),
        };
        Failure::error(reason).hint(hint)
    })
}

/// An open connection to the task: its sending half and its receiving half.
type Ends = (async_channel::Sender<v1::TunnelPiece>, tonic::Streaming<v1::TunnelPiece>);

impl Forward {
    /// Opens a tunnel to the task's port, over a new connection to the cluster.
    async fn open(&self) -> Result<Ends, Failure> {
        let mut client = Client::open(&self.context, &self.spawner)?;
        let start =
            v1::TunnelPiece { task: self.task.clone(), port: self.port.into(), data: Vec::new() };
        let (sender, pieces) = async_channel::bounded(AHEAD);
        let replies = client.tunnel(&start, pieces).await.context("the task cannot be reached")?;
        Ok((sender, replies))
    }

    /// Relays data between the local `socket` and a new tunnel to the task, until both directions
    /// are finished. Either side may close its sending half and keep receiving.
    async fn carry(&self, mut socket: &Async<TcpStream>) -> Result<(), Failure> {
        let (sender, mut replies) = self.open().await?;

        let mut reader = socket;
        let send = async {
            let mut data = vec![0; PIECE];
            // A message without data tells the task that the local program has finished sending.
            // The channel stays open until the task has finished sending, too.
            while let Ok(bytes) = reader.read(&mut data).await {
                let piece = v1::TunnelPiece { data: data[..bytes].to_vec(), ..Default::default() };
                if sender.send(piece).await.is_err() || bytes == 0 {
                    return;
                }
            }
            // The local program has aborted the connection.
            sender.close();
        };

        let connection_lost =
            |status| Failure::negative("lost the connection to the task").because_of(&status);

        // Copy the task's data to the local program. The result is `true` if the task has only
        // finished sending, and may still be reading.
        let receive = async {
            loop {
                match replies.message().await {
                    Ok(Some(piece)) if piece.data.is_empty() => {
                        let _ = socket.get_ref().shutdown(Shutdown::Write);
                        return Ok(true);
                    }
                    // The local program may close the connection before it has read everything.
                    Ok(Some(piece)) => {
                        let written = socket.write_all(&piece.data).await;
                        if written.is_err() {
                            return Ok(false);
                        }
                    }
                    Ok(None) => {
                        let _ = socket.get_ref().shutdown(Shutdown::Both);
                        return Ok(false);
                    }
                    Err(status) => {
                        let _ = socket.get_ref().shutdown(Shutdown::Read);
                        return Err(connection_lost(status));
                    }
                }
            }
        };

        let ((), task_may_still_read) = zip(send, receive).await;
        if task_may_still_read? {
            // End our half, and wait until the node ends the call. Returning at once would drop
            // `replies`, which cancels the call and loses the data that is still on its way.
            sender.close();
            while replies.message().await.map_err(connection_lost)?.is_some() {}
        }
        Ok(())
    }
}
