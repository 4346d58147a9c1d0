//! Chooses the *successor* of a lost node: the node that takes over its volumes, by restoring them
//! from their backups.
//!
//! The volumes that a project has on one node are *companions*. They go to the same node if their
//! services fit there, because a stack with data on two nodes stops when either one is lost.

use crate::logic::{
    plan::{PlanInput, services::placement::FreeCapacity},
    state::{LossRecovery, State},
};
use disco_model::{
    base::ids::NodeId, cluster::node::NodeRecord, projects::project::ProjectName,
    volumes::volume::VolumeRecord,
};
use std::cmp::Reverse;

/// A companion with a pinned standby counts this many times, because it cannot follow the others.
const PINNED_WEIGHT: usize = 1_000;

/// Returns the nodes that could take over the volumes in `loss` from the node `from`, the best
/// first. Each of them can run all services that use the volumes.
///
/// # Errors
/// Why no node can take over.
pub(in crate::logic::plan) fn takeover_candidates(
    input: &PlanInput,
    loss: &LossRecovery,
    from: NodeId,
) -> Result<Vec<NodeId>, String> {
    let state = input.state;
    let takeover = Takeover::new(input, loss, from);
    let mut nodes = takeover.candidates()?;

    // Prefer the standby, which has the backup unpacked already. Then prefer enough free memory,
    // and the node to which most of the project's other volumes go. After that, prefer a node that
    // does not hold the backup, so that the restored data is on two nodes at once.
    nodes.sort_by_cached_key(|node| {
        let standbys = || {
            let active = state.standbys().map(|(_, standby)| standby.active());
            active.filter(|standby| standby.node == node.id)
        };
        let stands_by = standbys().any(|standby| loss.has(&standby.name));
        let is_short =
            input.observed.memory.lacks_memory_for_users(state, node, |name| loss.has(name));
        let companions = takeover.fits_with_companions(node).then(|| takeover.weight_on(node.id));
        let has_backup = loss
            .parts
            .iter()
            .filter_map(|(_, number)| state.repository(*number))
            .any(|backups| backups.node() == Some(node.id));
        let volume_count = state.volumes_on(node.id).count() + standbys().count();
        (!stands_by, is_short, Reverse(companions), has_backup, volume_count)
    });
    Ok(nodes.iter().map(|node| node.id).collect())
}

/// Returns a better standby node for the volumes in `loss`, or `None` if `standby` is good enough.
/// A node is better if more of the project's other volumes from the node `from` would fail over to
/// it, and all their services fit there.
///
/// Each such move unites more volumes than it separates, so standbys cannot move back and forth.
pub(super) fn node_with_more_companions(
    input: &PlanInput,
    loss: &LossRecovery,
    from: NodeId,
    standby: NodeId,
) -> Option<NodeId> {
    let takeover = Takeover::new(input, loss, from);
    let better = takeover.candidates().ok()?.into_iter().filter(|node| {
        takeover.weight_on(node.id) > takeover.weight_on(standby)
            && takeover.fits_with_companions(node)
    });
    better.map(|node| node.id).max_by_key(|node| takeover.weight_on(*node))
}

/// The search for a node for the volumes in `loss`.
struct Takeover<'a> {
    input: &'a PlanInput<'a>,
    loss: &'a LossRecovery,
    from: NodeId,
    room: FreeCapacity<'a>,
    companions: Vec<Companion<'a>>,
}

struct Companion<'a> {
    name: &'a str,
    /// The node that has taken it over, or that would.
    successor: NodeId,
    is_restored: bool,
    weight: usize,
}

