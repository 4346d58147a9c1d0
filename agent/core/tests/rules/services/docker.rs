//! Tests which of Docker's containers a service leads to.

use crate::support::cluster::{Cluster, spec};
use disco_model::{
    base::ids::NodeId,
    projects::permissions::Permissions,
    services::{
        docker::{ContainerObservation, ContainerPresence, DockerObservation, DockerTarget},
        service::ServiceSpec,
    },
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
        trouble: None,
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
        .target("db")
        .endpoints
        .iter()
        .find(|endpoint| endpoint.ports.contains_key(&5432))
        .map(|endpoint| endpoint.node.0)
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
fn a_container_needs_kind_8_and_a_permission() {
    assert_eq!(in_docker(None).kind(), 8);
    let refusal = Permissions::default()
        .check_service("db", &in_docker(None), None)
        .expect_err("containers belong to no project");
    assert!(refusal.to_string().contains("leads to Docker's container pg"), "{refusal}");
}
