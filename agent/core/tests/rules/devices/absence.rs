//! Tests that a device which is switched off is no trouble until it stays away for too long.

use super::placement::{global, labelled, named};
use crate::{
    support::cluster::{Cluster, spec},
    volumes::placement::with,
};
use disco_core::logic::{plan, state::ProblemOwner};
use disco_model::{
    base::{duration::DAY_MS, ids::NodeId},
    cluster::{node::NodeState, settings::SettingsChange},
    command::Command,
    services::{condition::Condition, task::TaskState},
};

const SERVICES: [&str; 4] = ["page", "till", "db", "pair"];

fn fleet() -> Cluster {
    let mut cluster = Cluster::with_devices(3);
    cluster.run("page", labelled(global("a"), "kind", "device"));
    cluster.run("till", named(spec("a", 1), "shop2"));
    cluster.run("db", labelled(with("a", &["data"]), "site", "shop2"));
    cluster.run("pair", labelled(spec("a", 3), "kind", "device"));
    cluster
}

fn notes(cluster: &Cluster) -> Vec<String> {
    cluster.with_plan_input(plan::absent_device_notes)
}

fn set_state(cluster: &mut Cluster, node: u64, state: NodeState) {
    cluster.apply(Command::NodeState { node: NodeId(node), state, reason: String::new() });
}

#[test]
fn an_absent_device_is_a_note_for_a_week_and_then_one_problem() {
    let mut cluster = fleet();
    assert_eq!((notes(&cluster), cluster.problems()), (vec![], vec![]));
    let tasks = SERVICES.map(|name| cluster.tasks(name));
    let first_event = cluster.state.next_event;

    cluster.lose(NodeId(2));
    cluster.advance(6 * DAY_MS);
    cluster.change_leader(0);
    cluster.advance(1_000);
    cluster.settle();
    assert_eq!(cluster.problems(), Vec::<String>::new());
    assert_eq!(
        notes(&cluster),
        ["device shop2 is absent: last seen 1970-01-01 00:16 UTC (6 d ago)"]
    );
    assert_eq!(SERVICES.map(|name| cluster.condition(name)), [const { Condition::Ready }; 4]);
    let mut events = cluster.state.events.iter().filter(|event| event.id >= first_event);
    assert!(events.all(|event| event.name != "service.degraded"));

    cluster.advance(DAY_MS);
    cluster.settle();
    let problems = cluster.problems();
    assert!(
        problems.len() == 1 && problems[0].starts_with("device shop2 is absent"),
        "{problems:?}"
    );
    assert_eq!(notes(&cluster), Vec::<String>::new());
    assert_eq!(SERVICES.map(|name| cluster.tasks(name)), tasks, "nothing has failed over");

    let change = SettingsChange { device_absence_ms: Some(30 * DAY_MS), ..Default::default() };
    cluster.apply(Command::Configure(change));
    assert_eq!((notes(&cluster).len(), cluster.problems().len()), (1, 0));
}

#[test]
fn an_absent_device_hides_no_problem_of_a_present_node() {
    let mut cluster = fleet();
    cluster.add(5);
    cluster.run("web", named(spec("a", 1), "n5"));
    cluster.lose(NodeId(2));
    let task = cluster.state.tasks_of("pair").find(|task| task.node == NodeId(3)).expect("it runs");
    cluster.report(task.number, TaskState::Starting, 1, "exit code 1");
    cluster.mark_lost(5);

    let problems = cluster.with_plan_input(|input| plan::problems(input, &plan::unplaced(input)));
    let owner_of = cluster.state.problem_owner();
    let found = Vec::from_iter(problems.iter().map(|it| (it.about(), owner_of(it))));
    for expected in [
        ("node n5 lost", ProblemOwner::Cluster),
        ("service web tasks", ProblemOwner::Cluster),
        ("service pair tasks", ProblemOwner::Devices),
    ] {
        assert!(found.contains(&(expected.0.into(), expected.1)), "{found:?}");
    }
}

#[test]
fn a_device_that_never_reports_is_not_removed_and_a_drain_moves_an_absent_ones_tasks() {
    let mut cluster = fleet();
    cluster.add_device(5);
    set_state(&mut cluster, 5, NodeState::Joining);
    cluster.advance(DAY_MS);
    cluster.settle();
    assert!(notes(&cluster)[0].ends_with("at its enrolment"), "{:?}", notes(&cluster));

    cluster.lose(NodeId(4));
    cluster.apply(Command::NodeDrain { node: NodeId(4), drain: true });
    cluster.settle();
    assert_eq!(cluster.spread("pair")[3], 0);
    assert_eq!(cluster.tasks("pair").len(), 3);
}

#[test]
fn devices_that_come_and_go_leave_other_events_in_the_history() {
    let mut cluster = fleet();
    cluster.add(5);
    cluster.mark_lost(5);
    let is_kept = |name: &str| name == "service.updated" || name == "node.lost";
    let mut kept = Vec::from_iter(cluster.state.events.iter().cloned());
    kept.retain(|event| is_kept(&event.name));
    for restarts in 1..400 {
        cluster.mark_lost(2);
        set_state(&mut cluster, 2, NodeState::Ready);
        let task = cluster.newest("till").number;
        cluster.report(task, TaskState::Starting, restarts, "");
        cluster.report(task, TaskState::Running, restarts, "");
    }
    assert!(kept.len() > 4 && kept.iter().all(|event| cluster.state.events.contains(event)));
}

#[test]
fn a_deploy_that_an_absent_device_misses_causes_no_problem() {
    let mut cluster = fleet();
    let stateful = |program| labelled(with(program, &["logs"]), "kind", "device");
    cluster.run("logger", stateful("a"));
    for node in [cluster.newest("logger").node, NodeId(2)] {
        cluster.lose(node);
    }
    cluster.apply(Command::ServiceRemove("logger".into()));
    for (name, spec) in [
        ("logger", stateful("a")),
        ("till", named(spec("b", 1), "shop2")),
        ("pair", labelled(spec("b", 3), "kind", "device")),
        ("new", named(spec("a", 1), "shop2")),
    ] {
        cluster.apply(Command::ServiceSet { name: name.into(), spec: Box::new(spec) });
    }
    for _ in 0..3 {
        cluster.settle();
        cluster.advance(DAY_MS);
    }
    assert_eq!(cluster.problems(), Vec::<String>::new());
    assert_eq!(cluster.tasks("pair").len(), 3);
    assert!(cluster.tasks("pair").iter().any(|task| task.ends_with(":b")), "present ones update");
}
