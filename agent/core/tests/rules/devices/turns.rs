//! Tests what a device's turn covers, and whom a fault on one device concerns.

use super::updates::{
    come_back, count, first_in_turn, fleet, in_ring, page, play, programs, programs_of, settle,
    task_on,
};
use crate::support::{cluster::Cluster, turns::Behaviour};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::{digest::Digest, ids::NodeId},
    command::{Command, ProjectChange},
    projects::{
        project::ProjectName,
        script::Declaration,
        version::{ProjectVersion, StackSecret},
    },
    services::{
        condition::Condition,
        container::{ContainerSpec, Image},
        service::ServiceSpec,
        task::{
            TaskHold, TaskNumber, TaskRecord, TaskState,
            turn::{StalledDownload, TurnReport, TurnStage},
        },
    },
};

fn break_task(cluster: &mut Cluster, node: u64) {
    cluster.report_change(task_on(cluster, node), |report| {
        (report.state, report.restarts) = (TaskState::Starting, 5);
        report.down = Some("no sensor".into());
    });
}

fn open_turns(cluster: &Cluster) -> Vec<TaskRecord> {
    cluster.state.tasks.values().filter(|task| task.open_part().is_some()).cloned().collect()
}

fn fail(cluster: &mut Cluster, task: TaskNumber, is_disturbed: bool) {
    let failure = Some("did not stay up".into());
    let report = TurnReport { stage: TurnStage::Returned, failure, is_disturbed };
    cluster.report_part(task, Behaviour::Crashes, report);
}

#[test]
fn one_order_has_the_new_task_and_the_way_back() {
    let mut cluster = fleet(1);
    let former = task_on(&cluster, 2);
    cluster.set("web", page("b"));
    cluster.plan();
    let orders = cluster.state.orders_of(NodeId(2));
    assert!(orders.iter().all(|order| order.should_run && order.hold.is_none()));
    let parts = Vec::from_iter(orders.iter().filter_map(|order| Some(order.turn.as_ref()?.part)));
    assert!(matches!(parts[..], [part] if part.replaces == Some(former) && part.stops_first));
}

#[test]
fn only_the_first_device_is_watched() {
    for (monitor_ms, expected) in [(None, 30_000), (Some(5_000), 5_000)] {
        let mut cluster = fleet(2);
        let mut next = page("b");
        next.update.monitor_ms = monitor_ms;
        cluster.set("web", next);
        let mut watches = Vec::new();
        for _ in 0..10 {
            cluster.plan();
            watches.extend(
                open_turns(&cluster).iter().filter_map(|it| Some(it.open_part()?.watch_ms)),
            );
            cluster.run_orders();
        }
        assert_eq!(watches, [expected, 0]);
    }
}

#[test]
fn the_services_of_a_turn_return_together_unless_one_refuses_a_rollback() {
    for (refuses, expected) in [(false, "ca"), (true, "cc")] {
        let mut cluster = fleet(2);
        cluster.run("db", page("a"));
        cluster.mark_lost(3);
        let mut db = page("c");
        db.update.written_rollback = refuses.then_some(false);
        db.update.rollback = !refuses;
        cluster.set("db", db);
        cluster.run("web", page("b"));
        come_back(&mut cluster, 3);
        play(&mut cluster, |node| if node == 3 { Behaviour::Crashes } else { Behaviour::Works });
        assert_eq!(
            (programs(&cluster), programs_of(&cluster, "db")),
            ("ba".into(), expected.into())
        );
        let problems = cluster.problems();
        assert!(
            matches!(&problems[..], [one] if one.contains("not rolled back") == refuses),
            "{problems:?}"
        );
    }
}

#[test]
fn a_disturbed_turn_is_repeated_once_and_never_fails_the_version() {
    let mut cluster = fleet(1);
    cluster.set("web", page("b"));
    for _ in 0..2 {
        first_in_turn(&mut cluster);
        let task = open_turns(&cluster)[0].number;
        fail(&mut cluster, task, true);
        cluster.plan();
    }
    settle(&mut cluster);
    assert_eq!((programs(&cluster), cluster.service("web").spec()), ("a".into(), &page("b")));
    assert!(cluster.problems().concat().contains("lost its power or its link"));
}

#[test]
fn a_crash_loop_soon_after_the_turn_still_fails_it() {
    let mut cluster = fleet(3);
    cluster.mark_lost(2);
    cluster.run("web", page("b"));
    let former = task_on(&cluster, 2);
    come_back(&mut cluster, 2);
    let task = loop {
        assert!(!cluster.plan().is_empty());
        if let [task] = &open_turns(&cluster)[..] {
            break task.number;
        }
    };
    cluster.run_orders();
    while !cluster.plan().is_empty() {}
    assert_eq!((programs(&cluster), cluster.condition("web")), ("bbb".into(), Condition::Ready));

    fail(&mut cluster, task, false);
    cluster.plan();
    settle(&mut cluster);
    assert_eq!((programs(&cluster), task_on(&cluster, 2)), ("abb".into(), former));
    assert!(cluster.problems().concat().contains("failed on shop2"));
}

