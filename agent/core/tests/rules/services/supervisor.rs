//! Tests the task supervisor. Each test gives the supervisor orders and process events, and checks
//! the supervisor's calls to the runtime.

use disco_core::logic::supervisor::{BACKOFF_MS_MAX, STEADY_AFTER_MS, TaskSupervisor};
use disco_model::{
    base::limits::DRAIN_MS,
    network::route_options::TaskProtocol,
    services::{
        container::{ContainerSpec, Image},
        health::{
            Baseline, BaselineRequest, HealthLimits, ResponseWatch, RouteProbe, WaitCondition,
        },
        service::{RestartPolicy, RestartSpec, ServiceSpec},
        sleep::{ASLEEP, SleepState, WakeDemand},
        task::{
            AwaitedPorts, ImageFetchEvent, NextImage, ProcessExit, SHUT_DOWN, TaskCall, TaskEvent,
            TaskHold, TaskNumber, TaskOrder, TaskState,
        },
    },
    volumes::lease::LAPSED,
};
use std::collections::BTreeMap;

fn order(number: u64, wanted: bool) -> TaskOrder {
    let spec = ServiceSpec { command: vec!["a".into()], ..ServiceSpec::default() };
    TaskOrder {
        number: TaskNumber(number),
        service: "web".into(),
        version: 1,
        should_run: wanted,
        spec: spec.into(),
        ..TaskOrder::default()
    }
}

fn restarting(policy: RestartPolicy, max: Option<u32>) -> TaskOrder {
    let mut order = order(1, true);
    order.spec.restart = RestartSpec { policy, max, ..RestartSpec::default() };
    order
}

fn up(ready: bool) -> TaskEvent {
    TaskEvent::Up {
        pid: 9,
        ports: BTreeMap::from([(80, 4000)]),
        ready,
        limits: None,
        attachment: None,
    }
}

/// A supervisor that has found no tasks on the disk and has received these orders from a leader.
fn supervisor(orders: Vec<TaskOrder>) -> TaskSupervisor {
    let mut supervisor = TaskSupervisor::new();
    supervisor.handle_found(vec![], 0);
    supervisor.set_trusted(true);
    supervisor.set_orders(orders);
    supervisor
}

/// Polls the supervisor, and returns its calls as short texts, like `start 1`, `stop 1` or
/// `forget 1`.
fn calls(supervisor: &mut TaskSupervisor, now: u64) -> Vec<String> {
    let word = |call: TaskCall| match call {
        TaskCall::Start { order, .. } => format!("start {}", order.number.0),
        TaskCall::Stop { number, .. } => format!("stop {}", number.0),
        TaskCall::Lease { since_ms } => format!("lease {since_ms}"),
        TaskCall::Secrets { number, .. } => format!("secrets {}", number.0),
        TaskCall::Pause { number, on } => {
            format!("{} {}", if on { "pause" } else { "resume" }, number.0)
        }
        TaskCall::EndFirstStart { number } => format!("end first start {}", number.0),
        TaskCall::Probe { number, .. } => format!("probe {}", number.0),
        TaskCall::AcceptErrors { number, port } => format!("accept errors {}:{port}", number.0),
        TaskCall::Forget { number } => format!("forget {}", number.0),
        TaskCall::Fetch { number, image, .. } => format!("fetch {} for {}", image.name, number.0),
        TaskCall::FetchNext { next, .. } => {
            format!("fetch {} for version {}", next.image.name, next.version)
        }
    };
    supervisor.poll(now).into_iter().map(word).collect()
}

fn state(supervisor: &TaskSupervisor, number: u64) -> TaskState {
    supervisor
        .task_reports()
        .into_iter()
        .find(|seen| seen.number == TaskNumber(number))
        .expect("the supervisor knows the task")
        .state
}

const FIRST: TaskNumber = TaskNumber(1);

#[test]
fn with_the_policy_auto_only_a_job_that_fails_by_itself_stays_exited() {
    let mut auto = restarting(RestartPolicy::OnFailure, None);
    auto.spec.restart.is_auto = Some(true);
    let exit = || TaskEvent::Ended(ProcessExit::Code(1));
    let killed = TaskEvent::Failed { exit: ProcessExit::Signal(9), reason: "no memory".into() };
    // The events after the start, when they happen, and whether the task comes back.
    for (events, at, comes_back) in [
        (vec![exit()], 599_000, false),
        (vec![TaskEvent::Ended(ProcessExit::Signal(11))], 10, false),
        (vec![TaskEvent::Listening(vec![]), exit()], 10, false),
        (vec![exit()], 600_000, true),
        (vec![TaskEvent::Listening(vec![80]), exit()], 10, true),
        (vec![TaskEvent::ExposesPort, exit()], 10, true),
        (vec![killed], 10, true),
        (vec![TaskEvent::Ended(ProcessExit::Unknown)], 10, true),
        (vec![TaskEvent::NotStarted { reason: "no such file".into() }], 10, true),
    ] {
        let mut supervisor = supervisor(vec![auto.clone()]);
        assert_eq!(calls(&mut supervisor, 0), ["start 1"]);
        supervisor.handle(FIRST, up(false), 0);
        events.iter().for_each(|event| supervisor.handle(FIRST, event.clone(), at));
        let is_started = calls(&mut supervisor, at + BACKOFF_MS_MAX) == ["start 1"];
        let has_failed = state(&supervisor, 1) == TaskState::Failed;
        assert_eq!((is_started, has_failed), (comes_back, !comes_back), "{events:?} at {at}");
    }

    // After ten minutes, the leader learns that the service is a worker.
    let mut supervisor = supervisor(vec![auto]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, up(false), 0);
    for (now, expected) in [(599_000, None), (600_000, Some(true))] {
        calls(&mut supervisor, now);
        assert_eq!(supervisor.task_reports()[0].is_long_running, expected);
    }
}

#[test]
fn after_a_shutdown_tasks_return_whatever_their_policy_and_in_their_order() {
    let db = TaskOrder { service: "db".into(), ..restarting(RestartPolicy::Never, None) };
    let mut app = order(2, true);
    app.spec.after = Some([("db".into(), WaitCondition::Healthy)].into());
    let mut supervisor = supervisor(vec![db, app]);
    assert_eq!(calls(&mut supervisor, 0), ["start 1"]);
    supervisor.handle(FIRST, up(true), 0);
    assert!(calls(&mut supervisor, 2_000).contains(&"start 2".into()));
    supervisor.handle(TaskNumber(2), up(true), 2_000);
    supervisor.handle(
        FIRST,
        TaskEvent::Failed { exit: ProcessExit::Code(0), reason: SHUT_DOWN.into() },
        50_000,
    );
    supervisor.handle(TaskNumber(2), TaskEvent::Ended(ProcessExit::Code(1)), 50_000);
    assert_eq!(
        calls(&mut supervisor, 100_000),
        ["start 1", "start 2"],
        "a task that has crashed waits for no other"
    );
}

