//! Tests which services a device runs.

use crate::{
    support::{
        cluster::{Cluster, container, spec},
        log::code,
    },
    volumes::placement::with,
};
use disco_core::logic::plan::{self, PlannedCall};
use disco_model::{
    base::ids::NodeId,
    cluster::node::ROLE_LABEL,
    command::{Command, FEATURE_LEVEL_MAX, ProjectChange},
    projects::{
        deploy::DeploySource,
        project::ProjectName,
        script::{Declaration, ModuleSet},
        version::StackSecret,
    },
    services::{
        container::{Mount, MountSource},
        service::{Placement, Replicas, ServiceSpec},
    },
    volumes::volume::VolumeChange,
};

pub fn labelled(spec: ServiceSpec, key: &str, value: &str) -> ServiceSpec {
    ServiceSpec { labels: [(key.into(), value.into())].into(), ..spec }
}

pub fn named(spec: ServiceSpec, node: &str) -> ServiceSpec {
    let placement = Placement { node: Some(node.into()), ..Placement::default() };
    ServiceSpec { placement: Some(Box::new(placement)), ..spec }
}

pub fn global(program: &str) -> ServiceSpec {
    ServiceSpec { replicas: Replicas::EveryNode, ..spec(program, 1) }
}

#[test]
fn a_device_runs_only_what_names_it_or_needs_a_label_of_no_server() {
    let mut cluster = Cluster::with_devices(2);
    cluster.label(1, "disk", "ssd");
    cluster.label(2, "disk", "ssd");
    let deploy = Some(Box::new(DeploySource { project: "blog".into(), ..DeploySource::default() }));
    let cases = [
        ("plain", spec("a", 4), [4, 0, 0]),
        ("global", global("a"), [1, 0, 0]),
        ("shared-label", labelled(spec("a", 2), "disk", "ssd"), [2, 0, 0]),
        ("own-label", labelled(global("a"), "kind", "device"), [0, 1, 1]),
        ("role", labelled(spec("a", 2), ROLE_LABEL, "device"), [0, 1, 1]),
        ("named", named(spec("a", 2), "shop3"), [0, 0, 2]),
        ("by-id", named(spec("a", 1), &NodeId(2).to_string()), [0, 1, 0]),
        ("named-global", named(global("a"), "shop2"), [0, 1, 0]),
        ("deploy", labelled(ServiceSpec { deploy, ..spec("a", 1) }, "kind", "device"), [0, 0, 0]),
    ];
    for (name, spec, expected) in cases {
        cluster.run(name, spec);
        assert_eq!(cluster.spread(name), expected, "{name}");
    }
    let place = Command::TaskPlace { service: "plain".into(), version: 1, node: NodeId(2) };
    assert_eq!(code(&cluster.apply(place)), "stale", "the state checks the leader's choice");
}

#[test]
fn later_changes_to_servers_do_not_alter_the_decision() {
    let mut cluster = Cluster::with_devices(1);
    cluster.label(1, "disk", "ssd");
    cluster.label(2, "disk", "ssd");
    cluster.run("db", labelled(spec("a", 1), "disk", "ssd"));
    cluster.run("page", labelled(global("a"), "kind", "device"));

    cluster.label(1, "disk", "hdd");
    cluster.label(1, "kind", "device");
    cluster.run("db", labelled(spec("b", 2), "disk", "ssd"));
    cluster.apply(Command::ServiceRun("db".into()));
    cluster.run("page", labelled(global("b"), "kind", "device"));
    let on_device: Vec<_> =
        cluster.state.orders_of(NodeId(2)).into_iter().map(|it| it.service).collect();
    assert_eq!(on_device, ["page"]);
    assert_eq!(cluster.tasks("page").len(), 2);
    assert!(cluster.unplaced()["db"][0].contains("disco.role=device"), "it names the way out");

    // A new service is decided by the servers of today.
    cluster.run("new", labelled(global("a"), "kind", "device"));
    assert_eq!(cluster.spread("new"), [1, 0]);
}

#[test]
fn a_new_service_waits_for_an_unknown_name_only_in_a_cluster_with_devices() {
    let mut cluster = Cluster::new(1);
    cluster.run("early", named(spec("a", 1), "shop3"));
    cluster.run("typo", spec("a", 1));
    cluster.add_device(2);
    cluster.run("late", named(spec("a", 1), "shop3"));
    cluster.run("late-global", named(global("a"), "shop3"));
    cluster.run("typo", named(spec("b", 1), "shop3"));
    assert_eq!(cluster.unplaced()["late"], ["it waits for a node named shop3"]);
    assert_eq!(cluster.spread("late-global"), [0, 0]);

    cluster.add_device(3);
    cluster.settle();
    for (name, node) in [("early", "1:a"), ("typo", "1:b"), ("late", "3:a"), ("late-global", "3:a")]
    {
        assert_eq!(cluster.tasks(name), [node], "{name}");
    }
}

#[test]
fn what_a_device_says_about_its_machine_attracts_and_delays_nothing() {
    let mut cluster = Cluster::with_devices(1);
    cluster.add(3);
    cluster.apply(Command::NodeHostname { node: NodeId(2), name: "prod".into() });
    cluster.apply(Command::NodeHostname { node: NodeId(3), name: "prod".into() });
    cluster.apply(Command::NodeHostname { node: NodeId(2), name: "other".into() });
    cluster.run("db", named(spec("a", 1), "prod"));
    cluster.run("other", named(spec("a", 1), "other"));
    assert_eq!([cluster.spread("db"), cluster.spread("other")], [[0, 0, 1], [0, 0, 0]]);

    let mut reader = container("a", 1);
    let mount = Mount::new(MountSource::Node("/srv/media".into()), "/media".into(), true);
    reader.container.as_mut().expect("it is a container").mounts.push(mount);
    cluster.files = vec![(2, "/srv/media"), (3, "/srv/media")];
    cluster.set("reader", reader.clone());
    let asks_device = |call| matches!(call, PlannedCall::InspectPaths { node: NodeId(2), .. });
    assert!(!cluster.calls().into_iter().any(asks_device));
    cluster.run("till", labelled(reader, "kind", "device"));
    assert_eq!([cluster.spread("reader"), cluster.spread("till")], [[0, 0, 1], [0, 1, 0]]);
}

