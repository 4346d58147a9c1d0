//! No deploy opens a site that is meant to be protected: not at a published port, and not as an
//! environment.

use crate::{
    network::shared_networks::guest,
    projects::{
        deploy_permissions::{container, draft, ordinary},
        deploys::written,
    },
    support::single_node::{World, config},
};
use disco_core::logic::replica::Config;
use disco_model::{
    base::ids::Now,
    command::{Command, ProjectChange},
    network::public::{PublicName, PublicRoute, PublicSpec},
    problem::Problem,
    projects::{
        project::ProjectName,
        scope::{MODULE, VersionScope},
        script::{Declaration, Evaluation, ScriptHook, ScriptReport},
        version::{PlanSubject, VersionDraft},
    },
    query::{Answer, Principal, Query, Request, WriteOp},
    services::service::{PortSpec, ServiceSpec},
};

const STAGING: &str = "production /\nproduction-stack shop\n";

fn world_at(address: &str) -> World {
    let config = Config { address: address.into(), ..config(true) };
    World::boot(config, Default::default(), Now { mono: 1000, wall: 1_000_000 }, Default::default())
}

fn server() -> World {
    world_at("203.0.113.1:1")
}

/// A service with `ports` like `80`, `8080:80`, `::1@8080:80` and `8080:80/udp`, and `routes` like
/// `a.org/admin:9000`. A route that ends with `!` has a password.
fn site(ports: &str, routes: &str) -> ServiceSpec {
    let port = |text: &str| {
        let (at, text) = text.split_once('@').map_or((None, text), |(at, it)| (Some(at), it));
        let (public, text) = text.split_once(':').map_or((None, text), |(n, it)| (Some(n), it));
        PortSpec {
            port: text.trim_end_matches("/udp").parse().unwrap(),
            public: public.map(|number| number.parse().unwrap()),
            udp: text.ends_with("/udp"),
            at: at.map(String::from),
            scope: None,
        }
    };
    let route = |text: &str| {
        let password = text.ends_with('!').then(|| "visitors".to_owned());
        let mut parts = text.trim_end_matches('!').split(':');
        let names = vec![PublicName::parse(parts.next().unwrap()).unwrap()];
        let port = parts.next().map(|port| port.parse().unwrap());
        PublicRoute { names, port, password, ..PublicRoute::default() }
    };
    let routes = Vec::from_iter(routes.split_whitespace().map(route));
    ServiceSpec {
        ports: ports.split_whitespace().map(port).collect(),
        public: (!routes.is_empty()).then(|| PublicSpec::from_routes(routes).into()),
        ..ordinary()
    }
}

fn one(name: &str, spec: ServiceSpec) -> Declaration {
    Declaration { services: [(name.into(), spec)].into(), ..Declaration::default() }
}

fn answer_scripts(world: &mut World, scope: &str, declaration: &Declaration) {
    while let Some(hook) = world.hook() {
        let mut report = ScriptReport::default();
        if hook == ScriptHook::Configure {
            let mut selected = declaration.clone();
            VersionScope::parse(scope).retain_selected(&mut selected.services);
            report.declared = Some(selected);
            report.evaluation = Some(Box::new(Evaluation {
                declaration: declaration.clone(),
                warnings: Vec::new(),
                fingerprint: 0,
                has_hooks: false,
                responses: None,
            }));
        }
        world.answer(Ok(report));
        world.advance(10);
    }
}

/// Returns the plan's warnings, or why it is refused.
fn plan(
    world: &mut World,
    project: &ProjectName,
    subject: PlanSubject,
    scope: &str,
    declaration: &Declaration,
) -> Result<String, String> {
    let ticket = world.send(Request::Plan { project: project.clone(), subject });
    answer_scripts(world, scope, declaration);
    match world.answers.remove(&ticket) {
        Some(Answer::Planned(plan)) if plan.error.is_empty() => Ok(plan.warnings.join("\n")),
        Some(Answer::Planned(plan)) => Err(plan.error),
        Some(Answer::Refused { why, .. }) => Err(why),
        other => panic!("{other:?}"),
    }
}

