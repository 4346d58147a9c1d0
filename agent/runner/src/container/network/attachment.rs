//! Connects a container's network, and forwards ports of the node to the container.
//!
//! Most containers are connected to the "switch", a network namespace that routes between the
//! node's containers. A container without an address in the cluster's network is connected straight
//! to the machine instead, with a veth pair.

use super::{
    cleanup, firewall,
    switch::{ConnectedContainer, SharedSwitch, Switch},
    tables,
    tables::{AllowedSources, PortMapping},
    veth::{self, GATEWAY, HostInterface, interface_name},
};
use crate::{
    container::{
        netlink::namespace::network_of,
        plan::{ContainerPlan, Network},
    },
    error::{RunnerError, cannot},
    record::{SwitchAttachment, TaskFile, TaskRecords, all_in},
    setup::{context::TaskResources, ports::ReservedPorts},
};
use disco_model::{
    base::ids::NodeId,
    network::{network_options::NetworkOptions, table::NetworkAttachment},
    services::{
        service::{PortSpec, ServiceSpec},
        task::{TaskNumber, TaskOrder},
    },
};
use disco_os::user_namespace::is_rootless;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

/// Connects a new `container` to the switch, and opens its ports. `order` describes its task, and
/// `host` is the node's address. Problems that do not prevent the start are written to the task's
/// log. Returns what the task's record stores about the connection.
pub(in crate::container) fn plug_in(
    switch: &SharedSwitch,
    resources: &TaskResources,
    order: &TaskOrder,
    container: ConnectedContainer,
    host: IpAddr,
) -> Result<SwitchAttachment, RunnerError> {
    let mut switch = switch.lock();
    let address = container.address;
    let container = with_gateway_mappings(container, &order.spec, host);
    let firewall_hint = switch
        .plug_in(order.number, container, &options_of(order), host)
        .map_err(cannot("connect its network"))?;
    log_firewall_problem(resources, firewall_hint);
    warn_about_ipv6_ports(resources, &order.spec, &switch);

    // Traffic to other nodes is routed through a TUN device. Without one, a TCP proxy carries it.
    let attachment =
        if switch.has_tun() { NetworkAttachment::Routed } else { NetworkAttachment::Proxied };
    Ok(SwitchAttachment { address, attachment, host: host.to_string() })
}

/// Writes a warning to the task's log for each public port at a specific IPv6 address that the
/// kernel's NAT cannot forward. It translates neither from IPv6 to IPv4 nor from ::1.
fn warn_about_ipv6_ports(resources: &TaskResources, spec: &ServiceSpec, switch: &Switch) {
    for port in &spec.ports {
        let (Some(port), Some(ip)) = (port.public, port.address()) else { continue };
        // A userspace proxy serves the address `::`, and all ports of a rootless node.
        let needs_ipv6_nat = !is_rootless() && ip.is_ipv6() && !ip.is_unspecified();
        if needs_ipv6_nat && (ip.is_loopback() || !switch.has_ipv6()) {
            resources.write_to_log(&format!(
                "port {port} is not open at {ip} on this node, which cannot forward that address \
                 to a container: use IPv4"
            ));
        }
    }
}

/// Registers a container that was started before this process with the node's `switch`, so that its
/// ports stay open. Does nothing for a task that is not connected to the switch, or that shares
/// another task's network.
pub(crate) fn adopt(switch: &mut Switch, task: &TaskFile) -> io::Result<()> {
    let Some(connection) = &task.switch_attachment else { return Ok(()) };
    let shares_network = task.order.shares_network_with.is_some();
    if shares_network {
        return Ok(());
    }
    let host = connection.host.parse().map_err(io::Error::other)?;
    let container = ConnectedContainer {
        pid: task.pid,
        address: connection.address,
        mappings: mappings(task),
        wants_ipv6: wants_ipv6(&task.order),
    };
    let container = with_gateway_mappings(container, &task.order.spec, host);
    switch.adopt(task.number(), container, &options_of(&task.order), host)
}

/// Changes `plan` so that the container shares the network and the DNS settings of the running task
/// `owner`, as with Docker's `network_mode: service:NAME`. Returns the owner's network namespace,
/// and its connection to the node's switch if it has one.
///
/// # Errors
/// The owner is not running, or has a kind of network that cannot be shared.
pub(in crate::container) fn join(
    plan: &mut ContainerPlan,
    tasks: &TaskRecords,
    owner: TaskNumber,
) -> Result<(File, Option<SwitchAttachment>), RunnerError> {
    const MISSING: &str = "the task whose network it shares is not running";
    let owner = tasks.read(owner).ok().flatten().ok_or(MISSING)?;

    // Open the namespace first, and then check that the owner still runs. This proves that its pid
    // has not been reused by another process.
    let network = network_of(owner.pid).map_err(|_| MISSING)?;
    if !owner.process().alive().unwrap_or(false) {
        return Err(MISSING.into());
    }
    // The owner cannot share a network that lacks a cluster address and so needs its own redirect
    // rules. Nor can it share the node's network.
    if owner.has_link_rules() || !owner.has_own_network() {
        return Err(format!(
            "{} has no address in the cluster's network: restart its service",
            owner.id()
        )
        .into());
    }
    plan.root.network = match &owner.switch_attachment {
        Some(connection) => Network::Cluster(connection.address),
        None => Network::Off,
    };
    // Take the owner's DNS options and its /etc/resolv.conf, but keep the container's domain name.
    let domain = plan.root.options.network.take().and_then(|options| options.domain);
    plan.root.options.network = Some(NetworkOptions { domain, ..options_of(&owner.order) });
    crate::container::planned_mounts::share_resolver(
        &mut plan.root.mounts,
        &owner.order,
        plan.root.read_only,
    )?;
    Ok((network, owner.switch_attachment))
}

