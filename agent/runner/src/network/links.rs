//! Serves the network requests that need the runner's privileges or its knowledge of the tasks,
//! such as binding a low port or reaching into a container's network.
//!
//! Most come from `discod links`, the unprivileged process that forwards connections between
//! services. A link is one service's declared connection to another. The switch is the network
//! namespace that routes the containers' packets.

use super::switch;
use crate::{
    container::network::{link_rules, switch::SharedSwitch},
    health::probe,
    message::Message,
    record::TaskFile,
};
use async_channel::Sender;
use disco_model::{
    base::cow_arc::CowArc,
    network::link::link_address,
    services::{
        runner::{LinkAnswer, LinkRequest, ResidentProcess},
        task::TaskNumber,
    },
};
use disco_os::{
    descriptor, frame, helpers,
    own_address::unbound,
    port_holder::{self, PortHolder},
    resident::{self, ProcessFiles, ProcessRole},
};
use futures_lite::AsyncReadExt;
use rustix::net::{self, SocketType, sockopt};
use smol::Async;
use std::{
    io,
    net::{SocketAddr, SocketAddrV4},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::Path,
    time::Duration,
};

/// The listen backlog: how many connections to a port may be waiting until `discod links` accepts
/// them.
const LISTEN_BACKLOG: i32 = 512;
/// How long a task may take to accept a connection from `disco forward`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

type AnswerWithSocket = (LinkAnswer, Option<OwnedFd>);

/// Handles one `request` of the daemon or of `discod links`. Sends the answer on `stream`, followed
/// by any sockets. A failure becomes the answer `Refused`. `messages` leads to the runner's main
/// loop.
pub(crate) async fn serve(
    stream: &Async<UnixStream>,
    request: LinkRequest,
    daemon_uid: u32,
    switch: &SharedSwitch,
    messages: &Sender<Message>,
) -> io::Result<()> {
    let mut opened_task = None;
    let mut sockets_to_send = Vec::new();
    let start = |process, succession, data_dir, runner_socket| {
        start_resident_process(process, succession, data_dir, runner_socket, daemon_uid)
    };
    let answered = match request {
        // Start `discod links` or the ingress proxy, or a replacement for one of them.
        LinkRequest::Begin { folder, runner } => {
            start(ResidentProcess::Links, ProcessRole::Current, folder, runner).await
        }
        LinkRequest::BeginIngress { folder } => {
            start(ResidentProcess::Ingress, ProcessRole::Current, folder, String::new()).await
        }
        LinkRequest::BeginSuccessor { role, folder, runner } => {
            start(role, ProcessRole::Successor, folder, runner).await
        }

        // Bind a port of the node, or find out which program has it.
        LinkRequest::BindUdp { address, only_ipv6 } => bind_udp(&address, only_ipv6),
        LinkRequest::Listen { address, only_ipv6 } => {
            helpers::unblock(move || listen(&address, only_ipv6)).await
        }
        LinkRequest::Holder { address, udp } => find_port_holder(&address, udp, messages).await,

        // Open a task's links, look up its address, or connect to it.
        LinkRequest::Open { task, ports, listen } => match running_task(task, messages).await {
            // A task with an address in the cluster's network reaches other services directly.
            Some(task) if task.attachment().is_some() => Ok((LinkAnswer::Done, None)),
            Some(task) => {
                opened_task = Some(task.number());
                helpers::unblock(move || open_links(&task, &ports, listen)).await
            }
            None => Ok((LinkAnswer::Refused(format!("task {} does not run", task.0)), None)),
        },
        LinkRequest::Find { task } => Ok((address_of(running_task(task, messages).await), None)),
        LinkRequest::Connect { task, port } => connect(task, port, messages).await,

        // Configure the switch, create sockets in it, or read its traffic counters.
        LinkRequest::Switch { own: switch_address, host } => {
            return switch::serve(stream, switch_address, host, switch, messages).await;
        }
        LinkRequest::Sockets { count, for_visitors } => {
            let created = switch.with(move |switch| switch.sockets(count, for_visitors)).await;
            created.map(|sockets| announce_sockets(sockets, &mut sockets_to_send))
        }
        LinkRequest::SocketOfTask { task, udp } => {
            switch.with(move |switch| switch.socket_of_task(task, udp)).await.map(socket_answer)
        }
        LinkRequest::Traffic => {
            let traffic = switch.with(|switch| switch.traffic()).await;
            traffic.map(|rows| (LinkAnswer::Traffic(rows), None))
        }
    };

    let (answer, socket) =
        answered.unwrap_or_else(|error| (LinkAnswer::Refused(error.to_string()), None));
    frame::send(&mut &*stream, &answer).await?;
    for socket in socket.into_iter().chain(sockets_to_send) {
        descriptor::send(stream, socket).await?;
    }
    if let Some(task) = opened_task {
        report_links_open(task, &answer, stream, messages).await;
    }
    Ok(())
}

