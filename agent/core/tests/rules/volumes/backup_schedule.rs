//! Tests the backups that are made unasked: on a single server's own disk, of large volumes, of
//! several volumes of one service, and of a folder that two projects mount.

use crate::{
    cluster::time::{join, report_of, token},
    projects::deploy_permissions::run_scripts,
    support::{
        cluster::{Cluster, copy},
        single_node::World,
    },
    volumes::{
        copies::{DAY_MS, complete, declared, fail, hours_of_backups},
        copy_history::{change, copy_of, listed},
        placement::with,
        places::to,
        retention::full_disk::ask_for_all,
        update_copies::{go_on, update},
    },
};
use disco_core::logic::{plan::PlannedCall, state::CommandOutcome};
use disco_model::{
    base::{ids::NodeId, limits::COPY_RATE},
    cluster::{disk_space::ShortageCause, node::NodeState},
    command::Command,
    projects::{change::ProjectChange, project::ProjectName, script::Declaration},
    query::{Principal, WriteOp},
    volumes::{
        backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions},
        copies::BackupRecord,
        volume::VolumeChange::*,
    },
};

fn single_server() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.run("db", with("a", &["data"]));
    cluster
}

/// Lets a day pass, and completes the scheduled backup of `data` with this size.
fn night(cluster: &mut Cluster, bytes: u64) {
    cluster.advance(DAY_MS);
    cluster.plan();
    let (repository, _) =
        cluster.state.repositories().find(|(_, it)| it.is_due).expect("a backup is due");
    let backup = BackupRecord { bytes, ..copy(cluster.state.stamp_ms) };
    change(cluster, Copied { repository, backup });
}

/// Whether the node would refuse to start `db` on an empty volume.
fn expects_data(cluster: &Cluster) -> bool {
    cluster.state.orders_of(NodeId(1)).into_iter().any(|order| !order.had_data.is_empty())
}

/// Deletes backups for as long as the node would find some when its disk is full.
fn free_all_space(cluster: &mut Cluster) {
    ask_for_all(cluster, NodeId(1), ShortageCause::FullDisk);
}

fn ask_for_backup(cluster: &mut Cluster, name: &str) {
    cluster.advance(1_000);
    change(cluster, Copy { name: name.into(), node: None, is_automatic: false });
}

/// Completes all backups that are due, and returns the volumes that began together, in order.
fn batches(cluster: &mut Cluster) -> Vec<String> {
    let next = || Some(complete(cluster).join(" ")).filter(|names| !names.is_empty());
    std::iter::from_fn(next).collect()
}

#[test]
fn a_single_server_backs_up_to_its_own_disk_every_night_but_the_users_computer_does_not() {
    let mut server = single_server();
    assert_eq!(hours_of_backups(&mut server, 2), [3, 3]);
    assert_eq!(server.problems(), [""; 0]);
    assert!(matches!(&server.notes()[..], [note] if note.contains("outside their server")));

    let mut computer = single_server();
    computer
        .state
        .nodes
        .servers_and_devices_mut()
        .for_each(|node| node.instance = Some("local-1".into()));
    assert_eq!(hours_of_backups(&mut computer, 2), [0; 0]);
}

/// Runs for up to `hours_max`, while each backup fails. Returns after how many hours the status has
/// a problem.
fn hours_until_problem(cluster: &mut Cluster, hours_max: u64) -> Option<u64> {
    (1..=hours_max).find(|_| {
        for _ in 0..6 {
            cluster.advance(DAY_MS / 24 / 6);
            cluster.plan();
            let due = cluster.state.repositories().find(|(_, it)| it.is_due);
            if let Some(number) = due.map(|(number, _)| number) {
                fail(cluster, number, false);
            }
        }
        !cluster.problems().is_empty()
    })
}

