//! Tests several projects on one cluster: a change in one project must not affect another.

use crate::support::single_node::{World, spec};
use disco_core::logic::state::State;
use disco_model::{
    base::{
        ids::{RequestId, RequestTicket},
        limits::{PROJECTS_MAX, SCRIPT_TURN_MS},
    },
    cluster::settings::SettingsChange,
    command::{Command, ProjectChange},
    io::Input,
    projects::{
        plan_line::PlannedChange,
        project::ProjectName,
        script::{Declaration, HookRegistration, RegistrationKind, ScriptHook, ScriptReport},
    },
    query::{Answer, Principal, Query, QueryResult, Request, WriteOp, WriteResult},
    services::{
        container::{ContainerSpec, Image},
        service::ServiceSpec,
    },
    volumes::backup_options::BackupOptions,
};
use std::{collections::BTreeMap, sync::Arc};

fn project(name: &str) -> ProjectName {
    ProjectName::parse(name).expect("the name of a project is valid")
}

fn declares(services: &[(&str, ServiceSpec)], keys: &[(&str, &str)]) -> ScriptReport {
    let services = services.iter().map(|(name, spec)| (name.to_string(), spec.clone())).collect();
    let keys = keys.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
    ScriptReport {
        declared: Some(Declaration { services, keys, ..Declaration::default() }),
        ..ScriptReport::default()
    }
}

fn registering(kinds: &[RegistrationKind]) -> ScriptReport {
    let registrations = (0..)
        .zip(kinds)
        .map(|(number, kind)| HookRegistration {
            number,
            kind: kind.clone(),
            function: String::new(),
        })
        .collect();
    ScriptReport { registrations, ..declares(&[], &[]) }
}

fn modules(text: &str) -> BTreeMap<String, String> {
    BTreeMap::from([("cluster.js".to_string(), text.to_string())])
}

fn change(world: &mut World, of: &str, change: ProjectChange) -> Answer {
    world.ask(Principal::Admin, WriteOp::Command(Command::Project { project: project(of), change }))
}

/// The script calls that wait for a result: the project and the hook of each.
fn called(world: &World) -> Vec<(String, ScriptHook)> {
    world.calls.iter().map(|(_, call)| (call.project.to_string(), call.hook.clone())).collect()
}

/// Does what `disco apply` does in the folder of a project. `report` is the result of the project's
/// `configure()`.
fn apply(world: &mut World, of: &str, text: &str, report: ScriptReport) {
    let answer = change(world, of, ProjectChange::ModulesPut(modules(text)));
    assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
    assert_eq!(called(world), [(of.to_string(), ScriptHook::Configure)]);
    world.answer(Ok(report));
    world.advance(10);
    if called(world) == [(of.to_string(), ScriptHook::Leader)] {
        world.answer(Ok(ScriptReport::default()));
    }
    world.advance(100);
    assert_eq!(called(world), []);
}

fn key(world: &mut World, of: &str, key: &str) -> Option<String> {
    let query = Query::ProjectKey { project: project(of), key: key.into() };
    let ticket = world.send(Request::Read { stale: true, query });
    match world.answers.remove(&ticket) {
        Some(Answer::Read { view: QueryResult::Kv { value, .. }, .. }) => {
            value.map(|value| String::from_utf8(value).expect("text"))
        }
        other => panic!("{other:?}"),
    }
}

fn plan(world: &mut World, of: &str, report: ScriptReport) -> Vec<PlannedChange> {
    let ticket =
        world.send(Request::Plan { project: project(of), subject: modules("planned").into() });
    world.answer(Ok(report));
    match world.answers.remove(&ticket) {
        Some(Answer::Planned(plan)) if plan.error.is_empty() => plan.changes,
        other => panic!("{other:?}"),
    }
}

#[test]
fn two_projects_apply_in_turn_and_neither_changes_the_other() {
    let mut world = World::new();
    apply(&mut world, "/", "one", declares(&[("web", spec("first", 2))], &[("a/b", "first")]));
    apply(&mut world, "blog", "one", declares(&[("web", spec("blog", 1))], &[("a/b", "blog")]));
    world.advance(5_000);
    assert_eq!(world.programs(), ["first", "first", "blog"]);
    for round in 0..10 {
        let tasks = world.replica.state().tasks.clone();
        apply(
            &mut world,
            "/",
            &format!("{round}"),
            declares(&[("web", spec("first", 2))], &[("a/b", "first")]),
        );
        apply(
            &mut world,
            "blog",
            &format!("{round}"),
            declares(&[("web", spec("blog", 1))], &[("a/b", "blog")]),
        );
        assert_eq!(world.replica.state().tasks, tasks, "round {round}");
    }
    assert_eq!(
        (key(&mut world, "/", "a/b").as_deref(), key(&mut world, "blog", "a/b").as_deref()),
        (Some("first"), Some("blog"))
    );
    let names: Vec<&String> = world.replica.state().services.keys().collect();
    assert_eq!(names, ["blog/web", "web"], "service names of the first project have no prefix");

    assert_eq!(
        plan(&mut world, "blog", declares(&[("web", spec("blog", 1))], &[("a/b", "blog")])),
        []
    );
    let planned: Vec<_> = plan(&mut world, "blog", declares(&[], &[]))
        .into_iter()
        .map(|c| (c.sign(), c.subject()))
        .collect();
    assert_eq!(
        planned,
        [('-', "service web".to_string())],
        "the plan of `blog` lists only its own service"
    );

    apply(&mut world, "/", "empty", declares(&[], &[]));
    assert_eq!(world.programs(), ["blog"]);
    let answer = change(&mut world, "/", ProjectChange::ModulesRollback);
    assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
    assert_eq!(
        called(&world),
        [("/".to_string(), ScriptHook::Configure)],
        "only the first project loads other modules"
    );
}

