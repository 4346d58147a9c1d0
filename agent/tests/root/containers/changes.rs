//! Tests that running containers follow the node's network: its resolv.conf, its address and IPv6.

use crate::containers::{
    network::{NODE, OTHER, answer, at, neighbour, server},
    rig::{Ground, HOST, busybox, order, port},
    switch::Way,
};
use disco_model::services::{container::ContainerSpec, task::TaskOrder};
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    time::{Duration, Instant},
};
use testkit::wait::{BOUND, until};

/// An IPv6 address behind the node's neighbour.
const FAR: &str = "2001:db8::9";

fn idle(number: u64, change: impl FnOnce(&mut ContainerSpec)) -> TaskOrder {
    order(number, &["sleep", "600"], |_, container| change(container))
}

fn sh(ground: &Ground, task: u64, script: &str) -> String {
    ground.exec(task, &["sh", "-c", script], None).expect("the task runs").0
}

fn until_output(ground: &Ground, task: u64, script: &str, expected: &str) {
    until(&format!("task {task} to print {expected:?}"), BOUND, || {
        (sh(ground, task, script) == expected).then_some(())
    });
}

/// Gives the node a resolv.conf of its own. Returns a function that edits it.
fn with_resolv_conf(ground: &mut Ground) -> impl Fn(&str) + use<> {
    let file = ground.path().join("resolv.conf");
    fs::write(&file, "# no lease yet\n").expect("the disk works");
    ground.resolv_conf = Some(file.clone());
    move |text| fs::write(&file, text).expect("the disk works")
}

#[test]
fn resolv_conf_follows_the_nodes_unless_the_container_has_edited_it() {
    const SHOW: &str = "cat /etc/resolv.conf";
    let mut ground = Ground::new();
    let set_resolv_conf = with_resolv_conf(&mut ground);
    let image = busybox(&ground);
    let mut rig = Way::Switch.connect(&ground, HOST);
    rig.start(&idle(1, |_| {}), &image);
    let _switch = rig.switch.take();
    let on_host = |container: &mut ContainerSpec| container.host_network = true;
    for task in [2, 3, 4] {
        rig.start(&idle(task, on_host), &image);
    }
    let with_dns = idle(5, |container| {
        on_host(container);
        let options = container.extra_options.get_or_insert_default();
        options.network.get_or_insert_default().dns = vec!["192.0.2.9".into()];
    });
    rig.start(&with_dns, &image);
    let read_only =
        idle(6, |container| (container.host_network, container.read_only) = (true, true));
    rig.start(&read_only, &image);

    // Task 3 edits its file. Task 4 links to a file of the node that has the same text.
    sh(&ground, 3, "echo nameserver 127.0.0.1 >/etc/resolv.conf");
    let of_node = ground.path().join("of-node");
    fs::write(&of_node, "# no lease yet\n").expect("the disk works");
    sh(&ground, 4, &format!("busybox ln -sf {} /etc/resolv.conf", of_node.display()));

    let expect = |server: &str, domain: &str| {
        for task in [2, 6] {
            until_output(&ground, task, SHOW, &format!("nameserver {server}\nsearch {domain}\n"));
        }
        until_output(&ground, 5, SHOW, &format!("nameserver 192.0.2.9\nsearch {domain}\n"));
        let in_cluster = format!("nameserver 127.0.0.11\nsearch {domain}\noptions ndots:0\n");
        until_output(&ground, 1, SHOW, &in_cluster);
    };
    set_resolv_conf("nameserver 192.0.2.1\nsearch first.example\n");
    expect("192.0.2.1", "first.example");

    // A new runner catches up with a change that it has missed, and follows the next one.
    ground.kill_runner();
    set_resolv_conf("nameserver 192.0.2.2\nsearch lan\n");
    let _rig = ground.connect();
    expect("192.0.2.2", "lan");
    set_resolv_conf("nameserver 192.0.2.3\nsearch home\n");
    expect("192.0.2.3", "home");

    assert_eq!(sh(&ground, 3, SHOW), "nameserver 127.0.0.1\n");
    assert_eq!(fs::read_to_string(of_node).expect("the disk works"), "# no lease yet\n");
}

