//! Tests backup copies of volumes: when they are made, where they are stored, and how a lost volume
//! is restored from a copy.

use crate::{
    support::cluster::{Cluster, copy},
    volumes::placement::{bring_back, with, with_db},
};
use disco_core::logic::{
    plan,
    plan::{ConnectAttempt, PlannedCall},
    state::CommandOutcome,
};
pub use disco_model::base::duration::DAY_MS;
use disco_model::{
    base::ids::NodeId,
    command::Command,
    io::UnreachableCause,
    projects::{project::ProjectName, script::Declaration},
    services::service::ServiceSpec,
    volumes::{
        backup_options::{BackupOptions, Bucket, NIGHTLY, VolumeBackupOptions},
        volume::{VolumeChange, VolumeChange::*},
    },
};

const HOUR_MS: u64 = 3_600_000;

fn copied() -> Vec<Command> {
    vec![Command::Volume(Copy { name: "data".into(), node: None, is_automatic: true })]
}

pub fn fail(cluster: &mut Cluster, repository: u64, is_full: bool) {
    cluster.apply(Command::Volume(CopyFailed {
        repository,
        volume: None,
        reason: "no luck".into(),
        is_full,
    }));
}

/// Reports success for every copy that the plan currently asks for. Returns the names of the copied
/// volumes.
pub fn complete(cluster: &mut Cluster) -> Vec<String> {
    let mut names = Vec::new();
    let parts = cluster.calls().into_iter().flat_map(|call| match call {
        PlannedCall::CopyVolume { repository, volume } => vec![(repository, volume)],
        PlannedCall::BackUpTogether(parts) => parts,
        _ => Vec::new(),
    });
    for (repository, volume) in parts {
        if let Some((_, lacking)) = cluster
            .state
            .standby_by_number(volume)
            .and_then(|(_, standby)| cluster.state.backup_to_unpack(standby))
        {
            cluster.apply(Command::Volume(Unpacked {
                number: volume,
                snapshot: lacking.snapshot.clone(),
                problem: String::new(),
                images: None,
            }));
            continue;
        }
        names.extend(cluster.state.volume_by_number(volume).map(|(name, _)| name.to_owned()));
        cluster.apply(Command::Volume(Copied { repository, backup: copy(cluster.state.stamp_ms) }));
    }
    names
}

/// Lets `days` pass. Returns the hour of the day (UTC) of each copy that was made in that time.
pub fn hours_of_backups(cluster: &mut Cluster, days: u64) -> Vec<u64> {
    let mut hours = Vec::new();
    for _ in 0..days * 24 * 60 {
        cluster.advance(60_000);
        if !cluster.plan().is_empty() && !complete(cluster).is_empty() {
            hours.push(cluster.state.stamp_ms % DAY_MS / HOUR_MS);
        }
    }
    hours
}

pub fn every(every_ms: Option<u64>) -> Cluster {
    declared(
        BackupOptions {
            volumes: [("data".into(), VolumeBackupOptions { every_ms, ..NIGHTLY.clone() })].into(),
            ..BackupOptions::default()
        },
        "volume data",
    )
}

/// A cluster whose cluster.js declares these backup options. Also checks that `disco plan` lists
/// the change under the heading `subject`.
pub fn declared(backups: BackupOptions, subject: &str) -> Cluster {
    let mut cluster = with_db();
    let project = ProjectName::FIRST;
    cluster.apply(Command::ModulesPut([("cluster.js".to_owned(), String::new())].into()));
    let version = cluster.state.script_of(&project).expect("it has modules").version;
    let services = [("db".to_owned(), cluster.service("db").spec().clone())].into();
    let declaration =
        Declaration { services, backups: Some(Box::new(backups)), ..Declaration::default() };
    let changes = plan::changes(&cluster.state, &project, &declaration, &Default::default(), false);
    assert_eq!(
        changes.last().map(|change| change.subject()).as_deref(),
        Some(subject),
        "{changes:?}"
    );
    assert_eq!(
        cluster.apply(Command::Declare { version, declaration: Box::new(declaration) }),
        CommandOutcome::Done
    );
    cluster.settle();
    cluster
}

