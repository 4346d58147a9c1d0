//! Tests the rules for public domain names: which services may have a name, and which nodes serve
//! it.

use crate::support::cluster::{Cluster, spec};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    network::{
        ingress::IngressRoute,
        public::{PublicName, PublicRoute, PublicSpec},
        route_options::{ForwardAuth, RouteOptions},
    },
    projects::{
        permissions::Permissions,
        project::ProjectName,
        secret::{SecretName, SecretValue},
    },
    services::{
        service::{PortSpec, Replicas, ServiceSpec},
        task::{TaskNumber, TaskReport, TaskState},
    },
};
use std::collections::BTreeMap;

pub fn public(names: &[&str], password: Option<&str>) -> ServiceSpec {
    let names = names.iter().map(|name| PublicName::parse(name).expect("a public name")).collect();
    let public =
        PublicSpec { names, password: password.map(str::to_owned), ..PublicSpec::default() };
    ServiceSpec {
        public: Some(Box::new(public)),
        ports: vec![PortSpec { port: 8080, public: None, udp: false, at: None, scope: None }],
        ..spec("a", 1)
    }
}

fn routes(cluster: &Cluster, node: u64) -> Vec<IngressRoute> {
    let open =
        |name: &SecretName| (name.name == "known").then(|| SecretValue::new(b"me:word".to_vec()));
    cluster.state.ingress_table_for(NodeId(node), open).routes
}

#[test]
fn two_services_cannot_have_the_same_public_name() {
    let mut cluster = Cluster::new(1);
    cluster.set("web", public(&["example.org", "www.example.org"], None));
    let check = |names: &[&str]| {
        let all = BTreeMap::from([("blog/page".to_owned(), public(names, None))]);
        cluster.state.check_public(&ProjectName::parse("blog").expect("a name"), &all)
    };
    assert_eq!(check(&["example.org/blog"]), Ok(()));
    let why = check(&["blog.example.org", "www.example.org"]).expect_err("web has it");
    assert_eq!(why, "the services `/web` and `page` both have the public name www.example.org");
    let many: Vec<String> = (0..1024).map(|n| format!("n{n}.example.org")).collect();
    let why = check(&many.iter().map(String::as_str).collect::<Vec<_>>())
        .expect_err("there would be 1026");
    assert!(why.contains("1026 public names on 1026 hosts"), "{why}");
}

#[test]
fn two_services_cannot_bring_different_certificates_for_a_host() {
    let cluster = Cluster::new(1);
    let check = |secrets: [Option<&str>; 2]| {
        let own = |name: &str, secret: Option<&str>| {
            let mut spec = public(&[name], None);
            spec.public
                .iter_mut()
                .for_each(|public| public.certificate = secret.map(str::to_owned));
            spec
        };
        let all = BTreeMap::from([
            ("api".to_owned(), own("a.org/api", secrets[0])),
            ("web".to_owned(), own("a.org", secrets[1])),
        ]);
        cluster.state.check_public(&ProjectName::FIRST, &all)
    };
    assert_eq!(
        [check([Some("site"), Some("site")]), check([Some("site"), None])],
        [Ok(()), Ok(())]
    );
    assert_eq!(
        check([Some("one"), Some("two")]),
        Err("the services `api` and `web` bring different certificates for a.org".into())
    );
    let mut other = public(&["a.org/blog"], None);
    other.public.iter_mut().for_each(|public| public.certificate = Some("mine".to_owned()));
    let mut cluster = Cluster::new(1);
    cluster.set("web", public(&["a.org"], None));
    let blog = ProjectName::parse("blog").expect("a name");
    let refused =
        cluster.state.check_public(&blog, &BTreeMap::from([("blog/page".to_owned(), other)]));
    assert!(
        refused.is_err_and(|why| why.contains("of another project")),
        "another project must not replace the certificate"
    );
}

#[test]
fn all_nodes_serve_public_names_unless_some_have_the_label() {
    let mut cluster = Cluster::new(3);
    assert!(routes(&cluster, 1).is_empty(), "expected no routes while no service is public");
    cluster.set("web", public(&["example.org", "www.example.org"], None));
    let served = routes(&cluster, 2);
    let first = &served[0];
    let second = &served[1];
    assert_eq!(
        (first.service.as_str(), first.port, &first.redirect, &first.logins),
        ("web", 8080, &None, &None)
    );
    assert_eq!(second.redirect.as_ref(), Some(&first.name));
    cluster.label(3, "ingress", "yes");
    assert_eq!([1, 2, 3].map(|node| routes(&cluster, node).len()), [0, 0, 2]);
}

#[test]
fn a_password_that_is_not_set_lets_no_visitor_in() {
    let mut cluster = Cluster::new(1);
    for (secret, expected) in [("known", &b"me:word"[..]), ("unknown", b"")] {
        cluster.set("web", public(&["example.org"], Some(secret)));
        assert_eq!(routes(&cluster, 1)[0].logins, Some(SecretValue::new(expected.to_vec())));
    }
}

