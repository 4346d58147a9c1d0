//! One history of a large cluster, with ten tasks for each node: it grows, gets an update, loses
//! its leader and a tenth of its machines, and shrinks. The usual checkers watch, and it must come
//! to rest after each step.

use crate::{counts::Count, options::Options, rng::Rng, trace::Lines, world::World};
use disco_model::{command::Command, projects::project::ProjectName, query::WriteOp};
use std::{collections::BTreeMap, time::Instant};

/// In simulated time, for each step.
const PATIENCE_MS: u64 = 120_000;

pub fn play(nodes: u32, seed: u64) {
    let options = Options { nodes_max: nodes, services: true, links: true, ..Options::calm() };
    let world = &mut World::with(options, Rng::new(seed), Lines::Off, None);
    world.workload.patient = true;
    world.admin_acts();
    rest(world, "growth", nodes, 0);
    apply(world, nodes, "a");
    rest(world, "the first apply", nodes, 10 * nodes);
    apply(world, nodes, "b");
    rest(world, "an update", nodes, 10 * nodes);

    let placed = world.counts.of(Count::TasksPlaced);
    let leader = world.leader().expect("the cluster is at rest");
    world.stop_process(leader);
    rest(world, "the leader's crash", nodes, 10 * nodes);
    assert!(
        world.counts.of(Count::TasksPlaced) <= placed + 11,
        "violation: an election has moved the tasks of other nodes"
    );

    let workers = world.hosts().into_iter().filter(|host| world.consensus(*host).is_none());
    let lost: Vec<String> =
        workers.filter_map(|host| world.machines[host].instance.clone()).step_by(10).collect();
    lost.iter().for_each(|id| drop(world.terminate_instance(id)));
    rest(world, "the loss of a tenth", nodes, 10 * nodes);
    apply(world, 3, "b");
    rest(world, "fewer tasks", nodes, nodes + 27);
    world.workload.grow(3);
    rest(world, "fewer nodes", 3, 30);
}

/// `all` runs on every node and calls `web`. Only `web` changes with the program.
fn apply(world: &mut World, size: u32, program: &str) {
    let web = size.div_ceil(5);
    let mut lines = vec![
        "all every a 1 1 0 0 - 300 -".to_owned(),
        format!("web {web} {program} 1 25 0 0 - 300 redis"),
    ];
    lines.push(format!("large {} a 1 1 0 10 - 300 -", 2 * size - web));
    lines.extend((0..7).map(|number| format!("s{number} {size} a 1 1 0 10 - 300 -")));
    let files = BTreeMap::from([("cluster.js".to_owned(), lines.join(";"))]);
    world.workload.admin.todo.push_back(WriteOp::Command(Command::ModulesPut(files.clone())));
    world.workload.folders.insert(ProjectName::FIRST, files);
}

fn rest(world: &mut World, step: &str, nodes: u32, tasks: u32) {
    let began = world.now;
    let really = Instant::now();
    loop {
        world.run_until(world.now + 1_000);
        let Some(missing) = world.missing() else { break };
        assert!(world.now < began + PATIENCE_MS, "violation: no rest after {step}: {missing}");
    }
    let running: usize =
        world.hosts().into_iter().map(|host| world.machines[host].runtime.running.len()).sum();
    assert_eq!(
        (world.hosts().len(), running),
        (nodes as usize, tasks as usize),
        "machines and processes after {step}"
    );
    println!(
        "{step}: {nodes} nodes run {tasks} tasks after {} simulated s ({:.1?})",
        (world.now - began) / 1000,
        really.elapsed()
    );
}