#[test]
fn after_a_boot_a_task_waits_for_the_successor_of_its_dependency_if_one_comes() {
    let db = |number, wanted| TaskOrder { service: "db".into(), ..order(number, wanted) };
    let mut app = order(2, true);
    app.spec.after = Some([("db".into(), WaitCondition::Healthy)].into());
    for has_successor in [true, false] {
        let mut supervisor = supervisor(vec![db(1, true), app.clone()]);
        supervisor.handle_found(vec![db(1, true), app.clone()], 0);
        assert_eq!(calls(&mut supervisor, 0), ["start 1"]);
        supervisor.handle(FIRST, up(false), 0);
        supervisor.set_orders([db(1, false), app.clone()]);
        assert_eq!(calls(&mut supervisor, 100), ["stop 1"]);
        supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Signal(9)), 10_000);
        supervisor.set_orders([app.clone()]);
        assert_eq!(calls(&mut supervisor, 10_000), ["forget 1"]);
        if has_successor {
            supervisor.set_orders([app.clone(), db(3, true)]);
            assert_eq!(calls(&mut supervisor, 10_100), ["start 3"]);
            assert_eq!(calls(&mut supervisor, 19_000), Vec::<String>::new());
            supervisor.handle(TaskNumber(3), up(false), 19_000);
        }
        assert_eq!(calls(&mut supervisor, 20_000), ["start 2"]);
    }
}

#[test]
fn a_task_goes_through_all_states_from_start_to_removal() {
    let mut supervisor = supervisor(vec![order(1, true)]);
    assert_eq!(calls(&mut supervisor, 0), ["start 1"]);
    assert_eq!(calls(&mut supervisor, 50), Vec::<String>::new());
    supervisor.handle(FIRST, up(false), 100);
    assert_eq!((state(&supervisor, 1), supervisor.deadline()), (TaskState::Starting, Some(1_100)));
    calls(&mut supervisor, 1_100);
    assert_eq!(state(&supervisor, 1), TaskState::Running);
    assert_eq!(supervisor.task_reports()[0].ports, BTreeMap::from([(80, 4000)]));

    supervisor.set_orders([order(1, false)]);
    assert_eq!(calls(&mut supervisor, 2_000), ["stop 1"]);
    assert_eq!(state(&supervisor, 1), TaskState::Stopping);
    supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Signal(15)), 2_100);
    assert_eq!(
        (calls(&mut supervisor, 2_100).len(), state(&supervisor, 1)),
        (0, TaskState::Exited)
    );
    supervisor.set_orders([]);
    assert_eq!(calls(&mut supervisor, 2_200), ["forget 1"]);
    assert!(supervisor.task_reports().is_empty());
}

#[test]
fn no_task_starts_before_the_disk_was_read_and_a_leader_has_answered() {
    let mut supervisor = TaskSupervisor::new();
    supervisor.set_orders([order(1, true)]);
    supervisor.set_trusted(true);
    assert!(
        calls(&mut supervisor, 0).is_empty(),
        "nothing must start, because the task might already be running"
    );
    supervisor.handle(FIRST, up(true), 1);
    supervisor.handle_found(vec![order(1, true)], 1);
    assert_eq!(
        calls(&mut supervisor, 2),
        ["resume 1"],
        "the task was found running and might be paused, so it must be resumed"
    );
    assert_eq!(
        state(&supervisor, 1),
        TaskState::Running,
        "a task that was found running needs no grace period"
    );

    let mut supervisor = TaskSupervisor::new();
    supervisor.handle(FIRST, up(true), 1);
    supervisor.handle_found(vec![order(1, true)], 1);
    supervisor.set_orders([order(2, true)]);
    assert!(
        calls(&mut supervisor, 2).is_empty(),
        "no task must start or stop because of old records"
    );
    supervisor.set_trusted(true);
    assert_eq!(
        calls(&mut supervisor, 3),
        ["resume 1", "stop 1"],
        "a task that was moved away must end before others start"
    );
    supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Code(0)), 4);
    assert_eq!(calls(&mut supervisor, 5), ["forget 1", "start 2"]);
}

#[test]
fn a_program_that_has_exited_does_not_become_ready_during_a_slow_cleanup() {
    for events in [[up(false), TaskEvent::Exiting], [TaskEvent::Exiting, up(false)]] {
        let mut supervisor = supervisor(vec![restarting(RestartPolicy::Always, None)]);
        calls(&mut supervisor, 0);
        events.into_iter().for_each(|event| supervisor.handle(FIRST, event, 10));
        calls(&mut supervisor, 3_000);
        assert_eq!(state(&supervisor, 1), TaskState::Starting);

        supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Code(5)), 3_000);
        assert_eq!(calls(&mut supervisor, 4_000), ["start 1"]);
        supervisor.handle(FIRST, up(false), 4_000);
        calls(&mut supervisor, 5_000);
        assert_eq!(state(&supervisor, 1), TaskState::Running, "the next run stays up");
    }
}

#[test]
fn a_task_that_ended_while_the_daemon_did_not_run_is_restarted() {
    let mut supervisor = TaskSupervisor::new();
    supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Unknown), 0);
    supervisor.handle_found(vec![order(1, true)], 0);
    supervisor.set_orders([order(1, true)]);
    supervisor.set_trusted(true);
    assert!(calls(&mut supervisor, 0).is_empty());
    assert_eq!(supervisor.deadline(), Some(500));
    assert_eq!(calls(&mut supervisor, 500), ["start 1"]);
    assert_eq!(supervisor.task_reports()[0].restarts, 1);
}

#[test]
fn the_pause_before_a_restart_doubles_up_to_a_minute_and_is_reset_after_a_stable_minute() {
    let mut supervisor = supervisor(vec![restarting(RestartPolicy::Always, None)]);
    let mut now = 0;
    let mut waits = Vec::new();
    for _ in 0..10 {
        assert_eq!(calls(&mut supervisor, now), ["start 1"]);
        supervisor.handle(FIRST, up(false), now);
        supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Code(0)), now);
        let due = supervisor.deadline().expect("a restart is due");
        waits.push(due - now);
        now = due;
    }
    assert_eq!(
        waits,
        [
            500,
            1_000,
            2_000,
            4_000,
            8_000,
            16_000,
            32_000,
            BACKOFF_MS_MAX,
            BACKOFF_MS_MAX,
            BACKOFF_MS_MAX
        ]
    );
    calls(&mut supervisor, now);
    supervisor.handle(FIRST, up(false), now);
    supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Code(1)), now + STEADY_AFTER_MS);
    assert_eq!(supervisor.deadline(), Some(now + STEADY_AFTER_MS + 500));
}

