//! Opens the node's TCP port, at which other nodes and `disco` reach it.

use super::Config;
use disco_os::own_address::{is_foreign_address, unbound};
use proto::TcpSockets;
use rustix::net::{self, SocketType, sockopt};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
};

/// How many connections over IPv6 may wait to be accepted. The standard library uses the same number.
const BACKLOG: i32 = 128;

/// Listens at `config.listen`. Unless the user has set that address, a server also listens on the
/// other IP family, because a caller may have only that one. Nobody needs to call a device.
///
/// Each family gets a socket of its own. So `net.ipv6.bindv6only` does not matter, and an IPv4 caller
/// never appears with an address like `::ffff:10.0.0.1`.
///
/// # Errors
/// `config.listen` cannot be opened. A failure of the other family is only logged.
pub(crate) fn open_port(config: &Config, is_device: bool) -> io::Result<TcpSockets> {
    if is_device || !config.has_default_listen {
        return TcpSockets::new(TcpListener::bind(config.listen)?, None);
    }
    let first = listen_on_one_family(config.listen)?;

    let all: IpAddr = match config.listen {
        SocketAddr::V4(_) => Ipv6Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv4Addr::UNSPECIFIED.into(),
    };
    let other_address = SocketAddr::new(all, config.listen.port());
    let second = match listen_on_one_family(other_address) {
        Ok(socket) => Some(socket),
        // A kernel without IPv6 refuses this address. That is the owner's choice, and worth no warning.
        Err(error) if is_foreign_address(&error) => None,
        Err(error) => {
            log::warn!("cannot listen on {other_address}, but only on {}: {error}", config.listen);
            None
        }
    };
    TcpSockets::new(first, second)
}

fn listen_on_one_family(address: SocketAddr) -> io::Result<TcpListener> {
    if address.is_ipv4() {
        return TcpListener::bind(address);
    }
    let only_ipv6 = true;
    let socket = unbound(address, SocketType::STREAM, only_ipv6)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &address)?;
    net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}
