//! Tests which images a device gets, and that it passes none on.

use super::placement::named;
use crate::support::cluster::{Cluster, container};
use disco_model::{
    base::{digest::Digest, ids::NodeId},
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
