//! A history in which a service has two mirrored volumes, and its machines, links and disks fail.
//! `drbd.rs` checks that no acknowledged write is lost. This file checks that the service returns,
//! and that the status has a problem while it cannot.

use crate::{
    cluster::forks::{keep_machines, until, write},
    volumes::drbd::MirrorEvent,
    world::{Event, World},
};
use disco_core::logic::state::{CommandOutcome, State};
use disco_model::{
    base::ids::RequestId,
    cluster::node::NodeState,
    command::{Command, Proposal},
    problem::Problem,
    projects::script::Declaration,
    query::{Answer, Query, QueryResult, Request, WriteOp},
    volumes::{
        backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions},
        mirror::{MirrorChange, MirrorDisk, MirrorLink, MirrorRecord, MirrorStage},
        volume::VolumeChange,
    },
};

const VOLUMES: [&str; 2] = ["rows", "files"];
const ROUNDS: usize = 4;
const BACK_WITHIN_MS: u64 = 60_000;

/// Declares what `apply` has put into the first line of the script.
pub fn declare(text: &str, declaration: &mut Declaration) {
    let Some((mirrors, gib)) =
        text.strip_prefix("#mirrors ").and_then(|rest| rest[..3].split_once(' '))
    else {
        return;
    };
    let how = VolumeBackupOptions {
        mirrors: (mirrors == "2").then_some(2),
        every_ms: None,
        ..NIGHTLY.clone()
    };
    let bytes = gib.parse::<u64>().expect("it was written as a number") << 30;
    declaration.backups = Some(Box::new(BackupOptions {
        volumes: VOLUMES.map(|name| (name.into(), how.clone())).into(),
        sizes: VOLUMES.map(|name| (name.into(), bytes)).into(),
        ..BackupOptions::default()
    }));
}

fn apply(world: &mut World, mirrors: u8, gib: u64) {
    let text = format!("#mirrors {mirrors} {gib};kept 1 final 0 1 0 0 - 300 redis,rows,files");
    write(world, Command::ModulesPut([("cluster.js".into(), text)].into()));
    until(world, "the script is not applied", |world| {
        world.leader_state().is_some_and(|state| {
            state.size_of(VOLUMES[0]) == Some(gib << 30)
                && state.declared_mirror(VOLUMES[0]).is_some() == (mirrors == 2)
        })
    });
}

pub fn play_in(world: &mut World) {
    world.workload.quiet();
    (world.options.services, world.workload.quiet, world.workload.patient) = (true, true, true);
    world.workload.target = world.rng.between(3, 4) as u32;
    world.workload.allow(world.workload.target);
    write(world, keep_machines());
    write(world, Command::Scale(world.workload.target));
    until(world, "the nodes do not join", are_all_there);
    world.at(world.now, Event::Mirror(MirrorEvent::Tick));
    if world.rng.chance(500) {
        apply(world, 1, 1);
        until(world, "the service does not run", |world| serves(world).is_some());
        if world.rng.chance(500) {
            module_does_not_load(world);
        }
    }
    apply(world, 2, 1);
    for _ in 0..ROUNDS {
        let (writer, mirror) = at_rest(world);
        match world.rng.below(13) {
            0 | 1 => one_fault(world, writer, mirror),
            2 => stale_mirror(world, writer, mirror),
            3 => disk_fails(world, writer, mirror),
            4 => lone_disk_fails(world, writer, mirror),
            5 => writer_is_wiped(world, writer, mirror),
            6 | 7 => power_cut_in_resync(world, mirror),
            _ => many_faults(world, writer, mirror),
        }
        heal(world);
    }
    at_rest(world);
    apply(world, 1, 1);
    until(world, "the mirrors do not end", |world| {
        serves(world).is_some()
            && world.drbd.values().all(|one| one.status.disk == MirrorDisk::Missing)
    });
}

fn are_all_there(world: &mut World) -> bool {
    world.leader_state().is_some_and(|state| {
        let ready = state.nodes.servers_and_devices().filter(|node| node.state == NodeState::Ready);
        ready.clone().count() == world.workload.target as usize
            && ready.filter(|n| n.has_joined_raft).count() >= 3
    })
}

