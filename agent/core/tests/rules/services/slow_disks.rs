//! Tests what a node does and reports while it waits for its disk.

use crate::support::single_node::{World, config, spec};
use disco_model::{
    base::{
        ids::{MemberId, NodeId, RequestTicket},
        limits::{DISK_SLOW_MS_MAX, REPORT_INTERVAL_MS, SELF_TEST_EVERY_MS},
    },
    cluster::{authority::NextCaKeys, condition::NodeCondition},
    io::{Input, Keyring, OrdersFailure, SavedFile},
    query::{Answer, ManagerContact, NodeReport, Query, Request},
    services::task::{NodeOrders, TaskNumber, TaskOrder},
};

/// Lets `ms` pass, and then ends the oldest write of a file. Returns which file that was.
fn finish_write(world: &mut World, ms: u64) -> SavedFile {
    world.advance(ms);
    let file = world.unsaved.as_mut().expect("the test answers writes").remove(0);
    world.input(Input::Saved(file));
    file
}

/// Answers a worker's report with orders for these tasks, each with whether it must run.
fn order(worker: &mut World, tasks: &[(u64, bool)]) {
    let task = |&(number, wanted): &(u64, bool)| TaskOrder {
        number: TaskNumber(number),
        service: format!("s{number}"),
        version: 1,
        should_run: wanted,
        spec: spec("a", 1).into(),
        ..TaskOrder::default()
    };
    let address = "127.0.0.1:2".to_owned();
    worker.input(Input::ReportAnswered {
        leader: Some((NodeId(2), address.clone())),
        managers: vec![ManagerContact { node: NodeId(2), address, public_key: vec![2; 32] }],
        removed: vec![],
        orders: NodeOrders { tasks: tasks.iter().map(task).collect(), ..Default::default() },
        authorities: Default::default(),
        leave_seat: None,
    });
}

/// Answers the worker's last report with these orders, and returns its next report.
fn next_report(worker: &mut World, tasks: &[(u64, bool)]) -> NodeReport {
    worker.report = None;
    order(worker, tasks);
    worker.advance(REPORT_INTERVAL_MS + 100);
    worker.report.take().expect("the worker keeps reporting")
}

#[test]
fn a_task_stops_at_once_but_starts_and_ends_only_when_its_orders_are_on_disk() {
    let mut worker = World::new().without_cluster();
    worker.unsaved = Some(Vec::new());
    let reports_end = |worker: &mut World| {
        next_report(worker, &[(1, false)]).tasks.iter().any(|task| task.state.ended())
    };

    order(&mut worker, &[(1, true)]);
    assert_eq!(worker.started, 0);
    finish_write(&mut worker, 0);
    assert_eq!(worker.started, 1);

    order(&mut worker, &[(1, false)]);
    assert!(worker.running.is_empty());
    assert!(!reports_end(&mut worker), "the stored orders would start the task again");
    finish_write(&mut worker, 0);
    assert!(reports_end(&mut worker));
}

/// Lets the oldest write of a file fail, which must be that of the orders.
fn fail_write(world: &mut World, is_file_deleted: bool) {
    let file = world.unsaved.as_mut().expect("the test answers writes").remove(0);
    assert_eq!(file, SavedFile::Orders);
    world.input(Input::OrdersNotSaved(OrdersFailure { why: "no luck".into(), is_file_deleted }));
}

#[test]
fn a_failed_write_of_orders_is_repeated_and_a_task_waits_only_if_older_orders_remain() {
    for is_file_deleted in [false, true] {
        let mut worker = World::new().without_cluster();
        worker.unsaved = Some(Vec::new());
        order(&mut worker, &[(1, true)]);
        fail_write(&mut worker, is_file_deleted);
        assert_eq!(next_report(&mut worker, &[(1, true)]).conditions, []);
        assert_eq!(worker.started, u32::from(is_file_deleted));

        assert_eq!(finish_write(&mut worker, SELF_TEST_EVERY_MS), SavedFile::Orders);
        assert_eq!(worker.started, 1);
        worker.advance(3 * SELF_TEST_EVERY_MS);
        assert_eq!(worker.unsaved, Some(vec![]));
    }
}

