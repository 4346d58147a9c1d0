//! Tests the backups of devices: where they go, when they are made, and what they may displace.

use super::{placement::named, volumes::collector};
use crate::volumes::retention::full_disk::{ask_for_all, ask_once, deploy, versions};
use crate::{
    support::{
        cluster::{Cluster, copy},
        log::code,
    },
    volumes::{
        copies::{DAY_MS, complete, fail},
        copy_history::{change, listed},
        placement::{bring_back, with},
        update_copies::go_on,
    },
};
use disco_core::logic::{
    plan::{CallKey, PlannedCall},
    state::CommandOutcome,
};
use disco_model::{
    base::{
        codec::fingerprint_of,
        digest::Digest,
        ids::NodeId,
        limits::{DEVICE_BACKUP_TURN_MS, DEVICE_BACKUP_WAIT_MS, DEVICE_BACKUPS_MAX},
    },
    cluster::{
        condition::{DiskCleanupStep, NodeCondition},
        disk_space::{Shortage, ShortageCause, ShortageReport},
    },
    command::Command,
    services::{service::ServiceSpec, service_record::Rollout, task::TaskNumber},
    volumes::{
        backup_options::BackupOptions,
        copies::{Repository, RepositoryLocation},
        volume::VolumeChange::*,
    },
};

const HOUR_MS: u64 = DAY_MS / 24;

fn fleet(devices: u64) -> Cluster {
    let mut cluster = Cluster::with_devices(devices);
    cluster.run("collector", collector("a"));
    cluster
}

/// Lets the schedule request all backups that are due.
fn request_all(cluster: &mut Cluster) {
    while !cluster.plan().is_empty() {}
}

/// Completes all backups that are due, and returns their volumes in the order of their names.
fn back_up_all(cluster: &mut Cluster) -> Vec<String> {
    request_all(cluster);
    let next = || Some(complete(cluster)).filter(|names| !names.is_empty());
    let mut names = Vec::from_iter(std::iter::from_fn(next).flatten());
    names.sort();
    names
}

fn night(cluster: &mut Cluster) -> Vec<String> {
    cluster.advance(DAY_MS);
    back_up_all(cluster)
}

/// The repository that was made last for the volume, with its number.
fn repository(cluster: &Cluster, name: &str) -> (u64, Repository) {
    let volume = cluster.state.volume(name).expect("the volume exists").number;
    let (number, newest) = cluster.state.repositories_of(volume).last().expect("it has one");
    (number, newest.clone())
}

/// Begins the backups that the plan asks for, and returns how many these are.
fn begin_backups(cluster: &mut Cluster) -> usize {
    let calls = cluster.calls().into_iter();
    let volumes = Vec::from_iter(calls.filter_map(|call| match call {
        PlannedCall::CopyVolume { volume, .. } => Some(volume),
        _ => None,
    }));
    for volume in &volumes {
        cluster.observed.begin(CallKey::CopyVolume(*volume), cluster.now.mono);
    }
    volumes.len()
}

fn is_overdue(cluster: &Cluster) -> bool {
    cluster.problems().iter().any(|problem| problem.contains("buffer@shop2"))
}

fn with_image(mut spec: ServiceSpec, image: &str) -> ServiceSpec {
    spec.container.as_mut().expect("it has an image").image.name = image.into();
    spec
}

/// Lets the collector's update go as far as it can without a backup.
fn advance_update(cluster: &mut Cluster) {
    let version = cluster.service("collector").version;
    for _ in 0..5 {
        let tasks = cluster.state.tasks_of("collector");
        let tasks: Vec<TaskNumber> = tasks.map(|task| task.number).collect();
        for task in tasks {
            cluster.report_change(task, |report| report.prefetched_version = Some(version));
        }
        cluster.plan();
        cluster.run_orders();
    }
}

fn update(cluster: &mut Cluster, spec: ServiceSpec) {
    cluster.advance(1_000);
    cluster.apply(Command::ServiceSet { name: "collector".into(), spec: Box::new(spec) });
    advance_update(cluster);
}

#[test]
fn each_device_has_a_repository_and_a_password_of_its_own_on_the_single_server() {
    let mut cluster = fleet(2);
    cluster.run("db", with("a", &["data"]));
    assert_eq!(night(&mut cluster), ["buffer@shop2", "buffer@shop3", "data"]);
    for id in [2, 3] {
        let (_, own) = repository(&cluster, &format!("buffer@shop{id}"));
        assert_eq!(own.location, RepositoryLocation::Node(NodeId(1)));
        assert_eq!((own.name, own.device), (format!("buffer@{}", NodeId(id)), Some(NodeId(id))));
    }
    let (_, of_server) = repository(&cluster, "data");
    assert_eq!(of_server.location, RepositoryLocation::Node(NodeId(1)), "not on a device");
    assert_eq!((of_server.name.as_str(), of_server.device), ("data", None));
    assert_eq!(cluster.problems(), [""; 0]);
    assert!(matches!(&cluster.notes()[..], [note] if note.contains("their server (data)")));
}

