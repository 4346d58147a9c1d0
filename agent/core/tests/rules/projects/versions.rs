//! Tests that one apply is one version: what its plan shows, when it takes effect, and what a
//! rollback brings back.

use crate::support::{
    cluster::Cluster,
    single_node::{PLAIN, World, spec},
};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::{
        codec,
        digest::Digest,
        limits::{COMMAND_BYTES_MAX, SECRET_BYTES_MAX, SERVICES_MAX, STORED_PLAN_BYTES_MAX},
    },
    command::{Command, ProjectChange, Proposal},
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet, ScriptHook, ScriptReport},
        secret::SecretValue,
        version::{PlanSubject, StackSecret, VersionDraft, VersionStatus},
    },
    query::{Answer, ApplyPlan, Principal, Query, QueryResult, Request, WriteOp},
    services::{
        container::{ContainerSpec, Image, Mount, MountSource},
        service::{PortSpec, ServiceSpec},
    },
    volumes::volume::VolumeChange,
};

type Services = Vec<(String, ServiceSpec)>;

fn value(text: &str) -> SecretValue {
    SecretValue::new(format!("{PLAIN}{text}").into())
}

/// A version of the stack `shop` with these secrets.
fn draft(script: &str, secrets: &[(&str, &str)]) -> VersionDraft {
    let secrets = secrets
        .iter()
        .map(|(name, text)| {
            (
                name.to_string(),
                StackSecret {
                    stack: "shop".into(),
                    value: value(text),
                    composition: None,
                    plain_text: None,
                },
            )
        })
        .collect();
    VersionDraft {
        files: [("cluster.js".into(), script.into())].into(),
        secrets,
        ..VersionDraft::default()
    }
}

fn web(program: &str) -> Services {
    vec![(
        "shop-web".into(),
        ServiceSpec {
            env_secrets: Some([("KEY".into(), "shop-KEY".into())].into()),
            ..spec(program, 1)
        },
    )]
}

fn report(services: Services) -> ScriptReport {
    ScriptReport {
        declared: Some(Declaration {
            services: services.into_iter().collect(),
            ..Declaration::default()
        }),
        ..Default::default()
    }
}

fn write(world: &mut World, op: WriteOp) {
    let answer = world.ask(Principal::Admin, op);
    assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
}

fn store(world: &mut World, draft: VersionDraft) {
    write(world, WriteOp::Apply { project: ProjectName::FIRST, draft: Box::new(draft) });
}

fn configure(world: &mut World, services: Services) {
    assert_eq!(world.hook(), Some(ScriptHook::Configure));
    world.answer(Ok(report(services)));
    for _ in 0..5 {
        world.advance(2_000);
        if world.hook() == Some(ScriptHook::Leader) {
            world.answer(Ok(ScriptReport::default()));
        }
    }
}

fn apply(world: &mut World, draft: VersionDraft, services: Services) {
    store(world, draft);
    configure(world, services);
}

fn return_to(world: &mut World, number: u32) {
    write(
        world,
        WriteOp::Command(Command::Project {
            project: ProjectName::FIRST,
            change: ProjectChange::ReturnTo(number),
        }),
    );
}

fn plan(world: &mut World, of: PlanSubject, services: Services) -> ApplyPlan {
    let ticket = world.send(Request::Plan { project: ProjectName::FIRST, subject: of });
    world.answer(Ok(report(services)));
    match world.answers.remove(&ticket) {
        Some(Answer::Planned(plan)) => *plan,
        other => panic!("{other:?}"),
    }
}

fn lines(plan: &ApplyPlan) -> Vec<String> {
    plan.changes
        .iter()
        .map(|change| format!("{} {}  {}", change.sign(), change.subject(), change.detail()))
        .collect()
}

/// The program and the secret of each running task.
fn running(world: &World) -> Vec<String> {
    let key = |number| {
        world.secrets[number]["shop-KEY"].as_text().expect("it is text").replace(PLAIN, "")
    };
    world
        .running
        .iter()
        .map(|(number, order)| format!("{} {}", order.spec.command[0], key(number)))
        .collect()
}

fn history(world: &mut World) -> Vec<(u32, VersionStatus)> {
    let QueryResult::History(versions) = world.read(Query::History(ProjectName::FIRST)) else {
        panic!("expected the history")
    };
    versions.iter().map(|version| (version.number, version.status)).collect()
}

