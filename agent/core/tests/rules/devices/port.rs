//! Tests when the servers admit devices at port 443.

use super::network::{on_devices, publishing};
use crate::{
    cluster::time::{join, report_of},
    support::{
        cluster::{Cluster, container},
        log::{HOUR, code},
        single_node::World,
    },
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::Role,
    command::Command,
    network::ingress::INGRESS_LABEL,
    projects::project::ProjectName,
    query::{Answer, Principal, Query, WriteOp, WriteResult},
    services::service::ServiceSpec,
};

fn token(id: &str, role: Role, opens_port: bool) -> Command {
    Command::TokenCreate {
        id: id.into(),
        hash: vec![1],
        role,
        ttl_ms: HOUR,
        uses: 1,
        labels: None,
        key: None,
        opens_device_port: opens_port.then_some(true),
    }
}

fn raw_443() -> ServiceSpec {
    publishing(443, container("a", 1))
}

#[test]
fn only_a_valid_token_that_asks_for_it_opens_the_port_on_all_servers() {
    let mut cluster = Cluster::new(2);
    cluster.add_device(3);
    cluster.label(1, INGRESS_LABEL, "yes");
    let listening = |cluster: &Cluster| {
        [1, 2, 3].map(|id| cluster.state.ingress_table_for(NodeId(id), |_| None).admits_devices)
    };
    assert_eq!(code(&cluster.apply(token("plain", Role::Device, false))), "ok");
    assert_eq!(code(&cluster.apply(token("worker", Role::Worker, true))), "invalid");
    assert_eq!(listening(&cluster), [false; 3]);
    assert!(!cluster.state.link_table_for(NodeId(1)).admits_at_device_port(NodeId(3)));

    assert_eq!(code(&cluster.apply(token("https", Role::Device, true))), "ok");
    assert_eq!(listening(&cluster), [true, true, false]);
    let links = cluster.state.link_table_for(NodeId(1));
    assert_eq!([2, 3].map(|id| links.admits_at_device_port(NodeId(id))), [false, true]);

    cluster.advance(HOUR);
    cluster.apply(Command::TokenRevoke("plain".into()));
    assert_eq!(listening(&cluster), [false; 3]);
}

#[test]
fn a_service_of_the_servers_and_the_devices_cannot_both_have_the_port() {
    let mut cluster = Cluster::with_devices(1);
    cluster.set("kiosk", on_devices(raw_443()));
    cluster.set("tls", raw_443());
    assert_eq!(code(&cluster.apply(token("https", Role::Device, true))), "taken");
    cluster.apply(Command::ServiceRemove("tls".into()));
    assert_eq!(code(&cluster.apply(token("https", Role::Device, true))), "ok");

    let check = |cluster: &Cluster, spec| {
        cluster.state.check_ports(&ProjectName::FIRST, &[("tls".into(), spec)].into())
    };
    let mut quic = raw_443();
    quic.ports[0].udp = true;
    assert_eq!((check(&cluster, quic), check(&cluster, on_devices(raw_443()))), (Ok(()), Ok(())));
    assert!(check(&cluster, raw_443()).is_err_and(|it| it.contains("disco token revoke https")));

    cluster.apply(Command::DevicePort { node: NodeId(2), is_used: true });
    cluster.apply(Command::TokenRevoke("https".into()));
    assert!(check(&cluster, raw_443()).is_err_and(|it| it.contains("the device shop2")));
    cluster.apply(Command::NodeRemove(NodeId(2)));
    assert_eq!(check(&cluster, raw_443()), Ok(()));
}

#[test]
fn the_port_stays_open_while_a_device_uses_it() {
    let world = &mut World::new();
    let enrol = |world: &mut World, id, opens_device_port| {
        let (role, labels) = (Role::Device, None);
        let create =
            WriteOp::TokenCreate { role, ttl_ms: HOUR, uses: 1, labels, opens_device_port };
        let answer = world.ask(Principal::Admin, create);
        let Answer::Written { result: WriteResult::TokenCreated { token, .. }, .. } = answer else {
            panic!("{answer:?}")
        };
        join(world, token.splitn(3, '-').nth(2).expect("three parts"), id);
    };
    let is_open_after_report = |world: &mut World, id, is_at_device_port| {
        report_of(world, id, 1 << 30, world.now.wall, |it| {
            it.is_at_device_port = is_at_device_port
        });
        world.advance(3_000);
        world.status(Query::Status).is_device_port_open
    };
    enrol(world, 2, false);
    assert!(!is_open_after_report(world, 2, true), "no device opens the port by itself");

    enrol(world, 3, true);
    assert!(is_open_after_report(world, 2, false), "the new device has used its token up");
    assert!(is_open_after_report(world, 2, true));
    assert!(is_open_after_report(world, 3, false), "the first device has moved to the port");
    assert!(!is_open_after_report(world, 2, false));
}
