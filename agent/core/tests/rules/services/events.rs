//! Tests which events stay when there are too many.

use crate::support::cluster::{Cluster, spec};
use disco_model::{
    base::limits::{EVENTS_KEPT, OLDER_EVENTS_KEPT, OLDER_EVENTS_KEPT_MS},
    command::Command,
    services::{
        schedule::Schedule,
        service::{RestartPolicy, ServiceSpec},
        task::{TaskNumber, TaskState},
    },
};

/// A cluster in which `app` has crashed once.
fn after_a_crash() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.run("app", spec("a", 1));
    crash(&mut cluster, "app", 1, "the reason");
    cluster
}

fn crash(cluster: &mut Cluster, service: &str, restarts: u32, error: &str) {
    let number = cluster.newest(service).number;
    cluster.report(number, TaskState::Starting, restarts, error);
    cluster.report(number, TaskState::Running, restarts, "");
}

fn scale_often(cluster: &mut Cluster, times: usize) {
    for time in 0..times as u32 {
        cluster.apply(Command::Scale(2 + time % 2));
    }
}

fn has(cluster: &Cluster, text: &str) -> bool {
    cluster.state.events.iter().any(|event| event.text.contains(text))
}

fn ids(cluster: &Cluster) -> Vec<u64> {
    cluster.state.events.iter().map(|event| event.id).collect()
}

#[test]
fn successful_runs_displace_no_other_event() {
    let mut cluster = after_a_crash();
    let schedule = Schedule { cron: "* * * * *".into(), zone: None, overlap: false };
    let mut job = ServiceSpec { schedule: Some(Box::new(schedule)), ..spec("j", 1) };
    job.restart.policy = RestartPolicy::Never;
    cluster.set("job", job);
    while !cluster.plan().is_empty() {}
    let run = |cluster: &mut Cluster, state, error| {
        cluster.advance(60_000);
        while !cluster.plan().is_empty() {}
        let number = TaskNumber(cluster.state.last_task);
        cluster.report(number, TaskState::Running, 0, "");
        cluster.report(number, state, 0, error);
    };
    run(&mut cluster, TaskState::Failed, "a bad run");
    let mut before = ids(&cluster);
    let start_of_bad_run = before.remove(before.len() - 2);
    for _ in 0..EVENTS_KEPT {
        run(&mut cluster, TaskState::Exited, "");
    }
    let next = cluster.state.next_event;
    assert!(next > start_of_bad_run + 2 * EVENTS_KEPT as u64);
    before.extend(next - EVENTS_KEPT as u64..next);
    assert_eq!(ids(&cluster), before, "the newest events have no gaps");
    assert!(has(&cluster, "the reason") && has(&cluster, "a bad run"));
}

#[test]
fn a_crash_loop_displaces_only_its_own_events() {
    let mut cluster = after_a_crash();
    scale_often(&mut cluster, 50);
    let before = ids(&cluster);
    cluster.run("loop", spec("l", 1));
    for restarts in 1..=400 {
        crash(&mut cluster, "loop", restarts, "again");
    }
    let after = ids(&cluster);
    assert_eq!(after.len(), EVENTS_KEPT + OLDER_EVENTS_KEPT);
    assert_eq!(after[..before.len()], before);
}

#[test]
fn older_events_go_by_age_and_stay_only_from_kind_9_on() {
    let mut cluster = after_a_crash();
    scale_often(&mut cluster, 3 * EVENTS_KEPT);
    assert!(has(&cluster, "the reason"));
    cluster.advance(OLDER_EVENTS_KEPT_MS + 1);
    scale_often(&mut cluster, 1);
    assert_eq!((has(&cluster, "the reason"), ids(&cluster).len()), (false, EVENTS_KEPT));

    let mut cluster = after_a_crash();
    cluster.state.kinds_allowed = Some(8);
    scale_often(&mut cluster, EVENTS_KEPT);
    assert_eq!((has(&cluster, "the reason"), ids(&cluster).len()), (false, EVENTS_KEPT));
}
