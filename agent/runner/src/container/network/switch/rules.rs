//! Builds the nftables rules of the switch, the network namespace that routes between the node's
//! containers (tasks). Its interfaces lead to local `TASKS`, to other `NODES`, and to the machine
//! (`UPLINK`). Each service owns blocks of 16 addresses, so an address's block names its service.
//!
//! NAT rules check a connection's first packet. If it is allowed, they set a conntrack mark
//! (`MARK_*`) that says who is calling. Filter rules then admit the marked connections.

use super::{
    super::veth::{DNS_PORT, GATEWAY, METADATA},
    INTERNAL, NODES, PROXY_PORT, TASKS, UPLINK,
    policy::Policy,
};
use crate::container::netlink::{
    expressions as nft,
    expressions::{ESTABLISHED, INVALID, IPV4, RELATED, Rule},
    features::commit_or_explain,
    sets,
    sets::{
        FULL_MASK,
        KeyField::{Destination, Port, Protocol, Source},
        Set,
    },
    socket::Message,
};
use disco_model::network::{
    switch::{EVERY_PORT, INGRESS_HOPS},
    table::{BLOCK_MASK, Ipv4Address, NAME_SERVER, NODES_MASK},
};
use std::{collections::BTreeSet, io};

const TABLE: &str = "links";
const LINKS: Set<2> =
    Set { table: TABLE, name: "links", key: [Source(BLOCK_MASK), Destination(BLOCK_MASK)] };
const PUBLIC_PORTS: Set<3> =
    Set { table: TABLE, name: "public", key: [Destination(BLOCK_MASK), Protocol, Port] };
const PROXIED_PORTS: Set<2> =
    Set { table: TABLE, name: "proxied", key: [Destination(BLOCK_MASK), Port] };
const PROXIED_SERVICES: Set<1> =
    Set { table: TABLE, name: "sleepers", key: [Destination(BLOCK_MASK)] };
const SINGLE_TASK_ADDRESSES: Set<1> =
    Set { table: TABLE, name: "direct", key: [Destination(FULL_MASK)] };
const REMOTE_TASKS: Set<1> = Set { table: TABLE, name: "elsewhere", key: [Destination(FULL_MASK)] };
const SERVICES: Set<1> = Set { table: TABLE, name: "services", key: [Destination(BLOCK_MASK)] };
const STATIC_ADDRESSES: Set<2> =
    Set { table: TABLE, name: "fixed", key: [Source(BLOCK_MASK), Destination(FULL_MASK)] };
const HAIRPIN: Set<2> =
    Set { table: TABLE, name: "itself", key: [Source(FULL_MASK), Destination(FULL_MASK)] };

/// The conntrack mark for a caller that is a service which may call the target.
const MARK_LINKED: u32 = 1;
/// The conntrack mark for a client outside the cluster.
const MARK_EXTERNAL_CLIENT: u32 = 2;
/// The conntrack mark for Disco's TCP proxy. The proxy's sockets have this value as `SO_MARK`.
pub(super) const MARK_PROXY: u32 = 4;
/// The conntrack mark for Disco's HTTP reverse proxy (the ingress). It is always combined with
/// `MARK_EXTERNAL_CLIENT` or `MARK_PROXY`.
const MARK_INGRESS: u32 = 8;

/// Installs the rules for a new switch, which allow no connection between containers.
pub(super) fn install_deny_all(node_address: Ipv4Address) -> io::Result<()> {
    install(&Policy { node_address, ..Policy::default() })
}

