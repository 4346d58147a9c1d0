//! The listening sockets for links. (A link lets the tasks of one service connect to another
//! service, its target.) This module opens and closes the sockets to match the daemon's table of
//! links. A link listens on a port only if a task of its target can be reached at that port.

use super::entry;
use crate::{lifecycle::runner, links::state::LinksState};
use disco_model::{
    network::link::link_address_on_node,
    services::{
        runner::{LinkAnswer, LinkRequest},
        task::TaskNumber,
    },
};
use disco_os::{
    own_address::unbound,
    syscall::{self, ProcessHandle},
};
use futures_lite::FutureExt;
use rustix::net::{self, SocketType, sockopt};
use smol::{Async, Task};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::{AsFd, OwnedFd},
    rc::Rc,
    time::Duration,
};

/// How long to wait after accept(2) has failed, for example because there are no free file
/// descriptors.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The index of a link, and a port.
type LinkPort = (u8, u16);

#[derive(Default)]
pub(in crate::links) struct Listeners {
    tasks: BTreeMap<TaskNumber, TaskListeners>,
}

/// The open ports of one task's links.
enum TaskListeners {
    /// The task has a network of its own, in which firewall rules redirect the connections of all
    /// links to one socket. `accepting` finishes when the task exits.
    OwnNetwork { ports: BTreeSet<LinkPort>, accepting: Task<()> },
    /// The task shares the node's network, and each port has its own socket at an address of the
    /// node. The second field is a future that finishes when the task exits.
    NodeNetwork(BTreeMap<LinkPort, Task<()>>, Task<()>),
}

impl Listeners {
    /// Opens and closes the ports at which local tasks reach the services that they link to, as the
    /// table says. Returns whether something failed and must be tried again soon, for example
    /// because a task has not started yet.
    pub(in crate::links) async fn apply_table(&mut self, shared: &Rc<LinksState>) -> bool {
        let setting = shared.settings();
        let mut desired: BTreeMap<TaskNumber, BTreeSet<LinkPort>> = BTreeMap::new();
        for link in &setting.table.links {
            desired
                .entry(link.task)
                .or_default()
                .extend(setting.table.ports_of(&link.target).map(|port| (link.index, port)));
        }

        // Close the ports of tasks that have exited or have no links any more.
        self.tasks.retain(|task, opened| {
            let (TaskListeners::OwnNetwork { accepting: until_exit, .. }
            | TaskListeners::NodeNetwork(_, until_exit)) = opened;
            desired.contains_key(task) && !until_exit.is_finished()
        });

        // Open the missing ports, except for sleeping tasks.
        let mut must_retry = false;
        desired.retain(|task, _| !shared.sleepers.demand_tracker.borrow().is_asleep(*task));
        for (task, ports) in desired {
            if let Err(error) = self.open(shared, task, ports).await {
                log::debug!("cannot open the links of task {}: {error}", task.0);
                must_retry = true;
            }
        }
        must_retry
    }

    /// Makes `desired` the open link ports of one task, that is, the ports at which it reaches
    /// other services. For a new task, the runner says whether it has its own network or shares the
    /// node's.
    async fn open(
        &mut self,
        shared: &Rc<LinksState>,
        task: TaskNumber,
        desired: BTreeSet<LinkPort>,
    ) -> io::Result<()> {
        if let Some(TaskListeners::NodeNetwork(open, _)) = self.tasks.get_mut(&task) {
            return open_on_node(shared, task, open, &desired).await;
        }

        // Ask the runner to update the redirects. Only a new task also needs a listening socket.
        let listen = match self.tasks.get(&task) {
            Some(TaskListeners::OwnNetwork { ports, .. }) if *ports == desired => return Ok(()),
            existing => existing.is_none(),
        };
        let request = LinkRequest::Open { task, ports: desired.iter().copied().collect(), listen };
        let (answer, socket, runner_connection) =
            runner::ask_and_keep_connection(&shared.runner, request).await?;

        match (answer, socket) {
            (LinkAnswer::NodeNetwork { pid, started }, _) => {
                let until_exit = shared
                    .executor
                    .spawn(wait_for_exit(shared.clone(), open_process_handle(pid, started)?));
                let mut open = BTreeMap::new();
                let opened = open_on_node(shared, task, &mut open, &desired).await;
                self.tasks.insert(task, TaskListeners::NodeNetwork(open, until_exit));
                // The runner delays the start of the task's program until this connection is
                // closed, so that the ports are open first.
                drop(runner_connection);
                opened
            }
            // The task has its own network, in which all links are redirected to this one socket.
            (LinkAnswer::Socket { pid, started }, Some(socket)) => {
                // During an upgrade, the old proxy process still listens on the same port. Steer
                // all new connections to this socket, because those waiting at the old socket are
                // reset when it closes.
                if shared.hand_over.is_taking_over()
                    && let Err(error) = syscall::prefer_second_listener(&socket)
                {
                    log::warn!(
                        "connections of task {} may break while the new `discod links` process \
                         takes over: {error}",
                        task.0
                    );
                }

                let accepting = accept_redirected(
                    shared.clone(),
                    socket,
                    task,
                    open_process_handle(pid, started)?,
                );
                let accepting = shared.executor.spawn(accepting);
                self.tasks.insert(task, TaskListeners::OwnNetwork { ports: desired, accepting });
                Ok(())
            }
            // The task already has its socket, and the runner has only updated the redirects.
            _ => {
                if let Some(TaskListeners::OwnNetwork { ports, .. }) = self.tasks.get_mut(&task) {
                    *ports = desired;
                }
                Ok(())
            }
        }
    }
}