#[test]
fn a_stop_during_a_turn_reaches_both_tasks() {
    let mut cluster = fleet(1);
    cluster.set("web", page("b"));
    first_in_turn(&mut cluster);
    let stop = ProjectChange::ServicesStop(vec!["web".into()]);
    cluster.apply(Command::within(ProjectName::FIRST, stop));
    let orders = cluster.state.orders_of(NodeId(2));
    assert!(
        orders.len() == 2
            && orders.iter().all(|it| !it.should_run || it.hold == Some(TaskHold::Stop))
    );
}

#[test]
fn a_task_that_is_down_is_a_problem_of_its_device_until_too_many_are() {
    let mut cluster = fleet(3);
    assert_eq!(cluster.problems(), Vec::<String>::new());
    break_task(&mut cluster, 3);
    assert_eq!((cluster.plan(), cluster.condition("web")), (vec![], Condition::Ready));
    let problems = cluster.problems();
    assert!(
        matches!(&problems[..], [one] if ["web", "shop3", "no sensor"].iter().all(|it| one.contains(it))),
        "{problems:?}"
    );

    break_task(&mut cluster, 4);
    assert!(matches!(cluster.condition("web"), Condition::Failed(_)));
}

#[test]
fn a_device_that_is_down_goes_last_and_cannot_fail_the_version() {
    for broken in 2..5 {
        let mut cluster = fleet(3);
        break_task(&mut cluster, broken);
        cluster.set("web", page("b"));
        cluster.plan();
        assert!(matches!(&open_turns(&cluster)[..], [first] if first.node != NodeId(broken)));
        for _ in 0..10 {
            let is_broken = |task: &TaskRecord| task.node == NodeId(broken);
            cluster.report_turns(|_, task| {
                if is_broken(task) { Behaviour::Crashes } else { Behaviour::Works }
            });
            cluster.plan();
        }
        assert_eq!((count(&cluster, "b"), cluster.service("web").spec()), (3, &page("b")));
        assert!(matches!(&cluster.problems()[..], [one] if one.contains(&format!("shop{broken}"))));
    }
}

#[test]
fn if_all_devices_are_down_their_failures_count() {
    let mut cluster = fleet(2);
    [2, 3].into_iter().for_each(|node| break_task(&mut cluster, node));
    cluster.set("web", page("b"));
    cluster.plan();
    assert!(
        matches!(&open_turns(&cluster)[..], [first] if first.open_part().is_some_and(|it| !it.was_down))
    );
}

#[test]
fn a_device_of_the_last_release_keeps_its_task_until_it_has_upgraded() {
    let mut cluster = fleet(2);
    let set_level = |cluster: &mut Cluster, level| {
        cluster.state.nodes.get_mut(&NodeId(3)).expect("it exists").feature_level = level;
    };
    set_level(&mut cluster, 14);
    assert_eq!(cluster.problems(), Vec::<String>::new());
    cluster.run("web", page("b"));
    assert_eq!((programs(&cluster), cluster.condition("web")), ("ba".into(), Condition::Ready));
    assert!(matches!(&cluster.problems()[..], [one] if one.contains("shop3")));

    set_level(&mut cluster, 15);
    cluster.settle();
    assert_eq!((programs(&cluster), cluster.problems()), ("bb".into(), vec![]));
}

#[test]
fn a_replacement_gets_the_version_and_the_missing_labels_of_a_removed_device() {
    let mut cluster = fleet(2);
    cluster.label(3, "ring", "test");
    cluster.label(3, "city", "bonn");
    cluster.run("web", in_ring("b"));
    cluster.apply(Command::NodeRemove(NodeId(3)));
    cluster.add_device(4);
    cluster.label(4, "ring", "late");
    cluster.settle();
    assert_eq!(programs(&cluster), "aa");

    let inherit = |from: &str| Command::DeviceInherit { from: from.into(), to: NodeId(4) };
    assert_eq!(cluster.apply(inherit("shop2")), CommandOutcome::Existed(false));
    assert_eq!(cluster.apply(inherit("shop3")), CommandOutcome::Existed(true));
    cluster.settle();
    let labels = &cluster.state.nodes[&NodeId(4)].labels;
    assert_eq!(["city", "ring", "site"].map(|key| labels[key].as_str()), ["bonn", "late", "shop4"]);
    assert_eq!(programs(&cluster), "ab");
}