#[test]
fn during_an_update_visitors_have_a_task_or_wait_and_the_old_one_runs_on_for_a_moment() {
    let mut cluster = Cluster::new(1);
    cluster.set("web", public(&["example.org"], None));
    cluster.plan();
    let report = |cluster: &mut Cluster, number, ports: &[u16]| {
        let seen = TaskReport {
            state: TaskState::Running,
            pid: 1,
            listening: Some(ports.to_vec()),
            ..TaskReport::pending(TaskNumber(number))
        };
        cluster.apply(Command::TaskSeen { node: NodeId(1), tasks: vec![seen] });
    };
    let visited = |cluster: &Cluster| {
        routes(cluster, 1)[0].tasks.iter().map(|task| task.0).collect::<Vec<_>>()
    };
    report(&mut cluster, 1, &[8080]);
    assert_eq!(visited(&cluster), [1]);
    cluster.apply(Command::ServiceRestart("web".into()));
    cluster.plan();
    report(&mut cluster, 2, &[]);
    cluster.plan();
    let orders: Vec<_> = cluster
        .state
        .orders_of(NodeId(1))
        .iter()
        .map(|order| (order.number.0, order.should_run, order.drains_connections))
        .collect();
    assert_eq!(orders, [(1, false, true), (2, true, false)]);
    // Its health check has passed before its port is open. The end of the drain would cut off what
    // the old task gets now.
    let held =
        |cluster: &Cluster| cluster.state.ingress_table_for(NodeId(1), |_| None).awaiting_task;
    assert_eq!(
        (visited(&cluster), held(&cluster)),
        (vec![], vec![("web".into(), 8080)]),
        "visitors must wait until the new task listens"
    );
    report(&mut cluster, 2, &[8080]);
    assert_eq!((visited(&cluster), held(&cluster)), (vec![2], vec![]));
    // If no other task can take over its visitors, the last task must stop at once, because a new
    // task may be waiting for its port.
    cluster.apply(Command::ServiceScale { name: "web".into(), replicas: 0 });
    cluster.plan();
    assert!(cluster.state.orders_of(NodeId(1)).iter().all(|order| !order.drains_connections));
}

#[test]
fn a_route_has_versions_only_while_its_tasks_differ() {
    let mut cluster = Cluster::new(1);
    let spec = ServiceSpec { replicas: Replicas::Count(2), ..public(&["example.org"], None) };
    let mut seen = Vec::new();
    for program in ["a", "b"] {
        cluster.set("web", ServiceSpec { command: vec![program.into()], ..spec.clone() });
        for _ in 0..10 {
            cluster.plan();
            let tasks: Vec<_> =
                cluster.state.tasks_of("web").map(|it| (it.number, it.should_run)).collect();
            for (number, is_wanted) in tasks {
                let state = if is_wanted { TaskState::Running } else { TaskState::Exited };
                let listening = Some(vec![8080]);
                let task = TaskReport { state, pid: 1, listening, ..TaskReport::pending(number) };
                cluster.apply(Command::TaskSeen { node: NodeId(1), tasks: vec![task] });
            }
            cluster.advance(5_000);
            let route = routes(&cluster, 1).remove(0);
            for task in route.versions.iter().flat_map(BTreeMap::keys) {
                let version = |task| cluster.state.tasks[task].version;
                let others = route.tasks_of_other_version(*task);
                assert!(!others.is_empty() && others.iter().all(|it| version(it) != version(task)));
            }
            seen.push(route.versions.is_some());
        }
    }
    seen.dedup();
    assert_eq!(seen, [false, true, false]);
}

#[test]
fn a_name_with_an_asterisk_belongs_to_one_project() {
    for (first, other, is_allowed) in [
        ("*.a.org", "login.a.org", false),
        ("login.a.org", "*.a.org", false),
        ("*.a.org", "a.org", true),
    ] {
        let mut cluster = Cluster::new(1);
        cluster.set("web", public(&[first, "www.a.org"], None));
        let all = BTreeMap::from([("blog/page".to_owned(), public(&[other], None))]);
        assert_eq!(
            cluster.state.check_public(&ProjectName::parse("blog").expect("a name"), &all).is_ok(),
            is_allowed,
            "{first}, {other}"
        );
    }
}

fn route(name: &str, redirect: &str) -> PublicRoute {
    PublicRoute {
        names: vec![PublicName::parse(name).expect("a name")],
        redirect: PublicName::parse(redirect).ok(),
        ..PublicRoute::default()
    }
}

fn behind(service: &str, port: u16) -> PublicRoute {
    let auth =
        Some(ForwardAuth { service: service.into(), port, path: "/".into(), headers: Vec::new() });
    PublicRoute { options: RouteOptions { auth, ..RouteOptions::default() }, ..route("a.org", "") }
}

