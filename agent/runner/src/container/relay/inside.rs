//! Sets up the container's side of the relay, from inside the container's network namespace.
//!
//! The container has only the interface `lo`. When the container connects to an outside address, an
//! nftables rule redirects the connection to the relay.

use crate::{
    container::{
        netlink::{expressions as nft, expressions::Rule},
        network::veth,
    },
    error::{RunnerError, cannot},
};
use disco_model::network::table::NAME_SERVER;
use std::{
    fs,
    net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket},
};

/// The address of all containers that have none in the cluster's network. This causes no conflict,
/// because their networks are not connected.
pub(crate) const OWN: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);
/// The address at which the container reaches both the node and a name server.
pub(crate) const GATEWAY: Ipv4Addr = veth::GATEWAY;

/// Loopback addresses that stay in the container: 127.0.0.0/10. Higher loopback addresses go to the
/// relay, because the nodes of a local cluster use them.
const LOOPBACK: ([u8; 4], [u8; 4]) = ([255, 192, 0, 0], [127, 0, 0, 0]);

/// Returns the sockets to which the container's connections and its DNS requests go.
pub(super) fn set_up(own: Ipv4Addr) -> Result<(TcpListener, UdpSocket), RunnerError> {
    veth::configure_alone(own).map_err(cannot("set up its network"))?;
    // As with Docker, an ordinary user may listen on port 80 here.
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
        .map_err(cannot("allow port 80 in its network"))?;
    let local = (Ipv4Addr::LOCALHOST, 0);
    let open = || {
        let connections = TcpListener::bind(local)?;
        let names = UdpSocket::bind(local)?;
        let ports = (connections.local_addr()?.port(), names.local_addr()?.port());
        Ok::<_, std::io::Error>((connections, names, ports))
    };
    let (connections, names, ports) = open().map_err(cannot("open a socket in its network"))?;
    if let Err(error) = redirect(own, ports.0, ports.1) {
        // Not fatal: the container can still be reached at its ports.
        eprintln!(
            "disco: this container cannot reach other addresses, because this machine has no \
             nftables: {error}"
        );
    }
    Ok((connections, names))
}

fn redirect(own: Ipv4Addr, connections: u16, names: u16) -> std::io::Result<()> {
    let rule = || Rule::new(nft::IPV4);
    let relay = IpAddr::from(Ipv4Addr::LOCALHOST);
    let question = |transport| {
        rule()
            .destination()
            .is(&NAME_SERVER.octets())
            .transport_is(transport)
            .port()
            .is(&veth::NAMES.to_be_bytes())
    };
    let rules = vec![
        question(6).redirect(relay, connections),
        question(17).redirect(relay, names),
        rule().destination().masked(LOOPBACK.0).is(&LOOPBACK.1).accept(),
        rule().destination().is(&own.octets()).accept(),
        rule().transport_is(6).redirect(relay, connections),
        rule().transport_is(17).port().is(&53_u16.to_be_bytes()).redirect(relay, names),
    ];
    let chain = nft::chain(nft::IPV4, "disco", "to-relay", "nat", nft::OUTPUT, -100, None, rules);
    nft::carry_out([vec![nft::table(nft::IPV4, "disco")], chain].concat())
}
