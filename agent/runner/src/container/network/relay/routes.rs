//! Decides where the relay forwards a connection or a datagram. The relay is the userspace proxy
//! between the containers of a rootless node and the machine's network.

use crate::container::network::{
    tables::{AllowedSources, PortMapping},
    veth::{DNS_PORT, GATEWAY},
};
use disco_model::base::address_range::{AddressRange, is_private_caller};
use minicbor::{Decode, Encode};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

#[derive(Debug, Encode, Decode)]
pub(super) struct Routes {
    /// The node's address on its machine.
    #[n(0)]
    pub host: IpAddr,
    /// The switch's address in the edge.
    #[n(1)]
    pub switch: Ipv4Addr,
    /// Here `inside` is a port of the switch.
    #[n(2)]
    pub ports: Vec<PortMapping>,
    /// The addresses of other nodes.
    #[n(3)]
    pub nodes: Vec<AddressRange>,
}

/// An address of the machine with a port, and whether that is for UDP.
pub(super) type OpenPort = (SocketAddr, bool);

pub(super) fn address_and_protocol(port: &PortMapping) -> OpenPort {
    (SocketAddr::new(port.address, port.port), port.udp)
}

impl Routes {
    /// Returns the address in the relay's network to which a connection to the machine's port `at`
    /// is forwarded. Returns `None` if `caller` may not use that port.
    pub(super) fn inward(&self, at: OpenPort, caller: IpAddr) -> Option<SocketAddr> {
        let port = self.ports.iter().find(|port| address_and_protocol(port) == at)?;
        let is_private_or_node =
            is_private_caller(caller) || self.nodes.iter().any(|node| node.contains(caller));
        let is_allowed = match port.callers {
            _ if caller.is_loopback() || caller == self.host => true,
            AllowedSources::Everybody => true,
            AllowedSources::Private => is_private_or_node,
            AllowedSources::Nobody => false,
        };
        is_allowed.then_some((self.switch, port.inside).into())
    }

    /// Translates the address that a container has `requested` into the destination on the
    /// machine's network. Returns `None` if the destination is forbidden.
    ///
    /// Containers use `GATEWAY` as the machine's address. They also send DNS queries there, and
    /// these go to the address that `name_server` returns.
    pub(super) fn outward(
        &self,
        requested: SocketAddrV4,
        udp: bool,
        name_server: impl FnOnce() -> IpAddr,
    ) -> Option<SocketAddr> {
        let ip = match *requested.ip() {
            GATEWAY if requested.port() == DNS_PORT => name_server(),
            GATEWAY => self.host,
            ip if ip.is_loopback() => return None,
            ip => ip.into(),
        };
        let to = SocketAddr::new(ip, requested.port());

        // Refuse the ports of the node that lead to a service and are not open to everybody. The
        // relay connects as a local program of the machine, so a container could use them to bypass
        // the rules about which services it may call.
        let is_private = |port: &PortMapping| {
            address_and_protocol(port) == (to, udp) && port.callers != AllowedSources::Everybody
        };
        // A call to 0.0.0.0 would reach programs that listen only on 127.0.0.1.
        let is_forbidden = ip.is_unspecified() || self.ports.iter().any(is_private);
        if is_forbidden { None } else { Some(to) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes(host: &str) -> Routes {
        let host = host.parse().expect("an address");
        let port =
            |port, callers| PortMapping { address: host, port, udp: false, inside: 7, callers };
        let ports = vec![
            port(1, AllowedSources::Everybody),
            port(2, AllowedSources::Private),
            port(3, AllowedSources::Nobody),
        ];
        Routes { host, switch: [10, 77, 252, 1].into(), ports, nodes: Vec::new() }
    }

    #[test]
    fn a_container_reaches_the_machine_but_not_its_loopback_or_the_ports_of_other_services() {
        for (host, wanted, expected) in [
            ("127.64.0.1", "192.0.2.1:443", Some("192.0.2.1:443")),
            ("127.64.0.1", "169.254.77.1:1", Some("127.64.0.1:1")),
            ("127.64.0.1", "169.254.77.1:53", Some("127.0.0.53:53")),
            ("127.64.0.1", "169.254.77.1:2", None),
            ("127.64.0.1", "127.0.0.1:80", None),
            ("10.0.0.5", "10.0.0.5:3", None),
            ("0.0.0.0", "169.254.77.1:80", None),
        ] {
            let address = wanted.parse().expect("an address");
            let to = routes(host).outward(address, false, || [127, 0, 0, 53].into());
            assert_eq!(to.map(|to| to.to_string()).as_deref(), expected, "{wanted}");
        }
    }

    #[test]
    fn a_port_admits_the_callers_that_it_would_with_root() {
        let routes = routes("10.0.0.5");
        for (caller, expected) in [
            ([10, 0, 0, 5], [true, true, true]),
            ([10, 0, 0, 6], [true, true, false]),
            ([203, 0, 113, 1], [true, false, false]),
        ] {
            let admits = |port| routes.inward(((routes.host, port).into(), false), caller.into());
            assert_eq!([1, 2, 3].map(|port| admits(port).is_some()), expected, "{caller:?}");
        }
    }
}
