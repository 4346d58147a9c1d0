//! Tests what a device learns and reaches, and who reaches it.

use crate::{
    cluster::time::{join, report_of},
    services::rolling_updates::public,
    support::{
        cluster::{Cluster, container},
        single_node::World,
    },
};
use disco_core::logic::plan;
use disco_model::{
    base::ids::NodeId,
    cluster::node::{ROLE_LABEL, Role},
    command::Command,
    io::{Input, UnreachableCause},
    network::{
        ingress::INGRESS_LABEL,
        link::LinkTable,
        open_port::{OpenPort, open_ports},
        table::{Ipv4Address, NetworkTable},
    },
    projects::{project::ProjectName, script::Declaration},
    query::{Answer, Principal, Query, WriteOp, WriteResult},
    services::{
        service::{PortSpec, Replicas, ServiceSpec},
        task::{NodeOrders, TaskRecord, TaskState},
    },
};
use std::collections::{BTreeMap, BTreeSet};

const SERVER: NodeId = NodeId(1);
const SHOP: NodeId = NodeId(2);

/// A container in the network `default`, for a server.
fn member() -> ServiceSpec {
    ServiceSpec { networks: Some([("default".into(), Vec::new())].into()), ..container("a", 1) }
}

fn on_each(key: &str, value: &str, spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec {
        replicas: Replicas::EveryNode,
        labels: [(key.into(), value.into())].into(),
        ..spec
    }
}

pub fn on_devices(spec: ServiceSpec) -> ServiceSpec {
    on_each(ROLE_LABEL, "device", spec)
}

pub fn publishing(public: u16, spec: ServiceSpec) -> ServiceSpec {
    let port = PortSpec { port: 80, public: Some(public), udp: false, at: None, scope: None };
    ServiceSpec { ports: vec![port], ..spec }
}

/// The server runs `hub` and the unrelated `accounts`. Each device runs `page` and `collector`.
fn fleet(devices: u64) -> Cluster {
    let mut cluster = Cluster::with_devices(devices);
    cluster.run("hub", member());
    cluster.run("accounts", publishing(9090, container("a", 1)));
    cluster.run("collector", on_devices(member()));
    cluster.run("page", on_devices(publishing(8080, member())));
    cluster
}

fn network(cluster: &Cluster, node: NodeId) -> NetworkTable {
    cluster.state.link_table_for(node).network.expect("the node has tasks with addresses")
}

fn task(cluster: &Cluster, service: &str, node: NodeId) -> TaskRecord {
    let mut tasks = cluster.state.tasks_of(service);
    tasks.find(|task| task.node == node && task.should_run).expect("it has a task").clone()
}

/// The nodes that a table names anywhere.
fn nodes_in(table: &LinkTable) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::from_iter(table.calls.keys().copied());
    nodes.extend(table.targets.values().flat_map(|it| &it.endpoints).map(|task| task.node));
    nodes.extend(table.callers.iter().flat_map(|caller| &caller.nodes));
    nodes.extend(table.relay.iter().flat_map(|relay| &relay.leads_to));
    nodes.extend(table.visitor_nodes.iter().flatten());
    if let Some(network) = &table.network {
        nodes.extend(network.peers.keys());
        nodes.extend(network.services.values().flat_map(|it| &it.task_addresses).map(|it| it.node));
    }
    nodes
}

#[test]
fn a_device_knows_only_its_own_tasks_and_the_services_of_servers_that_they_may_call() {
    let mut cluster = fleet(3);
    cluster.run("till", on_each("site", "shop3", member()));
    cluster.run("db", container("a", 1));
    let links = Some([("db".into(), "db".into()), ("till".into(), "till".into())].into());
    cluster.run("sync", on_devices(ServiceSpec { links, ..container("a", 1) }));

    let table = cluster.state.link_table_for(SHOP);
    assert_eq!(nodes_in(&table), [SERVER, SHOP].into());
    let known = network(&cluster, SHOP).services;
    assert!(known.keys().eq(["collector", "db", "hub", "page", "sync"]), "{known:?}");

    // The server decides by its own table, in which a device owns only its tasks' addresses.
    let there = network(&cluster, SERVER);
    assert!(there.allows("page", "hub") && there.allows("sync", "db"));
    assert!(!there.allows("page", "db") && !there.allows("page", "accounts"));
    assert!(there.peers.values().all(|peer| peer.is_device() && peer.at.is_empty()));
    assert_eq!(cluster.state.link_table_for(SERVER).visitor_nodes, Some(vec![SERVER]));
}

#[test]
fn the_tables_and_orders_of_a_device_stay_the_same_while_other_devices_come_and_go() {
    let mut cluster = fleet(2);
    let of_shop = |it: &Cluster| (it.state.link_table_for(SHOP), it.state.orders_of(SHOP));
    let before = of_shop(&cluster);

    // So many tasks need further blocks of addresses.
    (4..20).for_each(|id| cluster.add_device(id));
    cluster.settle();
    assert!(network(&cluster, SERVER).services["page"].blocks.len() > 1);
    assert_eq!(of_shop(&cluster), before);
    cluster.lose(NodeId(3));
    assert_eq!(of_shop(&cluster), before);
    cluster.apply(Command::NodeRemove(NodeId(4)));
    cluster.settle();
    assert_eq!(of_shop(&cluster), before);
    cluster.lose(SHOP);
    assert_eq!(cluster.state.link_table_for(SHOP), before.0, "its own absence changes nothing");
}

