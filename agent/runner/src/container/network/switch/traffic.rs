//! Counts the TCP connections between services, for `disco link ls` and the metrics. Each service
//! owns a block of IP addresses, so a masked address identifies it.
//!
//! nftables rules in the switch, the namespace that routes between the node's containers, count the
//! answers to SYN packets: a SYN-ACK or a reset. The counts stay in the kernel, and survive
//! restarts of Disco. Disco's userspace TCP proxy counts its own connections separately.

use super::{
    NODES, TASKS, UPLINK, connections,
    policy::Policy,
    rules::{MARK_PROXY, from, to},
};
use crate::container::netlink::{
    expressions as nft,
    expressions::{ACK, IPV4, RESET, Rule, SYN},
    sets::{
        KeyField,
        KeyField::{Destination, Source, SourcePort},
        Set, SetUpdate,
    },
};
use disco_model::network::{
    switch::ConnectionCounts,
    table::{BLOCK_MASK, Ipv4Address, NAME_SERVER},
};
use std::{collections::BTreeMap, io, time::Duration};

const TABLE: &str = "traffic";
/// In an answer: the caller's block, and the target's.
const PAIR: [KeyField; 2] = [Destination(BLOCK_MASK), Source(BLOCK_MASK)];
const OPENED: Set<2> = Set { table: TABLE, name: "opened", key: PAIR };
const REFUSED: Set<2> = Set { table: TABLE, name: "refused", key: PAIR };
/// The pairs whose newest connection was refused.
const FAILING: Set<2> = Set { table: TABLE, name: "failing", key: PAIR };
/// Apart from `REFUSED`, so that a scan of all ports does not end the counting.
const REFUSED_PORTS: Set<3> =
    Set { table: TABLE, name: "ports", key: [PAIR[0], PAIR[1], SourcePort] };
const ELEMENTS_MAX: u32 = 16_384;
/// How long an unused pair is kept, and a refused port.
const COUNTER_LIFETIME: Duration = Duration::from_secs(14 * 86_400);
const PORT_LIFETIME: Duration = Duration::from_secs(86_400);

/// Creates the nftables table that counts opened and refused TCP connections for each pair of
/// calling and called service. It counts the answers to first packets: a SYN-ACK or a reset. Must
/// run in the switch's network namespace.
pub(super) fn install_counters() -> io::Result<()> {
    let rule = || Rule::new(IPV4);
    let mut changes =
        vec![nft::table(IPV4, TABLE), REFUSED_PORTS.make_counting(ELEMENTS_MAX, PORT_LIFETIME)];
    changes.extend(
        [OPENED, REFUSED, FAILING].map(|set| set.make_counting(ELEMENTS_MAX, COUNTER_LIFETIME)),
    );

    // Do not count answers that come in from outside the cluster (`from(UPLINK)`), or from the name
    // server and the proxy, which both have the address `NAME_SERVER`.
    let mut answers =
        vec![from(UPLINK).accept(), rule().source().is(&NAME_SERVER.octets()).accept()];

    // A counter's key is the pair of services. In an answer, the caller is the destination and the
    // called service is the source. The mask 0 maps all outside clients to the one key 0.0.0.0.
    // `from` and `to` match the incoming and outgoing interface: `TASKS` leads to local containers,
    // `NODES` to other nodes, and `UPLINK` to the machine.
    let [calling_service, called_service] = PAIR;
    let answer_to_container = (to(rule(), TASKS), calling_service);
    let answer_to_outside_client = (to(from(NODES), UPLINK), Destination(0));
    for (to_caller, caller) in [answer_to_container, answer_to_outside_client] {
        let [opened, refused, failing] =
            [OPENED, REFUSED, FAILING].map(|set| Set { key: [caller, called_service], ..set });
        let ports = Set { key: [caller, called_service, SourcePort], ..REFUSED_PORTS };
        // `failing` has the pairs whose latest connection was refused, so a SYN-ACK removes the
        // pair (`Forget`). `Newest` counts a packet and restarts the entry's timeout. `First`
        // counts it without a restart, so the timeout shows when the failures began.
        answers.push(
            to_caller
                .clone()
                .tcp_flags(SYN | ACK)
                .is(&[SYN | ACK])
                .update_set(opened, SetUpdate::Newest)
                .update_set(failing, SetUpdate::Forget),
        );
        // Only the reset that answers a SYN has the sequence number 0 (RFC 9293, 3.5.2).
        let refusal = to_caller.tcp_flags(RESET).is(&[RESET]).sequence_number().is(&[0; 4]);
        answers.push(
            refusal
                .update_set(refused, SetUpdate::Newest)
                .update_set(failing, SetUpdate::First)
                .update_set(ports, SetUpdate::Newest),
        );
    }

    changes.extend(nft::regular_chain(IPV4, TABLE, "answers", answers));

    // The chain runs before source NAT, while an answer still has the task as its source.
    let syn_or_reset = vec![rule().tcp_flags(SYN | RESET).differs_from(&[0]).go_to("answers")];
    let priority = 50;
    let device = None;
    changes.extend(nft::chain(
        IPV4,
        TABLE,
        "packets",
        "filter",
        nft::POSTROUTING,
        priority,
        device,
        syn_or_reset,
    ));
    nft::commit(changes)
}