/// Tells the runner's main loop that `task` can now connect to the services that it links to. A new
/// task's program waits for that before it starts.
///
/// Call this after a request to set up these links, once its `answer` has been sent on `stream`.
async fn report_links_open(
    task: TaskNumber,
    answer: &LinkAnswer,
    mut stream: &Async<UnixStream>,
    messages: &Sender<Message>,
) {
    match answer {
        LinkAnswer::Refused(_) => return,
        // The task shares the node's network. The process that sent the request, `discod links`,
        // still has to open the sockets through which the task reaches other services. It closes
        // `stream` when it is done, so wait for that.
        LinkAnswer::NodeNetwork { .. } => {
            let _ = stream.read(&mut [0]).await;
        }
        _ => {}
    }
    let _ = messages.send(Message::LinksOpened(task)).await;
}

/// Queues `sockets` in `sockets_to_send`, and returns the answer that announces their number.
fn announce_sockets(sockets: Vec<OwnedFd>, sockets_to_send: &mut Vec<OwnedFd>) -> AnswerWithSocket {
    *sockets_to_send = sockets;
    (LinkAnswer::Count(sockets_to_send.len()), None)
}

/// Returns the answer that passes `socket` to the requester, without naming a task's process.
fn socket_answer(socket: OwnedFd) -> AnswerWithSocket {
    (LinkAnswer::Socket { pid: 0, started: 0 }, Some(socket))
}

async fn running_tasks(messages: &Sender<Message>) -> Vec<CowArc<TaskFile>> {
    let (answer, tasks) = async_channel::bounded(1);
    let _ = messages.send(Message::ListRunningTasks { answer }).await;
    tasks.recv().await.unwrap_or_default()
}

/// Finds out which foreign program listens at `address`, so that the user can be told about the
/// conflict. Answers `Done` if there is none, or if the port belongs to Disco or to one of its
/// tasks on the node's network.
async fn find_port_holder(
    address: &str,
    udp: bool,
    messages: &Sender<Message>,
) -> io::Result<AnswerWithSocket> {
    let address: SocketAddr = address.parse().map_err(io::Error::other)?;
    // Look at the tasks first, so that one that ends meanwhile is not taken for another program.
    let uses_node_port = |task: &CowArc<TaskFile>| {
        let has_port = task.ports.values().any(|port| *port == address.port());
        has_port && !task.order.spec.has_own_network()
    };
    if running_tasks(messages).await.iter().any(uses_node_port) {
        return Ok((LinkAnswer::Done, None));
    }
    Ok(match helpers::unblock(move || PortHolder::of(address, udp)).await {
        None | Some(PortHolder::Disco(_)) => (LinkAnswer::Done, None),
        Some(program) => (LinkAnswer::Holder(program.to_string()), None),
    })
}

async fn running_task(number: TaskNumber, messages: &Sender<Message>) -> Option<TaskFile> {
    let (answer, record) = async_channel::bounded(1);
    let _ = messages.send(Message::FindRunningTask { task: number, answer }).await;
    // The supervisor may still list tasks that have ended, so skip those. The records of such tasks
    // have no network any more, so they would seem to use the node's network.
    record.recv().await.ok()?.filter(|task| task.exit.is_none())
}

