//! Tests that a node detects its machine's IP address, and notices when the address changes. The
//! tests use their own network namespaces, so that they can choose the addresses.

use crate::containers::rig::Network;
use std::fs;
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
