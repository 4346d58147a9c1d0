//! Between the switch and the world: the way out, and the ports of the node that lead to tasks.
//!
//! The machine sends such a port to a port of the switch, which chooses the task.

use super::{
    super::{
        firewall,
        relay::Relay,
        tables,
        tables::PortMapping,
        veth::{GATEWAY, METADATA_6, name_of},
    },
    INTERNAL, TASKS, UPLINK, connections,
    frame::SwitchNamespace,
    rules::{in_turn, to},
};
use crate::container::netlink::{
    expressions as nft,
    expressions::{ESTABLISHED, IPV4, IPV6, RELATED, Rule},
    namespace::inside,
};
use disco_model::{base::address_range::AddressRange, network::table::Ipv4Address};
use std::{collections::BTreeMap, io, net::IpAddr};

const TABLE: &str = "doors";

/// A port of the node, and the tasks behind it.
pub(super) type PortForward = (PortMapping, Vec<Ipv4Address>);

/// Of two leads for one port, the first counts. `before`: the leads until now, unless an earlier
/// runner has made them.
pub(super) fn open(
    frame: &SwitchNamespace,
    leads: &[PortForward],
    before: Option<&[PortForward]>,
    nodes: &[AddressRange],
) -> io::Result<()> {
    if let Some(relay) = &frame.relay {
        return open_at_relay(frame, relay, leads, before.unwrap_or_default(), nodes);
    }
    let inner = at_switch(leads);
    let on_machine = |is_open: &dyn Fn(&PortMapping) -> bool| {
        let open = leads.iter().zip(&inner).filter(|((door, _), _)| is_open(door));
        let doors: Vec<PortMapping> = open
            .map(|((door, _), (inner, _))| PortMapping { inside: inner.port, ..*door })
            .collect();
        tables::make(
            &frame.name(),
            frame.uplink(),
            &doors,
            Some(frame.own().range().ip().octets()),
            nodes,
        )
    };
    // A door closes on the machine first. Otherwise the switch would refuse visitors meanwhile,
    // whom `discod links` can take.
    let has = |leads: &[PortForward], door: &PortMapping| {
        leads
            .iter()
            .any(|(it, _)| (it.address, it.port, it.udp) == (door.address, door.port, door.udp))
    };
    if before.is_none_or(|before| before.iter().any(|(door, _)| !has(leads, door))) {
        on_machine(&|door| before.is_none_or(|before| has(before, door)))?;
    }
    let before = before.unwrap_or_default();
    open_in_switch(frame, leads, before)?;
    on_machine(&|_| true)?;
    // A sender that began before the port was open would otherwise stay on its old way for as long
    // as it sends.
    let own = disco_os::syscall::interface_addresses().unwrap_or_default();
    connections::forget_movable(&changed(leads, before), |asked| {
        asked.is_loopback() || own.iter().any(|(_, own)| *own == asked)
    })
}

fn open_in_switch(
    frame: &SwitchNamespace,
    leads: &[PortForward],
    before: &[PortForward],
) -> io::Result<()> {
    let inner = at_switch(leads);
    inside(&frame.network, || {
        in_switch(frame, &inner)?;
        connections::forget_movable(&changed(&inner, &at_switch(before)), |asked| {
            frame.uplink().addresses().any(|own| own == asked)
        })
    })
}

fn open_at_relay(
    frame: &SwitchNamespace,
    relay: &Relay,
    leads: &[PortForward],
    before: &[PortForward],
    nodes: &[AddressRange],
) -> io::Result<()> {
    open_in_switch(frame, leads, before)?;
    let (for_containers, on_machine) = relayed(leads);
    inside(&relay.edge, || {
        tables::make(&frame.name(), frame.uplink(), &for_containers, None, &[])
    })?;
    relay.open(frame.uplink().address, on_machine, nodes).map(drop)
}

/// The ports with their numbers at the switch: those at the gateway's address, which only the
/// relay's network has, and the others.
fn relayed(leads: &[PortForward]) -> (Vec<PortMapping>, Vec<PortMapping>) {
    let both = leads.iter().zip(at_switch(leads));
    both.map(|((port, _), (inner, _))| PortMapping { inside: inner.port, ..*port })
        .partition(|port| port.address == GATEWAY)
}