/// Atomically replaces the switch's nftables rules with the rules for `policy`, which decide who
/// may connect to whom and balance connections across tasks. Must run in the switch's network
/// namespace.
pub(super) fn install(policy: &Policy) -> io::Result<()> {
    const TCP: u8 = 6;
    let mut changes = nft::fresh_table(IPV4, TABLE);
    add_lookup_sets(&mut changes, policy);

    // Other chains jump here to reject a packet: TCP with a reset, all else with an ICMP error.
    let reject = vec![rule().transport_is(TCP).reject_with_reset(), rule().reject_with_icmp()];
    changes.extend(regular_chain("refuse", reject));
    // The priority -300 drops spoofed packets before connection tracking sees them.
    let drop_spoofed = vec![rule().source_is_spoofed().drop()];
    changes.extend(chain("sources", "filter", nft::PREROUTING, -300, drop_spoofed));

    changes.extend(first_packet_chains(policy));
    changes.extend(forwarding(policy.node_address));
    changes.extend(local_socket_chains());
    let source_nat = source_nat_rules(policy.node_address);
    changes.extend(chain("callers", "nat", nft::POSTROUTING, 100, source_nat));
    commit_or_explain(changes)
}

/// Adds the messages that create the nftables sets of addresses and ports, in which the rules look
/// up packets.
fn add_lookup_sets(changes: &mut Vec<Message>, policy: &Policy) {
    // The pairs of services that may connect.
    changes.extend(LINKS.make(policy.links.iter().map(|(caller, target)| [caller.0, target.0])));
    // The ports that clients outside the cluster may reach.
    let public_ports = policy
        .public_ports
        .iter()
        .map(|(block, port)| [block.0, sets::protocol(port.udp), sets::port(port.number)]);
    changes.extend(PUBLIC_PORTS.make(public_ports));
    // The ports whose connections go through the proxy, and the services for which all ports do.
    let proxied_ports =
        policy.proxied_ports.iter().map(|(block, port)| [block.0, sets::port(*port)]);
    changes.extend(PROXIED_PORTS.make(proxied_ports));
    let fully_proxied = policy.proxied_ports.iter().filter(|(_, port)| *port == EVERY_PORT);
    changes.extend(PROXIED_SERVICES.make(fully_proxied.map(|(block, _)| [block.0])));
    // The addresses that are not load-balanced, and those of tasks on other nodes.
    changes.extend(
        SINGLE_TASK_ADDRESSES.make(policy.single_task_addresses.iter().map(|address| [address.0])),
    );
    changes.extend(REMOTE_TASKS.make(policy.remote_tasks.iter().map(|address| [address.0])));
    // Packets whose source and destination are the same local task.
    changes.extend(HAIRPIN.make(policy.local_tasks.iter().map(|address| [address.0, address.0])));
}

/// Builds the source NAT rules, which choose the client address that a task sees. `node_address` is
/// the node's address in the cluster's network.
fn source_nat_rules(node_address: Ipv4Address) -> Vec<Rule> {
    let to_container = || to(rule(), TASKS);
    vec![
        // Disco's HTTP ingress appears with the node's private address, because applications
        // believe `X-Forwarded-For` only from such an address.
        to_container().connection_is_marked(MARK_INGRESS).snat_to(node_address.ip()),
        // Other outside clients, and connections through Disco's TCP proxy (`MARK_PROXY`), must not
        // appear with that private address. A mail server, for example, relays mail for any client
        // with a private address. So they appear with `GATEWAY`, the link-local address of each
        // container's default gateway.
        to_container().connection_is_marked(MARK_EXTERNAL_CLIENT | MARK_PROXY).snat_to(GATEWAY),
        // A task may call its own service, and load balancing may pick that same task. `HAIRPIN`
        // matches such packets, whose source and destination are equal. Without a new source, the
        // reply would never pass the switch.
        rule().require_in_set(HAIRPIN).snat_to(GATEWAY),
        // An outside client has come in from the machine, and is forwarded to a task on another
        // node. Use this node's address, so that the replies come back the same way.
        to(from(UPLINK), NODES).snat_to(node_address.ip()),
    ]
}