#[test]
fn a_call_on_a_device_stays_there_and_a_call_on_a_server_is_balanced() {
    let mut cluster = fleet(3);
    // A server that gets the label later runs the service too.
    cluster.run("agent", on_each("kind", "device", member()));
    cluster.label(1, "kind", "device");
    cluster.settle();
    assert_eq!(cluster.state.tasks_of("agent").count(), 4);

    for service in ["collector", "agent"] {
        let own = task(&cluster, service, SHOP);
        for (state, pid) in [(TaskState::Starting, 0), (TaskState::Running, 1)] {
            cluster.report_change(own.number, |seen| (seen.state, seen.pid) = (state, pid));
            let entry = &network(&cluster, SHOP).services[service];
            assert_eq!(entry.backends, Vec::from_iter(own.address), "{service} {state:?}");
            assert_eq!(entry.dns_answers, [], "DNS gives the address that outlasts an update");
            assert!(entry.task_addresses.iter().all(|task| task.node == SHOP || !task.runs));
            let endpoints = &cluster.state.link_table_for(SHOP).targets[service].endpoints;
            assert!(endpoints.iter().all(|endpoint| endpoint.node == SHOP));
        }
    }
    let agents = &network(&cluster, SHOP).services["agent"].task_addresses;
    assert!(agents.iter().any(|task| task.node == SERVER), "the server's task may call the device");

    let collector = &network(&cluster, SERVER).services["collector"];
    let listed = collector.task_addresses.iter().filter(|task| task.runs);
    assert_eq!((collector.backends.len(), listed.count()), (3, 3));
}

#[test]
fn a_published_port_opens_only_on_the_device_or_only_on_the_servers() {
    let mut cluster = fleet(1);
    cluster.add(3);
    cluster.run("site", public(container("a", 1)));
    let open = |node| {
        let table = cluster.state.link_table_for(node);
        BTreeSet::from_iter(table.all_published().chain(&table.published_6).map(|it| it.public))
    };
    assert_eq!([SERVER, SHOP, NodeId(3)].map(open), [[9090].into(), [8080].into(), [9090].into()]);
    assert_eq!(cluster.state.link_table_for(SHOP).callers, [], "no server forwards to the device");

    let page = cluster.service("page").spec();
    assert_eq!(open_ports([(page, true)]), [].into());
    assert_eq!(open_ports([(page, false)]), [OpenPort::tcp(8080)].into());
}

#[test]
fn a_device_may_publish_the_ports_that_servers_use() {
    let mut cluster = fleet(1);
    cluster
        .state
        .nodes
        .servers_and_devices_mut()
        .for_each(|node| node.address = "192.0.2.1:5080".into());
    cluster.run("site", public(container("a", 1)));
    let project = ProjectName::parse("kiosk").expect("a name");
    let is_accepted =
        |spec| cluster.state.check_ports(&project, &[("kiosk/web".into(), spec)].into()).is_ok();
    for (port, on_device, on_server) in
        [(80, true, false), (9090, true, false), (8080, true, true), (5080, false, false)]
    {
        let spec = publishing(port, member());
        assert_eq!(
            (is_accepted(on_devices(spec.clone())), is_accepted(spec)),
            (on_device, on_server)
        );
    }
}

#[test]
fn without_devices_a_service_that_waits_for_a_labelled_server_keeps_its_ports() {
    let mut world = World::new();
    world.set("gpu", on_each("gpu", "yes", publishing(8080, member())));
    world.set("page", on_devices(publishing(8081, member())));
    let services = world.status(Query::Status).services;
    assert!(services.iter().map(|service| service.is_on_devices).eq([false, true]));
}

#[test]
fn a_server_serves_the_public_name_of_a_device_which_gets_no_route() {
    let mut cluster = Cluster::with_devices(2);
    cluster.label(2, INGRESS_LABEL, "");
    cluster.run("site", on_devices(public(member())));
    for device in [SHOP, NodeId(3)] {
        let number = task(&cluster, "site", device).number;
        cluster.report_change(number, |seen| seen.listening = Some(vec![80]));
    }
    let routes = |node| cluster.state.ingress_table_for(node, |_| None).routes;
    assert_eq!((routes(SERVER)[0].tasks.len(), routes(SHOP)), (2, vec![]));

    let table = cluster.state.link_table_for(SHOP);
    assert_eq!((&table.ingress, &table.visitor_nodes), (&vec![], &Some(vec![SERVER])));
    assert!(cluster.state.nodes_calling(SHOP, &table).keys().eq([&SERVER]));
}

