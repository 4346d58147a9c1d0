//! The machine's nftables rules for one network namespace that is connected to it with a veth pair:
//! a single container, or the "switch" that routes between all containers of the node. Each
//! namespace has its own tables, so several nodes on one machine do not disturb each other.
//!
//! Connections to a mapped port of the node are redirected to the namespace (DNAT). The container
//! sees the caller's real address, unless that is a loopback address, to which it could not answer.
//! Other machines and other containers cannot reach any other port.

use super::veth::{
    DNS_PORT, GATEWAY, HostInterface, INTERFACE_PREFIX, METADATA, METADATA_6, interface_name,
};
use crate::container::netlink::{
    expressions as nft,
    expressions::Rule,
    features::commit_or_explain,
    socket::{Attributes, Message, send_requests},
};
use disco_model::base::address_range::{AddressRange, private_callers};
use minicbor::{Decode, Encode};
use rustix::net::netlink::NETFILTER;
use std::{io, net::IpAddr};

/// A port of the node that leads to a port of the container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(in crate::container) struct PortMapping {
    /// The unspecified address (0.0.0.0 or ::) means all addresses of the node.
    #[n(0)]
    pub address: IpAddr,
    #[n(1)]
    pub port: u16,
    #[n(2)]
    pub udp: bool,
    /// The port inside the container.
    #[n(3)]
    pub inside: u16,
    #[n(4)]
    pub callers: AllowedSources,
}

/// Who may use a port of the node. The node's own programs always may.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub(in crate::container) enum AllowedSources {
    #[default]
    #[n(0)]
    Everybody,
    /// Other nodes and private addresses, but no container.
    #[n(1)]
    Private,
    #[n(2)]
    Nobody,
}

/// Marks the connections that come in through a container's ports, so that they can be ended when
/// the container ends.
fn mark_of(number: u16) -> u32 {
    0xd15c_0000 | u32::from(number)
}

/// Creates or replaces the machine's nftables tables `name` for the network namespace behind the
/// veth interface `link`. The rules forward the ports in `mappings` to the namespace, masquerade
/// its outgoing connections, and block all other new connections from outside the machine.
///
/// `cluster_range` is a /16 that the namespace uses internally, so outside callers from that range
/// are masqueraded. `nodes` are the addresses of other nodes, which may use private ports.
///
/// # Errors
/// As netlink(7). In that case, nothing has changed.
pub(in crate::container) fn make(
    name: &str,
    link: HostInterface,
    mappings: &[PortMapping],
    cluster_range: Option<[u8; 4]>,
    nodes: &[AddressRange],
) -> io::Result<()> {
    let interface = interface_name(link.number);
    let mut changes = nft::fresh_table(nft::NETDEV, name);
    changes.extend(nft::chain(
        nft::NETDEV,
        name,
        "from-container",
        "filter",
        nft::INGRESS,
        0,
        Some(&interface),
        blocked_destination_rules(),
    ));

    // Each address family gets its own table.
    for inner_ip in link.addresses() {
        let family = if inner_ip.is_ipv4() { nft::IPV4 } else { nft::IPV6 };
        let builder = RuleBuilder {
            family,
            inner_ip,
            interface: &interface,
            interface_number: link.number,
            mappings,
            cluster_range,
        };
        builder.add_table(&mut changes, name, nodes);
    }
    commit_or_explain(changes)
}

/// Builds the rules for the packets that a container sends, before routing or NAT. They block
/// loopback addresses and the cloud's metadata service, but not a name server at its address.
fn blocked_destination_rules() -> Vec<Rule> {
    const TCP: u8 = 6;
    const UDP: u8 = 17;
    let destination = |family| Rule::new(family).of_family().destination();
    let to_metadata_service = || destination(nft::IPV4).is(&METADATA.octets());
    let allow_dns = |protocol| {
        to_metadata_service()
            .transport_is(protocol)
            .destination_port()
            .is(&DNS_PORT.to_be_bytes())
            .accept()
    };
    vec![
        destination(nft::IPV4).masked([255, 0, 0, 0]).is(&[127, 0, 0, 0]).drop(),
        allow_dns(TCP),
        allow_dns(UDP),
        to_metadata_service().drop(),
        destination(nft::IPV6).is(&METADATA_6[0].octets()).drop(),
        destination(nft::IPV6).is(&METADATA_6[1].octets()).drop(),
    ]
}

/// Builds the machine's rules for one address of a network namespace.
struct RuleBuilder<'a> {
    /// The nftables family of `inner_ip`.
    family: u8,
    /// The address of the namespace.
    inner_ip: IpAddr,
    /// The name of the machine's end of the veth pair.
    interface: &'a str,
    interface_number: u16,
    mappings: &'a [PortMapping],
    /// The /16 network that the namespace uses internally.
    cluster_range: Option<[u8; 4]>,
}

