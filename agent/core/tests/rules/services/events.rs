//! Tests which events stay when there are too many, whom they name, and the events of boots.

use crate::support::{
    cluster::{Cluster, spec},
    single_node::{World, config},
};
use disco_core::logic::replica::{BuildFeatures, Config};
use disco_model::{
    base::{
        ids::{NodeId, Now, RequestId},
        limits::{EVENTS_KEPT, OLDER_EVENTS_KEPT, OLDER_EVENTS_KEPT_MS},
    },
    cluster::{
        admin::{CertificateRequester, PublicKey},
        node::MachineBoot,
    },
    command::{Command, FEATURE_LEVEL_MAX},
    io::StoredState,
    projects::{
        project::ProjectName,
        script::{Declaration, ScriptHook, ScriptReport},
        version::VersionDraft,
    },
    query::{Answer, Principal, Request, WriteOp},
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
fn older_events_go_by_age_and_stay_only_from_level_9_on() {
    let mut cluster = after_a_crash();
    scale_often(&mut cluster, 3 * EVENTS_KEPT);
    assert!(has(&cluster, "the reason"));
    cluster.advance(OLDER_EVENTS_KEPT_MS + 1);
    scale_often(&mut cluster, 1);
    assert_eq!((has(&cluster, "the reason"), ids(&cluster).len()), (false, EVENTS_KEPT));

    let mut cluster = after_a_crash();
    cluster.state.feature_level = Some(8);
    scale_often(&mut cluster, EVENTS_KEPT);
    assert_eq!((has(&cluster, "the reason"), ids(&cluster).len()), (false, EVENTS_KEPT));
}

fn anna() -> PublicKey {
    PublicKey(vec![7; 32])
}

/// A node of a release with this feature level, with the administrator `anna`.
fn world_with_anna(feature_level: u32) -> World {
    let build = BuildFeatures { feature_level, ..BuildFeatures::default() };
    let now = Now { mono: 1000, wall: 1_000_000 };
    let config = Config { build, ..config(true) };
    let mut world = World::boot(config, StoredState::default(), now, Default::default());
    let by = CertificateRequester::Socket(NodeId(1));
    let issue = Command::AdminIssue { name: "anna".into(), key: anna(), by, scope: None };
    world.ask(Principal::Admin, WriteOp::Command(issue));
    world
}

fn ask_as_anna(world: &mut World, command: Command) {
    write_as_anna(world, WriteOp::Command(command));
}

fn write_as_anna(world: &mut World, op: WriteOp) {
    let id = RequestId { client: 2, sequence: world.asked };
    let request = Request::Write { id, op, sender: Some(anna()) };
    let answer = world.request(Principal::Admin, request);
    assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
}

/// Returns the author of the newest event with this name.
fn author<'a>(world: &'a World, name: &str) -> Option<&'a str> {
    let event = world.replica.state().events.iter().rfind(|event| event.name == name);
    event.unwrap_or_else(|| panic!("there is no event {name}")).author.as_deref()
}

#[test]
fn events_name_the_certificate_that_caused_them_from_level_13_on() {
    for (feature_level, expected) in [(FEATURE_LEVEL_MAX, Some("anna")), (12, None)] {
        let mut world = world_with_anna(feature_level);
        world.set("web", spec("a", 1));
        assert_eq!(author(&world, "service.updated"), None, "a script is no person");

        ask_as_anna(&mut world, Command::ServiceScale { name: "web".into(), replicas: 2 });
        world.advance(5_000);
        assert_eq!(author(&world, "task.started"), None);
        let events = &world.replica.state().events;
        let scaled = events.iter().find(|event| event.text == "scaled from 1 to 2");
        assert_eq!(scaled.expect("it was scaled").author.as_deref(), expected);

        ask_as_anna(&mut world, Command::AdminRevoke { name: "anna".into(), last: true });
        assert_eq!(author(&world, "admin.revoked"), expected);
    }
}

#[test]
fn the_events_of_a_declaration_name_who_asked_for_its_version() {
    let declare = |world: &mut World, program: &str| {
        world.advance(1_000);
        while let Some(hook) = world.hook() {
            let services = [("web".into(), spec(program, 1))].into();
            let declaration = Declaration { services, ..Declaration::default() };
            let declared = matches!(hook, ScriptHook::Configure).then_some(declaration);
            world.answer(Ok(ScriptReport { declared, ..ScriptReport::default() }));
            world.advance(1_000);
        }
        world.advance(5_000);
        assert_eq!(world.programs(), [program]);
    };
    let modules = |text: &str| Command::ModulesPut([("cluster.js".into(), text.into())].into());

    let mut world = world_with_anna(FEATURE_LEVEL_MAX);
    let files = [("cluster.js".into(), "a".into())].into();
    let draft = Box::new(VersionDraft { files, ..VersionDraft::default() });
    write_as_anna(&mut world, WriteOp::Apply { project: ProjectName::FIRST, draft });
    declare(&mut world, "a");
    assert_eq!(author(&world, "script.reloaded"), Some("anna"));

    world.ask(Principal::Admin, WriteOp::Command(modules("b")));
    declare(&mut world, "b");
    assert_eq!(author(&world, "script.reloaded"), None, "that request had no certificate");

    ask_as_anna(&mut world, Command::ModulesRollback);
    declare(&mut world, "a");
    assert_eq!(author(&world, "script.reloaded"), Some("anna"));
}

#[test]
fn each_boot_is_one_event_and_a_restart_of_the_daemon_is_none() {
    let mut world = World::new();
    let mut seen = 0;
    for (id, follows_shutdown, expected) in [
        // The node was upgraded long after this boot.
        (1, Some(false), None),
        (1, Some(false), None),
        (2, Some(true), Some("clean shutdown")),
        (2, Some(true), None),
        (3, Some(false), Some("power cut")),
    ] {
        let config =
            Config { machine_boot: Some(MachineBoot { id, follows_shutdown }), ..config(false) };
        let now = Now { mono: 1000, wall: world.now.wall + 100 };
        world = World::boot(config, world.disk, now, world.running);
        world.advance(10_000);

        let events = world.replica.state().events.iter();
        let new: Vec<_> = events.filter(|event| event.name == "node.booted").skip(seen).collect();
        assert_eq!(new.len(), usize::from(expected.is_some()), "boot {id}: {new:?}");
        assert!(new.iter().zip(expected).all(|(event, words)| event.text.contains(words)));
        seen += new.len();
    }
}