/// Installs the NAT and firewall rules for a container that is connected straight to the machine
/// through `link`, instead of through the node's switch. Does nothing without a `link`.
pub(in crate::container) fn connect(
    resources: &TaskResources,
    task: &TaskFile,
    link: Option<HostInterface>,
) -> Result<(), RunnerError> {
    let Some(link) = link else { return Ok(()) };
    let name = cleanup::table_of(task);
    tables::make(&name, link, &mappings(task), None, &[])
        .map_err(cannot("connect its network (nftables)"))?;
    log_firewall_problem(resources, firewall::allow_interface(&interface_name(link.number), &name));
    Ok(())
}

fn log_firewall_problem(resources: &TaskResources, trouble: Option<String>) {
    if let Some(trouble) = trouble {
        resources
            .write_to_log(&format!("containers on this node have a network problem: {trouble}"));
    }
}

/// Restores the NAT and firewall rules of the running containers that are connected straight to the
/// machine, because a reload of the firewall may have deleted them. With `rebuild_all`, even tables
/// that still exist are replaced, since an earlier release may have made them. `folder` has the
/// task records.
pub(crate) fn reconnect(folder: &Path, rebuild_all: bool) -> io::Result<()> {
    for mut task in all_in(folder)? {
        let is_alive = || task.process().alive().unwrap_or(false);
        let Some(interface) = host_interface_of(&task) else { continue };
        if !is_alive() {
            continue;
        }

        let table = cleanup::table_of(&task);
        if rebuild_all || !tables::exist(&table, interface) {
            // Only the switch's tables need the cluster's range and the other nodes' addresses.
            tables::make(&table, interface, &mappings(&task), None, &[])?;
        }
        interface.enable_forwarding()?;
        firewall::allow_interface(&interface_name(interface.number), &table);
        // The container may have exited meanwhile, and been cleaned up before these rules were
        // made.
        if !is_alive() {
            cleanup::clean(&mut task);
        }
    }
    Ok(())
}

/// Gives IPv6 to the running containers that are connected straight to the machine, if the node has
/// come to depend on it since their start. `folder` has the task records.
pub(crate) fn add_ipv6_outside_switch(folder: &Path) -> io::Result<()> {
    for task in all_in(folder)? {
        let Some(interface) = host_interface_of(&task) else { continue };
        let (Some(ip_6), Ok(network)) = (interface.address_6, network_of(task.pid)) else {
            continue;
        };
        if task.process().alive()? && veth::awaits_ipv6(&network, interface.address, ip_6) {
            // Install the rules for IPv6 first, so that no packet passes unfiltered.
            reconnect(folder, false)?;
            interface.open_ipv6()?;
            veth::add_ipv6(&network, ip_6)?;
        }
    }
    Ok(())
}

/// Whether a task's container is connected straight to the machine. `folder` has the task records.
pub(crate) fn has_containers_outside_switch(folder: &Path) -> io::Result<bool> {
    Ok(all_in(folder)?.into_iter().any(|task| task.network.is_some()))
}

/// Returns the machine's end of the task's veth pair, if the task's container is connected straight
/// to the machine.
fn host_interface_of(task: &TaskFile) -> Option<HostInterface> {
    let network = task.network.as_ref()?;
    let container_address = network.own.as_ref()?.parse().ok()?;
    let node_address = network.address.parse().ok()?;
    Some(HostInterface::from_container_address(container_address, node_address))
}

/// Whether the task's container has the option `ipv6`.
pub(in crate::container) fn wants_ipv6(order: &TaskOrder) -> bool {
    order.spec.container_options().is_some_and(|options| options.ipv6.is_some())
}

pub(in crate::container) fn options_of(order: &TaskOrder) -> NetworkOptions {
    order
        .spec
        .container
        .as_ref()
        .and_then(|container| container.network_options())
        .cloned()
        .unwrap_or_default()
}

/// Hashes the task and node into the interface number at which the search for a free one begins, so
/// that different tasks and nodes rarely try the same number.
pub(in crate::container) fn preferred_interface_number(task: u64, node: NodeId) -> u16 {
    let mixed = (task ^ node.0.rotate_left(17)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 48) as u16
}

