//! Tests what the state makes of the first imports that nodes report.

use super::moves::{done, move_to};
use crate::{
    services::failed_updates::{Site, database},
    support::cluster::copy,
};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    command::Command,
    projects::change::ProjectChange,
    services::{
        condition::Condition,
        task::{TaskNumber, TaskOrder, TaskState},
    },
    volumes::{
        backup_options::{BackupOptions, NIGHTLY},
        copies::MoveStep,
        first_start::import::{
            FirstImport,
            ImportStage::{self, Dismissed, Running, Unfinished},
        },
        volume::VolumeChange,
    },
};

const PROBLEM: &str = "the first import of db.1 into data did not finish";
const IMPORTER: TaskNumber = TaskNumber(1);

/// A cluster of two nodes, in which the task `IMPORTER` has begun the import 7.
fn importing() -> Site {
    let mut site = Site::new(2);
    let volumes = [("data".to_owned(), NIGHTLY.clone())].into();
    site.backups = Some(Box::new(BackupOptions { volumes, ..BackupOptions::default() }));
    site.begin(&[("db", &database("db"))]);
    report(&mut site, IMPORTER, TaskState::Starting, Some((7, Running)));
    site
}

fn interrupted() -> Site {
    let mut site = importing();
    report(&mut site, IMPORTER, TaskState::Failed, Some((7, Unfinished)));
    site.step();
    site
}

/// Reports the `state` of a task, and the id and the stage of its import into the volume 1.
fn report(site: &mut Site, task: TaskNumber, state: TaskState, import: Option<(u64, ImportStage)>) {
    let import = import.map(|(id, stage)| FirstImport { id, service: "db".into(), task, stage });
    site.cluster.report_change(task, |seen| {
        (seen.state, seen.imports) = (state, import.clone().map(|import| [(1, import)].into()));
    });
}

fn recorded(site: &Site) -> Option<(u64, ImportStage)> {
    let import = site.cluster.state.volume("data")?.first_import.as_ref()?;
    Some((import.id, import.stage))
}

fn order_of(site: &Site, service: &str) -> TaskOrder {
    let task = site.cluster.newest(service);
    let mut orders = site.cluster.state.orders_of(task.node).into_iter();
    orders.find(|order| order.number == task.number).expect("the task has an order")
}

fn ordered_stages(site: &Site, service: &str) -> Vec<ImportStage> {
    order_of(site, service).ended_imports.values().map(|import| import.stage).collect()
}

fn change(site: &mut Site, change: VolumeChange) {
    assert_eq!(site.cluster.apply(Command::Volume(change)), CommandOutcome::Done);
}

/// Makes a backup at a user's request, and returns its snapshot.
fn back_up(site: &mut Site) -> String {
    change(site, VolumeChange::Copy { name: "data".into(), node: None, is_automatic: false });
    let (repository, _) = site.cluster.state.repositories().next().expect("it has one");
    let backup = copy(site.cluster.state.stamp_ms);
    let snapshot = backup.snapshot.clone();
    change(site, VolumeChange::Copied { repository, backup });
    snapshot
}

#[test]
fn the_schedule_backs_up_no_part_of_an_import() {
    let mut site = importing();
    site.cluster.report_change(IMPORTER, |seen| seen.pid = 1);
    let has_backups_two_days_later = |site: &mut Site| {
        site.cluster.advance(2 * 86_400_000);
        (0..5).for_each(|_| site.step());
        site.cluster.state.repositories().next().is_some()
    };
    assert!(!has_backups_two_days_later(&mut site));
    report(&mut site, IMPORTER, TaskState::Running, None);
    assert!(has_backups_two_days_later(&mut site));
}

#[test]
fn a_backup_from_before_an_import_is_restored_as_whole() {
    let mut site = importing();
    report(&mut site, IMPORTER, TaskState::Running, None);
    let snapshot = back_up(&mut site);
    let later_us = (site.cluster.state.stamp_ms + 1) * 1000;
    report(&mut site, IMPORTER, TaskState::Failed, Some((later_us, Unfinished)));
    site.restore("data", &snapshot);
    assert_eq!(recorded(&site), None);
}