#[test]
fn devices_use_up_no_addresses_of_servers() {
    let mut cluster = Cluster::with_devices(1100);
    cluster.add(2000);
    cluster.label(2000, "disk", "ssd");
    cluster.run("hub", on_each("disk", "ssd", member()));
    cluster.run("page", on_each("site", "shop1100", member()));
    let (server, device) = (network(&cluster, NodeId(2000)), network(&cluster, NodeId(1100)));
    assert_eq!(device.peers[&NodeId(2000)].address, server.node_address);
    assert_eq!(server.peers[&NodeId(1100)].address, Ipv4Address(0));
}

#[test]
fn the_plan_names_the_services_that_devices_can_reach() {
    let mut cluster = Cluster::with_devices(1);
    let mut services = BTreeMap::new();
    let mut plan_with = |name: &str, spec: ServiceSpec| {
        services.insert(name.to_owned(), spec.clone());
        let declaration = Declaration { services: services.clone(), ..Declaration::default() };
        let (project, files) = (ProjectName::FIRST, Default::default());
        let changes = plan::changes(&cluster.state, &project, &declaration, &files, false);
        cluster.run(name, spec);
        format!("{changes:?}")
    };
    assert!(!plan_with("hub", member()).contains("reach"));
    assert!(!plan_with("accounts", container("a", 1)).contains("reach"));
    let page = on_devices(member());
    assert!(plan_with("page", page.clone()).contains("its devices can reach `hub` on the servers"));
    assert!(plan_with("db", member()).contains("the devices that run `page` can reach it"));
    let page = ServiceSpec { command: vec!["b".into()], ..page };
    assert!(!plan_with("page", page.clone()).contains("reach"), "an update changes no access");
    let links = Some([("accounts".into(), "accounts".into())].into());
    let plan = plan_with("page", ServiceSpec { links, ..page });
    assert!(plan.contains("can reach `accounts`, `db`, `hub` on"), "{plan}");
}

fn enrol(world: &mut World, role: Role, id: u64) {
    let create = WriteOp::TokenCreate {
        role,
        ttl_ms: 3_600_000,
        uses: 9,
        labels: None,
        opens_device_port: false,
    };
    let Answer::Written { result: WriteResult::TokenCreated { token, .. }, .. } =
        world.ask(Principal::Admin, create)
    else {
        panic!("the token is not created");
    };
    join(world, token.splitn(3, '-').nth(2).expect("three parts"), id);
    orders(world, id);
    world.advance(500);
}

fn orders(world: &mut World, id: u64) -> NodeOrders {
    let wall = world.now.wall;
    report_of(world, id, 1 << 30, wall, |_| ())
}

#[test]
fn the_answer_to_a_device_does_not_depend_on_other_devices() {
    let mut world = World::new();
    world.set("hub", public(member()));
    world.advance(10_000);
    world.set("page", on_devices(member()));
    enrol(&mut world, Role::Device, 2);
    let before = orders(&mut world, 2);
    assert_eq!((before.tasks.len(), &before.projects), (1, &None));
    assert_eq!(before.ingress, Box::default());

    enrol(&mut world, Role::Device, 3);
    let after = orders(&mut world, 2);
    assert_eq!(after, before);
    assert_eq!(nodes_in(&before.links), [SERVER, SHOP].into());
}

#[test]
fn the_leader_relays_between_a_device_and_a_hidden_server_but_not_between_devices() {
    let mut world = World::new();
    world.set("page", on_devices(member()));
    for (role, id) in [(Role::Device, 2), (Role::Device, 3), (Role::Worker, 4)] {
        enrol(&mut world, role, id);
    }
    assert_eq!(orders(&mut world, 2).links.relay, None);

    let hidden = NodeId(4);
    let obstacle = Some(UnreachableCause::NoConnection);
    world.input(Input::ReachabilityTested {
        node: hidden,
        address: "127.0.0.4:1".into(),
        obstacle,
    });
    let relay = orders(&mut world, 2).links.relay.clone().expect("a server is hidden");
    assert_eq!((relay.node, relay.leads_to), (SERVER, vec![hidden]));

    let relayed_devices = vec![SHOP, NodeId(3)];
    let table = LinkTable { relayed_nodes: vec![hidden], relayed_devices, ..LinkTable::default() };
    let relays = |(first, second)| table.relays_between(NodeId(first), NodeId(second));
    assert_eq!([(2, 4), (4, 3), (2, 3), (5, 4)].map(relays), [true, true, false, false]);
}

#[test]
fn the_plan_names_what_devices_can_reach_before_the_first_one_enrols() {
    let mut cluster = Cluster::new(1);
    let page = on_each("site", "shop", member());
    let plan = |cluster: &Cluster| {
        let services = [("hub".into(), member()), ("page".into(), page.clone())].into();
        let declaration = Declaration { services, ..Declaration::default() };
        let (project, files) = (ProjectName::FIRST, Default::default());
        format!("{:?}", plan::changes(&cluster.state, &project, &declaration, &files, false))
    };
    assert!(plan(&cluster).contains("its devices can reach `hub` on the servers"));

    cluster.run("page", page.clone());
    cluster.label(1, "site", "shop");
    assert!(!plan(&cluster).contains("reach"), "the label was meant for a server");
}
