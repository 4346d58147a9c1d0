//! Tests the table of the network that each node gets, and changes of links and networks.

use crate::support::cluster::{Cluster, container, spec};
use disco_core::logic::{plan, state::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    network::{
        open_port::{OpenPort, open_ports},
        public::{PublicName, PublicSpec},
        table::{Ipv4Address, NetworkAttachment, NetworkService, NetworkTable},
    },
    projects::{
        change::{LinkTarget, ProjectChange},
        project::ProjectName,
        script::Declaration,
    },
    services::{
        container::{Mount, MountSource},
        service::{PortSpec, ServiceSpec},
        task::TaskState,
    },
    volumes::volume::VolumeChange,
};

pub fn calling(target: &str, spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec { links: Some([(target.into(), target.into())].into()), ..spec }
}

fn within(network: &str, spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec { networks: Some([(network.into(), vec!["alias".into()])].into()), ..spec }
}

pub fn with_volume(name: &str, mut spec: ServiceSpec) -> ServiceSpec {
    spec.container.iter_mut().for_each(|container| {
        container.mounts = vec![Mount::new(MountSource::Volume(name.into()), "/data".into(), false)]
    });
    spec
}

/// The table of the node with the service's newest task.
pub fn table_at(cluster: &Cluster, service: &str) -> NetworkTable {
    cluster.state.link_table_for(cluster.newest(service).node).network.expect("the node has a seat")
}

/// `web` on n1 calls `db` on n2.
fn pair(db: ServiceSpec) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.run("web", calling("db", container("a", 1)));
    cluster.run("db", db);
    cluster
}

fn db(cluster: &Cluster) -> NetworkService {
    table_at(cluster, "web").services["db"].clone()
}

#[test]
fn a_node_knows_the_callers_and_targets_of_its_tasks_and_no_others() {
    let mut cluster = Cluster::new(5);
    cluster.run("web", calling("db", container("a", 1)));
    cluster.run("db", within("back", container("a", 1)));
    cluster.run("cache", within("back", container("a", 1)));
    cluster.run("alone", within("shop/back", container("a", 1)));
    cluster.run("native", spec("a", 1));
    for (node, members, peers) in [
        (1, &["db", "web"][..], &[2][..]),
        (2, &["cache", "db", "web"], &[1, 3]),
        (3, &["cache", "db"], &[2]),
        (4, &["alone"], &[]),
    ] {
        let table = cluster.state.link_table_for(NodeId(node));
        let network = table.network.as_ref().expect("it has a seat");
        assert!(
            network.services.keys().eq(members) && table.targets.keys().eq(members),
            "n{node}: {table:?}"
        );
        assert!(network.peers.keys().map(|node| &node.0).eq(peers), "n{node}: {table:?}");
        assert!(
            cluster.state.nodes_calling(NodeId(node), &table).keys().eq(network.peers.keys()),
            "a hidden node must call all peers"
        );
        assert_eq!((table.links, table.callers), (vec![], vec![]));
    }
    let table = table_at(&cluster, "db");
    assert_eq!(
        [("web", "db"), ("db", "web"), ("db", "cache"), ("cache", "db")]
            .map(|(from, to)| table.allows(from, to)),
        [true, false, true, true]
    );
    assert!(cluster.state.link_table_for(NodeId(5)).is_empty());
}

#[test]
fn tasks_that_are_not_routed_are_reached_through_the_proxy() {
    let mut cluster = pair(spec("a", 1));
    let there = cluster.state.link_table_for(NodeId(2));
    assert_eq!((db(&cluster).is_proxied, there.network, there.callers.len()), (true, None, 1));
    cluster.run("db", container("a", 1));
    let task = cluster.newest("db");
    assert_eq!(
        (db(&cluster).is_proxied, cluster.state.link_destination("db").endpoints[0].routed),
        (false, task.address)
    );
    cluster.report_change(task.number, |seen| seen.attachment = Some(NetworkAttachment::Proxied));
    let db = db(&cluster);
    assert_eq!(
        (db.is_proxied, db.task_addresses[0].is_direct, db.backends, db.dns_answers),
        (true, false, vec![], vec![])
    );
}

#[test]
fn links_prefer_healthy_and_listening_tasks_and_visitors_get_only_healthy_ones() {
    let names = vec![PublicName::parse("a.org").expect("it is a name")];
    let public = Some(PublicSpec { names, ..PublicSpec::default() }.into());
    let mut cluster = pair(ServiceSpec {
        public,
        ports: vec![PortSpec { port: 80, public: None, udp: false, at: None, scope: None }],
        ..container("a", 2)
    });
    let tasks: Vec<_> = cluster.state.tasks_of("db").cloned().collect();
    use TaskState::*;
    for (reports, takers, visited) in [
        ([(Running, 80), (Running, 80)], &[0, 1][..], 2),
        ([(Running, 80), (Running, 9100)], &[0], 1),
        ([(Starting, 80), (Running, 80)], &[1], 1),
        ([(Starting, 80), (Starting, 80)], &[0, 1], 0),
        ([(Stopping, 80), (Failed, 80)], &[], 0),
    ] {
        for (task, (state, port)) in tasks.iter().zip(reports) {
            cluster.report_change(task.number, |seen| {
                (seen.state, seen.listening) = (state, Some(vec![port]))
            });
        }
        let expected: Vec<_> = takers.iter().filter_map(|at: &usize| tasks[*at].address).collect();
        assert_eq!(
            (db(&cluster).backends, db(&cluster).dns_answers),
            (expected, vec![]),
            "{reports:?}"
        );
        assert_eq!(
            cluster.state.ingress_table_for(NodeId(1), |_| None).routes[0].tasks.len(),
            visited,
            "{reports:?}"
        );
    }
}

