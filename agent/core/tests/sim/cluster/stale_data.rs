//! Endings of a history (see `epilogue.rs`) in which outdated data reappears: disks are replaced
//! with old backups, a disk is copied to a second machine, or removed members start again.
//!
//! A *history* is one run of the simulator with one seed.

use crate::{
    cluster::promotion::{manage, membership},
    counts::Count,
    history,
    history::{LOOK_EVERY_MS, settle},
    world::{Event, World, network::Endpoint},
};
use disco_model::{
    base::ids::RequestId,
    cluster::node::Role,
    command::Command,
    query::{Answer, Query, QueryResult, Request, WriteOp},
};

const ANSWER_MS: u64 = 4_000;
/// How long the checks watch the cluster. This is long enough for a member to wait for answers at
/// startup, and for an election after that.
const WATCHED_MS: u64 = 14_000;
const WITHIN_MS: u64 = 40_000;
const WRITER: u64 = 3_000;
const KEY: &str = "promised";

/// Rolls the disks of all but one member back to a backup taken before an acknowledged write. The
/// members with old disks are a majority, but must not elect a leader among themselves.
pub fn disks_go_back(world: &mut World) {
    let nodes = *world.rng.pick(&[2, 3, 3, 5]).expect("not empty");
    manage(world, nodes.max(3));
    world.workload.grow(nodes);
    settle(world);
    let Some(leader) = world.leader() else { return };
    let group = membership(world, leader);
    let sits = |host: &usize| {
        world.consensus(*host).is_some_and(|consensus| group.contains(consensus.member()))
    };
    let members: Vec<usize> = world.hosts().into_iter().filter(sits).collect();
    let votes = |host: &usize| {
        world.consensus(*host).is_some_and(|consensus| group.voters.contains(&consensus.member()))
    };
    let has_one_voter = group.voters.len() == 1;
    let keepers: Vec<usize> =
        members.iter().copied().filter(|host| votes(host) != has_one_voter).collect();
    let Some(keeper) = world.rng.pick(&keepers).copied() else { return };
    let backups: Vec<_> = members
        .iter()
        .filter(|host| **host != keeper)
        .map(|host| (*host, world.backup_of(*host)))
        .collect();
    // Write twice. The second write makes the members record on disk that the first write is
    // committed.
    if !write(world, 1) || !write(world, 2) {
        return;
    }
    world.run_until(world.now + 500);
    if world.leader() != Some(leader) || membership(world, leader) != group {
        return;
    }
    world.stop_process(leader);
    let newest = world.backup_of(leader);
    if world.rng.chance(500) {
        world.stop_process(keeper);
    }
    backups.into_iter().for_each(|(host, backup)| world.restore(host, backup));
    members.iter().for_each(|host| world.later((1, 500), Event::Boot { host: *host }));
    if has_one_voter {
        watch(world, |world| {
            assert!(world.leader().is_none(), "violation: n{leader} leads with an old disk")
        });
        assert!(
            names(world, leader, "disco recover"),
            "violation: the status of n{leader} does not report its old disk"
        );
        world.restore(leader, newest);
        world.boot_later(leader);
    }
    settle(world);
    let answer =
        world.ask(None, Request::Read { stale: true, query: Query::KvGet(KEY.into()) }, ANSWER_MS);
    if let Some(Answer::Read { view: QueryResult::Kv { value, .. }, .. }) = answer {
        assert!(
            value == Some(vec![2]),
            "violation: old disks caused the loss of an acknowledged write"
        );
    }
    history::close(world);
    world.counts.add(if has_one_voter { Count::OldOnlyVoters } else { Count::OldMajorities });
}

/// Starts a second machine with a copy of a node's disk. This machine must not take part in the
/// cluster, and the status must report it for as long as it runs.
pub fn a_disk_is_doubled(world: &mut World) {
    let Some(state) =
        world.leader().and_then(|leader| world.replica(leader)).map(|replica| replica.state())
    else {
        return;
    };
    let hosts: Vec<usize> =
        state.nodes.ids_of_servers_and_devices().filter_map(|node| world.host_of(*node)).collect();
    let original = *world.rng.pick(&hosts).expect("a cluster has a node");
    // If the original cannot find the leader, the copy looks like a node that has moved
    // (`docs/guides/recovery.md`).
    if !world.knows_leader(original) {
        return;
    }
    let copy = world.start_copy(original);
    let address = world.machines[copy].present_address().clone();
    watch(world, |world| {
        assert!(
            world.consensus(copy).is_none_or(|consensus| !consensus.is_leader()),
            "violation: the copy n{copy} leads"
        );
        let mut nodes = world
            .leader()
            .and_then(|leader| world.replica(leader))
            .into_iter()
            .flat_map(|leader| leader.state().nodes.servers_and_devices());
        assert!(
            nodes.all(|node| node.address != address),
            "violation: the copy n{copy} has taken the place of n{original}"
        );
    });
    let is_named =
        |world: &mut World| world.leader().is_some_and(|leader| names(world, leader, &address));
    until(world, "the status does not report a doubled disk", |world| {
        !world.is_up(original) || is_named(world)
    });
    world.switch_off(copy);
    until(world, "the status still reports a copy that was switched off", |world| !is_named(world));
    settle(world);
    world.counts.add(Count::CopiesNamed);
}