#[test]
fn resolv_conf_follows_on_a_rootless_node() {
    let mut ground = Ground::of_person();
    let set_resolv_conf = with_resolv_conf(&mut ground);
    fs::set_permissions(ground.path(), fs::Permissions::from_mode(0o755)).expect("the disk works");
    let image = busybox(&ground);
    let mut rig = ground.connect();
    rig.start(&idle(1, |container| container.host_network = true), &image);
    set_resolv_conf("nameserver 192.0.2.1\n");
    until_output(&ground, 1, "cat /etc/resolv.conf", "nameserver 192.0.2.1\n");
}

#[test]
fn running_containers_get_ipv6_once_the_node_has_no_other_way_out() {
    let ping = format!("busybox ping6 -c 1 -W 1 {FAR} >/dev/null 2>&1 && echo ping");
    let count_addresses = "ip -6 addr show eth0 | grep -c global";
    let ground = Ground::new();
    let image = busybox(&ground);
    let other = neighbour(&ground);
    other.text(&format!("ip addr add {FAR}/128 dev lo"));
    let mut rig = Way::Switch.connect(&ground, NODE);
    rig.start(&server(1, vec![port(80, Some(8080), false)]), &image);
    // Task 2 stands for a VPN client, whose tunnel a new route must not bypass.
    let (vpn, _) = rig.start(&idle(2, |_| {}), &image);
    ground.network.text(&format!(
        "nsenter -n -t {vpn} sh -ec 'ip link add tun0 up type veth peer name end; ip addr add \
         10.8.0.2/24 dev tun0'"
    ));

    // An IPv4 lease that comes shortly after the IPv6 route changes nothing, also not later.
    let started = Instant::now();
    ground.network.text(&format!(
        "ip -6 route add default via fd00:5::2 && sleep 1 && ip route add default via {OTHER}"
    ));
    until("the delay for IPv6 to pass", BOUND, || {
        assert_eq!(ground.network.text("cat /proc/sys/net/ipv6/conf/all/forwarding"), "0\n");
        (started.elapsed() > Duration::from_secs(12)).then_some(())
    });

    // Task 4 is connected straight to the machine.
    let switch = rig.switch.take();
    rig.start(&idle(4, |_| {}), &image);
    rig.switch = switch;

    ground.network.text("ip route del default");
    until_output(&ground, 1, &ping, "ping\n");
    until_output(&ground, 4, &ping, "ping\n");
    assert_eq!(sh(&ground, 2, count_addresses), "0\n");
    assert!(!ground.network.text("nft list ruleset ip6").contains("dnat to"));
    rig.start(&idle(3, |_| {}), &image);
    until_output(&ground, 3, &ping, "ping\n");

    // When the node loses IPv6 again, connections over it fail at once.
    ground.network.text("ip addr del fd00:5::1/64 dev wire");
    let connect = format!("nc -w 5 {FAR} 80 2>&1 | grep -c unreachable");
    until_output(&ground, 1, &connect, "1\n");
}

#[test]
fn a_private_port_follows_the_nodes_address_also_to_ipv6() {
    const FIRST: &str = "192.168.9.1";
    const SECOND: &str = "192.168.9.7";
    let ground = Ground::new();
    let image = busybox(&ground);
    let other = neighbour(&ground);
    other.text("ip addr add 192.168.9.2/24 dev wire");
    ground.network.text(&format!("ip addr add {FIRST}/24 dev wire"));
    let mut rig = Way::Switch.connect(&ground, FIRST);
    let (_, ports) = rig.start(&server(1, vec![port(80, None, false)]), &image);
    answer(&other, FIRST, ports[&80]);

    // The daemon restarts with each new address.
    ground
        .network
        .text(&format!("ip addr del {FIRST}/24 dev wire; ip addr add {SECOND}/24 dev wire"));
    let _second = ground.connect_as(SECOND);
    answer(&other, SECOND, ports[&80]);
    assert_eq!(other.page(at(NODE, ports[&80])), None);

    let _third = ground.connect_as("[fd00:5::1]");
    let visitor = answer(&other, "fd00:5::1", ports[&80]);
    assert!(visitor.contains("fd00:5::2"), "{visitor}");
}