fn numbers(world: &World) -> Option<[u64; 2]> {
    let [first, second] = VOLUMES.map(|name| Some(world.leader_state()?.volume(name)?.number));
    Some([first?, second?])
}

/// The machine on which the service runs, and can write.
fn serves(world: &World) -> Option<usize> {
    let numbers = numbers(world)?;
    let host = world.host_of(world.leader_state()?.volume(VOLUMES[0])?.node)?;
    let writes = |number: &u64| {
        let status = world.drbd.get(&(*number, host)).map(|one| one.status);
        world.writers_of(*number).iter().any(|(writer, _)| *writer == host)
            && status.is_none_or(|one| one.disk == MirrorDisk::Missing || one.may_write())
    };
    numbers.iter().all(writes).then_some(host)
}

fn problems(world: &mut World) -> Option<Vec<Problem>> {
    let leader = world.leader()?;
    match world.ask(Some(leader), Request::Read { query: Query::Status, stale: false }, 1_000) {
        Some(Answer::Read { view: QueryResult::Status(status), .. }) => Some(status.problems),
        _ => None,
    }
}

/// Waits until all is in step, and the status is clean. Returns the writer and the mirror.
fn at_rest(world: &mut World) -> (usize, usize) {
    let pair = |world: &World| {
        let (writer, numbers, state) = (serves(world)?, numbers(world)?, world.leader_state()?);
        let is_in_step = |number: &u64| {
            let device = world.drbd.get(&(*number, writer));
            let is_done = |one: &MirrorRecord| {
                one.synced_attachment.is_some()
                    && one.stage == MirrorStage::Active
                    && !one.is_moving
            };
            state.mirror(*number).is_some_and(is_done)
                && device.is_some_and(|one| one.peer.is_some() && one.status.is_peer_up_to_date)
        };
        let mirror = world.host_of(state.mirror(numbers[0])?.mirror?)?;
        numbers.iter().all(is_in_step).then_some((writer, mirror))
    };
    until(world, "the nodes do not return", are_all_there);
    until(world, "the mirrors do not get in step", |world| pair(world).is_some());
    until(world, "a problem stays", |world| {
        let problems = problems(world);
        world.note(63, 0, || format!("problems: {problems:?}"));
        problems.is_some_and(|problems| problems.is_empty()) && pair(world).is_some()
    });
    pair(world).expect("it was just there")
}

pub fn switch_off(world: &mut World, host: usize) {
    world.note(59, host as u64, || format!("n{host} loses its power"));
    world.stop_process(host);
    world.tasks_end(host);
    world.kernel_ends(host);
    world.machines[host].is_switched_off = true;
}

pub fn switch_on(world: &mut World, host: usize) {
    world.machines[host].is_switched_off = false;
    world.boot_later(host);
}

fn isolate(world: &mut World, host: usize) {
    world.note(60, host as u64, || format!("n{host} is cut off"));
    world.network.isolate(host, &world.hosts());
}

fn heal(world: &mut World) {
    world.note(61, 0, || "all faults end".into());
    world.network.heal();
    for host in world.hosts() {
        switch_on(world, host);
        let node = world.machines[host].identity.node;
        if world
            .leader_state()
            .and_then(|state| state.nodes.get(&node))
            .is_none_or(|node| node.drained)
        {
            until(world, "a drain does not end", |world| {
                world.hosts().into_iter().for_each(|host| switch_on(world, host));
                ask(world, WriteOp::NodeDrain { node: node.to_string(), drain: false })
            });
        }
    }
}

fn ask(world: &mut World, op: WriteOp) -> bool {
    let id = RequestId { client: 3_002, sequence: world.id() };
    matches!(
        world.ask(None, Request::Write { id, op, sender: None }, 1_000),
        Some(Answer::Written { .. })
    )
}

fn wait(world: &mut World, low: u64, high: u64) {
    let ms = world.rng.between(low, high);
    world.run_until(world.now + ms);
}

fn must_return(world: &mut World, on: usize) {
    let began = world.now;
    until(world, "the service does not return", |world| serves(world) == Some(on));
    assert!(world.now < began + BACK_WITHIN_MS, "violation: the service returns too late");
}

