//! NAT between the outside and the switch, the network namespace that routes between the node's
//! containers (tasks). It covers outgoing connections, and the node's forwarded ports.
//!
//! A port is forwarded in two steps: the machine sends it to a port of the switch, and the switch
//! chooses the task. On a rootless node, a userspace proxy called the relay takes the first step.

use super::{
    super::{
        firewall,
        relay::Relay,
        tables,
        tables::PortMapping,
        veth::{GATEWAY, METADATA_6, interface_name},
    },
    INTERNAL, TASKS, UPLINK, connections,
    frame::SwitchNamespace,
    rules::{self, round_robin, to},
};
use crate::container::netlink::{
    expressions as nft,
    expressions::{ESTABLISHED, IPV4, IPV6, RELATED, Rule},
    features::commit_or_explain,
    namespace::inside,
};
use disco_model::{
    base::address_range::AddressRange,
    network::table::{Ipv4Address, RANGE_MASK},
};
use disco_os::own_address::is_missing;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

const TABLE: &str = "doors";

/// A port of the node, and the tasks behind it.
pub(super) type PortForward = (PortMapping, Vec<Ipv4Address>);

/// Removes the forwards at addresses that the machine does not have now.
pub(super) fn drop_missing_addresses(forwards: &mut Vec<PortForward>) {
    // Only the relay's network has the gateway's address.
    let mut missing = BTreeMap::from([(IpAddr::V4(GATEWAY), false)]);
    forwards.retain(|(mapping, _)| {
        !*missing.entry(mapping.address).or_insert_with(|| is_missing(mapping.address))
    });
}

/// Installs the rules that forward the node's ports to tasks, both on the machine and in the
/// `switch`. If two `forwards` have the same port, the first one is used.
///
/// `before` are the forwards that are installed now, or `None` if they are unknown, as when an
/// earlier process made them. A public port admits everybody. A private port admits only certain
/// sources, among them the cluster's other nodes, whose addresses are in `nodes`.
pub(super) fn open(
    switch: &SwitchNamespace,
    forwards: &[PortForward],
    before: Option<&[PortForward]>,
    nodes: &[AddressRange],
) -> io::Result<()> {
    // On a rootless node, a relay process listens on the machine in place of NAT rules.
    if let Some(relay) = &switch.relay {
        return open_at_relay(switch, relay, forwards, before.unwrap_or_default(), nodes);
    }

    // Close removed ports on the machine first, and in the switch later. Otherwise the machine
    // would briefly send clients to a switch that refuses them. Closing a port only deletes its NAT
    // rule, so a process that listens on that port of the machine gets the clients from then on.
    let old_ports = before.map(listening_ports);
    let may_close_ports = match &old_ports {
        Some(old_ports) => !old_ports.is_subset(&listening_ports(forwards)),
        None => true,
    };
    if may_close_ports {
        let was_open = |mapping: &PortMapping| match &old_ports {
            Some(old_ports) => old_ports.contains(&(mapping.address, mapping.port, mapping.udp)),
            None => true,
        };
        // This call replaces all rules on the machine, and keeps only the ports that were open
        // before. So the removed ports close, and the new ones do not open yet.
        install_on_machine(switch, forwards, nodes, &was_open)?;
    }

    // Open new ports in the switch first, and then on the machine.
    let before = before.unwrap_or_default();
    open_in_switch(switch, forwards, before)?;
    install_on_machine(switch, forwards, nodes, &|_| true)?;
    delete_stale_conntrack_entries(forwards, before)
}

/// Returns the address and port of each forward, and whether it is for UDP.
fn listening_ports(forwards: &[PortForward]) -> BTreeSet<(IpAddr, u16, bool)> {
    forwards.iter().map(|(mapping, _)| (mapping.address, mapping.port, mapping.udp)).collect()
}

