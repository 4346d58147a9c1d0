//! The listening sockets for links and public ports. (A link lets the tasks of one service connect to another service, its target.) This
//! module opens and closes the sockets to match the daemon's table of links. A link listens on a port only if a task of its target can be
//! reached at that port.

use super::{entry, shared::Shared};
use crate::life::runner;
use disco_model::{
    link::{PublishedPort, link_address_on_node},
    runner::{LinkAnswer, LinkRequest},
    task::TaskNumber,
};
use disco_os::syscall::{self, ProcessHandle};
use futures_lite::FutureExt;
use rustix::{
    io::Errno,
    net::{SocketType, sockopt},
};
use smol::{Async, Task};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::{AsFd, OwnedFd},
    rc::Rc,
    time::Duration,
};

/// How long to wait after accept(2) has failed, for example because there are no free file descriptors.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// The index of a link, and a port.
type LinkPort = (u8, u16);

#[derive(Default)]
pub(super) struct Listeners {
    tasks: BTreeMap<TaskNumber, Opened>,
}

/// The open ports of one task's links.
enum Opened {
    /// The task has a network of its own, in which firewall rules redirect the connections of all links to one socket. `accepting` finishes
    /// when the task exits.
    OwnNetwork { ports: BTreeSet<LinkPort>, accepting: Task<()> },
    /// The task shares the node's network, and each port has its own socket at an address of the node. The second field is a future that
    /// finishes when the task exits.
    NodeNetwork(BTreeMap<LinkPort, Task<()>>, Task<()>),
}

impl Listeners {
    /// Opens and closes ports, as the table says. Returns whether something failed and must be tried again soon, for example because a task
    /// has not started yet.
    pub(super) async fn follow(&mut self, shared: &Rc<Shared>) -> bool {
        let setting = shared.setting();
        let mut wanted: BTreeMap<TaskNumber, BTreeSet<LinkPort>> = BTreeMap::new();
        for link in &setting.table.links {
            wanted.entry(link.task).or_default().extend(setting.table.ports_of(&link.target).map(|port| (link.index, port)));
        }
        self.tasks.retain(|task, opened| {
            let (Opened::OwnNetwork { accepting: ending, .. } | Opened::NodeNetwork(_, ending)) = opened;
            wanted.contains_key(task) && !ending.is_finished()
        });
        let mut again = publish_all(shared).await;
        wanted.retain(|task, _| !shared.sleepers.book.borrow().is_asleep(*task));
        for (task, ports) in wanted {
            if let Err(error) = self.open(shared, task, ports).await {
                log::debug!("cannot open the links of task {}: {error}", task.0);
                again = true;
            }
        }
        again
    }

    async fn open(&mut self, shared: &Rc<Shared>, task: TaskNumber, wanted: BTreeSet<LinkPort>) -> io::Result<()> {
        if let Some(Opened::NodeNetwork(open, _)) = self.tasks.get_mut(&task) {
            return open_on_node(shared, task, open, &wanted).await;
        }
        let listen = match self.tasks.get(&task) {
            Some(Opened::OwnNetwork { ports, .. }) if *ports == wanted => return Ok(()),
            known => known.is_none(),
        };
        let request = LinkRequest::Open { task, ports: wanted.iter().copied().collect(), listen };
        let (answer, socket, asked) = runner::begin(&shared.runner, request).await?;
        match (answer, socket) {
            (LinkAnswer::NodeNetwork { pid, started }, _) => {
                let ending = shared.executor.spawn(until_ended(shared.clone(), process(pid, started)?));
                let mut open = BTreeMap::new();
                let opened = open_on_node(shared, task, &mut open, &wanted).await;
                self.tasks.insert(task, Opened::NodeNetwork(open, ending));
                // The runner delays the start of the task's program until this connection is closed, so that the ports are open first.
                drop(asked);
                opened
            }
            (LinkAnswer::Socket { pid, started }, Some(socket)) => {
                // The predecessor has a socket of its own here. The connections that wait there would be reset when it closes that.
                if shared.succession.is_young()
                    && let Err(error) = syscall::prefer_second_listener(&socket)
                {
                    log::warn!("connections of task {} may break while this process takes over: {error}", task.0);
                }
                let accepting = accept_redirected(shared.clone(), socket, task, process(pid, started)?);
                let accepting = shared.executor.spawn(accepting);
                self.tasks.insert(task, Opened::OwnNetwork { ports: wanted, accepting });
                Ok(())
            }
            _ => {
                if let Some(Opened::OwnNetwork { ports, .. }) = self.tasks.get_mut(&task) {
                    *ports = wanted;
                }
                Ok(())
            }
        }
    }
}

