//! Replaces the proxy processes `discod links` (between services) and `discod ingress` (for HTTP
//! from outside) of an old release (commit f15b0fb3). Those processes cannot be told to hand over
//! their sockets or to shut down gracefully, so this module uses workarounds.
//!
//! Each process is configured with a "table" of the services that it serves. A "draining" table
//! makes it close its ports, and exit after its last connection.

use super::ResidentProcesses;
use crate::{
    ingress,
    ingress::ReceivedSockets,
    lifecycle::{ProcessInfo, ProcessSetup, ask, receive_listeners, runner},
    links,
    links::{UpstreamRequest, with_timeout},
};
use disco_model::{
    base::ids::NodeId,
    network::{
        ingress::IngressTable,
        link::{LinkDestination, LinkTable, TaskEndpoint},
    },
    services::{
        runner::{LinkAnswer, LinkRequest, ResidentProcess},
        service::USER_INGRESS,
        task::TaskNumber,
    },
};
use disco_os::{
    descriptor, frame, helpers,
    resident::{self, compat::InspectedProcess},
    syscall,
};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use smol::Async;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    os::unix::net::UnixStream,
    path::Path,
    time::Duration,
};

/// The newest Raft log format that the old release reads.
const OLD_RELEASE_LOG_VERSION: u32 = 7;
const BIND_RETRY_DELAY: Duration = Duration::from_millis(1);
const FAKE_REQUEST_DELAY: Duration = Duration::from_millis(500);
const DOWNGRADE_STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the `ProcessInfo` of an old process. Such a process closes the connection on an unknown
/// message, so this sends a message that it knows.
pub(super) async fn about(role: ResidentProcess, socket: &Path) -> io::Result<ProcessInfo> {
    let stream = resident::connect(socket).await?;
    let pid = match role {
        ResidentProcess::Ingress => {
            resident::compat::pid_of_responder(&stream, &ingress::Message::QuerySockets).await?
        }
        _ => resident::compat::pid_of_responder(&stream, &links::Message::Statistics).await?,
    };
    Ok(ProcessInfo { pid, program: String::new(), is_ready: true })
}

fn inspect(pid: u32) -> io::Result<InspectedProcess> {
    InspectedProcess::open(pid, &[syscall::effective_uid(), USER_INGRESS])
}

/// Takes duplicates of the listening sockets of the old process `pid`, which cannot hand them over
/// itself. Logs a warning and returns `None` on failure, for example if the kernel forbids it.
pub(super) async fn listeners(setup: &ProcessSetup, pid: u32) -> Option<Vec<TcpListener>> {
    let duplicates = async {
        if !setup.is_under_systemd {
            let sockets = helpers::unblock(move || inspect(pid)?.listeners()).await?;
            return Ok(sockets.into_iter().map(TcpListener::from).collect());
        }
        // Under systemd, the proxy processes are started by the runner, Disco's privileged process
        // that also starts containers. So ask the runner to take the sockets.
        match runner::ask_and_keep_connection(&setup.runner, LinkRequest::ListenersOf { pid })
            .await?
        {
            (LinkAnswer::Count(count), _, stream) => receive_listeners(&stream, count).await,
            _ => Err(ErrorKind::InvalidData.into()),
        }
    };

    duplicates
        .await
        .inspect_err(|error| {
            log::warn!(
                "the ports of process {pid} close for a moment, because it cannot hand them over: \
                 {error}"
            )
        })
        .ok()
}