/// Replaces the machine's NAT rules, which take the first step of forwarding: from a port of the
/// node to a port of the `switch`. A forward is left out if `is_included` returns false for it.
/// `nodes` are the addresses of other nodes, which may use private ports.
fn install_on_machine(
    switch: &SwitchNamespace,
    forwards: &[PortForward],
    nodes: &[AddressRange],
    is_included: &dyn Fn(&PortMapping) -> bool,
) -> io::Result<()> {
    let mappings: Vec<PortMapping> = mappings_to_switch(forwards).filter(is_included).collect();
    // The first address of the cluster's network, such as 10.200.0.0.
    let cluster_range = switch.node_address().range().ip().octets();
    // Write the nftables tables for the uplink, the veth pair between the machine and the switch.
    tables::make(&switch.name(), switch.uplink(), &mappings, Some(cluster_range), nodes)
}

/// Deletes the machine's conntrack entries for the ports that differ between `forwards` and
/// `before`. The kernel chooses a connection's target at its first packet, so a client that keeps
/// sending would otherwise never reach the new target.
fn delete_stale_conntrack_entries(
    forwards: &[PortForward],
    before: &[PortForward],
) -> io::Result<()> {
    let local = disco_os::syscall::interface_addresses().unwrap_or_default();
    connections::delete_entries_for_ports(&changed(forwards, before), |destination| {
        // The last condition covers addresses that the machine has lost.
        destination.is_loopback()
            || local.iter().any(|(_, local)| *local == destination)
            || before.iter().any(|(mapping, _)| mapping.address == destination)
    })
}

/// Installs the switch's NAT rules for `forwards`, which choose the task for each port. `before`
/// are the forwards that were installed until now.
fn open_in_switch(
    switch: &SwitchNamespace,
    forwards: &[PortForward],
    before: &[PortForward],
) -> io::Result<()> {
    let switch_ports = with_switch_ports(forwards);
    inside(&switch.network, || {
        install_switch_nat(switch, &switch_ports)?;
        // The kernel chooses a connection's task at its first packet, so a UDP client that keeps
        // sending would never reach a new task. Delete the conntrack entries of the changed ports,
        // except for established TCP connections, which cannot continue elsewhere.
        connections::delete_entries_for_ports(
            &changed(&switch_ports, &with_switch_ports(before)),
            // Forwarded connections are addressed to the uplink, the veth pair to the machine.
            // Leave all others alone.
            |destination| {
                switch.uplink().addresses().any(|uplink_address| uplink_address == destination)
            },
        )
    })
}

/// Forwards the node's ports on a rootless node, where the `relay` process listens on the machine
/// in place of NAT rules. Ports at the gateway's address are only for containers, and get NAT rules
/// in the relay's own network namespace.
fn open_at_relay(
    switch: &SwitchNamespace,
    relay: &Relay,
    forwards: &[PortForward],
    before: &[PortForward],
    nodes: &[AddressRange],
) -> io::Result<()> {
    open_in_switch(switch, forwards, before)?;
    let (for_containers, on_machine) = split_for_relay(forwards);
    inside(&relay.edge, || {
        tables::make(&switch.name(), switch.uplink(), &for_containers, None, &[])
    })?;
    relay.open(switch.uplink().address, on_machine, nodes).map(drop)
}

/// Returns the mappings from the node's ports to the switch's ports, in two lists: those at the
/// gateway's address, which only the relay's network has, and those on the machine.
fn split_for_relay(forwards: &[PortForward]) -> (Vec<PortMapping>, Vec<PortMapping>) {
    mappings_to_switch(forwards).partition(|port| port.address == GATEWAY)
}

/// Returns the first step of each forward: a mapping from the node's port to a port of the switch.
/// A mapping's field `inside` is the port to which it redirects.
fn mappings_to_switch(forwards: &[PortForward]) -> impl Iterator<Item = PortMapping> {
    let at_node = forwards.iter().map(|(mapping, _tasks)| mapping);
    let switch_ports = with_switch_ports(forwards).into_iter().map(|(mapping, _)| mapping.port);
    at_node.zip(switch_ports).map(|(mapping, inside)| PortMapping { inside, ..*mapping })
}

