//! The network of a container on a node that does not run as root.
//!
//! An ordinary user may make a network for a container, but may not connect it with the network of
//! the node. So a process outside the container, the relay, forwards the container's connections. A
//! socket stays in the network in which it was made, even if a process in another network uses it.
//! So the relay has one thread in each of the two networks, and each thread gets the listening
//! sockets of the other network:
//!
//! - The thread in the container's network accepts connections at the ports of the node, and
//!   forwards them to the ports of the container.
//! - The thread in the node's network accepts all connections that the container opens to other
//!   addresses (`inside`), and makes the same connections from the node's network. It hands those
//!   to other services to `discod links` (`member`), and answers DNS (`names`).
//!
//! The relay ends together with the container.

mod connections;
mod inside;
mod member;
mod names;
mod target;

pub(crate) use inside::GATEWAY;
pub(super) use inside::OWN;

use self::{connections::RelayListener, target::Target};
use super::{
    channel,
    channel::{ChildCommand, RelayMember, RelayOrder, RelayPort},
    helper,
    network::tables::PortMapping,
};
use crate::{
    error::{RunnerError, cannot},
    setup::context::TaskResources,
};
use disco_model::services::task::TaskOrder;
use disco_os::{
    syscall,
    syscall::{Fork, ProcessHandle, Resource, wait_for},
};
use futures_lite::future::block_on;
use rustix::thread::{
    CapabilitySet, CapabilitySets, ThreadNameSpaceType, move_into_thread_name_spaces,
    set_capabilities, set_name,
};
use smol::Async;
use std::{
    convert::Infallible,
    fs::File,
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, UdpSocket},
    os::{fd::AsFd, unix::net::UnixStream},
    process::exit,
    sync::mpsc,
    thread,
};

/// Each connection needs two descriptors.
const FILES_MAX: u64 = 4096;

/// Connects the network of the process `first`, which must be in a user namespace of this user.
/// When this returns, the ports are open.
pub(super) fn connect(
    stage: &TaskResources,
    first: u32,
    host: IpAddr,
    doors: &[PortMapping],
    task: &TaskOrder,
) -> Result<(), RunnerError> {
    let port = |door: &PortMapping| RelayPort {
        at: SocketAddr::new(door.address, door.port).to_string(),
        udp: door.udp,
        inside: door.inside,
        callers: door.callers,
    };
    // A socket at `::` takes IPv4 too.
    let is_needed = |door: &&PortMapping| {
        host.is_ipv4()
            || door.address != Ipv4Addr::UNSPECIFIED
            || !doors.contains(&PortMapping { address: Ipv6Addr::UNSPECIFIED.into(), ..**door })
    };
    let order = RelayOrder {
        first,
        host: host.to_string(),
        ports: doors.iter().filter(is_needed).map(port).collect(),
        member: RelayMember::of(task, &stage.folder),
    };
    let (program, control) = helper::beside()?;
    let child = stage.fork_beside(&program, None)?;
    let pid = child.pid;
    child.release().map_err(|failure| cannot("start the relay for its network")(failure.source))?;
    drop(program);
    let sent = channel::send(&control, &ChildCommand::Relay(order))
        .map_err(cannot("tell the relay what to connect"));
    // The relay continues in the background, and is no longer a child of this process.
    wait_for(pid);
    sent.and_then(|()| block_on(channel::answer(control)))
}