fn scoped(world: &World, scope: &str) -> VersionDraft {
    let mut draft = draft(world);
    draft.files.insert(MODULE.into(), scope.into());
    draft
}

/// Plans, and applies whatever the plan says. Returns the error, which must be the same in both.
fn deploy(world: &mut World, project: &str, scope: &str, declaration: &Declaration) -> String {
    let project = ProjectName::parse(project).unwrap();
    let draft = scoped(world, scope);
    let planned =
        plan(world, &project, PlanSubject::Draft(draft.clone().into()), scope, declaration);
    let planned = planned.err().unwrap_or_default();
    let apply = WriteOp::Apply { project: project.clone(), draft: draft.into() };
    written(world.ask(Principal::Admin, apply)).unwrap();
    answer_scripts(world, scope, declaration);
    world.advance(3_000);
    let applied = &world.replica.state().script_of(&project).unwrap().error;
    assert!(
        applied.contains(&planned) && applied.is_empty() == planned.is_empty(),
        "the plan: {planned}\nthe apply: {applied}"
    );
    planned
}

fn deploy_web(world: &mut World, ports: &str, routes: &str) -> String {
    deploy(world, "/", "", &one("web", site(ports, routes)))
}

fn down(world: &mut World, service: &str) {
    let change = ProjectChange::ServicesRemove(vec![service.into()]);
    let command = Command::within(ProjectName::from_full_name(service), change);
    written(world.ask(Principal::Admin, WriteOp::Command(command))).unwrap();
    world.advance(3_000);
}

fn bypassing_ports(world: &mut World) -> Vec<u16> {
    let problems = world.status(Query::Status).problems.into_iter();
    problems
        .filter_map(|problem| match problem {
            Problem::PortBypassesRoute { port, .. } => Some(port),
            _ => None,
        })
        .collect()
}

/// A server whose site has a bypass from before the rule. It gets that while it has a loopback
/// address.
fn server_with_bypass(routes: &str) -> World {
    let mut world = World::new();
    assert_eq!(deploy_web(&mut world, "8080:80", routes), "");
    assert_eq!(bypassing_ports(&mut world), [0; 0]);
    let config = Config { address: "203.0.113.1:1".into(), ..config(false) };
    let mut world = World::boot(config, world.disk.clone(), world.now, world.running.clone());
    for _ in 0..5 {
        world.advance(3_000);
        answer_scripts(&mut world, "", &one("web", site("8080:80", routes)));
    }
    assert_eq!(bypassing_ports(&mut world), [8080]);
    world
}

#[test]
fn a_protected_route_is_refused_only_if_its_port_is_open_to_everybody() {
    for (ports, routes, refused) in [
        ("8080:80", "a.org!", Some(8080)),
        ("8080:80", "a.org a.org/admin!", Some(8080)),
        ("0.0.0.0@8080:80", "a.org!", Some(8080)),
        ("::@8080:80", "a.org!", Some(8080)),
        ("127.0.0.1@8080:80 8081:80", "a.org!", Some(8081)),
        ("80 9090:90", "a.org b.org:90!", Some(9090)),
        ("8080:80", "a.org", None),
        ("80", "a.org!", None),
        ("127.0.0.1@8080:80", "a.org!", None),
        ("192.168.1.5@8080:80", "a.org!", None),
        ("80 2222:22", "a.org!", None),
        ("8080:80 90", "a.org b.org:90!", None),
        ("127.0.0.1@8080:80 8080:80/udp", "a.org!", None),
    ] {
        let world = &mut server();
        let error = deploy_web(world, ports, routes);
        match refused {
            Some(port) => assert!(error.contains(&format!("port {port} ")), "{ports}: {error}"),
            None => assert_eq!(error, "", "{ports}"),
        }
        assert_eq!(world.replica.state().services.contains_key("web"), refused.is_none());
        assert_eq!(bypassing_ports(world), [0; 0]);
    }
}