#[test]
fn a_device_stores_no_backup_not_even_its_own() {
    let mut cluster = fleet(2);
    let back_up = |cluster: &mut Cluster, node: Option<u64>| {
        let name = "buffer@shop2".into();
        code(&cluster.apply(Command::Volume(Copy {
            name,
            node: node.map(NodeId),
            is_automatic: false,
        })))
    };
    assert_eq!(back_up(&mut cluster, Some(3)), "invalid");

    let options = BackupOptions { folder: Some("/mnt/usb".into()), ..BackupOptions::default() };
    cluster.state.script.backups = Some(options.into());
    back_up(&mut cluster, None);
    let on_server = RepositoryLocation::Folder(NodeId(1), "/mnt/usb".into());
    assert_eq!(repository(&cluster, "buffer@shop2").1.location, on_server);

    cluster.state.script.backups = None;
    cluster.mark_lost(1);
    assert_eq!(back_up(&mut cluster, None), "no_place");
}

#[test]
fn a_replacement_reads_the_old_repository_but_writes_to_a_new_one() {
    let mut cluster = Cluster::with_devices(2);
    cluster.run("db", named(with("a", &["data"]), "shop2"));
    night(&mut cluster);
    cluster.advance(DAY_MS);
    request_all(&mut cluster);
    let (old_number, old) = repository(&cluster, "data");
    assert!(old.is_due);
    cluster.mark_lost(2);
    cluster.set("db", named(with("a", &["data"]), "shop3"));

    let (name, node) = ("data".into(), NodeId(3));
    let restore =
        FromCopy { name, node, repository: old_number, import: 7, at_ms: None, is_failover: None };
    change(&mut cluster, restore);
    let arriving = cluster.state.trashed_volumes().next().expect("it arrives").record.number;
    change(&mut cluster, Filled(arriving));
    assert_eq!(cluster.calls(), [], "the old device's request does not pass to the new one");

    assert_eq!(night(&mut cluster), ["data"]);
    let (new_number, new) = repository(&cluster, "data");
    assert!(new_number != old_number && new.name != old.name && new.device == Some(NodeId(3)));
    assert_eq!(listed(&cluster, "data").len(), 2);
}

#[test]
fn a_few_devices_back_up_at_a_time_and_hold_up_no_server() {
    let mut cluster = fleet(30);
    cluster.run("db", with("a", &["data"]));
    cluster.advance(DAY_MS);
    request_all(&mut cluster);
    assert_eq!(begin_backups(&mut cluster), DEVICE_BACKUPS_MAX + 1, "the server's is among them");
    assert_eq!(begin_backups(&mut cluster), 0);

    // Slow devices lose their turns, but only up to the limit for all.
    let further = [(); 5].map(|()| {
        cluster.advance(DEVICE_BACKUP_TURN_MS);
        begin_backups(&mut cluster)
    });
    assert_eq!(further, [4, 4, 4, 0, 0]);
}

#[test]
fn a_missed_backup_is_made_at_the_return_also_if_the_departure_has_broken_one() {
    let mut cluster = fleet(2);
    cluster.mark_lost(2);
    assert_eq!(night(&mut cluster), ["buffer@shop3"]);
    bring_back(&mut cluster, 2);
    request_all(&mut cluster);
    let (number, _) = repository(&cluster, "buffer@shop2");
    fail(&mut cluster, number, false);
    assert_eq!(back_up_all(&mut cluster), [""; 0], "a failure is not retried at once");

    cluster.mark_lost(2);
    cluster.advance(60_000);
    bring_back(&mut cluster, 2);
    assert_eq!(back_up_all(&mut cluster), ["buffer@shop2"]);
}

#[test]
fn only_time_online_makes_a_backup_overdue() {
    let mut cluster = fleet(1);
    for round in 0..2 {
        assert_eq!(night(&mut cluster), ["buffer@shop2"], "round {round}");
        // The limit for a nightly backup is 36 hours.
        let overdue = [(); 4].map(|()| {
            cluster.mark_lost(2);
            cluster.advance(5 * DAY_MS);
            bring_back(&mut cluster, 2);
            assert!(!is_overdue(&cluster), "it has just returned");
            cluster.advance(10 * HOUR_MS);
            request_all(&mut cluster);
            is_overdue(&cluster)
        });
        assert_eq!(overdue, [false, false, false, true], "round {round}");
        back_up_all(&mut cluster);
    }
}

