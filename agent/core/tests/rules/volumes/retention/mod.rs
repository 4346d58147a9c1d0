//! Tests which copies of a volume go: by their age, and when their node is short of room.

pub mod full_disk;

use crate::{
    support::cluster::{Cluster, copy},
    volumes::{
        copies::{DAY_MS, declared},
        copy_history::{change, copy_of, listed},
        placement::with_db,
    },
};
use disco_core::logic::plan::{CallKey, PlannedCall};
use disco_model::{
    base::ids::NodeId,
    cluster::{condition::DiskCleanupStep, disk_space::ShortageCause},
    command::Command,
    volumes::{backup_options::BackupOptions, copies::BackupRecord, volume::VolumeChange::*},
};

/// Does what the leader's plan asks for. Returns whether it has pruned.
fn prune(cluster: &mut Cluster) -> bool {
    let is_asked = cluster.calls().contains(&PlannedCall::Prune(2));
    if is_asked && let Some(pruning) = cluster.state.repository(2).and_then(|copies| copies.pruning)
    {
        change(cluster, Pruned { repository: 2, round: pruning.round });
    }
    is_asked
}

/// n2, which keeps the copies, stays short of room whatever is deleted. Returns the number of
/// copies after each step.
fn beg_for_room(cluster: &mut Cluster) -> Vec<usize> {
    let mut counts = Vec::new();
    for round in 1..200 {
        full_disk::ask_once(cluster, NodeId(2), round, ShortageCause::FullDisk);
        if prune(cluster) {
            counts.push(listed(cluster, "data").len());
        }
    }
    counts
}

#[test]
fn a_copy_goes_at_the_age_keep_and_a_gap_ends_no_history() {
    let mut cluster = declared(
        BackupOptions { keep_ms: Some(8 * DAY_MS), ..BackupOptions::default() },
        "backups of volumes",
    );
    let mut times = Vec::new();
    for day in 0..30 {
        times.push(copy_of(&mut cluster, 5));
        prune(&mut cluster);
        let left = listed(&cluster, "data");
        assert!(
            times.ends_with(&left) && ((day + 1).min(8)..=9).contains(&left.len()),
            "{} copies on day {day}",
            left.len()
        );
    }
    assert_eq!(cluster.state.repositories().count(), 1);
    cluster.advance(100 * DAY_MS);
    cluster.plan();
    assert!(listed(&cluster, "data").len() >= 8, "without a new backup, none goes");
    copy_of(&mut cluster, 5);
    assert!(listed(&cluster, "data").len() >= 7);
}

#[test]
fn for_room_the_oldest_copies_go_step_by_step_but_never_the_newest_or_the_newest_verified_one() {
    let mut cluster = with_db();
    let verified = (0..20).map(|_| copy_of(&mut cluster, 5)).last().expect("there are copies");
    for _ in 0..3 {
        cluster.advance(DAY_MS);
        change(&mut cluster, Copy { name: "data".into(), node: None, is_automatic: false });
        let unread = BackupRecord { is_verified: false, ..copy(cluster.state.stamp_ms) };
        change(&mut cluster, Copied { repository: 2, backup: unread });
    }
    let newest = *listed(&cluster, "data").last().expect("there are copies");
    let is_noted = |cluster: &Cluster| cluster.notes().concat().contains("to free disk space");
    assert!(!is_noted(&cluster));

    let counts = beg_for_room(&mut cluster);
    assert!(counts[0] >= 20 && counts.len() > 10, "{counts:?}");
    assert_eq!(listed(&cluster, "data"), [verified, newest]);

    cluster.change_leader(0);
    assert!(is_noted(&cluster), "{:?}", cluster.notes());
    cluster.advance(8 * DAY_MS);
    assert!(!is_noted(&cluster));
}

#[test]
fn a_restore_interrupts_the_pruning() {
    let mut cluster = with_db();
    for _ in 0..3 {
        copy_of(&mut cluster, 5);
    }
    cluster.apply(Command::NodeRoom { node: NodeId(2), step: DiskCleanupStep::Backups });
    assert_eq!(cluster.calls(), [PlannedCall::Prune(2)]);
    cluster.observed.begin(CallKey::Prune(2), cluster.now.mono);
    change(
        &mut cluster,
        FromCopy {
            name: "old".into(),
            node: NodeId(3),
            repository: 2,
            import: 7,
            at_ms: None,
            is_failover: None,
        },
    );
    assert_eq!(cluster.calls(), [PlannedCall::StopPruning(2)]);
}

#[test]
fn held_copies_never_go_for_room() {
    let mut cluster = with_db();
    let [first, second, _, _, newest] =
        [90 << 20, 90 << 20, 1, 1, 1].map(|bytes| copy_of(&mut cluster, bytes));
    beg_for_room(&mut cluster);
    assert_eq!(listed(&cluster, "data"), [first, second, newest]);
}

#[test]
fn the_week_of_a_removed_volume_passes_although_its_node_reboots_each_day() {
    let mut cluster = with_db();
    cluster.apply(Command::ServiceRemove("db".into()));
    cluster.settle();
    change(&mut cluster, Remove { name: "data".into(), used: true });
    let mut hours = 0;
    while cluster.state.trashed_volumes().any(|old| !old.is_expired) && hours < 24 * 30 {
        if hours % 24 == 0 {
            cluster.change_leader(0);
        }
        for _ in 0..2 {
            cluster.advance(DAY_MS / 48);
            cluster.plan();
        }
        hours += 1;
    }
    assert!((7 * 24..8 * 24).contains(&hours), "{hours}");
}