#[test]
fn the_restart_policy_decides_what_follows_an_end() {
    use RestartPolicy::{Always, Never, OnFailure};
    let cases = [
        (Always, None, ProcessExit::Code(0), TaskState::Starting),
        (Always, Some(0), ProcessExit::Code(1), TaskState::Failed),
        (OnFailure, None, ProcessExit::Code(0), TaskState::Exited),
        (OnFailure, None, ProcessExit::Code(2), TaskState::Starting),
        (OnFailure, None, ProcessExit::Unknown, TaskState::Starting),
        (OnFailure, Some(0), ProcessExit::Signal(9), TaskState::Failed),
        (Never, None, ProcessExit::Code(0), TaskState::Exited),
        (Never, None, ProcessExit::Signal(11), TaskState::Failed),
    ];
    for (policy, max, exit, expected) in cases {
        let mut supervisor = supervisor(vec![restarting(policy, max)]);
        calls(&mut supervisor, 0);
        supervisor.handle(FIRST, up(false), 0);
        supervisor.handle(FIRST, TaskEvent::Ended(exit), 10);
        assert_eq!(state(&supervisor, 1), expected, "{policy:?} {max:?} {exit:?}");
    }
}

#[test]
fn a_failed_start_is_retried_and_reported_with_the_reason() {
    let mut supervisor = supervisor(vec![order(1, true)]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, TaskEvent::NotStarted { reason: "no such file".into() }, 10);
    assert_eq!(
        (supervisor.task_reports()[0].error.as_str(), state(&supervisor, 1)),
        ("no such file", TaskState::Starting)
    );
    assert_eq!(calls(&mut supervisor, 510), ["start 1"]);
    supervisor.handle(FIRST, up(false), 520);
    calls(&mut supervisor, 2_000);
    assert_eq!(supervisor.task_reports()[0].error, "", "a running task has no error");
}

#[test]
fn a_task_waits_for_its_data_whatever_its_restart_policy() {
    let missing = || TaskEvent::DataMissing { reason: "no disk".into() };
    let mut supervisor = supervisor(vec![restarting(RestartPolicy::Never, None)]);
    let mut reports = Vec::new();
    for now in (0..100_000).step_by(10_000) {
        assert_eq!(calls(&mut supervisor, now), ["start 1"]);
        supervisor.handle(FIRST, missing(), now);
        reports.extend(supervisor.task_reports());
    }
    reports.dedup();
    assert!(matches!(&reports[..], [only] if only.lacks_data()), "waiting writes nothing");

    calls(&mut supervisor, 100_000);
    supervisor.handle(FIRST, up(false), 100_000);
    assert!(!supervisor.task_reports()[0].lacks_data());
}

#[test]
fn a_run_without_its_data_waits_only_until_the_next_one_and_a_migration_fails() {
    let scheduled = TaskOrder { retries_until_ms: Some(15_000), ..order(1, true) };
    let service = disco_model::services::migration::migration_name("web");
    let migration = TaskOrder { service, ..restarting(RestartPolicy::Never, None) };
    for (order, attempts) in [(scheduled, 2), (migration, 1)] {
        let mut supervisor = supervisor(vec![order]);
        for now in (0..attempts).map(|attempt| attempt * 10_000) {
            supervisor.set_wall_clock(now);
            assert_eq!(calls(&mut supervisor, now), ["start 1"]);
            supervisor.handle(FIRST, TaskEvent::DataMissing { reason: "no disk".into() }, now);
            calls(&mut supervisor, now);
        }
        assert_eq!(state(&supervisor, 1), TaskState::Failed);
        assert_eq!(supervisor.task_reports()[0].error, "no disk");
    }
}

#[test]
fn a_stop_during_the_start_waits_for_the_answer_to_the_start() {
    let mut supervisor = supervisor(vec![order(1, true)]);
    calls(&mut supervisor, 0);
    supervisor.set_orders([order(1, false)]);
    assert!(calls(&mut supervisor, 1).is_empty());
    supervisor.handle(FIRST, up(false), 2);
    assert_eq!(calls(&mut supervisor, 3), ["stop 1"]);

    supervisor.set_orders([order(1, false), order(2, false)]);
    calls(&mut supervisor, 4);
    assert_eq!(state(&supervisor, 2), TaskState::Exited, "a task that never ran counts as ended");
}

fn held(number: u64, hold: Option<TaskHold>) -> TaskOrder {
    TaskOrder { hold, ..order(number, true) }
}

#[test]
fn below_the_minimum_tasks_stop_and_start_again_afterwards() {
    let mut supervisor = supervisor(vec![order(1, true)]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, up(false), 100);
    supervisor.set_orders([held(1, Some(TaskHold::Stop)), held(2, Some(TaskHold::Stop))]);
    assert_eq!(calls(&mut supervisor, 5_000), ["stop 1"], "a held task must not start");
    assert_eq!(
        (state(&supervisor, 1), state(&supervisor, 2)),
        (TaskState::Stopping, TaskState::Held)
    );
    supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Signal(15)), 5_100);
    assert!(calls(&mut supervisor, 70_000).is_empty());
    assert_eq!(state(&supervisor, 1), TaskState::Held);
    supervisor.set_orders([order(1, true), order(2, true)]);
    assert_eq!(
        calls(&mut supervisor, 70_000).len() + calls(&mut supervisor, 70_000).len(),
        2,
        "both tasks start at once"
    );
    assert_eq!(supervisor.task_reports()[0].restarts, 0, "a hold is not counted as a restart");

    supervisor.handle(FIRST, up(false), 70_100);
    supervisor.set_orders([held(1, Some(TaskHold::Stop)), held(2, Some(TaskHold::Stop))]);
    calls(&mut supervisor, 71_000);
    supervisor.set_orders([order(1, true), order(2, true)]);
    supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Signal(15)), 71_100);
    assert_eq!(
        calls(&mut supervisor, 71_100),
        ["start 1"],
        "the task must restart: the hold was lifted before it exited"
    );
}

