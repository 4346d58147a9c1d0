//! Projects: what a folder applies, with its versions, scripts, keys, secrets, builds and deploys.

pub mod applies;
pub mod everyday;
pub mod scripts;
pub mod second_project;
pub mod secrets;
pub mod team;

use crate::{
    cluster::forks::{keep_machines, until, write},
    world::World,
};
use disco_model::command::Command;

/// Ends the random workload, and waits for one node or three. Returns their number.
fn start_quiet_cluster(world: &mut World, one_node_per_mille: u64) -> u32 {
    world.workload.quiet();
    world.workload.quiet = true;
    write(world, keep_machines());
    let nodes = if world.rng.chance(one_node_per_mille) { 1 } else { 3 };
    write(world, Command::Scale(nodes));
    until(world, "the nodes do not come", |world| {
        world.leader_state().is_some_and(|state| {
            state.nodes.servers_and_devices().filter(|node| node.has_joined_raft).count()
                == nodes as usize
        })
    });
    nodes
}
