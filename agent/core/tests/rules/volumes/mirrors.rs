//! Tests what the state does with mirrors around declarations, people and recoveries. The
//! simulator tests the rules for faults.

use crate::{
    support::{cluster::Cluster, log::code},
    volumes::placement::{with, with_db},
};
use disco_core::logic::{plan::PlannedCall, state::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    cluster::share::ShareOffer,
    command::Command,
    machines::node_image::{LABEL, VOLUNTEER},
    projects::{project::ProjectName, script::Declaration},
    services::{service_record::Rollout, task::TaskState},
    volumes::{
        backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions},
        first_start::import::{FirstImport, ImportStage},
        mirror::{
            MIRROR_RANGE_BYTES, MirrorAnswer, MirrorChange, MirrorDisk, MirrorLink, MirrorOrder,
            MirrorRecord, MirrorStage, MirrorStatus, MirrorStep, MirrorSupport,
        },
        volume::VolumeChange,
    },
};

fn offer(cluster: &mut Cluster, node: u64, support: MirrorSupport) {
    let offer = Box::new(ShareOffer { mirrors: Some(support), ..ShareOffer::default() });
    cluster.apply(Command::NodeOffer { node: NodeId(node), offer });
}

/// Declares `db` with these volumes, of which `data` has a mirror.
fn declare(cluster: &mut Cluster, volumes: &[&str]) -> CommandOutcome {
    declare_with(cluster, volumes, Some(2))
}

fn declare_with(cluster: &mut Cluster, volumes: &[&str], mirrors: Option<u8>) -> CommandOutcome {
    declare_sized(cluster, volumes, mirrors, 1 << 30)
}

fn declare_sized(
    cluster: &mut Cluster,
    volumes: &[&str],
    mirrors: Option<u8>,
    bytes: u64,
) -> CommandOutcome {
    cluster.apply(Command::ModulesPut([("cluster.js".to_owned(), String::new())].into()));
    let version = cluster.state.script_of(&ProjectName::FIRST).expect("it has modules").version;
    let how = VolumeBackupOptions { mirrors, ..NIGHTLY.clone() };
    let declaration = Box::new(
        Declaration {
            services: [("db".to_owned(), with("a", volumes))].into(),
            backups: Some(Box::new(BackupOptions {
                volumes: [("data".into(), how)].into(),
                sizes: [("data".into(), bytes)].into(),
                ..BackupOptions::default()
            })),
            ..Declaration::default()
        }
        .with_full_names(&ProjectName::FIRST),
    );
    cluster.apply(Command::Declare { version, declaration })
}

fn record(cluster: &Cluster) -> (u64, &MirrorRecord) {
    cluster.state.mirrors().next().expect("the volume has a mirror")
}

fn change(cluster: &mut Cluster, change: MirrorChange) -> CommandOutcome {
    let (number, record) = record(cluster);
    let parts = vec![(number, record.generation)];
    cluster.apply(Command::Volume(VolumeChange::Mirror { parts, change }))
}

fn writer(cluster: &Cluster) -> u64 {
    cluster.state.volume("data").expect("it exists").node.0
}

/// n1 writes, and n2 is in step.
fn mirrored() -> Cluster {
    let mut cluster = with_db();
    (1..=3).for_each(|node| offer(&mut cluster, node, MirrorSupport::Ready));
    assert_eq!(declare(&mut cluster, &["data"]), CommandOutcome::Done);
    for step in [MirrorChange::Started, MirrorChange::Assign(NodeId(2)), MirrorChange::InStep(7)] {
        assert_eq!(change(&mut cluster, step), CommandOutcome::Done);
    }
    cluster
}

#[test]
fn a_volume_whose_node_cannot_mirror_works_and_is_a_problem() {
    let mut cluster = with_db();
    offer(&mut cluster, 1, MirrorSupport::LacksModule);
    declare(&mut cluster, &["data"]);
    cluster.settle();
    assert_eq!(
        (cluster.tasks("db"), record(&cluster).1.stage),
        (vec!["1:a".into()], MirrorStage::Postponed)
    );
    let problem = "volume data is on one node only: the kernel of n1 lacks the module `drbd`";
    assert!(cluster.problems().contains(&problem.into()), "{:?}", cluster.problems());
}