#[test]
fn a_lost_task_keeps_its_seat_and_its_address_leads_to_its_successor() {
    let mut cluster = pair(calling("web", container("a", 1)));
    let lost = cluster.newest("db");
    cluster.mark_lost(2);
    assert!(table_at(&cluster, "web").peers[&lost.node].is_lost);
    assert_eq!(
        (db(&cluster).task_addresses[0].is_direct, db(&cluster).backends.pop()),
        (true, lost.address)
    );
    cluster.lose(lost.node);
    let db = db(&cluster);
    let next = Vec::from_iter(cluster.newest("db").address);
    assert!(
        db.task_addresses
            .iter()
            .map(|seat| (seat.is_direct, seat.runs))
            .eq([(false, false), (true, true)]),
        "{db:?}"
    );
    assert_eq!((&db.backends, &db.dns_answers), (&next, &next));
    cluster.run("db", container("a", 1));
    assert!(
        !table_at(&cluster, "web").allows("db", "web"),
        "the lost task keeps a removed link open"
    );
}

#[test]
fn a_task_that_is_being_replaced_keeps_its_links_until_it_has_ended() {
    let mut cluster = pair(container("a", 1));
    cluster.set("web", container("b", 1));
    cluster.plan();
    assert!(table_at(&cluster, "db").allows("web", "db"));
    cluster.settle();
    assert!(!table_at(&cluster, "db").allows("web", "db"));
}

#[test]
fn a_link_replaces_a_container_only_for_a_new_or_changed_variable() {
    let link = |target: Option<&str>, port| Command::Project {
        project: ProjectName::FIRST,
        change: ProjectChange::Links {
            service: "web".into(),
            links: [("db".into(), target.map(|it| LinkTarget { service: it.into(), port }))].into(),
        },
    };
    for compose in [false, true] {
        let mut cluster = pair(container("a", 1));
        let mut web = calling("db", container("a", 1));
        web.container.iter_mut().for_each(|container| {
            container.extra_options.get_or_insert_default().compose = compose
        });
        cluster.run("web", web);
        for (command, is_kept, is_allowed) in [
            (link(None, None), true, false),
            (Command::ServiceRollback("web".into()), compose, true),
            (link(Some("web"), None), compose, false),
            (link(Some("web"), Some(5432)), false, false),
            (link(Some("db"), Some(5432)), true, true),
            (link(None, None), true, false),
        ] {
            let before = cluster.newest("web").number;
            assert_eq!(cluster.apply(command.clone()), CommandOutcome::Done);
            cluster.settle();
            let found = (
                cluster.newest("web").number == before,
                table_at(&cluster, "db").allows("web", "db"),
            );
            assert_eq!(found, (is_kept, is_allowed), "Compose: {compose}, {command:?}");
        }
    }
}

#[test]
fn a_change_of_networks_replaces_only_fixed_tasks_as_the_plan_says() {
    let mut cluster = pair(container("a", 1));
    let first = cluster.newest("web").number;
    for (network, attachment, words) in [
        ("a", Some(NetworkAttachment::Proxied), "its tasks keep running"),
        ("b", None, "its tasks are replaced"),
    ] {
        cluster.report_change(first, |seen| seen.attachment = attachment);
        let next = within(network, container("a", 1));
        let declaration = Declaration {
            services: [("web".into(), next.clone())].into(),
            ..Declaration::default()
        };
        let changes = plan::changes(
            &cluster.state,
            &ProjectName::FIRST,
            &declaration,
            &Default::default(),
            false,
        );
        assert!(format!("{changes:?}").contains(words), "{changes:?}");
        cluster.run("web", next);
        assert_eq!(cluster.newest("web").number == first, attachment.is_some());
    }
}

#[test]
fn replicas_of_compose_have_dockers_names_and_the_task_of_run_has_none_of_them() {
    let mut cluster = Cluster::new(1);
    cluster.run("first", spec("a", 1));
    for (program, start_first) in [("a", false), ("b", false), ("c", true)] {
        let mut spec = within("back", container(program, 3));
        spec.container
            .iter_mut()
            .for_each(|container| container.extra_options.get_or_insert_default().compose = true);
        spec.update.start_first = start_first;
        cluster.run("shop-web", spec);
        let member = &table_at(&cluster, "shop-web").services["shop-web"];
        for name in ["shop-web-1", "shop-web-2", "shop-web-3"] {
            assert_eq!(
                member
                    .task_addresses
                    .iter()
                    .filter(|seat| seat.names.iter().any(|known| known == name))
                    .count(),
                1,
                "{name}: {member:?}"
            );
        }
        assert_eq!(member.dns_answers.len(), 3);
    }
    cluster.apply(Command::ServiceRun("shop-web".into()));
    let single = format!("shop-web~{}", cluster.index);
    cluster.settle();
    let table = table_at(&cluster, &single);
    assert!(table.allows(&single, "shop-web"));
    assert_eq!(
        (
            table.services[&single].networks["back"].len(),
            table.services[&single].task_addresses[0].names.len()
        ),
        (0, 1)
    );
}

