//! Tests the limits of a large cluster. The simulator plays one (`--nodes`).

use crate::support::cluster::{Cluster, spec};
use disco_core::logic::state::CommandOutcome;
use disco_model::{cluster::settings::SettingsChange, command::Command};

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