/// Lets a second pass. `reply` completes each node's answer. Returns the steps other than looks.
fn second(
    cluster: &mut Cluster,
    mut reply: impl FnMut(u64, &MirrorOrder, &mut MirrorAnswer),
) -> Vec<(u64, MirrorStep)> {
    cluster.now.mono += 1_000;
    let now = cluster.now.mono;
    let mut steps = Vec::new();
    for call in cluster.calls() {
        let PlannedCall::OrderMirror(node, order) = call else { continue };
        let mut answer = MirrorAnswer::default();
        reply(node.0, &order, &mut answer);
        cluster.observed.mirrors.record_order(node, &order, now);
        cluster.observed.mirrors.record_answer(order.number, node, Ok(answer), now);
        if order.step != MirrorStep::ReportStatus {
            steps.push((node.0, order.step));
        }
    }
    cluster.plan();
    steps
}

/// Lets a minute pass, in which the module loads only on these nodes.
fn load_on(cluster: &mut Cluster, nodes: &[u64]) {
    let mut loaded = Vec::new();
    for _ in 0..60 {
        second(cluster, |node, order, answer| {
            match order.step {
                MirrorStep::Load if nodes.contains(&node) => loaded.push(node),
                MirrorStep::Load => answer.failure = Some("not permitted".into()),
                _ => {}
            }
            answer.status.is_loaded = Some(loaded.contains(&node));
        });
    }
}

fn has_problem(cluster: &Cluster, words: &str) {
    let all = cluster.problems();
    assert!(all.iter().any(|problem| problem.contains(words)), "{all:?}");
}

#[test]
fn no_task_stops_until_two_nodes_have_loaded_the_module() {
    let mut cluster = with_db();
    (1..=3).for_each(|node| offer(&mut cluster, node, MirrorSupport::Ready));
    declare_with(&mut cluster, &["data"], None);
    // As with `on_loss`.
    let mut leased = with("a", &["data"]);
    leased.container.as_mut().expect("it has a volume").lease_ms = Some(3_600_000);
    cluster.run("db", leased);
    let task = cluster.newest("db").number;
    declare(&mut cluster, &["data"]);
    cluster.plan();
    assert_eq!(cluster.state.services["db"].rollout, Rollout::InProgress, "a restart may follow");
    for (nodes, failed) in [(&[2, 3][..], "n1"), (&[1], "n3")] {
        load_on(&mut cluster, nodes);
        assert!(cluster.state.tasks[&task].should_run);
        assert_eq!(cluster.state.services["db"].rollout, Rollout::Done);
        has_problem(&cluster, &format!("{failed} cannot load the module `drbd`: not permitted"));
    }
    load_on(&mut cluster, &[1, 3]);
    assert_eq!(record(&cluster).1.stage, MirrorStage::Starting);
    assert!(!cluster.state.tasks[&task].should_run);
}

#[test]
fn a_new_service_waits_for_the_module_and_starts_also_without_it() {
    let mut cluster = Cluster::new(3);
    (1..=3).for_each(|node| offer(&mut cluster, node, MirrorSupport::Ready));
    declare(&mut cluster, &["data"]);
    cluster.plan();
    let node = NodeId(writer(&cluster));
    assert_eq!(cluster.state.orders_of(node).len(), 0);
    load_on(&mut cluster, &[]);
    assert_eq!(cluster.state.orders_of(node).len(), 1);
    has_problem(&cluster, "cannot load the module");
}

#[test]
fn a_postponed_mirror_does_not_interrupt_a_first_import() {
    let mut cluster = Cluster::new(3);
    (1..=3).for_each(|node| offer(&mut cluster, node, MirrorSupport::Ready));
    declare(&mut cluster, &["data"]);
    cluster.plan();
    load_on(&mut cluster, &[]);
    let task = cluster.newest("db").number;
    let import = FirstImport { id: 7, service: "db".into(), task, stage: ImportStage::Running };
    let volume = record(&cluster).0;
    cluster.report_change(task, |seen| seen.imports = Some([(volume, import)].into()));
    load_on(&mut cluster, &[1, 2, 3]);
    assert!(cluster.state.tasks[&task].should_run);

    cluster.report_change(task, |seen| seen.imports = None);
    load_on(&mut cluster, &[1, 2, 3]);
    assert_eq!(record(&cluster).1.stage, MirrorStage::Starting);
}