/// Returns the netlink messages that create the NAT rules for the first packet of each connection.
///
/// Suppose that `web` connects to `db`. If a rule below allows that, it marks the connection, and
/// one of `db`'s tasks is chosen. The filter rules later let only marked connections pass. If `db`
/// runs on another node, that node checks the connection again, but it does not choose another
/// task.
fn first_packet_chains(policy: &Policy) -> Vec<Message> {
    let mut changes = load_balancing_chains(policy);
    // The chain "linked" marks a connection as allowed, and chooses its destination.
    changes.extend(regular_chain("linked", allowed_connection_rules()));

    // The set `LINKS` has each pair of services in which the first is declared to call the second.
    let mut first_rules = vec![rule().require_in_set(LINKS).go_to("linked")];
    first_rules.extend(outside_client_rules(policy.node_address));
    // Services on the same named network may all call each other. Each network gets a rule, and a
    // set with the address blocks of its services, which is added to `changes`.
    for (number, blocks) in policy.networks.iter().enumerate() {
        first_rules.push(same_network_rule(&mut changes, number, blocks.iter()));
    }

    // Services may also be reachable at static, user-chosen addresses. Each such service gets a
    // chain, and the map `STATIC_ADDRESSES` sends a local container's packet to the right one.
    if !policy.static_addresses.is_empty() {
        changes.extend(static_address_chains(policy));
        first_rules.push(from(TASKS).verdict_map(STATIC_ADDRESSES));
    }
    changes.extend(chain("first", "nat", nft::PREROUTING, -100, first_rules));
    changes
}

/// Builds the rules that let other nodes forward outside clients to public ports.
fn outside_client_rules(node_address: Ipv4Address) -> [Rule; 2] {
    let to_public_port = || from_a_node(node_address).require_in_set(PUBLIC_PORTS);
    // A node's HTTP ingress identifies itself by sending with the TTL `INGRESS_HOPS`.
    let from_ingress = to_public_port().ttl().is(&[INGRESS_HOPS]);
    [
        from_ingress.mark_connection(MARK_EXTERNAL_CLIENT | MARK_INGRESS).accept(),
        to_public_port().mark_connection(MARK_EXTERNAL_CLIENT).accept(),
    ]
}

/// Builds the rule that lets the services on one named network connect to each other. Adds an
/// nftables set with their address `blocks` to `changes`. `number` makes the set's name unique.
fn same_network_rule<'a>(
    changes: &mut Vec<Message>,
    number: usize,
    blocks: impl Iterator<Item = &'a Ipv4Address>,
) -> Rule {
    let name = format!("network-{number}");
    // The same set is used twice: to look up a packet's source, and to look up its destination.
    let by_source = Set { table: TABLE, name: &name, key: [Source(BLOCK_MASK)] };
    let by_destination = Set { key: [Destination(BLOCK_MASK)], ..by_source };
    changes.extend(by_source.make(blocks.map(|block| [block.0])));
    rule().require_in_set(by_source).require_in_set(by_destination).go_to("linked")
}

/// Builds a chain for each service that picks one of its tasks, round robin. Also builds the
/// verdict map `SERVICES`, which leads from a destination's address block to that chain.
fn load_balancing_chains(policy: &Policy) -> Vec<Message> {
    let mut changes = Vec::new();
    let mut chain_by_block = Vec::new();
    for (number, (blocks, tasks)) in policy.backends_by_service.iter().enumerate() {
        let name = format!("service-{number}");
        let rules =
            round_robin(&rule(), tasks).map(|(rule, task)| rule.dnat_to(task.ip())).collect();
        changes.extend(regular_chain(&name, rules));
        chain_by_block.extend(blocks.iter().map(|block| ([block.0], name.clone())));
    }
    changes.extend(SERVICES.make_map(chain_by_block));
    changes
}

