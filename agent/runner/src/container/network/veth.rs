//! Connects a network namespace to its machine with a veth pair: `eth0` inside, and `discoNNNN` on
//! the machine. There is no bridge. The machine has a route to the namespace's address instead.
//! The kernel removes the pair together with the namespace.
//!
//! The namespace belongs to one container, or is the one that routes between a node's containers.

use crate::{
    container::netlink::{
        features,
        namespace::inside,
        routes::{
            LOOPBACK, NEW_RULE, address, address_in_subnet, create_veth_pair, index_of,
            prohibit_route, route, route_in, up,
        },
        socket::{Attributes, Message, NEW, ROUTE_PROTOCOL, send_requests},
    },
    error::{RunnerError, cannot},
};
use disco_model::network::table::RANGE_MASK;
use disco_os::syscall::interface_addresses;
use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

pub(crate) use disco_os::own_address::{GATEWAY, INTERFACE_PREFIX};

/// The possible /16 prefixes of the containers' addresses. Containers get the first prefix that the
/// node does not use itself.
const RANGES: [[u8; 2]; 4] = [[10, 77], [10, 177], [172, 29], [192, 168]];
/// The address of a cloud's metadata service, which hands out the machine's credentials. Containers
/// must not reach it, except for the port `DNS_PORT`: at Google and Oracle, the machine's name server
/// has the same address.
pub(crate) const METADATA: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);
/// The same at AWS and at Hetzner, for IPv6.
pub(crate) const METADATA_6: [Ipv6Addr; 2] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
];
/// The DNS port.
pub(crate) const DNS_PORT: u16 = 53;
/// As `GATEWAY`, for IPv6.
pub(super) const GATEWAY_6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
/// How the IPv6 addresses of containers begin if the node uses IPv6 itself.
pub(super) const PREFIX_6: [u16; 4] = [0xfdd1, 0x5c0d, 0x15c0, 1];
/// How they begin if they serve only for the connections that a container makes.
pub(in crate::container) const OUTGOING_PREFIX_6: [u16; 4] = [0xfdd1, 0x5c0d, 0x15c0, 2];
const TRIES: u16 = 256;
const FORWARDING_6: &str = "/proc/sys/net/ipv6/conf/all/forwarding";

/// A routing table.
const DNS_ROUTING_TABLE: u8 = 53;

/// The node's end of a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::container) struct HostInterface {
    pub number: u16,
    /// The address of the container.
    pub address: Ipv4Addr,
    /// A second address, if the node needs IPv6.
    pub address_6: Option<Ipv6Addr>,
}

/// Returns the name of the machine's end of a veth pair.
///
/// The `number` also forms the last two bytes of the namespace's address. The kernel refuses a
/// second interface with the same name, so no two namespaces get the same address, even if several
/// nodes run on one machine.
pub(super) fn interface_name(number: u16) -> String {
    format!("{INTERFACE_PREFIX}{number:04x}")
}

impl HostInterface {
    pub(in crate::container) fn new(
        [first, second]: [u8; 2],
        number: u16,
        has_ipv6: bool,
    ) -> HostInterface {
        let [third, fourth] = number.to_be_bytes();
        let address_6 = has_ipv6.then(|| Ipv6Addr::new(0xfdd1, 0x5c0d, 0x15c0, 0, 0, 0, 0, number));
        HostInterface { number, address: Ipv4Addr::new(first, second, third, fourth), address_6 }
    }

    /// Rebuilds the description of a running container's interface from the container's address,
    /// whose last two bytes are the interface's number. `host` is the node's address.
    pub(in crate::container) fn from_container_address(
        container_address: Ipv4Addr,
        host: IpAddr,
    ) -> HostInterface {
        let [first, second, third, fourth] = container_address.octets();
        HostInterface::new([first, second], u16::from_be_bytes([third, fourth]), needs_ipv6(host))
    }

    /// Connects a container's `network` namespace straight to the machine. This is for a container
    /// without an address in the cluster's network. Uses the interface number `preferred`, or one
    /// of the next ones if it is taken. `host` is the node's address.
    pub(in crate::container) fn connect_container(
        network: &File,
        preferred: u16,
        host: IpAddr,
    ) -> Result<HostInterface, RunnerError> {
        HostInterface::connect(
            network,
            range(),
            (0..TRIES).map(|offset| preferred.wrapping_add(offset)),
            host,
        )
    }

