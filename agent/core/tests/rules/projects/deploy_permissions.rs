//! Tests what the modules of a deploy certificate may declare: in the plan, when they are applied,
//! in hooks, and after a rollback.

use crate::support::single_node::{World, spec};
use disco_model::{
    base::{digest::Digest, ids::RequestTicket},
    cluster::settings::SettingsChange,
    command::{Command, ProjectChange},
    io::Input,
    network::public::{PublicName, PublicSpec},
    projects::{
        permissions::Permissions,
        project::ProjectName,
        script::{Declaration, ScriptHook, ScriptReport},
        version::{PlanSubject, VersionDraft},
    },
    query::{Answer, ApplyPlan, Principal, Query, Request, WriteOp},
    services::{
        container::{ContainerSpec, Image, Mount, MountSource},
        container_options::{ContainerOptions, Ulimit},
        service::{Replicas, ServiceSpec},
    },
    volumes::{
        backup_options::{BackupOptions, Bucket},
        nfs::NfsShare,
    },
};

pub fn blog() -> ProjectName {
    ProjectName::parse("blog").expect("the name is valid")
}

pub fn deployer(project: &ProjectName, allow: &str) -> Principal {
    Principal::Deploy(
        project.clone(),
        Some(Permissions::parse(allow).expect("the permissions exist")),
    )
}

pub fn container(change: impl FnOnce(&mut ContainerSpec)) -> ServiceSpec {
    let mut container =
        ContainerSpec::new(Image { name: "box".into(), digest: Some(Digest::new([1; 32])) });
    change(&mut container);
    ServiceSpec { container: Some(container.into()), ..ServiceSpec::default() }
}

pub fn ordinary() -> ServiceSpec {
    container(|_| ())
}

pub fn privileged() -> ServiceSpec {
    container(|container| container.privileged = true)
}

pub fn public(name: &str) -> ServiceSpec {
    let names = vec![PublicName::parse(name).expect("the name is valid")];
    ServiceSpec { public: Some(PublicSpec { names, ..PublicSpec::default() }.into()), ..ordinary() }
}

pub fn web(spec: ServiceSpec) -> Declaration {
    Declaration { services: [("web".into(), spec)].into(), ..Declaration::default() }
}

/// Answers the calls of scripts until none is due. Returns the rights with which `configure` ran.
pub fn run_scripts(world: &mut World, declaration: &Declaration) -> Option<Permissions> {
    assert_eq!(world.hook(), Some(ScriptHook::Configure));
    let permissions = world.calls.iter().next().and_then(|(_, call)| call.modules.permissions);
    while let Some(hook) = world.hook() {
        world.answer(Ok(ScriptReport {
            declared: (hook == ScriptHook::Configure).then(|| declaration.clone()),
            ..ScriptReport::default()
        }));
        world.advance(10);
    }
    permissions
}

/// Modules that differ from all earlier ones.
pub fn draft(world: &World) -> VersionDraft {
    VersionDraft {
        files: [("cluster.js".into(), format!("// {}", world.asked))].into(),
        ..VersionDraft::default()
    }
}

/// The error of the plan.
fn plan(
    world: &mut World,
    principal: &Principal,
    project: &ProjectName,
    of: PlanSubject,
    declaration: &Declaration,
) -> String {
    whole_plan(world, principal, project, of, declaration).error
}

pub fn whole_plan(
    world: &mut World,
    principal: &Principal,
    project: &ProjectName,
    of: PlanSubject,
    declaration: &Declaration,
) -> ApplyPlan {
    world.asked += 1;
    let ticket = RequestTicket(world.asked);
    let request = Request::Plan { project: project.clone(), subject: of };
    world.input(Input::Request { ticket, principal: principal.clone(), request });
    run_scripts(world, declaration);
    match world.answers.remove(&ticket.0) {
        Some(Answer::Planned(plan)) => *plan,
        other => panic!("{other:?}"),
    }
}