#[test]
fn below_the_minimum_tasks_pause_and_continue_afterwards() {
    let mut supervisor = supervisor(vec![order(1, true)]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, up(false), 100);
    supervisor.set_orders([held(1, Some(TaskHold::Pause))]);
    assert_eq!(calls(&mut supervisor, 5_000), ["pause 1"]);
    assert_eq!(
        (calls(&mut supervisor, 5_100).len(), state(&supervisor, 1)),
        (0, TaskState::Paused)
    );
    supervisor.set_orders([order(1, true)]);
    assert_eq!(calls(&mut supervisor, 6_000), ["resume 1"]);
    assert_eq!(state(&supervisor, 1), TaskState::Running);

    supervisor.set_orders([held(1, Some(TaskHold::Pause))]);
    calls(&mut supervisor, 7_000);
    supervisor.set_orders([order(1, false)]);
    assert_eq!(
        calls(&mut supervisor, 8_000),
        ["resume 1", "stop 1"],
        "a paused process cannot react to a signal"
    );

    let mut supervisor = self::supervisor(vec![held(1, Some(TaskHold::Pause))]);
    supervisor.handle(FIRST, up(true), 0);
    assert_eq!((calls(&mut supervisor, 0).len(), state(&supervisor, 1)), (0, TaskState::Held));
    supervisor.set_orders([order(1, true)]);
    calls(&mut supervisor, 100);
    supervisor.handle(FIRST, up(false), 200);
    supervisor.set_orders([held(1, Some(TaskHold::Pause))]);
    calls(&mut supervisor, 300);
    supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Signal(9)), 8_100);
    assert!(
        calls(&mut supervisor, 99_000).is_empty(),
        "a task that ends while paused starts only after the hold"
    );
    assert_eq!(state(&supervisor, 1), TaskState::Held);
}

#[test]
fn lost_output_is_reported_until_the_task_fails() {
    let mut supervisor = supervisor(vec![restarting(RestartPolicy::OnFailure, None)]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, up(false), 100);
    calls(&mut supervisor, 1_100);
    supervisor.handle(FIRST, TaskEvent::OutputLost { lines: 3, bytes: 1_500 }, 1_200);
    assert_eq!(state(&supervisor, 1), TaskState::Running);
    assert_eq!(
        supervisor.task_reports()[0].error,
        "at least 3 lines (2 KiB) are missing from its log, because writing to the disk failed"
    );
    // The task counts as failed despite exit code 0, because some programs exit with 0 when they
    // get the stop signal.
    supervisor.handle(
        FIRST,
        TaskEvent::Failed { exit: ProcessExit::Code(0), reason: "killed: too much memory".into() },
        1_300,
    );
    assert_eq!(
        (supervisor.task_reports()[0].error.as_str(), supervisor.task_reports()[0].exit),
        ("killed: too much memory", Some(ProcessExit::Code(0)))
    );
    assert_eq!(supervisor.deadline(), Some(1_800), "a failed task is restarted");
    supervisor.handle(FIRST, TaskEvent::OutputLost { lines: 4, bytes: 2_000 }, 1_400);
    assert!(
        supervisor.task_reports()[0].error.starts_with("killed"),
        "the failure reason replaces the earlier error"
    );
}

#[test]
fn a_container_starts_when_its_image_is_there() {
    let mut contained = order(1, true);
    contained.spec.container =
        Some(Box::new(ContainerSpec::new(Image { name: "redis".into(), digest: None })));
    let mut supervisor = supervisor(vec![contained.clone()]);
    assert_eq!(calls(&mut supervisor, 0), ["fetch redis for 1"]);
    supervisor.handle(FIRST, TaskEvent::Fetching(40), 10);
    assert_eq!(
        (state(&supervisor, 1), supervisor.task_reports()[0].pull_percent),
        (TaskState::Starting, Some(40))
    );
    assert!(calls(&mut supervisor, 900_000).is_empty(), "a fetch has no time limit");
    supervisor.handle(FIRST, TaskEvent::NotFetched { reason: "no such tag".into() }, 900_000);
    assert_eq!(
        (supervisor.task_reports()[0].error.as_str(), supervisor.task_reports()[0].pull_percent),
        ("no such tag", None)
    );
    assert_eq!(calls(&mut supervisor, 900_500), ["fetch redis for 1"], "the fetch is repeated");
    supervisor.handle(FIRST, TaskEvent::Fetched, 900_600);
    assert_eq!(calls(&mut supervisor, 900_600), ["start 1"]);
    supervisor.handle(FIRST, up(false), 900_700);
    supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Code(1)), 900_800);
    assert_eq!(
        calls(&mut supervisor, 910_000),
        ["fetch redis for 1"],
        "the image is fetched again, because it may have been removed"
    );

    // Mark the task as no longer wanted. The answer to the fetch must then change nothing.
    contained.should_run = false;
    supervisor.set_orders([contained]);
    assert!(calls(&mut supervisor, 910_100).is_empty());
    supervisor.handle(FIRST, TaskEvent::Fetched, 910_200);
    assert_eq!(
        (calls(&mut supervisor, 910_300).len(), state(&supervisor, 1)),
        (0, TaskState::Exited)
    );
}

#[test]
fn an_unavailable_registry_does_not_end_a_task_for_good() {
    for policy in [RestartPolicy::Never, RestartPolicy::OnFailure] {
        let mut contained = restarting(policy, Some(1));
        contained.spec.container =
            Some(Box::new(ContainerSpec::new(Image { name: "redis".into(), digest: None })));
        let mut supervisor = supervisor(vec![contained]);
        let mut now = 0;
        let mut waits = Vec::new();
        for _ in 0..9 {
            assert_eq!(calls(&mut supervisor, now), ["fetch redis for 1"]);
            supervisor.handle(FIRST, TaskEvent::NotFetched { reason: "no answer".into() }, now);
            let due = supervisor.deadline().expect("the fetch is repeated");
            waits.push(due - now);
            now = due;
        }
        assert_eq!(
            waits,
            [500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, BACKOFF_MS_MAX, BACKOFF_MS_MAX]
        );
        assert_eq!(
            supervisor.task_reports()[0].restarts,
            0,
            "a failed fetch must not count as a restart"
        );
    }
}