/// Returns the connection counts for each pair of calling and called service. The caller is `None`
/// for clients from outside the cluster. Must run in the switch's network namespace.
pub(super) fn read(policy: &Policy) -> io::Result<Vec<ConnectionCounts>> {
    let mut rows = read_counters()?;
    // Add the connections that are open now, from the conntrack table.
    connections::each(|connection| {
        if let Some(pair) = counted_pair(policy, connection) {
            rows.entry(pair).or_default().open += 1;
        }
    })?;
    let with_addresses = |([caller, target], row): ([u32; 2], ConnectionCounts)| {
        let from = if caller == OUTSIDE_CLIENTS { None } else { Some(Ipv4Address(caller)) };
        ConnectionCounts { from, to: Ipv4Address(target), ..row }
    };
    Ok(rows.into_iter().map(with_addresses).collect())
}

/// Stands for all clients from outside the cluster, in place of a service's address block.
const OUTSIDE_CLIENTS: u32 = 0;

/// Reads the counters in the nftables sets. The keys of the result are the address blocks of the
/// caller and the target.
fn read_counters() -> io::Result<BTreeMap<[u32; 2], ConnectionCounts>> {
    let mut rows: BTreeMap<[u32; 2], ConnectionCounts> = BTreeMap::new();
    // The kernel does not tell us the age of a set element, only the time that it has left. So
    // subtract that time from the element's full lifetime.
    let age_ms =
        |lifetime: Duration, remaining| lifetime.saturating_sub(remaining).as_millis() as u64;
    for element in OPENED.read_elements()? {
        rows.entry(element.key).or_default().opened = element.packets;
    }
    for element in REFUSED.read_elements()? {
        rows.entry(element.key).or_default().refused = element.packets;
    }
    // This set has the pairs whose connections have all been refused since the element was added.
    for element in FAILING.read_elements()? {
        rows.entry(element.key).or_default().refused_for_ms =
            Some(age_ms(COUNTER_LIFETIME, element.expires_in));
    }

    // Sort the oldest refusals first, so that each row keeps its newest refusal.
    let mut refused_ports = REFUSED_PORTS.read_elements()?;
    refused_ports.sort_unstable_by_key(|element| element.expires_in);
    for element in refused_ports {
        let [caller, target, padded_port] = element.key;
        // nftables pads each part of a key to 32 bits. The port is in the upper 16 bits.
        let port = (padded_port >> 16) as u16;
        rows.entry([caller, target]).or_default().last_refusal =
            Some((port, age_ms(PORT_LIFETIME, element.expires_in)));
    }
    Ok(rows)
}

/// Returns the address blocks of the caller and the target if this node counts `connection` as an
/// open connection to a service. Only the node at which a connection starts or enters the cluster
/// counts it.
fn counted_pair(policy: &Policy, connection: &connections::Connection) -> Option<[u32; 2]> {
    let addresses = connection.ipv4_addresses()?;
    if !connection.is_open() || !policy.is_service_address(addresses.target) {
        return None;
    }
    let target_block = addresses.target.block().0;
    if policy.local_tasks.contains(&addresses.caller) {
        return Some([addresses.caller.block().0, target_block]);
    }

    // Disco's TCP proxy counts its connections itself.
    if connection.mark & MARK_PROXY != 0 {
        return None;
    }

    // An outside client enters the cluster here in two ways. This node's HTTP ingress may connect
    // for the client, from the node's address.
    let is_from_local_ingress = addresses.caller == policy.node_address;
    // Or the client uses a public port of this node, and is forwarded to a task on another node. It
    // is enough to test the target here, because local callers were handled above.
    let is_passing_through = policy.remote_tasks.contains(&addresses.target);
    (is_from_local_ingress || is_passing_through).then_some([OUTSIDE_CLIENTS, target_block])
}