fn must_wait(world: &mut World) {
    world.run_until(world.now + BACK_WITHIN_MS);
    assert!(serves(world).is_none(), "violation: the service goes on with doubtful data");
    until(world, "a volume waits without a problem", |world| {
        problems(world)
            .is_some_and(|all| all.iter().any(|one| matches!(one, Problem::VolumeWaits { .. })))
    });
}

fn until_alone(world: &mut World) {
    until(world, "the writer does not go on alone", |world| {
        let is_alone = |number: &u64| {
            world
                .leader_state()
                .and_then(|s| s.mirror(*number))
                .is_some_and(|m| m.synced_attachment.is_none())
        };
        numbers(world).is_some_and(|all| all.iter().all(is_alone)) && serves(world).is_some()
    });
}

/// On the service's own machine, or on all others.
fn module_does_not_load(world: &mut World) {
    wait(world, 3_000, 5_000);
    let (numbers, writer) = numbers(world).zip(serves(world)).expect("it runs");
    let is_on_writer = world.rng.chance(500);
    for host in world.hosts() {
        for number in numbers {
            world.drbd.entry((number, host)).or_default().fails_to_load =
                (host == writer) == is_on_writer;
        }
    }
    let before = world.machines[writer].runtime.running.clone();
    apply(world, 2, 1);
    world.run_until(world.now + BACK_WITHIN_MS);
    assert!(
        world.machines[writer].runtime.running == before,
        "violation: a service stops for a mirror that cannot begin"
    );
    until(world, "a module fails without a problem", |world| {
        problems(world)
            .is_some_and(|all| all.iter().any(|one| one.to_string().contains("modprobe")))
    });
    world.drbd.values_mut().for_each(|device| device.fails_to_load = false);
}

fn one_fault(world: &mut World, writer: usize, mirror: usize) {
    let (victim, other) = if world.rng.chance(700) { (writer, mirror) } else { (mirror, writer) };
    if world.rng.chance(500) {
        switch_off(world, victim)
    } else {
        isolate(world, victim)
    }
    world.run_until(world.now + 8_000);
    must_return(world, other);
}

/// The mirror has missed writes when the writer fails.
fn stale_mirror(world: &mut World, writer: usize, mirror: usize) {
    isolate(world, mirror);
    until_alone(world);
    switch_off(world, writer);
    world.network.heal();
    must_wait(world);
}

/// The mirror loses its power during a resync, or just after it.
fn power_cut_in_resync(world: &mut World, mirror: usize) {
    let key = (numbers(world).expect("they are in step")[0], mirror);
    world.cut_link(key.0, mirror, MirrorLink::Unconnected);
    until(world, "no resync begins", |world| world.drbd[&key].peer.is_some());
    wait(world, 0, 3_000);
    switch_off(world, mirror);
}

/// The machine may restart before the leader has heard of its disk.
fn disk_fails(world: &mut World, writer: usize, mirror: usize) {
    let (victim, other) = if world.rng.chance(600) { (writer, mirror) } else { (mirror, writer) };
    let number = numbers(world).expect("they are in step")[0];
    world.note(62, victim as u64, || format!("the disk of n{victim} fails"));
    world.mirror_disk_fails(number, victim);
    if world.rng.chance(500) {
        wait(world, 100, 400);
        switch_off(world, victim);
        switch_on(world, victim);
    }
    must_return(world, other);
}

/// Only a person lets a writer go on whose disk has failed.
fn lone_disk_fails(world: &mut World, writer: usize, mirror: usize) {
    switch_off(world, mirror);
    until_alone(world);
    until(world, "no node leads", |world| numbers(world).is_some());
    world.mirror_disk_fails(numbers(world).expect("a node leads")[0], writer);
    must_wait(world);
    promote(world, writer);
}