/// Restores the machine's rules for the `switch` if a reload of the firewall has deleted them.
/// `nodes` has the addresses of the cluster's other nodes, which may use non-public ports. Returns
/// advice for the user if a problem remains.
///
/// A rootless node has no such rules. There, this makes sure that the relay runs and listens.
pub(super) fn restore_rules(
    switch: &SwitchNamespace,
    forwards: &[PortForward],
    nodes: &[AddressRange],
) -> io::Result<Option<String>> {
    if let Some(relay) = &switch.relay {
        // The uplink is the interface that connects the switch to the outside.
        let switch_address = switch.uplink().address;
        // The relay need not listen on the machine for ports that only containers connect to.
        let (_ports_for_containers, ports_on_machine) = split_for_relay(forwards);
        return relay.open(switch_address, ports_on_machine, nodes);
    }
    if !tables::exist(&switch.name(), switch.uplink()) {
        log::info!(
            "the nftables rules for containers are missing on this machine: recreating them"
        );
        // Install all forwards again. `Some(&[])` is the list of those that are installed now.
        open(switch, forwards, Some(&[]), nodes)?;
    }
    switch.uplink().enable_forwarding()?;
    let advice = firewall::allow_interface(&interface_name(switch.uplink().number), &switch.name());
    Ok(advice)
}

/// Returns the mappings that were added, were removed, or lead to other tasks.
fn changed<'a>(forwards: &'a [PortForward], before: &'a [PortForward]) -> Vec<&'a PortMapping> {
    let [now, before] = [forwards, before].map(BTreeSet::<&PortForward>::from_iter);
    now.symmetric_difference(&before).map(|&(mapping, _)| mapping).collect()
}

/// Returns `forwards` with each port replaced by a distinct port at the switch. The switch cannot
/// see the address that a client has connected to, so `10.0.0.1:80` and `10.0.0.2:80` must arrive
/// there at different ports.
fn with_switch_ports(forwards: &[PortForward]) -> Vec<PortForward> {
    // Maps each port of the switch to the address and port on the machine that use it.
    let mut owners = BTreeMap::new();
    let mut result = Vec::with_capacity(forwards.len());
    for (mapping, tasks) in forwards {
        // Shift the port by a hash of the address, so that it stays the same while other ports come
        // and go.
        let address_bits = match mapping.address {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(address) => address.to_bits() as u32,
        };
        let address_hash = (address_bits.wrapping_mul(0x9e37_79b9) >> 16) as u16;
        let preferred = mapping.port.wrapping_add(address_hash);

        // From there, claim the first port that is free or already has this owner.
        let owner = (mapping.address, mapping.port);
        let mut candidates = (preferred.max(1)..=u16::MAX).chain(1..preferred);
        let port = candidates.find(|port| *owners.entry(*port).or_insert(owner) == owner);
        result.push((PortMapping { port: port.unwrap_or_default(), ..*mapping }, tasks.clone()));
    }
    result
}

/// Builds the rules that replace an outside client's address with the gateway's if it lies in the
/// subnet of a task, where the task would trust it. The machine already does this for the cluster's
/// current range. But while the setting `network_range` changes, tasks of another range have
/// published ports too.
fn hide_clients_in_task_subnets(forwards: &[PortForward]) -> impl Iterator<Item = Rule> {
    let tasks = forwards.iter().flat_map(|(_, tasks)| tasks);
    let ranges: BTreeSet<Ipv4Address> = tasks.map(|task| task.range()).collect();
    ranges.into_iter().map(|range| {
        let visitor = to(rules::from(UPLINK), TASKS).source().masked(RANGE_MASK.to_be_bytes());
        visitor.is(&range.ip().octets()).snat_to(GATEWAY)
    })
}