/// Runs the relay. The process exits when the container has ended.
///
/// # Errors
/// The network cannot be connected. The error is a message for the user.
pub(super) fn run(order: &RelayOrder, control: &UnixStream) -> Result<Infallible, RunnerError> {
    if let Fork::Parent { .. } = syscall::fork().map_err(cannot("start the relay"))? {
        exit(0);
    }
    syscall::tune_memory();
    let _ = set_name(c"disco-relay");
    let most = syscall::limit(Resource::Nofile).maximum.unwrap_or(FILES_MAX).min(FILES_MAX);
    syscall::set_soft_limit(Resource::Nofile, Some(most))
        .map_err(cannot("raise the number of open files"))?;
    let container = ProcessHandle::of_child(order.first).map_err(cannot("find the container"))?;
    let host: IpAddr =
        order.host.parse().map_err(|_| format!("`{}` is not an address", order.host))?;
    // Each connection uses it, until the process ends.
    let member = order.member.clone().map(|member| &*Box::leak(Box::new(member)));
    let own = member.map_or(OWN, |member| member.address.ip());
    let at_ports = order
        .ports
        .iter()
        .map(|port| open(port, own.into(), host))
        .collect::<Result<Vec<_>, _>>()?;
    // Do this before starting the second thread: only a single-threaded process may enter a user
    // namespace.
    enter(&container, ThreadNameSpaceType::USER)?;
    let (ready, inside) = mpsc::sync_channel(1);
    let namespace =
        container.as_fd().try_clone_to_owned().map_err(cannot("find the container's network"))?;
    let connect_inside = move || {
        let entered =
            enter(&namespace, ThreadNameSpaceType::NETWORK).and_then(|()| inside::set_up(own));
        let is_ready = entered.is_ok();
        let _ = ready.send(entered.and_then(|sockets| give_up_rights().map(|()| sockets)));
        if is_ready {
            connections::pass_on(at_ports, std::future::pending());
        }
    };
    thread::Builder::new()
        .name("inside".into())
        .spawn(connect_inside)
        .map_err(cannot("start a thread"))?;
    let (connections, names) =
        inside.recv().unwrap_or_else(|_| Err("the relay's other thread has panicked".into()))?;
    give_up_rights()?;
    let null = File::options()
        .read(true)
        .write(true)
        .open("/dev/null")
        .map_err(cannot("open /dev/null"))?;
    // Close the task's output pipe, which the relay must not keep open.
    (0..3)
        .try_for_each(|number| syscall::replace_stdio(&null, number))
        .map_err(cannot("close the task's output"))?;
    control.shutdown(Shutdown::Both).map_err(cannot("report that the relay is ready"))?;
    syscall::give_back_memory();
    let names = match member {
        Some(member) => RelayListener::Questions(names, member),
        None => RelayListener::Datagrams(names, Target::NameServer),
    };
    let from_container =
        vec![RelayListener::Connections(connections, Target::Outside { host, member }), names];
    let container = Async::new_nonblocking(container).map_err(cannot("watch the container"))?;
    connections::pass_on(from_container, async {
        let _ = container.readable().await;
    });
    exit(0)
}

/// Opens a port of the node.
fn open(port: &RelayPort, own: IpAddr, host: IpAddr) -> Result<RelayListener, RunnerError> {
    let at: SocketAddr =
        port.at.parse().map_err(|_| format!("`{}` is not an address with a port", port.at))?;
    let target =
        Target::Inside { port: SocketAddr::new(own, port.inside), callers: port.callers, host };
    let opened = match port.udp {
        true => UdpSocket::bind(at).map(|socket| RelayListener::Datagrams(socket, target)),
        false => TcpListener::bind(at).map(|socket| RelayListener::Connections(socket, target)),
    };
    opened.map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => only_root(at.port()).into(),
        _ => cannot(format!("open port {} on this node", at.port()))(error),
    })
}

/// Builds the message that explains why an ordinary user cannot open a port below 1024, and how to
/// fix that.
pub(crate) fn only_root(port: u16) -> String {
    format!(
        "only root can open port {port} of this machine: choose a port above 1023 (`public: \
         8080`, or `8080:{port}` in a Compose file), or allow it with `sudo sysctl \
         net.ipv4.ip_unprivileged_port_start={port}`"
    )
}

fn enter(container: impl AsFd, namespace: ThreadNameSpaceType) -> Result<(), RunnerError> {
    move_into_thread_name_spaces(container.as_fd(), namespace)
        .map_err(cannot("enter the container's network"))
}

/// Drops the capabilities that this thread has in the container's user namespace.
fn give_up_rights() -> Result<(), RunnerError> {
    let none = CapabilitySet::empty();
    let rights = CapabilitySets { effective: none, permitted: none, inheritable: none };
    set_capabilities(None, rights).map_err(cannot("give up its rights"))
}
