//! The last phase of a history, called its *ending*. A single event happens in a cluster that is at
//! rest, so the exact result of the event can be predicted.
//!
//! The phase with many faults tests that the cluster does nothing wrong. The ending also tests that
//! the cluster does nothing unnecessary, which can be checked only while there are no other faults.
//!
//! A *history* is one run of the simulator with one seed. The cluster is *at rest* when it has
//! reached the desired state and nothing changes any more.

use crate::{
    cluster::{cut_pairs, promotion, quorum_loss, reach, stale_data},
    counts::Count,
    history::{LOOK_EVERY_MS, settle},
    services::{changes::Placement, schedules},
    volumes::leases,
    world::{Event, World, node::Machine},
};
use disco_core::logic::replica::Replica;
use disco_model::{
    cluster::settings::{BelowMin, SettingsChange},
    command::Command,
    query::WriteOp,
    services::{service::service_of_one_off, task::TaskNumber},
};
use std::collections::BTreeSet;

/// If the cluster has fewer than `min_nodes` nodes, all tasks must stop or pause within this time.
const HELD_WITHIN_MS: u64 = 20_000;
/// How long a daemon stays stopped. This is too short for its node to count as lost.
const AWAY_MS: u64 = 1_000;

/// The running tasks of each machine, with their process ids.
type Processes = Vec<Vec<(TaskNumber, u32)>>;

/// The event that happens to the cluster at rest.
enum Ending {
    AgentAway,
    NodeComes,
    NodeBreaks,
    TooFew(BelowMin),
    Promotion,
    MajorityLost,
    Scheduled,
    Hidden,
    PairCut,
    VolumeLost,
    DiskFollows,
    OldDisks,
    DoubledDisk,
    Nothing,
}

impl Ending {
    fn draw(world: &mut World) -> Ending {
        // Some endings need a cluster without blocked updates, because their result cannot be
        // predicted otherwise. A new leader has a different clock and may decide that the update
        // has timed out. The update may also replace tasks that the ending has stopped.
        let calm = world.options.services && world.workload.blocked == 0;
        if calm && let Some(breaks) = world.options.ending_moves {
            return if breaks { Ending::NodeBreaks } else { Ending::NodeComes };
        }
        if world.options.ending_is_loss {
            return Ending::MajorityLost;
        }
        if world.options.ending_is_schedule {
            return Ending::Scheduled;
        }
        if world.options.ending_is_hidden {
            return Ending::Hidden;
        }
        if world.options.ending_is_old {
            return Ending::OldDisks;
        }
        if world.options.ending_is_doubled {
            return Ending::DoubledDisk;
        }
        if world.options.on_loss {
            return Ending::VolumeLost;
        }
        if world.options.ebs && world.ebs.rng.chance(800) {
            return Ending::DiskFollows;
        }
        match world.rng.below(8) {
            // The simulated cloud reports a machine as stopped while its daemon is down, so the
            // cluster would move its disks.
            0 if calm && !world.options.ebs => Ending::AgentAway,
            1 if calm => Ending::NodeComes,
            2 if calm => Ending::TooFew(BelowMin::Stop),
            3 if world.options.services => Ending::TooFew(BelowMin::Pause),
            // After this ending, another node leads. The new leader has a different clock and may
            // decide that an update has timed out. This ending therefore needs a history without
            // services.
            4 if !world.options.services => Ending::Promotion,
            5 => Ending::MajorityLost,
            6 if calm => Ending::NodeBreaks,
            7 if !world.options.ebs => Ending::PairCut,
            _ => Ending::Nothing,
        }
    }
}

pub fn play_in(world: &mut World) {
    match Ending::draw(world) {
        Ending::AgentAway => an_agent_is_away(world),
        Ending::NodeComes => a_node_comes(world),
        Ending::NodeBreaks => crate::services::moves::a_node_breaks(world),
        Ending::TooFew(below) => too_few_nodes(world, below),
        Ending::Promotion => promotion::play_in(world),
        Ending::MajorityLost => quorum_loss::play_in(world),
        Ending::Scheduled => schedules::play_in(world),
        Ending::Hidden => reach::play_in(world),
        Ending::PairCut => cut_pairs::play_in(world).unwrap_or_default(),
        Ending::VolumeLost => leases::play_in(world),
        Ending::DiskFollows => crate::volumes::ebs_ending::play_in(world),
        Ending::OldDisks => stale_data::disks_go_back(world),
        Ending::DoubledDisk => stale_data::a_disk_is_doubled(world),
        Ending::Nothing => {}
    }
    if world.options.members_return {
        stale_data::removed_members_return(world);
    }
}

/// Stops a daemon for a moment. Its tasks must keep running with the same process ids, and must not
/// move to another node.
fn an_agent_is_away(world: &mut World) {
    // Skip this ending if there is a surplus machine. At this point, a surplus machine can only be
    // the leader's own, and the cluster would terminate it after a change of leader.
    if world.leader().and_then(|leader| world.replica(leader)).is_none_or(|r| {
        r.state().nodes.servers_and_devices().len() != world.workload.target as usize
    }) {
        return;
    }
    let up: Vec<usize> = world.hosts().into_iter().filter(|host| world.is_up(*host)).collect();
    let host = *world.rng.pick(&up).expect("at least one node runs");
    let moving = moving(world);
    let before = (placement(world, &moving), processes(world, &moving));
    world.note(50, host as u64, || format!("n{host}'s daemon stops for a moment"));
    world.stop_process(host);
    world.at(world.now + AWAY_MS, Event::Boot { host });
    world.run_until(world.now + AWAY_MS);
    settle(world);
    assert!(
        before == (placement(world, &moving), processes(world, &moving)),
        "violation: tasks moved while a daemon was absent: they were {before:?}"
    );
    world.counts.add(Count::AgentsAway);
}