/// Brings back what a firewall's reload has deleted on the machine. Returns a hint if the firewall
/// may still be in the way.
pub(super) fn mend(
    frame: &SwitchNamespace,
    leads: &[PortForward],
    nodes: &[AddressRange],
) -> io::Result<Option<String>> {
    if let Some(relay) = &frame.relay {
        return relay.open(frame.uplink().address, relayed(leads).1, nodes);
    }
    if !tables::exist(&frame.name(), frame.uplink()) {
        log::info!("the rules for containers are missing on this machine, and are made again");
        open(frame, leads, Some(&[]), nodes)?;
    }
    frame.uplink().forward()?;
    Ok(firewall::let_through(&name_of(frame.uplink().number), &frame.name()))
}

fn changed<'a>(leads: &'a [PortForward], before: &'a [PortForward]) -> Vec<&'a PortMapping> {
    let changed = leads
        .iter()
        .filter(|lead| !before.contains(lead))
        .chain(before.iter().filter(|lead| !leads.contains(lead)));
    changed.map(|(door, _)| door).collect()
}

/// The leads with their ports at the switch, which does not see the address that a visitor has
/// called. Each address shifts its ports, so that they stay the same while other doors come and go.
fn at_switch(leads: &[PortForward]) -> Vec<PortForward> {
    let mut owners = BTreeMap::new();
    let shifted = |(door, tasks): &PortForward| {
        let bits = match door.address {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(address) => address.to_bits() as u32,
        };
        let first = door.port.wrapping_add((bits.wrapping_mul(0x9e37_79b9) >> 16) as u16);
        let owner = (door.address, door.port);
        let port = (first.max(1)..=u16::MAX)
            .chain(1..first)
            .find(|port| *owners.entry(*port).or_insert(owner) == owner);
        (PortMapping { port: port.unwrap_or_default(), ..*door }, tasks.clone())
    };
    leads.iter().map(shifted).collect()
}

fn in_switch(frame: &SwitchNamespace, leads: &[PortForward]) -> io::Result<()> {
    let mut changes = Vec::new();
    for own in frame.uplink().addresses() {
        let family = if own.is_ipv4() { IPV4 } else { IPV6 };
        let rule = || Rule::new(family);
        let from = |interfaces: &str| rule().interface_in().is(interfaces.as_bytes());
        let address = |task: Ipv4Address| {
            frame.address_6(task).filter(|_| own.is_ipv6()).map_or(task.ip().into(), IpAddr::V6)
        };
        let mut inward = Vec::new();
        for (door, tasks) in leads
            .iter()
            .filter(|(door, _)| frame.relay.is_some() || door.address.is_ipv4() == own.is_ipv4())
        {
            let arrives = from(UPLINK)
                .transport_is(if door.udp { 17 } else { 6 })
                .port()
                .is(&door.port.to_be_bytes());
            inward.extend(
                in_turn(&arrives, tasks)
                    .map(|(rule, task)| rule.redirect(address(*task), door.inside)),
            );
        }
        changes.extend(nft::fresh_table(family, TABLE));
        changes.extend(nft::chain(
            family,
            TABLE,
            "inward",
            "nat",
            nft::PREROUTING,
            -110,
            None,
            inward,
        ));
        changes.extend(nft::chain(
            family,
            TABLE,
            "outward",
            "nat",
            nft::POSTROUTING,
            90,
            None,
            vec![to(rule(), UPLINK).masquerade()],
        ));
        if own.is_ipv6() {
            let forward = vec![
                rule().connection_is(ESTABLISHED | RELATED).accept(),
                to(rule(), TASKS).connection_was_redirected(true).accept(),
                from(INTERNAL).refuse_by_icmp(),
                rule().destination().is(&METADATA_6[0].octets()).drop(),
                to(from(TASKS), UPLINK).accept(),
                rule().drop(),
            ];
            let sources = vec![from(TASKS).source_is_false().drop()];
            changes.extend(nft::chain(
                family,
                TABLE,
                "sources",
                "filter",
                nft::PREROUTING,
                -300,
                None,
                sources,
            ));
            changes.extend(nft::chain(
                family,
                TABLE,
                "forwarded",
                "filter",
                nft::FORWARD,
                0,
                None,
                forward,
            ));
        }
    }
    nft::carry_out(changes)
}