#[test]
fn an_end_that_cannot_be_saved_is_reported_only_together_with_a_failed_disk() {
    let mut worker = World::new().without_cluster();
    order(&mut worker, &[(1, true)]);
    worker.unsaved = Some(Vec::new());
    let end_and_failure = |worker: &mut World| {
        let report = next_report(worker, &[(1, false)]);
        let has_ended = report.tasks.iter().any(|task| task.state.ended());
        (has_ended, matches!(report.conditions[..], [NodeCondition::DiskFails { .. }]))
    };

    order(&mut worker, &[(1, false)]);
    fail_write(&mut worker, false);
    order(&mut worker, &[(1, false), (2, true)]);
    fail_write(&mut worker, false);
    assert_eq!(end_and_failure(&mut worker), (false, false), "the error may be brief");
    worker.advance(SELF_TEST_EVERY_MS);
    fail_write(&mut worker, false);
    assert_eq!(end_and_failure(&mut worker), (true, true));
    finish_write(&mut worker, SELF_TEST_EVERY_MS);
    assert_eq!(end_and_failure(&mut worker), (true, false));
}

#[test]
fn only_the_newest_orders_wait_for_a_slow_disk() {
    let mut worker = World::new().without_cluster();
    worker.unsaved = Some(Vec::new());
    for number in 2..50 {
        order(&mut worker, &[(1, true), (number, true)]);
    }
    assert_eq!(worker.unsaved, Some(vec![SavedFile::Orders]));

    finish_write(&mut worker, 0);
    assert_eq!(Vec::from_iter(worker.running.keys().copied()), [TaskNumber(1)]);
    finish_write(&mut worker, 0);
    assert_eq!(Vec::from_iter(worker.running.keys().copied()), [TaskNumber(1), TaskNumber(49)]);
    assert_eq!(worker.unsaved, Some(vec![]));
}

#[test]
fn new_keys_are_confirmed_only_when_they_are_on_disk() {
    let mut world = World::new();
    world.unsaved = Some(Vec::new());
    let next = Some(NextCaKeys { ca: vec![7], ca_key: vec![7], join_key: vec![7], term: 1 });
    let keyring = Keyring { next, ..config(true).keyring.expect("a manager has one") };
    for ticket in [101, 102].map(RequestTicket) {
        let keyring = keyring.clone();
        world.input(Input::AddMember { ticket, from: NodeId(1), member: MemberId(1), keyring });
    }
    assert_eq!((world.answers.get(&101), world.answers.get(&102)), (None, Some(&Answer::Busy)));

    let read = world.send(Request::Read { stale: false, query: Query::Status });
    assert!(matches!(world.answers.get(&read), Some(Answer::Read { .. })), "reads need no disk");

    assert_eq!(finish_write(&mut world, 0), SavedFile::Keyring);
    assert!(matches!(world.answers.get(&101), Some(Answer::Written { .. })));
}

#[test]
fn a_disk_is_a_problem_if_it_stays_slow_or_hangs_but_not_after_a_pause() {
    let mut worker = World::new().without_cluster();
    worker.unsaved = Some(Vec::new());
    order(&mut worker, &[(1, true)]);
    finish_write(&mut worker, 60_000);
    assert_eq!(next_report(&mut worker, &[(1, true)]).conditions, []);
    assert_eq!(finish_write(&mut worker, SELF_TEST_EVERY_MS), SavedFile::DiskTest);
    worker.advance(2 * DISK_SLOW_MS_MAX);
    assert_eq!(worker.unsaved, Some(vec![]), "a quick disk is rarely tested");

    let conditions = |worker: &mut World| next_report(worker, &[(2, true)]).conditions;
    order(&mut worker, &[(2, true)]);
    for round in 1..=5 {
        finish_write(&mut worker, 25_000);
        let is_slow = matches!(conditions(&mut worker)[..], [NodeCondition::DiskStaysSlow(_)]);
        assert_eq!(is_slow, round == 5, "{round}");
    }

    worker.advance(SELF_TEST_EVERY_MS + DISK_SLOW_MS_MAX);
    assert!(matches!(conditions(&mut worker)[..], [NodeCondition::DiskFails { .. }]));
    finish_write(&mut worker, 0);
    assert_eq!(finish_write(&mut worker, 0), SavedFile::Orders, "the orders may have been lost");
    assert_eq!(conditions(&mut worker), []);
}

#[test]
fn an_idle_worker_tests_its_disk_and_falls_silent_if_the_disk_never_answers() {
    let mut worker = World::new().without_cluster();
    worker.unsaved = Some(Vec::new());
    worker.advance(300_000 + DISK_SLOW_MS_MAX);
    assert_eq!(worker.unsaved, Some(vec![SavedFile::DiskTest]));
    assert!(matches!(
        next_report(&mut worker, &[]).conditions[..],
        [NodeCondition::DiskFails { .. }]
    ));

    worker.advance(DISK_SLOW_MS_MAX);
    worker.report = None;
    worker.advance(60_000);
    assert!(worker.report.is_none(), "the node must become lost, so that its volumes fail over");
    finish_write(&mut worker, 0);
    assert!(worker.report.is_some());
}
