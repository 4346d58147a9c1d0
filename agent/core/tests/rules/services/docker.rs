//! Tests which of Docker's containers a service leads to, and what follows from a move from Docker.

use crate::{
    support::cluster::{Cluster, spec},
    volumes::placement::with,
};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::ids::NodeId,
    command::Command,
    projects::permissions::Permissions,
    services::{
        docker::{
            ContainerObservation, ContainerPresence, DockerObservation, DockerTarget,
            TAKEN_OVER_KEYS,
        },
        service::ServiceSpec,
    },
    volumes::{neighbours::NeighbourReport, volume::VolumeChange},
};

fn in_docker(node: Option<&str>) -> ServiceSpec {
    let docker =
        Some(Box::new(DockerTarget { container: "pg".into(), node: node.map(String::from) }));
    ServiceSpec { docker, command: Vec::new(), ..spec("a", 0) }
}

/// Returns whether the report has made a log entry.
fn sees(cluster: &mut Cluster, node: u64, name: &str, presence: ContainerPresence) -> bool {
    let container = ContainerObservation {
        presence,
        ports: (presence == ContainerPresence::Running).then_some(5432).into_iter().collect(),
    };
    let seen = DockerObservation {
        socket: "/run/docker.sock".into(),
        error: None,
        containers: [(name.into(), container)].into(),
    };
    cluster
        .state
        .docker_change(NodeId(node), Some(&seen))
        .map(|command| cluster.apply(command))
        .is_some()
}

fn leads_to(cluster: &Cluster) -> Option<u64> {
    cluster
        .state
        .link_destination("db")
        .endpoints
        .iter()
        .find(|endpoint| endpoint.ports.contains_key(&5432))
        .map(|endpoint| endpoint.node.0)
}

/// `more`: further fields of the record.
fn note_move(cluster: &mut Cluster, phase: &str, more: &str) {
    let value = format!(
        r#"{{"stack":"shop","phase":"{phase}","docker_project":"app","node":"{}",{more}
        "services":{{"shop-old":{{}}}},"volumes":[{{"name":"rows"}}],"folders":{{"./c":"/srv/c"}}}}"#,
        NodeId(1)
    );
    cluster.apply(Command::KvSet { key: format!("{TAKEN_OVER_KEYS}shop"), value: value.into() });
}

#[test]
fn a_move_is_a_problem_while_its_stack_may_run_nowhere() {
    const BACK: &str = r#""is_returning":true,"#;
    for (phase, more, has_service, is_problem) in [
        ("between", "", false, true),
        ("starting", "", false, true),
        ("starting", "", true, false),
        ("at_disco", "", false, false),
        ("at_disco", BACK, true, false),
        ("at_disco", BACK, false, true),
        ("at_docker", "", false, false),
    ] {
        let mut cluster = Cluster::new(1);
        if has_service {
            cluster.run("shop-db", spec("a", 1));
        }
        note_move(&mut cluster, phase, more);
        let is_named = cluster.problems().iter().any(|it| it.contains("the move of shop"));
        assert_eq!(is_named, is_problem, "{phase} {more} {has_service}");
    }
}

#[test]
fn docker_must_not_run_the_services_that_have_moved() {
    let mut cluster = Cluster::new(2);
    cluster.run("shop-db", spec("a", 1));
    for (phase, node, project, service, is_twin) in [
        ("at_disco", 1, "app", "db", true),
        ("at_disco", 1, "app", "old", true),
        ("at_disco", 1, "app", "watchtower", false),
        ("at_disco", 1, "blog", "db", false),
        ("at_disco", 2, "app", "db", false),
        ("at_docker", 1, "app", "db", false),
    ] {
        note_move(&mut cluster, phase, "");
        let running = vec![(project.into(), service.into())];
        let report = NeighbourReport { running, ..NeighbourReport::default() };
        let stacks = cluster.state.moved_stacks(NodeId(node));
        assert_eq!(stacks.iter().any(|it| it.runs_in(&report)), is_twin, "{phase} {service}");
    }
}

#[test]
fn the_status_names_what_a_move_leaves_without_a_backup() {
    let mut cluster = Cluster::new(2);
    let mut db = with("a", &["rows", "/srv/c/site.conf"]);
    db.container.as_mut().expect("it has one").mounts[1].read_only = true;
    cluster.run("shop-db", db);
    note_move(&mut cluster, "at_disco", "");
    let has_note = |cluster: &Cluster, words| cluster.notes().iter().any(|it| it.contains(words));
    assert!(has_note(&cluster, "left on their server (/srv/c/site.conf)"));

    cluster.apply(Command::ServiceRemove("shop-db".into()));
    for (phase, is_frozen) in [("at_docker", true), ("at_disco", false)] {
        note_move(&mut cluster, phase, "");
        let backup = VolumeChange::Copy { name: "rows".into(), node: None, is_automatic: false };
        assert_eq!(cluster.apply(Command::Volume(backup)) != CommandOutcome::Done, is_frozen);
        assert_eq!(has_note(&cluster, "get no backups (rows)"), is_frozen);
    }
}

#[test]
fn a_link_waits_for_all_dockers_and_never_guesses_between_two_containers() {
    let mut cluster = Cluster::new(3);
    assert!(
        sees(&mut cluster, 1, "other", ContainerPresence::Running)
            && sees(&mut cluster, 2, "other", ContainerPresence::Running)
    );
    assert!(
        !sees(&mut cluster, 1, "other", ContainerPresence::Stopped),
        "no service names this container"
    );
    cluster.set("db", in_docker(None));
    sees(&mut cluster, 1, "pg", ContainerPresence::Running);
    assert_eq!(leads_to(&cluster), None, "n2 may have one, too");
    sees(&mut cluster, 2, "pg", ContainerPresence::Absent);
    sees(&mut cluster, 3, "other", ContainerPresence::Running);
    assert!(
        !sees(&mut cluster, 1, "other", ContainerPresence::Running),
        "a daemon that has just started has not looked yet"
    );
    assert_eq!((leads_to(&cluster), cluster.state.docker_problems().count()), (Some(1), 0));
    sees(&mut cluster, 1, "pg", ContainerPresence::Stopped);
    assert_eq!((leads_to(&cluster), cluster.state.docker_problems().count()), (Some(1), 1));
    sees(&mut cluster, 2, "pg", ContainerPresence::Running);
    cluster.mark_lost(1);
    assert_eq!((leads_to(&cluster), cluster.state.docker_problems().count()), (None, 1));
    cluster.set("db", in_docker(Some("n2")));
    assert_eq!(leads_to(&cluster), Some(2));
}

#[test]
fn a_container_needs_level_8_and_a_permission() {
    assert_eq!(in_docker(None).feature_level(), 8);
    let refusal = Permissions::default()
        .check_service("db", &in_docker(None), None)
        .expect_err("containers belong to no project");
    assert!(refusal.to_string().contains("leads to Docker's container pg"), "{refusal}");
}