/// Builds the rules that mark an allowed connection between services, and choose its destination.
fn allowed_connection_rules() -> Vec<Rule> {
    const TCP: u8 = 6;
    vec![
        rule().mark_connection(MARK_LINKED),
        // Keep the destination if the caller's node has already chosen the task, or if the caller
        // has addressed one particular task and not a service.
        from(NODES).accept(),
        rule().require_in_set(SINGLE_TASK_ADDRESSES).accept(),
        // Disco's TCP proxy handles some single ports, and all ports of some services. It listens
        // at the same address as the name server.
        rule()
            .transport_is(TCP)
            .require_in_set(PROXIED_PORTS)
            .redirect(NAME_SERVER.into(), PROXY_PORT),
        rule()
            .transport_is(TCP)
            .require_in_set(PROXIED_SERVICES)
            .redirect(NAME_SERVER.into(), PROXY_PORT),
        // Otherwise continue in the service's load-balancing chain.
        rule().verdict_map(SERVICES),
    ]
}

/// Builds the rules for services that the user has given a static address, in addition to the
/// address that Disco assigns. Each such service gets a chain. The verdict map `STATIC_ADDRESSES`
/// looks up a packet's caller and destination, and jumps to the chain.
fn static_address_chains(policy: &Policy) -> Vec<Message> {
    let chain_name = |target: &Ipv4Address| format!("fixed-{target}");
    let mut changes = Vec::new();
    // `target` is the address that Disco has assigned to the called service.
    for target in BTreeSet::from_iter(policy.static_addresses.values()) {
        let rules = rules_for_static_target(policy, target.block());
        changes.extend(regular_chain(&chain_name(target), rules));
    }

    let map_entries = policy.static_addresses.iter().map(|(key, target)| {
        let (caller_block, static_address) = key;
        ([caller_block.0, static_address.0], chain_name(target))
    });
    changes.extend(STATIC_ADDRESSES.make_map(map_entries));
    changes
}

/// Builds the rules for connections to a static address: one that the user has chosen for a
/// service, as with `ipv4_address` in a Compose file. The rules allow the connection, and send it
/// to that service. `block` identifies the service: it is the first address of one of its blocks.
fn rules_for_static_target(policy: &Policy, block: Ipv4Address) -> Vec<Rule> {
    const TCP: u8 = 6;
    // `MARK_LINKED` says that the caller is a service which may call the target.
    let mut rules = vec![rule().mark_connection(MARK_LINKED)];

    // Some ports must go through Disco's TCP proxy, for example to wake a service that sleeps while
    // idle. The proxy listens at the same address as the name server.
    for (_, port) in policy.proxied_ports.range((block, 0)..=(block, u16::MAX)) {
        let tcp = rule().transport_is(TCP);
        let proxied =
            if *port == EVERY_PORT { tcp } else { tcp.destination_port().is(&port.to_be_bytes()) };
        rules.push(proxied.redirect(NAME_SERVER.into(), PROXY_PORT));
    }

    // Send everything else to the service's load-balancing chain, if it has one.
    let chain_number =
        policy.backends_by_service.iter().position(|(blocks, _)| blocks.contains(&block));
    if let Some(number) = chain_number {
        rules.push(rule().go_to(&format!("service-{number}")));
    }
    rules
}

/// Builds the filter rules for the packets that the switch forwards. A new connection passes if the
/// NAT rules have marked it as allowed, if it comes through a forwarded port, or if it leads from a
/// container to the outside. `node_address` is the node's address in the cluster's network.
fn forwarding(node_address: Ipv4Address) -> Vec<Message> {
    let forward = vec![
        rule().connection_is(ESTABLISHED).accept(),
        // Load balancing may choose a task on another node that has just exited. That node answers
        // with the ICMP error "port unreachable". Drop the error, so that the caller sends its
        // first packet again, which can then reach another task.
        port_unreachable_from_node(node_address).connection_was_redirected(true).drop(),
        rule().connection_is(RELATED).accept(),
        rule().connection_is(INVALID).drop(),
        // The packet leaves through `UPLINK`, towards the machine and the outside.
        to(rule(), UPLINK).go_to("outward"),
        // The packet has come in through `UPLINK`, and NAT has redirected it. So it is for a
        // forwarded port.
        from(UPLINK).connection_was_redirected(true).go_to("allowed"),
        // The NAT rules have allowed the caller: a service that may call the target
        // (`MARK_LINKED`), or an outside client.
        rule().connection_is_marked(MARK_LINKED | MARK_EXTERNAL_CLIENT).go_to("allowed"),
        // A local container has made a connection that is not allowed.
        from(TASKS).go_to("refuse"),
        // What remains is mainly connections that another node has allowed but this node has not.
        // The other node may simply have received new rules a second earlier, so drop the packet
        // silently and let TCP try again.
        rule().drop(),
    ];
    [
        regular_chain("outward", outgoing_rules()),
        regular_chain("allowed", delivery_rules()),
        chain("forwarded", "filter", nft::FORWARD, 0, forward),
    ]
    .concat()
}

