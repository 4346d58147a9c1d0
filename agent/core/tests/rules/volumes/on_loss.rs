//! Tests the option `on_loss`: when the cluster restores the volumes of a lost node from their
//! backup copies, and when it must not do so.

use crate::{
    support::cluster::Cluster,
    volumes::{
        copies::complete,
        placement::{bring_back, with},
    },
};
use disco_core::logic::{plan::PlannedCall, state::CommandOutcome};
use disco_model::{
    base::{
        ids::{MemberId, NodeId},
        limits::PLANNED_ABSENCE_MS,
    },
    command::Command,
    machines::instance::InstanceState,
    projects::{project::ProjectName, script::Declaration},
    volumes::{
        backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions},
        volume::VolumeChange::*,
    },
};

const AFTER_MS: u64 = 60_000;

/// Declares the service `db` with the volumes `data` and `more`. `times` has the value of
/// `on_loss.restore` for each of the two volumes.
fn declare(cluster: &mut Cluster, times: [Option<u64>; 2]) {
    cluster.apply(Command::ModulesPut([("cluster.js".to_owned(), format!("{times:?}"))].into()));
    let version = cluster.state.script_of(&ProjectName::FIRST).expect("it has modules").version;
    let options =
        times.map(|restore_after_ms| VolumeBackupOptions { restore_after_ms, ..NIGHTLY.clone() });
    let volumes = ["data".to_owned(), "more".to_owned()].into_iter().zip(options).collect();
    let services = [("db".to_owned(), with("a", &["data", "more"]))].into();
    let backups = BackupOptions { volumes, ..BackupOptions::default() };
    let declaration =
        Declaration { services, backups: Some(Box::new(backups)), ..Declaration::default() };
    let declaration = Box::new(declaration.with_full_names(&ProjectName::FIRST));
    assert_eq!(cluster.apply(Command::Declare { version, declaration }), CommandOutcome::Done);
    cluster.settle();
}

/// A cluster in which `db` ran on n1, and n1 is now lost. n2 has the copies of both volumes.
fn lost(times: [Option<u64>; 2]) -> Cluster {
    let mut cluster = copied(times);
    cluster.mark_lost(1);
    cluster
}

fn copied(times: [Option<u64>; 2]) -> Cluster {
    let mut cluster = Cluster::new(3);
    declare(&mut cluster, times);
    for name in ["more", "data"] {
        cluster.apply(Command::Volume(Copy {
            name: name.into(),
            node: Some(NodeId(2)),
            is_automatic: false,
        }));
        while !complete(&mut cluster).is_empty() {}
    }
    cluster.advance(0);
    cluster
}

/// Lets `ms` pass. Returns the numbers of the new volumes that are being filled from copies at that
/// point.
pub fn arriving_after(cluster: &mut Cluster, ms: u64) -> Vec<u64> {
    cluster.advance(ms);
    cluster.plan();
    cluster
        .state
        .trashed_volumes()
        .filter(|new| new.import.is_some() && !new.is_expired)
        .map(|new| new.record.number)
        .collect()
}

pub fn nodes(cluster: &Cluster) -> Vec<u64> {
    cluster.state.volumes().map(|(_, volume)| volume.node.0).collect()
}

#[test]
fn the_volumes_of_a_service_are_restored_together_and_the_old_data_keeps_its_node() {
    let mut cluster = lost([Some(AFTER_MS / 2), Some(AFTER_MS)]);
    assert!(arriving_after(&mut cluster, AFTER_MS - 1_000).is_empty());
    assert_eq!(
        cluster.notes()[0],
        "volume data is not restored yet: its node may still return; the restore begins in 1 s"
    );
    let early = Lost { name: "data".into(), node: NodeId(3), silent_ms: AFTER_MS - 1 };
    assert!(matches!(cluster.apply(Command::Volume(early)), CommandOutcome::Refused { .. }));
    let [first, second] = arriving_after(&mut cluster, 1_000)[..] else {
        panic!("{:?}", cluster.notes())
    };
    cluster.apply(Command::Volume(Filled(first)));
    assert_eq!((nodes(&cluster), cluster.calls().len()), (vec![1, 1], 1));
    cluster.apply(Command::Volume(Filled(second)));
    cluster.settle();
    assert_eq!((nodes(&cluster), cluster.tasks("db")), (vec![3, 3], vec!["3:a".into()]));
    assert!(matches!(
        cluster.apply(Command::NodeRemove(NodeId(1))),
        CommandOutcome::Refused { code: "has_volumes", .. }
    ));
    let dropped = |cluster: &Cluster| {
        Vec::from_iter(
            cluster
                .problems()
                .into_iter()
                .filter(|text| text.contains("lacks acknowledged writes")),
        )
    };
    assert!(
        dropped(&cluster)[0]
            .contains("a backup that was 1 min old. The later writes are in data.1"),
        "{:?}",
        cluster.problems()
    );
    cluster.apply(Command::Volume(Accept("data".into())));
    assert!(matches!(&dropped(&cluster)[..], [only] if only.starts_with("volume more")));
    [1, 2]
        .into_iter()
        .for_each(|number| drop(cluster.apply(Command::Volume(Delete { number, early: true }))));
    assert_eq!((cluster.state.describe_data_on(NodeId(1)), dropped(&cluster)), (None, vec![]));
}

