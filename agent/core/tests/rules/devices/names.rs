//! Tests that only an enrolment and an administrator choose a device's name, labels and role.

use super::placement::{global, labelled, named};
use crate::support::{
    cluster::{Cluster, spec},
    log::*,
};
use disco_core::logic::plan;
use disco_model::cluster::node::ROLE_LABEL;

fn token(log: &mut Log, id: &str, role: Role, uses: u32) {
    let (id, hash) = (id.into(), vec![1]);
    let create = Command::TokenCreate {
        id,
        hash,
        role,
        ttl_ms: HOUR,
        uses,
        labels: None,
        key: None,
        opens_device_port: None,
    };
    assert_eq!(code(&log.apply(create)), "ok");
}

/// Lets a node join and report, and returns the name that it has got.
fn enrol(log: &mut Log, token: &str, id: u64, name: &str) -> String {
    assert_eq!(code(&log.join(token, JoiningNode { name: name.into(), ..joiner(id) })), "ok");
    set_state(log, id, NodeState::Ready);
    log.state.nodes[&NodeId(id)].name.clone()
}

fn set_state(log: &mut Log, id: u64, state: NodeState) {
    log.apply(Command::NodeState { node: NodeId(id), state, reason: String::new() });
}

fn node_set(node: u64, name: Option<&str>, labels: &[(&str, &str)]) -> Command {
    let labels = labels.iter().map(|&(key, value)| (key.into(), value.into())).collect();
    Command::NodeSet { node: NodeId(node), name: name.map(String::from), labels }
}

#[test]
fn a_device_takes_only_an_absent_devices_name_and_only_with_a_token_for_one_use() {
    let log = &mut Log::new();
    token(log, "workers", Role::Worker, 9);
    token(log, "cards", Role::Device, 3);
    for id in ["a", "b", "c", "d", "e"] {
        token(log, id, Role::Device, 1);
    }
    enrol(log, "workers", 2, "db");
    log.apply(Command::NodeHostname { node: NodeId(2), name: "prod".into() });
    set_state(log, 2, NodeState::Lost);
    assert_ne!(enrol(log, "a", 3, "db"), "db", "not even a lost server's name");
    assert_ne!(enrol(log, "b", 4, "prod"), "prod", "nor its host name");
    assert_ne!(enrol(log, "e", 11, &NodeId(3).to_string()), NodeId(3).to_string(), "nor an id");

    assert_eq!(enrol(log, "cards", 5, "shop"), "shop");
    assert_ne!(enrol(log, "c", 6, "shop"), "shop", "a working device keeps its name");
    set_state(log, 5, NodeState::Lost);
    assert_ne!(enrol(log, "cards", 7, "shop"), "shop");
    assert_ne!(enrol(log, "cards", 8, "shop"), "shop", "the last of many uses is not one use");
    assert_ne!(enrol(log, "workers", 9, "shop"), "shop");
    assert_eq!(enrol(log, "d", 10, "shop"), "shop");
    assert!(log.state.nodes[&NodeId(5)].name.starts_with("shop-"));

    let names = std::collections::BTreeSet::from_iter(log.state.devices().map(|it| &it.name));
    assert_eq!(names.len(), log.state.devices().count(), "{names:?}");
}