/// Returns the address of the machine at which `port` is opened. `host` is the node's address,
/// which other nodes use.
pub(in crate::container) fn address_of(port: &PortSpec, host: IpAddr) -> IpAddr {
    // A private port is only for other nodes.
    if port.public.is_none() {
        return host;
    }
    match &port.at {
        // The user has chosen an address.
        Some(address) if !port.has_both_families() => {
            return address.parse().unwrap_or(Ipv4Addr::LOCALHOST.into());
        }
        // Several nodes with loopback addresses share one machine, so each keeps to its own.
        None if host.is_loopback() => return host,
        _ => {}
    }
    // Use all addresses of the node's IP family. For IPv6, `mappings_of` adds IPv4. For IPv4, the
    // proxy in `discod links` adds IPv6.
    match host {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// Returns the node's ports that are forwarded to the task's container. The list is empty if the
/// container uses the node's network.
fn mappings(task: &TaskFile) -> Vec<PortMapping> {
    let host = task
        .network
        .as_ref()
        .map(|network| &network.address)
        .or(task.switch_attachment.as_ref().map(|switched| &switched.host));
    let host = host.and_then(|host| host.parse().ok());
    host.map_or_else(Vec::new, |host| mappings_of(&task.order.spec, &task.ports, host))
}

/// Makes a container's public ports reachable from other containers if the node's address `host` is
/// a loopback address, as on a developer's machine. Such a node opens ports only at loopback
/// addresses, which containers cannot reach. So this adds a mapping at `GATEWAY`, the machine's
/// address as containers see it.
fn with_gateway_mappings(
    mut container: ConnectedContainer,
    spec: &ServiceSpec,
    host: IpAddr,
) -> ConnectedContainer {
    if !host.is_loopback() {
        return container;
    }
    // If the user has bound a port to an address, as in `127.0.0.1:8080:80`, other containers must
    // not reach it. The container option `hairpin` lifts that restriction.
    let options = spec.container.as_ref().and_then(|container| container.extra_options.as_ref());
    let has_hairpin = options.is_some_and(|options| options.hairpin.is_some());
    let ports_without_address: BTreeSet<u16> =
        spec.ports.iter().filter(|port| port.at.is_none()).filter_map(|port| port.public).collect();
    let is_open_to_containers = |mapping: &PortMapping| {
        mapping.callers == AllowedSources::Everybody
            && (has_hairpin || ports_without_address.contains(&mapping.port))
    };

    let mut gateway_mappings = Vec::new();
    for mapping in &container.mappings {
        if mapping.address.is_loopback() && is_open_to_containers(mapping) {
            gateway_mappings.push(PortMapping { address: GATEWAY.into(), ..*mapping });
        }
    }
    container.mappings.extend(gateway_mappings);
    container
}

/// Lists the node's ports to forward to a container, and who may connect to each. This includes
/// ports at an address that the machine currently lacks. `ports` maps each declared port to the
/// port that the node has assigned to it, and `host` is the node's address.
pub(in crate::container) fn mappings_of(
    spec: &ServiceSpec,
    ports: &BTreeMap<u16, u16>,
    host: IpAddr,
) -> Vec<PortMapping> {
    // The ports that only the node's own programs may use.
    let closed_ports = spec.closed_ports();
    let mut mappings = Vec::new();
    for port in &spec.ports {
        let (node_port, callers) = match (port.public, ports.get(&port.port)) {
            (Some(public), _) => (public, AllowedSources::Everybody),
            (None, Some(&assigned)) if closed_ports.contains(&port.port) => {
                (assigned, AllowedSources::Nobody)
            }
            (None, Some(&assigned)) => (assigned, AllowedSources::Private),
            (None, None) => continue,
        };
        let address = address_of(port, host);
        let mapping =
            PortMapping { address, port: node_port, udp: port.udp, inside: port.port, callers };
        mappings.push(mapping);
        // A port for both address families needs a second mapping for IPv4.
        if port.has_both_families() && address == Ipv6Addr::UNSPECIFIED {
            mappings.push(PortMapping { address: Ipv4Addr::UNSPECIFIED.into(), ..mapping });
        }
    }
    mappings
}

/// Reserves the node's ports that lead to a container, so that no other program gets them.
pub(crate) fn reserve(task: &TaskFile) -> ReservedPorts {
    if is_rootless() {
        // The relay listens on them.
        return ReservedPorts::default();
    }
    ReservedPorts::new(
        mappings(task)
            .into_iter()
            .map(|mapping| (SocketAddr::new(mapping.address, mapping.port), mapping.udp)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_ports_are_at_all_addresses_of_a_machine_of_its_own() {
        let port = |public| PortSpec { port: 80, public, udp: false, at: None, scope: None };
        let host = |text: &str| text.parse::<IpAddr>().expect("an address");
        for (address, public, expected) in [
            ("10.0.0.5", Some(80), "0.0.0.0"),
            ("10.0.0.5", None, "10.0.0.5"),
            ("127.9.0.2", Some(80), "127.9.0.2"),
            ("fd00::5", Some(80), "::"),
        ] {
            assert_eq!(
                address_of(&port(public), host(address)),
                host(expected),
                "{address} {public:?}"
            );
        }
        let starts: BTreeSet<u16> =
            (1..=100).map(|task| preferred_interface_number(task, NodeId(7))).collect();
        assert!(
            starts.len() > 95,
            "different tasks should begin at different places: {}",
            starts.len()
        );
    }
}
