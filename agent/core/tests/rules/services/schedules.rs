//! Tests that scheduled services run at the right times. The cases include a change of leader, a
//! wrong clock and a lost node.

use crate::support::cluster::{Cluster, spec};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::ids::NodeId,
    command::Command,
    services::{
        schedule::{RUNS_KEPT, Schedule},
        service::{RestartPolicy, RestartSpec, ServiceSpec},
        service_record::Rollout,
        task::{TaskNumber, TaskState},
    },
};

const MINUTE: u64 = 60_000;

fn scheduled(cron: &str, overlap: bool) -> ServiceSpec {
    let schedule = Some(Box::new(Schedule { cron: cron.into(), zone: None, overlap }));
    let restart = RestartSpec { policy: RestartPolicy::Never, ..ServiceSpec::default().restart };
    ServiceSpec { schedule, restart, ..spec("backup", 1) }
}

/// A cluster whose time is two seconds after a full minute.
fn cluster(nodes: u64, spec: ServiceSpec) -> Cluster {
    let mut cluster = Cluster::new(nodes);
    cluster.now.wall = 100 * MINUTE + 2_000;
    cluster.set("backup", spec);
    plan(&mut cluster);
    assert_eq!(cluster.service("backup").roll, Rollout::Done);
    cluster
}

/// Runs the leader's plan until it proposes nothing more. Returns the numbers of the new tasks.
fn plan(cluster: &mut Cluster) -> Vec<u64> {
    let before = cluster.state.last_task;
    while !cluster.plan().is_empty() {}
    (before + 1..=cluster.state.last_task).collect()
}

fn end(cluster: &mut Cluster, number: u64, error: &str) {
    let state = if error.is_empty() { TaskState::Exited } else { TaskState::Failed };
    cluster.report(TaskNumber(number), state, 0, error);
}

#[test]
fn a_run_begins_at_each_time_and_its_result_is_kept() {
    let mut cluster = cluster(2, scheduled("*/10 * * * *", false));
    assert_eq!(cluster.state.last_task, 0, "the first run waits for its time");
    cluster.advance(9 * MINUTE);
    assert_eq!(plan(&mut cluster), [0; 0]);
    cluster.advance(MINUTE);
    assert_eq!(plan(&mut cluster), [1]);
    end(&mut cluster, 1, "exit code 3");
    assert_eq!(plan(&mut cluster), [0; 0], "a failed run must not be repeated");
    let failed = "service backup: the run of 1970-01-01 01:50 UTC failed: exit code 3";
    assert_eq!(cluster.problems(), [failed]);
    cluster.advance(10 * MINUTE);
    assert_eq!(plan(&mut cluster), [2]);
    assert_eq!(cluster.problems(), [failed], "people see the problem until a run has succeeded");
    end(&mut cluster, 2, "");
    assert_eq!(cluster.problems(), [""; 0]);

    for number in 3..=9 {
        cluster.advance(10 * MINUTE);
        assert_eq!(plan(&mut cluster), [number]);
        end(&mut cluster, number, "");
    }
    plan(&mut cluster);
    assert_eq!(cluster.state.tasks.len(), RUNS_KEPT, "older tasks are forgotten");
}

#[test]
fn many_missed_times_lead_to_one_run() {
    let mut cluster = cluster(1, scheduled("* * * * *", false));
    cluster.advance(24 * 60 * MINUTE);
    cluster.change_leader(0);
    assert_eq!(plan(&mut cluster), [1]);
    end(&mut cluster, 1, "");
    assert_eq!(plan(&mut cluster), [0; 0]);
    cluster.advance(MINUTE);
    assert_eq!(plan(&mut cluster), [2]);
}

#[test]
fn two_leaders_cannot_begin_two_runs_for_one_time() {
    let mut cluster = cluster(1, scheduled("* * * * *", true));
    cluster.advance(MINUTE);
    let due = |node| Command::ServiceDue {
        service: "backup".into(),
        due_ms: Some(101 * MINUTE),
        next_ms: 102 * MINUTE,
        node: Some(NodeId(node)),
    };
    assert_eq!(cluster.apply(due(1)), CommandOutcome::Done);
    assert!(matches!(cluster.apply(due(1)), CommandOutcome::Refused { code: "stale", .. }));
    assert_eq!((cluster.state.last_task, plan(&mut cluster)), (1, vec![]));
}

