//! Tests that the orders of tasks name the volumes that have content, so that a node does not
//! replace a missing folder with an empty one, and what they say about the nodes' own folders.

use crate::{
    support::cluster::{Cluster, copy},
    volumes::{
        copies::complete,
        copy_history::copy_of,
        placement::{with, with_db},
    },
};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::ids::NodeId,
    command::Command,
    services::{
        condition::{Condition, Reason},
        service::{Replicas, ServiceSpec},
        service_record::Rollout,
        task::TaskState,
        task_note::TaskNote,
    },
    volumes::{
        backup_options::{BackupOptions, NIGHTLY},
        copies::BackupRecord,
        presence::FolderOrder,
        volume::VolumeChange::*,
    },
};

const FOLDER: &str = "/mnt/disk/db";

fn mounting(program: &str, is_writable: bool) -> ServiceSpec {
    let mut spec = with(program, &[FOLDER]);
    spec.container.as_mut().expect("it is a container").mounts[0].read_only = !is_writable;
    spec
}

/// What the order of the service's newest task says about `FOLDER`.
fn folder_order(cluster: &Cluster, service: &str) -> FolderOrder {
    let task = cluster.newest(service);
    let orders = cluster.state.orders_of(task.node);
    let order = orders.into_iter().find(|order| order.number == task.number);
    order.and_then(|order| order.folders).expect("the task has data")[FOLDER]
}

/// Lets the node of the service's newest task report that its data is missing.
fn refuse(cluster: &mut Cluster, service: &str) {
    cluster.report_change(cluster.newest(service).number, |seen| {
        (seen.state, seen.pid) = (TaskState::Starting, 0);
        (seen.note, seen.error) = (Some(TaskNote::DataMissing), "no disk".into());
    });
}

/// Whether the order of the service's wanted task names its volume as filled.
fn is_guarded(cluster: &Cluster, service: &str) -> bool {
    let mut orders = cluster
        .state
        .nodes
        .ids_of_servers_and_devices()
        .flat_map(|node| cluster.state.orders_of(*node));
    let order = orders
        .find(|order| order.should_run && order.service == service)
        .expect("the service has a task");
    order.filled_volumes == order.volumes
}

/// Lets the old task of `db` end, and places a new one that has not run yet.
fn place_anew(cluster: &mut Cluster) {
    for _ in 0..5 {
        if cluster.tasks("db").is_empty() {
            cluster.run_orders();
            cluster.plan();
        }
    }
}

#[test]
fn a_volume_is_filled_from_its_first_run_until_a_user_removes_it() {
    let mut cluster = Cluster::new(3);
    cluster.set("db", with("a", &["data"]));
    cluster.plan();
    assert!(!is_guarded(&cluster, "db"));
    cluster.settle();
    assert!(is_guarded(&cluster, "db"));

    cluster.apply(Command::ServiceRemove("db".into()));
    cluster.settle();
    cluster.set("db", with("b", &["data"]));
    cluster.plan();
    assert!(is_guarded(&cluster, "db"), "the mark must outlive the tasks");

    cluster.apply(Command::Volume(Remove { name: "data".into(), used: true }));
    place_anew(&mut cluster);
    assert!(!is_guarded(&cluster, "db"));
}

#[test]
fn a_restored_volume_is_filled_before_its_first_run() {
    let mut cluster = with_db();
    cluster.apply(Command::Volume(Copy { name: "data".into(), node: None, is_automatic: false }));
    complete(&mut cluster);
    cluster.apply(Command::Volume(FromCopy {
        name: "data".into(),
        node: NodeId(3),
        repository: 2,
        import: 7,
        at_ms: None,
        is_failover: None,
    }));
    cluster.apply(Command::Volume(Filled(3)));
    place_anew(&mut cluster);
    assert!(cluster.tasks("db") == ["3:a"] && is_guarded(&cluster, "db"));
}

#[test]
fn volumes_of_the_last_release_are_filled_unless_they_wait_for_their_first_run() {
    let mut cluster = Cluster::new(3);
    cluster.state.feature_level = Some(7);
    cluster.set("db", with("a", &["data"]));
    cluster.set("idle", with("a", &["unused"]));
    cluster.settle();
    cluster.apply(Command::ServiceRemove("idle".into()));
    cluster.settle();
    cluster.set("new", with("a", &["empty"]));
    cluster.plan();
    assert!(
        cluster.state.volumes().all(|(_, volume)| volume.is_filled.is_none()),
        "the last release must reach the same state"
    );
    assert_eq!(["db", "new"].map(|service| is_guarded(&cluster, service)), [true, false]);

    cluster.apply(Command::FeatureLevelRaise(8));
    cluster.set("idle", with("a", &["unused"]));
    cluster.plan();
    assert_eq!(
        ["db", "idle", "new"].map(|service| is_guarded(&cluster, service)),
        [true, true, false]
    );
}

