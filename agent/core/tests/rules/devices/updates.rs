//! Tests how a service that runs on every device is updated and restarted.

use crate::support::{
    cluster::{Cluster, spec},
    turns::Behaviour,
};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeState,
    command::{Command, ProjectChange},
    projects::project::ProjectName,
    services::{
        condition::Condition,
        health::WaitCondition,
        service::{Replicas, ServiceSpec},
        service_record::Rollout,
        task::{TaskNumber, TaskRecord, TaskState},
    },
};

const DAY_MS: u64 = 24 * 3_600_000;

pub(super) fn page(program: &str) -> ServiceSpec {
    let mut spec = ServiceSpec { replicas: Replicas::EveryNode, ..spec(program, 0) };
    spec.labels.insert("kind".into(), "device".into());
    (spec.update.start_first, spec.update.rollback) = (false, true);
    spec
}

pub(super) fn in_ring(program: &str) -> ServiceSpec {
    let mut spec = page(program);
    spec.update.only = Some("ring=test".into());
    spec
}

/// This many devices that run the program `a` as the service `web`.
pub(super) fn fleet(devices: u64) -> Cluster {
    let mut cluster = Cluster::with_devices(devices);
    cluster.set("web", page("a"));
    play(&mut cluster, |_| Behaviour::Works);
    cluster
}

fn program<'a>(cluster: &'a Cluster, task: &TaskRecord) -> &'a str {
    &cluster.service(&task.service).specs[&task.version].command[0]
}

/// Lets the present nodes carry out their orders once. `behaviour` applies to the program `b`.
fn report(cluster: &mut Cluster, behaviour: &impl Fn(u64) -> Behaviour) {
    let tasks: Vec<TaskRecord> = cluster.state.tasks.values().cloned().collect();
    let in_turns = cluster.report_turns(|cluster, task| {
        if program(cluster, task) == "b" { behaviour(task.node.0) } else { Behaviour::Works }
    });
    for task in tasks.into_iter().filter(|task| !in_turns.contains(&task.number)) {
        let is_new = program(cluster, &task) == "b";
        let (state, restarts, error) = match behaviour(task.node.0) {
            _ if !task.should_run => (TaskState::Exited, 0, ""),
            Behaviour::Crashes if is_new => (TaskState::Starting, 5, "exit code 1"),
            Behaviour::Hangs if is_new => (TaskState::Starting, 0, ""),
            _ => (TaskState::Running, 0, ""),
        };
        let is_present = cluster.state.nodes[&task.node].state != NodeState::Lost;
        if is_present && (task.last_report.state, task.last_report.restarts) != (state, restarts) {
            cluster.report(task.number, state, restarts, error);
        }
    }
}

/// Plans until nothing is left to do. Returns after each plan how many devices have an open
/// turn.
pub(super) fn play(cluster: &mut Cluster, behaviour: impl Fn(u64) -> Behaviour) -> Vec<usize> {
    let mut down = Vec::new();
    for _ in 0..400 {
        report(cluster, &behaviour);
        cluster.advance(1);
        if cluster.plan().is_empty() {
            return down;
        }
        down.push(cluster.state.tasks_of("web").filter_map(TaskRecord::open_part).count());
    }
    panic!("the plan does not settle");
}

pub(super) fn settle(cluster: &mut Cluster) {
    play(cluster, |_| Behaviour::Works);
}

/// The program of each task of `service` that is meant to run now, in the order of the nodes.
pub(super) fn programs_of(cluster: &Cluster, service: &str) -> String {
    let is_meant = |task: &&TaskRecord| {
        task.should_run && !matches!(task.last_report.state, TaskState::Held | TaskState::Pending)
    };
    let mut tasks = Vec::from_iter(cluster.state.tasks_of(service).filter(is_meant));
    tasks.sort_by_key(|task| task.node);
    tasks.into_iter().map(|task| program(cluster, task)).collect()
}

pub(super) fn programs(cluster: &Cluster) -> String {
    programs_of(cluster, "web")
}

pub(super) fn count(cluster: &Cluster, program: &str) -> usize {
    programs(cluster).matches(program).count()
}