/// # Errors
/// The process has ended.
fn process(pid: u32, started: u64) -> io::Result<Async<ProcessHandle>> {
    Async::new_nonblocking(ProcessHandle::open(pid, started)?.ok_or(ErrorKind::NotFound)?)
}

/// Waits until the task's first process has ended.
async fn until_ended(shared: Rc<Shared>, process: Async<ProcessHandle>) {
    let _ = process.readable().await;
    // Trigger an update of the listeners, because the task may be restarted and then needs new sockets.
    shared.has_changed();
}

async fn open_on_node(
    shared: &Rc<Shared>,
    task: TaskNumber,
    open: &mut BTreeMap<LinkPort, Task<()>>,
    wanted: &BTreeSet<LinkPort>,
) -> io::Result<()> {
    open.retain(|port, _| wanted.contains(port));
    for (index, port) in wanted {
        if open.contains_key(&(*index, *port)) {
            continue;
        }
        let setting = shared.setting();
        let link = setting.table.links.iter().find(|link| link.task == task && link.index == *index).ok_or(ErrorKind::NotFound)?;
        let address = SocketAddr::new(link_address_on_node(task, *index).into(), *port);
        let socket = bind(shared, address, SocketType::STREAM).await?;
        let accepting = accept_all(shared.clone(), socket, link.service.clone(), link.target.clone(), *port);
        open.insert((*index, *port), shared.executor.spawn(accepting));
    }
    Ok(())
}

/// Opens the public ports that are missing. Returns whether one has failed.
async fn publish_all(shared: &Rc<Shared>) -> bool {
    let (setting, mut closed) = (shared.setting(), BTreeMap::new());
    for port in setting.table.all_published().filter(|port| !shared.published.borrow().contains_key(port)) {
        match Box::pin(publish(shared, port, &setting.host)).await {
            // Keep the socket only if the port is still wanted, because a newer table may have arrived during `publish`.
            Ok(Some(open)) if shared.setting().table.all_published().any(|wanted| wanted == port) => {
                shared.published.borrow_mut().insert(port.clone(), open);
                shared.switch.has_changed();
            }
            Ok(_) => {}
            Err(error) if port.at.is_some() && is_foreign_address(&error) => {}
            Err(error) => {
                let why = format!("cannot open the public port {}: {error}", port.public);
                shared.facts.borrow_mut().failed("", &port.target, &why, true);
                let since = shared.closed_ports.borrow().get(&why).copied().unwrap_or_else(std::time::Instant::now);
                closed.insert(why, since);
            }
        }
    }
    shared.closed_ports.replace(closed);
    !shared.closed_ports.borrow().is_empty()
}

/// Whether bind(2) has failed because the address is that of another machine.
pub(super) fn is_foreign_address(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::ADDRNOTAVAIL | Errno::AFNOSUPPORT))
}

/// `None`: the port is not for this node.
async fn publish(shared: &Rc<Shared>, port: &PublishedPort, host: &str) -> io::Result<Option<(IpAddr, Task<()>)>> {
    let at = match (&port.at, public_address(host)) {
        (None, at) => at,
        // Such nodes share a machine, and the one with the task needs the port.
        (Some(_), own) if own.is_loopback() => return Ok(None),
        (Some(at), _) => at.trim_matches(['[', ']']).parse().map_err(io::Error::other)?,
    };
    let address = SocketAddr::new(at, port.public);
    let holding = if port.udp {
        shared.executor.spawn(report_datagrams(shared.clone(), bind(shared, address, SocketType::DGRAM).await?, port.clone()))
    } else {
        let socket = bind(shared, address, SocketType::STREAM).await?;
        shared.executor.spawn(accept_all(shared.clone(), socket, String::new(), port.target.clone(), port.port))
    };
    Ok(Some((at, holding)))
}

