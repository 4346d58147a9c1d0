//! A short history: random services run on two to four nodes, the leader forecasts the loss of one
//! node, and that node loses its power. The processes on the other machines must then agree:
//!
//! - A service that the forecast does not name runs all the time, and so does the one that it needs.
//! - One that is to come back does so in time.
//! - One that is to stay down does, or else a forecast of doom would pass.
//! - The volumes and the majority fare as foretold.

use crate::{
    cluster::forks::{keep_machines, until, write},
    mutants::Mutant,
    rng::Rng,
    volumes::{drbd::MirrorEvent, mirrors::switch_off},
    world::{Event, World},
};
use disco_core::logic::state::State;
use disco_model::{
    base::{ids::NodeId, limits::RESTORE_AFTER_MS_MIN},
    cluster::{
        loss::{LossForecast, VolumeOutcome},
        node::NodeState,
    },
    command::Command,
    projects::script::Declaration,
    query::{Answer, Query, QueryResult, Request},
    services::{
        container::{Mount, MountSource},
        service::ServiceSpec,
    },
    volumes::{
        backup_options::{NIGHTLY, VolumeBackupOptions},
        lease::Lease,
        ties::Placement,
        volume::VolumeChange,
    },
};

/// For an election, the restores, the download of an image and the start.
const WORK_MS_MAX: u64 = 30_000;
/// By then, a task without a lease would have moved.
const MOVED_AFTER_MS: u64 = 15_000;

/// The links that `declare` may add.
pub const LINKS: [(&str, &str); 3] = [("s1", "s0"), ("s2", "s0"), ("s2", "s1")];

pub fn play_in(world: &mut World) {
    set_up(world);
    let before = world.leader_state().expect("a node leads").clone();
    let nodes: Vec<NodeId> = before.tasks.values().map(|task| task.node).collect();
    let node = world.rng.pick(&nodes).copied().unwrap_or(world.machines[0].identity.node);
    let running: Vec<&String> =
        before.services.keys().filter(|name| works(world, &before, name)).collect();
    let forecast = forecast(world, &before, node);
    world.note(63, 0, || format!("{forecast:?}"));
    switch_off(world, world.host_of(node).expect("each node has a machine"));

    let began = world.now;
    let leases = before.services.values().filter_map(|service| Lease::for_spec(service.spec()));
    let decided_ms = leases.map(|lease| lease.0).fold(MOVED_AFTER_MS, u64::max);
    loop {
        world.run_until(world.now + 1_000);
        let ms = world.now - began;
        let mut difference = differences(world, &before, &forecast);
        for name in &running {
            let outage = forecast.services.iter().find(|outage| outage.service == **name);
            match (outage.map(|outage| outage.back_after_ms), works(world, &before, name)) {
                (None, false) => panic!("violation: {name} is down after {ms} ms: {forecast:?}"),
                (Some(Some(wait_ms)), false) => {
                    let is_in_time = ms < wait_ms + WORK_MS_MAX;
                    assert!(is_in_time, "violation: {name} is not back: {forecast:?}");
                    difference = Some(format!("{name} is not back"));
                }
                (Some(None), true) => difference = Some(format!("{name} runs")),
                _ => {}
            }
        }
        match difference {
            None if ms >= decided_ms => return,
            Some(what) if ms > decided_ms + WORK_MS_MAX => {
                panic!("violation: {what}: {forecast:?}")
            }
            _ => {}
        }
    }
}

fn set_up(world: &mut World) {
    world.workload.quiet();
    (world.workload.quiet, world.workload.patient) = (true, true);
    let count = *world.rng.pick(&[2, 3, 3, 3, 3, 4]).expect("not empty");
    world.workload.target = count;
    world.workload.allow(count);
    write(world, keep_machines());
    write(world, Command::Scale(count));
    until(world, "the nodes do not join", |world| {
        world.leader_state().is_some_and(|state| {
            let ready =
                state.nodes.servers_and_devices().filter(|node| node.state == NodeState::Ready);
            ready.count() == count as usize
        })
    });
    world.at(world.now, Event::Mirror(MirrorEvent::Tick));
    let text = script(&mut world.rng);
    write(world, Command::ModulesPut([("cluster.js".into(), text)].into()));
    until(world, "the script is not applied", |world| {
        world.leader_state().is_some_and(|state| !state.services.is_empty())
    });
    until_quiet(world);
    let volumes = world.leader_state().expect("a node leads").volumes();
    for name in Vec::from_iter(volumes.map(|(name, _)| name.to_owned())) {
        if world.rng.chance(800) {
            let backup = VolumeChange::Copy { name, node: None, is_automatic: false };
            write(world, Command::Volume(backup));
        }
    }
    until_quiet(world);
}

/// Some services may never find a node, so this waits until the log stands still.
fn until_quiet(world: &mut World) {
    let applied = |world: &World| Some(world.replica(world.leader()?)?.applied());
    until(world, "the cluster does not come to rest", |world| {
        let before = applied(world);
        world.run_until(world.now + 1_500);
        let is_done = |state: &State| {
            state.tasks.values().all(|task| task.is_up())
                && state.repositories().all(|(_, backups)| !backups.is_due)
        };
        before == applied(world) && world.leader_state().is_some_and(is_done)
    });
}