#[test]
fn nobody_claims_or_drops_the_role_of_a_device() {
    let log = &mut Log::new();
    token(log, "workers", Role::Worker, 9);
    token(log, "cards", Role::Device, 9);
    let role = |value: &str| BTreeMap::from([(ROLE_LABEL.to_owned(), value.to_owned())]);
    assert_ne!(
        code(&log.join("workers", JoiningNode { labels: role("device"), ..joiner(2) })),
        "ok"
    );
    assert_eq!(code(&log.join("cards", JoiningNode { name: "*".into(), ..joiner(3) })), "invalid");
    assert!(log.state.tokens.values().all(|token| token.uses_left == 9));

    enrol(log, "workers", 2, "n2");
    enrol(log, "cards", 3, "shop");
    let describe =
        |id, labels| Command::NodeDescribe { node: NodeId(id), name: "x".into(), labels };
    assert_eq!(code(&log.apply(describe(2, role("device")))), "invalid");
    log.apply(describe(3, BTreeMap::new()));
    for (node, role) in [(3, Role::Manager), (3, Role::Worker), (2, Role::Device)] {
        assert_eq!(code(&log.apply(Command::NodePrefer { node: NodeId(node), role })), "invalid");
    }
    let device = &log.state.nodes[&NodeId(3)];
    assert_eq!(
        (device.is_device(), &*device.name, &device.labels),
        (true, "shop", &role("device"))
    );
}

#[test]
fn node_set_changes_what_a_device_runs() {
    let mut cluster = Cluster::with_devices(2);
    cluster.run("page", labelled(global("a"), "kind", "device"));
    cluster.run("trial", labelled(global("a"), "ring", "test"));
    cluster.run("till", named(spec("a", 1), "shop2"));
    let before = cluster.state.nodes.clone();
    for (refused, expected) in [
        (node_set(1, Some("x"), &[]), "invalid"),
        (node_set(9, Some("x"), &[]), "not_found"),
        (node_set(2, Some("n1"), &[("ring", "test")]), "taken"),
        (node_set(2, Some("shop3"), &[]), "taken"),
        (node_set(2, Some("a@b"), &[]), "invalid"),
        (node_set(2, Some("x"), &[(ROLE_LABEL, "")]), "invalid"),
        (node_set(2, None, &[(ROLE_LABEL, "worker")]), "invalid"),
        (node_set(2, None, &[("a", "line\nbreak")]), "invalid"),
    ] {
        assert_eq!(code(&cluster.apply(refused.clone())), expected, "{refused:?}");
    }
    assert_eq!(cluster.state.nodes, before);

    assert_eq!(code(&cluster.apply(node_set(2, Some("shop2"), &[("ring", "test")]))), "ok");
    assert_eq!(code(&cluster.apply(node_set(3, None, &[("kind", "")]))), "ok");
    cluster.settle();
    let spreads = |cluster: &Cluster| ["page", "trial", "till"].map(|name| cluster.spread(name));
    assert_eq!(spreads(&cluster), [[0, 1, 0], [0, 1, 0], [0, 1, 0]]);
    let order = &cluster.state.orders_of(NodeId(2))[0];
    assert_eq!(
        (&*order.node_labels["ring"], order.device_name.as_deref()),
        ("test", Some("shop2"))
    );

    cluster.apply(node_set(2, Some("old"), &[]));
    cluster.settle();
    assert_eq!(cluster.spread("till"), [0, 0, 0], "it falls back to no server");
    cluster.apply(node_set(3, Some("shop2"), &[]));
    cluster.settle();
    assert_eq!(cluster.spread("till"), [0, 0, 1]);
}

#[test]
fn a_device_counts_neither_as_a_manager_nor_as_one_of_the_wanted_nodes() {
    let mut cluster = Cluster::with_devices(3);
    let refusal = cluster.with_plan_input(|it| plan::can_change_role(it, NodeId(2), Role::Manager));
    assert!(refusal.is_err_and(|reason| reason.contains("is a device")));
    assert_eq!(cluster.with_plan_input(|input| plan::forecasts(input, None)).len(), 1);

    let change = SettingsChange { min_nodes: Some(2), ..SettingsChange::default() };
    cluster.apply(Command::Configure(change));
    cluster.apply(Command::Scale(2));
    cluster.has_provider = true;
    let commands = cluster.plan();
    assert!(commands.contains(&Command::MinNodes { below: true, live: 1 }), "{commands:?}");
    assert!(commands.iter().any(|it| matches!(it, Command::Launch { .. })), "{commands:?}");
}