impl<'a> Takeover<'a> {
    /// Prepares the search for a node that takes over some volumes from the lost node `from`.
    ///
    /// `loss` is the plan for restoring volumes that services use together. This function collects
    /// their companions that the plan does not cover.
    fn new(input: &'a PlanInput<'a>, loss: &'a LossRecovery, from: NodeId) -> Takeover<'a> {
        let state = input.state;
        let projects: Vec<_> =
            loss.parts.iter().map(|(name, _)| ProjectName::from_full_name(name)).collect();
        let companions = state
            .volumes()
            .filter(|(name, _)| {
                !loss.has(name) && projects.iter().any(|project| project.owns(name))
            })
            .filter_map(|(name, volume)| as_companion(state, name, volume, from))
            .collect();
        Takeover {
            input,
            loss,
            from,
            room: FreeCapacity::new(state).after_stopping_tasks_exit(),
            companions,
        }
    }

    /// Returns the nodes that have room for all services that use the lost volumes (`self.loss`).
    /// The error says why there is none.
    fn candidates(&self) -> Result<Vec<&'a NodeRecord>, String> {
        let state = self.input.state;
        let ready = state.servers().filter(|node| {
            node.id != self.from
                && state.takes_tasks(node)
                && self.input.is_alive_and_reachable(node)
        });

        let mut nodes = Vec::new();
        let mut reason = "no other node is ready".to_owned();
        let is_lost_volume = |name: &str| self.loss.has(name);
        for node in ready {
            match self.check_room_for_services(node, is_lost_volume) {
                Ok(()) => nodes.push(node),
                Err(obstacle) => reason = obstacle,
            }
        }
        if nodes.is_empty() { Err(reason) } else { Ok(nodes) }
    }

    /// Checks that `node` has room for every service that mounts a moved volume. `is_moved` takes
    /// the name of a volume, and says whether it moves to `node`.
    fn check_room_for_services(
        &self,
        node: &NodeRecord,
        is_moved: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        let mut capacity = self.room.clone();
        let services = self.input.state.services.values();
        for service in services.filter(|service| service.spec().stateful_mounts().any(&is_moved)) {
            capacity.reserve(&service.name, service.version, service.spec(), node.id).map_err(
                |obstacle| {
                    format!("service {} cannot run on {}: {obstacle}", service.name, node.name)
                },
            )?;
        }
        Ok(())
    }

    /// Whether the node also has room for the companions that are still to come there.
    fn fits_with_companions(&self, node: &NodeRecord) -> bool {
        let is_moved = |name: &str| {
            self.loss.has(name)
                || self.companions_on(node.id).any(|other| other.name == name && !other.is_restored)
        };
        self.check_room_for_services(node, is_moved).is_ok()
            && !self.input.observed.memory.lacks_memory_for_users(self.input.state, node, is_moved)
    }

    fn weight_on(&self, node: NodeId) -> usize {
        self.companions_on(node).map(|companion| companion.weight).sum()
    }

    fn companions_on(&self, node: NodeId) -> impl Iterator<Item = &Companion<'a>> {
        self.companions.iter().filter(move |companion| companion.successor == node)
    }
}

/// Returns the node to which the volume `name` goes from the lost node `from`, with a weight that
/// attracts its companions to that node. Returns `None` if the volume has no destination.
fn as_companion<'a>(
    state: &State,
    name: &'a str,
    volume: &VolumeRecord,
    from: NodeId,
) -> Option<Companion<'a>> {
    // A standby is an unpacked backup of the volume on another node, ready for a failover.
    let standby = state.standby_of(volume.number);
    // A volume that is not on `from` is a companion only if it has already failed over from there.
    let is_restored = volume.node != from;
    let successor = if is_restored {
        if node_before_failover(state, volume)? != from {
            return None;
        }
        volume.node
    } else {
        // The volume goes to the node on which it is being restored, or else to its standby.
        let running_restore =
            state.volumes_being_restored().find(|(_, source)| source.replaces == volume.number);
        match running_restore {
            Some((new, _)) => new.record.node,
            None => standby?.node,
        }
    };

    // If preparing the standby has failed on one node, it is moved to another and pinned there. It
    // then cannot follow the other volumes, so give it a high weight that makes them follow it.
    let is_pinned = standby.is_some_and(|standby| standby.is_pinned.is_some());
    let weight = if is_pinned { PINNED_WEIGHT } else { 1 };
    Some(Companion { name, successor, is_restored, weight })
}

/// If a failover has created `volume` from a backup, returns the node of the volume that it
/// replaced. The old volume is in the trash, and the new volume's `dropped` field has its number.
fn node_before_failover(state: &State, volume: &VolumeRecord) -> Option<NodeId> {
    let old_number = volume.dropped?.volume;
    let old = state.trashed_volumes().find(|old| old.record.number == old_number)?;
    Some(old.record.node)
}