fn error_of(world: &mut World, project: &ProjectName) -> String {
    world
        .status(Query::Status)
        .projects
        .into_iter()
        .find(|view| view.project == *project)
        .expect("the project exists")
        .error
}

/// Plans, and applies whatever the plan says. Returns the error, which must be the same in both.
pub fn apply(
    world: &mut World,
    principal: &Principal,
    project: &ProjectName,
    declaration: &Declaration,
) -> String {
    let draft = draft(world);
    let planned =
        plan(world, principal, project, PlanSubject::Draft(Box::new(draft.clone())), declaration);
    let answer = world
        .ask(principal.clone(), WriteOp::Apply { project: project.clone(), draft: draft.into() });
    assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
    run_scripts(world, declaration);
    let applied = error_of(world, project);
    assert!(
        applied.contains(&planned) && applied.is_empty() == planned.is_empty(),
        "the plan: {planned}\nthe apply: {applied}"
    );
    planned
}

fn by_hook(world: &mut World, project: &ProjectName, command: Command) -> String {
    match world.ask(
        Principal::Script { term: world.term(), project: project.clone() },
        WriteOp::Command(command),
    ) {
        Answer::Written { .. } => String::new(),
        Answer::Refused { why, .. } => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn each_way_beyond_an_ordinary_container_needs_its_permission_in_the_plan_the_apply_and_a_hook() {
    let share = MountSource::Nfs(NfsShare { source: "nas:/x".into(), options: String::new() });
    let folder = |path: &str, read_only| {
        container(|c| {
            c.mounts.push(Mount::new(MountSource::Node(path.into()), "/x".into(), read_only))
        })
    };
    let around =
        |surroundings: ContainerOptions| container(|c| c.extra_options = Some(surroundings.into()));
    let external = |address: &str| ServiceSpec {
        external: Some(address.into()),
        replicas: Replicas::Count(0),
        ..ServiceSpec::default()
    };
    let link =
        |to: &str| ServiceSpec { links: Some([("db".into(), to.into())].into()), ..ordinary() };
    let network =
        |name: &str| ServiceSpec { networks: Some([(name.into(), vec![])].into()), ..ordinary() };
    let dns = |server: &str| {
        container(|c| {
            c.extra_options
                .get_or_insert_default()
                .network
                .get_or_insert_default()
                .dns
                .push(server.into())
        })
    };
    let limit = Ulimit { soft: Some(9), hard: Some(9) };
    let table = [
        (ordinary(), ""),
        (container(|c| c.capabilities_added.push("CHOWN".into())), ""),
        (folder("/etc/localtime", true), ""),
        (external("10.0.0.9:5432"), ""),
        (link("db"), ""),
        (public("blog.example.org"), ""),
        (spec("sleep", 1), "processes"),
        (privileged(), "node"),
        (container(|c| c.capabilities_added.push("SYS_ADMIN".into())), "node"),
        (container(|c| c.capabilities_added.push("ALL".into())), "node"),
        (container(|c| c.devices.push("/dev/sda".into())), "node"),
        (container(|c| c.host_network = true), "node"),
        (container(|c| c.host_pids = true), "node"),
        (folder("/etc", true), "node"),
        (folder("/dev/null", true), "node"),
        (folder("/dev/net/tun", true), "node"),
        (container(|c| c.capabilities_added.push("NET_ADMIN".into())), "node"),
        (container(|c| c.capabilities_added.push("MKNOD".into())), "node"),
        (container(|c| c.mounts.push(Mount::new(share, "/x".into(), true))), "node"),
        (folder("/etc/localtime", false), "node"),
        (around(ContainerOptions { unconfined: true, ..ContainerOptions::default() }), "node"),
        (
            around(ContainerOptions {
                tmpfs: [("/t".into(), "dev".into())].into(),
                ..ContainerOptions::default()
            }),
            "node",
        ),
        (
            around(ContainerOptions {
                limits: [("rtprio".into(), limit)].into(),
                ..ContainerOptions::default()
            }),
            "node",
        ),
        (external("127.0.0.1:5432"), "node"),
        (external("localhost:5432"), "node"),
        (network("back"), ""),
        (dns("192.0.2.53"), ""),
        (dns("127.0.0.53"), "node"),
        (network("/back"), "projects"),
        (network("shop/back"), "projects"),
        (link("/web"), "projects"),
        (link("shop/db"), "projects"),
        (container(|c| c.image.name = "shop/./app".into()), "projects"),
        (container(|c| c.image.name = "docker.io/shop/./site:files".into()), "projects"),
        (public("example.org/login"), "projects"),
    ];
    for (spec, needed) in table {
        let mut world = World::new();
        let project = blog();
        assert_eq!(
            apply(&mut world, &Principal::Admin, &ProjectName::FIRST, &web(public("example.org"))),
            ""
        );
        let others = ["run", "processes", "node", "projects", "cluster"]
            .map(|word| if word == needed { "" } else { word })
            .join(",");
        let lacking = deployer(&project, if needed.is_empty() { "" } else { &others });
        let is_right = |error: &str| {
            if needed.is_empty() {
                error.is_empty()
            } else {
                error.contains(&format!("--allow {needed}`"))
            }
        };
        assert_eq!(apply(&mut world, &lacking, &project, &Declaration::default()), "");
        let mut named = spec.clone();
        project.use_full_names(&mut named);
        let change = ProjectChange::ServiceSet { name: "blog/web".into(), spec: named.into() };
        let error =
            by_hook(&mut world, &project, Command::Project { project: project.clone(), change });
        assert!(is_right(&error), "{spec:?}: {error}");
        let error = apply(&mut world, &lacking, &project, &web(spec.clone()));
        assert!(is_right(&error), "{spec:?}: {error}");
        assert_eq!(
            world.status(Query::Status).services.len(),
            1 + usize::from(needed.is_empty()),
            "{spec:?}"
        );
        for allowed in [deployer(&project, needed), Principal::Deploy(project.clone(), None)] {
            assert_eq!(apply(&mut world, &allowed, &project, &web(spec.clone())), "", "{spec:?}");
        }
    }
}

#[test]
fn the_cluster_itself_needs_a_permission_and_a_disk_an_administrator() {
    let mut world = World::new();
    let first = ProjectName::FIRST;
    let nodes = |max| Declaration {
        settings: SettingsChange { max_nodes: Some(max), ..Default::default() },
        ..Declaration::default()
    };
    let with = |backups: BackupOptions| Declaration { backups: Some(backups.into()), ..nodes(9) };
    let bucket = Bucket {
        path: "copies".into(),
        endpoint: "https://s3.example.org".into(),
        region: "r".into(),
        key: "key".into(),
        key_owner: None,
    };
    let bucket = with(BackupOptions { bucket: Some(bucket), ..BackupOptions::default() });
    assert_eq!(apply(&mut world, &Principal::Admin, &first, &nodes(9)), "");
    let plain = deployer(&first, "");
    assert_eq!(
        apply(&mut world, &plain, &first, &nodes(9)),
        "",
        "options that stay need no permission"
    );
    assert!(by_hook(&mut world, &first, Command::Scale(1)).contains("--allow cluster"));
    let set = Command::ServiceSet { name: "web".into(), spec: privileged().into() };
    assert!(by_hook(&mut world, &first, set).contains("--allow node"));
    for declaration in [nodes(10), bucket] {
        assert!(apply(&mut world, &plain, &first, &declaration).contains("--allow cluster"));
        assert_eq!(apply(&mut world, &deployer(&first, "cluster"), &first, &declaration), "");
    }
    assert_eq!(by_hook(&mut world, &first, Command::Scale(1)), "");
    let disk = with(BackupOptions { disks: [("db".into(), 1)].into(), ..BackupOptions::default() });
    assert!(
        apply(&mut world, &deployer(&first, "cluster"), &first, &disk)
            .contains("may not add a `disk`")
    );
}

#[test]
fn modules_have_the_rights_of_their_certificate_however_they_are_sent() {
    let mut world = World::new();
    let project = blog();
    for (principal, permissions) in
        [(deployer(&project, "node"), Permissions::parse("node")), (Principal::Admin, None)]
    {
        let change = ProjectChange::ModulesPut(draft(&world).files);
        world.ask(
            principal,
            WriteOp::Command(Command::Project { project: project.clone(), change }),
        );
        assert_eq!(run_scripts(&mut world, &Declaration::default()), permissions);
    }
    world.ask(
        deployer(&ProjectName::FIRST, ""),
        WriteOp::Command(Command::ModulesPut(draft(&world).files)),
    );
    assert_eq!(run_scripts(&mut world, &Declaration::default()), Permissions::parse(""));
}

#[test]
fn a_rollback_gains_no_rights_and_takes_none_from_the_stored_version() {
    let mut world = World::new();
    let project = blog();
    let limited = deployer(&project, "");
    let back = |change| WriteOp::Command(Command::Project { project: blog(), change });
    assert_eq!(apply(&mut world, &Principal::Admin, &project, &web(privileged())), "");
    assert_eq!(apply(&mut world, &limited, &project, &Declaration::default()), "");
    assert!(
        plan(&mut world, &limited, &project, PlanSubject::Rollback(None), &web(privileged()))
            .contains("--allow node")
    );
    world.ask(limited.clone(), back(ProjectChange::ModulesRollback));
    assert_eq!(run_scripts(&mut world, &web(privileged())), Permissions::parse(""));
    assert!(
        error_of(&mut world, &project).contains("--allow node")
            && world.status(Query::Status).services.is_empty()
    );

    world.ask(Principal::Admin, back(ProjectChange::ReturnTo(1)));
    assert_eq!(run_scripts(&mut world, &web(privileged())), None);
    assert_eq!(world.service("blog/web").record.spec().node_privileges().len(), 1);
    world.ask(Principal::Admin, back(ProjectChange::ReturnTo(2)));
    assert_eq!(
        run_scripts(&mut world, &Declaration::default()),
        Permissions::parse(""),
        "these modules are not the administrator's"
    );
    world.ask(limited, back(ProjectChange::ReturnTo(1)));
    assert_eq!(run_scripts(&mut world, &web(privileged())), Permissions::parse(""));
}

#[test]
fn an_administrator_can_return_from_more_rights_to_the_version_of_a_deploy_certificate() {
    let mut world = World::new();
    let project = blog();
    assert_eq!(apply(&mut world, &deployer(&project, ""), &project, &web(ordinary())), "");
    assert_eq!(apply(&mut world, &Principal::Admin, &project, &web(privileged())), "");
    assert_eq!(
        plan(
            &mut world,
            &Principal::Admin,
            &project,
            PlanSubject::Rollback(None),
            &web(ordinary())
        ),
        ""
    );
    world.ask(
        Principal::Admin,
        WriteOp::Command(Command::Project { project: blog(), change: ProjectChange::ReturnTo(1) }),
    );
    run_scripts(&mut world, &web(ordinary()));
    assert_eq!(
        (
            error_of(&mut world, &project).as_str(),
            world.service("blog/web").record.spec().node_privileges()
        ),
        ("", vec![])
    );
}

#[test]
fn a_service_cannot_be_brought_back_to_rights_that_an_administrator_gave_it() {
    let mut world = World::new();
    let project = blog();
    let limited = deployer(&project, "");
    let back = || Command::ServiceRollback("blog/web".into());
    // Without tasks, each version is complete at once.
    let idle = |spec| web(ServiceSpec { replicas: Replicas::Count(0), ..spec });
    assert_eq!(apply(&mut world, &Principal::Admin, &project, &idle(privileged())), "");
    assert!(
        apply(&mut world, &limited, &project, &idle(ordinary()))
            .contains("which at present is privileged")
    );
    let scale = Command::ServiceScale { name: "blog/web".into(), replicas: 1 };
    assert!(
        by_hook(&mut world, &project, scale).contains("not the deployed version"),
        "refused modules change nothing"
    );
    assert_eq!(apply(&mut world, &Principal::Admin, &project, &idle(ordinary())), "");
    world.advance(1_000);
    assert!(world.service("blog/web").record.rollback_target().is_some());
    assert_eq!(apply(&mut world, &limited, &project, &idle(ordinary())), "");
    assert!(by_hook(&mut world, &project, back()).contains("no earlier version"));
}

#[test]
fn another_project_uses_the_role_of_the_nodes_only_for_the_bucket_of_the_first_one() {
    let with = |path: &str| {
        let bucket = Bucket {
            path: path.into(),
            endpoint: "https://s3.example.org".into(),
            region: "r".into(),
            key: String::new(),
            key_owner: None,
        };
        Declaration {
            backups: Some(
                BackupOptions { bucket: Some(bucket), ..BackupOptions::default() }.into(),
            ),
            ..Declaration::default()
        }
    };
    assert_eq!(with("own").feature_level(), 8, "earlier releases refuse a bucket without a key");
    let mut world = World::new();
    let plain = deployer(&blog(), "");
    assert!(
        apply(&mut world, &plain, &blog(), &with("other")).contains("needs the cluster's bucket")
    );
    assert_eq!(apply(&mut world, &Principal::Admin, &ProjectName::FIRST, &with("own")), "");
    assert_eq!(apply(&mut world, &plain, &blog(), &with("other")), "");
    assert_eq!(
        world.replica.state().script_of(&blog()).and_then(|script| script.backups.clone()),
        with("own").backups
    );
    assert!(world.status(Query::Status).problem_texts().is_empty(), "no key is missing");
}

#[test]
fn sharing_the_network_of_a_task_needs_the_permissions_of_that_task() {
    let mut world = World::new();
    let project = blog();
    let linked = ServiceSpec {
        links: Some([("db".into(), "shop/db".into())].into()),
        command: vec!["a".into()],
        ..ordinary()
    };
    assert_eq!(apply(&mut world, &Principal::Admin, &project, &web(linked)), "");
    let mut declaration = web(ordinary());
    let mode = Some(disco_model::network::network_options::NetworkMode::Service("web".into()));
    declaration.services.insert(
        "guest".into(),
        container(|c| {
            c.extra_options.get_or_insert_default().network.get_or_insert_default().mode = mode
        }),
    );
    let error = apply(&mut world, &deployer(&project, ""), &project, &declaration);
    assert!(error.contains("--allow projects`"), "{error}");
}

#[test]
fn a_negative_oom_score_is_ignored_with_a_warning_without_the_permission_node() {
    for (allow, score, given) in
        [("", -500, None), ("", 500, Some(500)), ("node", -500, Some(-500))]
    {
        let mut world = World::new();
        let principal = deployer(&blog(), allow);
        let options =
            ContainerOptions { oom_score_adj: Some(score), ..ContainerOptions::default() };
        let declared = web(container(|container| container.extra_options = Some(options.into())));
        let subject = PlanSubject::Draft(Box::new(draft(&world)));
        let warnings = whole_plan(&mut world, &principal, &blog(), subject, &declared).warnings;
        assert_eq!(warnings.concat().contains("oom_score_adj"), given.is_none(), "{warnings:?}");
        assert_eq!(apply(&mut world, &principal, &blog(), &declared), "");
        world.advance(1_000);
        let scores = world.running.values().map(|order| order.spec.oom_score_adj());
        assert_eq!(scores.collect::<Vec<_>>(), [given]);
    }
}
