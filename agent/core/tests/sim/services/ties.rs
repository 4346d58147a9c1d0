//! A history of services that need something of their first machine, while the cluster grows, is
//! deployed to, drained, cut apart and shrunk. The processes themselves are watched.

use crate::{
    cluster::forks::{self, keep_machines, try_write_op, write},
    mutants::Mutant,
    world::World,
};
use disco_core::logic::state::State;
use disco_model::{
    cluster::node::NodeState,
    command::Command,
    query::WriteOp,
    services::{
        container::{ContainerSpec, Image, Mount, MountSource},
        service::{Replicas, ServiceSpec},
        service_record::Rollout,
    },
    volumes::{
        host_paths::PathContent,
        ties::{AT_MOST_ONE_LEASE_MS, Placement},
    },
};
use std::collections::BTreeMap;

/// Only the first machine has these files.
const PHOTOS: &str = "/first/photos";
/// Each machine has files of its own here.
const UPLOADS: &str = "/each/uploads";
const TIED: [&str; 4] = ["gateway", "network", "photos", "uploads"];
const STEP_MS: u64 = 50;
const WITHIN_MS: u64 = 400_000;

impl World {
    /// The paths of other histories are on a share.
    pub fn look_at(&self, host: usize, paths: &[String]) -> BTreeMap<String, PathContent> {
        let content = |path: &str| PathContent {
            has_files: path != PHOTOS || host == 0,
            is_shared: ![PHOTOS, UPLOADS].contains(&path)
                || self.mutant == Some(Mutant::FoldersSeemShared),
        };
        paths.iter().map(|path| (path.clone(), content(path))).collect()
    }
}

/// The services of the modules that `deploy` writes.
pub fn services(text: &str) -> BTreeMap<String, ServiceSpec> {
    let Some(program) = text.strip_prefix("#ties ") else { return BTreeMap::new() };
    let mount =
        |path: &str, read_only| Mount::new(MountSource::Node(path.into()), "/in".into(), read_only);
    let service = |name: &str| {
        let mut spec = ServiceSpec { command: vec![program.into()], ..ServiceSpec::default() };
        let mut container = ContainerSpec::new(Image { name: "redis".into(), digest: None });
        container.extra_options.get_or_insert_default().compose = true;
        match name {
            "gateway" => container.hosts = [("host".into(), "node".into())].into(),
            "network" => container.host_network = true,
            "photos" => container.mounts.push(mount(PHOTOS, true)),
            "uploads" => {
                container.mounts.push(mount(UPLOADS, false));
                spec.replicas = Replicas::Count(2);
            }
            _ => {
                container.lease_ms = Some(AT_MOST_ONE_LEASE_MS);
                spec.placement =
                    Some(Placement { at_most_one: true, ..Placement::default() }.into());
                spec.update.start_first = false;
            }
        }
        (name.to_owned(), ServiceSpec { container: Some(container.into()), ..spec })
    };
    TIED.into_iter().chain(["once"]).map(service).collect()
}

pub fn play_in(world: &mut World) {
    world.workload.quiet();
    (world.options.services, world.workload.quiet, world.workload.target) = (true, true, 3);
    write(world, keep_machines());
    deploy(world);
    write(world, Command::Scale(3));
    let first = world.machines[0].identity.node;
    for _ in 0..5 {
        until(world, "the cluster has no three managers", |state| {
            state
                .nodes
                .servers_and_devices()
                .filter(|node| node.has_joined_raft && node.state == NodeState::Ready)
                .count()
                == 3
        });
        pass(world, 10_000);
        match world.rng.below(4) {
            0 => deploy(world),
            1 => {
                for is_on in [true, false] {
                    drain_first(world, is_on);
                    pass(world, 10_000);
                }
            }
            _ => cut_off(world),
        }
    }
    deploy(world);
    // The leader ends a drained machine first.
    drain_first(world, true);
    world.workload.target = 1;
    write(world, Command::Scale(1));
    until(world, "the machine with the files does not remain", |state| {
        state.nodes.ids_of_servers_and_devices().eq([&first])
    });
}

/// Cuts the machine of `once` off, for less or more than its lease.
fn cut_off(world: &mut World) {
    let host = hosts_of(world, "once").first().copied().unwrap_or(0);
    let hosts = world.hosts();
    world.network.isolate(host, &hosts);
    let ms = world.rng.between(1_000, 2 * AT_MOST_ONE_LEASE_MS);
    pass(world, ms);
    world.network.heal();
    pass(world, 10_000);
}

fn drain_first(world: &mut World, drain: bool) {
    let node = world.machines[0].identity.node;
    forks::until(world, "the cluster accepts no drain", |world| {
        try_write_op(world, WriteOp::NodeDrain { node: node.to_string(), drain })
    });
}

fn deploy(world: &mut World) {
    let program = format!("v{}", world.now);
    write(world, Command::ModulesPut([("cluster.js".into(), format!("#ties {program}"))].into()));
    until(world, "a deploy does not end", |state| {
        let done = state.services.values().filter(|service| {
            service.rollout == Rollout::Done && service.spec().command[0] == program
        });
        done.count() == TIED.len() + 1
    });
}

fn until(world: &mut World, otherwise: &str, is_done: impl Fn(&State) -> bool) {
    let end = world.now + WITHIN_MS;
    while !world.leader().and_then(|host| world.replica(host)).is_some_and(|it| is_done(it.state()))
    {
        assert!(world.now < end, "violation: {otherwise}");
        pass(world, STEP_MS);
    }
}

fn pass(world: &mut World, ms: u64) {
    for _ in 0..ms / STEP_MS {
        world.run_until(world.now + STEP_MS);
        for service in TIED {
            let hosts = hosts_of(world, service);
            assert!(hosts.iter().all(|host| *host == 0), "violation: {service} runs on {hosts:?}");
        }
        let hosts = hosts_of(world, "once");
        assert!(hosts.len() <= 1, "violation: a service with `at_most_one` runs on {hosts:?}");
    }
}

/// The machine of each process.
fn hosts_of(world: &World, service: &str) -> Vec<usize> {
    let mut hosts = Vec::new();
    for (host, machine) in world.machines.iter().enumerate() {
        let orders =
            machine.runtime.running.keys().filter_map(|task| machine.runtime.records.get(task));
        hosts.extend(orders.filter(|order| order.service == service).map(|_| host));
    }
    hosts
}