/// A stale mirror has the only copy. It must stay, also if a person removes `mirrors`.
fn writer_is_wiped(world: &mut World, writer: usize, mirror: usize) {
    isolate(world, mirror);
    until_alone(world);
    switch_off(world, writer);
    world.wipe_mirrors(writer);
    heal(world);
    let mirrors = world.rng.between(1, 2) as u8;
    until(world, "no node leads", |world| numbers(world).is_some());
    let gib =
        world.leader_state().and_then(|state| state.size_of(VOLUMES[0])).expect("it has one") >> 30;
    apply(world, mirrors, gib);
    must_wait(world);
    // The person accepts the loss.
    world
        .drbd
        .iter_mut()
        .filter(|(key, _)| key.1 == mirror)
        .for_each(|(_, one)| one.has_all = true);
    promote(world, mirror);
    apply(world, 2, gib);
}

fn promote(world: &mut World, host: usize) {
    let node = world.machines[host].identity.node;
    let promote = Command::Volume(VolumeChange::Promote { name: VOLUMES[0].into(), node });
    // The answer may be lost.
    until(world, "a person cannot choose", |world| {
        serves(world).is_some() || ask(world, WriteOp::Command(promote.clone()))
    });
    must_return(world, host);
}

fn many_faults(world: &mut World, writer: usize, mirror: usize) {
    let numbers = numbers(world).expect("they are in step");
    for _ in 0..world.rng.between(2, 8) {
        let hosts = world.hosts();
        let any = *world.rng.pick(&hosts).expect("not empty");
        let leader = world.leader().unwrap_or(any);
        let host =
            *world.rng.pick(&[writer, writer, mirror, mirror, leader, any]).expect("not empty");
        let node = world.machines[host].identity.node;
        match world.rng.below(13) {
            0 | 1 => switch_off(world, host),
            2 => hosts.iter().for_each(|host| switch_off(world, *host)),
            3 => isolate(world, host),
            4 => world.network.partition(&hosts, Some(host), &mut world.rng, &mut world.counts),
            5 => world.stop_process(host),
            6 => {
                world.machines[host].paused_until =
                    world.machines[host].paused_until.max(world.now + 9_000)
            }
            7 | 8 => {
                let number = numbers[host % 2];
                if world.drbd.get(&(number, host)).is_some_and(|one| one.peer.is_some()) {
                    world.cut_link(number, host, MirrorLink::Unconnected);
                }
            }
            9 => {
                let to = VolumeChange::Move { name: VOLUMES[0].into(), node };
                ask(world, WriteOp::Command(Command::Volume(to)));
            }
            10 => _ = ask(world, WriteOp::NodeDrain { node: node.to_string(), drain: true }),
            _ => {
                heal(world);
                if world.rng.chance(300) {
                    let gib = world.rng.between(1, 3);
                    apply(world, 2, gib);
                }
            }
        }
        let longest = *world.rng.pick(&[300, 3_000, 10_000, 40_000]).expect("not empty");
        wait(world, 0, longest);
        if world.rng.chance(500) {
            world.network.heal();
            hosts.iter().for_each(|host| switch_on(world, *host));
        }
    }
}

/// Applies an entry as the mutant `OneAloneForAllFreezes` does, or else `StaleMirrorTakesOver`.
pub fn apply_wrongly<const KEEPS_RELEASE: bool>(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> (u64, CommandOutcome) {
    let before: Vec<(u64, MirrorRecord)> =
        state.mirrors().map(|(n, one)| (n, one.clone())).collect();
    let command = proposal.command.clone();
    let outcome = state.apply(index, term, proposal);
    for (number, old) in before {
        let is_lost =
            state.volume_by_number(number).is_some_and(|(_, one)| state.is_lost(one.node));
        let all = state.volumes.as_mut().and_then(|volumes| volumes.mirrors.as_mut());
        let Some(record) = all.and_then(|all| all.get_mut(&number)) else { continue };
        match &command {
            _ if KEEPS_RELEASE => record.released = record.released.or(old.released),
            // This field keeps the attachment until the writer is lost.
            Command::Volume(VolumeChange::Mirror { change: MirrorChange::Alone(_), .. }) => {
                record.behind_since_ms = old.synced_attachment.or(record.behind_since_ms)
            }
            Command::NodeState { .. } if is_lost => {
                record.synced_attachment = record.synced_attachment.or(record.behind_since_ms)
            }
            _ => {}
        }
    }
    outcome
}