/// Lets a new node join. The new node gets the copies for which there was no room before, and the
/// services that run on every node. Other tasks move there only if their service has several on one
/// node.
fn a_node_comes(world: &mut World) {
    let state = leader(world).state();
    let has_several = |name: &&String| {
        state
            .nodes
            .ids_of_servers_and_devices()
            .any(|node| state.tasks_of(name).filter(|task| task.node == *node).count() > 1)
    };
    let moving = state.services.keys().filter(has_several).cloned().collect();
    let before = placement(world, &moving);
    let count = world.workload.target + 1;
    // A restore that is still in progress moves the tasks of its volume when it ends.
    let is_restoring =
        leader(world).state().trashed_volumes().any(|new| new.import.is_some() && !new.is_expired);
    world.note(51, count.into(), || "a person asks for one more node".into());
    world.workload.grow(count);
    settle(world);
    crate::services::moves::spread(world);
    let after = placement(world, &moving);
    let have_stayed = before.iter().all(|task| after.contains(task));
    assert!(
        have_stayed || is_restoring,
        "violation: tasks moved to a new node: {before:?} became {after:?}"
    );
    world.counts.add(Count::NodesCame);
}

/// Raises `min_nodes` above the number of nodes, so that all tasks must stop or pause. Once there
/// are enough nodes again, the same tasks must continue on the same nodes.
fn too_few_nodes(world: &mut World, below: BelowMin) {
    let moving = moving(world);
    let before = (placement(world, &moving), processes(world, &moving));
    world.note(52, below as u64, || format!("too few nodes: {below:?}"));
    let change = |min_nodes, below_min| SettingsChange {
        min_nodes: Some(min_nodes),
        below_min: Some(below_min),
        ..SettingsChange::default()
    };
    let nodes = world
        .leader()
        .and_then(|leader| world.replica(leader))
        .map_or(0, |replica| replica.state().nodes.servers_and_devices().len());
    world
        .workload
        .admin
        .todo
        .push_back(WriteOp::Command(Command::Configure(change(nodes as u32 + 1, below))));
    let end = world.now + HELD_WITHIN_MS;
    let mut held = 0;
    while held < 4 {
        world.run_until(world.now + LOOK_EVERY_MS);
        let running = running(world);
        held = if running.is_empty() && world.workload.admin_is_idle() { held + 1 } else { 0 };
        assert!(
            world.now < end,
            "violation: tasks {running:?} still run below min_nodes ({below:?})"
        );
    }
    world
        .workload
        .admin
        .todo
        .push_back(WriteOp::Command(Command::Configure(change(1, BelowMin::Keep))));
    settle(world);
    let after = (placement(world, &moving), processes(world, &moving));
    assert!(
        before.0 == after.0,
        "violation: tasks moved while they were held: {:?} became {:?}",
        before.0,
        after.0
    );
    assert!(
        below == BelowMin::Stop || before.1 == after.1,
        "violation: paused tasks were replaced: {before:?}"
    );
    world.counts.add(if below == BelowMin::Stop {
        Count::StoppedBelowMin
    } else {
        Count::PausedBelowMin
    });
}

fn leader(world: &World) -> &Replica {
    world.leader().and_then(|leader| world.replica(leader)).expect("a cluster at rest has a leader")
}

/// The services whose tasks may be replaced at any time: they spread, or a restore of their volume
/// is still under way.
fn moving(world: &World) -> BTreeSet<String> {
    let state = leader(world).state();
    let is_restored = |name: &str| {
        state
            .trashed_volumes()
            .any(|new| new.name == name && new.import.is_some() && !new.is_expired)
    };
    let restored =
        state.services.values().filter(|service| service.spec().stateful_mounts().any(is_restored));
    restored
        .map(|service| service.name.clone())
        .chain(crate::services::moves::uneven(state))
        .collect()
}

/// Whether the task must stay. A single run (`disco run`) may end at any time.
fn lasts(world: &World, number: TaskNumber, moving: &BTreeSet<String>) -> bool {
    leader(world).state().tasks.get(&number).is_none_or(|task| {
        service_of_one_off(&task.service).is_none() && !moving.contains(&task.service)
    })
}

fn placement(world: &World, moving: &BTreeSet<String>) -> Placement {
    world
        .placement(leader(world))
        .into_iter()
        .filter(|(number, ..)| lasts(world, *number, moving))
        .collect()
}

fn processes(world: &World, moving: &BTreeSet<String>) -> Processes {
    let lasts = |(number, _): &(TaskNumber, u32)| lasts(world, *number, moving);
    let on = |machine: &Machine| {
        machine.runtime.running.iter().map(|(number, pid)| (*number, *pid)).filter(lasts).collect()
    };
    world.machines.iter().map(on).collect()
}

/// The tasks that run and are not paused.
fn running(world: &World) -> Vec<TaskNumber> {
    let on = |host: &usize| {
        let runtime = &world.machines[*host].runtime;
        runtime
            .running
            .keys()
            .filter(|number| !runtime.paused.contains(number))
            .copied()
            .collect::<Vec<_>>()
    };
    world.hosts().iter().flat_map(on).collect()
}