#[test]
fn a_stalled_download_ends_the_wait_for_its_turn_but_not_for_a_later_version() {
    let with_image = |program: &str| {
        let mut spec = page(program);
        spec.container = Some(
            ContainerSpec::new(Image {
                name: program.into(),
                digest: Some(Digest::new([program.as_bytes()[0]; 32])),
            })
            .into(),
        );
        spec
    };
    let mut cluster = Cluster::with_devices(1);
    cluster.run("db", page("a"));
    cluster.run("web", with_image("a"));
    cluster.set("web", with_image("b"));
    cluster.set("db", page("c"));
    settle(&mut cluster);
    assert!(matches!(cluster.condition("db"), Condition::Progressing(_)));
    assert_eq!(cluster.problems(), Vec::<String>::new());

    let stalled =
        StalledDownload { version: cluster.service("web").version, why: "no space".into() };
    cluster.report_change(task_on(&cluster, 2), |report| report.stalled = Some(Box::new(stalled)));
    settle(&mut cluster);
    assert_eq!(["web", "db"].map(|it| cluster.condition(it)), [Condition::Ready, Condition::Ready]);
    assert!(
        matches!(&cluster.problems()[..], [one] if one.contains("shop2") && one.contains("no space"))
    );

    cluster.set("web", with_image("d"));
    settle(&mut cluster);
    assert!(matches!(cluster.condition("web"), Condition::Progressing(_)));
    assert_eq!((programs(&cluster), programs_of(&cluster, "db")), ("a".into(), "a".into()));
    let abandoned = with_image("b").image_fingerprint().expect("it has an image");
    assert!(!cluster.state.held_images_of(NodeId(2)).contains(&abandoned));
}

/// Deploys `web` with this value of its variable URL.
fn deploy(cluster: &mut Cluster, mut web: ServiceSpec, value: u8) {
    web.env_secrets = Some([("URL".into(), "s-URL".into())].into());
    let secret = StackSecret {
        stack: "s".into(),
        value: vec![value].into(),
        composition: None,
        plain_text: None,
    };
    let version = ProjectVersion {
        files: [("cluster.js".into(), value.to_string())].into(),
        secrets: Some([("s-URL".into(), secret)].into()),
        ..ProjectVersion::default()
    };
    cluster.apply(Command::within(ProjectName::FIRST, ProjectChange::Apply(Box::new(version))));
    let declaration =
        Box::new(Declaration { services: [("web".into(), web)].into(), ..Declaration::default() });
    let declare = ProjectChange::Declare { version: cluster.state.script.version, declaration };
    assert_eq!(cluster.apply(Command::within(ProjectName::FIRST, declare)), CommandOutcome::Done);
    cluster.settle();
}

#[test]
fn a_device_that_is_left_out_keeps_its_values_until_a_user_sets_one() {
    let mut cluster = Cluster::with_devices(2);
    cluster.label(3, "ring", "test");
    let values = |cluster: &Cluster| {
        [2, 3].map(|node| cluster.state.tasks[&task_on(cluster, node)].secrets_fingerprint)
    };
    deploy(&mut cluster, page("a"), 1);
    let (before, untouched) = (values(&cluster), task_on(&cluster, 2));
    deploy(&mut cluster, in_ring("b"), 2);
    assert_eq!((programs(&cluster), task_on(&cluster, 2)), ("ab".into(), untouched));

    cluster.apply(Command::ServiceRestart("web".into()));
    cluster.settle();
    let restarted = values(&cluster);
    assert!(
        task_on(&cluster, 2) != untouched && restarted[0] == before[0] && restarted[1] != before[1]
    );

    let set = ProjectChange::SecretSet { name: "s-URL".into(), sealed: vec![3] };
    assert_eq!(cluster.apply(Command::within(ProjectName::FIRST, set)), CommandOutcome::Done);
    cluster.settle();
    let set = values(&cluster);
    assert!(set[0] == set[1] && !restarted.contains(&set[0]), "{set:?}");
    assert_eq!(programs(&cluster), "ab");
}

#[test]
fn a_stopped_service_tries_a_new_version_on_one_device_but_starts_its_own_on_all() {
    let change = |cluster: &mut Cluster, change: fn(Vec<String>) -> ProjectChange| {
        cluster.apply(Command::within(ProjectName::FIRST, change(vec!["web".into()])));
    };
    for (program, at_once) in [("a", "aaa"), ("b", "b")] {
        let mut cluster = fleet(3);
        change(&mut cluster, ProjectChange::ServicesStop);
        settle(&mut cluster);
        let mut next = page(program);
        next.update.rollback = false;
        cluster.set("web", next);
        for _ in 0..20 {
            for task in Vec::from_iter(cluster.state.tasks.values().cloned()) {
                let state = if task.should_run { TaskState::Held } else { TaskState::Exited };
                cluster.report_change(task.number, |it| (it.state, it.pid) = (state, 0));
            }
            cluster.plan();
        }
        change(&mut cluster, ProjectChange::ServicesStart);
        play(&mut cluster, |_| Behaviour::Hangs);
        let placed = cluster.state.tasks_of("web").filter(|task| task.should_run);
        let placed: String = placed
            .map(|it| cluster.service("web").specs[&it.version].command[0].as_str())
            .collect();
        assert_eq!(placed, at_once);

        play(&mut cluster, |_| Behaviour::Crashes);
        assert_eq!(count(&cluster, "b"), 0);
        cluster.run("web", page("c"));
        assert_eq!(programs(&cluster), "ccc");
    }
}
