//! Chooses the node's ports that a task gets.
//!
//! Only the kernel knows which ports are free, so we test a port by binding it. We must release the port before the task's program can bind
//! it. Until the program has done so, the port looks free. So the caller passes the ports of all running tasks in `taken`, and we do
//! not choose those as new ports.

use crate::model::service::PortSpec;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket},
    os::fd::OwnedFd,
    thread::sleep,
    time::{Duration, Instant},
};

/// How long to try to get a public port, and the pause between two tries.
const PUBLIC_WITHIN: Duration = Duration::from_secs(1);
const PUBLIC_AGAIN: Duration = Duration::from_millis(20);
/// How many new ports to try.
const TRIES: usize = 64;

enum Bound {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

impl Bound {
    fn open(ip: IpAddr, port: u16, udp: bool) -> io::Result<Bound> {
        if udp { UdpSocket::bind((ip, port)).map(Bound::Udp) } else { TcpListener::bind((ip, port)).map(Bound::Tcp) }
    }

    fn port(&self) -> io::Result<u16> {
        Ok(match self {
            Bound::Tcp(socket) => socket.local_addr()?,
            Bound::Udp(socket) => socket.local_addr()?,
        }
        .port())
    }
}

/// Maps each declared port to a port of the node, at the address that `address` returns. A public port stays the same. Any other port keeps
/// its mapping from `before` if that port is still free, and otherwise gets any free port.
///
/// # Errors
/// A public port is taken, or no port is free. The text is for people.
pub fn assign(
    wanted: &[PortSpec],
    address: impl Fn(&PortSpec) -> IpAddr,
    before: &BTreeMap<u16, u16>,
    taken: &BTreeSet<u16>,
) -> Result<BTreeMap<u16, u16>, String> {
    let mut ports = BTreeMap::new();
    // Keep the sockets open until all ports are found, so that no port is chosen twice.
    let mut sockets = Vec::new();
    for spec in wanted {
        let ip = address(spec);
        if let Some(public) = spec.public {
            match open_public(ip, public, spec.udp) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => return Err(format!("port {public} is in use on this node")),
                // For example, we may not bind this port, but the task's program may. If the program fails too, it reports the error
                // itself.
                Err(_) => {}
                Ok(bound) => sockets.push(bound),
            }
            ports.insert(spec.port, public);
            continue;
        }
        let kept = before.get(&spec.port).filter(|port| !taken.contains(port)).and_then(|port| Bound::open(ip, *port, spec.udp).ok());
        let mut found = kept;
        for _ in 0..TRIES {
            if found.is_some() {
                break;
            }
            let bound = Bound::open(ip, 0, spec.udp).map_err(|error| format!("no free port on {ip}: {error}"))?;
            let port = bound.port().map_err(|error| format!("no free port on {ip}: {error}"))?;
            if taken.contains(&port) {
                // Keep it bound, so that the next try gives another port.
                sockets.push(bound);
            } else {
                found = Some(bound);
            }
        }
        let bound = found.ok_or_else(|| format!("no free port on {ip} within {TRIES} tries"))?;
        ports.insert(spec.port, bound.port().map_err(|error| error.to_string())?);
        sockets.push(bound);
    }
    Ok(ports)
}

/// Binds a public port, and retries for a moment if it is in use. `discod links` may still have the port open, because the service had no
/// task on this node until now.
fn open_public(ip: IpAddr, port: u16, udp: bool) -> io::Result<Bound> {
    let end = Instant::now() + PUBLIC_WITHIN;
    loop {
        match Bound::open(ip, port, udp) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < end => sleep(PUBLIC_AGAIN),
            opened => return opened,
        }
    }
}

/// The address to bind: the node's own, or all addresses if no local interface has the address that other nodes use for this node.
pub fn own_address(host: &str) -> IpAddr {
    let all = IpAddr::from(Ipv4Addr::UNSPECIFIED);
    let ip = match host.trim_matches(['[', ']']).parse() {
        Ok(ip) => ip,
        Err(_) => (host, 0).to_socket_addrs().ok().and_then(|mut found| found.next()).map_or(all, |address| address.ip()),
    };
    if UdpSocket::bind((ip, 0)).is_ok() { ip } else { all }
}

/// Ports of the node that belong to a container. No program listens there: the kernel passes their connections on before it looks for a
/// listener. So the runner keeps each port bound, and no other program can get it.
#[derive(Debug, Default)]
pub struct Reserved {
    _sockets: Vec<OwnedFd>,
}

impl Reserved {
    /// Leaves out a port that another program has taken meanwhile.
    pub fn new(ports: impl Iterator<Item = (SocketAddr, bool)>) -> Reserved {
        Reserved { _sockets: ports.filter_map(|(address, udp)| bind(address, udp).ok()).collect() }
    }
}

/// Unlike std's listener, this does not set SO_REUSEADDR. With this option, another program could bind the port too.
fn bind(address: SocketAddr, udp: bool) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let kind = if udp { SocketType::DGRAM } else { SocketType::STREAM };
    let socket = net::socket_with(family, kind, SocketFlags::CLOEXEC, None)?;
    net::bind(&socket, &address)?;
    Ok(socket)
}