#[test]
fn a_backup_waits_for_a_clock_with_an_old_date_until_it_is_overdue() {
    let mut cluster = with_db();
    cluster.advance(DAY_MS);
    cluster.observed.old_dates.insert(NodeId(1));
    cluster.observed.is_time_in_doubt = true;
    assert_eq!(cluster.plan(), [], "the backup would get a wrong date");
    cluster.advance(DAY_MS / 3);
    assert_eq!(cluster.plan(), copied(), "restarts must not delay it for ever");
}

#[test]
fn a_volume_is_copied_unasked_once_a_night_to_another_node() {
    let mut cluster = with_db();
    cluster.advance(DAY_MS);
    assert_eq!(cluster.plan(), copied());
    assert_eq!(cluster.calls(), [PlannedCall::CopyVolume { repository: 2, volume: 1 }]);
    assert_eq!(cluster.state.repository(2).and_then(|copies| copies.node()), Some(NodeId(2)));
    let why = "the disk is full";
    cluster.apply(Command::Volume(CopyFailed {
        repository: 2,
        volume: None,
        reason: why.into(),
        is_full: false,
    }));
    assert_eq!(cluster.plan(), [], "the retry must wait");
    cluster.advance(3_600_000);
    assert_eq!(cluster.plan(), copied());
    let now = cluster.state.stamp_ms;
    cluster.apply(Command::Volume(Copied { repository: 2, backup: copy(now) }));
    assert_eq!(cluster.plan(), []);
    cluster.advance(DAY_MS);
    assert_eq!(cluster.plan(), copied());
    cluster.apply(Command::Volume(CopyFailed {
        repository: 2,
        volume: None,
        reason: why.into(),
        is_full: false,
    }));
    assert!(
        cluster.problems().iter().all(|problem| !problem.contains("backup")),
        "{:?}",
        cluster.problems()
    );
    cluster.advance(DAY_MS);
    assert!(cluster.problems().iter().any(|problem| {
        problem.contains("the newest backup of volume data is 2 d old: the disk is full")
    }));
}

#[test]
fn copies_count_from_three_at_night_in_the_zone_of_the_node() {
    assert_eq!(hours_of_backups(&mut with_db(), 2), [3, 3]);
    assert_eq!(hours_of_backups(&mut every(Some(6 * HOUR_MS)), 1), [3, 9, 15, 21]);
    // In the second rule, daylight saving time begins on the third simulated day (the first
    // Saturday of 1970). In the third rule, it ends on that day.
    for (rule, hours) in [
        ("JST-9", [18; 4]),
        ("A-1B,M1.1.6,M9.1.0", [2, 2, 1, 1]),
        ("A-1B,M9.1.0,M1.1.6/3", [1, 1, 2, 2]),
    ] {
        let mut cluster = with_db();
        assert_eq!(
            cluster.state.zone_change(NodeId(2), rule),
            None,
            "a node without volumes needs no zone"
        );
        cluster.apply(cluster.state.zone_change(NodeId(1), rule).expect("the zone is new"));
        assert_eq!(cluster.state.zone_change(NodeId(1), rule), None);
        assert_eq!(hours_of_backups(&mut cluster, 4), hours, "{rule}");
    }
}