/// Installs the NAT rules inside the switch: connections from the machine to the ports in
/// `forwards` are balanced across their tasks, and outgoing connections are masqueraded. Must run
/// in the switch's network namespace.
fn install_switch_nat(switch: &SwitchNamespace, forwards: &[PortForward]) -> io::Result<()> {
    let mut changes = Vec::new();
    // The switch's interface to the machine has one address for each IP family in use.
    for uplink_address in switch.uplink().addresses() {
        let family = if uplink_address.is_ipv4() { IPV4 } else { IPV6 };
        let destination_nat = destination_nat_rules(switch, forwards, family);
        // Masquerade the packets that leave through that interface (`UPLINK`).
        let mut source_nat = vec![to(Rule::new(family), UPLINK).masquerade()];
        if uplink_address.is_ipv4() {
            // Programs often trust clients from their own subnet. If an outside client happens to
            // have such an address, replace it with the gateway's address.
            source_nat.extend(hide_clients_in_task_subnets(forwards));
        }

        let nat_chain = |name, hook, priority, rules| {
            nft::chain(family, TABLE, name, "nat", hook, priority, nft::NO_DEVICE, rules)
        };
        changes.extend(nft::fresh_table(family, TABLE));
        // These priorities run the chains before the switch's main NAT chains (-100 and 100).
        changes.extend(nat_chain("inward", nft::PREROUTING, -110, destination_nat));
        changes.extend(nat_chain("outward", nft::POSTROUTING, 90, source_nat));
        // The switch's main table filters only IPv4.
        if uplink_address.is_ipv6() {
            add_ipv6_filter(&mut changes);
        }
    }
    commit_or_explain(changes)
}

/// Builds the rules of one IP `family` that send connections from the machine to the tasks behind
/// each forwarded port, round robin.
fn destination_nat_rules(
    switch: &SwitchNamespace,
    forwards: &[PortForward],
    family: u8,
) -> Vec<Rule> {
    const TCP: u8 = 6;
    const UDP: u8 = 17;
    let is_ipv6 = family == IPV6;
    let mut nat_rules = Vec::new();
    for (mapping, tasks) in forwards {
        // Each port needs rules only in the family of its address. The exception is a rootless
        // node, whose relay passes on IPv6 connections over IPv4.
        let is_other_family = mapping.address.is_ipv6() != is_ipv6;
        if is_other_family && switch.relay.is_none() {
            continue;
        }
        let from_machine = Rule::new(family).interface_in().is(UPLINK.as_bytes());
        let protocol = if mapping.udp { UDP } else { TCP };
        let to_port =
            from_machine.transport_is(protocol).destination_port().is(&mapping.port.to_be_bytes());
        for (rule, task) in round_robin(&to_port, tasks) {
            let task_ip = match switch.address_6(*task) {
                Some(address) if is_ipv6 => IpAddr::V6(address),
                _ => task.ip().into(),
            };
            let container_port = mapping.inside;
            nat_rules.push(rule.redirect(task_ip, container_port));
        }
    }
    nat_rules
}

/// Adds the switch's IPv6 filter chains to `changes`. They allow only connections through forwarded
/// ports, and connections from containers to the outside. Containers may not reach each other
/// directly over IPv6, because the rules that check who may call whom exist only for IPv4.
fn add_ipv6_filter(changes: &mut Vec<crate::container::netlink::socket::Message>) {
    let rule = || Rule::new(IPV6);
    // `from(X)` matches a packet's incoming interface, and `to(rule, X)` its outgoing interface.
    // `X` is a prefix of the name: `TASKS` for containers, `INTERNAL` for containers on an
    // `internal` network, and `UPLINK` for the machine.
    let from = |interface_prefix: &str| rule().interface_in().is(interface_prefix.as_bytes());
    let forward = vec![
        rule().connection_is(ESTABLISHED | RELATED).accept(),
        // Connections through a forwarded port.
        to(rule(), TASKS).connection_was_redirected(true).accept(),
        // Containers on an `internal` network may not connect to the outside.
        from(INTERNAL).reject_with_icmp(),
        // Block the cloud's metadata service, which hands out the machine's credentials.
        // `METADATA_6` lists two addresses. `METADATA_6[1]` needs no rule: it is link-local, so the
        // kernel never forwards to it.
        rule().destination().is(&METADATA_6[0].octets()).drop(),
        // Connections from a container to the outside.
        to(from(TASKS), UPLINK).accept(),
        rule().drop(),
    ];
    let drop_spoofed = vec![from(TASKS).source_is_spoofed().drop()];
    let filter_chain = |name, hook, priority, rules| {
        nft::chain(IPV6, TABLE, name, "filter", hook, priority, nft::NO_DEVICE, rules)
    };
    // The priority -300 drops spoofed packets before connection tracking sees them.
    changes.extend(filter_chain("sources", nft::PREROUTING, -300, drop_spoofed));
    changes.extend(filter_chain("forwarded", nft::FORWARD, 0, forward));
}
