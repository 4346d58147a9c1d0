//! Tests how a change of a volume's `size` affects the tasks that use the volume.

use crate::{
    support::cluster::Cluster,
    volumes::placement::{with, with_db},
};
use disco_core::logic::{plan, state::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    projects::{project::ProjectName, script::Declaration},
    services::task::TaskNumber,
    volumes::backup_options::BackupOptions,
};

/// Declares the existing services again, with this size for the volume `data`. Returns the changes
/// that `disco plan` would have shown.
fn declare(cluster: &mut Cluster, size: Option<u64>) -> Vec<String> {
    cluster.apply(Command::ModulesPut([("cluster.js".to_owned(), String::new())].into()));
    let version = cluster.state.script_of(&ProjectName::FIRST).expect("it has modules").version;
    let services = cluster
        .state
        .services
        .values()
        .map(|service| (service.name.clone(), service.spec().clone()))
        .collect();
    let backups = size.map(|bytes| {
        Box::new(BackupOptions {
            sizes: [("data".into(), bytes)].into(),
            ..BackupOptions::default()
        })
    });
    let declaration = Declaration { services, backups, ..Declaration::default() };
    let changes = plan::changes(
        &cluster.state,
        &ProjectName::FIRST,
        &declaration,
        &Default::default(),
        false,
    );
    assert_eq!(
        cluster.apply(Command::Declare { version, declaration: Box::new(declaration) }),
        CommandOutcome::Done
    );
    cluster.settle();
    changes.into_iter().map(|change| format!("{}: {}", change.subject(), change.detail())).collect()
}

#[test]
fn only_a_change_of_the_size_replaces_tasks_and_only_those_of_that_volume() {
    let mut cluster = with_db();
    cluster.set("other", with("b", &["logs"]));
    cluster.settle();
    let task = |cluster: &Cluster, service| {
        cluster.state.tasks_of(service).map(|task| task.number).collect::<Vec<TaskNumber>>()
    };
    let other = task(&cluster, "other");
    for (size, change) in [
        (Some(1 << 30), Some("none -> 1 GiB")),
        (Some(1 << 30), None),
        (Some(2 << 30), Some("1 GiB -> 2 GiB")),
        (None, Some("2 GiB -> none")),
    ] {
        let before = task(&cluster, "db");
        assert_eq!(
            declare(&mut cluster, size),
            Vec::from_iter(
                change.map(|change| format!("volume data: size {change}; its services restart"))
            )
        );
        assert_eq!(
            (task(&cluster, "db") != before, cluster.tasks("db")),
            (change.is_some(), vec!["1:a".into()])
        );
        let order = cluster
            .state
            .orders_of(NodeId(1))
            .into_iter()
            .find(|order| order.service == "db")
            .expect("it runs on n1");
        assert_eq!(order.sizes.get(&order.volumes[0]).copied(), size);
        assert_eq!(task(&cluster, "other"), other);
    }
}

#[test]
fn a_change_of_the_size_never_falls_back_to_an_older_program() {
    let mut cluster = with_db();
    cluster.set("db", with("b", &["data"]));
    cluster.settle();
    declare(&mut cluster, Some(1 << 30));
    let service = cluster.service("db");
    assert_eq!(service.completed_spec(), Some(service.spec()));
}