#[test]
fn a_volume_without_backup_or_without_a_second_disk_is_no_problem() {
    let mut off = every(None);
    off.advance(3 * DAY_MS);
    assert_eq!((off.plan(), off.problems(), off.notes()), (vec![], vec![], vec![]));

    let mut alone = Cluster::new(1);
    alone.set("db", with("a", &["data", "/mnt"]));
    alone.settle();
    alone.advance(3 * DAY_MS);
    assert_eq!((alone.plan(), alone.problems()), (copied(), vec![]));
    complete(&mut alone);
    assert!(
        alone.notes()[0].starts_with("some volumes have no backup outside their server (data)"),
        "{:?}",
        alone.notes()
    );
    alone.add(2);
    assert_eq!(alone.plan(), copied());
    alone.forget_clock();
    assert_eq!(
        alone.problems(),
        ["volume data has no backup"],
        "even a new leader must report this"
    );
    complete(&mut alone);
    assert!(alone.problems().is_empty());
    assert!(
        matches!(&alone.notes()[..], [note] if note.starts_with("bind mounts are not backed up (/mnt)")),
        "{:?}",
        alone.notes()
    );
}

#[test]
fn a_copy_that_keeps_failing_does_not_pause_its_service_all_day() {
    let mut cluster = with_db();
    let mut attempts = [0; 2];
    for hour in 0..48 {
        cluster.advance(HOUR_MS);
        if cluster.plan() == copied() {
            attempts[hour / 24] += 1;
            fail(&mut cluster, 2, false);
            assert_eq!(cluster.notes(), ["volume data was not backed up: no luck"]);
        }
    }
    assert_eq!(
        (attempts, cluster.problems()),
        ([3, 1], vec!["volume data has no backup: no luck".into()])
    );
}

#[test]
fn copies_leave_a_full_node_and_its_old_ones_stay() {
    let mut cluster = with_db();
    hours_of_backups(&mut cluster, 1);
    cluster.advance(5 * HOUR_MS);
    cluster.plan();
    fail(&mut cluster, 2, true);
    assert_eq!(hours_of_backups(&mut cluster, 2).len(), 3);
    let kept: Vec<_> = cluster
        .state
        .repositories_of(1)
        .map(|(_, copies)| (copies.node(), copies.at_ms().map(|at| at / DAY_MS)))
        .collect();
    assert_eq!(kept, [(Some(NodeId(2)), Some(0)), (Some(NodeId(3)), Some(3))]);
}

#[test]
fn a_node_that_the_leader_cannot_call_gets_no_copies() {
    let mut cluster = with_db();
    cluster.advance(DAY_MS);
    for _ in 0..2 {
        cluster.observed.tested(
            NodeId(2),
            ConnectAttempt {
                address: "127.0.0.2:5080".into(),
                obstacle: Some(UnreachableCause::NoConnection),
                is_new: false,
            },
            cluster.now.mono,
        );
    }
    cluster.plan();
    assert_eq!(cluster.state.repository(2).and_then(|copies| copies.node()), Some(NodeId(3)));
}

#[test]
fn a_request_during_a_copy_gets_a_copy_of_its_own() {
    let mut cluster = with_db();
    let ask = Command::Volume(Copy { name: "data".into(), node: None, is_automatic: false });
    cluster.apply(ask.clone());
    let began = cluster.state.stamp_ms;
    cluster.advance(1_000);
    cluster.apply(ask);
    cluster.apply(Command::Volume(Copied { repository: 2, backup: copy(began) }));
    assert_eq!([complete(&mut cluster).len(), complete(&mut cluster).len()], [1, 0]);
}

#[test]
fn volumes_of_linked_services_are_copied_in_one_go_and_the_database_first() {
    for is_mutual in [false, true] {
        let link = |to: &str| Some([(to.to_owned(), to.to_owned())].into());
        let mut cluster = Cluster::new(6);
        let mut db = with("a", &["rows"]);
        if is_mutual {
            db.links = link("app");
            db.container.as_mut().expect("it has an image").image.name = "postgres:16".into();
        }
        cluster.set("app", ServiceSpec { links: link("db"), ..with("a", &["photos"]) });
        cluster.set("db", db);
        cluster.set("other", with("a", &["logs"]));
        cluster.settle();
        cluster.apply(Command::Volume(Copy {
            name: "photos".into(),
            node: Some(NodeId(6)),
            is_automatic: false,
        }));
        assert_eq!([(); 3].map(|()| complete(&mut cluster).join(" ")), ["rows", "photos", ""]);
        let mut night = Vec::new();
        for _ in 0..24 * 60 {
            cluster.advance(60_000);
            cluster.plan();
            night.extend(complete(&mut cluster).into_iter().filter(|name| name != "logs"));
        }
        assert_eq!(night, ["rows", "photos"]);
    }
}