    /// Connects the namespace `network` to the current one with a veth pair, and configures this
    /// side. The pair gets the first of `numbers` that no interface has yet. The namespace's
    /// address is the /16 prefix `range` followed by that number. `host` is the node's address,
    /// which helps to decide whether IPv6 is needed.
    pub(in crate::container) fn connect(
        network: &File,
        range: [u8; 2],
        numbers: impl Iterator<Item = u16>,
        host: IpAddr,
    ) -> Result<HostInterface, RunnerError> {
        for number in numbers.filter(|number| ![0, u16::MAX].contains(number)) {
            match send_requests(
                ROUTE_PROTOCOL,
                &[create_veth_pair(
                    &interface_name(number),
                    hardware_address(number),
                    network,
                    None,
                )],
            ) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    return Err(features::lacks("virtual Ethernet devices (VETH)").into());
                }
                made => made.map_err(cannot("make its network interface (veth)"))?,
            }
            let link = HostInterface::new(range, number, needs_ipv6(host));
            return link.open().map(|()| link).map_err(cannot("connect its network with the node"));
        }
        Err("this node has no free address for its network".into())
    }

    /// Configures the machine's end of the veth pair: gives it the gateway's address, adds routes
    /// to the other end, and turns on forwarding.
    fn open(self) -> io::Result<()> {
        let name = interface_name(self.number);
        let index = index_of(&name)?;
        // Let the node's own programs reach the container from loopback addresses. The rules in
        // `tables` block the other direction.
        fs::write(format!("/proc/sys/net/ipv4/conf/{name}/route_localnet"), "1")?;
        send_requests(
            ROUTE_PROTOCOL,
            &[address(index, GATEWAY.into()), route(index, self.address.into(), None)],
        )?;
        self.open_ipv6()?;
        self.enable_forwarding()
    }

    /// Gives the machine's end its IPv6 address and route, if the pair has IPv6.
    pub(super) fn open_ipv6(self) -> io::Result<()> {
        let Some(address_6) = self.address_6 else { return Ok(()) };
        let index = index_of(&interface_name(self.number))?;
        send_requests(
            ROUTE_PROTOCOL,
            &[address(index, GATEWAY_6.into()), route(index, address_6.into(), None)],
        )
    }

    /// Makes the machine forward packets. Its sysctl files may turn that off again at any update of
    /// a package.
    pub(super) fn enable_forwarding(self) -> io::Result<()> {
        turn_on("/proc/sys/net/ipv4/ip_forward")?;
        if self.address_6.is_some() {
            keep_routes()?;
            turn_on(FORWARDING_6)?;
        }
        Ok(())
    }

    pub(in crate::container) fn addresses(self) -> impl Iterator<Item = IpAddr> {
        [IpAddr::V4(self.address)].into_iter().chain(self.address_6.map(IpAddr::V6))
    }
}

/// Whether the machine forwards IPv6 packets.
pub(crate) fn is_forwarding_ipv6() -> bool {
    fs::read_to_string(FORWARDING_6).is_ok_and(|value| value.trim() != "0")
}

pub(crate) fn stop_forwarding_ipv6() -> io::Result<()> {
    fs::write(FORWARDING_6, "0")
}

fn turn_on(setting: &str) -> io::Result<()> {
    if fs::read_to_string(setting)?.trim() == "0" { fs::write(setting, "1") } else { Ok(()) }
}

/// Keeps the machine's IPv6 default route when forwarding is turned on. A machine that forwards
/// IPv6 packets ignores router advertisements, and so loses its default route, unless `accept_ra`
/// is 2 (ip-sysctl in the kernel's documentation).
fn keep_routes() -> io::Result<()> {
    for interface in fs::read_dir("/proc/sys/net/ipv6/conf")? {
        let setting = interface?.path().join("accept_ra");
        if fs::read_to_string(&setting).is_ok_and(|value| value.trim() == "1") {
            fs::write(setting, "2")?;
        }
    }
    Ok(())
}

/// Whether containers need IPv6: other nodes reach this node over IPv6, or its only default route
/// is an IPv6 route.
fn needs_ipv6(host: IpAddr) -> bool {
    host.is_ipv6() || has_only_ipv6_route()
}

/// Whether the machine has a default route for IPv6, and none for IPv4.
pub(crate) fn has_only_ipv6_route() -> bool {
    let routes = fs::read_to_string("/proc/net/ipv6_route").unwrap_or_default();
    !has_ipv4_route() && has_ipv6_default_route(&routes)
}

/// Whether the machine has a default route for IPv4.
pub(crate) fn has_ipv4_route() -> bool {
    has_default_route(&fs::read_to_string("/proc/net/route").unwrap_or_default())
}

