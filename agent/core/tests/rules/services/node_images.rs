//! Tests container images on one node. The node must keep pushed images and pass their names to its
//! script. Its public ports must keep working while it downloads an image.

use crate::support::single_node::World;
use disco_model::{
    base::{digest::Digest, ids::NodeId},
    command::Command,
    io::{Effect, Input, SavedFile},
    network::link::{LinkTable, PublishedPort},
    projects::script::KnownImages,
    query::{Answer, ImageSources, ManagerContact, Principal, Query, Request, WriteOp},
    services::{
        container::{ContainerSpec, Image},
        service::{PortSpec, ServiceSpec},
        task::{NodeOrders, TaskCall, TaskEvent, TaskNumber, TaskOrder},
    },
};
use std::collections::BTreeMap;

#[test]
fn the_node_keeps_pushed_images_and_its_script_knows_them() {
    let digest = Digest::new([1; 32]);
    let mut world = World::new();
    let push =
        Command::ImageSet { name: "app:latest".into(), digest, bytes: 5, architectures: None };
    assert!(matches!(world.ask(Principal::Admin, WriteOp::Command(push)), Answer::Written { .. }));
    let kept = vec![Image { name: "app:latest".into(), digest: Some(digest) }];
    assert_eq!(world.images, kept);

    let modules = BTreeMap::from([("cluster.js".to_owned(), "one".to_owned())]);
    world.ask(Principal::Admin, WriteOp::Command(Command::ModulesPut(modules)));
    let pushed = BTreeMap::from([("app:latest".into(), digest)]);
    let local_volumes = Some(BTreeMap::new());
    let known = KnownImages { pushed, local_volumes, ..KnownImages::default() };
    assert_eq!(world.calls.front().expect("the script is called").1.images, known);

    for (asked, is_pushed) in [(digest, true), (Digest::new([2; 32]), false)] {
        let ticket = world.send(Request::ImageSources(asked));
        let expected = ImageSources { nodes: Vec::new(), is_complete: true, is_pushed };
        assert_eq!(
            world.answers.remove(&ticket),
            Some(Answer::ImageSources(expected)),
            "no other node has the image"
        );
    }
    let shown = world.status(Query::Facts).images;
    assert_eq!((shown.len(), shown[0].name.as_str(), shown[0].record.bytes), (1, "app:latest", 5));

    let mut world = world.restart();
    assert_eq!(world.images, kept, "the node keeps the images after a restart");
    world.advance(3_000);
    world.ask(Principal::Admin, WriteOp::Command(Command::ImageRemove("app:latest".into())));
    assert_eq!(world.images, []);
}

#[test]
fn a_member_whose_state_is_behind_its_tasks_asks_the_managers_for_images() {
    let mut world = World::new();
    let address = "127.0.0.1:2".to_owned();
    let manager =
        ManagerContact { node: NodeId(2), address: address.clone(), public_key: vec![2; 32] };
    let answer = Input::ReportAnswered {
        leader: Some((manager.node, address.clone())),
        managers: vec![manager],
        removed: vec![],
        orders: NodeOrders { index: 100, ..NodeOrders::default() },
        authorities: Default::default(),
        leave_seat: None,
    };
    world.replica.handle(answer, world.now);
    let ticket = world.send(Request::ImageSources(Digest::new([1; 32])));
    let nodes = vec![(NodeId(2), address)];
    let expected = ImageSources { nodes, is_complete: false, is_pushed: false };
    assert_eq!(world.answers.remove(&ticket), Some(Answer::ImageSources(expected)));
}

#[test]
fn a_public_port_leads_to_other_nodes_until_the_task_of_this_node_has_its_image() {
    let mut worker = World::new().without_cluster();
    // Passes an input to the worker. If that changes the link table, returns how many ports the
    // worker now forwards to other nodes. Also returns whether a task was started after that
    // change.
    let mut handle = |input| {
        worker.replica.handle(input, worker.now);
        let next_effect = || {
            let effect = worker.replica.poll_effect()?;
            if matches!(effect, Effect::SaveOrders(_)) {
                worker.replica.handle(Input::Saved(SavedFile::Orders), worker.now);
            }
            Some(effect)
        };
        std::iter::from_fn(next_effect).fold(
            (None, false),
            |(ports, starts), effect| match effect {
                Effect::Links(table) => (Some(table.published.len()), false),
                Effect::Task(TaskCall::Start { .. }) => (ports, true),
                _ => (ports, starts),
            },
        )
    };
    let answered = |orders| {
        let managers = vec![ManagerContact {
            node: NodeId(2),
            address: "127.0.0.1:2".into(),
            public_key: vec![2; 32],
        }];
        let leader = Some((NodeId(2), "127.0.0.1:2".into()));
        Input::ReportAnswered {
            leader,
            managers,
            removed: vec![],
            orders,
            authorities: Default::default(),
            leave_seat: None,
        }
    };
    let published =
        vec![PublishedPort { public: 8080, target: "web".into(), port: 80, udp: false, at: None }];
    let links = LinkTable { published, ..LinkTable::default() }.into();
    assert_eq!(
        handle(answered(NodeOrders { index: 100, links, ..NodeOrders::default() })),
        (Some(1), false)
    );

    let container = Some(Box::new(ContainerSpec::new(Image { name: "page".into(), digest: None })));
    let spec = ServiceSpec {
        container,
        ports: vec![PortSpec { port: 80, public: Some(8080), udp: false, at: None, scope: None }],
        ..ServiceSpec::default()
    };
    let number = TaskNumber(7);
    let service = "web".into();
    let volumes = vec![];
    let link_ports = Default::default();
    let order = TaskOrder {
        number,
        service,
        version: 1,
        should_run: true,
        spec: spec.into(),
        volumes,
        link_ports,
        ..TaskOrder::default()
    };
    let orders = |index| NodeOrders { index, tasks: vec![order.clone()], ..NodeOrders::default() };
    assert_eq!([handle(answered(orders(101))), handle(answered(orders(102)))], [(None, false); 2]);
    assert_eq!(handle(Input::Task { number, event: TaskEvent::Fetched }), (Some(0), true));
    assert_eq!(handle(answered(orders(103))), (None, false));
}
