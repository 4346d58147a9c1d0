//! Computes the configuration (`SwitchOrder`) of the switch, the network namespace that routes
//! containers' packets. It combines the leader's description of the container network with what
//! only this node knows.
//!
//! This code runs in `discod links`, which proxies the connections that the kernel cannot route.

use super::messages::LinksSettings;
use disco_model::{
    base::ids::NodeId,
    network::{
        link::PublishedPort,
        switch::{EVERY_PORT, ForwardedPort, SwitchOrder},
        table::{Ipv4Address, NetworkService, NetworkTable, ServicePort},
    },
};
use std::{collections::BTreeSet, net::IpAddr};

/// Builds the switch's configuration: which tasks exist, which services go through this process's
/// proxy, and which public ports the kernel forwards. Returns `None` if the node has no container
/// network.
///
/// `bound` lists the public ports that this process has bound, with their addresses. The kernel is
/// told to forward only ports from this list.
///
/// `has_failed(node)` is true if this node cannot tunnel packets to `node`.
pub(super) fn order<'a>(
    setting: &LinksSettings,
    has_tun: bool,
    bound: impl Iterator<Item = (&'a PublishedPort, IpAddr)>,
    has_failed: impl Fn(NodeId) -> bool,
) -> Option<SwitchOrder> {
    // Start from the leader's description of the container network.
    let mut network = setting.table.network.clone()?;
    // A node is gone if the cluster considers it lost, and this node cannot reach it either.
    let is_gone =
        |node| network.peers.get(&node).is_some_and(|peer| peer.is_lost) && has_failed(node);
    for service in network.services.values_mut() {
        // Remove the tasks of such nodes from `task_addresses`, which lists all tasks of the
        // service, and from `backends`, which lists those that get its new connections.
        for removed in service.task_addresses.extract_if(.., |task| is_gone(task.node)) {
            service.backends.retain(|serving_address| *serving_address != removed.address);
        }
        // Without a TUN device, packets cannot leave this node. So all connections go through the
        // proxy, and none directly to a task's address.
        if !has_tun {
            service.is_proxied = true;
            service.task_addresses.iter_mut().for_each(|task| task.is_direct = false);
        }
    }

    let proxied_services = network.services.iter().filter(|(_, service)| service.is_proxied);
    let proxied =
        proxied_services.map(|(name, _)| (name.clone(), proxied_ports(setting, name))).collect();
    let forwarded =
        bound.filter_map(|(port, address)| forwarded_port(&network, port, address)).collect();
    // The ports of each task that other machines must not reach, even from a private network.
    let closed_ports = setting.table.closed_ports.clone();
    Some(SwitchOrder {
        node: setting.node,
        proxied,
        forwarded,
        table: network,
        closed_ports,
        // The caller fills in the nodes' IP addresses, which need DNS lookups.
        nodes: Vec::new(),
    })
}

/// Returns the ports of the service `name` that the switch must redirect to the proxy, sorted.
fn proxied_ports(setting: &LinksSettings, name: &str) -> Vec<u16> {
    let mut ports: BTreeSet<u16> = setting.table.ports_of(name).collect();
    // Packets to a task that is scaled to zero would be dropped, so the proxy must see the
    // connections to all of its ports.
    let service = setting.table.network.as_ref().and_then(|network| network.services.get(name));
    if service.is_some_and(NetworkService::may_sleep) {
        ports.insert(EVERY_PORT);
    }
    Vec::from_iter(ports)
}

/// Returns the kernel's forwarding rule for a public port that is bound at `address`. Returns
/// `None` if the kernel cannot forward the port: the address is IPv6 only, or the target service's
/// connections must go through the proxy.
fn forwarded_port(
    table: &NetworkTable,
    port: &PublishedPort,
    address: IpAddr,
) -> Option<ForwardedPort> {
    if table.services.get(&port.target)?.is_proxied {
        return None;
    }
    let address = match address {
        IpAddr::V4(address) => address.into(),
        // A socket at `::` also holds the port at all IPv4 addresses.
        IpAddr::V6(address) if address.is_unspecified() => Ipv4Address(0),
        IpAddr::V6(_) => return None,
    };
    // Forward from the node's `at:public` to `port` of the service `target`.
    Some(ForwardedPort {
        at: address,
        public: ServicePort { number: port.public, udp: port.udp },
        target: port.target.clone(),
        port: port.port,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::network::{
        link::LinkTable,
        table::{NetworkPeer, NetworkTable, TaskAddress},
    };

    #[test]
    fn the_order_leaves_out_what_packets_cannot_reach() {
        let seats = [2, 3, 4].map(|node| TaskAddress {
            node: NodeId(node.into()),
            address: Ipv4Address(node),
            is_direct: true,
            ..TaskAddress::default()
        });
        let web = NetworkService {
            task_addresses: seats.into(),
            backends: [2, 3, 4].map(Ipv4Address).into(),
            ..NetworkService::default()
        };
        let peers = [2, 3, 4]
            .map(|node| (NodeId(node), NetworkPeer { is_lost: node < 4, ..NetworkPeer::default() }))
            .into();
        let network = Some(NetworkTable {
            node_address: Ipv4Address(1),
            peers,
            services: [("web".into(), web)].into(),
        });
        let setting = LinksSettings {
            node: NodeId(1),
            host: String::new(),
            table: LinkTable { network, ..LinkTable::default() }.into(),
        };
        let port =
            PublishedPort { public: 53, target: "web".into(), port: 53, udp: true, at: None };
        let bound = ["0.0.0.9", "::1"].map(|at| (&port, at.parse().expect("an address")));
        let [routed, proxied] = [true, false].map(|tun| {
            order(&setting, tun, bound.into_iter(), |node| node.0 > 2).expect("a network")
        });
        let web = &routed.table.services["web"];
        assert_eq!(
            (web.task_addresses.len(), &web.backends[..]),
            (2, &[Ipv4Address(2), Ipv4Address(4)][..]),
            "only node 3 is both lost and out of reach"
        );
        assert_eq!(
            (Vec::from_iter(routed.forwarded.iter().map(|port| port.at)), routed.proxied.len()),
            (vec![Ipv4Address(9)], 0)
        );
        assert!(proxied.forwarded.is_empty() && proxied.proxied.contains_key("web"));
        assert!(proxied.table.services["web"].task_addresses.iter().all(|seat| !seat.is_direct));
    }
}