#[test]
fn the_next_image_is_fetched_while_the_present_task_runs() {
    let next = |version| NextImage {
        task: FIRST,
        version,
        image: Image { name: "valkey".into(), digest: None },
        needs_newer_runner: false,
        files: Vec::new(),
        added: Vec::new(),
        deadline_ms: None,
    };
    let news = |version, image| TaskEvent::Next { version, image };
    let seen = |supervisor: &TaskSupervisor| {
        let seen = supervisor.task_reports().remove(0);
        (seen.state, seen.pull_percent, seen.prefetched_version, seen.error)
    };
    let mut supervisor = supervisor(vec![order(1, true)]);
    supervisor.set_next_images(vec![next(2)]);
    assert_eq!(calls(&mut supervisor, 0), ["start 1"], "the current version must start first");
    supervisor.handle(FIRST, up(true), 100);
    assert_eq!(
        (supervisor.deadline(), calls(&mut supervisor, 100)),
        (Some(0), vec!["resume 1".into(), "fetch valkey for version 2".into()])
    );
    supervisor.handle(FIRST, news(2, ImageFetchEvent::Percent(47)), 200);
    assert_eq!(seen(&supervisor), (TaskState::Running, Some(40), None, String::new()));
    supervisor.handle(FIRST, news(2, ImageFetchEvent::Failed("no such tag".into())), 300);
    let why = "cannot fetch the next image: no such tag";
    assert_eq!(
        (seen(&supervisor), supervisor.deadline()),
        ((TaskState::Running, None, None, why.into()), Some(800))
    );
    assert_eq!(calls(&mut supervisor, 800), ["fetch valkey for version 2"], "the node tries again");
    supervisor.handle(FIRST, news(2, ImageFetchEvent::Present), 900);
    supervisor.set_next_images(vec![next(2)]);
    assert_eq!(
        (calls(&mut supervisor, 900).len(), seen(&supervisor)),
        (0, (TaskState::Running, None, Some(2), String::new()))
    );

    supervisor.set_next_images(vec![next(3)]);
    supervisor.handle(FIRST, news(2, ImageFetchEvent::Present), 1_000);
    assert_eq!(
        (seen(&supervisor).2, calls(&mut supervisor, 1_000)),
        (None, vec!["fetch valkey for version 3".to_owned()])
    );
}

/// The `Up` event of a process that has a health check.
fn checked(ready: bool) -> TaskEvent {
    TaskEvent::Up {
        attachment: None,
        pid: 9,
        ports: BTreeMap::new(),
        ready,
        limits: Some(HealthLimits { failures: 3, grace_ms: 60_000 }),
    }
}

fn fails(why: &str) -> TaskEvent {
    TaskEvent::Checked { failure: Some(why.into()) }
}

const PASSES: TaskEvent = TaskEvent::Checked { failure: None };

#[test]
fn a_task_with_a_route_runs_once_its_port_accepts_and_its_grace_is_over() {
    for accepts_at in [100, 900_000] {
        let mut supervisor = supervisor(vec![restarting(RestartPolicy::Always, None)]);
        calls(&mut supervisor, 0);
        let limits = Some(HealthLimits::OF_PORTS);
        supervisor.handle(
            FIRST,
            TaskEvent::Up {
                attachment: None,
                pid: 9,
                ports: BTreeMap::new(),
                ready: false,
                limits,
            },
            0,
        );
        supervisor.handle(FIRST, fails("nothing listens"), accepts_at - 1);
        assert!(
            calls(&mut supervisor, accepts_at - 1).is_empty()
                && state(&supervisor, 1) == TaskState::Starting
        );
        supervisor.handle(FIRST, PASSES, accepts_at);
        calls(&mut supervisor, accepts_at);
        assert_eq!(state(&supervisor, 1) == TaskState::Running, accepts_at > 1_000);
        calls(&mut supervisor, accepts_at + 1_000);
        assert_eq!(state(&supervisor, 1), TaskState::Running);
    }
}

#[test]
fn a_new_task_that_exits_before_its_first_response_has_failed_even_with_code_0() {
    for (is_watched, has_answered, expected) in [
        (true, false, TaskState::Failed),
        (true, true, TaskState::Exited),
        (false, false, TaskState::Exited),
    ] {
        let watch = ResponseWatch { routes: vec![], deadline_ms: 300_000, exited_after_ms: None };
        let response_watch = is_watched.then(|| Box::new(watch));
        let order = TaskOrder { response_watch, ..restarting(RestartPolicy::Never, None) };
        let mut supervisor = supervisor(vec![order]);
        calls(&mut supervisor, 0);
        let (ports, limits) = (BTreeMap::new(), Some(HealthLimits::OF_PORTS));
        let up = TaskEvent::Up { attachment: None, pid: 9, ports, ready: false, limits };
        supervisor.handle(FIRST, up, 0);
        supervisor.handle(FIRST, fails("nothing listens"), 3_000);
        supervisor.handle(FIRST, fails("no answer"), 6_000);
        assert_eq!(
            supervisor.task_reports()[0].unhealthy.as_deref(),
            Some("not healthy yet: no answer")
        );
        if has_answered {
            supervisor.handle(FIRST, PASSES, 7_000);
        }
        supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Code(0)), 8_000);
        assert_eq!(state(&supervisor, 1), expected);
    }
}

#[test]
fn a_checked_task_runs_from_its_first_passed_check_and_is_restarted_after_three_failures_in_a_row()
{
    let mut supervisor = supervisor(vec![restarting(RestartPolicy::OnFailure, None)]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, checked(false), 0);
    for now in [500, 1_500, 2_500] {
        supervisor.handle(FIRST, fails("refused"), now);
        assert!(calls(&mut supervisor, now).is_empty(), "the program may need time to start");
    }
    assert_eq!(
        (state(&supervisor, 1), supervisor.task_reports()[0].unhealthy.clone()),
        (TaskState::Starting, None)
    );
    supervisor.handle(FIRST, fails("refused"), 4_000);
    assert_eq!(
        supervisor.task_reports()[0].unhealthy.as_deref(),
        Some("not healthy yet: refused"),
        "the reason must be shown when the start takes a long time"
    );
    supervisor.handle(FIRST, PASSES, 5_000);
    assert_eq!(
        (state(&supervisor, 1), supervisor.task_reports()[0].unhealthy.clone()),
        (TaskState::Running, None)
    );

    for event in [fails("a"), fails("b"), PASSES, fails("c"), fails("d")] {
        supervisor.handle(FIRST, event, 6_000);
        assert!(
            calls(&mut supervisor, 6_000).is_empty() && state(&supervisor, 1) == TaskState::Running
        );
    }
    supervisor.handle(FIRST, fails("exit code 1: no space"), 7_000);
    let why = "its health check failed 3 times in a row: exit code 1: no space";
    match &supervisor.poll(7_000)[..] {
        [TaskCall::Stop { failure: Some(failure), .. }] => assert_eq!(failure, why),
        other => panic!("{other:?}"),
    }
    assert_eq!(
        state(&supervisor, 1),
        TaskState::Stopping,
        "the task gets no new connections while it ends"
    );
    supervisor.handle(
        FIRST,
        TaskEvent::Failed { exit: ProcessExit::Code(0), reason: why.into() },
        8_000,
    );
    assert_eq!(
        (state(&supervisor, 1), supervisor.task_reports()[0].error.as_str()),
        (TaskState::Starting, why)
    );
    assert_eq!(calls(&mut supervisor, 8_500), ["start 1"]);
    supervisor.handle(FIRST, checked(false), 8_600);
    supervisor.handle(FIRST, PASSES, 8_700);
    let seen = &supervisor.task_reports()[0];
    assert_eq!((seen.state, seen.restarts, seen.error.as_str()), (TaskState::Running, 1, ""));
    assert_eq!(
        seen.unhealthy,
        Some(format!("restarted: {why}")),
        "the reason for the restart must stay visible"
    );
}