fn routed(routes: Vec<PublicRoute>) -> ServiceSpec {
    let ports = [8080, 9000, 9001]
        .map(|port| PortSpec { port, public: None, udp: false, at: None, scope: None })
        .into();
    ServiceSpec {
        public: (!routes.is_empty()).then(|| PublicSpec::from_routes(routes).into()),
        ports,
        ..spec("a", 1)
    }
}

#[test]
fn new_routes_restart_no_task_and_open_only_their_ports_and_that_of_the_login() {
    let mut cluster = Cluster::new(1);
    let run = |cluster: &mut Cluster, number| {
        cluster.plan();
        let seen = TaskReport {
            state: TaskState::Running,
            pid: 1,
            listening: Some(vec![8080, 9000]),
            ..TaskReport::pending(TaskNumber(number))
        };
        cluster.apply(Command::TaskSeen { node: NodeId(1), tasks: vec![seen] });
        cluster.plan();
    };
    for (name, number) in [("login", 1), ("web", 2)] {
        cluster.set(name, routed(Vec::new()));
        run(&mut cluster, number);
    }
    cluster.set(
        "web",
        routed(vec![behind("login", 0), PublicRoute { port: Some(9000), ..route("b.org", "") }]),
    );
    cluster.plan();
    let served: Vec<_> = routes(&cluster, 1)
        .into_iter()
        .map(|route| (route.port, route.tasks, route.auth_tasks))
        .collect();
    assert_eq!(
        served,
        [(8080, vec![TaskNumber(2)], Some(vec![TaskNumber(1)])), (9000, vec![TaskNumber(2)], None)]
    );
    let links = cluster.state.link_table_for(NodeId(1));
    assert_eq!(links.ingress, ["login", "web"]);
    assert_eq!(
        ["login", "web"].map(|name| links.targets[name].public_ports.clone()),
        [vec![8080], vec![8080, 9000]]
    );
    assert_eq!(cluster.state.public_hosts(), ["a.org", "b.org"].into());
    cluster.apply(Command::ServiceRestart("login".into()));
    run(&mut cluster, 3);
    let orders: Vec<_> = cluster
        .state
        .orders_of(NodeId(1))
        .iter()
        .map(|order| (order.number.0, order.should_run, order.drains_connections))
        .collect();
    assert_eq!(orders, [(1, false, true), (2, true, false), (3, true, false)]);
}

#[test]
fn a_route_must_lead_somewhere_and_fit_into_the_table() {
    let cluster = Cluster::new(1);
    let check = |routes| {
        cluster
            .state
            .check_public(&ProjectName::FIRST, &[("web".to_owned(), routed(routes))].into())
    };
    assert_eq!(
        check(vec![
            route("a.org", "a.org/app"),
            route("a.org/app", ""),
            route("b.org", "elsewhere.org")
        ]),
        Ok(())
    );
    let options = RouteOptions { down_page: Some("x".repeat(30_000)), ..RouteOptions::default() };
    let names = (0..100).flat_map(|n| route(&format!("n{n}.org"), "").names).collect();
    for (routes, expected) in [
        (vec![behind("login", 0)], "`login`, which is no service"),
        (vec![behind("web", 1)], "`auth.port` is 1"),
        (vec![PublicRoute { port: Some(1), ..route("a.org", "") }], "leads to port 1"),
        (vec![route("a.org", "a.org/app")], "never end"),
        (vec![route("a.org", "www.a.org"), route("*.a.org", "a.org")], "never end"),
        (vec![PublicRoute { names, options, ..PublicRoute::default() }], "once for each name"),
    ] {
        let why = check(routes).expect_err(expected);
        assert!(why.contains(expected), "{why}");
    }
}

#[test]
fn a_login_of_another_project_needs_the_permission_of_a_link() {
    for (written, is_allowed) in [("login", true), ("/login", false), ("sso/login", false)] {
        let mut spec = ServiceSpec {
            external: Some("192.0.2.1:80".into()),
            command: Vec::new(),
            ..routed(vec![behind(written, 0)])
        };
        ProjectName::parse("blog").expect("a name").use_full_names(&mut spec);
        let checked = Permissions::default().check_service("blog/web", &spec, None);
        assert_eq!(checked.is_ok(), is_allowed, "{written}: {checked:?}");
    }
}

#[test]
fn addresses_are_stored_only_where_they_could_be_turned_off_and_are_not() {
    let mut cluster = Cluster::new(1);
    cluster.run("web", public(&["example.org"], None));
    let stored =
        |cluster: &Cluster| cluster.state.ingress_table_for(NodeId(1), |_| None).stores_addresses;
    assert_eq!(stored(&cluster), ["web"]);

    let allowed = cluster.state.feature_level.replace(13);
    assert!(stored(&cluster).is_empty(), "the option needs a finished upgrade");
    cluster.state.feature_level = allowed;

    let task = cluster.newest("web").number;
    cluster
        .run("web", ServiceSpec { omits_addresses: Some(true), ..public(&["example.org"], None) });
    assert!(stored(&cluster).is_empty());
    assert_eq!(cluster.newest("web").number, task, "the option replaces no task");
}
