//! Tests which backups of a frequent schedule are thinned, and which never are.

use crate::{
    support::cluster::{Cluster, copy},
    volumes::{
        copies::{DAY_MS, declared, every, fail},
        copy_history::{change, listed},
        placement::with,
    },
};
use disco_model::{
    base::ids::NodeId,
    command::FEATURE_LEVEL_MAX,
    volumes::{
        backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions},
        copies::BackupRecord,
        volume::VolumeChange::*,
    },
};

const HOUR_MS: u64 = 3_600_000;
const EVERY_MS: u64 = HOUR_MS / 4;

/// Asks for a backup of `data` after `EVERY_MS`, and returns the time.
fn ask(cluster: &mut Cluster, is_planned: bool) -> u64 {
    cluster.advance(EVERY_MS);
    change(cluster, Copy { name: "data".into(), node: None, is_automatic: is_planned });
    cluster.state.stamp_ms
}

/// Completes the backups that are due, and the prunings. Returns the times of the thinned backups.
fn finish(cluster: &mut Cluster, bytes: u64) -> Vec<u64> {
    let due = cluster.state.repositories().filter(|(_, backups)| backups.is_due);
    let mut thinned = Vec::new();
    for repository in due.map(|(number, _)| number).collect::<Vec<_>>() {
        let copy = BackupRecord { bytes, ..copy(cluster.state.stamp_ms) };
        change(cluster, Copied { repository, backup: copy });

        let backups = cluster.state.repository(repository).expect("it has got a backup");
        if let Some(pruning) = backups.pruning {
            thinned.extend(cluster.state.retention(backups).thinned);
            change(cluster, Pruned { repository, round: pruning.round });
        }
    }
    thinned.iter().map(|id| u64::from_str_radix(id, 16).expect("the id is the time")).collect()
}

/// Follows the schedule for some hours. Returns the times of the thinned backups.
fn run(cluster: &mut Cluster, hours: u64, bytes: u64) -> Vec<u64> {
    let round = |_| {
        ask(cluster, true);
        finish(cluster, bytes)
    };
    (0..hours * 4).flat_map(round).collect()
}

#[test]
fn recent_backups_all_stay_then_one_an_hour_and_then_one_a_day() {
    let cluster = &mut every(Some(EVERY_MS));
    let thinned = run(cluster, 8 * 24, 5);
    let left = listed(cluster, "data");

    assert_eq!(thinned.len() + left.len(), 8 * 24 * 4, "each backup is listed or deleted");
    assert!(left.len() <= 24 + 46 + 7 && left[0] < thinned[0], "{left:?}");
    for pair in left.windows(2) {
        let gap_max = match (cluster.state.stamp_ms - pair[0]) / HOUR_MS {
            0..2 => EVERY_MS,
            2..48 => HOUR_MS,
            _ => DAY_MS,
        };
        assert!(pair[1] - pair[0] <= gap_max, "{pair:?}");
    }

    run(cluster, 3, 5);
    let last = cluster.state.stamp_ms;
    cluster.advance(30 * DAY_MS);
    assert!(!run(cluster, 8, 5).contains(&last), "the last backup before an outage stays");
}

#[test]
fn hourly_backups_and_those_of_an_earlier_release_are_not_thinned() {
    assert!(run(&mut every(Some(HOUR_MS)), 24, 5).is_empty());

    let cluster = &mut every(Some(EVERY_MS));
    cluster.state.feature_level = Some(11);
    assert!(run(cluster, 24, 5).is_empty());
    let upgraded_ms = cluster.state.stamp_ms;
    cluster.state.feature_level = Some(FEATURE_LEVEL_MAX);
    assert!(run(cluster, 24, 5).into_iter().min() > Some(upgraded_ms));
}

#[test]
fn backups_for_a_person_or_an_update_are_not_thinned() {
    let cluster = &mut every(Some(EVERY_MS));
    let mut special = Vec::new();
    for version in 0..3 {
        run(cluster, 1, 5);
        // The schedule asks while the person's backup is still due.
        ask(cluster, false);
        special.push(ask(cluster, true));
        finish(cluster, 5);

        let mut spec = with("a", &["data"]);
        spec.container.as_mut().expect("it has an image").image.name = format!("redis:{version}");
        cluster.advance(EVERY_MS);
        cluster.set("db", spec);
        special.push(cluster.state.stamp_ms);
        cluster.settle();
    }

    run(cluster, 72, 5);
    let left = listed(cluster, "data");
    assert!(special.iter().all(|at_ms| left.contains(at_ms)), "{special:?} in {left:?}");
}

#[test]
fn held_backups_and_those_of_a_running_restore_are_not_thinned() {
    let cluster = &mut every(Some(EVERY_MS));
    run(cluster, 2, 90 << 20);
    let held_ms = cluster.state.stamp_ms;
    assert!(run(cluster, 12, 5).into_iter().min() > Some(held_ms));

    change(
        cluster,
        FromCopy {
            name: "old".into(),
            node: NodeId(3),
            repository: 2,
            import: 7,
            at_ms: None,
            is_failover: None,
        },
    );
    assert!(run(cluster, 12, 5).is_empty());
}

#[test]
fn the_backup_that_a_standby_has_unpacked_is_not_thinned() {
    let spare_ms = run(&mut every(Some(EVERY_MS)), 12, 5)[0];

    let cluster = &mut every(Some(EVERY_MS));
    run(cluster, 1, 5);
    change(cluster, Standby { name: "data".into(), node: Some(NodeId(3)) });
    let number = cluster.state.standby_of(1).expect("it was just chosen").number;
    let snapshot = copy(spare_ms).snapshot;
    change(cluster, Unpacked { number, snapshot, problem: String::new(), images: None });

    assert!(!run(cluster, 11, 5).is_empty());
    assert!(listed(cluster, "data").contains(&spare_ms));
}

#[test]
fn volumes_that_are_backed_up_together_keep_the_same_rounds_although_some_backups_fail() {
    let often = VolumeBackupOptions { every_ms: Some(EVERY_MS), ..NIGHTLY.clone() };
    let volumes = ["data", "files"].map(|name| (name.into(), often.clone())).into();
    let cluster = &mut declared(BackupOptions { volumes, ..Default::default() }, "volume files");
    cluster.set("db", with("a", &["data", "files"]));
    cluster.settle();

    let mut failed = Vec::new();
    for round in 1..=4 * 24 * 4 + 5 {
        let at_ms = ask(cluster, true);
        if round % 7 == 0 {
            let of_files = cluster.state.repositories().find(|(_, it)| it.name == "files");
            let (repository, _) = of_files.expect("it is backed up with `data`");
            fail(cluster, repository, false);
            failed.push(at_ms);
        }
        finish(cluster, 5);
    }

    let mut of_data = listed(cluster, "data");
    of_data.retain(|at_ms| !failed.contains(at_ms));
    assert!(of_data.len() < 90, "{} backups", of_data.len());
    assert_eq!(of_data, listed(cluster, "files"));
}
