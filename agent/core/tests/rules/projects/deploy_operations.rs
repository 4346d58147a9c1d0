//! Tests what a deploy certificate may do besides applying, and what it sees of the cluster.

use super::deploy_permissions::{
    apply, blog, container, deployer, draft, ordinary, privileged, public, run_scripts, web,
    whole_plan,
};
use crate::support::single_node::{World, spec};
use disco_model::{
    base::digest::Digest,
    command::{Command, ProjectChange},
    network::network_options::NetworkMode,
    projects::{
        change::RunRequest,
        project::ProjectName,
        scope::MODULE,
        script::Declaration,
        secret::BACKUP_KEY,
        version::{PlanSubject, VersionDraft},
    },
    query::{Answer, Principal, Query, QueryResult, Request, StatusView, WriteOp},
    services::{
        container::{Mount, MountSource},
        service::ServiceSpec,
    },
};

const FIRST: ProjectName = ProjectName::FIRST;

/// The reason for a refusal; empty if the request was accepted.
fn refusal(answer: Answer) -> String {
    match answer {
        Answer::Refused { why, .. } => why,
        Answer::Written { .. } | Answer::Allowed | Answer::Hooks(_) => String::new(),
        other => panic!("{other:?}"),
    }
}

fn mounting(source: MountSource) -> ServiceSpec {
    container(|it| it.mounts.push(Mount::new(source, "/data".into(), false)))
}

fn member(network: &str) -> ServiceSpec {
    ServiceSpec { networks: Some([(network.into(), vec![])].into()), ..ordinary() }
}

fn with_scope(world: &World, scope: &str) -> Box<VersionDraft> {
    let mut draft = draft(world);
    draft.files.insert(MODULE.into(), scope.into());
    draft.into()
}

fn in_blog(change: ProjectChange) -> WriteOp {
    WriteOp::Command(Command::Project { project: blog(), change })
}

/// Tries each way to operate `blog/web`, and returns the refusals.
fn operate(world: &mut World, caller: &Principal) -> Vec<String> {
    let name = || "blog/web".to_owned();
    let task = world.service("blog/web").tasks[0].number;
    let mut refusals = vec![refusal(world.request(caller.clone(), Request::TaskAccess(task)))];

    for op in [
        WriteOp::Command(Command::ServiceRun(name())),
        WriteOp::Batch(vec![WriteOp::Command(Command::ServiceRestart(name()))]),
        WriteOp::DryRun(vec![WriteOp::Command(Command::ServiceRestart(name()))]),
        in_blog(ProjectChange::ServicesStart(vec![name()])),
        in_blog(ProjectChange::ServicesRecreate(vec![name()])),
        in_blog(ProjectChange::StopTimeout { services: vec![name()], ms: 1 }),
    ] {
        refusals.push(refusal(world.ask(caller.clone(), op)));
    }
    refusals
}

#[test]
fn a_certificate_operates_only_the_services_that_it_could_declare() {
    let guest = container(|it| {
        let network = it.extra_options.get_or_insert_default().network.get_or_insert_default();
        network.mode = Some(NetworkMode::Service("vpn".into()));
    });
    let linked =
        ServiceSpec { links: Some([("db".into(), "shop/db".into())].into()), ..ordinary() };
    for (service, needed) in [
        (ordinary(), ""),
        (privileged(), "node"),
        (mounting(MountSource::Node("/srv".into())), "node"),
        (guest, "node"),
        (spec("sleep", 1), "processes"),
        (member("/shared"), "projects"),
        (linked, "projects"),
        (mounting(MountSource::Volume("shop/data".into())), "projects"),
    ] {
        let mut world = World::new();
        let mut declared = web(service);
        declared.services.insert("vpn".into(), privileged());
        assert_eq!(apply(&mut world, &Principal::Admin, &blog(), &declared), "");
        world.advance(10_000);

        let mut refused = vec![
            (Principal::Reader, "disco ca issue".to_owned()),
            (deployer(&FIRST, "run,node,processes,projects"), "disco ca issue NAME".to_owned()),
        ];
        if !needed.is_empty() {
            refused.push((deployer(&blog(), ""), format!("--allow {needed}`")));
        }
        let before = world.replica.applied();
        for (caller, login) in refused {
            let refusals = operate(&mut world, &caller);
            assert!(refusals.iter().all(|why| why.contains(&login)), "{caller:?}: {refusals:?}");
        }
        assert_eq!(world.replica.applied(), before, "a refusal changes nothing");

        assert_eq!(operate(&mut world, &deployer(&blog(), needed)).concat(), "", "{declared:?}");
    }
}

#[test]
fn a_certificate_lists_its_hooks_and_pulls_no_image_for_a_privileged_service() {
    let mut world = World::new();
    let ci = || deployer(&blog(), "");
    let pull =
        || in_blog(ProjectChange::ImagesPulled([("box".into(), Digest::new([2; 32]))].into()));
    assert_eq!(apply(&mut world, &Principal::Admin, &blog(), &web(ordinary())), "");

    assert_eq!(refusal(world.request(ci(), Request::Hooks(blog()))), "");
    let call = Request::RunHook { project: blog(), name: "1".into(), subject: String::new() };
    for request in [Request::Hooks(FIRST), call] {
        assert!(refusal(world.request(ci(), request)).contains("disco ca issue NAME"));
    }

    assert_eq!(refusal(world.ask(ci(), pull())), "");
    assert_eq!(apply(&mut world, &Principal::Admin, &blog(), &web(privileged())), "");
    assert!(refusal(world.ask(ci(), pull())).contains("--allow node"));
}