#[test]
fn a_backup_of_a_single_server_that_has_been_due_for_three_days_is_a_problem_until_one_is_made() {
    let mut cluster = Cluster::new(1);
    cluster.advance(DAY_MS);
    cluster.run("db", with("a", &["data"]));
    // The first backup is due between 03:00 and 04:00.
    assert!(matches!(hours_until_problem(&mut cluster, 100), Some(75..=77)));
    let way_out = "no luck; if the volume needs no backups, give it `backup: false`";
    assert_eq!(cluster.problems(), [format!("volume data has no backup: {way_out}")]);
    assert!(!cluster.notes().concat().contains("no luck"), "{:?}", cluster.notes());

    copy_of(&mut cluster, 5);
    assert_eq!(cluster.problems(), [""; 0]);
    assert!(matches!(hours_until_problem(&mut cluster, 100), Some(94..=97)));
    let problem = cluster.problems().concat();
    assert!(
        problem.starts_with("the newest backup of volume data is") && problem.ends_with(way_out)
    );

    let never = VolumeBackupOptions { every_ms: None, ..NIGHTLY.clone() };
    let volumes = [("data".into(), never)].into();
    cluster.state.script.backups = Some(BackupOptions { volumes, ..Default::default() }.into());
    assert_eq!(hours_until_problem(&mut cluster, 100), None);
    cluster.state.script.backups = None;
    assert!(matches!(hours_until_problem(&mut cluster, 100), Some(72..=73)), "it begins anew");
}

#[test]
fn the_three_days_leave_out_the_time_off_and_before_the_upgrade_but_survive_reboots() {
    let mut cluster = single_server();
    cluster.state.feature_level = Some(14);
    assert_eq!(hours_until_problem(&mut cluster, 200), None);
    cluster.apply(Command::FeatureLevelRaise(15));
    for _ in 0..7 {
        assert_eq!(hours_until_problem(&mut cluster, 10), None);
        cluster.mark_lost(1);
        cluster.change_leader(30 * DAY_MS);
        cluster.plan();
        cluster.apply(Command::NodeState {
            node: NodeId(1),
            state: NodeState::Ready,
            reason: String::new(),
        });
    }
    assert!(matches!(hours_until_problem(&mut cluster, 10), Some(2..=4)));
}

#[test]
fn no_backup_is_overdue_after_a_month_off_or_on_the_users_computer() {
    let mut server = single_server();
    night(&mut server, 5);
    server.change_leader(30 * DAY_MS);
    server.apply(Command::KvDelete("any".into()));
    assert_eq!(hours_until_problem(&mut server, 70), None);

    let mut computer = single_server();
    computer
        .state
        .nodes
        .servers_and_devices_mut()
        .for_each(|node| node.instance = Some("local-1".into()));
    assert_eq!(hours_until_problem(&mut computer, 200), None);
}

#[test]
fn a_full_own_disk_is_a_note_and_costs_the_oldest_scheduled_backups() {
    let mut cluster = single_server();
    let manual = copy_of(&mut cluster, 5);
    (0..3).for_each(|_| night(&mut cluster, 5));
    let newest = listed(&cluster, "data")[3];
    for _ in 0..3 {
        cluster.advance(DAY_MS);
        cluster.plan();
        let cause = ShortageCause::Backup { repository: 2, counts_devices: false };
        ask_for_all(&mut cluster, NodeId(1), cause);
        fail(&mut cluster, 2, true);
        assert_eq!((cluster.plan(), cluster.problems()), (vec![], vec![]));
        assert_eq!(cluster.notes()[0], "volume data was not backed up: no luck");
    }
    assert_eq!(listed(&cluster, "data"), [manual, newest]);
}

#[test]
fn the_failure_of_a_backup_deletes_older_ones_only_until_the_upgrade_is_finished() {
    for (level, left) in [(14, 2), (15, 3)] {
        let mut cluster = single_server();
        cluster.state.feature_level = Some(level);
        (0..3).for_each(|_| night(&mut cluster, 5));
        cluster.advance(DAY_MS);
        cluster.plan();
        fail(&mut cluster, 2, true);
        assert_eq!(listed(&cluster, "data").len(), left);
    }
}

#[test]
fn scheduled_backups_on_the_own_disk_keep_no_task_from_starting_but_other_backups_still_do() {
    let mut cluster = single_server();
    night(&mut cluster, 1 << 30);
    assert!(!expects_data(&cluster));
    night(&mut cluster, 0);
    assert!(!expects_data(&cluster));
    copy_of(&mut cluster, 0);
    assert!(!expects_data(&cluster), "only a scheduled backup had data");
    assert_eq!(cluster.problems(), [""; 0]);
    assert!(cluster.notes()[0].starts_with("volume data has lost most"), "{:?}", cluster.notes());

    copy_of(&mut cluster, 1 << 30);
    night(&mut cluster, 1 << 30);
    assert!(expects_data(&cluster), "the user's own backup had data");
    copy_of(&mut cluster, 0);
    assert!(cluster.problems()[0].starts_with("volume data has lost most"));
}