impl RuleBuilder<'_> {
    /// Adds the netlink messages that replace the nftables table `name` of this address family.
    ///
    /// A mapped port is open either to everybody, or only to private callers: machines with a
    /// private IP address, and the cluster's other nodes, whose addresses are in `nodes`.
    fn add_table(&self, changes: &mut Vec<Message>, name: &str, nodes: &[AddressRange]) {
        let mut from_outside = self.dnat_for_other_machines(AllowedSources::Everybody);
        let private_ports = self.dnat_for_other_machines(AllowedSources::Private);
        if !private_ports.is_empty() {
            self.add_private_caller_rules(&mut from_outside, nodes);
        }
        // The machine's own programs may use all ports.
        let from_node = self.dnat_rules(&|_any_port| true);
        // When the container exits, its interface disappears shortly before this table does.
        // Meanwhile, packets for its address must not leave the node, because another machine may
        // have the same address.
        let to_inner_ip = self.match_inner_ip(Rule::new(self.family).destination());
        let leak_guard = vec![to_inner_ip.interface_out().differs_from_name(self.interface).drop()];

        let base_chain = |chain, kind, hook, priority, rules| {
            nft::chain(self.family, name, chain, kind, hook, priority, nft::NO_DEVICE, rules)
        };
        changes.extend(nft::fresh_table(self.family, name));
        changes.extend(nft::regular_chain(self.family, name, "private", private_ports));
        changes.extend(base_chain("from-outside", "nat", nft::PREROUTING, -100, from_outside));
        changes.extend(base_chain("from-node", "nat", nft::OUTPUT, -100, from_node));
        // Source NAT.
        changes.extend(base_chain("addresses", "nat", nft::POSTROUTING, 100, self.snat_rules()));
        // Keep forwarded packets from reaching ports that are not mapped.
        changes.extend(base_chain("closed", "filter", nft::FORWARD, 0, self.forward_rules()));
        // Drop packets for the namespace that would leave through another interface.
        changes.extend(base_chain("lost", "filter", nft::POSTROUTING, 0, leak_guard));
    }

    /// Builds a DNAT rule for each port mapping of this address family that `is_selected` chooses.
    fn dnat_rules(&self, is_selected: &dyn Fn(&PortMapping) -> bool) -> Vec<Rule> {
        let mut rules = Vec::new();
        for mapping in self.mappings {
            if mapping.address.is_ipv4() == self.inner_ip.is_ipv4() && is_selected(mapping) {
                let rule = Rule::new(self.family);
                rules.push(to_container(mapping, rule, self.interface_number, self.inner_ip));
            }
        }
        rules
    }

    /// Builds the DNAT rules for the ports that are open to these `callers`, except for ports at
    /// loopback addresses. A neighbouring machine can send packets to such an address, and the
    /// kernel drops them only after these rules.
    fn dnat_for_other_machines(&self, callers: AllowedSources) -> Vec<Rule> {
        self.dnat_rules(&|mapping| mapping.callers == callers && !mapping.address.is_loopback())
    }

    /// Adds the rules that decide who may use the node's non-public ports: callers with a private
    /// IP address such as 10.0.0.1, and the cluster's other `nodes`. Their packets go to the chain
    /// named `private`, which forwards those ports.
    fn add_private_caller_rules(&self, rules: &mut Vec<Rule>, nodes: &[AddressRange]) {
        let rule = || Rule::new(self.family);
        // Containers have private IP addresses too, but may not use those ports. Recognize them by
        // the prefix of their interface's name, or by an address in the cluster's /16 network. Here
        // `accept` only ends the chain, so that the packet is not forwarded to the port.
        rules.push(rule().interface_in().is(INTERFACE_PREFIX.as_bytes()).accept());
        if let Some(range) = self.cluster_range
            && self.inner_ip.is_ipv4()
        {
            let container_network = AddressRange::of(range.into(), 16);
            rules.push(rule().source_is_in(container_network).accept());
        }

        for range in private_callers().chain(nodes.iter().copied()) {
            let is_same_family = range.first().is_ipv4() == self.inner_ip.is_ipv4();
            if is_same_family && !range.first().is_loopback() {
                rules.push(rule().source_is_in(range).go_to("private"));
            }
        }
    }

    /// Builds the rules that masquerade a connection wherever a reply would otherwise not find its
    /// way back.
    fn snat_rules(&self) -> Vec<Rule> {
        let into_namespace = || Rule::new(self.family).interface_out().equals_name(self.interface);
        let from_inner_ip = self.match_inner_ip(Rule::new(self.family).source());
        let mut rules = vec![
            // A container connects to one of its own ports at the node's address.
            self.match_inner_ip(into_namespace().source()).masquerade(),
            // A container connects to the outside.
            from_inner_ip.interface_out().differs_from_name(self.interface).masquerade(),
        ];
        if self.inner_ip.is_ipv4() {
            // Hide callers with a loopback address or an address in the cluster's range. The
            // namespace has its own routes for those addresses, so its replies would never reach
            // the machine.
            let masquerade_from = |network: [u8; 4], mask: [u8; 4]| {
                into_namespace().source().masked(mask).is(&network).masquerade()
            };
            rules.push(masquerade_from([127, 0, 0, 0], [255, 0, 0, 0]));
            if let Some(range) = self.cluster_range {
                rules.push(masquerade_from(range, [255, 255, 0, 0]));
            }
        }
        rules
    }

    /// Builds the filter rules for the packets that the machine forwards to and from the namespace.
    fn forward_rules(&self) -> Vec<Rule> {
        let into_namespace = || Rule::new(self.family).interface_out().equals_name(self.interface);
        let from_namespace = Rule::new(self.family).interface_in().equals_name(self.interface);
        let clamp_mss =
            |rule: Rule| rule.tcp_flags(nft::SYN | nft::RESET).is(&[nft::SYN]).clamp_segments();
        vec![
            // Drop new connections that did not come through a mapped port.
            into_namespace().connection_is_new().connection_was_redirected(false).drop(),
            // Limit the TCP segment size, because a path that silently drops large packets would
            // stall connections.
            clamp_mss(from_namespace),
            clamp_mss(into_namespace()),
        ]
    }

    /// Makes `rule` compare the address that it has just loaded with the namespace's address.
    fn match_inner_ip(&self, rule: Rule) -> Rule {
        match self.inner_ip {
            IpAddr::V4(ip) => rule.is(&ip.octets()),
            IpAddr::V6(ip) => rule.is(&ip.octets()),
        }
    }
}