#[test]
fn a_volunteer_gets_no_mirror_even_while_no_service_uses_the_volume() {
    let mut cluster = mirrored();
    cluster.state.nodes.get_mut(&NodeId(3)).expect("it has joined").label_limits =
        Some([(LABEL.into(), Some(VOLUNTEER.into()))].into());
    declare(&mut cluster, &[]);
    let change = VolumeChange::MoveMirror { name: "data".into(), node: NodeId(3) };
    let outcome = format!("{:?}", cluster.apply(Command::Volume(change)));
    assert!(outcome.contains("n3 is a volunteer's node"), "{outcome}");
}

#[test]
fn a_new_volume_prefers_a_node_that_can_mirror_and_starts_also_without_one() {
    for (third, node) in [(MirrorSupport::Ready, 3), (MirrorSupport::Unusable, 1)] {
        let mut cluster = Cluster::new(3);
        (1..=2).for_each(|node| offer(&mut cluster, node, MirrorSupport::LacksRoot));
        offer(&mut cluster, 3, third);
        declare(&mut cluster, &["data"]);
        cluster.settle();
        assert_eq!((cluster.newest("db").node.0, writer(&cluster)), (node, node));
    }
}

#[test]
fn a_finished_job_does_not_run_again_after_a_takeover() {
    let mut cluster = mirrored();
    cluster.settle();
    let job = cluster.newest("db").number;
    cluster.report(job, TaskState::Exited, 0, "");
    change(&mut cluster, MirrorChange::Yield);
    assert!(cluster.state.orders_of(NodeId(1)).iter().any(|order| order.number == job));
    change(&mut cluster, MirrorChange::Takeover);
    cluster.plan();
    assert_eq!((writer(&cluster), cluster.newest("db").number), (2, job));
}

#[test]
fn the_mirror_stays_through_a_rename_and_keeps_the_trash_of_a_removed_writer() {
    let mut cluster = mirrored();
    let rename = VolumeChange::Rename { name: "data".into(), to: "rows".into(), replace: false };
    assert_eq!(cluster.apply(Command::Volume(rename)), CommandOutcome::Done);
    let (number, renamed) = record(&cluster);
    assert_eq!((renamed.stage, renamed.synced_attachment), (MirrorStage::Active, Some(7)));
    cluster.state.nodes.get_mut(&NodeId(1)).expect("it exists").member = None;
    cluster.mark_lost(1);
    for command in [
        Command::Volume(VolumeChange::Remove { name: "rows".into(), used: true }),
        Command::NodeRemove(NodeId(1)),
    ] {
        assert_eq!(cluster.apply(command), CommandOutcome::Done);
    }
    let trashed = cluster.state.trashed_volumes().find(|old| old.record.number == number);
    assert_eq!(trashed.map(|old| old.record.node), Some(NodeId(2)));
    assert!(record(&cluster).1.may_lack_writes);
}

#[test]
fn a_service_cannot_leave_a_volume_or_a_folder_behind() {
    for other in ["logs", "/srv/files"] {
        let mut cluster = with_db();
        let outcome = declare(&mut cluster, &["data", other]);
        assert!(format!("{outcome:?}").contains(&format!("without `{other}`")), "{outcome:?}");
    }
}

#[test]
fn of_two_changes_for_one_turn_only_the_first_counts() {
    for (first, second, node) in [
        (MirrorChange::Alone(1), MirrorChange::Takeover, 1),
        (MirrorChange::Takeover, MirrorChange::Alone(1), 2),
    ] {
        let mut cluster = mirrored();
        let (number, before) = record(&cluster);
        let late =
            VolumeChange::Mirror { parts: vec![(number, before.generation)], change: second };
        assert_eq!(change(&mut cluster, first), CommandOutcome::Done);
        assert_eq!(code(&cluster.apply(Command::Volume(late))), "stale");
        assert_eq!(code(&change(&mut cluster, MirrorChange::Takeover)), "stale");
        assert_eq!(writer(&cluster), node);
    }
}