fn secrets(world: &World) -> Vec<String> {
    world.replica.state().secrets.iter().flatten().map(|(key, _)| key.name.clone()).collect()
}

#[test]
fn secrets_take_effect_with_the_declaration_or_not_at_all() {
    let mut world = World::new();
    apply(&mut world, draft("a", &[("shop-KEY", "1")]), web("a"));
    store(&mut world, draft("broken", &[("shop-KEY", "2")]));
    world.answer(Err("SyntaxError"));
    world.advance(500);
    assert_eq!((running(&world), world.started), (vec!["a 1".into()], 1));
    assert_eq!(history(&mut world), [(1, VersionStatus::Deployed), (2, VersionStatus::Failed)]);

    store(&mut world, draft("b", &[("shop-KEY", "3")]));
    let secrets = world.secrets.clone();
    let mut world = world.restart();
    world.secrets = secrets;
    world.advance(5_000);
    assert_eq!(running(&world), ["a 1"]);
    configure(&mut world, web("b"));
    assert_eq!(
        (running(&world), world.started),
        (vec!["b 3".into()], 1),
        "the next leader completes it, with one restart"
    );

    write(&mut world, WriteOp::Command(Command::ModulesRollback));
    assert_eq!(
        world.calls[0].1.modules.files["cluster.js"], "a",
        "a rollback skips what never was in force"
    );
    configure(&mut world, web("a"));
    assert_eq!(running(&world), ["a 1"]);
    apply(&mut world, draft("c", &[("shop-KEY", "4")]), web("c"));
    assert_eq!(
        world.replica.state().script.previous_version().and_then(|set| set.number),
        Some(1),
        "and what was rolled back"
    );
    return_to(&mut world, 2);
    world.answer(Err("SyntaxError"));
    assert_eq!(
        world.replica.state().script.previous_version().and_then(|set| set.number),
        Some(4),
        "a failed rollback is taken back first"
    );
}

#[test]
fn a_service_that_went_back_is_in_order_once_that_is_declared() {
    let mut world = World::new();
    world.broken = Some(("b", 1));
    apply(&mut world, draft("a", &[("shop-KEY", "1")]), web("a"));
    let mut broken = web("b");
    broken[0].1.update.rollback = true;
    apply(&mut world, draft("b", &[("shop-KEY", "1")]), broken);
    world.advance(400_000);
    configure(&mut world, web("a"));
    assert!(world.service("shop-web").record.rollback_reason.is_some());
    apply(&mut world, draft("a", &[("shop-KEY", "1")]), web("a"));
    assert_eq!(world.service("shop-web").record.rollback_reason, None);
}

#[test]
fn the_script_of_a_release_gets_no_second_writer_by_an_upgrade() {
    let mut world = World::new();
    let mounts = vec![Mount::new(MountSource::Volume("data".into()), "/data".into(), false)];
    let container =
        ContainerSpec { mounts, ..ContainerSpec::new(Image { name: "db".into(), digest: None }) };
    let mut db = ServiceSpec { container: Some(container.into()), ..spec("db", 1) };
    db.update.shares_data = Some(true);
    apply(&mut world, draft("a", &[]), vec![("db".into(), db.clone())]);
    let state = world.replica.state();
    let stored = state.script.current().expect("there is a version");
    for (feature_level, may_start_first) in [(stored.feature_level, true), (None, false)] {
        state.clear_options_newer_than_version(
            Some(&ModuleSet { feature_level, ..stored.clone() }),
            &mut db,
        );
        assert_eq!((db.update.start_first, db.may_start_first()), (true, may_start_first));
    }
}

#[test]
fn the_version_of_a_release_may_go_on_sharing_a_folder_with_docker() {
    let mut world = World::new();
    let mounts = vec![Mount::new(MountSource::Node("/srv/db".into()), "/data".into(), false)];
    let container =
        ContainerSpec { mounts, ..ContainerSpec::new(Image { name: "db".into(), digest: None }) };
    let db = ServiceSpec { container: Some(container.into()), ..spec("db", 1) };
    apply(&mut world, draft("a", &[]), vec![("db".into(), db.clone())]);
    let mut cluster = Cluster::new(1);
    cluster.run("db", db);
    cluster.state.script = world.replica.state().script.clone();
    let node = cluster.newest("db").node;
    assert!(cluster.state.orders_of(node)[0].is_only_writer);
    cluster.state.script.versions[0].feature_level = Some(9);
    assert!(!cluster.state.orders_of(node)[0].is_only_writer);
}

