//! Tests that the copies of a volume stay with its name, and that nothing but `keep` or a person
//! ends them.

use crate::{
    support::cluster::{Cluster, copy},
    volumes::{
        copies::{DAY_MS, damage, declared, every, hours_of_backups},
        placement::{with, with_db},
    },
};
use disco_core::logic::{plan::PlannedCall, state::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    volumes::{
        backup_options::{BackupOptions, NIGHTLY},
        copies::{BackupDetails, BackupRecord},
        volume::{VolumeChange, VolumeChange::*},
    },
};

pub fn change(cluster: &mut Cluster, change: VolumeChange) {
    assert_eq!(cluster.apply(Command::Volume(change.clone())), CommandOutcome::Done, "{change:?}");
}

/// Makes a copy of `data` a day later, and returns its time.
pub fn copy_of(cluster: &mut Cluster, bytes: u64) -> u64 {
    cluster.advance(DAY_MS);
    change(cluster, Copy { name: "data".into(), node: None, is_automatic: false });
    let (repository, _) =
        cluster.state.repositories().find(|(_, copies)| copies.is_due).expect("a copy is due");
    let at_ms = cluster.state.stamp_ms;
    change(cluster, Copied { repository, backup: BackupRecord { bytes, ..copy(at_ms) } });
    at_ms
}

/// The times of the copies that `disco volume copies` would list.
pub fn listed(cluster: &Cluster, name: &str) -> Vec<u64> {
    let own = cluster
        .state
        .volume(name)
        .into_iter()
        .flat_map(|volume| cluster.state.repositories_of(volume.number));
    let left =
        cluster.state.orphaned_repositories().filter(|(_, copies)| copies.volume_name() == name);
    let mut times: Vec<u64> =
        own.chain(left).flat_map(|(_, copies)| copies.listed()).map(|copy| copy.at_ms).collect();
    times.sort_unstable();
    times
}

#[test]
fn the_copies_of_a_removed_volume_outlive_its_data_until_keep_is_over() {
    let mut cluster = with_db();
    let at_ms = copy_of(&mut cluster, 5);
    cluster.apply(Command::ServiceRemove("db".into()));
    for step in
        [Remove { name: "data".into(), used: true }, Delete { number: 1, early: true }, Forget(1)]
    {
        change(&mut cluster, step);
    }
    for (days, expected) in [(59, vec![at_ms]), (2, vec![])] {
        assert!(matches!(
            cluster.apply(Command::Volume(Delete { number: 2, early: false })),
            CommandOutcome::Refused { .. }
        ));
        assert!(matches!(
            cluster.apply(Command::NodeRemove(NodeId(2))),
            CommandOutcome::Refused { code: "has_volumes", .. }
        ));
        cluster.advance(days * DAY_MS);
        cluster.settle();
        assert_eq!(listed(&cluster, "data"), expected);
    }
}

#[test]
fn a_copy_that_has_lost_its_data_pushes_out_no_older_one_until_a_person_accepts() {
    let mut cluster = declared(
        BackupOptions { keep_ms: Some(2 * DAY_MS), ..BackupOptions::default() },
        "backups of volumes",
    );
    let full = [100 << 20, 60 << 20, 90 << 20].map(|bytes| copy_of(&mut cluster, bytes));
    assert!(cluster.problems().is_empty());
    for _ in 0..40 {
        copy_of(&mut cluster, 40 << 20);
        assert!(
            listed(&cluster, "data").starts_with(&full)
                && cluster.state.repositories_of(1).count() <= 4
        );
        assert!(
            cluster.problems()[0].starts_with("volume data has lost most of its data"),
            "{:?}",
            cluster.problems()
        );
    }
    assert!(matches!(
        cluster.apply(Command::NodeRemove(NodeId(2))),
        CommandOutcome::Refused { code: "has_volumes", .. }
    ));
    change(&mut cluster, Accept("data".into()));
    copy_of(&mut cluster, 40 << 20);
    assert!(cluster.problems().is_empty() && listed(&cluster, "data")[0] > full[2]);
    assert_eq!(
        [0, 30 << 20].map(|bytes| (copy_of(&mut cluster, bytes), cluster.problems().len()).1),
        [1, 0],
        "the data is back"
    );
}