pub(super) fn task_on(cluster: &Cluster, node: u64) -> TaskNumber {
    let mut tasks = cluster.state.tasks_of("web");
    tasks.find(|task| task.should_run && task.node == NodeId(node)).expect("it has a task").number
}

pub(super) fn come_back(cluster: &mut Cluster, node: u64) {
    cluster.advance(1);
    let reason = String::new();
    cluster.apply(Command::NodeState { node: NodeId(node), state: NodeState::Ready, reason });
}

/// Plans until one device has a task of `b` that does not get ready, and returns that device.
pub(super) fn first_in_turn(cluster: &mut Cluster) -> u64 {
    play(cluster, |_| Behaviour::Hangs);
    assert_eq!(count(cluster, "b"), 1);
    cluster.newest("web").node.0
}

#[test]
fn one_device_goes_first_and_then_a_tenth_at_a_time() {
    let mut cluster = fleet(40);
    cluster.set("web", page("b"));
    let mut down = play(&mut cluster, |_| Behaviour::Works);
    down.retain(|count| *count > 0);
    assert_eq!((down[0], down.iter().max()), (1, Some(&4)));
    assert_eq!((count(&cluster, "b"), cluster.condition("web")), (40, Condition::Ready));
    assert_eq!((cluster.problems(), &cluster.service("web").late_update), (vec![], &None));
}

#[test]
fn a_thousand_devices_are_updated_with_half_of_them_absent() {
    let mut cluster = fleet(1000);
    (2..502).for_each(|node| cluster.mark_lost(node));
    cluster.set("web", page("b"));
    let down = play(&mut cluster, |_| Behaviour::Works);
    assert!(down.len() < 60 && down.iter().all(|count| *count <= 100), "{down:?}");
    assert_eq!((count(&cluster, "b"), &cluster.service("web").rollout), (500, &Rollout::Done));
}

#[test]
fn a_device_that_goes_absent_gives_up_its_turn() {
    let mut cluster = fleet(3);
    cluster.set("web", page("b"));
    let first = first_in_turn(&mut cluster);
    cluster.mark_lost(first);
    settle(&mut cluster);
    cluster.advance(DAY_MS);
    settle(&mut cluster);
    assert_eq!((programs(&cluster), cluster.condition("web")), ("bbb".into(), Condition::Ready));

    // Its failure after its return concerns no other device.
    come_back(&mut cluster, first);
    play(&mut cluster, |node| if node == first { Behaviour::Crashes } else { Behaviour::Works });
    assert_eq!((count(&cluster, "b"), cluster.condition("web")), (2, Condition::Ready));
    let problems = cluster.problems();
    assert!(matches!(&problems[..], [one] if one.contains(&format!("failed on shop{first}"))));
}

#[test]
fn a_version_that_fails_on_the_first_device_is_rolled_back() {
    for behaviour in [|_: u64| Behaviour::Crashes, |_: u64| Behaviour::Hangs] {
        let mut cluster = fleet(12);
        let before = Vec::from_iter((2..14).map(|node| task_on(&cluster, node)));
        cluster.set("web", page("b"));
        play(&mut cluster, behaviour);
        cluster.advance(301_000);
        play(&mut cluster, behaviour);
        assert_eq!((count(&cluster, "a"), cluster.service("web").spec()), (12, &page("a")));
        assert_eq!(Vec::from_iter((2..14).map(|node| task_on(&cluster, node))), before);
    }
}

#[test]
fn a_silent_device_does_not_fail_its_turn() {
    let mut cluster = fleet(2);
    let mut next = page("b");
    next.update.deadline_ms = 20_000;
    cluster.set("web", next.clone());
    let first = first_in_turn(&mut cluster);
    let heard_at = cluster.now.mono;
    cluster.advance(120_000);
    cluster.observed.hear(NodeId(first), heard_at);
    assert_eq!(cluster.plan(), []);
    assert!(matches!(cluster.condition("web"), Condition::Progressing(_)));
    cluster.mark_lost(first);
    settle(&mut cluster);
    assert_eq!(
        (cluster.service("web").spec(), cluster.condition("web")),
        (&next, Condition::Ready)
    );
}