#[test]
fn after_a_recovery_a_person_chooses_one_of_the_two_nodes() {
    let mut cluster = mirrored();
    cluster.state.recover(NodeId(3), &[], cluster.index);
    assert!(record(&cluster).1.may_lack_writes);
    assert_eq!(code(&change(&mut cluster, MirrorChange::Takeover)), "stale");
    let pairing = record(&cluster).1.pairing;
    let promote = |node| Command::Volume(VolumeChange::Promote { name: "data".into(), node });
    assert_eq!(code(&cluster.apply(promote(NodeId(3)))), "invalid");
    assert_eq!(cluster.apply(promote(NodeId(2))), CommandOutcome::Done);
    let (_, after) = record(&cluster);
    assert_eq!(
        (writer(&cluster), after.mirror, after.may_lack_writes),
        (2, Some(NodeId(1)), false)
    );
    assert!(after.pairing > pairing, "all blocks must be compared");
}

#[test]
fn a_former_mirror_can_be_chosen_while_the_new_one_catches_up() {
    let mut cluster = mirrored();
    let name = || "data".to_owned();
    for change in [
        VolumeChange::Move { name: name(), node: NodeId(3) },
        VolumeChange::Promote { name: name(), node: NodeId(2) },
    ] {
        assert_eq!(cluster.apply(Command::Volume(change)), CommandOutcome::Done);
    }
    assert_eq!((writer(&cluster), &record(&cluster).1.former_mirrors), (2, &vec![NodeId(3)]));
}

/// `mirrored`, by release 88f832cc and after the upgrade.
fn upgraded() -> Cluster {
    let mut cluster = mirrored();
    cluster.settle();
    assert_eq!(record(&cluster).1.comparison, None);
    cluster.state.feature_level = Some(9);
    assert_eq!(cluster.apply(Command::FeatureLevelRaise(10)), CommandOutcome::Done);
    cluster
}

fn in_step(node: u64, order: &MirrorOrder) -> MirrorStatus {
    MirrorStatus {
        attachment: Some(7),
        pairing: order.pairing,
        is_primary: node == 1,
        link: MirrorLink::Connected,
        disk: MirrorDisk::UpToDate,
        is_peer_up_to_date: true,
        ..MirrorStatus::default()
    }
}

/// `read` gets the node and the number of the range.
fn compare(
    cluster: &mut Cluster,
    seconds: u32,
    mut read: impl FnMut(u64, u64) -> Option<Result<Vec<u32>, String>>,
) {
    for _ in 0..seconds {
        let steps = second(cluster, |node, order, answer| {
            answer.status = in_step(node, order);
            answer.checksums =
                order.checksums_at.and_then(|at| read(node, at / MIRROR_RANGE_BYTES));
        });
        assert_eq!(steps, [], "a comparison only reads");
    }
}

#[test]
fn an_older_mirror_is_compared_once_and_writes_on_their_way_are_no_difference() {
    let mut cluster = upgraded();
    let mut reads = 0;
    let mut ranges = std::collections::BTreeSet::new();
    compare(&mut cluster, 300, |node, range| {
        reads += 1;
        ranges.insert((node, range));
        // One block changes all the time, and the other reaches the mirror 14 s late.
        Some(Ok(vec![reads, u32::from(node == 1 || reads > 28)]))
    });
    assert_eq!((record(&cluster).1.comparison, ranges.len()), (None, 2 * 128));
    compare(&mut cluster, 5, |_, _| panic!("it is compared again"));
}

#[test]
fn a_file_that_cannot_be_compared_is_a_problem_until_it_can() {
    let mut cluster = upgraded();
    for (answer, why) in [(None, "it has sent no checksums"), (Some(Err("EIO".into())), "EIO")] {
        compare(
            &mut cluster,
            70,
            |node, _| if node == 2 { answer.clone() } else { Some(Ok(vec![1])) },
        );
        has_problem(&cluster, &format!("n2 cannot read it for a comparison: {why}"));
    }
    compare(&mut cluster, 200, |_, _| Some(Ok(vec![1])));
    assert_eq!(record(&cluster).1.comparison, None);
}