#[test]
fn a_run_of_a_certificate_differs_from_its_plan_only_in_harmless_flags() {
    let mut world = World::new();
    let ci = deployer(&blog(), "");
    let subject = PlanSubject::Draft(with_scope(&world, "only web"));
    let plan = whole_plan(&mut world, &ci, &blog(), subject, &web(ordinary()));
    let planned = plan.chosen.expect("the cluster knows scopes")["blog/web"].clone();
    let mut run = |spec| {
        let run = Box::new(RunRequest {
            service: "blog/web".into(),
            spec,
            secrets: Default::default(),
            has_ports: false,
            is_detached: None,
        });
        let (secrets, compositions) = Default::default();
        refusal(world.ask(ci.clone(), WriteOp::Run { project: blog(), run, secrets, compositions }))
    };

    let env_secrets = Some([("KEY".into(), BACKUP_KEY.into())].into());
    for (spec, reason) in [
        (privileged(), "--allow node"),
        (mounting(MountSource::Node("/".into())), "--allow node"),
        (member("shared"), "--allow projects"),
        (ServiceSpec { env_secrets, ..planned.clone() }, "disco ca issue NAME"),
        (ServiceSpec { memory: Some(1 << 30), ..planned.clone() }, "has not planned"),
    ] {
        let why = run(spec);
        assert!(why.contains(reason), "{reason}: {why}");
    }
    let mut renamed = planned.clone();
    renamed.container.as_mut().expect("a container").hostname = Some("other".into());
    assert_eq!(run(renamed), "");
    assert_eq!(
        run(ServiceSpec { user: Some("root".into()), cwd: Some("/".into()), ..planned }),
        ""
    );
}

#[test]
fn a_deploy_that_would_leave_a_shared_network_or_volume_is_refused() {
    let volume = mounting(MountSource::Volume("shared".into()));
    for (scope, other, own, is_shared) in [
        ("network shared", member("shared"), member("shared"), true),
        ("volume shared", volume.clone(), volume.clone(), true),
        ("network shared", ordinary(), member("shared"), false),
        ("volume shared", ordinary(), volume.clone(), false),
    ] {
        let mut world = World::new();
        assert_eq!(apply(&mut world, &Principal::Admin, &FIRST, &web(other)), "");
        let deploy = |world: &mut World, caller: Principal, declared: &Declaration| {
            world.advance(3_000);
            let draft = with_scope(world, scope);
            let subject = PlanSubject::Draft(draft.clone());
            let planned = whole_plan(world, &caller, &blog(), subject, declared).error;
            world.ask(caller, WriteOp::Apply { project: blog(), draft });
            run_scripts(world, declared);
            planned
        };
        let declared = web(own);
        assert_eq!(deploy(&mut world, Principal::Admin, &declared), "");
        let before = world.service("blog/web").record.spec().clone();

        let error = deploy(&mut world, deployer(&blog(), ""), &declared);
        assert_eq!(error.is_empty(), !is_shared, "{scope}: {error}");
        if is_shared {
            assert!(error.contains("would lose") && error.contains("--allow projects"), "{error}");
            assert_eq!(world.service("blog/web").record.spec(), &before);
            assert_eq!(deploy(&mut world, deployer(&blog(), "projects"), &declared), "");
        }

        // Leaving on purpose needs no permission, and a project that runs apart stays apart.
        assert_eq!(deploy(&mut world, deployer(&blog(), ""), &web(ordinary())), "");
        assert_eq!(deploy(&mut world, deployer(&blog(), ""), &declared), "");
    }
}

fn status_of(world: &mut World, project: &ProjectName) -> StatusView {
    let read = Request::Read { stale: true, query: Query::Status };
    match world.request(deployer(project, ""), read) {
        Answer::Read { view: QueryResult::Status(status), .. } => *status,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_certificate_sees_the_problems_of_its_project_and_nothing_of_others() {
    let mut world = World::new();
    let shop = ProjectName::parse("shop").expect("the name is valid");
    let unplaced = ServiceSpec { labels: [("disk".into(), "none".into())].into(), ..ordinary() };
    let mut declared = web(public("shop.example.org"));
    declared.services.insert("db".into(), mounting(MountSource::Volume("data".into())));
    declared.services.insert("stuck".into(), unplaced);
    assert_eq!(apply(&mut world, &Principal::Admin, &shop, &declared), "");
    assert_eq!(apply(&mut world, &Principal::Admin, &blog(), &web(ordinary())), "");
    world.advance(60_000);

    assert!(status_of(&mut world, &shop).problem_texts().concat().contains("shop/stuck"));
    for project in [blog(), FIRST] {
        let status = status_of(&mut world, &project);
        assert!(
            status.problems.is_empty() && !format!("{status:?}").contains("shop"),
            "{status:?}"
        );
    }

    for (caller, ports) in [(Principal::Admin, 2), (deployer(&blog(), ""), 0)] {
        let subject = PlanSubject::Draft(draft(&world).into());
        let plan = whole_plan(&mut world, &caller, &blog(), subject, &web(ordinary()));
        assert_eq!(plan.open_ports.len(), ports);
    }
}