/// Whether the running container with this `network` and the address `ip` lacks `ip_6`, and should
/// get it. It should not if it has turned IPv6 off, or if its MTU is too small for IPv6. Nor should
/// it if it has made an interface of its own: a new default route would lead around a VPN's tunnel.
pub(super) fn awaits_ipv6(network: &File, ip: Ipv4Addr, ip_6: Ipv6Addr) -> bool {
    let examine = || {
        // With too small an MTU, this file is missing.
        let is_enabled =
            fs::read_to_string("/proc/sys/net/ipv6/conf/eth0/disable_ipv6")?.trim() == "0";
        let addresses = interface_addresses()?;
        let has = |wanted: IpAddr| addresses.iter().any(|(_, address)| *address == wanted);
        let has_own_interface = addresses.iter().any(|(name, _)| name != "lo" && name != "eth0");
        // The check for `ip` proves that this is the container's network.
        Ok(is_enabled && !has_own_interface && has(ip.into()) && !has(ip_6.into()))
    };
    inside(network, examine).unwrap_or(false)
}

/// Gives the running container with this `network` the address `ip_6`, and a default route for it.
pub(super) fn add_ipv6(network: &File, ip_6: Ipv6Addr) -> io::Result<()> {
    inside(network, || {
        block_metadata_6()?;
        configure_ipv6(index_of("eth0")?, ip_6)
    })
}

/// Returns the IPv6 addresses of this thread's network, without loopback and link-local ones.
pub(in crate::container) fn routable_addresses_6() -> impl Iterator<Item = Ipv6Addr> {
    interface_addresses().unwrap_or_default().into_iter().filter_map(|(_, address)| match address {
        IpAddr::V6(ip) if !ip.is_loopback() && !ip.is_unicast_link_local() => Some(ip),
        _ => None,
    })
}

/// Whether there is a default route: the second field is the destination, the eighth the mask.
fn has_default_route(routes: &str) -> bool {
    routes
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>())
        .any(|route| route.get(1) == Some(&"00000000") && route.get(7) == Some(&"00000000"))
}

/// Whether there is an IPv6 default route. In each line, the first two fields are the destination
/// and its prefix length, the ninth field has the flags, and the last field is the interface.
fn has_ipv6_default_route(routes: &str) -> bool {
    const REFUSED: u32 = 0x200;
    routes.lines().map(|line| line.split_whitespace().collect::<Vec<_>>()).any(|route| {
        let is_refused = route.get(8).is_none_or(|flags| {
            u32::from_str_radix(flags, 16).is_ok_and(|flags| flags & REFUSED != 0)
        });
        route.get(1) == Some(&"00") && !is_refused && route.last() != Some(&"lo")
    })
}

/// Sets up `lo` in a container, from inside its network namespace.
///
/// # Errors
/// As netlink(7).
pub(in crate::container) fn configure_loopback() -> io::Result<()> {
    send_requests(ROUTE_PROTOCOL, &[up(LOOPBACK)])?;
    // As with Docker, an ordinary user may listen on port 80 here.
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
}

/// Whether an interface has an IPv4 subnet.
#[derive(Clone, Copy)]
pub(in crate::container) enum Subnet {
    /// The address is a /32, and the interface has no neighbour except the gateway.
    None,
    /// The interface is in the cluster's range. Programs such as mail servers and VPN clients find
    /// the services that they treat as local by this prefix.
    Range,
}

/// Gives `eth0` of this thread's namespace its addresses and the default routes. Returns its index.
///
/// # Errors
/// As netlink(7).
pub(super) fn configure_eth0(
    ip: Ipv4Addr,
    subnet: Subnet,
    ip_6: Option<Ipv6Addr>,
) -> io::Result<u32> {
    let index = index_of("eth0")?;
    let anywhere = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    let add_address = match subnet {
        // A /32 address, whose only neighbour is the gateway.
        Subnet::None => address(index, ip.into()),
        // An address with the prefix length of the cluster's whole network.
        Subnet::Range => address_in_subnet(index, ip, RANGE_MASK.count_ones() as u8),
    };
    send_requests(
        ROUTE_PROTOCOL,
        &[
            up(index),
            add_address,
            route(index, GATEWAY.into(), None),
            route(index, anywhere, Some(GATEWAY.into())),
        ],
    )?;
    if let Some(ip_6) = ip_6 {
        configure_ipv6(index, ip_6)?;
    }
    Ok(index)
}

/// Gives the interface `index` the address `ip_6`, and the default route for IPv6.
fn configure_ipv6(index: u32, ip_6: Ipv6Addr) -> io::Result<()> {
    let default_route = route(index, Ipv6Addr::UNSPECIFIED.into(), Some(GATEWAY_6.into()));
    send_requests(ROUTE_PROTOCOL, &[address(index, ip_6.into()), default_route])
}