#[test]
fn of_two_files_that_differ_none_replaces_the_other_until_a_person_chooses() {
    for (damaged, good) in [(1, 2), (2, 1)] {
        let mut cluster = upgraded();
        compare(&mut cluster, 160, |node, range| {
            Some(Ok(vec![5, u32::from(node != damaged || ![3, 127].contains(&range))]))
        });
        has_problem(&cluster, &format!("differ in 8 KiB; n{damaged} has 8 KiB of zeros"));
        let moves = VolumeChange::Move { name: "data".into(), node: NodeId(3) };
        assert_eq!(code(&cluster.apply(Command::Volume(moves))), "invalid");
        declare_with(&mut cluster, &["data"], None);
        assert_eq!(record(&cluster).1.stage, MirrorStage::Active);
        declare(&mut cluster, &["data"]);
        // The writer has restarted. Then it is alone for so long that a mirror would be replaced.
        for (writes, seconds) in [(false, 5), (true, 700)] {
            for _ in 0..seconds {
                let steps = second(&mut cluster, |node, order, answer| {
                    answer.status = in_step(node, order);
                    answer.status.link = MirrorLink::StandAlone;
                    answer.status.is_primary &= writes;
                });
                assert_eq!(steps, []);
            }
            assert_eq!((writer(&cluster), record(&cluster).1.mirror), (1, Some(NodeId(2))));
            has_problem(&cluster, "`disco volume promote data NODE`");
        }
        let pairing = record(&cluster).1.pairing;
        cluster.apply(Command::Volume(VolumeChange::Promote {
            name: "data".into(),
            node: NodeId(good),
        }));
        let (_, after) = record(&cluster);
        assert_eq!((writer(&cluster), after.comparison), (good, None));
        assert!(after.pairing > pairing, "all blocks must be sent again");
    }
}

#[test]
fn a_mirror_that_is_not_compared_yet_is_not_given_up_in_silence() {
    let mut cluster = upgraded();
    let moves = Command::Volume(VolumeChange::MoveMirror { name: "data".into(), node: NodeId(3) });
    assert_eq!(code(&cluster.apply(moves.clone())), "invalid");
    let alone = |node, order: &MirrorOrder, answer: &mut MirrorAnswer| {
        answer.status = MirrorStatus { link: MirrorLink::StandAlone, ..in_step(node, order) };
    };
    for _ in 0..700 {
        second(&mut cluster, alone);
    }
    assert_eq!(record(&cluster).1.mirror, Some(NodeId(2)));
    assert_eq!(cluster.apply(moves), CommandOutcome::Done);
    assert!(format!("{:?}", cluster.state.events).contains("volume.not_compared"));
}

#[test]
fn a_mirror_that_differs_keeps_its_lost_node_and_its_file_in_the_trash() {
    let mut cluster = upgraded();
    compare(&mut cluster, 30, |node, _| Some(Ok(vec![node as u32 - 1])));
    has_problem(&cluster, "wait until the comparison finishes");
    cluster.mark_lost(2);
    change(&mut cluster, MirrorChange::Alone(1));
    assert!(
        cluster.state.describe_data_on(NodeId(2)).is_some_and(|why| why.contains("the mirror"))
    );
    cluster.mark_lost(1);
    let remove = VolumeChange::Remove { name: "data".into(), used: true };
    assert_eq!(cluster.apply(Command::Volume(remove)), CommandOutcome::Done);
    assert!(record(&cluster).1.differs());
}

/// Why a mirror is behind. After all but the first, DRBD would send each block that differs.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    LinkLost,
    WriterRestarted,
    TakenOver,
    ResyncCutShort,
}

/// Returns whether a resync begins. `last`: the last block of the writer, and that of the mirror.
fn resyncs(cluster: &mut Cluster, fault: Fault, last: [Result<u32, &str>; 2]) -> bool {
    if record(cluster).1.synced_attachment.is_some() {
        compare(cluster, 3, |_, _| Some(Ok(vec![1])));
        let is_taken = fault == Fault::TakenOver;
        change(cluster, if is_taken { MirrorChange::Takeover } else { MirrorChange::Alone(0) });
    }
    let writer = writer(cluster);
    // The nodes have not connected since.
    let pairing = record(&mirrored()).1.pairing;
    let reply = |node, order: &MirrorOrder, answer: &mut MirrorAnswer| {
        let is_writer = node == writer;
        let is_spoiled = fault == Fault::ResyncCutShort && !is_writer;
        answer.status = MirrorStatus {
            attachment: is_writer.then_some(if fault == Fault::WriterRestarted { 8 } else { 7 }),
            pairing,
            is_primary: is_writer,
            disk: if is_spoiled { MirrorDisk::Inconsistent } else { MirrorDisk::Consistent },
            is_loaded: Some(true),
            ..MirrorStatus::default()
        };
        answer.checksums = order.checksums_at.map(|at| {
            let is_last = at + MIRROR_RANGE_BYTES == order.bytes;
            // The first block of each range has been written since.
            Ok(vec![node as u32, if is_last { last[usize::from(!is_writer)]? } else { 1 }])
        });
    };
    (0..300).any(|_| second(cluster, reply).contains(&(3 - writer, MirrorStep::Listen)))
}