/// Opens a handle that becomes readable when the process exits.
///
/// # Errors
/// The process has already exited.
fn open_process_handle(pid: u32, started: u64) -> io::Result<Async<ProcessHandle>> {
    Async::new_nonblocking(ProcessHandle::open(pid, started)?.ok_or(ErrorKind::NotFound)?)
}

/// Waits until the task's first process has exited.
async fn wait_for_exit(shared: Rc<LinksState>, process: Async<ProcessHandle>) {
    let _ = process.readable().await;
    // Trigger an update of the listeners, because the task may be restarted and then needs new
    // sockets.
    shared.request_listener_update();
}

/// Opens and closes link ports for a task that shares the node's network, until `open` matches
/// `desired`. Each port gets its own listening socket, whose connections go to the linked service.
async fn open_on_node(
    shared: &Rc<LinksState>,
    task: TaskNumber,
    open: &mut BTreeMap<LinkPort, Task<()>>,
    desired: &BTreeSet<LinkPort>,
) -> io::Result<()> {
    open.retain(|port, _| desired.contains(port));
    // `index` numbers the task's links, and determines the address at which each link listens.
    for (index, port) in desired {
        if open.contains_key(&(*index, *port)) {
            continue;
        }

        let setting = shared.settings();
        let link = setting
            .table
            .links
            .iter()
            .find(|link| link.task == task && link.index == *index)
            .ok_or(ErrorKind::NotFound)?;

        let address = SocketAddr::new(link_address_on_node(task, *index).into(), *port);
        let socket = bind(shared, address, SocketType::STREAM, false).await?;
        let accepting =
            accept_all(shared.clone(), socket, link.service.clone(), link.target.clone(), *port);
        open.insert((*index, *port), shared.executor.spawn(accepting));
    }
    Ok(())
}

/// Opens a TCP or UDP port, or reuses the socket inherited from the process that this one replaces.
/// If this process lacks the permission, as it may for ports below 1024, it asks the runner to open
/// the port. The socket is remembered, so that it can be handed to the next process.
pub(in crate::links) async fn bind<S: From<OwnedFd> + AsFd + 'static>(
    shared: &LinksState,
    address: SocketAddr,
    kind: SocketType,
    only_ipv6: bool,
) -> io::Result<Rc<Async<S>>> {
    let is_udp = kind == SocketType::DGRAM;
    let bound = match shared.hand_over.take_inherited(address, kind) {
        Some(socket) => Ok(socket),
        None => bind_new_socket(address, kind, only_ipv6),
    };

    let socket = match bound {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let address = address.to_string();
            let request = if is_udp {
                LinkRequest::BindUdp { address, only_ipv6 }
            } else {
                LinkRequest::Listen { address, only_ipv6 }
            };
            let (_, socket) = runner::ask(&shared.runner, request).await?;
            socket.ok_or(error)?
        }
        bound => bound?,
    };

    if !is_udp {
        // A pool may open all its connections at once. The kernel lowers this backlog to its own
        // limit.
        net::listen(&socket, i32::MAX)?;
    }
    Ok(shared.hand_over.register_listener(Async::new(socket.into())?))
}

/// Creates a socket and binds it to `address`. A TCP socket gets `SO_REUSEADDR`.
fn bind_new_socket(address: SocketAddr, kind: SocketType, only_ipv6: bool) -> io::Result<OwnedFd> {
    let socket = unbound(address, kind, only_ipv6)?;
    sockopt::set_socket_reuseaddr(&socket, kind != SocketType::DGRAM)?;
    net::bind(&socket, &address)?;
    Ok(socket)
}

/// Accepts the connections that firewall rules in the task's network redirect to `socket`, and
/// forwards each to the linked service. When the task's first process has exited, closes the
/// socket, which would otherwise keep the task's network namespace alive.
async fn accept_redirected(
    shared: Rc<LinksState>,
    socket: OwnedFd,
    task: TaskNumber,
    process: Async<ProcessHandle>,
) {
    let Ok(listener) = Async::new(TcpListener::from(socket)) else { return };
    let accept = async {
        loop {
            let caller = accept_one(&listener).await;

            // Each link has its own IP address, whose last byte is the link's index plus one.
            let Ok(destination) = sockopt::ip_original_dst(&caller) else { continue };
            let [.., last_byte] = destination.ip().octets();
            let setting = shared.settings();
            let Some(link) = setting
                .table
                .links
                .iter()
                .find(|link| link.task == task && last_byte.checked_sub(1) == Some(link.index))
            else {
                continue;
            };

            let state = shared.clone();
            let service = link.service.clone();
            let target = link.target.clone();
            let connection = async move {
                entry::serve(state, caller, &service, &target, destination.port(), None).await
            };
            shared.executor.spawn(connection).detach();
        }
    };

    accept.or(wait_for_exit(shared.clone(), process)).await;
}

/// Accepts connections from the calling `service` for ever, and forwards each to `port` of the
/// service `target`.
pub(super) async fn accept_all(
    shared: Rc<LinksState>,
    listener: Rc<Async<TcpListener>>,
    service: String,
    target: String,
    port: u16,
) {
    loop {
        // Serve each connection in the background. The `None` below lets any task of `target` take
        // it.
        let caller = accept_one(&listener).await;
        let state = shared.clone();
        let service = service.clone();
        let target = target.clone();
        shared
            .executor
            .spawn(async move { entry::serve(state, caller, &service, &target, port, None).await })
            .detach();
    }
}

/// Accepts the next connection, pausing and retrying after errors.
pub(in crate::links) async fn accept_one(listener: &Async<TcpListener>) -> Async<TcpStream> {
    loop {
        match listener.accept().await {
            Ok((caller, _)) => return caller,
            Err(_) => drop(async_io::Timer::after(ACCEPT_RETRY_DELAY).await),
        }
    }
}
