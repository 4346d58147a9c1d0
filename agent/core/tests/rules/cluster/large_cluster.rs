//! Tests the limits of a large cluster. The simulator plays one (`--nodes`).

use crate::support::cluster::{Cluster, container, spec};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    cluster::settings::SettingsChange, command::Command, services::condition::Condition,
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
fn a_restart_of_200_services_on_one_node_waits_for_room_and_is_not_blocked() {
    let mut cluster = Cluster::new(1);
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