#[test]
fn a_node_that_returns_during_the_restore_keeps_its_volumes() {
    let mut cluster = lost([Some(AFTER_MS); 2]);
    let new = arriving_after(&mut cluster, AFTER_MS);
    cluster.apply(Command::Volume(Filled(new[0])));
    bring_back(&mut cluster, 1);
    cluster.apply(Command::Volume(Filled(new[1])));
    assert_eq!(
        (arriving_after(&mut cluster, AFTER_MS), nodes(&cluster), cluster.tasks("db")),
        (vec![], vec![1, 1], vec!["1:a".into()])
    );
}

#[test]
fn a_failed_restore_begins_again_whole_after_a_while() {
    let mut cluster = lost([Some(AFTER_MS); 2]);
    let new = arriving_after(&mut cluster, AFTER_MS);
    let repository = cluster.state.repositories_of(2).next().expect("`more` has a copy").0;
    cluster.apply(Command::Volume(CopyFailed {
        repository,
        volume: Some(new[1]),
        reason: "no room".into(),
        is_full: false,
    }));
    assert!(arriving_after(&mut cluster, 1_000).is_empty());
    assert_eq!(
        cluster.notes()[0],
        "volume data is not restored yet: the last attempt has failed: no room"
    );
    assert_eq!(arriving_after(&mut cluster, AFTER_MS).len(), 2);
}

#[test]
fn a_new_leader_waits_for_the_whole_time_whatever_its_clock_says() {
    let mut cluster = lost([Some(AFTER_MS); 2]);
    cluster.advance(AFTER_MS - 1);
    cluster.change_leader(3_600_000);
    assert_eq!([AFTER_MS - 1, 1].map(|ms| arriving_after(&mut cluster, ms).len()), [0, 2]);
}

#[test]
fn options_that_the_lost_node_does_not_know_shorten_no_wait() {
    let mut cluster = lost([Some(2 * AFTER_MS); 2]);
    declare(&mut cluster, [Some(AFTER_MS); 2]);
    assert_eq!([AFTER_MS; 2].map(|ms| arriving_after(&mut cluster, ms).len()), [0, 2]);

    let mut cluster = lost([None; 2]);
    declare(&mut cluster, [Some(AFTER_MS); 2]);
    assert!(arriving_after(&mut cluster, 100 * AFTER_MS).is_empty());
    assert!(
        cluster.notes()[0].ends_with("task db.1 may write to it, and does not stop by itself"),
        "{:?}",
        cluster.notes()
    );
}

#[test]
fn the_status_says_why_a_volume_would_not_be_restored() {
    let mut cluster = lost([Some(AFTER_MS), None]);
    assert!(arriving_after(&mut cluster, 100 * AFTER_MS).is_empty());
    let way_out = "node n1 is lost: silent; its services may still run and write there. Only if \
                   its machine is off and will not return, run `disco node restore n1` to restore \
                   the newest backups; the backup of volume data is 1 h old";
    assert_eq!(cluster.problems()[0], way_out);
    bring_back(&mut cluster, 1);
    assert_eq!(
        cluster.notes(),
        [
            "`on_loss` could not restore volume data now: its services also use more, which has \
             no `on_loss`",
            "`on_loss` could not restore volume data if n1 were lost: no majority of the managers \
             would be left; `on_loss` needs three ready managers"
        ]
    );

    let mut cluster = lost([Some(AFTER_MS); 2]);
    cluster.mark_lost(2);
    assert!(arriving_after(&mut cluster, AFTER_MS).is_empty());
    assert_eq!(
        cluster.notes()[0],
        "volume data is not restored yet: the newest backup of data is on n2, which is lost"
    );
}

pub fn standbys(cluster: &Cluster) -> Vec<(u64, bool)> {
    cluster
        .state
        .standbys()
        .map(|(_, standby)| (standby.node.0, cluster.state.backup_to_unpack(standby).is_none()))
        .collect()
}

pub fn work(cluster: &mut Cluster) {
    cluster.settle();
    while cluster.calls().iter().any(|call| matches!(call, PlannedCall::CopyVolume { .. })) {
        complete(cluster);
    }
}