#[test]
fn a_removed_project_leaves_no_data_and_does_not_affect_others() {
    let mut world = World::new();
    apply(&mut world, "/", "one", declares(&[("web", spec("first", 1))], &[("k", "first")]));
    world.advance(3_000);
    let before = (world.replica.state().kv_bytes, world.replica.state().services.clone());
    apply(&mut world, "blog", "one", declares(&[("web", spec("blog", 1))], &[("k", "blog")]));
    let answer = change(&mut world, "blog", ProjectChange::Remove);
    assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
    world.advance(2_000);
    let state = world.replica.state();
    assert_eq!(
        (state.kv_bytes, state.services.clone(), &state.projects),
        (before.0, before.1, &None)
    );
    assert_eq!(world.programs(), ["first"]);
    let refused =
        [("/", "the first project ends with the cluster"), ("blog", "there is no project `blog`")];
    for (of, words) in refused {
        let answer = change(&mut world, of, ProjectChange::Remove);
        assert!(
            matches!(&answer, Answer::Refused { why, .. } if why.contains(words)),
            "{answer:?}"
        );
    }
}

#[test]
fn a_hook_that_loops_delays_no_other_project() {
    let every = registering(&[RegistrationKind::Every { interval_ms: 500 }]);
    let mut world = World::new();
    apply(&mut world, "loops", "one", every.clone());
    apply(&mut world, "well", "one", every);
    // Answer only the calls from project `well`. The leader may call either project first.
    let mut calls = 0;
    for _ in 0..200 {
        world.advance(50);
        if let Some(at) = world.calls.iter().position(|(_, call)| call.project == project("well")) {
            let (id, _) = world.calls.remove(at).expect("just found");
            world.input(Input::ScriptFinished { id, outcome: Ok(Box::<ScriptReport>::default()) });
            calls += 1;
        }
    }
    assert!(calls >= 18, "{calls} calls in 10 s, but 20 were due");
    assert_eq!(called(&world).iter().map(|(of, _)| of.as_str()).collect::<Vec<_>>(), ["loops"]);
}

#[test]
fn hooks_of_different_projects_take_turns() {
    let every = registering(&[RegistrationKind::Every { interval_ms: 1_000 }]);
    let mut world = World::new();
    apply(&mut world, "a", "one", every.clone());
    apply(&mut world, "b", "one", every);
    while world.calls.is_empty() {
        world.advance(10);
    }
    world.advance(SCRIPT_TURN_MS / 2);
    assert_eq!(world.calls.len(), 1, "the second hook waits for its turn");
    world.advance(1_000);
    assert_eq!(world.calls.len(), 2, "the first hook still runs, but its turn is over");
}

#[test]
fn a_script_receives_events_of_its_own_project_with_short_names_and_of_the_cluster() {
    let on = |event: &str| RegistrationKind::On { event: event.into() };
    let mut world = World::new();
    apply(&mut world, "blog", "one", registering(&[on("service.updated"), on("node.draining")]));
    let set =
        |name: &str| ProjectChange::ServiceSet { name: name.into(), spec: Box::new(spec("x", 0)) };
    let term = world.term();
    for (of, name) in [("/", "web"), ("blog", "blog/web")] {
        let principal = Principal::Script { term, project: project(of) };
        let answer = world.ask(
            principal,
            WriteOp::Command(Command::Project { project: project(of), change: set(name) }),
        );
        assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
    }
    world.ask(Principal::Admin, WriteOp::NodeDrain { node: "n1".into(), drain: true });
    let mut received = Vec::new();
    while let Some(ScriptHook::Registered { argument, .. }) = world.hook() {
        received.push(argument);
        world.answer(Ok(ScriptReport::default()));
        world.advance(10);
    }
    let subjects: Vec<_> = received
        .iter()
        .filter_map(|event| event.split("\"subject\":").nth(1)?.split(',').next())
        .collect();
    assert_eq!(
        subjects,
        ["\"web\"", "\"web\"", "\"n1\""],
        "one event for the change, one for its completion: {received:?}"
    );
}

