//! Tests the limits of a large cluster. The simulator plays one (`--nodes`).

use crate::support::cluster::{Cluster, container, spec};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::limits::ORDERS_BYTES_MAX, cluster::settings::SettingsChange, command::Command,
    services::condition::Condition,
};

#[test]
fn more_than_64_nodes_need_a_finished_upgrade() {
    for (level, most) in [(7, 64), (8, 250)] {
        let mut cluster = Cluster::new(1);
        cluster.state.feature_level = Some(level);
        for nodes in [most, most + 1] {
            for command in [
                Command::Configure(SettingsChange { max_nodes: Some(nodes), ..Default::default() }),
                Command::Scale(nodes),
            ] {
                assert_eq!(
                    cluster.apply(command) == CommandOutcome::Done,
                    nodes == most,
                    "{nodes} nodes with level {level}"
                );
            }
        }
    }
}

#[test]
fn many_tasks_are_placed_in_several_plans_up_to_the_limit_of_the_cluster() {
    let mut cluster = Cluster::new(8);
    cluster.state.feature_level = Some(7);
    cluster.set("a", spec("a", 1000));
    cluster.set(
        "b",
        disco_model::services::service::ServiceSpec {
            replicas: disco_model::services::service::Replicas::EveryNode,
            ..spec("b", 1)
        },
    );
    (9..=25).for_each(|node| cluster.add(node));
    assert_eq!([(); 5].map(|()| cluster.plan().len()), [256, 256, 256, 256, 0]);
    assert_eq!(cluster.spread("a"), [40; 25]);
    assert_eq!(cluster.unplaced()["b"], ["the cluster has 1024 tasks already, which is its limit"]);
}

#[test]
fn a_restart_of_200_services_at_level_14_waits_for_room_and_is_not_blocked() {
    let mut cluster = Cluster::new(1);
    cluster.state.feature_level = Some(14);
    let names: Vec<String> = (0..200).map(|number| format!("s{number}")).collect();
    names.iter().for_each(|name| cluster.set(name, container("web", 1)));
    cluster.settle();
    for name in &names {
        cluster.apply(Command::ServiceRestart(name.clone()));
    }
    // Each old task counts until its successor has started, and the node is slow to start them.
    let has_successors = (0..10).any(|_| {
        cluster.run_orders();
        cluster.plan();
        cluster.state.tasks.values().any(|task| task.inherits_files_from.is_some())
    });
    assert!(has_successors);
    cluster.plan();
    let (waiting, reasons) = cluster.unplaced().pop_first().expect("the node is full");
    assert_eq!(reasons, ["each node has 256 tasks already"]);
    cluster.advance(20_000);
    cluster.plan();
    assert!(matches!(cluster.condition(&waiting), Condition::Progressing(_)));

    cluster.settle();
    assert_eq!(cluster.state.tasks.len(), 200);
    assert_eq!(cluster.condition(&waiting), Condition::Ready);
}

/// Restarts all services. Returns the fewest and the most wanted tasks that there were meanwhile.
fn restart_all(cluster: &mut Cluster) -> (usize, usize) {
    for name in Vec::from_iter(cluster.state.services.keys().cloned()) {
        cluster.apply(Command::ServiceRestart(name));
    }
    let mut counts = Vec::new();
    for _ in 0..60 {
        cluster.plan();
        counts.push(cluster.state.tasks.values().filter(|task| task.should_run).count());
        cluster.run_orders();
    }
    counts.sort_unstable();
    (counts[0], counts[counts.len() - 1])
}

fn replicas(count: u32, parallel: u32) -> disco_model::services::service::ServiceSpec {
    let mut spec = container("web", count);
    spec.update.parallel = parallel;
    spec
}

#[test]
fn a_restart_replaces_every_task_of_a_full_node() {
    for (services, count, parallel) in [(1, 256, 32), (1, 256, 256), (128, 2, 1), (256, 1, 1)] {
        let mut cluster = Cluster::new(1);
        (0..services).for_each(|at| cluster.set(&format!("s{at}"), replicas(count, parallel)));
        cluster.settle();
        let last_old = cluster.state.last_task;

        let (fewest, most) = restart_all(&mut cluster);
        assert!(fewest >= 256 - services * parallel as usize && most == 256, "{fewest} to {most}");
        let tasks = || cluster.state.tasks.values();
        assert_eq!(tasks().count(), 256, "{services} services");
        assert!(tasks().all(|task| task.number.0 > last_old && task.is_up()));

        // Only a successor gets past the limit.
        cluster.run("more", container("web", 1));
        assert_eq!(cluster.unplaced()["more"], ["each node has 256 tasks already"]);
    }
}

#[test]
fn a_restart_works_on_a_node_whose_orders_are_full() {
    let large = |count| {
        let mut spec = replicas(count, 32);
        spec.command.push("x".repeat(15_000));
        spec
    };
    let count = ORDERS_BYTES_MAX / large(100).order_size_bytes();
    let mut cluster = Cluster::new(1);
    cluster.run("web", large(count as u32));
    let last_old = cluster.state.last_task;
    restart_all(&mut cluster);
    assert_eq!(cluster.state.tasks.len(), count);
    assert!(cluster.state.tasks.values().all(|task| task.number.0 > last_old && task.is_up()));
}

#[test]
fn at_level_14_a_restart_of_a_full_node_stops_nothing_until_the_upgrade_is_finished() {
    let mut cluster = Cluster::new(1);
    cluster.state.feature_level = Some(14);
    cluster.run("web", replicas(256, 32));
    assert_eq!(restart_all(&mut cluster), (256, 256));

    cluster.apply(Command::FeatureLevelRaise(15));
    restart_all(&mut cluster);
    assert!(cluster.state.tasks.values().all(|task| task.number.0 > 256 && task.is_up()));
}