#[test]
fn neither_the_password_nor_the_port_can_come_later() {
    for (ports, routes) in [("8080:80", "a.org"), ("80", "a.org!"), ("::1@8080:80", "a.org!")] {
        let world = &mut server();
        assert_eq!(deploy_web(world, ports, routes), "");
        let both = one("web", site("8080:80", "a.org!"));
        for scope in ["", "", "only web", "add-protection"] {
            assert!(deploy(world, "/", scope, &both).contains("port 8080"), "{ports} {scope}");
        }
        let spec = site("8080:80", "a.org!").into();
        let answer =
            world.script(WriteOp::Command(Command::ServiceSet { name: "web".into(), spec }));
        let is_refused =
            matches!(&answer, Answer::Refused { why, .. } if why.contains("port 8080"));
        assert!(is_refused, "a hook has set it: {answer:?}");

        // `disco build` and `disco run` deploy nothing.
        let draft = PlanSubject::Draft(scoped(world, "only-planned").into());
        assert!(plan(world, &ProjectName::FIRST, draft, "", &both).is_ok());
    }
}

#[test]
fn a_port_in_the_network_of_the_node_gets_advice_that_works_there() {
    let on_host = |ports| ServiceSpec {
        container: container(|it| it.host_network = true).container,
        ..site(ports, "a.org!")
    };
    let world = &mut server();
    assert!(deploy(world, "/", "", &one("web", on_host("8080:8080"))).contains("under `expose`"));
    let draft = PlanSubject::Draft(draft(world).into());
    let warnings = plan(world, &ProjectName::FIRST, draft, "", &one("web", on_host("8080")));
    assert!(warnings.unwrap().contains("close its port in the firewall"));
}

#[test]
fn a_port_of_the_service_whose_network_the_site_shares_is_a_bypass_too() {
    let guest = ServiceSpec { container: guest("vpn").container, ..site("80", "a.org!") };
    let mut declaration = one("web", guest);
    declaration.services.insert("vpn".into(), site("8080:80", ""));
    let error = deploy(&mut server(), "/", "", &declaration);
    assert!(error.contains("service `vpn` publishes port 8080"), "{error}");
}

#[test]
fn a_site_with_a_bypass_keeps_deploying_but_gets_no_further_one() {
    let world = &mut server_with_bypass("a.org a.org/admin!");
    assert_eq!(deploy_web(world, "8080:3000", "b.org b.org/admin!"), "");
    down(world, "web");
    assert_eq!(bypassing_ports(world), [0; 0]);
    assert_eq!(deploy(world, "/", "only db", &one("db", ordinary())), "");
    assert_eq!(deploy_web(world, "8080:80", "a.org a.org/admin!"), "");
    assert_eq!(bypassing_ports(world), [8080]);

    assert!(deploy_web(world, "8080:80", "a.org!").contains("port 8080"));
    assert!(deploy_web(world, "8080:80 8081:80", "a.org a.org/admin!").contains("port 8081"));
    assert_eq!(deploy_web(world, "203.0.113.1@8080:80", "a.org!"), "");
    assert_eq!(bypassing_ports(world), [0; 0]);
}

#[test]
fn a_rollback_returns_to_a_bypass_with_a_warning_unless_that_version_was_refused() {
    let world = &mut server_with_bypass("a.org!");
    let open = one("web", site("8080:80", "a.org!"));
    assert_eq!(deploy_web(world, "80", "a.org!"), "");
    assert_ne!(deploy(world, "/", "", &open), "");
    let mut to =
        |number| plan(world, &ProjectName::FIRST, PlanSubject::Rollback(Some(number)), "", &open);
    assert!(to(3).is_err_and(|error| error.contains("port 8080")));
    assert!(to(1).is_ok_and(|warnings| warnings.contains("port 8080")));
}

