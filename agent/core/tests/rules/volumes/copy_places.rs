//! Tests copies on the volume's own node, and the move of a repository to another node.

use super::retention::full_disk::ask_once;
use crate::{
    support::cluster::Cluster,
    volumes::{
        copies::{DAY_MS, complete, declared, fail, hours_of_backups},
        copy_history::copy_of,
        placement::with_db,
    },
};
use disco_core::logic::{plan::PlannedCall, state::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    cluster::disk_space::ShortageCause,
    command::Command,
    volumes::{
        backup_options::BackupOptions,
        copies::RepositoryLocation,
        volume::VolumeChange::{self, *},
    },
};

fn change(cluster: &mut Cluster, change: VolumeChange) {
    assert_eq!(cluster.apply(Command::Volume(change)), CommandOutcome::Done);
}

fn ask_for_backup(cluster: &mut Cluster) {
    cluster.advance(1_000);
    change(cluster, Copy { name: "data".into(), node: None, is_automatic: false });
}

/// The node and the number of copies of each repository that is not being deleted.
fn places(cluster: &Cluster) -> Vec<(Option<NodeId>, usize)> {
    let all = cluster.state.repositories().filter(|(_, copies)| !copies.is_obsolete);
    all.map(|(_, copies)| (copies.node(), copies.listed().count())).collect()
}

#[test]
fn a_folder_gets_the_nightly_copies_and_a_failure_there_is_a_problem_at_once() {
    let options = BackupOptions { folder: Some("/mnt/usb".into()), ..BackupOptions::default() };
    let mut cluster = declared(options, "backups of volumes");
    assert!(hours_of_backups(&mut cluster, 3).len() >= 2);
    let keepers: Vec<_> =
        cluster.state.repositories().map(|(_, one)| one.location.clone()).collect();
    assert_eq!(
        (keepers, cluster.problems()),
        (vec![RepositoryLocation::Folder(NodeId(1), "/mnt/usb".into())], vec![])
    );
    assert!(
        matches!(&cluster.notes()[..], [note] if note.contains("only on their own node")),
        "{:?}",
        cluster.notes()
    );
    let before = places(&cluster)[0].1;
    ask_for_backup(&mut cluster);
    ask_once(&mut cluster, NodeId(1), 1, ShortageCause::BackupInFolder(2));
    fail(&mut cluster, 2, true);
    assert!(cluster.problems()[0].ends_with("no luck"), "{:?}", cluster.problems());
    assert_eq!(places(&cluster)[0].1, before - 1, "a full disk loses its oldest backup");
}

#[test]
fn a_copy_on_the_own_disk_does_not_take_the_place_of_one_elsewhere() {
    let mut cluster = with_db();
    copy_of(&mut cluster, 5);
    [2, 3].into_iter().for_each(|node| cluster.mark_lost(node));
    for _ in 0..8 {
        cluster.advance(20 * DAY_MS);
        copy_of(&mut cluster, 5);
    }
    assert!(
        matches!(places(&cluster)[..], [(Some(NodeId(2)), 1), (Some(NodeId(1)), 1..8)]),
        "{:?}",
        places(&cluster)
    );
    assert!(
        cluster.problems().iter().any(|one| one.starts_with("the newest backup of volume data is"))
    );
    cluster.mark_lost(1);
    assert!(
        cluster.state.describe_data_on(NodeId(2)).is_some_and(|why| why.contains("newest backup"))
    );
}

/// The repository 2 has two copies, and moves from n2 into the repository 3 on n3.
fn moving() -> Cluster {
    let mut cluster = with_db();
    copy_of(&mut cluster, 5);
    copy_of(&mut cluster, 5);
    change(&mut cluster, MoveCopies { repository: 2, node: NodeId(3) });
    cluster
}

#[test]
fn a_repository_moves_with_its_history_and_the_next_copy_waits_for_that() {
    let mut cluster = moving();
    ask_for_backup(&mut cluster);
    assert_eq!(cluster.calls(), [PlannedCall::Prune(2)]);
    change(&mut cluster, CopiesMoved { to: 3, problem: None });
    assert!(cluster.calls().contains(&PlannedCall::DeleteVolume {
        node: NodeId(2),
        name: None,
        number: 2
    }));
    assert_eq!(complete(&mut cluster), ["data"]);
    assert_eq!(places(&cluster), [(Some(NodeId(3)), 3)]);
}

#[test]
fn a_repository_whose_move_fails_stays_where_it_is() {
    let ends: [fn(&mut Cluster); 2] = [
        |cluster| change(cluster, CopiesMoved { to: 3, problem: Some("no room".into()) }),
        |cluster| cluster.mark_lost(3),
    ];
    for (case, end) in ends.into_iter().enumerate() {
        let mut cluster = moving();
        end(&mut cluster);
        cluster.plan();
        change(&mut cluster, CopiesMoved { to: 3, problem: None });
        assert_eq!(places(&cluster), [(Some(NodeId(2)), 2)], "{case}");
        ask_for_backup(&mut cluster);
        assert_eq!(complete(&mut cluster), ["data"], "{case}");
    }
}

#[test]
fn a_repository_stays_while_a_restore_reads_it() {
    let mut cluster = moving();
    change(
        &mut cluster,
        FromCopy {
            name: "old".into(),
            node: NodeId(1),
            repository: 2,
            import: 7,
            at_ms: None,
            is_failover: None,
        },
    );
    change(&mut cluster, CopiesMoved { to: 3, problem: None });
    assert_eq!(cluster.calls(), [PlannedCall::CopyVolume { repository: 2, volume: 4 }]);
    change(&mut cluster, Filled(4));
    assert!(cluster.calls().contains(&PlannedCall::Prune(2)));
}