/// Starts all removed members again at once, with their last disks or with backups. According to
/// their outdated membership, they might be a majority of the voters. If they can reach the
/// cluster, they must not elect a leader. If they are cut off, they are allowed to form a second
/// cluster, but its status must report a problem. In both cases, they must stop once they reach the
/// real cluster.
///
/// There is one exception. A second cluster may have removed the real leader's node from its own
/// state. It then no longer tries to reach that node, so it need not report a problem or stop.
pub fn removed_members_return(world: &mut World) {
    let Some(leader) = world.leader() else { return };
    let removed = world.replica(leader).expect("a leader runs").state().removed.clone();
    let hosts: Vec<usize> = removed
        .iter()
        .filter_map(|node| world.host_of(*node))
        .filter(|host| !world.is_up(*host))
        .collect();
    let cluster = world.hosts().into_iter().filter(|host| world.is_up(*host)).collect::<Vec<_>>();
    let is_cut_off = world.rng.chance(400);
    let mut back = Vec::new();
    for host in hosts {
        if let Some(backup) = world.usable_backup(host)
            && world.machines[host].disk.durable.member.is_none()
        {
            world.restore(host, backup);
        }
        let machine = &mut world.machines[host];
        if machine.disk.durable.member.is_some() {
            (machine.gone, machine.retired, machine.instance, machine.runtime) =
                (false, false, None, Default::default());
            world.old_disks.outcasts.insert(host);
            world.network.isolate(host, if is_cut_off { &cluster } else { &[] });
            world.at(world.now, Event::Boot { host });
            back.push(host);
        }
    }
    world.run_until(world.now);
    // Switch off the members that do not know the current leader, because they cannot learn that
    // they were removed.
    let (back, strangers): (Vec<usize>, Vec<usize>) =
        back.into_iter().partition(|host| knows(world, *host, leader));
    strangers.into_iter().for_each(|host| world.switch_off(host));
    if back.is_empty() {
        return;
    }
    world.counts.add_many(Count::RemovedMembersBack, back.len() as u64);
    let second_leader = |world: &World| {
        back.iter().copied().find(|host| world.consensus(*host).is_some_and(|c| c.is_leader()))
    };
    if is_cut_off {
        world.run_until(world.now + WATCHED_MS);
        if let Some(host) = second_leader(world) {
            world.counts.add(Count::SecondClusters);
            until(world, "a second cluster looks healthy", |world| {
                !knows(world, host, leader) || names(world, host, "")
            });
        }
        world.network.heal();
    }
    until(world, "removed members still run", |world| {
        assert!(
            is_cut_off || second_leader(world).is_none(),
            "violation: removed members lead a second cluster: {back:?}"
        );
        back.iter().all(|host| !world.is_up(*host) || !knows(world, *host, leader))
    });
    back.into_iter().for_each(|host| world.switch_off(host));
    settle(world);
    history::close(world);
}

/// Whether the state on `host` lists `other` as a possible manager with its current address, and
/// TLS works between the two machines.
fn knows(world: &World, host: usize, other: usize) -> bool {
    let machine = &world.machines[other];
    let record =
        world.replica(host).and_then(|replica| replica.state().nodes.get(&machine.identity.node));
    record.is_some_and(|record| {
        record.admitted_role == Role::Manager && record.address == *machine.present_address()
    }) && world.believe_each_other(Endpoint::Host(host), Endpoint::Host(other))
}

fn write(world: &mut World, number: u8) -> bool {
    let id = RequestId { client: WRITER, sequence: number.into() };
    let op = WriteOp::Command(Command::KvSet { key: KEY.into(), value: vec![number] });
    matches!(
        world.ask(None, Request::Write { id, op, sender: None }, ANSWER_MS),
        Some(Answer::Written { .. })
    )
}

/// Whether the status of this machine has a problem whose text contains `words`.
pub fn names(world: &mut World, host: usize, words: &str) -> bool {
    match world.ask(Some(host), Request::Read { stale: true, query: Query::Status }, ANSWER_MS) {
        Some(Answer::Read { view: QueryResult::Status(status), .. }) => {
            status.problem_texts().iter().any(|problem| problem.contains(words))
        }
        _ => false,
    }
}

fn watch(world: &mut World, check: impl Fn(&World)) {
    for _ in 0..WATCHED_MS / LOOK_EVERY_MS {
        world.run_until(world.now + LOOK_EVERY_MS);
        check(world);
    }
}

fn until(world: &mut World, otherwise: &str, is_done: impl Fn(&mut World) -> bool) {
    let end = world.now + WITHIN_MS;
    while !is_done(world) {
        assert!(world.now < end, "violation: {otherwise}");
        world.run_until(world.now + LOOK_EVERY_MS);
    }
}