#[test]
fn an_accepted_compaction_raises_no_further_alarm_but_another_size_or_an_empty_volume_does() {
    let cluster = &mut with_db();
    let alarms = |cluster: &mut Cluster, megabytes: &[u64]| {
        for size in megabytes {
            copy_of(cluster, size << 20);
        }
        !cluster.problems().is_empty()
    };

    // The size that counts is that of the fall, although the file has grown since.
    assert!(alarms(cluster, &[60, 5, 25]));
    let hint = cluster.problems().remove(0);
    let places = ["compaction", "volume accept", "volume restore"].map(|words| hint.find(words));
    assert!(places[0].is_some() && places.is_sorted(), "{hint}");
    change(cluster, Accept("data".into()));
    for (size, is_alarm) in [(5, false), (3, false), (9, false), (1, true), (25, true), (0, true)] {
        assert_eq!(alarms(cluster, &[60, size]), is_alarm, "{size} MiB");
    }

    change(cluster, Accept("data".into()));
    assert!(alarms(cluster, &[60, 0]), "an accepted empty volume excuses no later one");
    assert!(alarms(cluster, &[5]), "growing to an accepted size does not undo a loss");
}

#[test]
fn a_restore_goes_back_to_a_sound_copy_and_only_another_name_takes_a_damaged_one() {
    for name in ["data", "rest"] {
        let mut cluster = with_db();
        let [first, second] = [5; 2].map(|bytes| copy_of(&mut cluster, bytes));
        change(
            &mut cluster,
            FromCopy {
                name: name.into(),
                node: NodeId(3),
                repository: 2,
                import: 7,
                at_ms: None,
                is_failover: None,
            },
        );
        let mut tried = Vec::new();
        let arriving = |cluster: &Cluster| {
            cluster.state.trashed_volumes().find(|new| !new.is_expired)?.record.restored_ms
        };
        while let Some(at_ms) = arriving(&cluster) {
            tried.push(at_ms);
            damage(&mut cluster, 2, Some(3), false);
        }
        assert_eq!(
            tried,
            if name == "data" { vec![second, first] } else { vec![second, first, second] }
        );
    }
}

#[test]
fn a_restored_volume_still_names_its_backup_after_the_time_was_set_back() {
    for (feature_level, is_corrected) in [(12, false), (13, true)] {
        let mut cluster = with_db();
        let at_ms = copy_of(&mut cluster, 5);
        let volumes = cluster.state.volumes.as_mut().expect("there is a volume");
        volumes.by_name.get_mut("data").expect("it exists").restored_ms = Some(at_ms);
        cluster.state.feature_level = Some(feature_level);

        cluster.apply(Command::ClockSetBack(at_ms - DAY_MS / 2));
        let restored_ms = cluster.state.volume("data").and_then(|volume| volume.restored_ms);
        assert_eq!(restored_ms == Some(listed(&cluster, "data")[0]), is_corrected);
    }
}

#[test]
fn a_renamed_volume_keeps_its_copies_and_its_old_name_does_not_begin_empty() {
    let mut cluster = with_db();
    let at_ms = copy_of(&mut cluster, 5);
    for to in ["data", "shop/data", "/mnt", "a b", ""] {
        let outcome = cluster.apply(Command::Volume(Rename {
            name: "data".into(),
            to: to.into(),
            replace: true,
        }));
        assert!(matches!(outcome, CommandOutcome::Refused { code: "invalid", .. }), "{to}");
    }
    change(&mut cluster, Rename { name: "data".into(), to: "rows".into(), replace: false });
    assert_eq!((listed(&cluster, "rows"), listed(&cluster, "data")), (vec![at_ms], vec![]));
    cluster.set("next", with("a", &["rows"]));
    cluster.plan();
    assert!(cluster.tasks("next").is_empty(), "the task with the old name may still write");
    cluster.settle();
    assert_eq!((cluster.tasks("next"), cluster.tasks("db")), (vec!["1:a".into()], vec![]));
    assert!(
        cluster.problems()[0].contains("its volume data is now rows"),
        "{:?}",
        cluster.problems()
    );
    change(&mut cluster, Copy { name: "rows".into(), node: Some(NodeId(3)), is_automatic: false });
    assert!(
        cluster.state.repositories().all(|(_, copies)| copies.name == "data"),
        "the password must stay the same"
    );
    change(&mut cluster, Remove { name: "data".into(), used: true });
    cluster.settle();
    assert_eq!((cluster.tasks("db").len(), cluster.state.volumes().count()), (1, 2));
}

#[test]
fn data_is_named_until_it_is_copied_and_a_folder_is_copied_if_that_is_declared() {
    let mut cluster = declared(
        BackupOptions {
            volumes: [("/mnt/a".into(), NIGHTLY.clone())].into(),
            ..BackupOptions::default()
        },
        "volume /mnt/a",
    );
    cluster.set("app", with("a", &["/mnt/a", "/mnt/b", "/var/run/docker.sock"]));
    cluster.settle();
    let named = |cluster: &Cluster| {
        cluster
            .notes()
            .iter()
            .filter_map(|note| Some(note.split_once(':')?.0.into()))
            .collect::<Vec<String>>()
    };
    let folders = "bind mounts are not backed up (/mnt/b)";
    assert_eq!(
        named(&cluster),
        ["the data of some volumes has no backup yet (/mnt/a, data)", folders]
    );
    hours_of_backups(&mut cluster, 1);
    assert_eq!((named(&cluster), listed(&cluster, "/mnt/a").len()), (vec![folders.into()], 1));
}