#[test]
fn a_full_node_gives_up_scheduled_backups_on_its_own_disk_unless_they_have_lost_data() {
    let mut plain = single_server();
    (0..2).for_each(|_| night(&mut plain, 1 << 30));
    let mut shrunken = single_server();
    [1 << 30, 0].into_iter().for_each(|bytes| night(&mut shrunken, bytes));
    let mut asked = single_server();
    copy_of(&mut asked, 1 << 30);
    night(&mut asked, 1 << 30);
    for (mut cluster, left) in [(plain, 0), (shrunken, 2), (asked, 1)] {
        free_all_space(&mut cluster);
        assert_eq!(listed(&cluster, "data").len(), left);
    }
}

#[test]
fn a_large_first_backup_goes_on_without_the_update_that_has_asked_for_it() {
    let mut cluster = declared(to("b"), "backups of volumes");
    update(&mut cluster, "b");
    assert_eq!(cluster.tasks("db"), ["1:a"], "a small first backup is awaited");
    change(&mut cluster, CopyIsLarge(2));
    go_on(&mut cluster);
    assert_eq!(cluster.tasks("db"), ["1:b"]);
    assert!(update(&mut cluster, "c").contains("a large first backup would take too long"));
    assert_eq!(cluster.tasks("db"), ["1:c"]);

    assert_eq!(batches(&mut cluster), ["data"]);
    assert!(update(&mut cluster, "d").contains("is backed up first\""));
}

#[test]
fn no_backup_waits_for_a_large_first_one_and_the_volumes_then_share_a_pause() {
    let mut cluster = Cluster::new(2);
    cluster.run("db", with("a", &["archive", "data"]));
    ask_for_backup(&mut cluster, "archive");
    assert_eq!(cluster.calls(), [PlannedCall::BackUpTogether(vec![(3, 1), (4, 2)])]);
    change(&mut cluster, CopyIsLarge(3));

    // The update's backup begins beside the large one, although that comes first in the group.
    let mut spec = with("b", &["archive", "data"]);
    spec.container.as_mut().expect("it has an image").image.name = "b".into();
    cluster.advance(1_000);
    cluster.apply(Command::ServiceSet { name: "db".into(), spec: Box::new(spec) });
    assert_eq!(Vec::from_iter(cluster.state.awaited_volumes()), ["data"]);
    let alone = |repository, volume| PlannedCall::CopyVolume { repository, volume };
    assert_eq!(cluster.calls(), [alone(3, 1), alone(4, 2)]);

    let backup = copy(cluster.state.stamp_ms);
    change(&mut cluster, Copied { repository: 4, backup: backup.clone() });
    change(&mut cluster, Copied { repository: 3, backup });
    assert_eq!(batches(&mut cluster), ["archive data"]);
}

#[test]
fn volumes_share_a_pause_if_one_service_writes_to_them() {
    let mut cluster = Cluster::new(1);
    let services = [
        ("db", &["log", "rows"][..]),
        ("web", &["cache", "photos"]),
        ("worker", &["photos", "queue"]),
    ];
    for (name, volumes) in services {
        let mut spec = with("a", volumes);
        spec.links = (name != "db").then(|| [("db".into(), "db".into())].into());
        cluster.run(name, spec);
    }
    let mut reader = with("a", &["rows", "photos"]);
    let mounts = &mut reader.container.as_mut().expect("it has an image").mounts;
    mounts.iter_mut().for_each(|mount| mount.read_only = true);
    cluster.run("reader", reader);
    batches(&mut cluster);

    let sorted = |batch: &String| {
        let mut names = Vec::from_iter(batch.split(' '));
        names.sort_unstable();
        names.join(" ")
    };
    let round = |cluster: &mut Cluster| {
        ask_for_backup(cluster, "photos");
        Vec::from_iter(batches(cluster).iter().map(sorted))
    };
    assert_eq!(round(&mut cluster), ["log rows", "cache photos queue"]);

    let without_pause = VolumeBackupOptions { pause_ms: 0, ..NIGHTLY.clone() };
    let volumes = [("log".into(), without_pause)].into();
    cluster.state.script.backups = Some(BackupOptions { volumes, ..Default::default() }.into());
    assert_eq!(round(&mut cluster), ["log", "rows", "cache photos queue"]);
}

