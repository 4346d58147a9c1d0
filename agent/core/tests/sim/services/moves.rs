//! Endings in which tasks must move although no node is lost: a node has come, or one can no longer
//! start tasks.

use crate::{
    counts::Count,
    history::{LOOK_EVERY_MS, settle},
    mutants::Mutant,
    services::{changes::suits, tasks::TaskStep},
    world::{Event, World},
};
use disco_core::logic::{
    levels,
    state::{CommandOutcome, State},
};
use disco_model::{
    base::ids::NodeId,
    cluster::condition::{NodeCondition, NodeDisk},
    command::{Command, Proposal},
    io::Input,
    services::{
        service::{Replicas, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::{ProcessExit, TaskEvent, TaskState},
    },
};
use std::collections::BTreeSet;

/// A node that was lost again and again must be steady for eight minutes, and a service whose task
/// has failed rests as long.
const SPREAD_WITHIN_MS: u64 = 1_100_000;
const MOVED_WITHIN_MS: u64 = 120_000;

/// The services whose tasks may run on any node that has room.
fn free_services(state: &State) -> impl Iterator<Item = &ServiceRecord> {
    state.services.values().filter(|service| {
        let spec = service.spec();
        let is_tied = spec.stateful_mounts().next().is_some()
            || spec.host_paths().any(|(_, writes)| writes)
            || spec.has_public_port();
        !is_tied
            && spec.replicas != Replicas::EveryNode
            && spec.schedule.is_none()
            && service_of_one_off(&service.name).is_none()
    })
}

fn count_on(state: &State, service: &ServiceRecord, node: NodeId) -> usize {
    state.tasks_of(&service.name).filter(|task| task.should_run && task.node == node).count()
}

fn running(state: &State, service: &ServiceRecord) -> usize {
    state
        .tasks_of(&service.name)
        .filter(|task| task.should_run && task.last_report.state == TaskState::Running)
        .count()
}

/// The services that have two tasks more on one node than on another that is ready.
pub fn uneven(state: &State) -> BTreeSet<String> {
    let is_uneven = |service: &&ServiceRecord| {
        let counts =
            || state.nodes.ids_of_servers_and_devices().map(|node| count_on(state, service, *node));
        counts().max().zip(counts().min()).is_some_and(|(most, least)| most >= least + 2)
    };
    state.services.values().filter(is_uneven).map(|service| service.name.clone()).collect()
}

/// A service that has two tasks more on one node than on another with room for it.
fn crowded(state: &State) -> Option<&ServiceRecord> {
    free_services(state).find(|service| {
        let most = state
            .nodes
            .ids_of_servers_and_devices()
            .map(|node| count_on(state, service, *node))
            .max()
            .unwrap_or(0);
        state.nodes.servers_and_devices().any(|node| {
            count_on(state, service, node.id) + 2 <= most && suits(state, service, node, None)
        })
    })
}

/// Waits until the replicas have spread. Meanwhile no service may have fewer running tasks than
/// before, and only one may have more.
pub fn spread(world: &mut World) {
    let Some(first) = world.leader_state().filter(|state| crowded(state).is_some()) else { return };
    let before: Vec<(String, usize)> = free_services(first)
        .map(|service| (service.name.clone(), running(first, service)))
        .collect();
    let end = world.now + SPREAD_WITHIN_MS;
    loop {
        world.run_until(world.now + LOOK_EVERY_MS);
        let Some(state) = world.leader_state() else { continue };
        let mut surplus = 0;
        for (service, had) in
            before.iter().filter_map(|(name, had)| Some((state.services.get(name)?, *had)))
        {
            let desired = state.desired_replicas(service) as usize;
            assert!(
                running(state, service) >= had.min(desired),
                "violation: {} has fewer running tasks while they spread",
                service.name
            );
            let is_steady = service.spec().replica_range().is_none();
            surplus += state
                .tasks_of(&service.name)
                .filter(|task| task.should_run && is_steady)
                .count()
                .saturating_sub(desired);
        }
        assert!(surplus <= 1, "violation: {surplus} tasks move at the same time");
        match crowded(state) {
            Some(service) => {
                assert!(world.now < end, "violation: the tasks of {} do not spread", service.name)
            }
            None => break,
        }
    }
    settle(world);
    world.counts.add(Count::Spread);
}

/// The mutant `SpreadOldFirst`.
pub fn apply_old_first(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> (u64, CommandOutcome) {
    let mut old = None;
    if let Command::TaskPlace { service, .. } = &proposal.command
        && let Some(service) =
            state.services.get(service).filter(|service| service.rollout == Rollout::Done)
        && running(state, service) >= state.desired_replicas(service) as usize
    {
        old = state.tasks_of(&service.name).find(|task| task.should_run).map(|task| task.number);
    }
    let outcome = state.apply(index, term, proposal);
    old.and_then(|number| state.tasks.get_mut(&number))
        .into_iter()
        .for_each(|task| task.should_run = false);
    outcome
}

/// Lets all starts on one node fail, and ends its tasks. Half of the nodes know why. Each service
/// must get its tasks from the others.
pub fn a_node_breaks(world: &mut World) {
    let up: Vec<usize> = world.hosts().into_iter().filter(|host| world.is_up(*host)).collect();
    let host = *world.rng.pick(&up).expect("at least one node runs");
    let node = world.machines[host].identity.node;
    let knows = world.rng.chance(500) && world.mutant != Some(Mutant::FailedStartIsCrash);
    world.note(53, host as u64, || format!("n{host} can no longer start tasks"));
    world.machines[host].runtime.is_broken = true;
    if knows {
        let disk = NodeDisk { name: "/var/lib/disco".into(), is_system: true };
        world.input(
            host,
            Input::Conditions(vec![NodeCondition::DiskFails {
                disk,
                reason: "it is read-only".into(),
            }]),
        );
    }
    for (number, pid) in world.machines[host].runtime.running.clone() {
        world.at(
            world.now,
            Event::Task { host, step: TaskStep::Ends(number, pid, ProcessExit::Signal(9)) },
        );
    }
    let earliest = world.now + 5_000;
    let end = world.now + MOVED_WITHIN_MS;
    loop {
        world.run_until(world.now + LOOK_EVERY_MS);
        let Some(state) = world.leader_state() else { continue };
        if world.now < earliest {
            continue;
        }
        let has_place = |service| {
            state
                .nodes
                .servers_and_devices()
                .any(|other| other.id != node && suits(state, service, other, None))
        };
        let is_starting = |service: &ServiceRecord| {
            state
                .tasks_of(&service.name)
                .any(|task| task.node == node && task.last_report.state == TaskState::Starting)
        };
        match free_services(state).find(|service| is_starting(service) && has_place(service)) {
            // Until an upgrade is finished, the state cannot tell a failed start from a crash.
            Some(_) if world.now >= end && !knows && state.feature_level() < levels::CODES => break,
            Some(service) => assert!(
                world.now < end,
                "violation: a task of {} stays on n{host}, which cannot start it",
                service.name
            ),
            None => break,
        }
    }
    world.machines[host].runtime.is_broken = false;
    world.input(host, Input::Conditions(Vec::new()));
    world.counts.add(Count::NodesBroke);
    // A task may have used up its restarts there, and a new version starts afresh.
    world.settle_services();
    settle(world);
}

impl World {
    /// What a broken node answers to a start.
    pub fn failed_start(&self) -> TaskEvent {
        match self.mutant {
            Some(Mutant::FailedStartIsCrash) => TaskEvent::Ended(ProcessExit::Code(1)),
            _ => TaskEvent::NotStarted { reason: "read-only file system".into() },
        }
    }
}