#[test]
fn failures_halt_the_update_while_they_are_more_than_a_tenth_and_at_least_two() {
    for behaviour in [|| Behaviour::Crashes, || Behaviour::Hangs] {
        let mut cluster = fleet(5);
        cluster.set("web", page("b"));
        let first = first_in_turn(&mut cluster);
        let others_fail = |node| if node == first { Behaviour::Works } else { behaviour() };
        for _ in 0..3 {
            play(&mut cluster, others_fail);
            cluster.advance(301_000);
        }
        assert_eq!((count(&cluster, "b"), count(&cluster, "a")), (1, 4));
        assert_eq!(cluster.service("web").spec(), &page("b"));
        assert!(cluster.problems().concat().contains("failed on 2 of 3 devices tried"));

        // A new device gets the version that works.
        cluster.add_device(9);
        play(&mut cluster, others_fail);
        assert_eq!(count(&cluster, "a"), 5);

        for failed in Vec::from_iter(cluster.service("web").node_failures().map(|it| it.0)) {
            cluster.apply(Command::NodeDrain { node: failed, drain: true });
        }
        settle(&mut cluster);
        assert_eq!(
            (programs(&cluster), cluster.condition("web")),
            ("bbbb".into(), Condition::Ready)
        );
    }
}

#[test]
fn a_few_failures_hold_back_no_other_device() {
    let mut cluster = fleet(30);
    (2..12).for_each(|node| cluster.mark_lost(node));
    cluster.run("web", page("b"));
    (2..12).for_each(|node| come_back(&mut cluster, node));
    play(&mut cluster, |node| if node < 4 { Behaviour::Crashes } else { Behaviour::Works });
    assert_eq!(programs(&cluster), format!("aa{}", "b".repeat(28)));
    assert_eq!((cluster.condition("web"), cluster.problems().len()), (Condition::Ready, 2));
}

#[test]
fn a_bad_version_that_all_devices_have_missed_reaches_only_the_first_that_returns() {
    let mut cluster = fleet(2);
    [2, 3].into_iter().for_each(|node| cluster.mark_lost(node));
    cluster.run("web", page("b"));
    assert_eq!(cluster.condition("web"), Condition::Ready);
    let untouched = task_on(&cluster, 3);
    for node in [2, 3] {
        come_back(&mut cluster, node);
        play(&mut cluster, |_| Behaviour::Crashes);
    }
    assert_eq!((programs(&cluster), task_on(&cluster, 3)), ("aa".into(), untouched));
    assert_eq!(cluster.service("web").spec(), &page("b"));

    cluster.run("web", page("c"));
    assert_eq!((programs(&cluster), cluster.problems()), ("cc".into(), vec![]));
}

#[test]
fn a_dependency_is_awaited_on_each_device_and_absent_devices_stop_nothing() {
    let after = Some([("db".to_owned(), WaitCondition::Healthy)].into());
    let web = |program| ServiceSpec { after: after.clone(), ..page(program) };
    let mut cluster = Cluster::with_devices(3);
    cluster.set("db", page("a"));
    cluster.run("web", web("a"));
    cluster.mark_lost(2);
    cluster.set("db", page("b"));
    cluster.set("web", web("c"));
    play(&mut cluster, |_| Behaviour::Hangs);
    assert_eq!(programs(&cluster), "aaa");
    settle(&mut cluster);
    assert_eq!((programs_of(&cluster, "db"), programs(&cluster)), ("abb".into(), "acc".into()));

    // The only present device has the old dependency at first.
    [3, 4].into_iter().for_each(|node| cluster.mark_lost(node));
    cluster.run("web", web("d"));
    assert_eq!(
        ["db", "web"].map(|name| cluster.condition(name)),
        [Condition::Ready, Condition::Ready]
    );
    come_back(&mut cluster, 2);
    play(&mut cluster, |_| Behaviour::Hangs);
    assert_eq!(programs(&cluster), "acc");
    settle(&mut cluster);
    assert_eq!(programs(&cluster), "dcc");
}