#[test]
fn a_check_that_passes_after_the_exit_of_the_program_does_not_count() {
    let mut supervisor = supervisor(vec![restarting(RestartPolicy::Always, None)]);
    calls(&mut supervisor, 0);
    for event in [checked(false), TaskEvent::Exiting, PASSES] {
        supervisor.handle(FIRST, event, 10);
    }
    assert_eq!(state(&supervisor, 1), TaskState::Starting);
}

#[test]
fn a_task_whose_check_never_passes_is_stopped_after_its_grace() {
    let mut supervisor = supervisor(vec![restarting(RestartPolicy::Never, None)]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, checked(false), 100);
    assert_eq!(supervisor.deadline(), Some(60_100));
    assert_eq!(calls(&mut supervisor, 60_100), ["stop 1"]);
    supervisor.handle(
        FIRST,
        TaskEvent::Failed { exit: ProcessExit::Signal(15), reason: "late".into() },
        60_200,
    );
    assert_eq!(
        (state(&supervisor, 1), supervisor.deadline()),
        (TaskState::Failed, None),
        "the policy is `never`"
    );
}

#[test]
fn the_time_of_a_pause_does_not_count_against_a_task() {
    let paused = |on: bool| TaskOrder { hold: on.then_some(TaskHold::Pause), ..order(1, true) };
    for ready in [false, true] {
        let mut supervisor = supervisor(vec![order(1, true)]);
        calls(&mut supervisor, 0);
        supervisor.handle(FIRST, checked(ready), 0);
        supervisor.handle(FIRST, fails("a"), 10);
        supervisor.handle(FIRST, fails("b"), 20);
        supervisor.set_orders([paused(true)]);
        assert!(calls(&mut supervisor, 30).contains(&"pause 1".to_owned()));
        supervisor.handle(FIRST, fails("this check began before the pause"), 40);
        assert_eq!((calls(&mut supervisor, 100_000).len(), supervisor.deadline()), (0, None));
        supervisor.set_orders([paused(false)]);
        assert_eq!(calls(&mut supervisor, 200_000), ["resume 1"]);
        supervisor.handle(FIRST, fails("c"), 200_010);
        assert!(calls(&mut supervisor, 259_000).is_empty());
        assert_eq!(
            state(&supervisor, 1),
            if ready { TaskState::Running } else { TaskState::Starting }
        );
    }
}

#[test]
fn a_daemon_that_could_not_start_a_task_again_does_not_end_it() {
    let mut supervisor = TaskSupervisor::new();
    supervisor.handle(FIRST, checked(true), 0);
    supervisor.handle_found(vec![order(1, true)], 0);
    supervisor.handle(FIRST, TaskEvent::LacksSecrets, 1);
    (0..5).for_each(|now| supervisor.handle(FIRST, fails("refused"), now));
    assert_eq!(
        (calls(&mut supervisor, 10).len(), supervisor.deadline()),
        (0, None),
        "nothing must happen until a leader has answered"
    );
    supervisor.set_orders([order(1, true)]);
    supervisor.set_trusted(true);
    assert_eq!(calls(&mut supervisor, 20), ["resume 1", "secrets 1", "stop 1"]);
}

#[test]
fn a_server_error_is_shown_at_once_and_accepted_only_if_the_order_stops_counting_it() {
    let watched = |counts: Option<bool>| {
        let watch = counts.map(|counts_errors| {
            let (protocol, host, path) = (TaskProtocol::Http, String::new(), "/".into());
            let routes = vec![RouteProbe { port: 80, protocol, host, path, counts_errors }];
            Box::new(ResponseWatch { routes, deadline_ms: 300_000, exited_after_ms: None })
        });
        let awaited_ports = Some(AwaitedPorts::Any(vec![80]));
        TaskOrder { response_watch: watch, awaited_ports, ..order(1, true) }
    };
    let mut supervisor = supervisor(vec![watched(Some(true))]);
    calls(&mut supervisor, 0);
    let (ports, limits) = (BTreeMap::new(), Some(HealthLimits::OF_PORTS));
    let up = TaskEvent::Up { attachment: None, pid: 9, ports, ready: false, limits };
    supervisor.handle(FIRST, up, 0);

    // Without a watch, a newer update has superseded the task.
    for (now, counts, expected) in
        [(100, Some(true), ""), (60_000, None, ""), (61_000, Some(false), "accept errors 1:80")]
    {
        supervisor.set_orders([watched(counts)]);
        supervisor.handle(FIRST, TaskEvent::ServerError { port: 80, status: 500 }, now);
        assert_eq!(calls(&mut supervisor, now).concat(), expected);
        assert!(supervisor.task_reports()[0].has_server_error());
        assert_eq!(state(&supervisor, 1), TaskState::Starting);
    }
    supervisor.handle(FIRST, PASSES, 62_000);
    calls(&mut supervisor, 62_000);
    assert_eq!(
        (state(&supervisor, 1), supervisor.task_reports()[0].note),
        (TaskState::Running, None)
    );
}

#[test]
fn a_first_response_is_reported_while_the_task_is_still_watched() {
    for is_update in [true, false] {
        let watch = ResponseWatch { routes: vec![], deadline_ms: 300_000, exited_after_ms: None };
        let mut supervisor = supervisor(vec![TaskOrder {
            response_watch: is_update.then(|| Box::new(watch)),
            awaited_ports: Some(AwaitedPorts::Any(vec![80])),
            ..order(1, true)
        }]);
        calls(&mut supervisor, 0);
        let (ports, limits) = (BTreeMap::new(), Some(HealthLimits::OF_PORTS));
        let up = TaskEvent::Up { attachment: None, pid: 9, ports, ready: false, limits };
        supervisor.handle(FIRST, up, 0);
        let answers = |supervisor: &TaskSupervisor| supervisor.task_reports()[0].answers();
        assert!(!answers(&supervisor));

        // Outside an update, a pass says only that a port is open.
        supervisor.handle(FIRST, PASSES, 100);
        calls(&mut supervisor, 100);
        assert_eq!((state(&supervisor, 1), answers(&supervisor)), (TaskState::Starting, is_update));
        supervisor.handle(FIRST, TaskEvent::Exiting, 200);
        assert!(!answers(&supervisor));
    }
}

