//! Starts the jobs that copy volumes, fill new volumes from copies, and delete copies that are not needed any more.
//!
//! A node does one such job at a time, because reading a volume slows down the services of its node.

use super::{Call, Decision, PlanInput, moves, observed::CallKey, standbys};
use disco_model::ids::NodeId;
use std::collections::BTreeSet;

/// A job for one volume. It occupies two nodes: the node of the volume, and the node that stores the repository with the volume's copies.
/// For a bucket, the leader acts as the repository's node.
struct Work {
    repository: u64,
    volume: u64,
    nodes: [NodeId; 2],
    /// Set only if the job makes a copy or serves a standby. It determines the order in which the volumes of linked services are
    /// copied, see `Repository::turn`.
    turn: Option<(u64, u32)>,
}

pub(super) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let now = input.now.mono;
    let is_going = |volume: u64| input.observed.is_under_way(CallKey::CopyVolume(volume));
    let mut all = all(input);
    let mut busy: BTreeSet<NodeId> = all.iter().filter(|work| is_going(work.volume)).flat_map(|work| work.nodes).collect();
    // A restore does not wait for copy jobs, because those can take hours, and the service is down until the restore ends.
    let mut urgent: BTreeSet<NodeId> =
        all.iter().filter(|work| work.turn.is_none() && is_going(work.volume)).flat_map(|work| work.nodes).collect();
    // Nor does an update wait for the copies of other services.
    let awaited: Vec<u64> = input.state.awaited_volumes().into_iter().filter_map(|name| Some(input.state.volume(name)?.number)).collect();
    let awaited: Vec<(u64, u32)> = all.iter().filter(|work| awaited.contains(&work.volume)).filter_map(|work| work.turn).collect();
    let is_awaited = |turn: Option<(u64, u32)>| turn.is_some_and(|turn| awaited.iter().any(|last| last.0 == turn.0 && last.1 >= turn.1));
    let mut of_updates: BTreeSet<NodeId> =
        all.iter().filter(|work| is_awaited(work.turn) && is_going(work.volume)).flat_map(|work| work.nodes).collect();
    all.retain(|work| work.nodes.iter().all(|node| input.has_alive(*node)));
    // While a volume moves to another node, do not start a copy on either of the two nodes. A copy would delay the next step of the move,
    // and the services might be down until the move ends.
    let reserved = input.state.moving().map(|moving| [moving.from, moving.to]);
    for &Work { repository, volume, nodes, turn } in &all {
        let waits = turn.is_some_and(|(first, place)| {
            let is_later = all.iter().filter_map(|other| other.turn).any(|other| other.0 == first && other.1 < place);
            is_later || reserved.iter().flatten().any(|node| nodes.contains(node))
        });
        let is_restore = turn.is_none() && input.state.moving().is_none_or(|moving| moving.parts.iter().all(|part| part.new != volume));
        let taken = if is_restore {
            &urgent
        } else if is_awaited(turn) {
            &of_updates
        } else {
            &busy
        };
        if !waits && input.observed.may_call(CallKey::CopyVolume(volume), now) && !nodes.iter().any(|node| taken.contains(node)) {
            busy.extend(nodes);
            if turn.is_none() {
                urgent.extend(nodes);
            } else if is_awaited(turn) {
                of_updates.extend(nodes);
            }
            decisions.push(Decision::Call(Call::CopyVolume { repository, volume }));
        }
    }
    for (number, repository) in input.state.repositories().filter(|(_, repository)| repository.is_over && !is_going(repository.volume)) {
        let call = match repository.node() {
            Some(node) if input.has_alive(node) => Call::DeleteVolume { node, name: None, number },
            Some(_) => continue,
            None => Call::DeleteFromBucket(number),
        };
        if input.observed.may_call(call.key(), now) {
            decisions.push(Decision::Call(call));
        }
    }
}

/// Returns all jobs that are due. Moves and restores come before copies, because users are waiting for them.
fn all(input: &PlanInput) -> Vec<Work> {
    let (state, leader) = (input.state, input.me);
    let moved = state.moving().filter(|moving| moves::is_ready(state, moving)).and_then(|moving| {
        let part = moving.next_part()?;
        Some(Work { repository: part.repository, volume: part.new, nodes: moves::nodes(moving), turn: None })
    });
    let filled = state.given_up_volumes().filter(|volume| !volume.is_over).filter_map(|volume| {
        let repository = volume.copy.as_ref().filter(|source| !source.is_filled)?.repository;
        let nodes = [volume.record.node, state.repository(repository)?.node().unwrap_or(leader)];
        Some(Work { repository, volume: volume.record.number, nodes, turn: None })
    });
    let unpacked = state.standbys().filter_map(|(_, standby)| {
        let repository = standbys::due_from(input, standby)?;
        let nodes = [standby.node, state.repository(repository)?.node().unwrap_or(leader)];
        Some(Work { repository, volume: standby.number, nodes, turn: Some((standby.number, 0)) })
    });
    let mut copied: Vec<_> = state.repositories().filter(|(_, repository)| repository.is_due && !repository.is_over).collect();
    // The data that had the name before may still be on its way into the repository, which takes one writer.
    copied.retain(|(_, repository)| !repository.former.is_some_and(|former| input.observed.is_under_way(CallKey::CopyVolume(former))));
    // Otherwise a volume with frequent copies could keep the others waiting for ever.
    copied.sort_by_key(|(_, repository)| repository.changed_ms);
    let copied = copied.into_iter().filter_map(|(number, repository)| {
        let (_, volume) = state.volume_by_number(repository.volume)?;
        let nodes = [volume.node, repository.node().unwrap_or(leader)];
        Some(Work { repository: number, volume: volume.number, nodes, turn: Some(repository.turn) })
    });
    moved.into_iter().chain(filled).chain(unpacked).chain(copied).filter(|work| state.is_usable(work.volume)).collect()
}
