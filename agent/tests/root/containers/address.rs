//! Tests that a node detects its machine's IP address, and notices when the address changes. The
//! tests use their own network namespaces, so that they can choose the addresses.

use crate::containers::rig::Network;
use std::{fs, net::TcpListener};
use testkit::daemon::Daemon;

const FIRST: &str = "originate = true\ncluster_name = \"test\"\nname = \"n1\"\n";

/// Prepares a daemon in this network, without the setting `advertise`. If `listen` is `None`, the
/// daemon listens on the default address.
fn unplaced(network: &Network, listen: Option<&str>, config: &str) -> Daemon {
    let space = format!("/proc/{}/ns/net", network.id()).into();
    let node = Daemon::placed(listen.unwrap_or_default(), "", Some(space), config);
    let path = node.folder().join("disco.toml");
    let written = fs::read_to_string(&path).expect("the file was just written");
    fs::write(&path, written.replace("advertise = \"\"\n", "").replace("listen = \"\"\n", ""))
        .expect("the disk works");
    node
}

#[test]
fn a_node_follows_a_new_address_of_its_machine_while_it_runs() {
    let network = Network::new();
    network.text(
        "ip link add wire type veth peer name end && ip link set wire up && ip link set end up && \
         ip addr add 198.51.100.1/24 dev wire",
    );
    let mut node = unplaced(&network, None, FIRST);
    node.start();
    let at = |address: &'static str| {
        move |status: &proto::v1::Status| {
            status.leader.is_some() && status.nodes[0].address == address
        }
    };
    node.until("the node has found its address", at("198.51.100.1:5080"));
    let pid = node.pid();
    network.text("ip addr del 198.51.100.1/24 dev wire && ip addr add 203.0.113.7/24 dev wire");
    node.until("the node has the new address", at("203.0.113.7:5080"));
    assert!(node.is_running() && node.pid() == pid);
}

#[test]
fn a_machine_with_only_ipv6_needs_no_settings() {
    let network = Network::new();
    network.text(
        "ip link add wire type veth peer name end && ip link set wire up && ip link set end up && \
         ip addr add 2001:db8::1/64 dev wire nodad",
    );
    let mut first = unplaced(&network, None, FIRST);
    first.start();
    first.until("the node leads", |status| {
        status.leader.is_some() && status.nodes[0].address == "[2001:db8::1]:5080"
    });
    // Both daemons are on the same machine, so the second one needs another port.
    let joining = format!(
        "name = \"n2\"\ntoken = \"{}\"\nseeds = [\"[2001:db8::1]:5080\"]\n",
        first.token("manager")
    );
    let mut second = unplaced(&network, Some("[::]:5081"), &joining);
    second.start();
    first.until("the second node is a learner", |status| {
        status.learners.len() == 1
            && status
                .nodes
                .iter()
                .any(|node| node.address == "[2001:db8::1]:5081" && node.state == "ready")
    });
}

/// Returns the addresses at which programs in `network` listen on port 5080.
fn listeners(network: &Network) -> Vec<String> {
    let sockets = network.text("ss -Hltn sport = 5080");
    let mut addresses =
        Vec::from_iter(sockets.lines().filter_map(|line| line.split_whitespace().nth(3)));
    addresses.sort_unstable();
    addresses.into_iter().map(str::to_owned).collect()
}

#[test]
fn a_server_listens_on_both_families_unless_listen_is_set_and_advertises_ipv4() {
    let both = ["0.0.0.0:5080", "[::]:5080"];
    for (setup, listen, expected) in [
        ("ip addr add 2001:db8::1/64 dev wire nodad", None, &both[..]),
        ("echo 1 >/proc/sys/net/ipv6/bindv6only", None, &both),
        ("echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6", None, &both),
        ("ip addr add 2001:db8::1/64 dev wire nodad", Some("0.0.0.0:5080"), &both[..1]),
    ] {
        let network = Network::new();
        network.text(&format!(
            "ip link add wire up type veth peer name end && ip addr add 198.51.100.1/24 dev wire \
             && {setup}"
        ));
        let mut node = unplaced(&network, listen, FIRST);
        node.start();
        node.until("the node leads", |status| {
            status.leader.is_some() && status.nodes[0].address == "198.51.100.1:5080"
        });
        assert_eq!(listeners(&network), expected, "{setup}");
    }
}

#[test]
fn a_server_starts_although_another_program_has_its_port_for_ipv6() {
    let network = Network::new();
    network.text(
        "ip link add wire up type veth peer name end && ip addr add 198.51.100.1/24 dev wire",
    );
    let _other = network.inside(|| TcpListener::bind("[::1]:5080").expect("the port is free"));
    let mut node = unplaced(&network, None, FIRST);
    node.start();
    node.until("the node leads", |status| status.leader.is_some());
    node.until_it_says("cannot listen on [::]:5080, but only on 0.0.0.0:5080");
}

#[test]
fn a_device_joins_over_ipv6_and_listens_only_on_ipv4() {
    let (network, shop) = (Network::new(), Network::new());
    network.text(&format!("ip link add wire up type veth peer name wire netns {}", shop.id()));
    for (machine, number) in [(&network, 1), (&shop, 2)] {
        machine.text(&format!(
            "ip link set wire up && ip addr add 198.51.100.{number}/24 dev wire && ip addr add \
             2001:db8::{number}/64 dev wire nodad"
        ));
    }
    let mut server = unplaced(&network, None, FIRST);
    server.start();
    server.until("the node leads", |status| status.leader.is_some());
    let joining = format!(
        "name = \"shop\"\ntoken = \"{}\"\nseeds = [\"[2001:db8::1]:5080\"]\n",
        server.token("device")
    );
    let mut device = unplaced(&shop, None, &joining);
    device.start();
    server.until("the device is ready", |status| {
        status.nodes.iter().any(|node| node.is_device() && node.state == "ready")
    });
    assert_eq!(listeners(&shop), ["0.0.0.0:5080"]);
}