#[test]
fn an_environment_is_refused_what_it_would_serve_more_openly_than_production() {
    for (production, staging, refused) in [
        ("a.org!", "x.org", Some("x.org")),
        ("a.org a.org/admin!", "x.org", Some("x.org")),
        ("a.org!", "x.org! x.org/api", Some("x.org/api")),
        ("a.org!", "x.org! y.org", Some("y.org")),
        ("a.org/shop!", "x.org/try", Some("x.org/try")),
        ("a.org admin.a.org!", "x.org admin.x.org", Some("admin.x.org --share x.org")),
        ("a.org admin.a.org:90!", "admin.x.org:90", Some("admin.x.org")),
        ("a.org", "x.org", None),
        ("a.org!", "x.org!", None),
        ("a.org!", "", None),
        ("a.org a.org/admin!", "x.org x.org/admin!", None),
        ("a.org a.org/admin!", "x.org!", None),
        ("a.org! a.org/hooks", "x.org! x.org/hooks", None),
        ("a.org admin.a.org!", "x.org admin.x.org!", None),
        ("a.org admin.a.org:90!", "x.org", None),
    ] {
        let world = &mut server();
        let mut first = one("shop-web", site("80 90", production));
        first.services.insert("blog-web".into(), site("80", "blog.org!"));
        assert_eq!(deploy(world, "/", "", &first), "");
        let staging = one("try-web", site("80 90", staging));
        let mut error = deploy(world, "try", STAGING, &staging);
        if let Some(names) = refused {
            assert!(error.contains(&format!("`--share {names}`")), "{production}: {error}");
            let shares = names.replace(" --share ", "\nshare ");
            error = deploy(world, "try", &format!("{STAGING}share {shares}"), &staging);
        }
        assert_eq!(error, "", "{production}");
        assert_eq!(deploy(world, "try", STAGING, &staging), "", "{production}");
    }
}

#[test]
fn an_environment_cannot_open_in_steps_or_while_production_is_down() {
    let world = &mut server();
    assert_eq!(deploy(world, "shop", "", &one("shop-web", site("80", "a.org!"))), "");
    down(world, "shop/shop-web");
    let mut open = one("try-web", site("80", "x.org"));
    open.services.insert("try-db".into(), ordinary());
    assert_eq!(deploy(world, "try", "production shop\nonly try-db", &open), "");
    assert!(deploy(world, "try", "production shop", &open).contains("{ secret: visitors }"));
    assert_eq!(deploy(world, "try", "production shop", &one("try-web", site("80", "x.org!"))), "");
    assert_ne!(deploy(world, "try", "production shop", &open), "");
}

#[test]
fn open_projects_that_exist_are_unrelated_or_are_on_the_users_machine_keep_deploying() {
    let protected = one("shop-web", site("80", "a.org!"));
    let open = |routes| one("try-web", site("80", routes));

    let world = &mut server();
    assert_eq!(deploy(world, "/", "", &protected), "");
    assert_eq!(deploy(world, "try", "", &open("x.org")), "");
    assert_eq!(deploy(world, "try", STAGING, &open("y.org z.org")), "");
    down(world, "try/try-web");
    assert_eq!(deploy(world, "try", STAGING, &open("y.org")), "");

    let world = &mut world_at("127.0.0.1:1");
    assert_eq!(deploy(world, "/", "", &protected), "");
    assert_eq!(deploy(world, "try", STAGING, &open("x.org")), "");
}

#[test]
fn environments_without_a_dash_in_their_names_keep_apart_from_each_other() {
    let world = &mut server();
    assert_eq!(deploy(world, "acme", STAGING, &one("acme-web", site("80", "x.org"))), "");
    let error = deploy(world, "beta", STAGING, &one("beta-web", site("80", "x.org/beta")));
    assert!(error.contains("the public name x.org of project `acme`"), "{error}");
}