#[test]
fn a_task_that_has_passed_its_check_may_warm_up_beyond_its_grace() {
    for has_passed in [true, false] {
        let mut supervisor = supervisor(vec![order(1, true)]);
        calls(&mut supervisor, 0);
        supervisor.handle(FIRST, checked(false), 0);
        if has_passed {
            supervisor.handle(FIRST, TaskEvent::AwaitsResponse, 100);
        }
        let is_stopped = calls(&mut supervisor, 61_000).iter().any(|it| it.starts_with("stop 1"));
        assert_eq!(is_stopped, !has_passed);
        assert_ne!(state(&supervisor, 1), TaskState::Running);
    }
}

#[test]
fn an_old_task_is_probed_once_unless_the_runtime_restarts_before_the_answer() {
    let mut supervisor = supervisor(vec![order(1, true)]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, up(true), 100);
    let baseline_request = Some(Box::new(BaselineRequest { version: 2, routes: vec![] }));
    supervisor.set_orders([TaskOrder { baseline_request, ..order(1, true) }]);
    let is_probed =
        |supervisor: &mut TaskSupervisor| calls(supervisor, 200).contains(&"probe 1".into());
    assert!(is_probed(&mut supervisor) && !is_probed(&mut supervisor));
    supervisor.handle(FIRST, up(true), 200);
    assert!(is_probed(&mut supervisor));

    let baseline = Baseline { version: 2, statuses: vec![Some(200)] };
    supervisor.handle(FIRST, TaskEvent::Probed(baseline.clone()), 200);
    supervisor.handle(FIRST, up(true), 200);
    assert!(!is_probed(&mut supervisor));
    assert_eq!(supervisor.task_reports()[0].baseline, Some(baseline));
}

#[test]
fn a_released_task_stops_as_soon_as_it_has_given_its_baseline() {
    let mut supervisor = supervisor(vec![order(1, true)]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, up(true), 100);
    let baseline_request = Some(Box::new(BaselineRequest { version: 2, routes: vec![] }));
    let draining = TaskOrder { drains_connections: true, baseline_request, ..order(1, false) };
    supervisor.set_orders([draining]);
    supervisor.release(FIRST);
    assert_eq!(calls(&mut supervisor, 200), ["probe 1"]);

    let baseline = Baseline { version: 2, statuses: vec![Some(200)] };
    supervisor.handle(FIRST, TaskEvent::Probed(baseline), 300);
    assert_eq!(calls(&mut supervisor, 300), ["resume 1", "stop 1"]);
}

#[test]
fn a_short_drain_has_a_limit_of_its_own_and_leaves_the_whole_stop_timeout() {
    for (has_short_drain, stop_ms, expected) in
        [(true, 80_000, Some(10_000)), (true, 2_000, Some(2_000)), (false, 80_000, None)]
    {
        let mut running = order(1, true);
        running.spec.stop_timeout_ms = stop_ms;
        let mut supervisor = supervisor(vec![running]);
        calls(&mut supervisor, 0);
        supervisor.handle(FIRST, up(true), 100);
        supervisor.set_orders([TaskOrder {
            drains_connections: true,
            has_short_drain,
            ..order(1, false)
        }]);
        calls(&mut supervisor, 200);
        let calls = supervisor.poll(200 + DRAIN_MS);
        let Some(&TaskCall::Stop { timeout_ms, short_drain_ms, drains: true, .. }) = calls.last()
        else {
            panic!("it does not drain: {calls:?}")
        };
        assert_eq!((timeout_ms, short_drain_ms), (stop_ms, expected));
    }
}

#[test]
fn a_task_whose_visitors_go_elsewhere_runs_on_for_a_moment() {
    let mut supervisor = supervisor(vec![order(1, true)]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, up(true), 100);
    calls(&mut supervisor, 100);
    let leaves = |drains| TaskOrder { drains_connections: drains, ..order(1, false) };
    supervisor.set_orders([leaves(true)]);
    assert_eq!(calls(&mut supervisor, 200), Vec::<String>::new());
    assert_eq!(
        (state(&supervisor, 1), supervisor.deadline()),
        (TaskState::Running, Some(200 + DRAIN_MS))
    );
    assert_eq!(calls(&mut supervisor, 199 + DRAIN_MS), Vec::<String>::new());
    assert_eq!(calls(&mut supervisor, 200 + DRAIN_MS), ["stop 1"]);

    let mut supervisor = self::supervisor(vec![order(1, true)]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, up(true), 100);
    calls(&mut supervisor, 100);
    supervisor.set_orders([leaves(true)]);
    calls(&mut supervisor, 200);
    supervisor.set_orders([leaves(false)]);
    assert_eq!(
        calls(&mut supervisor, 300),
        ["stop 1"],
        "the other tasks have failed meanwhile, so there is nothing to wait for"
    );
}

#[test]
fn a_task_with_a_lease_runs_only_while_the_node_has_one_whatever_its_restart_policy_is() {
    let mut leased = restarting(RestartPolicy::Never, None);
    let image = Image { name: "db".into(), digest: None };
    leased.spec.container =
        Some(Box::new(ContainerSpec { lease_ms: Some(30_000), ..ContainerSpec::new(image) }));
    let mut supervisor = supervisor(vec![leased]);
    for since in [1_000, 50_000] {
        assert_eq!(calls(&mut supervisor, since), ["fetch db for 1"]);
        supervisor.handle(TaskNumber(1), TaskEvent::Fetched, since);
        assert_eq!(
            (calls(&mut supervisor, since), supervisor.deadline(), supervisor.lease_due()),
            (vec![], None, Some(0))
        );
        supervisor.renew_lease(since);
        assert_eq!(
            calls(&mut supervisor, since + 500),
            [format!("lease {since}"), "start 1".into()]
        );
        supervisor.handle(TaskNumber(1), up(true), since + 600);
        assert_eq!(
            (supervisor.lease_due(), supervisor.deadline()),
            (Some(since + 3_000), Some(since + 20_000))
        );
        assert_eq!(calls(&mut supervisor, since + 20_000), ["resume 1", "stop 1"]);
        supervisor.handle(
            TaskNumber(1),
            TaskEvent::Failed { exit: ProcessExit::Code(0), reason: LAPSED.into() },
            since + 21_000,
        );
        assert_eq!(
            supervisor.task_reports()[0].error,
            LAPSED.replace("`on_loss`", "`on_loss`, `mirrors` or `at_most_one`")
        );
    }
}

