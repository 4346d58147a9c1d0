//! Redirects a container's connections to its linked services (those that it may call) to Disco's
//! proxy. Only containers without an address in the cluster's network need this. Such containers
//! come from an older release, or start while the cluster is being upgraded from it.
//!
//! The name of each linked service resolves to a loopback address. nftables rules in the
//! container's network namespace redirect all of these to one socket, and the proxy asks the kernel
//! for the original destination. So any port works, even one that a local program listens on.
//!
//! A connection does not succeed unless a task listens on the port, so `until nc -z db 5432` waits.
//! While the proxy is not ready, packets are dropped rather than refused, so that TCP retries.
//!
//! Once the proxy is ready, a connection to a port on which no task listens is refused.

use crate::container::netlink::{
    expressions as nft,
    expressions::{IPV4, Rule},
    features::commit_or_explain,
    namespace::{inside, network_of},
    sets,
    sets::{FULL_MASK, KeyField, Set},
};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use std::{
    io,
    net::{Ipv4Addr, SocketAddrV4},
    os::fd::OwnedFd,
};

const TABLE: &str = "disco-links";
const OPEN: Set<2> =
    Set { table: TABLE, name: "open", key: [KeyField::Destination(FULL_MASK), KeyField::Port] };
/// The socket that receives the connections for all of a container's links. Its address is not
/// among the addresses of the links, which start with 127.80.
const SOCKET: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 81, 0, 1), 1);
/// How many connections may be queued for `discod links` to accept.
const WAITING_MAX: i32 = 256;

/// Creates the nftables rules that redirect a container's connections to linked services to the
/// proxy. No port is open at first, so connections wait until [`open`] is called. Call this from
/// inside the container's network namespace.
///
/// # Errors
/// As netlink(7).
pub(crate) fn make() -> io::Result<()> {
    const TCP: u8 = 6;
    let tcp = || Rule::new(IPV4).transport_is(TCP);
    // The nftables set `OPEN` has the destinations that are redirected to the proxy's `SOCKET`.
    let redirect_open = tcp().require_in_set(OPEN).redirect((*SOCKET.ip()).into(), SOCKET.port());
    // Drop what is still addressed to a linked service's loopback address, because it was not
    // redirected. Otherwise it would reach a program in the container that listens on the same
    // port.
    let drop_closed = to_links().drop();
    // If the proxy is not listening, the kernel answers with a reset. Drop that reset, so that the
    // program tries again. Only the reset that answers a SYN has the sequence number 0 (RFC 9293,
    // 3.5.2).
    let from_proxy_ip = tcp().source().is(&SOCKET.ip().octets());
    let from_proxy = from_proxy_ip.source_port().is(&SOCKET.port().to_be_bytes());
    let drop_reset = from_proxy.sequence_number().is(&[0; 4]).drop();

    let output_chain = |name, kind, priority, rule| {
        nft::chain(IPV4, TABLE, name, kind, nft::OUTPUT, priority, None, vec![rule])
    };
    // Create the table and the set `OPEN`, which starts out empty.
    let mut changes = [vec![nft::table(IPV4, TABLE)], OPEN.make([])].concat();
    // Give each rule a chain: "lead" leads connections to the proxy, "shut" blocks closed ports,
    // and "missing" covers the time in which the proxy is missing.
    changes.extend(output_chain("lead", "nat", -100, redirect_open));
    changes.extend(output_chain("shut", "filter", 0, drop_closed));
    changes.extend(output_chain("missing", "filter", 0, drop_reset));
    commit_or_explain(changes)
}

fn to_links() -> Rule {
    Rule::new(IPV4).destination().masked([255, 255, 0, 0]).is(&[127, 80, 0, 0])
}

/// Lets a container connect to these addresses and `ports` of its linked services. Connections to
/// their other ports are refused from now on. `pid` is a process of the container. If `listen` is
/// set, returns a new listening socket at which the connections arrive.
///
/// # Errors
/// The container has ended, or as netlink(7).
pub(crate) fn open(pid: u32, ports: &[SocketAddrV4], listen: bool) -> io::Result<Option<OwnedFd>> {
    inside(&network_of(pid)?, || {
        // Create the socket first, so that the rules never redirect connections to a socket that
        // does not exist yet.
        let socket = if listen { Some(listener()?) } else { None };
        let mut changes =
            OPEN.replace(ports.iter().map(|at| [at.ip().to_bits(), sets::port(at.port())]));
        changes.extend(nft::replace_rules(IPV4, TABLE, "shut", to_links().reject_with_reset()));
        commit_or_explain(changes)?;
        Ok(socket)
    })
}

fn listener() -> io::Result<OwnedFd> {
    let socket =
        net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    // An earlier `discod links` process may still have its socket open.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    net::bind(&socket, &SOCKET)?;
    net::listen(&socket, WAITING_MAX)?;
    Ok(socket)
}
