//! Starts the jobs that back up volumes, fill new volumes from backups, and delete backups that are
//! not needed any more.
//!
//! Reading a volume slows down the services of its node, so jobs take turns. But a job can take
//! hours, so those that cannot wait that long have lanes of their own.

use super::{moves, prune, standbys};
use crate::logic::plan::{Decision, PlanInput, PlannedCall, observations::CallKey};
use disco_model::base::{ids::NodeId, limits::COPY_OFTEN_MS};
use std::collections::BTreeSet;

/// A job for one volume. It occupies two nodes: the node of the volume, and the node that stores
/// the repository with the volume's backups. For a bucket, the leader acts as the repository's
/// node.
struct Work {
    repository: u64,
    volume: u64,
    nodes: [NodeId; 2],
    /// Set only if the job makes a backup. It determines the order in which the volumes of linked
    /// services are backed up, see `Repository::turn`.
    turn: Option<(u64, u32)>,
    lane: Lane,
}

/// A class of jobs that run one after the other. A node takes part in one job of each lane at a
/// time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Restore,
    Move,
    /// Backups that an update waits for, or that are made every few minutes.
    Soon,
    Standby,
    Usual,
}

impl Lane {
    fn waits_for(self) -> &'static [Lane] {
        match self {
            Lane::Restore => &[Lane::Restore, Lane::Move],
            Lane::Move => &[Lane::Restore, Lane::Move, Lane::Soon, Lane::Usual],
            Lane::Soon => &[Lane::Soon],
            Lane::Standby => &[Lane::Standby],
            Lane::Usual => &[Lane::Restore, Lane::Move, Lane::Usual],
        }
    }
}

pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let now = input.now.mono;
    let is_going = |volume: u64| input.observed.is_under_way(CallKey::CopyVolume(volume));
    let mut all = all(input);
    let going = all.iter().filter(|work| is_going(work.volume));
    let mut busy: BTreeSet<(Lane, NodeId)> =
        going.flat_map(|work| work.nodes.map(|node| (work.lane, node))).collect();
    let is_used = |repository| {
        let former = input.state.repository(repository).and_then(|backups| backups.former);
        former.is_some_and(is_going)
            || all.iter().any(|work| work.repository == repository && is_going(work.volume))
    };
    let pruned = prune::decide(input, is_used, decisions);

    all.retain(|work| work.nodes.iter().all(|node| input.has_alive(*node)));
    // While a volume moves to another node, do not start a backup on either of the two nodes. A
    // backup would delay the next step of the move, and the services might be down until the move
    // ends.
    let reserved = input.state.moving().map(|moving| [moving.from, moving.to]);
    for &Work { repository, volume, nodes, turn, lane } in &all {
        let waits = turn.is_some_and(|(first, place)| {
            let is_later = all
                .iter()
                .filter_map(|other| other.turn)
                .any(|other| other.0 == first && other.1 < place);
            is_later || reserved.iter().flatten().any(|node| nodes.contains(node))
        });
        let is_taken = lane
            .waits_for()
            .iter()
            .any(|lane| nodes.iter().any(|node| busy.contains(&(*lane, *node))));
        let is_pruned = pruned == Some(repository)
            || matches!(lane, Lane::Soon | Lane::Usual) && prune::may_linger(input, repository);
        if !waits
            && !is_taken
            && !is_pruned
            && input.observed.may_call(CallKey::CopyVolume(volume), now)
        {
            busy.extend(nodes.map(|node| (lane, node)));
            decisions.push(Decision::Call(PlannedCall::CopyVolume { repository, volume }));
        }
    }

    // Delete the repositories that are no longer needed.
    for (number, repository) in input.state.repositories().filter(|(number, repository)| {
        // One without a name may still get files of a move that has been cancelled.
        let is_written =
            pruned.is_some_and(|pruned| pruned == *number || repository.name.is_empty());
        repository.is_over && !is_going(repository.volume) && !is_written
    }) {
        let call = match repository.node() {
            Some(node) if input.has_alive(node) => {
                PlannedCall::DeleteVolume { node, name: None, number }
            }
            Some(_) => continue,
            None => PlannedCall::DeleteFromBucket(number),
        };
        if input.observed.may_call(call.key(), now) {
            decisions.push(Decision::Call(call));
        }
    }
}

/// Returns all jobs that are due. Moves and restores come before backups, because users are waiting
/// for them.
fn all(input: &PlanInput) -> Vec<Work> {
    let state = input.state;
    let leader = input.me;
    let moved = state.moving().filter(|moving| moves::is_ready(state, moving)).and_then(|moving| {
        let part = moving.next_part()?;
        Some(Work {
            repository: part.repository,
            volume: part.new,
            nodes: moves::nodes(moving),
            turn: None,
            lane: Lane::Move,
        })
    });

    let filled = state.trashed_volumes().filter(|volume| !volume.is_over).filter_map(|volume| {
        let repository = volume.copy.as_ref().filter(|source| !source.is_filled)?.repository;
        let nodes = [volume.record.node, state.repository(repository)?.node().unwrap_or(leader)];
        Some(Work {
            repository,
            volume: volume.record.number,
            nodes,
            turn: None,
            lane: Lane::Restore,
        })
    });

    let unpacked = state.standbys().filter_map(|(_, standby)| {
        let repository = standbys::due_from(input, standby)?;
        let nodes = [standby.node, state.repository(repository)?.node().unwrap_or(leader)];
        Some(Work { repository, volume: standby.number, nodes, turn: None, lane: Lane::Standby })
    });

    let mut copied: Vec<_> = state
        .repositories()
        .filter(|(_, backups)| backups.is_due && !backups.is_over && backups.moves_to.is_none())
        .collect();
    // The data that had the name before may still be on its way into the repository, which takes
    // one writer.
    copied.retain(|(_, repository)| {
        !repository
            .former
            .is_some_and(|former| input.observed.is_under_way(CallKey::CopyVolume(former)))
    });
    // Otherwise a volume with frequent backups could keep the others waiting for ever.
    copied.sort_by_key(|(_, repository)| repository.changed_ms);
    let awaited = state.awaited_volumes();
    let awaited: Vec<_> = copied
        .iter()
        .filter(|(_, backups)| awaited.contains(backups.volume_name()))
        .map(|(_, backups)| backups.turn)
        .collect();
    let copied = copied.into_iter().filter_map(|(number, repository)| {
        let (name, volume) = state.volume_by_number(repository.volume)?;
        let is_frequent = repository.newest.is_some()
            && state.backup_of(name).every_ms.is_some_and(|every| every <= COPY_OFTEN_MS);
        let is_awaited = awaited
            .iter()
            .any(|(first, place)| *first == repository.turn.0 && *place >= repository.turn.1);
        let lane = if is_frequent || is_awaited { Lane::Soon } else { Lane::Usual };
        let nodes = [volume.node, repository.node().unwrap_or(leader)];
        Some(Work {
            repository: number,
            volume: volume.number,
            nodes,
            turn: Some(repository.turn),
            lane,
        })
    });

    moved
        .into_iter()
        .chain(filled)
        .chain(unpacked)
        .chain(copied)
        .filter(|work| state.is_usable(work.volume))
        .collect()
}
