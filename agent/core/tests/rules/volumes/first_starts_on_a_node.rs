//! Tests how long a node's supervisor lets a first start last, and what still stops the task.

use super::placement::with;
use disco_core::logic::supervisor::TaskSupervisor;
use disco_model::{
    services::{
        health::HealthLimits,
        task::{
            ProcessExit, SHUT_DOWN, TaskCall, TaskEvent, TaskHold, TaskNumber, TaskOrder, TaskState,
        },
    },
    volumes::{
        first_start::{
            FirstStart, NewVolumeUse,
            import::{FirstImport, ImportStage},
        },
        lease::LAPSED,
    },
};

const DB: TaskNumber = TaskNumber(1);
const PERIOD_MS: u64 = 20_000;
const GRACE_MS: u64 = 60_000;
const DEADLINE_MS: u64 = 300_000;
const WRITTEN: Option<FirstStart> = Some(FirstStart::Written);

fn order() -> TaskOrder {
    let spec = with("db", &["data"]).into();
    TaskOrder { number: DB, service: "db".into(), should_run: true, spec, ..TaskOrder::default() }
}

struct Node(TaskSupervisor);

impl Node {
    /// A daemon that starts at time 0, and finds a process of this age that is not ready.
    fn new(stage: Option<FirstStart>, has_check: bool, age_ms: u64) -> Node {
        let mut supervisor = TaskSupervisor::new();
        if let Some(stage) = stage {
            let used =
                NewVolumeUse { stage, age_ms, start_period_ms: PERIOD_MS, exposes_port: false };
            supervisor.handle(DB, TaskEvent::NewVolume(used), 0);
        }
        let limits = has_check.then_some(HealthLimits { failures: 3, grace_ms: GRACE_MS });
        let ports = Default::default();
        supervisor.handle(
            DB,
            TaskEvent::Up { pid: 9, ports, ready: false, limits, attachment: None },
            0,
        );
        supervisor.handle_found(vec![order()], 0);
        supervisor.set_orders([order()]);
        supervisor.set_trusted(true);
        supervisor.poll(0);
        Node(supervisor)
    }

    /// Returns the calls that stop the task, or end its first start.
    fn poll(&mut self, now: u64) -> Vec<&'static str> {
        let word = |call| match call {
            TaskCall::Stop { .. } => Some("stop"),
            TaskCall::EndFirstStart { .. } => Some("end"),
            _ => None,
        };
        let calls = self.0.poll(now).into_iter().filter_map(word).collect();
        assert!(self.0.deadline().is_none_or(|at| at > now), "the daemon would never rest");
        calls
    }

    /// Reports three checks with the same result.
    fn check(&mut self, passes: bool, now: u64) -> Vec<&'static str> {
        for _ in 0..3 {
            let failure = (!passes).then(|| "refused".to_owned());
            self.0.handle(DB, TaskEvent::Checked { failure }, now);
        }
        self.poll(now)
    }

    fn seen(&self) -> (TaskState, Option<FirstStart>) {
        let seen = &self.0.task_reports()[0];
        (seen.state, seen.first_start)
    }
}

#[test]
fn failing_checks_stop_a_task_only_after_its_first_start() {
    let mut node = Node::new(WRITTEN, true, 0);
    assert!(node.check(true, 1_000).is_empty());
    assert_eq!((node.seen(), node.0.deadline()), ((TaskState::Running, WRITTEN), Some(PERIOD_MS)));
    for now in [5_000, PERIOD_MS, GRACE_MS, 10 * DEADLINE_MS] {
        assert!(node.check(false, now).is_empty());
        assert_eq!(node.seen(), (TaskState::Starting, WRITTEN), "it must not count as healthy");
    }
    assert_eq!(node.check(true, 11 * DEADLINE_MS), ["end"]);
    assert_eq!(node.seen(), (TaskState::Running, None));
    assert_eq!(node.check(false, 12 * DEADLINE_MS), ["stop"]);
}

#[test]
fn failing_checks_stop_a_task_that_has_written_to_no_new_volume() {
    for stage in [None, Some(FirstStart::Unwritten)] {
        let mut node = Node::new(stage, true, 0);
        node.check(true, 1_000);
        assert_eq!(node.check(false, 2_000), ["stop"]);
        assert_eq!(Node::new(stage, true, 0).check(false, GRACE_MS), ["stop"]);
    }
}