#[test]
fn device_files_that_a_backup_leaves_out_get_a_note() {
    let mut cluster = every(Some(60_000));
    for lacks_devices in [None, Some(true), None] {
        let repository = (0..360).find_map(|_| {
            cluster.advance(10_000);
            cluster.plan();
            let [PlannedCall::CopyVolume { repository, .. }] = cluster.calls()[..] else {
                return None;
            };
            Some(repository)
        });
        let facts = Some(BackupDetails { lacks_devices, ..BackupDetails::default() });
        let copy = BackupRecord { details: facts, ..copy(cluster.state.stamp_ms) };
        change(
            &mut cluster,
            Copied { repository: repository.expect("a backup is due"), backup: copy },
        );
        let is_noted = cluster.notes().iter().any(|note| note.contains("device files"));
        assert_eq!(is_noted, lacks_devices.is_some());
    }
}

#[test]
fn copies_come_every_minute_where_the_pause_allows() {
    for (paused_ms, expected) in [(300, 60), (6_000, 30)] {
        let mut cluster = every(Some(60_000));
        let mut copies = 0_u32;
        for _ in 0..360 {
            cluster.advance(10_000);
            cluster.plan();
            if let [PlannedCall::CopyVolume { repository, .. }] = cluster.calls()[..] {
                let copy = BackupRecord {
                    details: Some(BackupDetails { paused_ms, ..BackupDetails::default() }),
                    ..copy(cluster.state.stamp_ms)
                };
                change(&mut cluster, Copied { repository, backup: copy });
                copies += 1;
            }
        }
        assert!(copies.abs_diff(expected) <= 1, "{copies} copies in an hour");
        assert_eq!(
            cluster
                .notes()
                .iter()
                .any(|note| note.contains("for about 6 s") && note.contains("only every 2 m")),
            expected == 30
        );
    }
}

#[test]
fn a_rename_onto_another_volume_and_back_keeps_their_histories_apart() {
    let mut cluster = with_db();
    let of_other = copy_of(&mut cluster, 5);
    let rename = |cluster: &mut Cluster, name: &str, to: &str| {
        change(cluster, Rename { name: name.into(), to: to.into(), replace: true })
    };
    rename(&mut cluster, "data", "other");
    change(&mut cluster, Remove { name: "data".into(), used: true });
    cluster.settle();
    let own = copy_of(&mut cluster, 5);
    rename(&mut cluster, "data", "other");
    assert_eq!(listed(&cluster, "other"), [of_other, own]);
    rename(&mut cluster, "other", "data");
    assert_eq!((listed(&cluster, "data"), listed(&cluster, "other")), (vec![own], vec![of_other]));
}

#[test]
fn the_events_of_the_trash_name_the_data_that_they_are_about() {
    let mut cluster = with_db();
    cluster.state.events.clear();
    change(&mut cluster, Remove { name: "data".into(), used: true });
    cluster.settle();
    change(&mut cluster, Restore { number: 1, replace: true, import: None });
    change(&mut cluster, Delete { number: 2, early: true });
    change(&mut cluster, Forget(2));
    cluster.settle();

    let at_ms = copy_of(&mut cluster, 5);
    let (repository, _) = cluster.state.repositories().next().expect("there is a backup");
    let node = cluster.state.volume("data").expect("it exists").node;
    let name = "data".into();
    change(
        &mut cluster,
        FromCopy { name, node, repository, import: 7, at_ms: None, is_failover: None },
    );
    let new = cluster.state.trashed_volumes().next().expect("it arrives").record.number;
    change(&mut cluster, Filled(new));

    let events = cluster.state.events.iter().filter(|event| event.subject == "data");
    let mut found = Vec::from_iter(events.map(|event| format!("{} {}", event.name, event.text)));
    assert!(found.remove(1).starts_with("volume.created on "), "{found:?}");
    let replaced = "the replaced data is in the trash as";
    let time = disco_model::base::units::utc(at_ms);
    assert_eq!(
        found,
        [
            "volume.removed its data is in the trash as data.1".to_owned(),
            format!("volume.restored from data.1 in the trash; {replaced} data.2"),
            "volume.deleted only data.2, which was in the trash".to_owned(),
            format!("volume.restored from a backup of {time}; {replaced} data.1"),
        ]
    );
}