#[test]
fn a_device_is_backed_up_when_its_turn_comes_and_an_absent_one_blocks_nothing() {
    let mut cluster = fleet(2);
    cluster.mark_lost(3);
    update(&mut cluster, with_image(collector("b"), "b"));
    assert_eq!(cluster.tasks("collector"), ["2:a", "3:a"]);
    cluster.advance(10_000);
    cluster.plan();
    assert!(cluster.condition("collector").blocking_cause().is_none(), "`up` must keep waiting");
    assert_eq!(complete(&mut cluster), ["buffer@shop2"]);
    advance_update(&mut cluster);
    assert_eq!(cluster.tasks("collector"), ["3:a", "2:b"]);
    assert_eq!(cluster.service("collector").rollout, Rollout::Done);

    cluster.advance(HOUR_MS / 2);
    bring_back(&mut cluster, 3);
    advance_update(&mut cluster);
    assert_eq!(cluster.tasks("collector"), ["3:a", "2:b"]);
    assert_eq!(complete(&mut cluster), ["buffer@shop3"]);
    advance_update(&mut cluster);
    assert_eq!(cluster.tasks("collector"), ["2:b", "3:b"]);
}

#[test]
fn an_update_goes_on_if_the_backup_fails_or_is_slow_and_needs_none_with_the_same_image() {
    let mut cluster = fleet(1);
    update(&mut cluster, collector("b"));
    assert_eq!((cluster.tasks("collector"), cluster.calls()), (vec!["2:b".into()], vec![]));

    update(&mut cluster, with_image(collector("c"), "c"));
    let (number, _) = repository(&cluster, "buffer@shop2");
    fail(&mut cluster, number, false);
    advance_update(&mut cluster);
    assert_eq!(cluster.tasks("collector"), ["2:c"]);

    for (program, deadline_ms, wait_ms) in
        [("d", 600_000, DEVICE_BACKUP_WAIT_MS), ("e", 30_000, 15_000)]
    {
        let mut spec = with_image(collector(program), program);
        spec.update.deadline_ms = deadline_ms;
        update(&mut cluster, spec);
        assert_ne!(cluster.tasks("collector"), [format!("2:{program}")]);
        cluster.advance(wait_ms);
        advance_update(&mut cluster);
        assert_eq!(cluster.tasks("collector"), [format!("2:{program}")]);
        assert_eq!(cluster.service("collector").rollout, Rollout::Done);
    }
}

#[test]
fn the_backup_of_a_service_on_one_device_is_never_promised() {
    for is_failure in [true, false] {
        let mut cluster = Cluster::with_devices(1);
        let spec = |program| with_image(named(with(program, &["data"]), "shop2"), program);
        cluster.run("db", spec("a"));
        night(&mut cluster);
        cluster.advance(1_000);
        cluster.apply(Command::ServiceSet { name: "db".into(), spec: Box::new(spec("b")) });
        go_on(&mut cluster);
        assert_eq!(cluster.tasks("db"), ["2:a"]);
        if is_failure {
            let (number, _) = repository(&cluster, "data");
            fail(&mut cluster, number, false);
        } else {
            cluster.advance(DEVICE_BACKUP_WAIT_MS);
            cluster.plan();
        }
        go_on(&mut cluster);
        assert_eq!(cluster.tasks("db"), ["2:b"]);
    }
}

#[test]
fn a_device_that_fills_the_disk_loses_only_its_own_backups_of_over_a_week_ago() {
    let mut cluster = fleet(2);
    cluster.run("db", with("a", &["data"]));
    (0..10).for_each(|_| _ = night(&mut cluster));
    let (number, _) = repository(&cluster, "buffer@shop2");
    change(&mut cluster, Copy { name: "buffer@shop2".into(), node: None, is_automatic: true });
    ask_for_all(&mut cluster, NodeId(1), ShortageCause::DeviceBackup(number));
    fail(&mut cluster, number, true);
    let counts = ["buffer@shop2", "buffer@shop3", "data"].map(|name| listed(&cluster, name).len());
    assert_eq!(counts, [7, 10, 10]);
}

#[test]
fn a_full_server_deletes_the_backups_of_devices_first_but_not_the_last_of_an_absent_one() {
    let mut cluster = fleet(2);
    cluster.run("db", with("a", &["data"]));
    (0..3).for_each(|_| _ = night(&mut cluster));
    cluster.mark_lost(3);
    let counts = [(); 4].map(|()| {
        let step = Command::NodeRoom { node: NodeId(1), step: DiskCleanupStep::Backups };
        assert_eq!(cluster.apply(step), CommandOutcome::Done);
        ["buffer@shop2", "buffer@shop3", "data"].map(|name| listed(&cluster, name).len())
    });
    assert_eq!(counts, [[2, 2, 3], [1, 1, 3], [0, 1, 3], [0, 1, 2]]);
}