#[test]
fn a_script_changes_only_its_own_project() {
    let mut world = World::new();
    apply(&mut world, "/", "one", declares(&[("web", spec("first", 1))], &[]));
    apply(&mut world, "blog", "one", declares(&[("web", spec("blog", 1))], &[]));
    let script = Principal::Script { term: world.term(), project: project("blog") };
    let set = ProjectChange::KvSet { key: "k".into(), value: vec![1] };
    let table = [
        (WriteOp::Command(Command::ServiceScale { name: "blog/web".into(), replicas: 2 }), None),
        (
            WriteOp::Command(Command::Project { project: project("blog"), change: set.clone() }),
            None,
        ),
        (
            WriteOp::Command(Command::ServiceScale { name: "web".into(), replicas: 2 }),
            Some("of its own project"),
        ),
        (
            WriteOp::Command(Command::Project { project: project("shop"), change: set }),
            Some("of its own project"),
        ),
        (
            WriteOp::Command(Command::KvSet { key: "k".into(), value: vec![1] }),
            Some("of its own project"),
        ),
        (
            WriteOp::Command(Command::Scale(3)),
            Some("only the script of the cluster's first project"),
        ),
    ];
    for (op, refused) in table {
        let answer = world.ask(script.clone(), op.clone());
        match refused {
            None => assert!(matches!(answer, Answer::Written { .. }), "{op:?}: {answer:?}"),
            Some(words) => assert!(
                matches!(&answer, Answer::Refused { why, .. } if why.contains(words)),
                "{op:?}: {answer:?}"
            ),
        }
    }
    let mut with_settings = declares(&[], &[]);
    with_settings.declared.as_mut().expect("just made").settings =
        SettingsChange { managers: Some(5), ..SettingsChange::default() };
    change(&mut world, "blog", ProjectChange::ModulesPut(modules("two")));
    world.answer(Ok(with_settings));
    let error = world
        .replica
        .state()
        .script_of(&project("blog"))
        .expect("the project exists")
        .error
        .clone();
    assert!(error.contains("belong to its first project"), "{error}");
}

#[test]
fn only_an_administrator_may_plan_a_new_or_larger_disk() {
    let with_disks = |disks: &[(&str, u32)]| {
        let backups = BackupOptions {
            disks: disks.iter().map(|(name, gib)| (name.to_string(), *gib)).collect(),
            ..BackupOptions::default()
        };
        ScriptReport {
            declared: Some(Declaration { backups: Some(backups.into()), ..Declaration::default() }),
            ..ScriptReport::default()
        }
    };
    let mut world = World::new();
    apply(&mut world, "blog", "one", with_disks(&[("db", 10)]));
    let mut plan = |principal: Principal, disks: &[(&str, u32)]| {
        world.asked += 1;
        let ticket = RequestTicket(world.asked);
        let request = Request::Plan { project: project("blog"), subject: modules("two").into() };
        world.input(Input::Request { ticket, principal, request });
        world.answer(Ok(with_disks(disks)));
        let Some(Answer::Planned(plan)) = world.answers.remove(&ticket.0) else {
            panic!("expected a plan")
        };
        let disco_model::query::ApplyPlan { error, disks, .. } = *plan;
        (error.is_empty(), disks.largest_gib, disks.grows)
    };
    let deployer = || Principal::Deploy(project("blog"), None);
    assert_eq!(plan(deployer(), &[("db", 10)]), (true, 10, false));
    assert_eq!(
        plan(deployer(), &[]),
        (true, 10, false),
        "the old declaration may still create its disk"
    );
    assert_eq!(plan(deployer(), &[("db", 11)]), (false, 11, true));
    assert_eq!(plan(deployer(), &[("db", 10), ("more", 1)]), (false, 10, false));
    assert_eq!(plan(Principal::Admin, &[("db", 10), ("more", 20)]), (true, 20, true));
}