#[test]
fn only_the_services_of_a_database_wait_for_a_volume_that_was_emptied() {
    let service = |image: &str, path: &str, read_only| {
        let mut spec = with("a", &["data"]);
        let container = spec.container.as_mut().expect("it is a container");
        container.image.name = image.into();
        (container.mounts[0].path, container.mounts[0].read_only) = (path.into(), read_only);
        spec
    };
    let cases = [
        ("a queue", service("mailer", "/outbox", false), 3_000, false),
        ("a large cache", service("redis", "/data", false), 1 << 30, false),
        ("a database", service("docker.io/library/postgres:18", "/pg", false), 3_000, true),
        ("a built database", service("shop-db", "/var/lib/postgresql/data", false), 3_000, true),
        ("a database's socket", service("postgres", "/run/postgresql", false), 60, false),
        ("a queue that a database reads", service("postgres", "/import", true), 3_000, false),
    ];
    for (name, spec, bytes, waits) in cases {
        let mut cluster = Cluster::new(1);
        cluster.run("first", spec);
        cluster.run("second", with("a", &["data"]));
        copy_of(&mut cluster, bytes);
        copy_of(&mut cluster, 0);

        let orders = cluster.state.orders_of(NodeId(1));
        let needs_files =
            Vec::from_iter(orders.iter().flat_map(|it| it.had_data.values().copied()));
        assert_eq!(needs_files, [waits; 2], "{name}");
        let mut repositories = cluster.state.repositories();
        let kept = repositories.find_map(|(_, it)| it.last_before_data_loss.as_ref());
        assert_eq!(kept.map(|backup| backup.bytes), Some(bytes), "{name}");
    }
}

#[test]
fn a_bind_mount_with_backups_waits_when_it_was_emptied() {
    let mut cluster = Cluster::new(2);
    cluster.run("app", mounting("a", true));
    let volumes = [(FOLDER.into(), NIGHTLY.clone())].into();
    cluster.state.script.backups = Some(Box::new(BackupOptions { volumes, ..Default::default() }));
    cluster.apply(Command::Volume(Copy { name: FOLDER.into(), node: None, is_automatic: false }));
    let (repository, _) =
        cluster.state.repositories().find(|(_, it)| it.is_due).expect("a backup is due");
    let backup = BackupRecord { bytes: 3_000, ..copy(cluster.state.stamp_ms) };
    cluster.apply(Command::Volume(Copied { repository, backup }));

    let orders = cluster.state.orders_of(cluster.newest("app").node);
    assert_eq!(Vec::from_iter(orders[0].had_data.values()), [&true]);
}

#[test]
fn only_accepting_a_folder_changes_what_its_node_may_do() {
    let mut cluster = Cluster::new(1);
    cluster.run("db", mounting("a", true));
    let before = folder_order(&cluster, "db");
    cluster.apply(Command::Volume(Accept(FOLDER.into())));
    assert_eq!(folder_order(&cluster, "db"), before, "no task has waited for the folder");
    refuse(&mut cluster, "db");
    let condition = cluster.condition("db");
    assert!(matches!(condition, Condition::Blocked(cause) if cause.reason == Reason::DataMissing));

    cluster.apply(Command::ServiceRestart("db".into()));
    cluster.settle();
    cluster.run("db", mounting("b", true));
    cluster.run("dump", with("a", &["/mnt/disk/db/dumps"]));
    assert_eq!(["db", "dump"].map(|service| folder_order(&cluster, service)), [before; 2]);

    refuse(&mut cluster, "dump");
    assert_ne!(cluster.apply(Command::Volume(Accept("/mnt/other".into()))), CommandOutcome::Done);
    assert_eq!(cluster.apply(Command::Volume(Accept(FOLDER.into()))), CommandOutcome::Done);
    let after = folder_order(&cluster, "db");
    assert!(after.accepted > before.accepted && after.since == before.since);
}