#[test]
fn a_restarted_daemon_counts_from_the_start_of_the_process() {
    let mut node = Node::new(WRITTEN, true, PERIOD_MS - 500);
    assert!(node.check(true, 499).is_empty());
    assert_eq!(node.poll(500), ["end"]);
    assert!(Node::new(WRITTEN, true, 10 * DEADLINE_MS).check(false, GRACE_MS).is_empty());
}

#[test]
fn without_a_check_a_first_start_lasts_until_the_task_listens_or_the_deadline() {
    let mut node = Node::new(WRITTEN, false, 0);
    node.0.handle(DB, TaskEvent::Listening(vec![]), 100);
    assert!(node.poll(DEADLINE_MS - 1).is_empty());
    assert_eq!(node.seen(), (TaskState::Running, WRITTEN));
    assert_eq!(node.poll(DEADLINE_MS), ["end"]);

    let mut node = Node::new(WRITTEN, false, 0);
    node.0.handle(DB, TaskEvent::Listening(vec![5432]), 100);
    assert_eq!(node.poll(100), ["end"]);
}

#[test]
fn a_passing_check_does_not_end_the_first_start_of_a_server_that_does_not_listen_yet() {
    let server = || {
        let mut node = Node::new(WRITTEN, true, 0);
        let stage = FirstStart::Written;
        let used = NewVolumeUse { stage, age_ms: 0, start_period_ms: 0, exposes_port: true };
        node.0.handle(DB, TaskEvent::NewVolume(used), 0);
        assert!(node.check(true, GRACE_MS).is_empty());
        assert_eq!(node.seen(), (TaskState::Running, WRITTEN));
        node
    };
    assert_eq!(server().poll(DEADLINE_MS), ["end"]);

    let mut node = server();
    node.0.handle(DB, TaskEvent::Listening(vec![5432]), GRACE_MS);
    assert_eq!(node.poll(GRACE_MS), ["end"]);
}

#[test]
fn an_exit_a_kill_and_a_shutdown_end_a_first_start() {
    let killed = |why: &str| TaskEvent::Failed { exit: ProcessExit::Signal(9), reason: why.into() };
    let memory = killed("killed: the machine had no memory left");
    for end in [TaskEvent::Ended(ProcessExit::Code(1)), memory, killed(SHUT_DOWN), killed(LAPSED)] {
        let mut node = Node::new(WRITTEN, true, 0);
        node.0.handle(DB, end, 1_000);
        assert_eq!(node.seen(), (TaskState::Starting, None));

        // The next process finds files in its volume, so the runner reports no first start.
        let limits = Some(HealthLimits { failures: 3, grace_ms: GRACE_MS });
        let ports = Default::default();
        node.0.handle(
            DB,
            TaskEvent::Up { pid: 10, ports, ready: true, limits, attachment: None },
            2_000,
        );
        assert_eq!(node.check(false, 3_000), ["stop"]);
    }
}

#[test]
fn only_an_unfinished_import_overrides_the_restart_policy() {
    use ImportStage::{Dismissed, Unfinished};
    for (stage, expected) in [(Unfinished, TaskState::Failed), (Dismissed, TaskState::Starting)] {
        let refused = TaskEvent::NotStarted { reason: "refused".into() };
        for end in [TaskEvent::Ended(ProcessExit::Code(1)), refused] {
            let mut node = Node::new(WRITTEN, true, 0);
            let import = FirstImport { id: 7, service: "db".into(), task: DB, stage };
            node.0.handle(DB, TaskEvent::Imports([(1, import.clone())].into()), 1_000);
            node.0.handle(DB, end, 1_000);
            let report = node.0.task_reports().remove(0);
            assert_eq!((report.state, report.imports), (expected, Some([(1, import)].into())));
        }
    }
}

#[test]
fn orders_and_fencing_stop_a_task_in_its_first_start() {
    let unwanted = TaskOrder { should_run: false, ..order() };
    let held = TaskOrder { hold: Some(TaskHold::Stop), ..order() };
    for orders in [vec![unwanted], vec![held], vec![]] {
        let mut node = Node::new(WRITTEN, true, 0);
        node.0.set_orders(orders);
        assert_eq!(node.poll(1_000), ["stop"]);
    }

    let mut fenced = order();
    fenced.spec.container.iter_mut().for_each(|container| container.lease_ms = Some(60_000));
    let mut node = Node::new(WRITTEN, true, 0);
    node.0.set_orders([fenced]);
    node.0.renew_lease(0);
    assert!(node.poll(1_000).is_empty());
    assert_eq!(node.poll(60_000), ["stop"]);
}
