//! Finds a node's address on its own machine. Other nodes may know it by a name, or by an address
//! that a router translates.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs, UdpSocket};

/// The address of the machine's end of each connection to a network namespace of Disco. It is the
/// only address that a container reaches without routing.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 1);
/// How the names of these ends begin. Four hexadecimal digits follow.
pub const INTERFACE_PREFIX: &str = "disco";

/// Whether Disco has made the network interface with this name. Its addresses exist on every node,
/// and lead to none from outside.
pub fn is_interface_of_disco(name: &str) -> bool {
    let is_number = |text: &str| text.len() == 4 && text.bytes().all(|it| it.is_ascii_hexdigit());
    name.strip_prefix(INTERFACE_PREFIX).is_some_and(is_number)
}

/// Returns the local IP address on which this node should listen. `host` is the name or address at
/// which other nodes reach it, so this may query a name server. Returns 0.0.0.0 if no interface has
/// that address, as behind NAT or before the network is up, or `::` if `host` is an IPv6 address.
pub fn own_address(host: &str) -> IpAddr {
    let candidates: Vec<IpAddr> = match host.trim_matches(['[', ']']).parse() {
        Ok(ip @ IpAddr::V6(_)) if !is_own(ip) => return Ipv6Addr::UNSPECIFIED.into(),
        Ok(ip) => vec![ip],
        Err(_) => {
            let candidates =
                (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip());
            // Skip loopback addresses, unless the name is `localhost`. Debian and cloud-init give
            // the machine's own name the address 127.0.1.1, which other nodes cannot reach.
            candidates
                .filter(|ip| {
                    !ip.is_loopback() || host == "localhost" || host.ends_with(".localhost")
                })
                .collect()
        }
    };

    // Prefer IPv4.
    candidates
        .into_iter()
        .filter(|ip| is_own(*ip))
        .min_by_key(IpAddr::is_ipv6)
        .unwrap_or(Ipv4Addr::UNSPECIFIED.into())
}

/// Returns whether this machine has the address.
pub fn is_own(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns whether this machine certainly lacks the address. Unlike `!is_own(ip)`, this is false if
/// the test itself fails, for example because no file descriptor is free.
pub fn is_missing(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| is_foreign_address(&error))
}

/// Whether bind(2) has failed because the address is that of another machine, or the kernel has no
/// IPv6.
pub fn is_foreign_address(error: &std::io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EADDRNOTAVAIL | libc::EAFNOSUPPORT))
}

/// Returns `ip` if this machine has it, and otherwise the source address for connections to `ip`.
/// No packet is sent.
pub fn nearest_own(ip: IpAddr) -> Option<IpAddr> {
    if is_own(ip) {
        return Some(ip);
    }
    let socket = UdpSocket::bind((if ip.is_ipv4() { "0.0.0.0" } else { "::" }, 0)).ok()?;
    socket.connect((ip, 1)).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
}

/// Creates an unbound socket for this address's family. With `only_ipv6`, binding it to `::` leaves
/// the same IPv4 port free.
///
/// # Errors
/// As socket(2).
#[cfg(target_os = "linux")]
pub fn unbound(
    address: std::net::SocketAddr,
    kind: rustix::net::SocketType,
    only_ipv6: bool,
) -> std::io::Result<std::os::fd::OwnedFd> {
    use rustix::net::{AddressFamily, SocketFlags, socket_with, sockopt};
    let socket = socket_with(
        if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 },
        kind,
        SocketFlags::CLOEXEC,
        None,
    )?;
    if only_ipv6 {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_interfaces_that_disco_makes_count_as_its_own() {
        let names = ["discofc00", "disco0001", "disco0", "discovery", "eth0"];
        assert_eq!(names.map(is_interface_of_disco), [true, true, false, false, false]);
    }
}