#[test]
fn until_an_upgrade_is_finished_repositories_are_replaced_and_deleted_whole() {
    let bucket = Bucket {
        path: "b".into(),
        endpoint: "https://s3.example.org".into(),
        region: "r".into(),
        key: "s3".into(),
        key_owner: None,
    };
    let mut cluster = declared(
        BackupOptions { bucket: Some(bucket), ..BackupOptions::default() },
        "backups of volumes",
    );
    assert_eq!(
        cluster.problems(),
        ["backups to s3://b need a key: the secret `s3` is not set: `disco secret set s3`"]
    );
    cluster.state.feature_level = Some(8);
    for repository in 2..=4 {
        cluster.advance(61 * DAY_MS);
        assert_eq!(
            (cluster.plan(), cluster.calls()),
            (copied(), vec![PlannedCall::CopyVolume { repository, volume: 1 }])
        );
        complete(&mut cluster);
    }
    assert_eq!(cluster.calls(), [PlannedCall::DeleteFromBucket(2)]);
}

#[test]
fn an_earlier_copy_can_be_restored_and_the_list_of_them_is_bounded() {
    let mut cluster = every(Some(HOUR_MS));
    hours_of_backups(&mut cluster, 10);
    let earlier = cluster.state.repository(2).expect("the volume has copies").older_backups.clone();
    let gaps: Vec<u64> =
        earlier.windows(2).map(|pair| (pair[1].at_ms - pair[0].at_ms) / HOUR_MS).collect();
    assert!(
        gaps.len() == 63
            && gaps.iter().sum::<u64>() > 230
            && gaps.ends_with(&[1; 12])
            && gaps.iter().all(|gap| *gap <= 24),
        "{gaps:?}"
    );
    let from = |at_ms| {
        Command::Volume(FromCopy {
            name: "old".into(),
            node: NodeId(3),
            repository: 2,
            import: 7,
            at_ms: Some(at_ms),
            is_failover: None,
        })
    };
    assert!(matches!(
        cluster.apply(from(earlier[5].at_ms + 1)),
        CommandOutcome::Refused { code: "not_found", .. }
    ));
    assert_eq!(cluster.apply(from(earlier[5].at_ms)), CommandOutcome::Done);
    let source = cluster
        .state
        .trashed_volumes()
        .find_map(|new| new.restore_source.clone())
        .expect("a volume is arriving");
    assert_eq!(source.snapshot, format!("{:016x}", earlier[5].at_ms));
}

#[test]
fn if_the_node_that_gets_the_copy_is_lost_another_one_gets_it() {
    let mut cluster = with_db();
    cluster.advance(DAY_MS);
    assert_eq!(cluster.plan(), copied());
    cluster.mark_lost(2);
    assert_eq!(cluster.plan(), copied());
    let due: Vec<NodeId> = cluster
        .state
        .repositories()
        .filter(|(_, copies)| copies.is_due)
        .filter_map(|(_, copies)| copies.node())
        .collect();
    assert_eq!(due, [NodeId(3)]);
}

