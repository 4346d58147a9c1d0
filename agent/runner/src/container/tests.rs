//! Tests of the plan that results from a declaration and an image.

use super::{
    plan::{ContainerPlan, Network},
    planned_mounts::MountOrigin,
    security::capabilities,
    volumes::folders::NO_PROJECT,
};
use disco_model::{
    base::{
        digest::Digest,
        ids::{ClusterId, NodeId},
    },
    projects::secret::TaskSecrets,
    services::{
        container::{ContainerSpec, Image, ImageConfig, Mount, MountSource},
        runner::NodeInfo,
        service::{PortSpec, ServiceSpec},
        task::{TaskNumber, TaskOrder},
    },
};

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn image() -> ImageConfig {
    let layers = [1, 2].map(|byte| Digest::new([byte; 32])).to_vec();
    ImageConfig {
        layers,
        entrypoint: words("/entry"),
        command: words("serve all"),
        ..ImageConfig::default()
    }
}

fn plan(
    image: &ImageConfig,
    change: impl FnOnce(&mut ServiceSpec, &mut ContainerSpec),
) -> Result<ContainerPlan, String> {
    let mut spec = ServiceSpec::default();
    let mut container = ContainerSpec::new(Image { name: "app:1".into(), digest: None });
    change(&mut spec, &mut container);
    let service = "blog/web_app".to_owned();
    let order = TaskOrder {
        number: TaskNumber(17),
        service,
        version: 1,
        should_run: true,
        spec: spec.into(),
        node_labels: [("site.rack-no".into(), "a=1".into())].into(),
        ..TaskOrder::default()
    };
    let node = NodeInfo {
        node: NodeId(1),
        name: "n1".into(),
        host: "127.0.0.1".into(),
        cluster: ClusterId(1),
        volumes_device: None,
        has_memory_guard: false,
        knows_exiting: true,
        knows_written_files: true,
        share: Default::default(),
    };
    ContainerPlan::new(image, &order, &TaskSecrets::default(), &container, &node, "machine")
}

#[test]
fn entrypoint_and_command_follow_dockers_rules() {
    // Each case has the declared entrypoint, the declared command, and the expected command line.
    let cases = [
        (None, "", "/entry serve all"),
        (None, "once", "/entry once"),
        (Some("sh -c"), "", "sh -c"),
        (Some("sh -c"), "once", "sh -c once"),
        (Some(""), "", "serve all"),
        (Some(""), "once", "once"),
    ];
    for (entrypoint, command, expected) in cases {
        let made = plan(&image(), |spec, container| {
            spec.command = words(command);
            container.entrypoint = entrypoint.map(words);
        });
        assert_eq!(
            made.map(|plan| plan.process.command),
            Ok(words(expected)),
            "{entrypoint:?} {command}"
        );
    }
    let silent = ImageConfig { entrypoint: Vec::new(), command: Vec::new(), ..image() };
    assert!(plan(&silent, |_, _| {}).is_err_and(|why| why.contains("`command`")));
}

#[test]
fn a_variable_of_the_declaration_replaces_that_of_the_image() {
    let mut image = image();
    image.env = ["PATH=/opt/bin", "PORT=3000", "MODE=a=b", "LEVEL=1", "DISCO_TASK=forged"]
        .map(str::to_owned)
        .to_vec();
    let made = plan(&image, |spec, _| {
        spec.env = [("LEVEL".to_owned(), "2".to_owned())].into();
        spec.ports = [8080, 53]
            .map(|port| PortSpec { port, public: Some(80), udp: port == 53, at: None, scope: None })
            .to_vec();
    });
    let environment = made.expect("it is complete").process.environment;
    let expected = [
        "PATH=/opt/bin",
        "PORT=8080",
        "DISCO_PORT_8080=8080",
        "DISCO_PORT_53=53",
        "MODE=a=b",
        "LEVEL=2",
        "HOSTNAME=blog-web-app-17",
        "DISCO_LABEL_SITE_RACK_NO=a=1",
    ];
    for variable in expected.iter().chain(&["DISCO_TASK=blog/web_app.17", "DISCO_NODE_NAME=n1"]) {
        assert!(
            environment.iter().any(|other| other == variable),
            "{variable} is missing in {environment:?}"
        );
    }
    let mut names: Vec<&str> =
        environment.iter().filter_map(|variable| variable.split('=').next()).collect();
    names.dedup();
    assert_eq!(names.len(), environment.len(), "each variable should appear only once");
}