#[test]
fn a_volume_moves_to_a_device_only_after_its_service_has_selected_it() {
    let mut cluster = Cluster::with_devices(1);
    cluster.run("db", with("a", &["data"]));
    let to_device = || Command::Volume(VolumeChange::Move { name: "data".into(), node: NodeId(2) });
    assert_eq!(code(&cluster.apply(to_device())), "invalid");

    cluster.run("db", named(with("b", &["data"]), "shop2"));
    assert_eq!(cluster.tasks("db"), ["1:b"], "it runs at its data meanwhile");
    assert_eq!(code(&cluster.apply(to_device())), "ok");
}

#[test]
fn an_upgrade_decides_the_placements_of_older_services() {
    let mut cluster = Cluster::new(1);
    cluster.state.feature_level = Some(13);
    cluster.label(1, "disk", "ssd");
    cluster.run("db", labelled(spec("a", 1), "disk", "ssd"));
    cluster.run("page", labelled(global("a"), "kind", "device"));
    cluster.label(1, "disk", "hdd");
    assert_eq!(cluster.service("page").device_versions, None);

    assert_eq!(code(&cluster.apply(Command::FeatureLevelRaise(FEATURE_LEVEL_MAX))), "ok");
    cluster.add_device(2);
    cluster.label(2, "disk", "ssd");
    cluster.run("db", labelled(spec("a", 2), "disk", "ssd"));
    assert_eq!([cluster.spread("db")[1], cluster.spread("page")[1]], [0, 1]);
}

#[test]
fn the_plan_says_once_for_each_reason_that_services_may_run_on_devices() {
    let cluster = Cluster::with_devices(1);
    let services = [("a", "kind"), ("b", "kind"), ("c", "site"), ("d", "kind")]
        .map(|(name, key)| (name.into(), labelled(global("a"), key, "device")));
    let declared = Declaration { services: services.into(), ..Declaration::default() };
    let lines =
        plan::changes(&cluster.state, &ProjectName::FIRST, &declared, &ModuleSet::default(), false);
    let reasons = lines.iter().map(|line| {
        let detail = line.detail();
        detail.split_once("it may run on devices, ").map(|(_, reason)| reason.to_owned())
    });
    let because = |rest| Some(format!("because no server has the label {rest}"));
    assert_eq!(
        Vec::from_iter(reasons),
        [because("kind=device, and so may b, d"), None, because("site=device"), None]
    );
}

#[test]
fn the_plan_says_whether_a_new_placement_selects_devices() {
    let mut cluster = Cluster::with_devices(1);
    cluster.label(1, "disk", "ssd");
    cluster.label(2, "disk", "ssd");
    cluster.run("page", labelled(global("a"), "kind", "device"));
    let cases = [
        ("new", labelled(global("a"), "kind", "device"), "no server has the label kind=device"),
        ("new", named(spec("a", 1), "shop2"), "it runs on the device shop2"),
        ("new", named(spec("a", 1), "shop9"), "it waits for a device or a server named shop9"),
        ("new", labelled(spec("a", 1), "disk", "ssd"), "it runs on no device"),
        ("page", global("a"), "it no longer runs on devices"),
        ("page", labelled(global("b"), "kind", "device"), ""),
        ("new", named(spec("a", 1), "n1"), ""),
        ("new", spec("a", 1), ""),
    ];
    for (name, spec, expected) in cases {
        let declared =
            Declaration { services: [(name.into(), spec)].into(), ..Declaration::default() };
        let (state, project) = (&cluster.state, &ProjectName::FIRST);
        let line =
            plan::changes(state, project, &declared, &ModuleSet::default(), false)[0].detail();
        assert!(line.contains(expected), "{line}");
        assert_eq!(line.contains("device"), !expected.is_empty(), "{line}");
        assert_eq!(plan::ignored_nodes(state, project, &declared), Vec::<String>::new());
    }
}

#[test]
fn the_plan_says_once_that_devices_which_are_left_out_keep_their_values() {
    let mut cluster = Cluster::with_devices(1);
    let change = ProjectChange::SecretSet { name: "URL".into(), sealed: vec![1] };
    cluster.apply(Command::Project { project: ProjectName::FIRST, change });
    let mut page = labelled(global("a"), "kind", "device");
    page.env_secrets = Some([("URL".into(), "URL".into())].into());
    cluster.set("a", page.clone());
    cluster.set("b", page.clone());

    for (only, value, expected) in [(true, 2, 1), (true, 1, 0), (false, 2, 0)] {
        page.update.only = only.then(|| "ring=test".into());
        let services = ["a", "b"].map(|name| (name.into(), page.clone()));
        let declared = Declaration { services: services.into(), ..Declaration::default() };
        let secret = StackSecret {
            stack: "shop".into(),
            value: vec![value].into(),
            composition: None,
            plain_text: None,
        };
        let files =
            ModuleSet { secrets: Some([("URL".into(), secret)].into()), ..ModuleSet::default() };
        let lines = plan::changes(&cluster.state, &ProjectName::FIRST, &declared, &files, false);
        let remarks =
            lines.iter().filter(|line| line.detail().contains("ring=test keep their values"));
        assert_eq!(remarks.count(), expected, "{lines:?}");
    }
}