/// Whether the tables still have their rules. A firewall's reload may have deleted them.
pub(super) fn exist(name: &str, link: HostInterface) -> bool {
    let mut chains = [(nft::NETDEV, "from-container"), (nft::IPV4, "addresses")]
        .into_iter()
        .chain(link.address_6.map(|_| (nft::IPV6, "addresses")));
    chains.all(|(family, chain)| {
        nft::all_rules(family, name, chain).is_ok_and(|rules| !rules.is_empty())
    })
}

/// Completes `rule` so that it redirects connections for the node's port in `mapping` to
/// `container_ip`. The connections get a mark derived from `interface_number`, so that their
/// tracking entries can be deleted when the container ends.
fn to_container(
    mapping: &PortMapping,
    rule: Rule,
    interface_number: u16,
    container_ip: IpAddr,
) -> Rule {
    // Each new connection passes these rules, so compare the port before looking up a route.
    let rule = rule
        .transport_is(if mapping.udp { 17 } else { 6 })
        .destination_port()
        .is(&mapping.port.to_be_bytes());
    let rule = match mapping.address {
        address if address.is_unspecified() => rule.destination_is_local(),
        // `GATEWAY` is the machine's address as containers see it, and is meant only for them.
        // Other machines could send packets to it too, so require an incoming interface whose name
        // starts with the prefix of Disco's veth interfaces. (`is` compares only as many bytes as
        // it is given.)
        IpAddr::V4(GATEWAY) => {
            rule.interface_in().is(INTERFACE_PREFIX.as_bytes()).destination().is(&GATEWAY.octets())
        }
        IpAddr::V4(address) => rule.destination().is(&address.octets()),
        IpAddr::V6(address) => rule.destination().is(&address.octets()),
    };
    // The mapping may name an IP address that currently belongs to another machine, such as a
    // floating IP. Packets for that machine must not be redirected, so have the kernel check for
    // each connection that the address is local.
    let may_be_foreign = !mapping.address.is_unspecified() && mapping.address != GATEWAY;
    let rule = if may_be_foreign { rule.destination_is_local() } else { rule };
    rule.mark_connection(mark_of(interface_number)).redirect(container_ip, mapping.inside)
}

/// Removes the tables, if they exist. Also removes the kernel's tracking entries for connections
/// through the container's ports. Otherwise the kernel would send further packets of these
/// connections to an address that no longer exists or now belongs to another container.
pub(in crate::container) fn remove(name: &str, number: u16) {
    for family in [nft::IPV4, nft::IPV6, nft::NETDEV] {
        // The kernel refuses this if there is no such table.
        let _ = nft::commit(vec![nft::delete_table(family, name)]);
    }
    const CONNECTIONS: u16 = 1 << 8;
    const DELETE: u16 = 2;
    const MARK: u16 = 8;
    const MARK_MASK: u16 = 21;
    for family in [nft::IPV4, nft::IPV6] {
        let marked = Attributes::with_header(&[family, 0, 0, 0])
            .number(MARK, mark_of(number))
            .number(MARK_MASK, u32::MAX);
        let _ = send_requests(Some(NETFILTER), &[Message::new(CONNECTIONS | DELETE, 0, marked)]);
    }
}