#[test]
fn user_and_folder_come_from_the_image_unless_they_are_declared() {
    let image = ImageConfig { user: "postgres".into(), cwd: "/data".into(), ..image() };
    let of = |made: Result<ContainerPlan, String>| {
        made.map(|plan| (plan.process.user, plan.process.cwd))
    };
    assert_eq!(of(plan(&image, |_, _| {})), Ok(("postgres".into(), "/data".into())));
    let declared =
        plan(&image, |spec, _| (spec.user, spec.cwd) = (Some("0:0".into()), Some("/srv".into())));
    assert_eq!(of(declared), Ok(("0:0".into(), "/srv".into())));
    assert_eq!(of(plan(&self::image(), |_, _| {})), Ok((String::new(), "/".into())));
}

#[test]
fn mounts_are_checked_and_the_outer_ones_come_first() {
    let mount = |source, path: &str| Mount {
        source,
        path: path.into(),
        read_only: false,
        initial_content: None,
        subpath: None,
        tmpfs: None,
    };
    let volume = |name: &str| MountSource::Volume(name.into());
    let image = ImageConfig { volumes: words("/data /cache/"), ..image() };
    let made = plan(&image, |_, container| {
        container.mounts =
            vec![mount(volume("blog/db"), "/data/inner"), mount(volume("top"), "/data/")];
        container.read_only = true;
    });
    let found = made.expect("it is complete").root.mounts;
    let named = |project: &str, name: &str| MountOrigin::Volume {
        project: project.into(),
        name: name.into(),
    };
    let expected = [
        (MountOrigin::Image, "/cache"),
        (named(NO_PROJECT, "top"), "/data"),
        (named("blog", "db"), "/data/inner"),
    ];
    assert_eq!(
        found.into_iter().map(|one| (one.source, one.path)).collect::<Vec<_>>(),
        expected.map(|(source, path)| (source, path.into()))
    );
    for (source, path) in [
        (volume("../../etc"), "/data"),
        (volume("a/b/c"), "/data"),
        (volume(""), "/data"),
        (volume("data"), "data"),
        (volume("data"), "/"),
        (volume("data"), "/a/../.."),
        (MountSource::Node("etc".into()), "/etc"),
    ] {
        let made =
            plan(&image, |_, container| container.mounts = vec![mount(source.clone(), path)]);
        assert!(made.is_err(), "{source:?} at {path}");
    }
}

#[test]
fn further_settings_of_a_declaration_are_in_the_plan() {
    let made = plan(&image(), |_, container| {
        container.hosts = [("db", "10.0.0.9"), ("outside", "node")]
            .map(|(name, address)| (name.into(), address.into()))
            .into();
        container.privileged = true;
        container.devices = words("/dev/ttyUSB0");
        container.host_network = true;
    });
    let mut made = made.expect("it is complete");
    made.resolve_host_gateway("127.0.0.1");
    assert_eq!(
        made.root.hosts,
        [("10.0.0.9", "db"), ("127.0.0.1", "outside")]
            .map(|(address, name)| (address.into(), name.into()))
    );
    assert_eq!((made.root.host_name.as_str(), &made.root.network), ("machine", &Network::Host));
    assert_eq!(made.process.capabilities, capabilities::ALL);
    assert_eq!(
        made.root.layers,
        ["02", "01"].map(|byte| byte.repeat(32)),
        "the top layer should come first"
    );
    assert!(plan(&image(), |_, container| container.devices = words("/etc/shadow")).is_err());
}