#[test]
fn a_version_goes_to_one_label_first_and_to_the_rest_later() {
    let mut cluster = fleet(3);
    cluster.label(3, "ring", "test");
    let before = [2, 3, 4].map(|node| task_on(&cluster, node));
    cluster.run("web", in_ring("a"));
    assert_eq!([2, 3, 4].map(|node| task_on(&cluster, node)), before);

    cluster.run("web", in_ring("b"));
    cluster.run("web", in_ring("c"));
    cluster.add_device(5);
    cluster.add_device(6);
    cluster.label(6, "ring", "test");
    cluster.settle();
    assert_eq!((programs(&cluster), cluster.condition("web")), ("acaac".into(), Condition::Ready));
    assert_eq!((task_on(&cluster, 2), cluster.problems()), (before[0], vec![]));

    cluster.label(4, "ring", "test");
    cluster.settle();
    assert_eq!(programs(&cluster), "accac");

    let first_group = [3, 4, 6].map(|node| task_on(&cluster, node));
    cluster.run("web", page("c"));
    assert_eq!(programs(&cluster), "ccccc");
    assert_eq!([3, 4, 6].map(|node| task_on(&cluster, node)), first_group);
}

#[test]
fn an_excluded_device_returns_to_the_former_version_also_after_a_stop() {
    let mut cluster = fleet(3);
    cluster.label(3, "ring", "test");
    cluster.mark_lost(2);
    cluster.run("web", page("b"));
    cluster.run("web", in_ring("c"));
    come_back(&mut cluster, 2);
    cluster.settle();
    assert_eq!((programs(&cluster), cluster.problems()), ("bcb".into(), vec![]));

    for change in [ProjectChange::ServicesStop, ProjectChange::ServicesStart] {
        cluster.apply(Command::within(ProjectName::FIRST, change(vec!["web".into()])));
        cluster.settle();
    }
    assert_eq!(programs(&cluster), "bcb");
}

#[test]
fn a_new_service_with_only_runs_on_no_other_device() {
    let mut cluster = Cluster::with_devices(2);
    cluster.label(3, "ring", "test");
    cluster.run("web", in_ring("a"));
    assert_eq!((cluster.tasks("web"), cluster.problems()), (vec!["3:a".into()], vec![]));
    cluster.run("web", page("a"));
    assert_eq!(programs(&cluster), "aa");
}

#[test]
fn a_restart_leaves_each_device_on_its_version() {
    let mut cluster = fleet(2);
    cluster.label(3, "ring", "test");
    cluster.run("web", in_ring("b"));
    let on = |node| Command::ServiceRestartOn { name: "web".into(), node: NodeId(node) };
    for (restart, expected) in [
        (on(2), [true, false]),
        (on(3), [false, true]),
        (Command::ServiceRestart("web".into()), [true, true]),
    ] {
        let before = [2, 3].map(|node| (node, task_on(&cluster, node)));
        assert_eq!(cluster.apply(restart), CommandOutcome::Done);
        cluster.settle();
        assert_eq!(before.map(|(node, task)| task != task_on(&cluster, node)), expected);
        assert_eq!((programs(&cluster), cluster.state.tasks.len()), ("ab".into(), 2));
    }
    cluster.mark_lost(2);
    assert!([1, 2, 99].iter().all(|node| cluster.apply(on(*node)) != CommandOutcome::Done));
}

#[test]
fn a_replica_restarts_on_its_server_with_its_files() {
    let mut cluster = Cluster::new(3);
    cluster.run("web", spec("a", 2));
    let old = cluster.newest("web");
    let version = cluster.service("web").version;
    cluster.apply(Command::ServiceRestartOn { name: "web".into(), node: old.node });
    assert_eq!(cluster.plan(), [], "the old task must exit first");
    cluster.run_orders();
    cluster.plan();
    let new = cluster.newest("web");
    assert_eq!((new.node, new.inherits_files_from), (old.node, Some(old.number)));
    cluster.settle();
    assert_eq!((cluster.state.tasks.len(), cluster.service("web").version), (2, version));
}