#[test]
fn a_standby_follows_each_copy_and_becomes_the_volume() {
    let mut cluster = copied([Some(AFTER_MS); 2]);
    work(&mut cluster);
    assert_eq!(standbys(&cluster), [(3, true); 2]);
    cluster.advance(1_000);
    cluster.apply(Command::Volume(Copy { name: "data".into(), node: None, is_automatic: false }));
    // The service's two volumes are backed up in one pause.
    complete(&mut cluster);
    assert_eq!(standbys(&cluster), [(3, false); 2]);
    work(&mut cluster);
    let numbers: Vec<u64> = cluster.state.standbys().map(|(_, standby)| standby.number).collect();
    cluster.mark_lost(1);
    assert_eq!(arriving_after(&mut cluster, AFTER_MS), numbers);
    numbers.into_iter().for_each(|number| drop(cluster.apply(Command::Volume(Filled(number)))));
    work(&mut cluster);
    assert_eq!((cluster.tasks("db"), standbys(&cluster)), (vec!["3:a".into()], vec![(2, true); 2]));
}

#[test]
fn a_standby_that_fails_is_named_and_moves_and_a_needless_one_is_deleted() {
    let mut cluster = copied([Some(AFTER_MS); 2]);
    cluster.settle();
    let number = cluster.state.standby_of(1).expect("the plan has chosen one").number;
    for _ in 0..4 {
        cluster.settle();
        cluster.apply(Command::Volume(Unpacked {
            number,
            snapshot: String::new(),
            problem: "no room".into(),
            images: None,
        }));
        assert!(
            cluster
                .notes()
                .iter()
                .any(|note| note.ends_with("its standby n3 is not ready: no room")),
            "{:?}",
            cluster.notes()
        );
    }
    work(&mut cluster);
    assert_eq!(standbys(&cluster), [(2, true); 2]);
    declare(&mut cluster, [None; 2]);
    let deleted = cluster
        .calls()
        .into_iter()
        .filter(|call| matches!(call, PlannedCall::DeleteVolume { name: Some(_), .. }))
        .count();
    assert_eq!((standbys(&cluster), deleted), (vec![], 4));
}

#[test]
fn only_a_node_with_the_read_only_folder_stands_by_and_takes_over() {
    let mut cluster = copied([Some(AFTER_MS); 2]);
    let mut spec =
        with("a", &["/geoip", "data", "more"]).with_lease_of(cluster.service("db").spec());
    spec.container.as_mut().expect("it has an image").mounts[0].read_only = true;
    cluster.files.push((1, "/geoip"));
    cluster.run("db", spec);
    assert_eq!(cluster.state.standbys().count(), 0);
    assert!(cluster.notes().concat().contains("copy /geoip"), "{:?}", cluster.notes());
    cluster.mark_lost(1);
    assert!(arriving_after(&mut cluster, 2 * AFTER_MS).is_empty());
    cluster.files.push((2, "/geoip"));
    arriving_after(&mut cluster, AFTER_MS);
    assert_eq!(arriving_after(&mut cluster, 0).len(), 2);
}

fn shutdown(node: u64, boot: Option<u64>) -> Command {
    Command::NodeShutdown { node: NodeId(node), boot }
}

#[test]
fn a_drained_or_shut_down_node_gets_a_long_wait_also_from_the_next_leader() {
    for command in [shutdown(1, Some(7)), Command::NodeDrain { node: NodeId(1), drain: true }] {
        let mut cluster = copied([Some(AFTER_MS); 2]);
        cluster.apply(command);
        cluster.mark_lost(1);
        cluster.change_leader(3_600_000);

        assert!(arriving_after(&mut cluster, PLANNED_ABSENCE_MS - 1_000).is_empty());
        let notes = cluster.notes().concat();
        assert!(notes.contains("begins in 1 s; `disco node restore n1`"), "{notes}");
        assert_eq!(arriving_after(&mut cluster, 1_000).len(), 2);
    }
}

#[test]
fn a_crash_gets_the_usual_wait_unless_the_node_had_no_leader_to_announce_a_shutdown_to() {
    for (rebooted, restores) in [(&[1][..], 2), (&[2], 2), (&[2, 3], 0)] {
        let mut cluster = copied([Some(AFTER_MS); 2]);
        for node in cluster.state.nodes.servers_and_devices_mut() {
            node.member = Some(MemberId(node.id.0));
        }
        for boot in [Some(7), None] {
            for node in rebooted {
                cluster.apply(shutdown(*node, boot));
            }
        }

        cluster.mark_lost(1);
        assert_eq!(arriving_after(&mut cluster, AFTER_MS).len(), restores, "{rebooted:?}");
    }
}

#[test]
fn a_terminated_machine_gets_no_extra_wait() {
    for (state, restores) in [(InstanceState::Stopped, 0), (InstanceState::Terminated, 2)] {
        let mut cluster = copied([Some(AFTER_MS); 2]);
        let ordinal = cluster.state.next_ordinal;
        cluster.apply(Command::Scale(4));
        cluster.apply(Command::Launch { ordinal, parameters: Default::default() });
        let machine = cluster.state.instances.values_mut().next().expect("it was launched");
        machine.node = Some(NodeId(1));
        machine.state = state;

        cluster.apply(shutdown(1, Some(7)));
        cluster.mark_lost(1);
        assert_eq!(arriving_after(&mut cluster, AFTER_MS).len(), restores);
    }
}