#[test]
fn a_time_is_skipped_while_the_previous_run_has_not_ended() {
    let mut alone = cluster(1, scheduled("* * * * *", false));
    let mut beside = cluster(1, scheduled("* * * * *", true));
    for cluster in [&mut alone, &mut beside] {
        cluster.advance(MINUTE);
        assert_eq!(plan(cluster), [1]);
        cluster.report(TaskNumber(1), TaskState::Running, 0, "");
        cluster.advance(MINUTE);
    }
    assert_eq!((plan(&mut alone), plan(&mut beside)), (vec![], vec![2]));
    end(&mut alone, 1, "");
    assert_eq!(plan(&mut alone), [0; 0], "a skipped run must not start later");
    alone.advance(MINUTE);
    assert_eq!(plan(&mut alone), [2]);
}

#[test]
fn a_clock_that_was_ahead_repeats_no_run_and_loses_none() {
    for ahead in [5 * MINUTE, 300 * 24 * 60 * MINUTE] {
        let mut cluster = cluster(1, scheduled("*/10 * * * *", false));
        cluster.advance(8 * MINUTE);
        // Set the clock ahead to a wrong time, at which a run is due.
        cluster.now.wall += ahead;
        cluster.apply(Command::StateCheck);
        assert_eq!(plan(&mut cluster), [1]);
        end(&mut cluster, 1, "");
        cluster.apply(Command::ClockSetBack(cluster.now.wall - ahead));
        cluster.now.wall -= ahead;
        cluster.forget_clock();
        plan(&mut cluster);
        cluster.advance(2 * MINUTE);
        assert_eq!(plan(&mut cluster), [0; 0], "a scheduled time must not get a second run");
        cluster.advance(10 * MINUTE);
        assert_eq!(
            plan(&mut cluster),
            [2],
            "the next run must not wait until the clock reaches the wrong time again"
        );
    }
}

#[test]
fn a_run_on_a_lost_node_has_failed_and_does_not_begin_again_elsewhere() {
    let mut cluster = cluster(2, scheduled("*/10 * * * *", false));
    cluster.advance(10 * MINUTE);
    assert_eq!(plan(&mut cluster), [1]);
    cluster.report(TaskNumber(1), TaskState::Running, 0, "");
    let node = cluster.state.tasks[&TaskNumber(1)].node;
    cluster.mark_lost(node.0);
    cluster.advance(MINUTE);
    assert_eq!(plan(&mut cluster), [0; 0]);
    let expected = format!(
        "service backup: the run of 1970-01-01 01:50 UTC failed: node n{} was lost",
        node.0
    );
    assert!(cluster.problems().contains(&expected), "{:?}", cluster.problems());
    cluster.advance(10 * MINUTE);
    assert_eq!(plan(&mut cluster), [2]);
}

#[test]
fn a_person_can_pause_a_schedule_and_begin_a_run() {
    let mut cluster = cluster(1, scheduled("*/10 * * * *", false));
    let scale = |replicas| Command::ServiceScale { name: "backup".into(), replicas };
    assert_eq!(cluster.apply(scale(0)), CommandOutcome::Done);
    cluster.advance(10 * MINUTE);
    assert_eq!(plan(&mut cluster), [0; 0]);
    assert!(matches!(cluster.apply(scale(2)), CommandOutcome::Refused { code: "invalid", .. }));
    assert_eq!(cluster.apply(scale(1)), CommandOutcome::Done);
    assert_eq!(plan(&mut cluster), [0; 0]);
    let now = || Command::ServiceRestart("backup".into());
    assert_eq!(cluster.apply(now()), CommandOutcome::Done);
    assert_eq!(plan(&mut cluster), [1]);
    assert!(
        matches!(cluster.apply(now()), CommandOutcome::Refused { code: "invalid", .. }),
        "must be refused while a run is in progress"
    );
    end(&mut cluster, 1, "");
    cluster.advance(10 * MINUTE);
    assert_eq!(plan(&mut cluster), [2], "the schedule continues");
}

#[test]
fn a_service_can_get_a_schedule_and_lose_it() {
    let mut cluster = Cluster::new(1);
    cluster.now.wall = 100 * MINUTE + 2_000;
    cluster.set("backup", spec("backup", 2));
    cluster.settle();
    cluster.set("backup", scheduled("*/10 * * * *", false));
    cluster.settle();
    assert_eq!(cluster.state.tasks.len(), 0, "tasks that predate the schedule must end");
    cluster.advance(10 * MINUTE);
    plan(&mut cluster);
    end(&mut cluster, 3, "");
    cluster.set("backup", scheduled("30 * * * *", false));
    cluster.advance(10 * MINUTE);
    assert_eq!(plan(&mut cluster), [0; 0], "the new schedule applies");
    cluster.set("backup", spec("backup", 2));
    cluster.settle();
    assert_eq!((cluster.tasks("backup").len(), &cluster.service("backup").runs), (2, &None));
}