#[test]
fn other_nodes_pass_on_udp_and_ports_at_one_address_and_no_firewall_opens_for_loopback() {
    let port = |port, udp, at: Option<&str>| PortSpec {
        port,
        public: Some(port),
        udp,
        at: at.map(Into::into),
        scope: None,
    };
    let with = |ports| ServiceSpec { ports, ..container("a", 1) };
    let mut cluster = Cluster::new(1);
    cluster.run(
        "dns",
        with(vec![
            port(53, true, None),
            port(53, false, None),
            port(81, false, Some("127.0.0.1")),
            port(81, false, Some("::1")),
        ]),
    );
    cluster.run("beside", with(vec![port(81, false, Some("127.0.0.2"))]));
    // Only an earlier release has accepted such a conflict.
    let newest = cluster.state.feature_level.replace(8);
    cluster.run("everywhere", with(vec![port(81, false, None)]));
    cluster.state.feature_level = newest;
    assert!(cluster.unplaced().keys().eq(["everywhere"]));
    cluster.add(2);
    cluster.apply(Command::ServiceRemove("everywhere".into()));
    let other = cluster.state.link_table_for(NodeId(2));
    assert_eq!((other.published.len(), other.published_extra.len()), (1, 4));
    assert_eq!(other.network.expect("it passes visitors on").services["dns"].public_ports.len(), 3);
    assert!(table_at(&cluster, "dns").peers.contains_key(&NodeId(2)));
    assert_eq!(
        open_ports([(cluster.service("dns").spec(), false)]),
        [OpenPort::tcp(53), OpenPort { port: 53, udp: true }].into()
    );
}

#[test]
fn a_network_ties_the_members_of_a_quorum_and_the_copies_of_their_volumes_together() {
    let mut cluster = Cluster::new(3);
    // The network has the name of a service that is not in it.
    for (name, network) in [("a", "c"), ("b", "c"), ("c", "other")] {
        cluster.run(name, within(network, with_volume(name, container("a", 1))));
    }
    assert!(cluster.state.quorum_peers(cluster.service("a")).map(|member| &member.name).eq(["b"]));
    cluster.apply(Command::Volume(VolumeChange::Copy {
        name: "a".into(),
        node: None,
        is_automatic: false,
    }));
    assert_eq!(
        [(); 3].map(|()| crate::volumes::copies::complete(&mut cluster)).concat(),
        ["a", "b"]
    );
}

#[test]
fn networks_are_checked_and_belong_to_their_project() {
    let mut cluster = Cluster::new(1);
    let many = ServiceSpec {
        networks: Some((0..129).map(|n| (format!("n{n}"), vec![])).collect()),
        ..container("a", 1)
    };
    let named = ServiceSpec {
        networks: Some([("a".into(), vec!["a b".into()])].into()),
        ..container("a", 1)
    };
    for wrong in ["", "a/b/c", "a b"]
        .map(|name| within(name, container("a", 1)))
        .into_iter()
        .chain([within("a", spec("a", 1)), many, named])
    {
        let outcome =
            cluster.apply(Command::ServiceSet { name: "web".into(), spec: wrong.clone().into() });
        assert!(matches!(outcome, CommandOutcome::Refused { code: "invalid", .. }), "{wrong:?}");
    }
    let mut spec = within("back", crate::network::shared_networks::guest("vpn"));
    ProjectName::from_full_name("blog/web").use_full_names(&mut spec);
    assert_eq!(
        (spec.network_names().next(), spec.network_owner()),
        (Some("blog/back"), Some("blog/vpn"))
    );
}

#[test]
fn a_fixed_address_leads_to_the_service_that_has_it_in_the_network_of_the_caller() {
    let fixed = Ipv4Address::parse_fixed("172.20.0.2").expect("it is an ordinary address");
    let mut cluster = Cluster::new(2);
    for network in ["one", "two"] {
        let mut server = within(network, container("a", 1));
        let options = &mut server.container.as_mut().expect("it has an image").extra_options;
        options.get_or_insert_default().ipv4_addresses = Some([(network.into(), fixed)].into());
        cluster.run(&format!("server-{network}"), server);
        cluster.run(network, within(network, container("a", 1)));
    }
    cluster.run("linked", calling("server-one", container("a", 1)));

    for caller in ["one", "two"] {
        let table = table_at(&cluster, caller);
        let server = table.services[&format!("server-{caller}")].address().expect("it has a block");
        assert_eq!(table.fixed_addresses_for(caller), [(fixed, server)].into());
    }
    assert!(table_at(&cluster, "linked").fixed_addresses_for("linked").is_empty());
}
