//! Tests when a node's report of a site that fails its requests is a problem.

use super::public::public;
use crate::support::{
    cluster::{Cluster, spec},
    single_node::World,
};
use disco_core::logic::state::{CommandOutcome, State};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    io::Input,
    network::{
        ingress::FailingSite,
        public::{PublicName, PublicRoute, PublicSpec},
        route_options::RouteOptions,
    },
    problem::Problem,
    projects::{change::ProjectChange, project::ProjectName},
    query::{Principal, Query, WriteOp},
    services::{service::ServiceSpec, sleep::WakeDemand},
    trouble::{NodeTrouble, TroubleSource},
};

/// Returns the revision of each route, as the first node gets it.
fn revisions(state: &State) -> Vec<Option<u64>> {
    let node: NodeId =
        *state.nodes.ids_of_servers_and_devices().next().expect("the cluster has a node");
    state.ingress_table_for(node, |_| None).routes.iter().map(|route| route.revision).collect()
}

fn stop(service: &str) -> Command {
    Command::within(ProjectName::FIRST, ProjectChange::ServicesStop(vec![service.into()]))
}

#[test]
fn requests_count_afresh_after_each_update_in_the_project_and_not_during_one() {
    let mut cluster = Cluster::new(1);
    cluster.set("web", public(&["a.org"], None));
    assert_eq!(revisions(&cluster.state), [None], "it is still starting");
    cluster.run("app", spec("one", 1));
    let first = revisions(&cluster.state);
    assert_ne!(first, [None]);

    let blog = ProjectName::parse("blog").expect("a name");
    let modules = ProjectChange::ModulesPut([("cluster.js".into(), String::new())].into());
    cluster.apply(Command::within(blog.clone(), modules));
    for program in ["one", "two"] {
        let set =
            ProjectChange::ServiceSet { name: "blog/app".into(), spec: spec(program, 1).into() };
        assert_eq!(cluster.apply(Command::within(blog.clone(), set)), CommandOutcome::Done);
        assert_eq!(revisions(&cluster.state), first, "another project does not matter");
        cluster.settle();
    }

    cluster.set("app", spec("two", 1));
    assert_eq!(revisions(&cluster.state), [None]);
    cluster.settle();
    let second = revisions(&cluster.state);
    assert!(second != first && second != [None], "{second:?}");

    cluster.apply(stop("web"));
    assert_eq!(revisions(&cluster.state), [None]);
}

#[test]
fn requests_count_afresh_when_a_node_goes_or_returns() {
    let mut cluster = Cluster::new(2);
    cluster.run("web", public(&["a.org"], None));
    let before = revisions(&cluster.state);
    cluster.mark_lost(2);
    let after = revisions(&cluster.state);
    assert!(after != before && after != [None], "{after:?}");
}

#[test]
fn a_device_that_is_switched_off_does_not_end_the_count() {
    let mut cluster = Cluster::with_devices(1);
    cluster.run("web", public(&["a.org"], None));
    let before = revisions(&cluster.state);
    assert_ne!(before, [None]);
    cluster.mark_lost(2);
    assert_eq!(revisions(&cluster.state), before);
}

#[test]
fn a_route_can_ignore_its_errors() {
    let route = |name: &str, ignores_errors| PublicRoute {
        names: PublicName::parse(name).into_iter().collect(),
        options: RouteOptions { ignores_errors, ..RouteOptions::default() },
        ..PublicRoute::default()
    };
    let routes = PublicSpec::from_routes(vec![route("a.org", Some(true)), route("b.org", None)]);
    let mut cluster = Cluster::new(1);
    cluster.run("web", ServiceSpec { public: Some(routes.into()), ..public(&["a.org"], None) });
    assert!(matches!(revisions(&cluster.state)[..], [None, Some(_)]));
}

#[test]
fn a_failing_site_is_a_problem_that_changes_nothing_and_ends_with_a_deploy_or_a_stop() {
    let mut world = World::new();
    world.set("web", public(&["a.org"], None));
    world.set("app", spec("one", 1));
    world.advance(10_000);
    let report = |world: &mut World| {
        let revision = revisions(world.replica.state())[0].expect("the service runs");
        let site = FailingSite { service: "web".into(), revision, percent: 97 };
        world.input(Input::Troubles(TroubleSource::Ingress, vec![NodeTrouble::FailingSite(site)]));
    };
    let failing = |world: &mut World| {
        let mut problems = world.status(Query::Status).problems;
        problems.retain(|problem| matches!(problem, Problem::RequestsFail { .. }));
        problems
    };

    let before = (world.replica.state().services.clone(), world.replica.state().events.clone());
    report(&mut world);
    world.input(Input::Troubles(TroubleSource::Links, Vec::new()));
    world.input(Input::Troubles(TroubleSource::Drain("web".into()), Vec::new()));
    world.advance(10_000);
    assert_eq!(failing(&mut world), [Problem::RequestsFail { service: "web".into(), percent: 97 }]);
    let state = world.replica.state();
    assert_eq!((&state.services, &state.events), (&before.0, &before.1));

    // The node has not withdrawn its report yet.
    world.set("app", spec("two", 1));
    assert_eq!(failing(&mut world), []);
    world.advance(30_000);
    assert_eq!(failing(&mut world), []);

    report(&mut world);
    assert_eq!(failing(&mut world).len(), 1);
    world.ask(Principal::Admin, WriteOp::Command(stop("web")));
    assert_eq!(failing(&mut world), []);
}

#[test]
fn a_sleeping_site_is_no_problem() {
    let mut world = World::new();
    world.set("web", ServiceSpec { sleep_ms: Some(60_000), ..public(&["a.org"], None) });
    world.advance(10_000);
    let is_failing_after_report = |world: &mut World| {
        let revision = revisions(world.replica.state())[0].expect("the service counts as running");
        let site = FailingSite { service: "web".into(), revision, percent: 100 };
        world.input(Input::Troubles(TroubleSource::Ingress, vec![NodeTrouble::FailingSite(site)]));
        let problems = world.status(Query::Status).problems;
        problems.iter().any(|problem| matches!(problem, Problem::RequestsFail { .. }))
    };
    assert!(is_failing_after_report(&mut world), "it is awake");

    let idle = world.running.keys().copied().collect();
    world.input(Input::WakeDemand(WakeDemand { number: 1, idle, ..WakeDemand::default() }));
    world.advance(10_000);
    assert!(world.running.is_empty(), "it has not fallen asleep");
    assert!(!is_failing_after_report(&mut world));
}
