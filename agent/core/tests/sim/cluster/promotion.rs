//! One possible ending of a history (see `epilogue.rs`): just after a node has become a voter, this
//! node and the leader crash together. Only the new voter restarts.
//!
//! Two of the three voters are then running. They are a majority, so they must elect a leader. But
//! the restarted node knows only the data on its disk. If its disk lacks the newest membership, the
//! node does not know the other running voter. It could learn of that voter only from the old
//! leader, which stays down.
//!
//! A *history* is one run of the simulator with one seed.

use crate::{
    counts::Count,
    history::{LOOK_EVERY_MS, settle},
    world::{Event, World},
};
use disco_core::logic::raft::{Membership, RaftNode};
use disco_model::{
    base::ids::MemberId, cluster::settings::SettingsChange, command::Command, query::WriteOp,
};

const VOTERS: usize = 3;
/// How long a cluster of one node may take to become a cluster of three voters.
const FORMED_WITHIN_MS: u64 = 90_000;
/// Two voters must elect a leader within this time. It allows for the longest election timeout on
/// both voters, and for one split vote.
const ELECTED_WITHIN_MS: u64 = 12_000;
const SLOW_MS_MAX: u64 = 900;

pub fn play_in(world: &mut World) {
    world.note(53, 0, || "the cluster shrinks to one node, then grows to three voters".into());
    manage(world, VOTERS as u32);
    world.workload.grow(1);
    settle(world);
    // Skip this ending if the cluster still has several voters. That happens if a user has added
    // nodes by hand.
    let alone = world
        .leader()
        .and_then(|leader| world.consensus(leader))
        .is_some_and(|c| c.membership().voters.len() == 1);
    if alone {
        world.workload.grow(VOTERS as u32);
        if let Some((leader, comes_back)) = wait_for_new_voter(world) {
            die(world, leader, comes_back);
        }
    }
    world.machines.iter_mut().for_each(|machine| machine.slow_disk_ms = 0);
    settle(world);
}

pub fn manage(world: &mut World, managers: u32) {
    world.workload.managers = managers;
    world.workload.managers_most = world.workload.managers_most.max(managers);
    world.workload.admin.todo.push_back(WriteOp::Command(Command::Configure(SettingsChange {
        managers: Some(managers),
        ..SettingsChange::default()
    })));
}

/// Waits until there are three voters and one follower has stored this membership on its disk.
/// Returns the leader, and the other follower, which will crash and restart.
fn wait_for_new_voter(world: &mut World) -> Option<(usize, usize)> {
    let end = world.now + FORMED_WITHIN_MS;
    let slow_ms = world.rng.below(SLOW_MS_MAX);
    while world.now < end {
        world.run_until(world.now + 1);
        let Some(leader) = world.leader() else { continue };
        let group = membership(world, leader);
        slow_down(world, &group, slow_ms);
        if group.voters.len() != VOTERS || group.is_joint() {
            continue;
        }
        let others: Vec<usize> = group
            .voters
            .iter()
            .filter_map(|member| seat(world, *member))
            .filter(|host| *host != leader)
            .collect();
        let knows = |host: &&usize| {
            membership(world, **host).voters == group.voters
                && !membership(world, **host).is_joint()
        };
        let stays = others
            .iter()
            .filter(knows)
            .find(|host| !world.machines[**host].disk.is_writing())
            .copied();
        let Some(stays) = stays else { continue };
        return others.into_iter().find(|host| *host != stays).map(|host| (leader, host));
    }
    None
}

/// Slows down the first learner's disk, so that it has stored less than the others when it becomes
/// a voter.
fn slow_down(world: &mut World, group: &Membership, slow_ms: u64) {
    if let [only] = group.learners[..]
        && let Some(host) = seat(world, only)
    {
        world.machines[host].slow_disk_ms = slow_ms;
    }
}

fn die(world: &mut World, leader: usize, comes_back: usize) {
    let more = world.rng.below(30);
    world.run_until(world.now + more);
    if world.leader() != Some(leader) || !world.is_up(comes_back) {
        return;
    }
    world.note(54, comes_back as u64, || {
        format!("n{comes_back} crashes and restarts at once; its leader n{leader} stays down")
    });
    world.machines[comes_back].slow_disk_ms = 0;
    world.stop_process(comes_back);
    world.stop_process(leader);
    world.at(world.now + 10, Event::Boot { host: comes_back });
    let end = world.now + ELECTED_WITHIN_MS;
    while world.leader().is_none() {
        assert!(
            world.now < end,
            "violation: two of three voters run, one of them after a restart, but no node leads"
        );
        world.run_until(world.now + LOOK_EVERY_MS);
    }
    world.counts.add(Count::PromotedDied);
    // Restart the old leader here, because the new leader can restart only machines that a provider
    // made.
    world.boot_later(leader);
}

pub fn membership(world: &World, host: usize) -> Membership {
    world.consensus(host).map(RaftNode::membership).unwrap_or_default()
}

fn seat(world: &World, member: MemberId) -> Option<usize> {
    world
        .hosts()
        .into_iter()
        .find(|host| world.consensus(*host).is_some_and(|consensus| consensus.member() == member))
}
