//! Tests who gets which address in the cluster's network.

use crate::support::cluster::{Cluster, container, spec};
use disco_core::logic::{
    plan,
    state::{ClusterBackup, CommandOutcome, State},
};
use disco_model::{
    base::{ids::NodeId, limits::FORMER_ADDRESSES_MAX},
    cluster::settings::SettingsChange,
    command::Command,
    network::table::{Ipv4Address, NetworkAttachment},
    projects::{project::ProjectName, script::Declaration, secret::SecretValue},
    services::{service::ServiceSpec, task::TaskState},
};
use std::collections::BTreeSet;

fn address(cluster: &Cluster, service: &str) -> String {
    cluster.newest(service).address.expect("it has an address").to_string()
}

fn blocks(cluster: &Cluster, service: &str) -> Vec<Ipv4Address> {
    cluster.state.addresses.iter().flat_map(|book| book.blocks_of(service)).collect()
}

fn range(text: &str) -> SettingsChange {
    SettingsChange {
        network_range: Some(Ipv4Address::parse_range(text).expect("it is a range")),
        ..SettingsChange::default()
    }
}

fn move_node(cluster: &mut Cluster, address: &str) {
    cluster.apply(Command::NodeUpdate {
        node: NodeId(1),
        address: address.into(),
        cpus: 2,
        memory: 1 << 30,
        feature_level: disco_model::command::FEATURE_LEVEL_MAX,
    });
}

/// Adds copies of the service `web`, past the limit on services, and without the cost of a command
/// for each.
fn add_services(cluster: &mut Cluster, count: usize) {
    add_named(cluster, (0..count).map(|n| format!("s{n:04}")));
}

fn add_named(cluster: &mut Cluster, names: impl IntoIterator<Item = String>) {
    for name in names {
        let record = disco_model::services::service_record::ServiceRecord {
            name: name.clone(),
            ..cluster.service("web").clone()
        };
        cluster.state.services.insert(name, record);
    }
    cluster.apply(Command::Leading(NodeId(1)));
}

fn place(cluster: &mut Cluster, service: &str, node: u64) -> CommandOutcome {
    cluster.apply(Command::TaskPlace { service: service.into(), version: 1, node: NodeId(node) })
}

#[test]
fn a_successor_gets_the_address_of_a_task_that_has_ended() {
    let mut cluster = Cluster::new(2);
    cluster.run("web", container("a", 1));
    assert_eq!(address(&cluster, "web"), "10.77.4.2");
    cluster.run("web", container("b", 1));
    assert_eq!(address(&cluster, "web"), "10.77.4.3", "it started beside the old one");
    cluster.apply(Command::ServiceRestart("web".into()));
    cluster.settle();
    let mut next = container("c", 1);
    next.update.start_first = false;
    cluster.run("web", next);
    let task = cluster.newest("web");
    assert_eq!((task.number.0, address(&cluster, "web").as_str()), (4, "10.77.4.3"));
    assert_eq!(cluster.state.orders_of(task.node)[0].address, task.address);
}

#[test]
fn the_address_of_a_task_on_a_lost_or_removed_node_goes_to_no_other_task() {
    let mut cluster = Cluster::new(2);
    cluster.run("other", spec("a", 1));
    cluster.run("web", container("a", 1));
    let lost = cluster.newest("web");
    cluster.lose(lost.node);
    assert_ne!(cluster.newest("web").address, lost.address);
    assert_eq!(cluster.apply(Command::NodeRemove(lost.node)), CommandOutcome::Done);
    cluster.settle();
    cluster.run("web", container("a", 13));
    let all: BTreeSet<_> = cluster.state.tasks_of("web").map(|task| task.address).collect();
    assert_eq!(
        (all.len(), all.contains(&lost.address), blocks(&cluster, "web").len()),
        (13, false, 2)
    );
}

#[test]
fn a_task_that_ended_by_itself_blocks_its_address_until_its_node_has_newer_orders() {
    let mut cluster = Cluster::new(1);
    cluster.run("web", container("a", 1));
    let failed = cluster.newest("web");
    cluster.report(failed.number, TaskState::Failed, 3, "exit code 1");
    cluster.apply(Command::TaskStop(failed.number));
    cluster.plan();
    assert_ne!(cluster.newest("web").address, failed.address);
    cluster.run("web", container("a", 2));
    assert_eq!(cluster.newest("web").address, failed.address);
}