/// Counts the TCP sockets of a process.
async fn tcp_sockets(setup: &ProcessSetup, pid: u32) -> io::Result<usize> {
    if !setup.is_under_systemd {
        return helpers::unblock(move || Ok(inspect(pid)?.tcp_sockets()?.len())).await;
    }
    match runner::ask(&setup.runner, LinkRequest::CountSockets { pid }).await? {
        (LinkAnswer::Count(count), _) => Ok(count),
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

/// Retires an old ingress: closes its ports, and sends it an empty table once it has no
/// connections.
///
/// The empty table lets the process exit. But sent earlier, it would make the process answer the
/// next request on an open connection with 404.
///
/// The old ingress does not ask its clients to reconnect, so a client that never pauses for 30
/// seconds keeps it running.
pub(super) async fn retire_ingress(
    setup: &ProcessSetup,
    to: &Async<UnixStream>,
    sockets: &ReceivedSockets,
    pid: u32,
) -> io::Result<()> {
    for (secure, address) in ports(sockets) {
        close_port(to, secure, address).await?;
    }
    if tcp_sockets(setup, pid).await? == 0 {
        frame::send(&mut &*to, &ingress::Message::Table(IngressTable::default())).await?;
    }
    Ok(())
}

/// Lists the ingress's listening addresses, each with whether it is for HTTPS.
fn ports(sockets: &ReceivedSockets) -> impl Iterator<Item = (bool, SocketAddr)> + use<> {
    let parse = |secure, address: &Option<String>| Some((secure, address.as_ref()?.parse().ok()?));
    [parse(false, &sockets.http), parse(true, &sockets.https)].into_iter().flatten()
}

/// Makes an old ingress close a port, by replacing its listener with a UDP socket, which accepts no
/// connections.
async fn close_port(to: &Async<UnixStream>, secure: bool, address: SocketAddr) -> io::Result<()> {
    let socket =
        net::socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    // The ingress redirects clients to the port of its HTTPS socket, or to 443 if that socket is
    // unbound. So a non-standard port must be kept, by binding the UDP socket to the same number.
    let must_keep_port = secure && ![0, 443].contains(&address.port());
    let same_port = SocketAddr::from((Ipv4Addr::LOCALHOST, address.port()));
    if must_keep_port && net::bind(&socket, &same_port).is_err() {
        // The port is taken, because an earlier call has already sent such a UDP socket.
        return Ok(());
    }
    ingress::send_listener(to, secure, socket).await
}

/// Moves the HTTP and HTTPS ports from the old ingress process to the new one, when the sockets
/// cannot be duplicated. Closes each port in the old process, and binds it again as soon as it is
/// free.
pub(super) async fn move_ports(
    setup: &ProcessSetup,
    old_ingress: &Async<UnixStream>,
    new_ingress: &Async<UnixStream>,
    sockets: &ReceivedSockets,
) -> io::Result<()> {
    for (secure, address) in ports(sockets) {
        close_port(old_ingress, secure, address).await?;
        let socket = loop {
            match ingress::listen(setup, &[address.ip()], address.port(), |error, _| error).await {
                Ok(socket) => break socket,
                Err(_) => drop(async_io::Timer::after(BIND_RETRY_DELAY).await),
            }
        };
        ingress::send_listener(new_ingress, secure, socket).await?;
    }
    Ok(())
}

/// Makes other nodes move their idle TLS connections (carriers) from the replaced `discod links` at
/// `socket` to the new process.
///
/// A node behind NAT cannot be dialed, so it keeps one idle carrier open to this node. It opens
/// another only when that carrier has been used. This function therefore uses each carrier, by
/// making the replaced process request a task that does not exist.
pub(super) async fn use_up_carriers(
    setup: &ProcessSetup,
    socket: &Path,
    table: &LinkTable,
) -> io::Result<()> {
    // Collect the other nodes that run a task, or that are reached through this node.
    let task_nodes =
        table.targets.values().flat_map(|target| &target.endpoints).map(|endpoint| endpoint.node);
    let nodes: BTreeSet<_> = task_nodes
        .chain(table.relayed_nodes.iter().copied())
        .filter(|node| *node != setup.node)
        .collect();

    // Start from a draining table, so that the process's ports stay closed. Add one fake service
    // per node, and list it in `ingress` so that the HTTP proxy may request it.
    let mut fake_table = links::draining_table(table);
    for node in nodes {
        // No real service has a name that starts with a space.
        let name = format!(" {node}");
        fake_table.targets.insert(name.clone(), fake_service_on(node));
        fake_table.ingress.push(name);
    }

    // Pose as the HTTP proxy, and request a connection to each fake service.
    let stream = resident::connect(socket).await?;
    let names = fake_table.ingress.clone();
    links::send_table(setup, &stream, fake_table).await?;
    frame::send(&mut &stream, &links::Message::IngressRequests).await?;
    for target in names {
        // Each request must come with a socket for its answer. Nobody reads it, so send a dummy.
        descriptor::send_with(
            &stream,
            UnixStream::pair()?.0,
            &frame::framed(&UpstreamRequest { target, port: 0, preferred_task: None })?,
        )
        .await?;
    }

    // Give the requests time to start, then remove the fake services again.
    async_io::Timer::after(FAKE_REQUEST_DELAY).await;
    links::send_table(setup, &resident::connect(socket).await?, links::draining_table(table)).await
}

/// Describes a public service whose only task, number 0, supposedly listens on port 0 of `node`.
fn fake_service_on(node: NodeId) -> LinkDestination {
    let task = TaskEndpoint {
        task: TaskNumber(0),
        node,
        address: String::new(),
        ports: BTreeMap::from([(0, 0)]),
        own_network: false,
        routed: None,
    };
    LinkDestination { endpoints: vec![task], public_ports: vec![0], ..LinkDestination::default() }
}

impl ResidentProcesses {
    /// Prepares a downgrade of the daemon to the old release, by undoing the upgrade of `discod
    /// links`.
    ///
    /// After an upgrade, the old release's process may still be draining beside the new one. A
    /// daemon of the old release will look only at the old process's socket. So this makes the old
    /// process serve again, and the new process drain.
    ///
    /// `log_version` is the newest Raft log format that the next daemon reads. If that daemon is
    /// newer than the old release, nothing is done.
    ///
    /// # Errors
    /// A process does not answer.
    pub async fn prepare_for(&self, log_version: u32) -> io::Result<()> {
        let setup = self.setup();
        let files = self.setup().files(ResidentProcess::Links);
        if log_version > OLD_RELEASE_LOG_VERSION {
            return Ok(());
        }
        let Some(table) = self.links.supervisor.table() else {
            return Ok(());
        };

        // Listing the replaced processes also deletes the sockets of those that have exited.
        files.predecessors()?;
        // While the old process runs, it keeps the usual socket name, and the new process has a
        // stand-in socket. If there is no stand-in, there is nothing to undo.
        let Some(temporary_socket) = resident::compat::stand_in(&files) else { return Ok(()) };
        let pid = super::query_process_info(ResidentProcess::Links, &temporary_socket).await?.pid;
        let new_process = resident::connect(&temporary_socket).await?;
        // Record that the new process is no longer the current one.
        resident::compat::demote(&files, pid)?;

        let reactivate = async {
            let old_process = setup.connect(ResidentProcess::Links).await?;
            links::send_table(setup, &old_process, (*table).clone()).await?;
            self.reconnect_ingresses_to_links().await;
            // Give the old process time to apply the table before the new process stops serving.
            async_io::Timer::after(DOWNGRADE_STEP_TIMEOUT / 4).await;
            io::Result::Ok(())
        };
        let reactivated = with_timeout(DOWNGRADE_STEP_TIMEOUT, reactivate).await;

        // The old process can open the public ports only after the new process has closed them. The
        // new process handles messages in order, so query it just to wait until it has done so.
        links::send_table(setup, &new_process, links::draining_table(&table)).await?;
        let closed = with_timeout(
            DOWNGRADE_STEP_TIMEOUT,
            ask::<Vec<links::LinkStatistics>>(&new_process, &links::Message::Statistics),
        )
        .await;
        // Connect the supervisor to the old process, which is the "successor" in a downgrade.
        self.links.supervisor.reconnect_to_successor();
        reactivated.and(closed.map(drop))
    }
}