#[test]
fn a_node_with_the_last_copy_of_a_lost_volume_stays() {
    let mut cluster = with_db();
    cluster.apply(Command::Volume(Copy {
        name: "data".into(),
        node: Some(NodeId(2)),
        is_automatic: false,
    }));
    cluster.apply(Command::Volume(Copied { repository: 2, backup: copy(5) }));
    assert_eq!(cluster.state.describe_data_on(NodeId(2)), None);
    cluster.mark_lost(1);
    assert_eq!(
        cluster.state.describe_data_on(NodeId(2)).as_deref(),
        Some("n2 has the newest backup of the volume data, whose node is lost")
    );
    assert!(matches!(
        cluster.apply(Command::NodeRemove(NodeId(2))),
        CommandOutcome::Refused { code: "has_volumes", .. }
    ));
}

#[test]
fn a_copy_takes_the_place_of_a_lost_volume_whose_data_stays() {
    let mut cluster = with_db();
    let change =
        |cluster: &mut Cluster, change: VolumeChange| cluster.apply(Command::Volume(change));
    change(&mut cluster, Copy { name: "data".into(), node: Some(NodeId(2)), is_automatic: false });
    let from = |node| FromCopy {
        name: "data".into(),
        node: NodeId(node),
        repository: 2,
        import: 7,
        at_ms: None,
        is_failover: None,
    };
    assert!(
        matches!(change(&mut cluster, from(3)), CommandOutcome::Refused { .. }),
        "must be refused until a copy exists"
    );
    change(&mut cluster, Copied { repository: 2, backup: copy(5) });
    cluster.mark_lost(1);
    assert!(
        matches!(change(&mut cluster, from(1)), CommandOutcome::Refused { .. }),
        "must be refused for a lost node"
    );
    assert_eq!(change(&mut cluster, from(3)), CommandOutcome::Done);
    cluster.plan();
    assert_eq!(cluster.calls(), [PlannedCall::CopyVolume { repository: 2, volume: 3 }]);
    assert_eq!(
        cluster.state.volume("data").map(|volume| volume.number),
        Some(1),
        "the old volume must stay until it is restored"
    );
    change(&mut cluster, Filled(3));
    cluster.settle();
    assert_eq!(
        (cluster.state.volume("data").map(|volume| volume.node), cluster.tasks("db")),
        (Some(NodeId(3)), vec!["3:a".into()])
    );

    // Bring the lost node back. The old volume's data must stay on that node indefinitely, until a
    // user deletes it.
    bring_back(&mut cluster, 1);
    cluster.settle();
    assert_eq!(cluster.tasks("db"), ["3:a"]);
    cluster.advance(30 * DAY_MS);
    cluster.settle();
    assert!(
        cluster
            .state
            .trashed_volumes()
            .any(|volume| volume.record.number == 1 && !volume.is_expired)
    );
    assert_eq!(change(&mut cluster, Delete { number: 1, early: true }), CommandOutcome::Done);
    assert!(
        cluster.state.repositories_of(3).next().is_some(),
        "the copies belong to the new volume"
    );
}

#[test]
fn the_copies_follow_the_name_when_a_restore_is_undone() {
    for is_removed_first in [false, true] {
        let mut cluster = with_db();
        let change = |cluster: &mut Cluster, change: VolumeChange| {
            assert_eq!(cluster.apply(Command::Volume(change)), CommandOutcome::Done)
        };
        change(
            &mut cluster,
            Copy { name: "data".into(), node: Some(NodeId(2)), is_automatic: false },
        );
        complete(&mut cluster);
        change(
            &mut cluster,
            FromCopy {
                name: "data".into(),
                node: NodeId(3),
                repository: 2,
                import: 7,
                at_ms: None,
                is_failover: None,
            },
        );
        change(&mut cluster, Filled(3));
        if is_removed_first {
            change(&mut cluster, Remove { name: "data".into(), used: true });
        }
        for number in [1, 3, 1] {
            complete(&mut cluster);
            change(&mut cluster, Restore { number, replace: true, import: None });
            assert_eq!(
                cluster.calls(),
                [PlannedCall::CopyVolume { repository: 2, volume: number }],
                "this data must become the newest backup"
            );
        }
        change(&mut cluster, Delete { number: 3, early: true });
        change(&mut cluster, Forget(3));
        assert!(
            cluster
                .state
                .repositories_of(1)
                .any(|(number, copies)| number == 2 && copies.newest.is_some())
        );
    }
}