#[test]
fn only_a_difference_makes_a_version_and_a_rollback_has_its_images() {
    let mut world = World::new();
    let with = |byte: u8| {
        let digest = Digest::new([byte; 32]);
        let container =
            Some(ContainerSpec::new(Image { name: "./app".into(), digest: Some(digest) }).into());
        let draft = VersionDraft { images: [("./app".into(), digest)].into(), ..draft("a", &[]) };
        (
            WriteOp::Command(Command::ImageSet {
                name: "./app".into(),
                digest,
                bytes: 1,
                architectures: None,
            }),
            draft,
            vec![("web".into(), ServiceSpec { container, ..spec("a", 0) })],
        )
    };
    for byte in [1, 1, 2, 3, 4, 4] {
        let (push, draft, services) = with(byte);
        write(&mut world, push);
        apply(&mut world, draft, services);
    }
    assert_eq!(history(&mut world).len(), 4);
    assert_eq!(
        world.replica.state().images_of_managers().len(),
        4,
        "the managers keep the image of each version"
    );
    let late = world.ask(
        Principal::Admin,
        WriteOp::Apply { project: ProjectName::FIRST, draft: Box::new(with(9).1) },
    );
    assert!(matches!(late, Answer::Refused { code: "stale", .. }), "{late:?}");
    return_to(&mut world, 1);
    assert_eq!(world.calls[0].1.images.pinned["./app"], Digest::new([1; 32]));

    // An earlier `disco` sends only the modules, and means the newest image.
    write(&mut world, WriteOp::Command(Command::ModulesPut(draft("a", &[]).files)));
    assert_eq!(world.calls[0].1.images.pinned, [].into());
    configure(&mut world, vec![]);
    write(&mut world, WriteOp::Command(Command::ImageRemove("./app".into())));
    let warnings = plan(&mut world, PlanSubject::Rollback(Some(1)), with(1).2).warnings;
    assert!(warnings[0].contains("no longer has the image ./app"), "{warnings:?}");
}

#[test]
fn a_rollback_leaves_a_secret_that_was_set_by_hand() {
    let mut world = World::new();
    apply(&mut world, draft("a", &[("shop-KEY", "1")]), web("a"));
    let planned =
        plan(&mut world, PlanSubject::Draft(Box::new(draft("a", &[("shop-KEY", "2")]))), web("a"));
    assert_eq!(lines(&planned), ["~ secrets of shop  another value: shop-KEY; restarts shop-web"]);
    apply(&mut world, draft("a", &[("shop-KEY", "2")]), web("a"));
    assert_eq!(running(&world), ["a 2"]);
    write(
        &mut world,
        WriteOp::SecretSet {
            project: ProjectName::FIRST,
            name: "shop-KEY".into(),
            value: value("by hand"),
        },
    );
    let planned = plan(&mut world, PlanSubject::Rollback(None), web("a"));
    assert_eq!(
        (lines(&planned), planned.warnings),
        (vec![], vec!["the secret `shop-KEY` keeps the value from `disco secret set`".into()])
    );
    return_to(&mut world, 1);
    configure(&mut world, web("a"));
    assert_eq!(running(&world), ["a by hand"]);
    let planned =
        plan(&mut world, PlanSubject::Draft(Box::new(draft("a", &[("shop-KEY", "1")]))), web("a"));
    assert!(
        lines(&planned)[0].contains("this undoes `disco secret set` of shop-KEY"),
        "{planned:?}"
    );
}