fn block_metadata_6() -> io::Result<()> {
    send_requests(ROUTE_PROTOCOL, &METADATA_6.map(|address| prohibit_route(address.into())))
}

/// Sets up a container's network from inside its namespace: loopback, the addresses `ip` and `ip_6`
/// on `eth0`, and the default routes. Also blocks the cloud's metadata service, which hands out the
/// machine's credentials. Returns the index of `eth0`.
///
/// # Errors
/// As netlink(7).
pub(in crate::container) fn configure(
    ip: Ipv4Addr,
    subnet: Subnet,
    ip_6: Option<Ipv6Addr>,
) -> io::Result<u32> {
    configure_loopback()?;
    // As with Docker, an ordinary user may use `ping`.
    let allow_ping = |groups: &str| fs::write("/proc/sys/net/ipv4/ping_group_range", groups);

    // A user namespace has fewer groups, so the full range is refused there. The kernel compares
    // group ids as the machine sees them, and there our own group has the lowest id of the
    // namespace. So start the range with it.
    if allow_ping("0 2147483647").is_err() {
        allow_ping(&format!("{} 65534", rustix::process::getegid().as_raw()))?;
    }
    let index = configure_eth0(ip, subnet, ip_6)?;
    send_requests(ROUTE_PROTOCOL, &[prohibit_route(METADATA.into())])?;
    allow_dns_at_metadata_address(index, Some(GATEWAY.into()));
    if ip_6.is_some() {
        block_metadata_6()?;
    }
    Ok(index)
}

/// Keeps DNS working at the cloud metadata service's address, which a route otherwise blocks. Some
/// clouds run their name server there.
///
/// A route cannot name a port, so a routing rule sends the DNS port to a second routing table. That
/// table's route uses the interface with this `index`, and has `gateway` as its next hop.
fn allow_dns_at_metadata_address(index: u32, gateway: Option<IpAddr>) {
    const AF_INET: u8 = 2;
    const PREFIX_LENGTH: u8 = 32;
    const FR_ACT_TO_TBL: u8 = 1;
    const FRA_DST: u16 = 1;
    const FRA_DPORT_RANGE: u16 = 24;
    // This is `ip rule add to 169.254.169.254 dport 53 table 53`, as a `struct fib_rule_hdr` with
    // two attributes.
    let header = [AF_INET, PREFIX_LENGTH, 0, 0, DNS_ROUTING_TABLE, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0];
    let first_and_last_port = [DNS_PORT.to_ne_bytes(); 2].concat();
    let rule = Attributes::with_header(&header)
        .with(FRA_DST, &METADATA.octets())
        .with(FRA_DPORT_RANGE, &first_and_last_port);
    // A kernel without routing rules refuses this. The container still works, unless its name
    // server has this address.
    if send_requests(ROUTE_PROTOCOL, &[Message::new(NEW_RULE, NEW, rule)]).is_ok() {
        let _ = send_requests(
            ROUTE_PROTOCOL,
            &[route_in(DNS_ROUTING_TABLE, index, METADATA.into(), gateway)],
        );
    }
}

/// The /16 prefix of the containers' addresses on this node.
pub(super) fn range() -> [u8; 2] {
    let addresses = interface_addresses().unwrap_or_default();
    let is_used = |range: &[u8; 2]| {
        addresses.iter().any(|(_, address)| matches!(address, IpAddr::V4(address) if address.octets()[..2] == range[..]))
    };
    RANGES.into_iter().find(|range| !is_used(range)).unwrap_or(RANGES[0])
}

/// The hardware address of the node's end. The first byte (2) marks it as a locally administered
/// unicast address.
fn hardware_address(number: u16) -> [u8; 6] {
    let [high, low] = number.to_be_bytes();
    [2, 0xd1, 0x5c, 0, high, low]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_route_is_found_in_the_kernels_tables() {
        let head =
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n";
        let near = "eth0\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        let out = "eth0\t00000000\t010200C0\t0003\t0\t0\t0\t00000000\t0\t0\t0\n";
        assert!(
            !has_default_route(&format!("{head}{near}"))
                && has_default_route(&format!("{head}{near}{out}"))
        );
        let none = "0".repeat(32);
        let line = |flags: &str, interface: &str| {
            format!("{none} 00 {none} 00 {none} 00000400 00000001 00000000 {flags} {interface}\n")
        };
        assert!(has_ipv6_default_route(&line("00000003", "eth0")));
        assert!(
            !has_ipv6_default_route(&line("00200200", "lo"))
                && !has_ipv6_default_route(&line("00000200", "eth0"))
                && !has_ipv6_default_route("")
        );
    }
}
