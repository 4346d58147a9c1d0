//! Tests what a volunteer's node does not get.

use super::{
    cluster::{Cluster, spec},
    volumes::with,
};
use disco_core::logic::state::Outcome;
use disco_model::{
    command::Command,
    deploy::Source,
    docker::DockerSeen,
    ids::NodeId,
    node_image::{LABEL, VOLUNTEER},
    service::ServiceSpec,
    volume::VolumeChange,
};

#[test]
fn a_volunteer_gets_no_copies_no_deploy_certificate_and_no_links_to_its_docker() {
    for (kind, is_trusted) in [("own", true), (VOLUNTEER, false)] {
        let mut cluster = Cluster::new(2);
        cluster.state.nodes.get_mut(&NodeId(2)).expect("it has joined").label_limits = Some([(LABEL.into(), Some(kind.into()))].into());
        cluster.run("db", with("a", &["data"]));
        let source = Source { project: "blog".into(), ..Source::default() };
        cluster.run("deploy-blog", ServiceSpec { deploy: Some(Box::new(source)), ..spec("a", 1) });
        assert_eq!(cluster.spread("deploy-blog"), if is_trusted { [0, 1] } else { [1, 0] });
        let copied = cluster.apply(Command::Volume(VolumeChange::Copy { name: "data".into(), node: None, is_planned: false }));
        assert_eq!(matches!(copied, Outcome::Refused { code: "no_place", .. }), !is_trusted, "{copied:?}");
        let seen = DockerSeen { socket: "/run/docker.sock".into(), ..DockerSeen::default() };
        assert_eq!(cluster.state.docker_change(NodeId(2), Some(&seen)).is_some(), is_trusted);
    }
}
