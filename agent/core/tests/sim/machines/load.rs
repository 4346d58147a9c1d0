//! A history in which visitors come and go. A service must go from 1 to 4 tasks and the cluster
//! from 3 to 5 nodes, both must stay there through faults while the load wavers, and both must
//! return.

use crate::{
    cluster::forks::{keep_machines, until, write},
    mutants::Mutant,
    world::{Event, World},
};
use disco_core::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    cluster::settings::SettingsChange,
    command::Command,
    io::Input,
    machines::load::{LoadCounters, NodeRange, NodeRangeChange, ReplicaRange},
    network::public::{PublicName, PublicSpec},
    services::service::{Replicas, ServiceSpec},
};
use std::collections::BTreeMap;

const DOWN_AFTER_MS: u64 = 8_000;
/// A task is meant for 100 requests a second, which keep one of its two cores busy.
const BUSY_US_A_REQUEST: u64 = 10_000;

#[derive(Default)]
pub struct Visitors {
    per_second: u64,
    /// By host. All visitors come to the first one.
    counters: BTreeMap<usize, LoadCounters>,
    counted_at: u64,
    /// The nodes work, but do not answer when they are asked for their counters.
    are_uncounted: bool,
}

impl World {
    pub fn measure(&mut self, host: usize, life: u64, id: u64, asked: Vec<(NodeId, String)>) {
        let requests = self.visitors.per_second
            * (self.now - std::mem::replace(&mut self.visitors.counted_at, self.now))
            / 1_000;
        *self.visitors.counters.entry(0).or_default().requests.entry("web".into()).or_default() +=
            requests;
        let mut tasks = Vec::new();
        for (host, machine) in self.machines.iter().enumerate() {
            let serves = |task: &&_| {
                machine.runtime.records.get(*task).is_some_and(|order| order.service == "web")
            };
            tasks.extend(machine.runtime.running.keys().filter(serves).map(|task| (host, *task)));
        }
        for (host, task) in &tasks {
            *self.visitors.counters.entry(*host).or_default().busy_us.entry(*task).or_default() +=
                requests * BUSY_US_A_REQUEST / tasks.len() as u64;
        }
        let answer = |(node, _): (NodeId, String)| {
            let counters = match self
                .host_of(node)
                .filter(|host| self.replica(*host).is_some() && !self.visitors.are_uncounted)
            {
                Some(host) => self.visitors.counters.get(&host).cloned().unwrap_or_default(),
                None if self.mutant == Some(Mutant::SilentNodeIsIdle) => LoadCounters::default(),
                None => return None,
            };
            Some((node, LoadCounters { at_ms: self.now, ..counters }))
        };
        let input = Input::Measured { id, nodes: asked.into_iter().filter_map(answer).collect() };
        self.later((1, 200), Event::Tell { host, life: Some(life), input });
    }
}

pub fn play_in(world: &mut World) {
    world.workload.quiet();
    (world.options.services, world.workload.quiet) = (true, true);
    let nodes =
        Some(NodeRangeChange(Some(NodeRange { min: 3, max: 5, down_after_ms: DOWN_AFTER_MS })));
    write(world, keep_machines());
    write(world, Command::Configure(SettingsChange { nodes, ..SettingsChange::default() }));
    let measure = if world.rng.chance(500) { "cpu" } else { "requests" };
    apply(world, "a", measure);
    reach(world, 1, 3);
    world.visitors.per_second = 390;
    reach(world, 4, 5);
    let first = world.rng.below(3);
    for fault in first..first + 3 {
        match fault % 3 {
            0 => restart_leader(world),
            1 => apply(world, "b", measure),
            _ => world.visitors.are_uncounted = true,
        }
        for _ in 0..2 * DOWN_AFTER_MS / 500 {
            world.visitors.per_second = world.rng.between(260, 390);
            world.run_until(world.now + 500);
            let sizes = world
                .leader_state()
                .map(|state| (state.desired_replicas(&state.services["web"]), state.desired_nodes));
            assert!(
                sizes.is_none_or(|sizes| sizes == (4, 5)),
                "violation: tasks and nodes fall to {sizes:?} under load"
            );
        }
        world.visitors.are_uncounted = false;
    }
    world.visitors.per_second = 20;
    until(world, "no machine is given back", |world| {
        world
            .leader_state()
            .is_some_and(|state| state.retiring.is_some() || state.desired_nodes < 5)
    });
    restart_leader(world);
    reach(world, 1, 3);
    assert!(
        world.cloud.instances.len() == 5,
        "violation: {} machines were bought for five nodes",
        world.cloud.instances.len()
    );
}

fn apply(world: &mut World, program: &str, measure: &str) {
    write(
        world,
        Command::ModulesPut([("cluster.js".into(), format!("#load {program} {measure}"))].into()),
    );
}

/// The services of the modules that `apply` writes. Each task fills a node.
pub fn services(text: &str) -> Option<BTreeMap<String, ServiceSpec>> {
    let (program, measure) = text.strip_prefix("#load ")?.split_once(' ')?;
    let (cpu_percent, requests) =
        if measure == "cpu" { (Some(50), None) } else { (None, Some(100)) };
    let replicas = Replicas::Range(ReplicaRange {
        min: 1,
        max: 4,
        cpu_percent,
        requests,
        down_after_ms: DOWN_AFTER_MS,
    });
    let names = vec![PublicName { host: String::new(), path: "/".into() }];
    let db = ServiceSpec {
        command: vec!["a".into()],
        cpus_milli: Some(2_000),
        ..ServiceSpec::default()
    };
    let web = ServiceSpec {
        command: vec![program.into()],
        replicas,
        public: Some(Box::new(PublicSpec { names, ..PublicSpec::default() })),
        ..db.clone()
    };
    Some([("db".into(), db), ("web".into(), web)].into())
}

fn restart_leader(world: &mut World) {
    let leader = world.leader().expect("a leader has just answered");
    world.stop_process(leader);
    world.boot_later(leader);
}

fn reach(world: &mut World, tasks: usize, nodes: usize) {
    until(world, &format!("the cluster does not reach {tasks} tasks on {nodes} nodes"), |world| {
        let all_run =
            |state: &State| state.tasks.values().all(|task| task.should_run && task.is_up());
        let fits = |state: &State| {
            state.tasks.values().count() == tasks + 1
                && state.nodes.servers_and_devices().len() == nodes
                && state.retiring.is_none()
        };
        world.cloud.active() == nodes
            && world.leader_state().is_some_and(|state| all_run(state) && fits(state))
    });
}