#[test]
fn a_removed_volume_comes_back_with_all_copies_of_its_name() {
    let mut cluster = with_db();
    for _ in 0..2 {
        cluster.settle();
        cluster.apply(Command::Volume(Copy {
            name: "data".into(),
            node: None,
            is_automatic: false,
        }));
        assert_eq!(complete(&mut cluster), ["data"]);
        cluster.apply(Command::Volume(Remove { name: "data".into(), used: true }));
    }
    cluster.apply(Command::Volume(Restore { number: 1, replace: true, import: None }));
    assert_eq!(cluster.state.repositories_of(1).flat_map(|(_, copies)| copies.listed()).count(), 2);
}

pub fn damage(cluster: &mut Cluster, repository: u64, volume: Option<u64>, is_filled: bool) {
    cluster.apply(Command::Volume(Damaged {
        repository,
        volume,
        reason: "a pack is missing".into(),
        is_filled,
    }));
}

#[test]
fn a_copy_that_finds_damage_begins_a_new_repository_but_only_once() {
    let mut cluster = with_db();
    hours_of_backups(&mut cluster, 1);
    cluster.advance(DAY_MS);
    assert_eq!(cluster.plan(), copied());
    damage(&mut cluster, 2, None, false);
    assert_eq!(cluster.calls(), [PlannedCall::CopyVolume { repository: 3, volume: 1 }]);
    damage(&mut cluster, 3, None, false);
    assert_eq!(
        (cluster.plan(), cluster.calls()),
        (vec![], vec![]),
        "a keeper that spoils all data must not cause endless copies"
    );
    assert!(
        cluster
            .notes()
            .iter()
            .any(|note| note.starts_with("the newest backup of volume data may be damaged")),
        "{:?}",
        cluster.notes()
    );
    cluster.advance(HOUR_MS);
    assert_eq!(cluster.plan(), copied());
    complete(&mut cluster);
    assert_eq!(
        cluster.state.repositories_of(1).map(|(number, _)| number).collect::<Vec<_>>(),
        [2, 4]
    );
    assert_eq!(
        cluster.notes(),
        ["older backups of volume data may be damaged: `disco volume backups data` shows which"]
    );
}

#[test]
fn a_restore_that_finds_damage_causes_a_new_copy_and_costs_no_history() {
    for is_filled in [false, true] {
        let mut cluster = declared(
            BackupOptions { keep_ms: Some(10 * DAY_MS), ..BackupOptions::default() },
            "backups of volumes",
        );
        let kept_after = |cluster: &mut Cluster, days: u64| {
            for _ in 0..days {
                cluster.advance(DAY_MS);
                cluster.plan();
                complete(cluster);
            }
            cluster.state.repositories_of(1).map(|(number, _)| number).collect::<Vec<_>>()
        };
        assert_eq!(kept_after(&mut cluster, 12), [2]);
        let at_ms = cluster.state.repository(2).and_then(|copies| copies.at_ms());
        cluster.apply(Command::Volume(FromCopy {
            name: "old".into(),
            node: NodeId(3),
            repository: 2,
            import: 7,
            at_ms,
            is_failover: None,
        }));
        damage(&mut cluster, 2, Some(3), is_filled);
        assert_eq!(cluster.state.volume("old").is_some(), is_filled);
        assert_eq!((cluster.plan(), complete(&mut cluster)), (copied(), vec!["data".to_owned()]));
        assert_eq!(kept_after(&mut cluster, 9), [2, 4]);
        assert!(
            !kept_after(&mut cluster, 2).contains(&2),
            "the damaged copies must be deleted after `keep`"
        );
    }
}