#[test]
fn the_secrets_of_a_stack_go_when_it_and_its_volumes_are_gone() {
    let mut world = World::new();
    write(
        &mut world,
        WriteOp::SecretSet { project: ProjectName::FIRST, name: "mine".into(), value: value("") },
    );
    let mut services = web("a");
    let mounts = vec![Mount::new(MountSource::Volume("data".into()), "/data".into(), false)];
    let container =
        ContainerSpec { mounts, ..ContainerSpec::new(Image { name: "db".into(), digest: None }) };
    services.push((
        "shop-db".into(),
        ServiceSpec { container: Some(container.into()), ..spec("db", 1) },
    ));
    apply(&mut world, draft("a", &[("shop-KEY", "1"), ("shop-OLD", "1")]), services.clone());
    apply(&mut world, draft("a", &[("shop-KEY", "1")]), services.clone());
    assert_eq!(secrets(&world), ["mine", "shop-KEY"]);
    apply(&mut world, draft("nothing", &[]), vec![]);
    assert_eq!(secrets(&world), ["mine", "shop-KEY"], "the data needs its password");
    let QueryResult::Secrets(listed) = world.read(Query::Secrets(ProjectName::FIRST)) else {
        panic!("expected the secrets")
    };
    assert_eq!(listed[1].used_by, ["volume:data"]);
    let number = world.replica.state().volume("data").expect("the volume stays").number;
    write(
        &mut world,
        WriteOp::Command(Command::Volume(VolumeChange::Remove {
            name: "data".into(),
            used: false,
        })),
    );
    assert_eq!(secrets(&world), ["mine", "shop-KEY"], "the data can still be taken back");
    let planned = plan(&mut world, PlanSubject::Rollback(None), services);
    assert!(
        lines(&planned)[0].contains("new, empty volume `data`; its earlier data was removed"),
        "{planned:?}"
    );
    write(
        &mut world,
        WriteOp::Command(Command::Volume(VolumeChange::Delete { number, early: true })),
    );
    world.advance(5_000);
    assert_eq!(secrets(&world), ["mine"]);
}

#[test]
fn a_plan_names_what_crosses_a_border() {
    let mounts = vec![Mount::new(MountSource::Node("/etc".into()), "/host".into(), false)];
    let container = ContainerSpec {
        mounts,
        privileged: true,
        ..ContainerSpec::new(Image { name: "box".into(), digest: None })
    };
    let ports = [80, 5000, 5001, 5002]
        .map(|port| PortSpec { port, public: Some(port), udp: port > 80, at: None, scope: None })
        .to_vec();
    let links = Some([("db".into(), "dbb".into()), ("mail".into(), "other/mail".into())].into());
    let service =
        ServiceSpec { container: Some(container.into()), ports, links, ..web("a").remove(0).1 };
    let planned = plan(
        &mut World::new(),
        PlanSubject::Draft(Box::new(draft("a", &[]))),
        vec![("web".into(), service)],
    );
    let notes = "it is privileged; it writes to the node's /etc; it opens port 80, ports \
                 5000-5002/udp; it links to another project's other/mail; it reads the secret \
                 `shop-KEY`; it waits";
    assert!(lines(&planned)[0].contains(notes), "{:?}", lines(&planned));
    assert!(planned.summary.services["web"].contains("; publishes port 80, ports 5000-5002/udp; "));
    assert_eq!(planned.warnings[0], "service `web` links to `dbb`, but there is no such service");
}

#[test]
fn a_plan_refuses_what_the_state_refuses_with_the_same_words() {
    let many = (0..=SERVICES_MAX).map(|n| (format!("s{n}"), spec("a", 0))).collect();
    let copies = (0..5).map(|n| (format!("s{n}"), spec("a", 1000))).collect();
    let large = "x".repeat(SECRET_BYTES_MAX - PLAIN.len());
    let names: Vec<String> = (0..15).map(|n| format!("shop-{n}")).collect();
    let heavy: Vec<(&str, &str)> =
        names.iter().map(|name| (name.as_str(), large.as_str())).collect();
    for (draft, services, words) in [
        (draft("a", &[]), many, "services, the most is"),
        (draft("a", &[]), copies, "5000 tasks, the most is 4096"),
        (draft("a", &heavy), web("a"), "secrets would take"),
    ] {
        let mut world = World::new();
        write(
            &mut world,
            WriteOp::SecretSet {
                project: ProjectName::FIRST,
                name: "mine".into(),
                value: value(&large),
            },
        );
        let error =
            plan(&mut world, PlanSubject::Draft(Box::new(draft.clone())), services.clone()).error;
        assert!(error.contains(words), "{error}");
        apply(&mut world, draft, services);
        let state = world.replica.state();
        assert_eq!(
            (&state.script.error, state.services.len(), secrets(&world).len()),
            (&error, 0, 1)
        );
    }
}

