//! An ending for histories with disks: something happens to the machine of a running service,
//! several times. Meanwhile the provider is unreliable, and the leader may crash. Afterwards the
//! service must run again, with the same disks. Finally, a user deletes one disk.

use crate::{
    counts::Count,
    history::settle,
    volumes::ebs::OWN,
    world::{Event, World},
};
use disco_model::{
    command::Command, machines::instance::InstanceState, projects::project::ProjectName,
    query::WriteOp, volumes::volume::VolumeChange,
};
use std::collections::BTreeMap;

const SCRIPT: &str = "kept 1 final 0 1 0 0 - 300 redis,rows,files";
const ROUNDS: usize = 3;

pub fn play_in(world: &mut World) {
    // Wait until earlier faults have ended, because ending one of them would also end the new
    // fault.
    world.run_until(world.now + world.options.hide_ms.1.max(world.options.partition_ms.1));
    world.workload.grow(world.workload.target.max(3));
    let files = BTreeMap::from([("cluster.js".to_string(), SCRIPT.to_string())]);
    world.workload.admin.todo.push_back(WriteOp::Command(Command::ModulesPut(files.clone())));
    world.workload.folders.insert(ProjectName::FIRST, files);
    settle(world);
    let Some(volume) = kept_volume(world) else { return };
    for _ in 0..ROUNDS {
        let before = holder(world, volume);
        disturb(world, before);
        settle(world);
        assert!(
            kept_volume(world) == Some(volume),
            "violation: the service no longer has volume {volume}"
        );
        world.counts.add_many(Count::DisksFollowed, (holder(world, volume) != before).into());
    }
    // At rest, `missing_disks` checks that the provider no longer has the disk.
    let changes = [
        VolumeChange::Remove { name: OWN[0].into(), used: true },
        VolumeChange::Delete { number: volume, early: true },
    ];
    world
        .workload
        .admin
        .todo
        .extend(changes.map(|change| WriteOp::Command(Command::Volume(change))));
    settle(world);
    let is_deleted = world
        .leader()
        .and_then(|leader| world.replica(leader))
        .is_some_and(|replica| replica.state().disk(volume).is_none());
    assert!(is_deleted, "violation: the disk of volume {volume} is not deleted");
}

fn kept_volume(world: &World) -> Option<u64> {
    Some(world.replica(world.leader()?)?.state().volume(OWN[0])?.number)
}

/// The machine on which the service writes.
fn holder(world: &World, volume: u64) -> usize {
    let writers = world.writers_of(volume);
    let [(host, _)] = writers[..] else {
        panic!("violation: {writers:?} write to the disk of a service with one task")
    };
    host
}

fn disturb(world: &mut World, host: usize) {
    let node = world.machines[host].identity.node.to_string();
    let what = world.ebs.rng.below(6);
    world.note(57, what, || format!("n{host}, which has disks, gets fault {what}"));
    (world.ebs.is_unreliable, world.options.cloud_lost, world.options.cloud_twice) =
        (true, 100, 200);
    let isolate = |world: &mut World| {
        world.network.isolate(host, &(0..world.machines.len() + 32).collect::<Vec<_>>())
    };
    match what {
        0 => {
            let hosts = world.hosts();
            let node =
                world.machines[*world.ebs.rng.pick(&hosts).expect("not empty")].identity.node;
            world.workload.admin.todo.push_back(WriteOp::Command(Command::Volume(
                VolumeChange::Move { name: OWN[0].into(), node },
            )));
        }
        1 | 2 => world
            .workload
            .admin
            .todo
            .push_back(WriteOp::NodeDrain { node: node.clone(), drain: true }),
        3 => isolate(world),
        _ => {
            let is_terminated = what == 5 && world.can_lose_a_disk();
            world.stop_process(host);
            world.tasks_end(host);
            if is_terminated && let Some(id) = world.machines[host].instance.clone() {
                world.machines[host].gone = true;
                world.cloud.set(&id, InstanceState::Terminated);
            }
        }
    }
    if what == 2 {
        // The node may be cut off before it learns that its task must stop.
        let after = world.ebs.rng.between(0, 900).saturating_sub(600);
        world.run_until(world.now + after);
        isolate(world);
    }
    let first = world.ebs.rng.between(0, 6_000);
    let second = world.ebs.rng.between(2_000, 12_000);
    world.run_until(world.now + first);
    if let Some(leader) = world.leader()
        && world.ebs.rng.chance(400)
    {
        world.stop_process(leader);
        world.at(world.now + 1_500, Event::Boot { host: leader });
    }
    world.run_until(world.now + second);
    (world.ebs.is_unreliable, world.options.cloud_lost, world.options.cloud_twice) = (false, 0, 0);
    world.network.heal();
    world.workload.admin.todo.push_back(WriteOp::NodeDrain { node, drain: false });
}
