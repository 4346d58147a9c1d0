//! Tests who owns a public port, and what a node does with one that another program has.

use crate::support::cluster::{Cluster, container};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    network::{
        link::{PortInUse, PublishedPort},
        public::{PublicName, PublicSpec},
    },
    projects::{change::ProjectChange, project::ProjectName},
    services::{
        service::{PortScope, PortSpec, ServiceSpec},
        task::TaskState,
        task_note::TaskNote,
    },
};

fn port(public: u16) -> PortSpec {
    PortSpec { port: 80, public: Some(public), udp: false, at: None, scope: None }
}

fn with(ports: &[PortSpec]) -> ServiceSpec {
    ServiceSpec { ports: ports.into(), ..container("a", 1) }
}

fn site(password: Option<&str>) -> ServiceSpec {
    let public = PublicSpec {
        names: vec![PublicName::of_nodes()],
        password: password.map(Into::into),
        ..PublicSpec::default()
    };
    ServiceSpec { public: Some(public.into()), ..with(&[PortSpec { public: None, ..port(0) }]) }
}

/// Two nodes with public addresses.
fn rented() -> Cluster {
    let mut cluster = Cluster::new(2);
    cluster
        .state
        .nodes
        .servers_and_devices_mut()
        .for_each(|node| node.address = format!("203.0.113.{}:5080", node.id.0));
    cluster
}

#[test]
fn a_public_port_has_one_owner() {
    let mut cluster = rented();
    cluster.run("mail", with(&[port(25), PortSpec { at: Some("10.0.0.1".into()), ..port(53) }]));
    cluster.run("site", site(None));
    let at = |address: &str, public| PortSpec { at: Some(address.into()), ..port(public) };
    let blog = ProjectName::parse("blog").expect("a name");
    for (wanted, refusal) in [
        (port(25), "both have the public port 25"),
        (at("10.0.0.1", 25), "both have the public port 25"),
        (port(53), "both have the public port 53"),
        (port(5080), "at which the nodes listen"),
        (port(443), "for the public name of `/site`"),
        (at("10.0.0.2", 53), ""),
        (PortSpec { udp: true, ..port(25) }, ""),
        (PortSpec { udp: true, ..port(443) }, ""),
    ] {
        let why = cluster
            .state
            .check_ports(&blog, &[("blog/web".into(), with(std::slice::from_ref(&wanted)))].into())
            .err()
            .unwrap_or_default();
        assert!(why.contains(refusal) && why.is_empty() == refusal.is_empty(), "{wanted}: {why}");
    }
    let check = |services: &[(&str, PortSpec)]| {
        let services =
            services.iter().map(|(name, port)| ((*name).into(), with(std::slice::from_ref(port))));
        cluster.state.check_ports(&ProjectName::FIRST, &services.collect())
    };
    assert_eq!(
        check(&[("other", port(25)), ("proxy", port(443))]),
        Ok(()),
        "this apply removes their owners"
    );
    let on_host = PortSpec { scope: Some(PortScope::Host), ..port(53) };
    assert_eq!(check(&[("one", on_host.clone()), ("two", on_host)]), Ok(()));
}

#[test]
fn a_node_leaves_a_port_to_its_machines_program_until_a_person_asks() {
    let mut cluster = rented();
    cluster.run("git", with(&[port(22)]));
    let task = cluster.newest("git");
    let published = PublishedPort::of("git", &port(22)).expect("it is public");
    let other = NodeId(3 - task.node.0);
    let opens = |cluster: &Cluster| {
        [
            cluster.state.link_table_for(other).published.len(),
            cluster.state.link_table_for(other).published_6.len(),
        ]
    };
    assert_eq!(
        (opens(&cluster), &cluster.state.link_table_for(task.node).published_6[..]),
        ([1, 1], &[published.clone()][..])
    );
    let found =
        PortInUse { port: published.clone(), only_ipv6: false, holder: "sshd (process 7)".into() };
    cluster.apply(Command::NodePortInUse { node: other, found: found.clone() });
    assert_eq!(opens(&cluster), [0, 0]);
    assert!(
        cluster.problems()[0]
            .contains("leaves port 22 of git closed, because sshd (process 7) uses it"),
        "{:?}",
        cluster.problems()
    );

    cluster.report_change(task.number, |seen| {
        (seen.state, seen.pid, seen.note) = (TaskState::Starting, 0, Some(TaskNote::NotStarted))
    });
    assert_eq!(cluster.state.link_table_for(task.node).ports_to_check, [published]);
    cluster.apply(Command::NodePortInUse { node: task.node, found });
    let is_blocked = |cluster: &Cluster| {
        cluster.state.orders_of(task.node).iter().any(|order| order.port_in_use.is_some())
    };
    assert!(is_blocked(&cluster));

    cluster.apply(Command::within(ProjectName::FIRST, ProjectChange::PortsRetry));
    assert_eq!(
        (opens(&cluster), is_blocked(&cluster), cluster.service("git").version),
        ([1, 1], false, 2)
    );
}

#[test]
fn two_services_on_one_node_swap_their_ports() {
    let mut cluster = Cluster::new(1);
    for (one, other) in [(81, 82), (82, 81)] {
        let services =
            [("one".into(), with(&[port(one)])), ("other".into(), with(&[port(other)]))].into();
        cluster.apply(Command::ModulesPut([("cluster.js".into(), one.to_string())].into()));
        let declaration =
            Box::new(disco_model::projects::script::Declaration { services, ..Default::default() });
        cluster.apply(Command::Declare { version: cluster.state.script.version, declaration });
        cluster.settle();
    }
    assert_eq!((cluster.newest("one").version, cluster.newest("other").version), (2, 2));
}

#[test]
fn no_node_listens_for_a_stopped_service() {
    let mut cluster = rented();
    cluster.run("git", with(&[port(22)]));
    let listeners = |cluster: &Cluster| {
        let tables = [1, 2].map(|node| cluster.state.link_table_for(NodeId(node)));
        tables.iter().map(|table| table.published.len() + table.published_6.len()).sum::<usize>()
    };
    let command = |change| Command::Project { project: ProjectName::FIRST, change };
    cluster.apply(command(ProjectChange::ServicesStop(vec!["git".into()])));
    assert_eq!(listeners(&cluster), 3, "its task is still ending");
    cluster.report_change(cluster.newest("git").number, |seen| {
        (seen.state, seen.pid) = (TaskState::Held, 0)
    });
    assert_eq!(listeners(&cluster), 0);
    cluster.apply(command(ProjectChange::ServicesStart(vec!["git".into()])));
    assert_eq!(listeners(&cluster), 3);
}

#[test]
fn only_the_tasks_node_opens_a_port_in_host_mode() {
    let mut cluster = rented();
    cluster.run("git", with(&[PortSpec { scope: Some(PortScope::Host), ..port(22) }]));
    let other = cluster.state.link_table_for(NodeId(3 - cluster.newest("git").node.0));
    assert_eq!((other.published, other.published_6), (vec![], vec![]));
}

#[test]
fn a_password_closes_the_port_of_a_running_task() {
    let mut cluster = rented();
    cluster.run("site", site(None));
    let task = cluster.newest("site");
    let table = cluster.state.link_table_for(task.node);
    assert_eq!(
        (&table.closed_ports[&task.number], table.node_hosts),
        (&vec![], vec![format!("203.0.113.{}", 3 - task.node.0)])
    );
    cluster.set("site", site(Some("visitors")));
    assert_eq!(cluster.state.link_table_for(task.node).closed_ports[&task.number], [80]);
}
