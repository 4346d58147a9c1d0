//! Where the connections and datagrams of a container go.

use super::{super::channel::RelayMember, inside::GATEWAY};
use crate::container::network::{
    tables::AllowedSources,
    veth::{METADATA, NAMES},
};
use disco_model::{base::address_range::is_private_caller, network::table};
use disco_os::syscall::socket_option;
use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream},
};

/// The name server to use if /etc/resolv.conf lists none (resolv.conf(5)).
const NAME_SERVER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

#[derive(Clone, Copy, Debug)]
pub(super) enum Target {
    /// A port of the container. `host`: the node's own address.
    Inside { port: SocketAddr, callers: AllowedSources, host: IpAddr },
    /// The address that the container wanted to reach. `host`: the node's own address.
    Outside { host: IpAddr, member: Option<&'static RelayMember> },
    /// The name server of the node.
    NameServer,
}

/// Where one connection goes.
pub(super) enum Route {
    To(SocketAddr),
    Names(&'static RelayMember),
    Cluster(&'static RelayMember, SocketAddrV4),
}

impl Target {
    /// Without root, the node knows no addresses of other nodes. It calls its own tasks from the
    /// address that it calls.
    pub(super) fn admits(self, caller: IpAddr) -> bool {
        let Target::Inside { callers, host, .. } = self else { return true };
        let caller = caller.to_canonical();
        callers == AllowedSources::Everybody
            || caller.is_loopback()
            || caller == host
            || callers == AllowedSources::Private && is_private_caller(caller)
    }

    /// Where a connection goes. `None`: the caller may not go there.
    pub(super) fn of(self, visitor: &TcpStream) -> Option<Route> {
        let caller = visitor.peer_addr().ok()?.ip();
        (self.admits(caller) || caller == visitor.local_addr().ok()?.ip()).then_some(())?;
        let Target::Outside { host, member } = self else { return Some(Route::To(self.fixed())) };
        let wanted = original(visitor).ok()?;
        match member {
            Some(member)
                if wanted.port() == NAMES
                    && [table::NAME_SERVER, GATEWAY].contains(wanted.ip()) =>
            {
                Some(Route::Names(member))
            }
            Some(member) if member.is_in_cluster(wanted) => Some(Route::Cluster(member, wanted)),
            Some(member) if member.is_internal => None,
            _ => beyond(wanted.into(), host).map(Route::To),
        }
    }

    /// Where datagrams go.
    pub(super) fn fixed(self) -> SocketAddr {
        match self {
            Target::Inside { port, .. } => port,
            Target::NameServer | Target::Outside { .. } => node_name_servers()[0],
        }
    }
}

/// At least one. Reads the file each time, because the name servers change, for example when a
/// laptop moves to another network.
pub(super) fn node_name_servers() -> Vec<SocketAddr> {
    name_servers(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default())
}

fn name_servers(settings: &str) -> Vec<SocketAddr> {
    let mut named: Vec<IpAddr> = settings
        .lines()
        .filter_map(|line| line.strip_prefix("nameserver")?.trim().parse().ok())
        .collect();
    if named.is_empty() {
        named.push(NAME_SERVER);
    }
    named.into_iter().map(|server| SocketAddr::new(server, NAMES)).collect()
}

/// Translates an address from the container's view to the real address.
fn beyond(wanted: SocketAddr, host: IpAddr) -> Option<SocketAddr> {
    match wanted.ip() {
        // The container has a route that refuses this, but it may have the right to delete that.
        address if address == METADATA && wanted.port() != NAMES => None,
        address if address != IpAddr::V4(GATEWAY) => Some(wanted),
        _ if wanted.port() == NAMES => Some(Target::NameServer.fixed()),
        // Refuse if `host` is unspecified (0.0.0.0). Connecting to that address would reach
        // services that listen only on 127.0.0.1.
        _ => (!host.is_unspecified()).then(|| SocketAddr::new(host, wanted.port())),
    }
}

/// The address that a connection had before nftables changed it.
fn original(visitor: &TcpStream) -> io::Result<SocketAddrV4> {
    const LEVEL_IP: i32 = 0;
    const ORIGINAL: i32 = 80;
    // `struct sockaddr_in`.
    let mut address = [0; 16];
    socket_option(visitor, LEVEL_IP, ORIGINAL, &mut address)?;
    let [_, _, high, low, a, b, c, d, ..] = address;
    Ok(SocketAddrV4::new(Ipv4Addr::new(a, b, c, d), u16::from_be_bytes([high, low])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_container_reaches_the_node_and_its_name_server_at_one_address() {
        let at = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let host = at("127.64.0.1:0").ip();
        assert_eq!(beyond(at("93.184.216.34:443"), host), Some(at("93.184.216.34:443")));
        assert_eq!(beyond(at("169.254.77.1:8080"), host), Some(at("127.64.0.1:8080")));
        assert_eq!(beyond(at("169.254.77.1:8080"), at("0.0.0.0:0").ip()), None);
        assert_eq!(beyond(at("169.254.169.254:80"), host), None);
        assert_eq!(beyond(at("169.254.169.254:53"), host), Some(at("169.254.169.254:53")));
        assert_eq!(name_servers("# none\n"), [at("127.0.0.1:53")]);
        assert_eq!(
            name_servers("search x\nnameserver 127.0.0.53\nnameserver 9.9.9.9\n"),
            [at("127.0.0.53:53"), at("9.9.9.9:53")]
        );
    }
}