/// Holds a UDP port. The kernel forwards its datagrams before they reach this socket, so those that arrive here are lost.
async fn report_datagrams(shared: Rc<Shared>, socket: Rc<Async<UdpSocket>>, port: PublishedPort) {
    let _ = sockopt::set_socket_recv_buffer_size(&socket, 0);
    loop {
        if socket.recv_from(&mut [0]).await.is_ok() {
            let why =
                format!("a datagram to port {} was lost: only IPv4 is passed on, between nodes with root and a TUN device", port.public);
            shared.facts.borrow_mut().failed("", &port.target, &why, false);
        }
        async_io::Timer::after(ACCEPT_AGAIN).await;
    }
}

/// A public port is open at all IPv4 addresses of the machine, and also at its IPv6 addresses if `host` is an IPv6 address. A node with a
/// loopback address listens only at that address, because several such nodes share a machine.
fn public_address(host: &str) -> IpAddr {
    match host.trim_matches(['[', ']']).parse() {
        Ok(host) if IpAddr::is_loopback(&host) => host,
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Opens a port, or takes it over from the predecessor. If this process lacks the permission, as it may for ports below 1024, it asks the
/// runner to open the port.
async fn bind<S: From<OwnedFd> + AsFd + 'static>(shared: &Shared, address: SocketAddr, kind: SocketType) -> io::Result<Rc<Async<S>>> {
    let is_udp = kind == SocketType::DGRAM;
    let bound = match shared.succession.take_inherited(address, kind) {
        Some(inherited) => Ok(inherited),
        None if is_udp => UdpSocket::bind(address).map(OwnedFd::from),
        None => TcpListener::bind(address).map(OwnedFd::from),
    };
    let socket = match bound {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let address = address.to_string();
            let request = if is_udp { LinkRequest::BindUdp { address } } else { LinkRequest::Listen { address } };
            runner::ask(&shared.runner, request).await?.1.ok_or(error)?
        }
        bound => bound?,
    };
    if !is_udp {
        // A pool may open all its connections at once. The kernel lowers this backlog to its own limit.
        rustix::net::listen(&socket, i32::MAX)?;
    }
    Ok(shared.succession.keep(Async::new(socket.into())?))
}

/// Accepts connections until the task's first process has ended. Then closes the socket, which would otherwise keep the task's network
/// namespace alive.
async fn accept_redirected(shared: Rc<Shared>, socket: OwnedFd, task: TaskNumber, process: Async<ProcessHandle>) {
    let Ok(listener) = Async::new(TcpListener::from(socket)) else { return };
    let accept = async {
        loop {
            let caller = accept_one(&listener).await;
            let Ok(wanted) = sockopt::ip_original_dst(&caller) else { continue };
            let [.., last] = wanted.ip().octets();
            let setting = shared.setting();
            let Some(link) = setting.table.links.iter().find(|link| link.task == task && last.checked_sub(1) == Some(link.index)) else {
                continue;
            };
            let (serving, service, target) = (shared.clone(), link.service.clone(), link.target.clone());
            let connection = async move { entry::serve(serving, caller, &service, &target, wanted.port(), None).await };
            shared.executor.spawn(connection).detach();
        }
    };
    accept.or(until_ended(shared.clone(), process)).await;
}

async fn accept_all(shared: Rc<Shared>, listener: Rc<Async<TcpListener>>, service: String, target: String, port: u16) {
    loop {
        let caller = accept_one(&listener).await;
        let (serving, service, target) = (shared.clone(), service.clone(), target.clone());
        shared.executor.spawn(async move { entry::serve(serving, caller, &service, &target, port, None).await }).detach();
    }
}

pub(super) async fn accept_one(listener: &Async<TcpListener>) -> Async<TcpStream> {
    loop {
        match listener.accept().await {
            Ok((caller, _)) => return caller,
            Err(_) => drop(async_io::Timer::after(ACCEPT_AGAIN).await),
        }
    }
}