/// Matches the ICMP error "port unreachable" from another node. A node sends it when a connection
/// arrives for a task that has exited.
fn port_unreachable_from_node(node_address: Ipv4Address) -> Rule {
    const ICMP: u8 = 1;
    const TYPE_AND_CODE: [u8; 2] = [3, 3];
    // ICMP has its type and code where TCP and UDP have their source port.
    from_a_node(node_address).transport_is(ICMP).source_port().is(&TYPE_AND_CODE)
}

/// Builds the filter rules for new connections that leave the switch towards the machine and the
/// Internet.
fn outgoing_rules() -> Vec<Rule> {
    let to_cloud_metadata = rule().destination().is(&METADATA.octets());
    vec![
        // Containers on an `internal` network may not connect to the outside.
        from(INTERNAL).go_to("refuse"),
        // The static address of a service without tasks must not lead to a host outside.
        rule().connection_is_marked(MARK_LINKED).go_to("refuse"),
        // Block the cloud's metadata service, except for DNS. The machine drops this too, but not
        // while its firewall reloads.
        to_cloud_metadata.destination_port().differs_from(&DNS_PORT.to_be_bytes()).drop(),
        from(TASKS).accept(),
        rule().drop(),
    ]
}

/// Builds the filter rules that deliver an allowed connection to its task, and that handle a task
/// which has just exited and so has no route any more.
fn delivery_rules() -> Vec<Rule> {
    let without_syn_flag = |rule: Rule| rule.tcp_flags(nft::SYN).is(&[0]);
    vec![
        // The packet is routed to a local container's interface, so its task still exists.
        to(rule(), TASKS).accept(),
        // Another node has sent this packet to a task that is gone. If it is TCP without the SYN
        // flag, it belongs to an established connection, so reset that.
        without_syn_flag(from(NODES)).reject_with_reset(),
        // Refuse a new connection with ICMP. A reset would look like a closed port of a running
        // task, and the caller's node must know the difference to retry with another task.
        from(NODES).reject_with_icmp(),
        // The destination address is that of a task on another node.
        rule().require_in_set(REMOTE_TASKS).accept(),
        // Load balancing has chosen a task that is gone. Drop the packet silently, so that the
        // caller retransmits it. The next update of the rules leads it to another task.
        rule().connection_was_redirected(true).drop(),
        rule().go_to("refuse"),
    ]
}

/// Builds the filter chains for the sockets inside the switch itself: those of Disco's HTTP
/// ingress, and those of the name server and the TCP proxy in the process `discod links`.
fn local_socket_chains() -> Vec<Message> {
    [
        chain("received", "filter", nft::INPUT, 0, input_rules()),
        chain("sent", "filter", nft::OUTPUT, 0, output_rules()),
    ]
    .concat()
}

fn accept_established() -> Rule {
    rule().connection_is(ESTABLISHED | RELATED).accept()
}

