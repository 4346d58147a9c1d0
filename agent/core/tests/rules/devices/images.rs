//! Tests which images a device gets, and that it passes none on.

use super::{placement::named, reports::enrol};
use crate::{
    cluster::time::report_of,
    support::{
        cluster::{Cluster, container},
        single_node::World,
    },
};
use disco_model::{
    base::{digest::Digest, ids::NodeId},
    cluster::node::Role,
    projects::{project::ProjectName, secret::SecretValue},
    query::{Answer, Principal, Request, WriteOp},
    services::{container::Image, service::ServiceSpec},
};

fn with_digest(byte: u8) -> ServiceSpec {
    let mut spec = container("a", 1);
    spec.container.as_mut().expect("it has an image").image =
        Image { name: format!("box{byte}"), digest: Some(Digest::new([byte; 32])) };
    spec
}

#[test]
fn a_device_gets_only_the_images_of_its_tasks_and_is_no_source() {
    let mut cluster = Cluster::with_devices(2);
    for (node, byte) in [("n1", 1), ("shop2", 2), ("shop3", 3)] {
        cluster.run(&format!("s{byte}"), named(with_digest(byte), node));
    }
    let images = cluster.state.images_of_device(NodeId(2));
    assert_eq!(
        Vec::from_iter(images.map(|(service, it)| (service, it.name))),
        [("s2", "box2".into())]
    );

    let sources =
        |byte| cluster.state.nodes_with_image(Digest::new([byte; 32]), false, NodeId(3)).len();
    assert_eq!([sources(1), sources(2)], [1, 0]);
}

#[test]
fn a_worker_gets_the_login_of_its_registry_but_for_a_device_it_stays_on_the_manager() {
    for (role, secrets) in [(Role::Worker, 1), (Role::Device, 0)] {
        let world = &mut World::new();
        enrol(world, role, [2]);
        let report = |world: &mut World| report_of(world, 2, 1 << 30, world.now.wall, |_| ());
        report(world);
        let login = SecretValue::new(b"me:word".to_vec());
        let (project, name) = (ProjectName::FIRST, "registry/docker.io".into());
        world.ask(Principal::Admin, WriteOp::SecretSet { project, name, value: login.clone() });
        world.set("web", named(with_digest(2), "n2"));
        for _ in 0..3 {
            report(world);
            world.advance(1_000);
        }
        let orders = report(world);
        assert_eq!((orders.tasks.len(), orders.secrets.len()), (1, secrets), "{role:?}");

        for (byte, logins) in [(2, vec![Some(login)]), (3, vec![])] {
            let request =
                Request::DeviceImages { device: NodeId(2), digest: Digest::new([byte; 32]) };
            let answer = world.request(Principal::Admin, request);
            let Answer::DeviceImages(images) = answer else { panic!("{answer:?}") };
            assert_eq!(Vec::from_iter(images.into_iter().map(|image| image.login)), logins);
        }
    }
}
