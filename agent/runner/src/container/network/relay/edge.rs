//! The "edge": a network namespace that stands in for the machine on a rootless node, where
//! containers cannot be connected to the machine's real network.
//!
//! All outgoing traffic of containers is routed to the edge, and is redirected there to the sockets
//! of the relay process, which repeats it on the machine. The kernel's connection tracking
//! remembers the original destination.

use super::{
    connections,
    pings::{self, ECHO_REPLY, EchoRequest},
};
use crate::container::{
    netlink::{
        expressions as nft,
        expressions::{IPV4, Rule},
        features::commit_or_explain,
        namespace::inside,
        socket::{self, Attributes, Message, find},
    },
    network::veth::{self, GATEWAY},
};
use disco_os::own_address::unbound;
use rustix::net::{SocketType, netlink::NETFILTER};
use std::{
    cell::RefCell,
    fs::{self, File},
    io::{self, ErrorKind},
    net::{SocketAddr, SocketAddrV4, TcpListener, UdpSocket},
    os::fd::OwnedFd,
};

const TABLE: &str = "relay";
const RELAY_ADDRESS: SocketAddrV4 = SocketAddrV4::new(GATEWAY, 1);
const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// Entering the network costs more than making a socket.
const SOCKETS_AT_ONCE: usize = 16;

/// Redirects all TCP, UDP and ICMP traffic that leaves the containers to the relay's sockets, so
/// that the relay can repeat it on the machine's network. Call this inside the "edge", the network
/// namespace that stands in for the machine on a rootless node.
pub(in crate::container::network) fn catch_outgoing() -> io::Result<()> {
    veth::configure_loopback()?;
    let catch = |protocol| {
        Rule::new(IPV4).transport_is(protocol).redirect(GATEWAY.into(), RELAY_ADDRESS.port())
    };
    let mut changes = nft::fresh_table(IPV4, TABLE);

    // The priority -90 puts this chain after the port forwarding of `tables`, so connections to
    // forwarded ports go back to the containers instead.
    let rules = vec![catch(TCP), catch(UDP), Rule::new(IPV4).transport_is(ICMP).dnat_to(GATEWAY)];
    changes.extend(nft::chain(IPV4, TABLE, "outgoing", "nat", nft::PREROUTING, -90, None, rules));
    commit_or_explain(changes)?;
    // The kernel must not give a sender's port to another flow while the relay still remembers it.
    for name in ["udp_timeout", "udp_timeout_stream"] {
        fs::write(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"), "120")?;
    }
    // Otherwise the kernel would answer the pings for all addresses.
    fs::write("/proc/sys/net/ipv4/icmp_echo_ignore_all", "1")
}

/// Makes the relay's sockets in the edge.
pub(super) struct Edge {
    network: File,
    unused: RefCell<Vec<OwnedFd>>,
}

impl Edge {
    pub(super) fn new(network: File) -> Edge {
        Edge { network, unused: RefCell::default() }
    }

    /// The sockets that get what containers send out: TCP, UDP and ICMP.
    pub(super) fn listen(&self) -> io::Result<(TcpListener, UdpSocket, UdpSocket)> {
        let bind = |udp| connections::listen((RELAY_ADDRESS.into(), udp));
        inside(&self.network, || {
            Ok((bind(false)?.into(), bind(true)?.into(), pings::socket(SocketType::RAW)?))
        })
    }

    /// Returns an unconnected TCP socket in the edge's network namespace. Sockets are created in
    /// batches, because entering the namespace costs more than creating one.
    pub(super) fn tcp_socket(&self) -> io::Result<OwnedFd> {
        let mut unused = self.unused.borrow_mut();
        if unused.is_empty() {
            let socket = |_| unbound(RELAY_ADDRESS.into(), SocketType::STREAM, false);
            *unused = inside(&self.network, || (0..SOCKETS_AT_ONCE).map(socket).collect())?;
        }
        Ok(unused.pop().expect("it was just filled"))
    }

    pub(super) fn udp_socket(&self, to: SocketAddr) -> io::Result<UdpSocket> {
        let socket = inside(&self.network, || UdpSocket::bind((GATEWAY, 0)))?;
        socket.connect(to).map(|()| socket)
    }

    /// Where the datagrams of a sender were meant to go.
    pub(super) fn destination_of_datagrams(&self, sender: SocketAddr) -> io::Result<SocketAddrV4> {
        let [from, to] = [RELAY_ADDRESS.port(), sender.port()].map(u16::to_be_bytes);
        self.destination(sender, Attributes::default().with(1, &[UDP]).with(2, &from).with(3, &to))
    }

    pub(super) fn destination_of_ping(
        &self,
        sender: SocketAddr,
        request: &EchoRequest,
    ) -> io::Result<SocketAddrV4> {
        let reply = Attributes::default().with(1, &[ICMP]).with(4, &request.identifier());
        self.destination(sender, reply.with(5, &[ECHO_REPLY]).with(6, &[0]))
    }

    /// Asks the kernel's connection tracking where a container at `sender` originally sent its
    /// packet, before the packet was redirected to the relay.
    ///
    /// The relay listens at `GATEWAY`, so the connection's reply direction is known: from `GATEWAY`
    /// to `sender`. The kernel finds the connection by that. `ports` has the protocol and ports of
    /// the reply direction, encoded as `CTA_TUPLE_PROTO` (linux/netfilter/nfnetlink_conntrack.h).
    fn destination(&self, sender: SocketAddr, ports: Attributes) -> io::Result<SocketAddrV4> {
        const GET: u16 = 1 << 8 | 1;
        const ORIGINAL: u16 = 1;
        const REPLY: u16 = 2;
        const ADDRESSES: u16 = 1;
        const PORTS: u16 = 2;
        const SOURCE_IP: u16 = 1;
        const DESTINATION_IP: u16 = 2;
        const DESTINATION_PORT: u16 = 3;
        let SocketAddr::V4(sender) = sender else { return Err(ErrorKind::Unsupported.into()) };
        let empty = Attributes::default;
        let addresses =
            empty().with(SOURCE_IP, &GATEWAY.octets()).with(DESTINATION_IP, &sender.ip().octets());
        let reply = empty().nest(ADDRESSES, addresses).nest(PORTS, ports);
        let query =
            Message::new(GET, 0, Attributes::with_header(&[IPV4, 0, 0, 0]).nest(REPLY, reply));
        let answer = inside(&self.network, || socket::call(NETFILTER, query))?;
        let parse = || {
            let original = find(answer.get(4..)?, &[ORIGINAL])?;
            let ip: [u8; 4] = *find(original, &[ADDRESSES, DESTINATION_IP])?.first_chunk()?;
            // A ping has no port, and gets 0.
            let port = find(original, &[PORTS, DESTINATION_PORT]).and_then(<[u8]>::first_chunk);
            Some(SocketAddrV4::new(ip.into(), port.map_or(0, |port| u16::from_be_bytes(*port))))
        };
        parse().ok_or_else(|| ErrorKind::InvalidData.into())
    }
}