fn remove(cluster: &mut Cluster, service: &str) {
    cluster.apply(Command::ServiceRemove(service.into()));
    cluster.settle();
    assert_eq!(blocks(cluster, service), []);
}

#[test]
fn a_service_that_returns_gets_its_former_addresses_once_the_upgrade_is_finished() {
    for (level, expected) in [(12, "10.77.4.34"), (13, "10.77.4.3")] {
        let mut cluster = Cluster::new(1);
        cluster.state.feature_level = Some(level);
        cluster.run("api", container("a", 1));
        cluster.run("api", container("b", 1));
        assert_eq!(address(&cluster, "api"), "10.77.4.3");
        remove(&mut cluster, "api");

        cluster.run("other", container("a", 1));
        cluster.state = State::decode(&cluster.state.encode()).expect("it was just encoded");
        cluster.run("api", container("c", 1));
        assert_eq!(
            [address(&cluster, "other"), address(&cluster, "api")],
            ["10.77.4.18", expected]
        );
    }
}

#[test]
fn former_addresses_are_never_held_by_two_services() {
    let mut cluster = Cluster::new(1);
    for name in ["web", "lost", "back"] {
        cluster.run(name, container("a", 1));
    }
    let [of_lost, of_back] = ["lost", "back"].map(|name| blocks(&cluster, name));
    remove(&mut cluster, "back");
    remove(&mut cluster, "lost");
    cluster.run("back", container("a", 1));

    // These use up the range, so the last one that gets a block gets that of `lost`.
    add_services(&mut cluster, 3967);
    add_named(&mut cluster, ["lost".into()]);
    assert_eq!(
        ["back", "s3965", "s3966", "lost"].map(|name| blocks(&cluster, name)),
        [of_back, of_lost, vec![], vec![]]
    );
}

#[test]
fn only_the_newest_former_addresses_are_remembered() {
    let mut cluster = Cluster::new(1);
    cluster.set("web", container("a", 0));
    add_services(&mut cluster, FORMER_ADDRESSES_MAX + 1);
    let before = ["s0000", "s0001"].map(|name| blocks(&cluster, name));
    cluster.state.services.retain(|name, _| name == "web");
    cluster.apply(Command::Leading(NodeId(1)));

    add_services(&mut cluster, 2);
    assert_ne!(blocks(&cluster, "s0000"), before[0]);
    assert_eq!(blocks(&cluster, "s0001"), before[1]);
}

#[test]
fn the_end_of_an_upgrade_gives_addresses_and_restarts_nothing() {
    let mut cluster = Cluster::new(1);
    (cluster.state.feature_level, cluster.state.addresses) = (Some(7), None);
    cluster.run("web", container("a", 1));
    let task = cluster.newest("web");
    assert_eq!((task.address, cluster.state.link_table_for(task.node).network), (None, None));
    cluster.apply(Command::FeatureLevelRaise(8));
    assert_eq!((cluster.plan(), address(&cluster, "web").as_str()), (vec![], "10.77.4.2"));
    let is_proxied = |cluster: &Cluster| {
        cluster.state.link_table_for(task.node).network.expect("it has a seat").services["web"]
            .is_proxied
    };
    assert!(is_proxied(&cluster));
    cluster.report_change(task.number, |seen| {
        (seen.pid, seen.attachment) = (2, Some(NetworkAttachment::Routed))
    });
    cluster.report_change(task.number, |seen| (seen.pid, seen.attachment) = (0, None));
    assert!(!is_proxied(&cluster), "the attachment lasts between two starts");
    cluster.report_change(task.number, |seen| (seen.pid, seen.attachment) = (3, None));
    assert!(is_proxied(&cluster), "an old runner has started it");
}