fn promote_writer(cluster: &mut Cluster) {
    let promote = VolumeChange::Promote { name: "data".into(), node: NodeId(writer(cluster)) };
    assert_eq!(cluster.apply(Command::Volume(promote)), CommandOutcome::Done);
}

#[test]
fn no_resync_puts_an_older_writers_zeros_over_data_until_a_person_chooses() {
    for fault in [Fault::WriterRestarted, Fault::TakenOver, Fault::ResyncCutShort] {
        let mut unfinished = mirrored();
        unfinished.settle();
        unfinished.state.feature_level = Some(9);
        for mut cluster in [upgraded(), unfinished] {
            for _leader in 0..2 {
                cluster.observed.mirrors = Default::default();
                assert!(!resyncs(&mut cluster, fault, [Ok(0), Ok(5)]), "{fault:?}");
                has_problem(
                    &cluster,
                    &format!("in 4 KiB; n{} has 4 KiB of zeros", writer(&cluster)),
                );
                has_problem(&cluster, "copy both files");
            }
            promote_writer(&mut cluster);
            assert!(resyncs(&mut cluster, fault, [Ok(0), Ok(5)]), "{fault:?}");
        }
    }
}

#[test]
fn a_resync_that_destroys_nothing_needs_no_person_and_the_comparison_follows() {
    for (fault, last) in [
        (Fault::LinkLost, [0, 5]),
        (Fault::WriterRestarted, [5, 0]),
        (Fault::TakenOver, [0, 0]),
        (Fault::ResyncCutShort, [5, 5]),
    ] {
        let mut cluster = upgraded();
        assert!(resyncs(&mut cluster, fault, last.map(Ok)), "{fault:?}");
        assert_eq!(record(&cluster).1.comparison, Some(Default::default()));
    }
}

#[test]
fn an_older_file_that_cannot_be_read_is_not_overwritten() {
    let mut cluster = upgraded();
    assert!(!resyncs(&mut cluster, Fault::TakenOver, [Ok(5), Err("EIO")]));
    has_problem(&cluster, "n1 cannot read it for a comparison: EIO; fix that, or choose");
    assert!(resyncs(&mut cluster, Fault::TakenOver, [Ok(5), Ok(5)]));
}

#[test]
fn an_older_mirror_ends_or_changes_its_size_only_when_it_has_proved_sound() {
    for (mirrors, bytes) in [(None, 1 << 30), (Some(2), 2 << 30)] {
        for (block, stage) in [(0, MirrorStage::Active), (5, MirrorStage::Ending)] {
            let mut cluster = upgraded();
            assert_eq!(
                declare_sized(&mut cluster, &["data"], mirrors, bytes),
                CommandOutcome::Done
            );
            let is_pending = |one: &MirrorRecord| one.comparison.is_some() && !one.differs();
            for _ in 0..200 {
                if is_pending(record(&cluster).1) {
                    assert_eq!(record(&cluster).1.stage, MirrorStage::Active);
                    compare(&mut cluster, 1, |node, _| {
                        Some(Ok(vec![if node == 1 { block } else { 5 }]))
                    });
                }
            }
            assert_eq!((record(&cluster).1.stage, is_pending(record(&cluster).1)), (stage, false));
        }
    }
}

#[test]
fn a_mirror_soon_leaves_a_chosen_node_whose_module_does_not_load() {
    let mut cluster = mirrored();
    cluster
        .apply(Command::Volume(VolumeChange::MoveMirror { name: "data".into(), node: NodeId(3) }));
    assert_eq!(record(&cluster).1.mirror, Some(NodeId(3)));
    for _ in 0..10 {
        second(&mut cluster, |node, order, answer| match node {
            1 => answer.status = MirrorStatus { link: MirrorLink::StandAlone, ..in_step(1, order) },
            3 if order.step == MirrorStep::Listen => {
                answer.status.is_loaded = Some(false);
                answer.failure = Some("not permitted".into());
            }
            _ => answer.status.is_loaded = Some(node == 2),
        });
    }
    assert_eq!(record(&cluster).1.mirror, Some(NodeId(2)));
}
