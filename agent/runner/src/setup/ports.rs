//! Chooses which ports of the node a task gets.
//!
//! We test whether a port is free by binding it, and then release it for the task's program. Until
//! that program binds the port, it looks free, so callers also pass the ports of all running tasks.
//!
//! A closed connection can hold its port for a minute (TIME-WAIT). A task may get such a port, but
//! its program is not started until the port is free.

use crate::record::TaskFile;
use disco_model::services::service::PortSpec;
use disco_os::port_holder::{self, PortHolder, Socket};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr, TcpListener, UdpSocket},
    os::fd::OwnedFd,
    thread::sleep,
    time::{Duration, Instant},
};

/// How long to keep trying to bind a public port, and the pause between two tries.
const PUBLIC_PORT_TIMEOUT: Duration = Duration::from_secs(1);
const PUBLIC_PORT_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How many new ports to try.
const TRIES: usize = 64;

enum BoundSocket {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

impl BoundSocket {
    fn open(ip: IpAddr, port: u16, udp: bool) -> io::Result<BoundSocket> {
        if udp {
            UdpSocket::bind((ip, port)).map(BoundSocket::Udp)
        } else {
            TcpListener::bind((ip, port)).map(BoundSocket::Tcp)
        }
    }

    fn port(&self) -> io::Result<u16> {
        Ok(match self {
            BoundSocket::Tcp(socket) => socket.local_addr()?,
            BoundSocket::Udp(socket) => socket.local_addr()?,
        }
        .port())
    }
}

/// Maps each `declared` port of a service to a port of the node. `address` returns the IP address
/// to bind for a port.
///
/// A public port is used as declared. Otherwise the task keeps the port of its previous run, if
/// that is still free, or gets any free port. The ports in `taken` belong to other tasks, which may
/// not have bound them yet, so they are never chosen.
///
/// # Errors
/// A public port is taken, or no port is free. The message is meant for the user.
pub(crate) fn assign(
    declared: &[PortSpec],
    address: impl Fn(&PortSpec) -> IpAddr,
    previous_ports: &BTreeMap<u16, u16>,
    taken: &BTreeSet<u16>,
) -> Result<BTreeMap<u16, u16>, String> {
    let mut ports = BTreeMap::new();
    // Keep the sockets open until all ports are found, so that no port is chosen twice.
    let mut sockets = Vec::new();
    for spec in declared {
        let ip = address(spec);
        if let Some(public) = spec.public {
            sockets.extend(claim_public_port(ip, public, spec.udp)?);
            ports.insert(spec.port, public);
            continue;
        }

        let reused = previous_ports
            .get(&spec.port)
            .filter(|port| !taken.contains(port))
            .and_then(|port| BoundSocket::open(ip, *port, spec.udp).ok());
        let bound = match reused {
            Some(bound) => bound,
            None => bind_free_port(ip, spec.udp, taken, &mut sockets)?,
        };
        ports.insert(spec.port, bound.port().map_err(|error| error.to_string())?);
        sockets.push(bound);
    }
    Ok(ports)
}

/// Checks that no other program uses a task's public `port`, and returns a socket that holds it.
/// Returns `None` if the port cannot be bound now, but the task's program may still be able to.
fn claim_public_port(ip: IpAddr, port: u16, udp: bool) -> Result<Option<BoundSocket>, String> {
    match open_public(ip, port, udp) {
        Ok(bound) => Ok(Some(bound)),
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            // A TCP port that only closed connections hold will soon be free.
            let address = SocketAddr::new(ip, port);
            if !udp && is_held_only_by_closed_connections(address) {
                return Ok(None);
            }
            let holder = PortHolder::of(address, udp).unwrap_or(PortHolder::Unknown);
            Err(port_in_use_message(port, holder))
        }
        // Ignore other errors. For example, the runner may lack permission to bind this port even
        // though the task's program has it. If the program cannot bind the port either, it reports
        // the error.
        Err(_) => Ok(None),
    }
}

/// Lets the kernel choose a free port on `ip`, until it chooses one that is not in `taken`. The
/// sockets of rejected ports stay open in `rejected`, so that each try gives another port.
fn bind_free_port(
    ip: IpAddr,
    udp: bool,
    taken: &BTreeSet<u16>,
    rejected: &mut Vec<BoundSocket>,
) -> Result<BoundSocket, String> {
    const ANY_PORT: u16 = 0;
    let no_free_port = |error: io::Error| format!("no free port on {ip}: {error}");
    for _ in 0..TRIES {
        let bound = BoundSocket::open(ip, ANY_PORT, udp).map_err(no_free_port)?;
        let port = bound.port().map_err(no_free_port)?;
        if !taken.contains(&port) {
            return Ok(bound);
        }
        rejected.push(bound);
    }
    Err(format!("no free port on {ip} within {TRIES} tries"))
}

