//! Tests what keeps callers from noticing an update.

use crate::{
    support::cluster::{Cluster, container},
    volumes::placement::with,
};
use disco_model::{
    base::ids::NodeId,
    network::public::{PublicName, PublicSpec},
    services::{
        service::{PortSpec, ServiceSpec},
        task::{AwaitedPorts, TaskState},
    },
};

fn listening(spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec {
        ports: vec![PortSpec { port: 80, public: None, udp: false, at: None, scope: None }],
        ..spec
    }
}

fn public(spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec {
        public: Some(
            PublicSpec { names: vec![PublicName::of_nodes()], ..PublicSpec::default() }.into(),
        ),
        ..listening(spec)
    }
}

fn drains(cluster: &Cluster) -> Vec<bool> {
    cluster
        .state
        .orders_of(NodeId(1))
        .iter()
        .filter(|order| !order.wanted)
        .map(|order| order.drains)
        .collect()
}

#[test]
fn visitors_wait_while_the_task_with_the_volume_drains_and_the_next_one_starts() {
    let mut cluster = Cluster::new(1);
    let held = |cluster: &Cluster| cluster.state.ingress_of(NodeId(1), |_| None).held;
    cluster.set("web", public(with("a", &["data"])));
    assert_eq!(held(&cluster), [], "a first start may take any time");
    cluster.settle();
    cluster.report_change(cluster.newest("web").number, |seen| seen.listening = Some(vec![80]));
    cluster.set("web", public(with("b", &["data"])));
    assert_eq!(held(&cluster), []);
    cluster.plan();
    assert_eq!(
        (cluster.tasks("web"), drains(&cluster), held(&cluster)),
        (vec![], vec![true], vec![("web".into(), 80)])
    );
    cluster.settle();
    assert_eq!(
        (cluster.state.orders_of(NodeId(1))[0].awaited_ports.clone(), held(&cluster)),
        (Some(AwaitedPorts::Any(vec![80])), vec![])
    );
}

#[test]
fn two_tasks_write_to_a_volume_only_if_the_user_has_written_that() {
    for (shares_data, tasks) in [(None, 0), (Some(true), 2)] {
        let mut cluster = Cluster::new(2);
        let mut next = with("b", &["data"]);
        cluster.run("db", with("a", &["data"]));
        next.update.shares_data = shares_data;
        assert!(next.update.start_first);
        cluster.set("db", next);
        cluster.plan();
        assert_eq!(cluster.spread("db"), [tasks, 0]);
    }
}

#[test]
fn a_service_drains_if_another_one_calls_it() {
    for is_called in [false, true] {
        let mut cluster = Cluster::new(1);
        cluster.run("api", listening(container("a", 1)));
        cluster.report_change(cluster.newest("api").number, |seen| seen.listening = Some(vec![80]));
        cluster.set(
            "web",
            ServiceSpec {
                links: is_called.then(|| [("api".into(), "api".into())].into()),
                ..container("a", 0)
            },
        );
        cluster.set("api", listening(container("b", 1)));
        cluster.plan();
        cluster.report(cluster.newest("api").number, TaskState::Running, 0, "");
        cluster.plan();
        assert_eq!(drains(&cluster), [is_called]);
    }
}