#[test]
fn an_import_that_finishes_is_never_a_problem_and_leaves_no_record() {
    let mut site = importing();
    assert_eq!((recorded(&site), site.problem(PROBLEM)), (Some((7, Running)), None));
    assert!(ordered_stages(&site, "db").is_empty());
    change(&mut site, VolumeChange::Accept("data".into()));
    assert_eq!(recorded(&site), Some((7, Running)), "nothing can be accepted in advance");

    report(&mut site, IMPORTER, TaskState::Running, None);
    assert_eq!(recorded(&site), None);
}

#[test]
fn an_unfinished_import_outlasts_its_service_and_reaches_every_user_of_the_volume() {
    let mut site = interrupted();
    let problem = site.problem(PROBLEM).expect("the import is a problem");
    assert!(problem.contains("`disco down db` and `disco volume rm data`"), "{problem}");
    assert!(problem.contains("`disco volume accept data`"), "{problem}");

    site.change(ProjectChange::ServicesRemove(vec!["db".into()]));
    site.settle();
    assert!(site.problem(PROBLEM).is_some_and(|problem| !problem.contains("disco down")));
    site.begin(&[("other", &database("other"))]);
    assert_eq!(ordered_stages(&site, "other"), [Unfinished]);
}

#[test]
fn accepting_the_volume_replaces_the_failed_task_and_no_late_report_undoes_it() {
    let mut site = interrupted();
    change(&mut site, VolumeChange::Accept("data".into()));
    for import in [None, Some((7, Unfinished))] {
        report(&mut site, IMPORTER, TaskState::Failed, import);
    }
    site.settle();
    assert_eq!((site.cluster.condition("db"), site.problem(PROBLEM)), (Condition::Ready, None));
    assert_eq!(ordered_stages(&site, "db"), [Dismissed]);

    // The folder was emptied, and another import has failed.
    let task = site.cluster.newest("db").number;
    report(&mut site, task, TaskState::Failed, Some((8, Unfinished)));
    assert_eq!(recorded(&site), Some((8, Unfinished)));
}

#[test]
fn a_volume_that_is_removed_during_its_import_comes_back_unfinished() {
    let mut site = importing();
    change(&mut site, VolumeChange::Remove { name: "data".into(), used: true });
    report(&mut site, IMPORTER, TaskState::Exited, Some((7, Unfinished)));
    site.settle();
    assert_eq!((recorded(&site), site.problem(PROBLEM)), (None, None));

    change(&mut site, VolumeChange::Restore { number: 1, replace: true, import: None });
    assert!(site.problem(PROBLEM).is_some());
}

#[test]
fn an_unfinished_import_follows_a_move_and_a_restored_backup() {
    for is_moved in [false, true] {
        let mut site = importing();
        if is_moved {
            let node = site.cluster.newest("db").node;
            move_to(&mut site.cluster, 3 - node.0);
            done(&mut site.cluster, MoveStep::Early);
            report(&mut site, IMPORTER, TaskState::Exited, Some((7, Unfinished)));
            done(&mut site.cluster, MoveStep::Last);
            done(&mut site.cluster, MoveStep::Fill);
        } else {
            // The node may be lost, and never report the end of the import.
            let snapshot = back_up(&mut site);
            site.restore("data", &snapshot);
        }
        assert_ne!(site.cluster.state.volume("data").expect("it exists").number, 1);
        assert_eq!(recorded(&site), Some((7, Unfinished)), "moved: {is_moved}");
    }
}

#[test]
fn neither_a_run_nor_a_cluster_in_an_upgrade_notes_imports() {
    let mut site = Site::new(1);
    site.apply(&[("db", &database("db"))]);
    assert!(order_of(&site, "db").notes_imports);
    site.cluster.apply(Command::ServiceRun("db".into()));
    site.step();
    let orders = site.cluster.state.orders_of(site.cluster.newest("db").node);
    assert_eq!(Vec::from_iter(orders.iter().map(|order| order.notes_imports)), [true, false]);

    site.cluster.state.feature_level = Some(13);
    assert!(!order_of(&site, "db").notes_imports);
}