/// Builds the filter rules for packets to Disco's name server and TCP proxy in the switch.
fn input_rules() -> Vec<Rule> {
    // The name server and the proxy listen at the same address.
    let to_switch = || from(TASKS).destination().is(&NAME_SERVER.octets());
    vec![
        accept_established(),
        rule().connection_is(INVALID).drop(),
        // Every container may use DNS, but only allowed connections may reach the proxy.
        to_switch().destination_port().is(&DNS_PORT.to_be_bytes()).accept(),
        to_switch().connection_is_marked(MARK_LINKED).accept(),
        rule().go_to("refuse"),
    ]
}

/// Builds the filter rules for the connections that Disco's TCP proxy and HTTP ingress open from
/// inside the switch.
///
/// Each allowed connection gets a conntrack mark, which decides the client address that a local
/// task sees. With `MARK_INGRESS` it sees the node's address, and otherwise its gateway's address.
fn output_rules() -> Vec<Rule> {
    // The proxy sets `SO_MARK` on its sockets, and the ingress does not.
    let from_proxy = |rule: Rule| rule.socket_mark_is(MARK_PROXY);
    let to_local_task = || to(rule(), TASKS);
    let to_remote_public_port = || rule().require_in_set(REMOTE_TASKS).require_in_set(PUBLIC_PORTS);
    // An ingress, on this node or another, can also ask the proxy to connect for it. The proxy
    // labels such a connection with the TTL 255 (`INGRESS_HOPS`). A client cannot forge that label,
    // because forwarding lowers the TTL.
    let proxied_for_ingress = from_proxy(to_local_task()).ttl().is(&[INGRESS_HOPS]);
    vec![
        accept_established(),
        // The next two rules let the proxy reach any port of a local task. The first one also
        // records that the connection comes from an ingress.
        proxied_for_ingress.mark_connection(MARK_PROXY | MARK_INGRESS).accept(),
        from_proxy(to_local_task()).mark_connection(MARK_PROXY).accept(),
        // The ingress may reach only public ports of a local task.
        to_local_task()
            .require_in_set(PUBLIC_PORTS)
            .mark_connection(MARK_EXTERNAL_CLIENT | MARK_INGRESS)
            .accept(),
        // The proxy and the ingress may reach only public ports of a task on another node. That
        // node sets `MARK_INGRESS` itself, because marks do not travel with packets.
        from_proxy(to_remote_public_port()).mark_connection(MARK_PROXY).accept(),
        to_remote_public_port().mark_connection(MARK_EXTERNAL_CLIENT).accept(),
        rule().go_to("refuse"),
    ]
}

/// Returns a copy of `rule` for each target, so that the copies share the matching packets round
/// robin. The first takes one in N packets, the second one in N - 1 of the rest, and so on.
pub(super) fn round_robin<'a, T>(
    rule: &'a Rule,
    targets: &'a [T],
) -> impl Iterator<Item = (Rule, &'a T)> {
    let share =
        |remaining| if remaining == 1 { rule.clone() } else { rule.clone().one_in(remaining) };
    (1..=targets.len()).rev().map(share).zip(targets)
}

fn rule() -> Rule {
    Rule::new(IPV4)
}

/// Matches the interfaces whose names begin like this.
pub(super) fn from(interfaces: &str) -> Rule {
    rule().interface_in().is(interfaces.as_bytes())
}

pub(super) fn to(rule: Rule, interfaces: &str) -> Rule {
    rule.interface_out().is(interfaces.as_bytes())
}

/// Matches packets from other nodes whose source is a node's own address, and not a container's.
fn from_a_node(node_address: Ipv4Address) -> Rule {
    from(NODES).source().masked(NODES_MASK.to_be_bytes()).is(&node_address.range().ip().octets())
}

fn regular_chain(name: &str, rules: Vec<Rule>) -> Vec<Message> {
    nft::regular_chain(IPV4, TABLE, name, rules)
}

fn chain(name: &str, kind: &str, hook: u32, priority: i32, rules: Vec<Rule>) -> Vec<Message> {
    nft::chain(IPV4, TABLE, name, kind, hook, priority, nft::NO_DEVICE, rules)
}