#[test]
fn a_certificate_for_deploying_applies_one_project_and_does_nothing_else() {
    let mut world = World::new();
    apply(&mut world, "/", "one", declares(&[("web", spec("first", 1))], &[("k", "first")]));
    let mut ask = |request: Request| {
        world.asked += 1;
        let ticket = RequestTicket(world.asked);
        world.input(Input::Request {
            ticket,
            principal: Principal::Deploy(project("blog"), None),
            request,
        });
        let planning = world.hook().is_some();
        if planning {
            world.answer(Ok(declares(&[("web", spec("blog", 1))], &[])));
        }
        world.answers.remove(&ticket.0).expect("a cluster of one node answers at once")
    };
    let write =
        |sequence, op| Request::Write { id: RequestId { client: 9, sequence }, op, sender: None };
    let change =
        |of: &str, change| WriteOp::Command(Command::Project { project: project(of), change });
    let put = || ProjectChange::ModulesPut(modules("one"));
    let plan = |of: &str| Request::Plan { project: project(of), subject: modules("one").into() };
    assert!(matches!(ask(plan("blog")), Answer::Planned(plan) if plan.changes.len() == 1));
    assert!(matches!(ask(write(1, change("blog", put()))), Answer::Written { .. }));
    let Answer::Read { view: QueryResult::Status(status), .. } =
        ask(Request::Read { stale: true, query: Query::Status })
    else {
        panic!("the certificate must allow reading the status")
    };
    let names: Vec<&str> =
        status.services.iter().map(|service| service.record.name.as_str()).collect();
    assert_eq!(names, ["blog/web"], "the status lists only the project's own services");
    assert!(matches!(
        ask(Request::Read { stale: true, query: Query::ServiceSpec("blog/web".into()) }),
        Answer::Read { view: QueryResult::ServiceSpec(Some(_)), .. }
    ));
    let refused = [
        plan("/"),
        write(2, change("/", put())),
        write(3, WriteOp::Command(Command::ModulesPut(modules("one")))),
        write(4, change("blog", ProjectChange::KvSet { key: "k".into(), value: vec![1] })),
        write(5, change("blog", ProjectChange::Remove)),
        write(6, WriteOp::Command(Command::ServiceScale { name: "blog/web".into(), replicas: 3 })),
        write(7, WriteOp::Command(Command::Scale(3))),
        Request::Read { stale: true, query: Query::KvGet("k".into()) },
        Request::Read { stale: true, query: Query::Tokens },
        Request::Read { stale: true, query: Query::VersionFiles(project("blog"), 1) },
        Request::Read { stale: true, query: Query::ServiceSpec("web".into()) },
        Request::Eval { project: project("blog"), expression: "1".into() },
    ];
    for request in refused {
        let words = format!("{request:?}");
        let answer = ask(request);
        assert!(
            matches!(&answer, Answer::Refused { code: "denied", why, .. } if why.contains("project `blog` and nothing else")),
            "{words}: {answer:?}"
        );
    }
}

#[test]
fn the_number_of_projects_is_limited_and_a_key_creates_a_project() {
    let mut world = World::new();
    for number in 1..PROJECTS_MAX {
        let answer = change(
            &mut world,
            &format!("p{number}"),
            ProjectChange::KvSet { key: "k".into(), value: vec![1] },
        );
        assert!(matches!(answer, Answer::Written { result: WriteResult::Done, .. }), "{answer:?}");
    }
    let answer =
        change(&mut world, "more", ProjectChange::KvSet { key: "k".into(), value: vec![1] });
    assert!(
        matches!(&answer, Answer::Refused { code: "limit", why, .. } if why.contains("256 projects")),
        "{answer:?}"
    );
}

/// Makes the cluster look as if it came from an earlier release and had not finished its upgrade
/// yet.
fn before_upgrade(mut world: World) -> World {
    let snapshot = world.disk.snapshot.as_mut().expect("a new cluster has a snapshot");
    let mut state = State::decode(&snapshot.data).expect("the snapshot can be decoded");
    (state.feature_level, state.feature_level_in_use) = (None, 5);
    snapshot.data = Arc::new(state.encode());
    let mut world = world.restart();
    world.advance(3_000);
    world
}

#[test]
fn a_second_project_is_refused_until_the_upgrade_is_finished() {
    let mut world = before_upgrade(World::new());
    let answer = change(&mut world, "blog", ProjectChange::ModulesPut(modules("one")));
    assert!(
        matches!(&answer, Answer::Refused { why, .. } if why.contains("disco upgrade --finish")),
        "{answer:?}"
    );
    apply(&mut world, "/", "one", declares(&[("web", spec("first", 1))], &[]));
    let state = world.replica.state();
    assert_eq!(
        (state.feature_level_in_use, &state.projects),
        (5, &None),
        "the refused change must not reach the log"
    );
}

#[test]
fn a_service_with_an_image_is_refused_until_the_upgrade_is_finished() {
    let mut world = before_upgrade(World::new());
    change(&mut world, "/", ProjectChange::ModulesPut(modules("one")));
    let container =
        Some(Box::new(ContainerSpec::new(Image { name: "redis".into(), digest: None })));
    world.answer(Ok(declares(&[("db", ServiceSpec { container, ..spec("a", 1) })], &[])));
    let error = world.replica.state().script.error.clone();
    assert!(error.contains("disco upgrade --finish"), "{error}");
    world.advance(60_000);
    assert_eq!(world.hook(), Some(ScriptHook::Configure), "the hook is called again");
}