/// Binds a public port, and retries for a moment if it is in use. The process `discod links`
/// listens on the port as long as the service has no task on this node, and might not have closed
/// it yet.
fn open_public(ip: IpAddr, port: u16, udp: bool) -> io::Result<BoundSocket> {
    let end = Instant::now() + PUBLIC_PORT_TIMEOUT;
    loop {
        match BoundSocket::open(ip, port, udp) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < end => {
                sleep(PUBLIC_PORT_RETRY_INTERVAL)
            }
            opened => return opened,
        }
    }
}

/// Returns the TCP ports that the task's program will bind on the node at `ip`, and that the kernel
/// still holds for closed connections. The program must wait until they are free.
pub(crate) fn ports_in_time_wait(task: &TaskFile, ip: IpAddr) -> Vec<SocketAddr> {
    // Check only the ports whose number the service dictates, because Disco picks free numbers for
    // the others. These are the public ports, and all ports of a container (a task with an image).
    // A container gets here only if it uses the node's network, where its ports are not remapped.
    let has_fixed_number =
        |spec: &&PortSpec| !spec.udp && (spec.public.is_some() || task.image.is_some());
    let fixed_ports = task
        .order
        .spec
        .ports
        .iter()
        .filter(has_fixed_number)
        .filter_map(|spec| task.ports.get(&spec.port));
    fixed_ports
        .map(|port| SocketAddr::new(ip, *port))
        .filter(|address| is_in_use(*address) && is_held_only_by_closed_connections(*address))
        .collect()
}

/// Whether the kernel refuses to bind this TCP port because another socket has it.
pub(crate) fn is_in_use(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Whether closed connections have this TCP port, and no program listens on it.
fn is_held_only_by_closed_connections(address: SocketAddr) -> bool {
    only_closed(port_holder::sockets(false), address)
}

/// Returns whether `address` is held by closed connections, and by no listener. A socket without an
/// inode is one that its program has closed.
fn only_closed(sockets: impl Iterator<Item = Socket>, address: SocketAddr) -> bool {
    let holders: Vec<Socket> = sockets
        .filter(|socket| socket.overlaps(address) && (socket.listens || socket.inode == 0))
        .collect();
    !holders.is_empty() && holders.iter().all(|socket| !socket.listens)
}

/// The error of a task whose public port another program has.
pub(crate) fn port_in_use_message(port: u16, holder: impl Display) -> String {
    format!("port {port} is in use on this node: {holder} uses it")
}

/// The ports of the node that are forwarded to a container. No program listens on these ports,
/// because the kernel forwards their connections before it looks for a listener. The ports would
/// therefore look free, so the runner keeps them bound to prevent other programs from taking them.
#[derive(Debug, Default)]
pub(crate) struct ReservedPorts {
    _sockets: Vec<OwnedFd>,
}

impl ReservedPorts {
    /// Binds the ports. Skips any port that another program has already taken.
    pub(crate) fn new(ports: impl Iterator<Item = (SocketAddr, bool)>) -> ReservedPorts {
        ReservedPorts {
            _sockets: ports.filter_map(|(address, udp)| bind(address, udp).ok()).collect(),
        }
    }
}

/// Binds a port. Unlike std's listener, this function does not set SO_REUSEADDR, because with that
/// option another program could bind the port too.
fn bind(address: SocketAddr, udp: bool) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let kind = if udp { SocketType::DGRAM } else { SocketType::STREAM };
    let socket = net::socket_with(family, kind, SocketFlags::CLOEXEC, None)?;
    net::bind(&socket, &address)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_closing_if_it_has_closed_connections_and_no_listener() {
        let line = |local: &str, state: &str, inode: u32| {
            format!("0: {local} 00000000:0000 {state} 0:0 00:0 0 0 0 {inode} 1")
        };
        let closed = line("0200007F:0050", "06", 0);
        let cases = [
            (vec![], false),
            (vec![closed.clone()], true),
            (vec![line("0000000000000000FFFF00000200007F:0050", "06", 0)], true),
            (vec![line("0200007F:0051", "06", 0), line("0300007F:0050", "06", 0)], false),
            (vec![line("0200007F:0050", "01", 7)], false),
            (vec![closed.clone(), line("0300007F:0050", "0A", 7)], true),
            (vec![closed.clone(), line("0200007F:0050", "0A", 7)], false),
            (vec![closed, line(&format!("{}:0050", "0".repeat(32)), "0A", 7)], false),
        ];
        for (table, expected) in cases {
            assert_eq!(
                only_closed(
                    table.iter().filter_map(|line| Socket::parse(line)),
                    ([127, 0, 0, 2], 80).into()
                ),
                expected,
                "{table:?}"
            );
        }
    }
}