#[test]
fn a_version_keeps_its_sources_encrypted_and_a_comment_makes_no_new_one() {
    let with = |script, text| VersionDraft { sources: Some(value(text)), ..draft(script, &[]) };
    let mut world = World::new();
    for draft in [with("a", "1"), with("b", "2"), with("b", "3"), draft("b", &[])] {
        apply(&mut world, draft, Vec::new());
    }
    let stored = codec::encode(world.replica.state());
    assert!(!stored.windows(PLAIN.len()).any(|bytes| bytes == PLAIN.as_bytes()));
    for (number, sources) in [(1, Some(value("1"))), (2, Some(value("3"))), (3, None)] {
        let query = Query::VersionFiles(ProjectName::FIRST, number);
        let QueryResult::VersionFiles(files) = world.read(query) else { panic!("expected files") };
        assert_eq!(files.map(|files| files.sources), sources.map(Some), "version {number}");
    }
}

#[test]
fn ten_times_an_ordinary_home_fits_once_the_upgrade_is_finished() {
    let names: Vec<String> = (0..1_500).map(|n| format!("shop-{n}")).collect();
    let secrets: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "1")).collect();
    let service = |n: usize| {
        let env_secrets = Some(
            names[n / 4 * 10..][..10].iter().map(|name| (name.clone(), name.clone())).collect(),
        );
        (format!("shop-{n}"), ServiceSpec { env_secrets, ..spec(&"x".repeat(500), 0) })
    };
    let mut world = World::new();
    let mut before = world.replica.state().clone();
    apply(
        &mut world,
        draft(&"x".repeat(2 * COMMAND_BYTES_MAX), &secrets),
        (0..600).map(service).collect(),
    );
    let state = world.replica.state();
    assert_eq!(
        (state.script.error.as_str(), state.services.len(), self::secrets(&world).len()),
        ("", 600, 1_500)
    );

    // A member with the last release refuses the 129th service, so this one must, too.
    before.feature_level = Some(7);
    let set =
        |n| proposal(Command::ServiceSet { name: format!("s{n}"), spec: Box::new(spec("a", 0)) });
    assert_eq!(
        (0..200).filter(|n| before.apply(100 + n, 1, set(*n)).1 == CommandOutcome::Done).count(),
        128
    );
}

fn proposal(command: Command) -> Proposal {
    Proposal { stamp_ms: 0, term: 1, request: None, command, fence: None, author: None }
}

#[test]
fn pieces_take_effect_only_if_all_of_them_follow_each_other() {
    let whole = codec::encode(&Command::ModulesPut(draft("some text", &[]).files));
    let piece = |from: usize, to: usize| Command::Piece {
        at: from as u64,
        bytes: whole[from..to].into(),
        is_last: to == whole.len(),
    };
    let a = piece(0, 5);
    let b = piece(5, 10);
    let c = piece(10, whole.len());
    let other = Command::StateCheck;
    for (log, versions) in [
        (vec![&a, &b, &c], 1),
        (vec![&a, &b, &a, &b, &c], 1),
        (vec![&a, &b, &other, &c], 0),
        (vec![&a, &c], 0),
        (vec![&b, &c], 0),
    ] {
        let mut state = World::new().replica.state().clone();
        (100..)
            .zip(&log)
            .for_each(|(index, command)| drop(state.apply(index, 1, proposal((*command).clone()))));
        assert_eq!((state.script.versions.len(), &state.pieces), (versions, &None), "{log:?}");
    }
}

#[test]
fn a_plan_for_one_service_keeps_the_secrets_of_the_others() {
    let mut world = World::new();
    let db = vec![("db".to_owned(), spec("db", 1))];
    apply(&mut world, draft("a", &[("shop-KEY", "1")]), [web("a"), db.clone()].concat());
    let mut partial = draft("a", &[]);
    partial.files.insert(disco_model::projects::scope::MODULE.into(), "only db".into());
    assert_eq!(plan(&mut world, PlanSubject::Draft(Box::new(partial)), db).changes, []);
}