#[test]
fn the_record_of_a_folder_ends_only_with_an_edit_or_a_command_that_names_it() {
    // Only the new task starts. `settle` would also start an old one that lacks its data.
    let edit: fn(&mut Cluster) = |cluster| {
        cluster.set("db", with("a", &[]));
        for _ in 0..5 {
            cluster.plan();
            let newest = cluster.newest("db");
            if !newest.last_report.lacks_data() {
                cluster.report(newest.number, TaskState::Running, 0, "");
            }
        }
    };
    let down: fn(&mut Cluster) = |cluster| _ = cluster.apply(Command::ServiceRemove("db".into()));
    let remove: fn(&mut Cluster) = |cluster| {
        cluster.apply(Command::ServiceRemove("db".into()));
        cluster.settle();
        let outcome = cluster.apply(Command::Volume(Remove { name: FOLDER.into(), used: false }));
        assert_eq!(outcome, CommandOutcome::Done);
    };
    let cases = [
        ("an edit", edit, true, false, true),
        ("an edit of a reader", edit, false, false, true),
        ("`volume rm`", remove, true, false, true),
        ("`volume rm` accepts no loss", remove, true, true, false),
        ("a removed reader", down, false, false, false),
        ("a listed folder outlasts `down`", down, true, false, false),
        ("`down` accepts no loss", down, false, true, false),
        ("an edit accepts no loss", edit, true, true, false),
    ];
    for (name, unmount, is_writable, is_missing, ends) in cases {
        let mut cluster = Cluster::new(1);
        cluster.run("db", mounting("a", is_writable));
        let before = folder_order(&cluster, "db");
        if is_missing {
            refuse(&mut cluster, "db");
        }
        unmount(&mut cluster);
        cluster.settle();
        cluster.run("db", mounting("a", is_writable));
        assert_eq!(folder_order(&cluster, "db") != before, ends, "{name}");
    }
}

#[test]
fn the_record_of_a_folder_outlasts_down_for_every_kind_of_mount() {
    for replicas in [Replicas::Count(1), Replicas::Count(2), Replicas::EveryNode] {
        for (is_writable, level) in [(true, 14), (false, 14), (true, 15), (false, 15)] {
            let spec = ServiceSpec { replicas, ..mounting("a", is_writable) };
            let mut cluster = Cluster::new(1);
            cluster.state.feature_level = Some(level);
            cluster.run("db", spec.clone());
            let before = folder_order(&cluster, "db");
            cluster.apply(Command::ServiceRemove("db".into()));
            cluster.settle();
            cluster.run("db", spec);

            let was_kept_at_14 = is_writable && replicas == Replicas::Count(1);
            assert_eq!(
                folder_order(&cluster, "db") == before,
                level == 15 || was_kept_at_14,
                "{replicas:?}, writable: {is_writable}, level {level}"
            );
        }
    }
}

#[test]
fn after_down_a_reader_returns_to_the_node_whose_disk_is_missing() {
    let mut cluster = Cluster::new(3);
    cluster.files.push((2, FOLDER));
    cluster.run("reader", mounting("a", false));
    cluster.apply(Command::ServiceRemove("reader".into()));
    cluster.settle();
    cluster.files.clear();
    cluster.advance(60_000);
    cluster.run("reader", mounting("a", false));
    assert_eq!(cluster.spread("reader"), [0, 1, 0]);
}

#[test]
fn a_task_does_not_leave_the_node_whose_disk_is_missing_for_an_empty_folder() {
    let mut cluster = Cluster::new(2);
    cluster.files.push((2, FOLDER));
    cluster.run("reader", mounting("a", false));
    cluster.files.clear();
    refuse(&mut cluster, "reader");
    for _ in 0..20 {
        cluster.advance(5_000);
        cluster.plan();
    }
    assert_eq!(cluster.spread("reader"), [0, 1]);

    // A node with the files may take over.
    cluster.files.push((1, FOLDER));
    for _ in 0..20 {
        cluster.advance(5_000);
        cluster.plan();
    }
    assert_eq!(cluster.newest("reader").node, NodeId(1));
}

#[test]
fn an_update_that_lacks_its_data_is_rolled_back_at_once_but_a_restart_waits() {
    for is_restart in [false, true] {
        let mut cluster = Cluster::new(1);
        let mut spec = mounting("a", true);
        spec.update.rollback = true;
        cluster.run("db", spec.clone());
        if is_restart {
            cluster.apply(Command::ServiceRestart("db".into()));
        } else {
            cluster.set("db", ServiceSpec { command: vec!["b".into()], ..spec });
        }
        cluster.plan();
        place_anew(&mut cluster);
        refuse(&mut cluster, "db");
        let is_stopped = |command: &Command| {
            matches!(command, Command::RolloutEnded { roll: Rollout::Stopped(_), .. })
        };
        assert_eq!(cluster.plan().iter().any(is_stopped), !is_restart);
    }
}