#[test]
fn the_plan_lets_the_backups_of_devices_yield_first() {
    let mut cluster = fleet(2);
    cluster.run("db", with("a", &["data"]));
    (0..3).for_each(|_| _ = night(&mut cluster));
    ask_once(&mut cluster, NodeId(1), 1, ShortageCause::FullDisk);
    let counts = ["buffer@shop2", "buffer@shop3", "data"].map(|name| listed(&cluster, name).len());
    assert_eq!(counts, [2, 2, 3]);
}

#[test]
fn a_full_server_keeps_the_version_that_an_absent_device_runs_and_a_device_holds_its_way_back() {
    let digest = |number: u8| Digest::new([100 + number; 32]);
    let mut cluster = Cluster::with_devices(2);
    for number in 1..=6 {
        let mut spec = collector("a");
        let container = spec.container.as_mut().expect("it has an image");
        container.mounts.clear();
        container.image.digest = Some(digest(number));
        deploy(&mut cluster, number, &[("collector", spec)]);
        for _ in 0..5 {
            let downloads = [2, 3].map(|node| cluster.state.next_images_of(NodeId(node)));
            for next in downloads.concat() {
                cluster.report_change(next.task, |it| it.prefetched_version = Some(next.version));
            }
            cluster.plan();
            cluster.settle();
            cluster.advance(HOUR_MS);
        }
        if number == 2 {
            cluster.mark_lost(3);
        }
    }
    let held = cluster.state.held_images_of(NodeId(2));
    let is_held = |number| held.contains(&fingerprint_of(&digest(number)));
    assert_eq!([4, 5].map(is_held), [false, true]);

    for round in 1..20 {
        let shortages = vec![Shortage { cause: ShortageCause::FullDisk, bytes: 1 }];
        let report =
            NodeCondition::DiskShort(ShortageReport { round, shortages, version_bytes: 9 });
        cluster.observed.conditions.set(NodeId(1), vec![report], cluster.now.mono);
        cluster.plan();
    }
    assert_eq!(versions(&cluster), [2, 5, 6]);
}

#[test]
fn old_backups_of_a_device_expire_and_the_leader_prunes_them_while_it_is_absent() {
    let mut cluster = fleet(1);
    (0..63).for_each(|_| _ = night(&mut cluster));
    cluster.mark_lost(2);
    let (number, _) = repository(&cluster, "buffer@shop2");
    assert!(listed(&cluster, "buffer@shop2").len() < 63);
    assert_eq!(cluster.calls(), [PlannedCall::Prune(number)]);
}

#[test]
fn a_thousand_devices_neither_shorten_the_list_of_a_server_nor_slow_the_plan_down() {
    let plan_time = |devices: u64| {
        let mut cluster = fleet(1);
        cluster.run("db", with("a", &["data"]));
        (0..20).for_each(|_| _ = night(&mut cluster));

        // Give each further device a volume with a backup, and another one that is due.
        let (_, model) = repository(&cluster, "buffer@shop2");
        for id in 3..devices + 2 {
            cluster.add_device(id);
            let (name, node, number) = (format!("buffer@shop{id}"), NodeId(id), 10_000 + 2 * id);
            let volumes = cluster.state.volumes.as_mut().expect("it has volumes");
            let mut volume = volumes.by_name["buffer@shop2"].clone();
            (volume.node, volume.number) = (node, number);
            volumes.by_name.insert(name.clone(), volume);
            let (owner, device) = (Some(name), Some(node));
            let own = Repository { volume: number, owner, device, is_due: true, ..model.clone() };
            volumes.repositories.insert(number + 1, own);
        }
        cluster.apply(Command::ServiceRemove("collector".into()));
        cluster.advance(1_000);
        let (of_server, _) = repository(&cluster, "data");
        let backup = copy(cluster.state.stamp_ms);
        change(&mut cluster, Copied { repository: of_server, backup });
        assert_eq!(listed(&cluster, "data").len(), 21);
        assert_eq!(complete(&mut cluster).len(), DEVICE_BACKUPS_MAX);

        let measure = || {
            let began = std::time::Instant::now();
            _ = (cluster.calls(), cluster.problems(), cluster.notes());
            began.elapsed()
        };
        std::iter::repeat_with(measure).take(5).min().expect("five times")
    };
    let [few, many] = [125, 1_000].map(plan_time);
    assert!(many < few * 24, "eight times the devices take {many:?} instead of {few:?}");
}
