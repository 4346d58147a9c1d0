//! Tests which node builds and when, and that tasks go only to processors that can run their image.

use crate::support::cluster::{Cluster, spec};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::{digest::Digest, ids::NodeId},
    command::Command,
    projects::{
        builds::{BUILDER, BuildOptions, BuildOrder, service_name},
        project::ProjectName,
        secret::PROVIDER,
    },
    services::{
        container::{ContainerSpec, Image},
        service::{Replicas, ServiceSpec},
    },
};

/// n1 is the manager, and only n3 has an Arm processor.
fn mixed() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.apply(Command::FeatureLevelRaise(8));
    for (node, architecture) in [(1, "x86_64"), (2, "x86_64"), (3, "aarch64")] {
        cluster.apply(Command::NodeArchitecture {
            node: NodeId(node),
            architecture: architecture.into(),
        });
    }
    push(&mut cluster, BUILDER, 1, &["x86_64", "aarch64"]);
    cluster
}

fn push(cluster: &mut Cluster, name: &str, number: u8, architectures: &[&str]) -> ServiceSpec {
    let digest = Digest::new([number; 32]);
    let architectures = Some(architectures.iter().map(ToString::to_string).collect());
    assert_eq!(
        cluster.apply(Command::ImageSet { name: name.into(), digest, bytes: 1, architectures }),
        CommandOutcome::Done
    );
    ServiceSpec {
        container: Some(
            ContainerSpec::new(Image { name: name.into(), digest: Some(digest) }).into(),
        ),
        ..spec("app", 2)
    }
}

fn order(architecture: &str) -> BuildOrder {
    BuildOrder {
        project: ProjectName::FIRST,
        architecture: architecture.into(),
        secrets: Vec::new(),
        options: None,
    }
}

fn build(cluster: &mut Cluster, architecture: &str) -> String {
    assert_eq!(
        cluster.apply(Command::BuildStart(order(architecture).into())),
        CommandOutcome::Done
    );
    service_name(&ProjectName::FIRST, cluster.index)
}

#[test]
fn a_node_makes_one_build_after_the_other_and_a_lost_node_none() {
    let mut cluster = mixed();
    let names = ["x86_64", "x86_64", "x86_64", "aarch64"]
        .map(|architecture| build(&mut cluster, architecture));
    cluster.settle();
    assert_eq!(
        names.each_ref().map(|name| cluster.spread(name)),
        [[0, 1, 0], [0, 0, 0], [0, 0, 0], [0, 0, 1]]
    );
    assert_eq!(cluster.service(&names[0]).spec().memory, None, "the runner gives it what is free");
    cluster.change_leader(0);
    cluster.settle();
    // The wait is longer than the deadline of an update.
    cluster.advance(600_000);
    cluster.apply(Command::ServiceRemove(names[0].clone()));
    cluster.plan();
    assert_eq!(
        cluster.unplaced()[&names[1]],
        ["it waits for another build on n2"],
        "the first task has not ended"
    );
    cluster.settle();
    assert_eq!([cluster.spread(&names[1]), cluster.spread(&names[2])], [[0, 1, 0], [0, 0, 0]]);
    cluster.lose(NodeId(2));
    assert_eq!(cluster.state.services.keys().collect::<Vec<_>>(), [&names[3]]);
}

#[test]
fn a_labelled_node_builds_and_an_impossible_build_is_refused() {
    let mut cluster = mixed();
    cluster.label(1, "build", "yes");
    let name = build(&mut cluster, "x86_64");
    assert_eq!(cluster.service(&name).spec().builds_on, Some(NodeId(1)));
    push(&mut cluster, BUILDER, 2, &["x86_64"]);
    for (order, expected) in [
        (order("riscv64"), "no ready node has the processor riscv64"),
        (order("aarch64"), "is not for aarch64"),
        (BuildOrder { secrets: vec!["npm".into()], ..order("x86_64") }, "`npm` is not set"),
        (
            BuildOrder { secrets: vec![PROVIDER.into()], ..order("x86_64") },
            "no secret can have the name",
        ),
    ] {
        let outcome = cluster.apply(Command::BuildStart(order.into()));
        assert!(
            matches!(&outcome, CommandOutcome::Refused { why, .. } if why.contains(expected)),
            "{outcome:?}"
        );
    }
}

#[test]
fn tasks_go_to_the_processors_of_their_own_image() {
    let mut cluster = mixed();
    let arm = push(&mut cluster, "./", 2, &["aarch64"]);
    cluster.set("web", arm.clone());
    cluster.set("agent", ServiceSpec { replicas: Replicas::EveryNode, ..arm });
    let other = push(&mut cluster, "./", 3, &["riscv64"]);
    cluster.run("odd", other);
    assert_eq!([cluster.spread("web"), cluster.spread("agent")], [[0, 0, 2], [0, 0, 1]]);
    assert_eq!(cluster.unplaced().keys().collect::<Vec<_>>(), ["agent", "odd"]);
    assert!(cluster.unplaced()["odd"][0].contains("its image is for riscv64"));
}

#[test]
fn a_build_gets_the_free_memory_less_the_reserve_and_may_swap() {
    use disco_model::{cluster::memory::MachineMemory, projects::builds::free_memory};
    for (available, share, expected) in
        [(840, None, (780, 100)), (30, None, (64, 100)), (840, Some(256 << 20), (256, 0))]
    {
        let machine = MachineMemory {
            total: 960 << 20,
            available: available << 20,
            swap_total: 512 << 20,
            swap_free: 100 << 20,
        };
        let (memory, swap) = free_memory(machine, share);
        assert_eq!((memory >> 20, swap >> 20), expected);
    }
}

#[test]
fn only_a_new_cluster_gives_builds_a_user_namespace_unasked() {
    for (is_new, user_namespace, expected) in [
        (true, None, ("disco-build", Some("preferred"))),
        (true, Some(false), ("disco-build", Some("no"))),
        (false, None, ("disco-build", None)),
        (false, Some(true), ("disco-isolate", Some("required"))),
    ] {
        let mut cluster = mixed();
        if !is_new {
            cluster.state.isolates_builds = None;
        }
        let options = Some(BuildOptions { user_namespace, ..BuildOptions::default() });
        let start = Command::BuildStart(BuildOrder { options, ..order("x86_64") }.into());
        assert_eq!(cluster.apply(start), CommandOutcome::Done);
        let name = service_name(&ProjectName::FIRST, cluster.index);
        let spec = cluster.service(&name).spec();
        let word = spec.env.get("BUILD_USER_NAMESPACE").map(String::as_str);
        assert_eq!((spec.command[0].as_str(), word), expected);
    }
}