#[test]
fn a_task_in_the_network_of_another_waits_for_it_without_a_timer() {
    let mut guest = TaskOrder { shares_network_with: Some(TaskNumber(1)), ..order(2, true) };
    guest.spec.container =
        Some(ContainerSpec::new(Image { name: "box".into(), digest: None }).into());
    let mut supervisor = supervisor(vec![order(1, true), guest]);
    supervisor.poll(0);
    supervisor.handle(TaskNumber(2), TaskEvent::Fetched, 1);
    assert_eq!((supervisor.poll(1), supervisor.deadline()), (vec![], None));
    supervisor.handle(TaskNumber(1), up(false), 2);
    assert!(
        matches!(&supervisor.poll(2)[..], [TaskCall::Start { order, .. }] if order.number.0 == 2)
    );
}

fn sleepy() -> TaskOrder {
    let mut order = restarting(RestartPolicy::Never, None);
    order.spec.sleep_ms = Some(1_000);
    order
}

fn fell_asleep() -> TaskEvent {
    TaskEvent::Failed { exit: ProcessExit::Signal(9), reason: ASLEEP.into() }
}

#[test]
fn a_task_that_is_called_while_it_falls_asleep_starts_once_and_has_not_crashed() {
    let mut supervisor = supervisor(vec![sleepy()]);
    calls(&mut supervisor, 0);
    supervisor.handle(FIRST, up(false), 0);
    supervisor.set_demand(WakeDemand { idle: [FIRST].into(), ..WakeDemand::default() });
    assert!(calls(&mut supervisor, 1).is_empty(), "it must prove itself first");
    assert_eq!(calls(&mut supervisor, 1_000), ["stop 1"]);
    supervisor.set_demand(WakeDemand { called: [FIRST].into(), ..WakeDemand::default() });
    assert!(
        calls(&mut supervisor, 1_001).is_empty()
            && supervisor.sleep_status().tasks[&FIRST] == SleepState::Asleep
    );
    supervisor.handle(FIRST, fell_asleep(), 1_002);
    assert_eq!(
        [calls(&mut supervisor, 1_002), calls(&mut supervisor, 1_003)].concat(),
        ["start 1"]
    );
    let limits = Some(HealthLimits { failures: 3, grace_ms: 9_000 });
    supervisor.handle(
        FIRST,
        TaskEvent::Up { pid: 9, ports: BTreeMap::new(), ready: false, limits, attachment: None },
        1_004,
    );
    assert_eq!(
        (state(&supervisor, 1), &supervisor.sleep_status().tasks[&FIRST]),
        (TaskState::Running, &SleepState::Waking)
    );
    supervisor.handle(FIRST, TaskEvent::Checked { failure: None }, 1_005);
    assert!(
        matches!(supervisor.sleep_status().tasks[&FIRST], SleepState::Awake { .. })
            && supervisor.task_reports()[0].restarts == 0
    );
}

#[test]
fn a_task_sleeps_on_under_the_next_daemon_and_a_failed_wake_shows() {
    let mut supervisor = TaskSupervisor::new();
    supervisor.handle(FIRST, fell_asleep(), 0);
    supervisor.handle_found(vec![sleepy()], 0);
    supervisor.set_orders([sleepy()]);
    supervisor.set_trusted(true);
    assert!(
        calls(&mut supervisor, 0).is_empty()
            && supervisor.deadline().is_none()
            && supervisor.task_reports()[0].is_asleep(&sleepy().spec)
    );
    supervisor.set_demand(WakeDemand { called: [FIRST].into(), ..WakeDemand::default() });
    assert_eq!(calls(&mut supervisor, 1), ["start 1"]);
    supervisor.handle(FIRST, TaskEvent::NotStarted { reason: "no such file".into() }, 2);
    assert_eq!(
        (state(&supervisor, 1), &supervisor.sleep_status().tasks[&FIRST]),
        (TaskState::Failed, &SleepState::Down)
    );
}

#[test]
fn the_watch_after_a_crash_outlasts_the_crash_but_not_the_deadline() {
    // The deadline, when each attempt crashes, and the number of crashes.
    for (deadline_ms, crash_ms, crashes) in
        [(10_000, 1_500, 1), (10_000, 1_500, 2), (20_000, 8_000, 1), (30_000, 3_000, 1)]
    {
        let watch = ResponseWatch { routes: vec![], deadline_ms, exited_after_ms: None };
        let response_watch = Some(Box::new(watch));
        let order = TaskOrder { response_watch, ..restarting(RestartPolicy::Always, None) };
        let mut supervisor = supervisor(vec![order]);
        let mut now = 0;
        for attempt in 0..=crashes {
            let Some(TaskCall::Start { order, restarts, .. }) = supervisor.poll(now).pop() else {
                panic!("attempt {attempt} does not start");
            };
            let watch_ms = order.response_watch.expect("it is watched").timeout_ms(0, restarts > 0);
            assert!(watch_ms > crash_ms, "the same crash would go unnoticed");
            assert!(now + watch_ms < deadline_ms, "a living task would miss the deadline");

            let (ports, limits) = (BTreeMap::new(), Some(HealthLimits::OF_PORTS));
            let up = TaskEvent::Up { attachment: None, pid: 9, ports, ready: false, limits };
            supervisor.handle(FIRST, up, now);
            supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Code(3)), now + crash_ms);
            now = supervisor.deadline().expect("it starts again");
        }
    }
}

#[test]
fn only_a_devices_task_restarts_for_other_labels() {
    let described = |device: Option<&str>, site: &str, policy| TaskOrder {
        device_name: device.map(String::from),
        node_labels: [("site".into(), site.into())].into(),
        ..restarting(policy, None)
    };
    let always = RestartPolicy::Always;
    for (device, site, policy, restarts) in [
        (Some("shop"), "b", always, true),
        (Some("shop"), "a", always, false),
        (Some("shop"), "b", RestartPolicy::Never, false),
        (None, "b", always, false),
    ] {
        // The daemon has restarted since it started the task.
        let mut supervisor = TaskSupervisor::new();
        supervisor.set_orders([described(device, site, policy)]);
        supervisor.handle_found(vec![described(device, "a", policy)], 0);
        supervisor.set_trusted(true);
        supervisor.handle(FIRST, up(true), 0);
        assert_eq!(calls(&mut supervisor, 100).contains(&"stop 1".into()), restarts);
        if restarts {
            supervisor.handle(FIRST, TaskEvent::Ended(ProcessExit::Signal(15)), 200);
            assert_eq!(calls(&mut supervisor, 200), ["start 1"]);
            supervisor.handle(FIRST, up(false), 300);
            assert!(calls(&mut supervisor, 9_000).is_empty());
        }
    }
}