#[test]
fn the_range_avoids_nodes_and_external_services_until_a_task_uses_it() {
    let mut cluster = Cluster::new(1);
    move_node(&mut cluster, "10.77.3.4:5080");
    cluster.set("nas", ServiceSpec { external: Some("10.177.0.9:445".into()), ..spec("a", 0) });
    cluster.run("web", container("a", 1));
    assert_eq!((address(&cluster, "web").as_str(), cluster.problems()), ("10.213.4.18", vec![]));
    move_node(&mut cluster, "10.213.3.4:5080");
    assert_eq!(cluster.plan(), []);
    assert!(cluster.problems()[0].starts_with(
        "node n1 is at 10.213.3.4:5080, inside the cluster's own range 10.213.0.0/16"
    ));
    assert!(matches!(
        cluster.apply(Command::Configure(range("10.213.0.0/16"))),
        CommandOutcome::Refused { code: "invalid", .. }
    ));

    let declaration = Declaration { settings: range("172.29.0.0/16"), ..Declaration::default() };
    let changes = plan::changes(
        &cluster.state,
        &ProjectName::FIRST,
        &declaration,
        &Default::default(),
        false,
    );
    assert!(
        format!("{changes:?}")
            .contains("172.29.0.0/16 (the containers of all projects restart at once)"),
        "{changes:?}"
    );
    let before = cluster.newest("web").number;
    cluster.apply(Command::Configure(declaration.settings));
    cluster.run_orders();
    cluster.plan();
    assert_eq!(
        cluster.newest("web").inherits_files_from,
        Some(before),
        "the container keeps its files"
    );
    cluster.settle();
    assert_eq!((address(&cluster, "web").as_str(), cluster.problems()), ("172.29.4.18", vec![]));
    for wrong in ["10.1.0.0/24", "10.1.2.0/16", "8.8.0.0/16", "127.0.0.0/16", "169.254.0.0/16", ""]
    {
        assert!(Ipv4Address::parse_range(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn a_restored_cluster_chooses_a_range_for_its_own_nodes() {
    let mut old = Cluster::new(1);
    let mut new = Cluster::new(1);
    old.run("web", container("a", 1));
    move_node(&mut new, "10.77.0.5:5080");
    new.state.restore(
        NodeId(1),
        ClusterBackup::new(old.state, old.index, 0, SecretValue::new(Vec::new())),
        1,
    );
    new.settle();
    assert_eq!(address(&new, "web"), "10.177.4.2");
}

#[test]
fn two_thousand_services_in_one_network_fit_on_250_nodes() {
    let mut cluster = Cluster::new(250);
    cluster.set(
        "web",
        ServiceSpec {
            networks: Some([("all".into(), vec!["web".into()])].into()),
            ..container("a", 1)
        },
    );
    add_services(&mut cluster, 2000);
    for n in 0..2000 {
        assert_eq!(place(&mut cluster, &format!("s{n:04}"), 1 + n % 250), CommandOutcome::Done);
    }
    let table = cluster.state.link_table_for(NodeId(1));
    let bytes = disco_model::base::codec::encoded_len(&table);
    assert!(bytes < 2000 * 100, "the table has {bytes} bytes");
    let network = table.network.expect("it has seats");
    let of_members = network.services.values().flat_map(|member| {
        member.task_addresses.iter().map(|seat| seat.address).chain(member.address())
    });
    let all: BTreeSet<Ipv4Address> = of_members
        .chain(network.peers.values().map(|peer| peer.address))
        .chain([network.node_address])
        .collect();
    assert_eq!(all.len(), 2000 + 2001 + 250);
    assert!(all.iter().all(|address| address.range() == network.node_address.range()));
    assert!(State::decode(&cluster.state.encode()) == Ok(cluster.state));
}

#[test]
fn a_full_range_is_a_problem_and_blocks_come_back_oldest_first_once_their_tasks_have_ended() {
    let mut cluster = Cluster::new(1);
    cluster.run("web", container("a", 14));
    cluster.run("web", container("a", 0));
    cluster.run("old", container("a", 1));
    add_services(&mut cluster, 3967);
    assert_eq!(["web", "s3965", "s3966"].map(|name| blocks(&cluster, name).len()), [1, 1, 0]);
    let task = cluster.newest("old").number;
    let of_old = blocks(&cluster, "old");
    cluster.apply(Command::ServiceRemove("old".into()));
    cluster.apply(Command::ServiceScale { name: "s3966".into(), replicas: 1 });
    let problems = cluster.problems();
    assert_eq!(
        problems
            .iter()
            .filter(|problem| problem.contains("no address is free in 10.77.0.0/16"))
            .count(),
        2,
        "{problems:?}"
    );
    cluster.report(task, TaskState::Exited, 0, "");
    cluster.apply(Command::TaskForget(task));
    assert_eq!(blocks(&cluster, "s3966"), of_old);
    let oldest = blocks(&cluster, "s0009");
    for name in ["s0009", "s0000"] {
        cluster.apply(Command::ServiceRemove(name.into()));
    }
    add_named(&mut cluster, ["new".into()]);
    assert_eq!(blocks(&cluster, "new"), oldest);
}