#[test]
fn a_batch_gives_nobody_a_further_permission_and_a_refused_one_changes_nothing() {
    let mut world = World::new();
    apply(&mut world, draft("a", &[("shop-KEY", "1")]), web("a"));
    let node = world
        .replica
        .state()
        .nodes
        .ids_of_servers_and_devices()
        .next()
        .expect("it has one")
        .to_string();
    let restart = |name: &str| WriteOp::Command(Command::ServiceRestart(name.into()));
    let script = Principal::Script { term: world.term(), project: ProjectName::FIRST };
    let deployer = Principal::Deploy(ProjectName::FIRST, Default::default());
    for (sender, last, expected) in [
        (Principal::Admin, restart("nothing"), "not_found"),
        (Principal::Admin, WriteOp::NodeRemove(node), "invalid"),
        (Principal::Admin, WriteOp::Command(Command::FeatureLevelRaise(99)), "invalid"),
        (Principal::Admin, WriteOp::Batch(Vec::new()), "invalid"),
        (script, restart("shop-web"), "denied"),
        (deployer.clone(), restart("blog/web"), "denied"),
        (deployer, WriteOp::Command(Command::ServiceRemove("shop-web".into())), "denied"),
    ] {
        let answer = world.ask(sender, WriteOp::Batch(vec![restart("shop-web"), last]));
        assert!(matches!(answer, Answer::Refused { code, .. } if code == expected), "{answer:?}");
    }
    for (name, is_refused) in [("shop-web", false), ("nothing", true)] {
        let answer = world.ask(Principal::Admin, WriteOp::DryRun(vec![restart(name)]));
        assert_eq!(matches!(answer, Answer::Refused { .. }), is_refused, "{answer:?}");
    }
    world.advance(5_000);
    assert_eq!(world.started, 1);
}

#[test]
fn a_plan_says_whether_an_apply_would_only_repeat_the_last_one() {
    let version = |script, key| draft(script, &[("shop-KEY", key)]);
    let repeats = |world: &mut World, draft: VersionDraft| {
        plan(world, PlanSubject::Draft(Box::new(draft)), web("one")).same_as_version.is_some()
    };
    let mut world = World::new();
    assert!(!repeats(&mut world, version("1", "a")));
    apply(&mut world, version("1", "a"), web("one"));
    assert!(repeats(&mut world, version("1", "a")));
    assert!(!repeats(&mut world, version("another hook", "a")));
    assert!(!repeats(&mut world, version("1", "b")));

    let change = ProjectChange::ServicesStop(vec!["shop-web".into()]);
    write(&mut world, WriteOp::Command(Command::Project { project: ProjectName::FIRST, change }));
    world.advance(2_000);
    assert!(!repeats(&mut world, version("1", "a")), "an apply starts the service");
    apply(&mut world, version("1", "a"), web("one"));
    assert!(repeats(&mut world, version("1", "a")));
}

#[test]
fn a_version_keeps_its_first_plan_without_the_values_of_secrets() {
    let stored_plan = |world: &World, number| {
        let version = world.replica.state().script.with_number(number);
        version.and_then(|it| it.plan.clone()).expect("the version has a plan")
    };
    let mut world = World::new();
    apply(&mut world, draft("1", &[("shop-KEY", "hunter1")]), web("a"));
    for _ in 0..2 {
        apply(&mut world, draft("2", &[("shop-KEY", "hunter2")]), web("b"));
    }
    return_to(&mut world, 1);
    configure(&mut world, web("a"));

    let plans = [1, 2].map(|number| stored_plan(&world, number));
    assert!(plans[0].starts_with("+ service shop-web: 1 replica of `a`"), "{plans:?}");
    assert!(plans[1].starts_with("~ service shop-web: command a -> b"), "{plans:?}");
    assert!(plans[1].contains("another value: shop-KEY"), "{plans:?}");
    assert!(!plans.concat().contains("hunter"), "{plans:?}");

    let name = |number| format!("{}{number}", "s".repeat(40));
    let many = (0..80).map(|number| (name(number), spec("a", 0))).collect();
    apply(&mut world, draft("3", &[]), many);
    let plan = stored_plan(&world, 3);
    let (lines, note) = plan.rsplit_once("and ").expect("it counts the omitted lines");
    assert!(lines.len() <= STORED_PLAN_BYTES_MAX && note.ends_with(" more\n"), "{plan}");

    // A password moves from the script into a secret.
    let env = [("KEY".into(), "hunter3".into())].into();
    let plain = vec![("shop-web".into(), ServiceSpec { env, ..spec("a", 1) })];
    apply(&mut world, draft("4", &[]), plain);
    apply(&mut world, draft("5", &[("shop-KEY", "hunter3")]), web("a"));
    let plan = stored_plan(&world, 5);
    assert!(plan.contains(r#"env.KEY changes to secret("shop-KEY")"#), "{plan}");
    assert!(!plan.contains("hunter"), "{plan}");
}
