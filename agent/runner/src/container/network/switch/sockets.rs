//! Opens sockets and devices in the switch, the network namespace that routes between the node's
//! containers. They are passed to the unprivileged process `discod links`, which runs the name
//! server and the proxy but may not enter that namespace. Call these functions inside the switch.

use super::{super::veth::DNS_PORT, NODES, PROXY_PORT, rules::MARK_PROXY, sysctl};
use disco_model::network::table::NAME_SERVER;
use disco_os::syscall;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use std::{fs::File, io, net::SocketAddrV4, os::fd::OwnedFd};

const LISTEN_BACKLOG: i32 = 4096;
/// Room for some thousand questions that come at once.
const DNS_RECEIVE_BUFFER_BYTES: usize = 2 << 20;

/// Opens four descriptors for `discod links`: the name server's UDP and TCP sockets, the proxy's
/// listener, and the file from which it reads the number of conntrack entries.
///
/// The caller is the runner, the privileged process that starts containers. The runner keeps the
/// sockets open too. So while `discod links` restarts, new clients are queued instead of refused.
/// If the runner restarts, it opens new sockets beside the old ones, which `discod links` still
/// uses.
pub(super) fn open_listeners() -> io::Result<Vec<OwnedFd>> {
    // Closing the old listeners would reset the connections that are queued there. From Linux 5.14
    // on, this setting makes the kernel move them to the new listeners.
    let _ = sysctl::set("ipv4/tcp_migrate_req", "1");
    let bound = |kind, port| {
        let socket = socket(kind)?;
        // The old sockets may still be bound to the same port.
        sockopt::set_socket_reuseaddr(&socket, true)?;
        sockopt::set_socket_reuseport(&socket, true)?;
        net::bind(&socket, &SocketAddrV4::new(NAME_SERVER, port))?;
        io::Result::Ok(socket)
    };
    let listening = |port| {
        bound(SocketType::STREAM, port)
            .and_then(|socket| Ok(net::listen(&socket, LISTEN_BACKLOG).map(|()| socket)?))
    };
    let dns_socket = bound(SocketType::DGRAM, DNS_PORT)?;
    // Enlarge the receive buffer. On a rootless node this call fails, and the default size stays.
    let _ = sockopt::set_socket_recv_buffer_size_force(&dns_socket, DNS_RECEIVE_BUFFER_BYTES);
    Ok(vec![
        dns_socket,
        listening(DNS_PORT)?,
        listening(PROXY_PORT)?,
        File::open("/proc/sys/net/netfilter/nf_conntrack_count")?.into(),
    ])
}

/// Opens a new queue of the TUN device that carries the switch's packets to other nodes.
pub(super) fn to_nodes() -> io::Result<OwnedFd> {
    // The connections between nodes use BBR if the kernel has it. It is often a module, which only
    // root's request loads.
    let _ = sockopt::set_tcp_congestion(socket(SocketType::STREAM)?, "bbr");
    syscall::open_tun(NODES).map(OwnedFd::from)
}

/// Creates a TCP socket for a connection to a task. Unless it is `for_visitors`, it is marked as
/// the proxy's, which may also reach ports that are not public.
pub(super) fn to_tasks(for_visitors: bool) -> io::Result<OwnedFd> {
    let socket = socket(SocketType::STREAM)?;
    if !for_visitors {
        syscall::mark_socket(&socket, MARK_PROXY)?;
    }
    Ok(socket)
}

pub(super) fn socket(kind: SocketType) -> io::Result<OwnedFd> {
    Ok(net::socket_with(
        AddressFamily::INET,
        kind,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?)
}