/// Connects to `port` of a task from inside the task's network, and returns the socket. This is for
/// `disco forward`, which forwards a user's local port to a task.
async fn connect(
    task: TaskNumber,
    port: u16,
    messages: &Sender<Message>,
) -> io::Result<AnswerWithSocket> {
    // Ask the runner's main loop for access to the task's namespaces, with the same message as for
    // `disco exec`. The main loop counts this as a running job until `JobEnded` below.
    let (answer, target) = async_channel::bounded(1);
    let _ = messages.send(Message::Exec { task, answer }).await;
    let target = target.recv().await.unwrap_or_else(|_| Err("the runner is shutting down".into()));
    let connected = match target {
        Ok(target) => probe::connection(target, port, CONNECT_TIMEOUT).await,
        Err(reason) => Some(Err(reason)),
    };
    let _ = messages.send(Message::JobEnded).await;
    // `connected` is `None` if the attempt was abandoned because the runner is being upgraded.
    let interrupted = || Err("the program that runs the tasks is being replaced: try again".into());
    let socket = connected.unwrap_or_else(interrupted).map_err(io::Error::other)?;
    Ok(socket_answer(socket.into()))
}

/// Starts `discod links` or `discod ingress`, as chosen by `process`, from the runner's own binary.
/// Such a process is called resident because it keeps running when the daemon restarts.
/// `succession` says whether it starts as the active process, or as the successor of a running one.
async fn start_resident_process(
    process: ResidentProcess,
    succession: ProcessRole,
    data_dir: String,
    runner_socket: String,
    daemon_uid: u32,
) -> io::Result<AnswerWithSocket> {
    let start = move || {
        // Each of the two programs has its own files in the data folder.
        let files = ProcessFiles { folder: Path::new(&data_dir), role: process };
        let binary = Path::new("/proc/self/exe");
        let binary_sha256 = resident::own_program()?.as_str();
        files.start(succession, binary, binary_sha256, Path::new(&runner_socket), daemon_uid)
    };
    helpers::unblock(start).await?;
    // This answer comes without a socket.
    Ok((LinkAnswer::Done, None))
}

/// Lets a container without an address in the cluster's network connect to the services that it
/// links to. Each of `ports` is the index of a link and a port of that service.
///
/// Firewall rules in the container redirect these connections to one listening socket, which is
/// returned if `listen` is set. For a task without such rules, the answer is `NodeNetwork`, and the
/// requester must open the links itself.
fn open_links(task: &TaskFile, ports: &[(u8, u16)], listen: bool) -> io::Result<AnswerWithSocket> {
    if !task.has_link_rules() {
        return Ok((LinkAnswer::NodeNetwork { pid: task.pid, started: task.started }, None));
    }
    let ports: Vec<SocketAddrV4> =
        ports.iter().map(|(index, port)| SocketAddrV4::new(link_address(*index), *port)).collect();
    Ok(match link_rules::open(task.pid, &ports, listen)? {
        Some(socket) => (LinkAnswer::Socket { pid: task.pid, started: task.started }, Some(socket)),
        None => (LinkAnswer::Done, None),
    })
}

/// Answers how `discod links` can reach a task. The argument is `None` if the task is not running.
fn address_of(task: Option<TaskFile>) -> LinkAnswer {
    let Some(task) = task else { return LinkAnswer::Refused("the task does not run".into()) };

    // The container is connected to the switch, and has an address there.
    if let Some(switched) = task.switch_attachment {
        return LinkAnswer::InSwitch(switched.address);
    }
    // The container is connected directly to the node. `own` is the container's address, which
    // earlier releases did not record.
    if let Some(direct_connection) = task.network {
        return match direct_connection.own {
            Some(address) => LinkAnswer::Address(address),
            None => LinkAnswer::Refused(
                "the task was started by an earlier release: restart its service".into(),
            ),
        };
    }
    // The task shares the node's network.
    LinkAnswer::NodeNetwork { pid: task.pid, started: task.started }
}

/// Opens a TCP listener at `address` for a process that may not bind ports below 1024 itself, and
/// returns it as the answer. With `only_ipv6`, the address `::` leaves the IPv4 port free.
fn listen(address: &str, only_ipv6: bool) -> io::Result<AnswerWithSocket> {
    let address: SocketAddr = address.parse().map_err(io::Error::other)?;
    let socket = unbound(address, SocketType::STREAM, only_ipv6)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &address)
        .map_err(|error| port_holder::explain(error.into(), address.port()))?;
    net::listen(&socket, LISTEN_BACKLOG)?;
    Ok(socket_answer(socket))
}

fn bind_udp(address: &str, only_ipv6: bool) -> io::Result<AnswerWithSocket> {
    let address: SocketAddr = address.parse().map_err(io::Error::other)?;
    let socket = unbound(address, SocketType::DGRAM, only_ipv6)?;
    net::bind(&socket, &address)?;
    Ok(socket_answer(socket))
}
