//! Connects the HTTP reverse proxy (`discod ingress`) to the tasks of public services, on any node.
//!
//! The ingress sends its requests over a Unix socket. Where possible, it is handed the socket that
//! is connected to the task. Otherwise this process relays the bytes.

use super::entry::{Upstream, connect_upstream};
use crate::links::{
    messages::{UpstreamReply, UpstreamRequest},
    state::LinksState,
    statistics::OUTSIDE_CLIENT,
    transport::relay,
};
use disco_model::services::task::TaskNumber;
use disco_os::{descriptor, frame};
use smol::{Async, lock::Semaphore};
use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read},
    net::TcpStream,
    os::{fd::OwnedFd, unix::net::UnixStream},
    rc::Rc,
};

/// How many connections to one service may be opened at a time. The rest of a burst waits in this
/// process, before its connect timeout starts, instead of at the runner or in the listen backlog of
/// a task.
const CONCURRENT_CONNECTS_MAX: usize = 64;

/// Serves the ingress process's requests for connections to tasks. Each [`UpstreamRequest`] comes
/// with a socket of its own, which gets the answer.
///
/// # Errors
/// The other process has closed the connection.
pub(in crate::links) async fn serve(
    shared: Rc<LinksState>,
    stream: Async<UnixStream>,
) -> io::Result<()> {
    let mut connect_limit: BTreeMap<String, Rc<Semaphore>> = BTreeMap::new();
    loop {
        let reply_socket = Async::new(UnixStream::from(descriptor::receive(&stream).await?))?;
        let Some(request) = frame::receive::<UpstreamRequest>(&mut &stream).await? else {
            return Ok(());
        };

        // Limit the concurrent connection attempts per service, and forget unused limits.
        connect_limit.retain(|_, connect_limit| Rc::strong_count(connect_limit) > 1);
        let connect_limit = connect_limit
            .entry(request.target.clone())
            .or_insert_with(|| Rc::new(Semaphore::new(CONCURRENT_CONNECTS_MAX)))
            .clone();
        let connecting = connect(shared.clone(), request, reply_socket, connect_limit);
        // A broken connection is normal when a visitor disconnects or a task stops.
        shared.executor.spawn(connecting).detach();
    }
}

/// Serves one request from the ingress: connects to a task, and then passes the socket over
/// `stream` or relays the bytes.
async fn connect(
    shared: Rc<LinksState>,
    request: UpstreamRequest,
    stream: Async<UnixStream>,
    connect_limit: Rc<Semaphore>,
) -> io::Result<()> {
    let permit = connect_limit.acquire().await;
    // The ingress sends nothing before the answer, so a read succeeds only if it has given up.
    if stream.get_ref().read(&mut [0]).is_ok() {
        return Ok(());
    }

    if !is_public(&shared, &request) {
        return refuse(&stream, "the service is not public").await;
    }
    if shared.settings().table.targets.get(&request.target).is_some_and(|target| target.is_starting)
    {
        return fail(&shared, &request, &stream, "no task is healthy yet").await;
    }

    // The ingress is not a service.
    let calling_service = None;
    let connected = Box::pin(connect_upstream(
        &shared,
        calling_service,
        &request.target,
        request.port,
        request.preferred_task,
    ))
    .await;
    drop(permit);
    let (task, upstream, _slot) = match connected {
        Ok(connection) => connection,
        Err(error) if error.kind() == ErrorKind::QuotaExceeded => {
            return frame::send(&mut &stream, &UpstreamReply::Full).await;
        }
        Err(error) => return refuse(&stream, &error.to_string()).await,
    };

    shared.statistics.borrow_mut().record_opened(OUTSIDE_CLIENT, &request.target);
    // Inside this async block, `?` leaves only the block. So `record_closed` below is called even
    // after an error.
    let relayed = async {
        match upstream {
            // Pass the socket on, so that `discod ingress` talks to the task directly.
            Upstream::Socket(socket) => {
                frame::send(&mut &stream, &UpstreamReply::Direct { task }).await?;
                descriptor::send(&stream, socket).await
            }
            // The task can scale to zero, so this process must see when the connection closes.
            Upstream::SleepableSocket(socket, _awake_guard) => {
                relay::between_sockets(&shared.buffers, &begin_relay(stream, task).await?, &socket)
                    .await
            }
            // The task is reached over a TLS connection to its node, which is reused afterwards.
            Upstream::Carrier(carrier) => {
                let socket = begin_relay(stream, task).await?;
                let relayed = relay::over_carrier(&shared.buffers, &socket, &carrier).await;
                if relayed.is_ok() {
                    shared.store_idle_carrier(carrier.node, carrier);
                }
                relayed
            }
        }
    }
    .await;
    shared.statistics.borrow_mut().record_closed(OUTSIDE_CLIENT, &request.target);
    relayed
}

/// Tells the ingress that the connection will be relayed over `stream`, and returns the stream for
/// relaying.
async fn begin_relay(
    stream: Async<UnixStream>,
    task: Option<TaskNumber>,
) -> io::Result<Async<TcpStream>> {
    frame::send(&mut &stream, &UpstreamReply::Relayed { task }).await?;
    // Treating this Unix socket as a `TcpStream` is safe: the relay only reads, writes and shuts
    // down, which works the same on all stream sockets.
    Async::new(TcpStream::from(OwnedFd::from(stream.into_inner()?)))
}

/// Allows only the public ports of public services. `discod ingress` parses visitors' input, so it
/// could be compromised, and it must not reach any other service.
fn is_public(shared: &LinksState, request: &UpstreamRequest) -> bool {
    let setting = shared.settings();
    if !setting.table.ingress.contains(&request.target) {
        return false;
    }
    let target = setting.table.targets.get(&request.target);
    target.is_some_and(|target| target.public_ports.contains(&request.port))
}

/// Records a failure in the statistics, and refuses the request.
async fn fail(
    shared: &LinksState,
    request: &UpstreamRequest,
    stream: &Async<UnixStream>,
    reason: &str,
) -> io::Result<()> {
    shared.statistics.borrow_mut().record_failure("", &request.target, reason, true);
    refuse(stream, reason).await
}

async fn refuse(stream: &Async<UnixStream>, reason: &str) -> io::Result<()> {
    frame::send(&mut &*stream, &UpstreamReply::Refused(reason.to_owned())).await
}