/// Lines for `projects/scripts.rs`. The first one has the seed for `declare`.
fn script(rng: &mut Rng) -> String {
    let mut text = format!("#losses {}", rng.next());
    for number in 0..rng.between(1, 3) {
        let (copies, volumes) = match rng.below(10) {
            0 | 1 => ("1", String::new()),
            2 => ("2", String::new()),
            3 => ("every", String::new()),
            4 => ("1", format!(",rows{number},more{number}")),
            5 => ("1", format!(",/written{number}")),
            _ => ("1", format!(",rows{number}")),
        };
        let memory_mib = *rng.pick(&[0, 0, 0, 300, 700]).expect("not empty");
        let zone = *rng.pick(&["-", "-", "-", "-", "a", "b"]).expect("not empty");
        text += &format!(";s{number} {copies} final 0 1 0 {memory_mib} {zone} 300 redis{volumes}");
    }
    text
}

/// Adds dependencies, and the options for the volumes of each service.
pub fn declare(text: &str, declaration: &mut Declaration) {
    let Some((seed, _)) = text.strip_prefix("#losses ").and_then(|rest| rest.split_once(';'))
    else {
        return;
    };
    let mut rng = Rng::new(seed.parse().expect("it was written as a number"));
    let options = declaration.backups.get_or_insert_default();
    let mut earlier: Vec<String> = Vec::new();
    for (name, spec) in &mut declaration.services {
        if rng.chance(400) {
            spec.links = rng.pick(&earlier).map(|other| [(other.clone(), other.clone())].into());
        }
        earlier.push(name.clone());
        add_tie(spec, &mut rng);
        let pattern = format!("{name}:*");
        let mut how = VolumeBackupOptions { every_ms: None, ..NIGHTLY.clone() };
        match rng.below(6) {
            0 => {
                how.mirrors = Some(2);
                options.sizes.insert(pattern.clone(), 1 << 30);
            }
            1..=3 => how.restore_after_ms = Some(RESTORE_AFTER_MS_MIN),
            _ => {}
        }
        options.volumes.insert(pattern, how);
    }
}

/// `services/ties.rs` says which machines have the folders.
fn add_tie(spec: &mut ServiceSpec, rng: &mut Rng) {
    let is_single = spec.has_one_task();
    let container = spec.container.as_mut().expect("each has an image");
    let folder = |path: &str| Mount::new(MountSource::Node(path.into()), "/read".into(), true);
    match rng.below(12) {
        0 => container.mounts.push(folder("/first/photos")),
        1 => container.mounts.push(folder("/each/uploads")),
        2 if spec.links.is_none() => container.host_network = true,
        3 if is_single => {
            spec.placement = Some(Placement { at_most_one: true, ..Placement::default() }.into())
        }
        _ => {}
    }
}

fn forecast(world: &mut World, state: &State, node: NodeId) -> LossForecast {
    let request = Request::Read { stale: false, query: Query::Losses(Some(node)) };
    // The simulated network cancels a call now and then.
    let answer = (0..5).find_map(|_| world.ask(None, request.clone(), 1_000));
    let Some(Answer::Read { view: QueryResult::Losses(mut all), .. }) = answer else {
        panic!("violation: the forecast is {answer:?}")
    };
    let mut forecast = all.pop().expect("the node exists");
    if world.mutant == Some(Mutant::ForecastTrustsOptions) {
        for outage in &mut forecast.services {
            let lease = Lease::for_spec(state.services[&outage.service].spec());
            outage.back_after_ms = outage.back_after_ms.or(lease.map(|lease| lease.0));
        }
    }
    forecast
}

/// Whether the service has a process, and so has each one that it needs.
fn works(world: &World, declared: &State, name: &str) -> bool {
    let mut runtimes = world.machines.iter().map(|machine| &machine.runtime);
    runtimes.any(|one| one.running.keys().any(|task| one.records[task].service == name))
        && declared.services[name].spec().link_targets().all(|other| works(world, declared, other))
}

/// How the majority or a volume differs from the forecast now.
fn differences(world: &World, before: &State, forecast: &LossForecast) -> Option<String> {
    if world.leader().is_some() != forecast.keeps_majority {
        return Some(format!("the leader is {:?}", world.leader()));
    }
    for loss in &forecast.volumes {
        let (old, new) =
            (before.volume(&loss.volume)?, world.leader_state()?.volume(&loss.volume)?);
        let is_true = match loss.outcome {
            VolumeOutcome::Stays => new.node == old.node,
            VolumeOutcome::Restored => new.number != old.number,
            VolumeOutcome::Moves => new.node != old.node && new.number == old.number,
        };
        if !is_true {
            return Some(format!("{} is {new:?}", loss.volume));
        }
    }
    None
}
