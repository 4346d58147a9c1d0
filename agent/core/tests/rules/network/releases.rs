//! Tests when the first wait of a drain ends before its time.

use crate::{
    cluster::time::{join, report_of, token},
    services::rolling_updates::public,
    support::{
        cluster::{Cluster, container},
        single_node::{World, spec},
    },
};
use disco_model::{
    base::{ids::NodeId, limits::DRAIN_MS},
    io::Input,
    network::ingress::INGRESS_LABEL,
    services::{
        service::ServiceSpec,
        task::{NodeOrders, TaskNumber, TaskState},
    },
};

/// Updates a public service on the first of two nodes until its old task drains, beside the service
/// `other`. Returns whether each node is asked to release that task.
fn asked(change: fn(&mut ServiceSpec), other: ServiceSpec, is_labelled: bool) -> [bool; 2] {
    let version = |program| {
        let mut spec = public(container(program, 1));
        spec.networks = Some([("default".into(), Vec::new())].into());
        change(&mut spec);
        spec
    };
    let mut cluster = Cluster::new(1);
    cluster.run("web", version("a"));
    let old = cluster.newest("web").number;
    cluster.set("other", other);
    cluster.set("web", version("b"));
    assert_eq!(cluster.state.link_table_for(NodeId(1)).leaving_tasks, []);
    cluster.plan();
    if version("b").update.start_first {
        cluster.report(cluster.newest("web").number, TaskState::Running, 0, "");
        cluster.plan();
    }
    let orders = cluster.state.orders_of(NodeId(1));
    assert!(orders.iter().any(|order| order.number == old && order.drains_connections));

    cluster.add(2);
    if is_labelled {
        cluster.label(1, INGRESS_LABEL, "");
    }
    [1, 2].map(|node| cluster.state.link_table_for(NodeId(node)).leaving_tasks == [old])
}

#[test]
fn each_ingress_is_asked_unless_other_callers_may_hold_the_address_and_can_move() {
    let stranger = || container("a", 0);
    let links = Some([("web".into(), "web".into())].into());
    let linking = ServiceSpec { links, ..stranger() };
    let networks = Some([("default".into(), Vec::new())].into());
    let neighbour = ServiceSpec { networks, ..stranger() };

    assert_eq!(asked(|_| (), stranger(), false), [true, true]);
    assert_eq!(asked(|_| (), stranger(), true), [true, false]);
    for caller in [linking, neighbour] {
        assert_eq!(asked(|_| (), caller.clone(), false), [false, false]);
        assert_eq!(asked(|web| web.update.start_first = false, caller, false), [true, true]);
    }
}

/// A leader whose only task drains, and a worker that serves its visitors too.
fn draining() -> (World, TaskNumber) {
    let version = |program| {
        let mut spec = public(spec(program, 1));
        spec.update.start_first = false;
        spec
    };
    let mut world = World::new();
    world.set("web", version("a"));
    world.advance(10_000);
    let old = *world.running.keys().next().expect("it runs");
    let secret = token(&mut world, 3_600_000);
    join(&mut world, &secret, 2);
    assert_eq!(report(&mut world, &[]).report_again_ms, None, "nobody waits");
    world.set("web", version("b"));
    let orders = report(&mut world, &[]);
    assert_eq!(orders.links.leaving_tasks, [old]);
    assert_eq!(orders.ingress.leaving_tasks, [old]);
    assert_eq!(orders.report_again_ms, Some(50));
    (world, old)
}

fn report(world: &mut World, released: &[TaskNumber]) -> NodeOrders {
    let wall = world.now.wall;
    report_of(world, 2, 1 << 30, wall, |report| report.released_tasks = released.to_vec())
}

#[test]
fn the_task_stops_with_the_last_release() {
    let (mut world, old) = draining();
    world.input(Input::Released(old));
    assert!(world.running.contains_key(&old), "the worker may still call it");
    report(&mut world, &[old]);
    assert!(!world.running.contains_key(&old));

    let (mut world, old) = draining();
    report(&mut world, &[old]);
    assert!(world.running.contains_key(&old), "the leader's own ingress may still call it");
    world.input(Input::Released(old));
    assert!(!world.running.contains_key(&old));
}

#[test]
fn a_node_that_does_not_confirm_costs_the_whole_wait_and_no_more() {
    let (mut world, old) = draining();
    world.input(Input::Released(old));
    world.advance(DRAIN_MS - 500);
    report(&mut world, &[TaskNumber(old.0 + 1)]);
    assert!(world.running.contains_key(&old));
    world.advance(1_000);
    assert!(!world.running.contains_key(&old));
}