#[test]
fn a_folder_belongs_to_the_project_that_asks_for_backups_and_on_a_tie_to_the_earlier_user() {
    const PHOTOS: &str = "/srv/photos";
    let mount = |cluster: &mut Cluster, project: &str, asks: bool| {
        let volumes = asks.then(|| (PHOTOS.into(), NIGHTLY.clone())).into_iter().collect();
        let name = ProjectName::parse(project).expect("the name is valid");
        let record =
            cluster.state.projects.get_or_insert_default().entry(name.clone()).or_default();
        record.script.backups = Some(BackupOptions { volumes, ..to(project) }.into());
        let set = ProjectChange::ServiceSet {
            name: name.full_name("web"),
            spec: with("a", &[PHOTOS]).into(),
        };
        assert_eq!(cluster.apply(Command::within(name, set)), CommandOutcome::Done);
        batches(cluster);
        cluster.settle();
    };
    for (first, second) in [("shop", "blog"), ("shop", "zine")] {
        for (asks, owner) in [([true, false], first), ([false, true], second), ([true; 2], first)] {
            let mut cluster = Cluster::new(1);
            mount(&mut cluster, first, asks[0]);
            mount(&mut cluster, second, asks[1]);
            assert_eq!(hours_of_backups(&mut cluster, 2), [3, 3], "{second} {asks:?}");
            let location = cluster.state.configured_backup_location(PHOTOS);
            assert_eq!(location, to(owner).external_storage(), "{second} {asks:?}");
        }
    }
}

#[test]
fn only_a_backup_that_nobody_waits_for_has_the_default_rate() {
    let rate_of_backup = |is_requested: bool| {
        let mut world = World::new();
        world.set("db", with("a", &["data"]));
        world.advance(2_000);
        let secret = token(&mut world, 3_600_000);
        join(&mut world, &secret, 2);
        let wall = world.now.wall;
        report_of(&mut world, 2, 1 << 30, wall, |_| ());
        world.backup_orders.clear();
        let copy = Copy { name: "data".into(), node: None, is_automatic: !is_requested };
        world.ask(Principal::Admin, WriteOp::Command(Command::Volume(copy)));
        world.backup_orders.pop().expect("the backup has begun").rate
    };
    assert_eq!([false, true].map(rate_of_backup), [Some(COPY_RATE), None]);
}

/// Requests the backups one after the other, each a volume and whether a person asks for it.
/// Returns the volumes whose backups have begun, and those among them whose rate was then lifted.
fn begun_and_lifted(
    services: &[(&str, &[&str])],
    rate: Option<u64>,
    requests: &[(&str, bool)],
) -> [Vec<String>; 2] {
    let mut world = World::new();
    let modules = [("cluster.js".to_owned(), String::new())].into();
    world.ask(Principal::Admin, WriteOp::Command(Command::ModulesPut(modules)));
    let services = services.iter().map(|(name, volumes)| (name.to_string(), with("a", volumes)));
    let declaration = Declaration {
        services: services.collect(),
        backups: Some(BackupOptions { rate, ..Default::default() }.into()),
        ..Declaration::default()
    };
    world.advance(100);
    run_scripts(&mut world, &declaration);
    world.advance(2_000);
    for &(name, is_requested) in requests {
        let copy = Copy { name: name.into(), node: None, is_automatic: !is_requested };
        world.ask(Principal::Admin, WriteOp::Command(Command::Volume(copy)));
        world.advance(2_000);
    }
    let begun = world.backup_orders.iter();
    let lifted = begun.clone().filter(|order| world.lifted_rates.contains(&order.volume));
    [begun.map(|it| it.name.clone()).collect(), lifted.map(|it| it.name.clone()).collect()]
}

#[test]
fn a_routine_backup_loses_the_default_rate_once_a_person_waits_behind_it() {
    let apart = [("db", &["data"][..]), ("web", &["photos"])];
    let routine_then = |name, is_requested| [("data", false), (name, is_requested)];
    for name in ["data", "photos"] {
        assert_eq!(begun_and_lifted(&apart, None, &routine_then(name, true)), [["data"]; 2]);
    }
    let together = [("db", &["data", "photos"][..])];
    let [begun, lifted] = begun_and_lifted(&together, None, &[("photos", true)]);
    assert_eq!((begun.len(), lifted), (2, vec!["data".to_owned()]), "they share a pause");

    let stays = [vec!["data"], vec![]];
    assert_eq!(begun_and_lifted(&apart, None, &routine_then("photos", false)), stays);
    assert_eq!(begun_and_lifted(&apart, Some(COPY_RATE), &routine_then("photos", true)), stays);
}
