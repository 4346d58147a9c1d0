//! Chooses the standby nodes of volumes with the option `on_loss`, which restores a volume from its
//! backup on another node when its own node fails. A *standby* is a node that keeps the newest
//! backup unpacked, so that such a restore is quick.

use super::{
    host_paths::paths_affecting_placement,
    on_loss::volumes_with_on_loss,
    successors::{node_with_more_companions, takeover_candidates},
};
use crate::logic::{
    levels,
    plan::{Decision, PlanInput},
    state::HOUR_MS,
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeState,
    command::Command,
    projects::project::ProjectName,
    volumes::{
        copies::StandbyVolume,
        volume::{VolumeChange, VolumeRecord},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// A standby stays on a lost node for this long. Most nodes return, and another one needs all of
/// the data.
const LOST_MS_MAX: u64 = 600_000;
/// The wait after the first failure. It doubles with each further one, up to an hour.
const AGAIN_MS: u64 = 10_000;
/// After this many failures, another node is tried.
const FAILURES_MAX: u32 = 4;

/// Gives each volume with the option `on_loss` a standby, and removes standbys that are no longer
/// useful. Makes at most one change per call, because one command covers all volumes that are used
/// together.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    // Standbys are off until the whole cluster has been upgraded to a release that has them.
    if !input.state.allows(levels::STANDBYS) || input.state.destroying {
        return;
    }
    if let Some(change) = next_change(input) {
        decisions.push(Decision::Propose(Command::Volume(change)));
    }
}

/// Returns the most urgent change to the standbys: removing a needless one, adding a missing one,
/// or moving one to the node that stands by for the project's other volumes.
fn next_change(input: &PlanInput) -> Option<VolumeChange> {
    for (_, standby) in input.state.standbys() {
        let has_on_loss = input.state.on_loss_ms(&standby.name).is_some();
        if !has_on_loss || is_useless(input, standby) {
            return Some(VolumeChange::Standby { name: standby.name.clone(), node: None });
        }
    }
    for (name, volume) in volumes_with_on_loss(input) {
        let needs_standby = input.is_node_alive(volume.node) && !has_standby(input, volume);
        if needs_standby && let Some(node) = choose(input, name, volume) {
            return Some(VolumeChange::Standby { name: name.into(), node: Some(node) });
        }
    }
    consolidate_standbys(input)
}

/// Gathers the standbys of a project's volumes on one node, one move at a time. Returns the change
/// for the next move, or `None` if no move would help.
///
/// The volumes that one project has on one node are called companions. They should all fail over to
/// the same node, because an application with data on two nodes stops when either is lost. For
/// example, if two companions have their standby on node B and the third has it on node C, the
/// third standby moves to B.
fn consolidate_standbys(input: &PlanInput) -> Option<VolumeChange> {
    let state = input.state;
    // Standbys are gathered only once the whole cluster runs a release that supports it.
    if !state.allows(levels::STACK_FAILOVER) {
        return None;
    }

    // Find the volumes whose companions have several standby nodes. Usually there are none.
    let mut volumes = Vec::new();
    let mut standby_nodes: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
    for (_, standby) in state.standbys() {
        let Some(volume) = state.volume(&standby.name) else { continue };
        standby_nodes
            .entry((volume.node, ProjectName::from_full_name(&standby.name)))
            .or_default()
            .insert(standby.node);
        volumes.push((volume, standby));
    }
    volumes.retain(|(volume, standby)| {
        input.is_node_alive(volume.node)
            && standby_nodes[&(volume.node, ProjectName::from_full_name(&standby.name))].len() > 1
    });

    // The smallest volume is the cheapest to unpack again.
    volumes.sort_by_cached_key(|(volume, _)| {
        state.backup_for_loss(volume).map(|(_, backup)| backup.bytes)
    });
    volumes.into_iter().find_map(|(volume, standby)| {
        // Among the companions, those that services use together must be restored together, so
        // their standbys need the same node.
        let restored_together = state.plan_loss_recovery(&standby.name).ok()?;

        // If preparing a standby fails on one node, it moves to another and is pinned there. Do not
        // move it again, because that could lead back to the node that failed.
        let is_any_pinned = state
            .standbys()
            .any(|(_, other)| restored_together.has(&other.name) && other.is_pinned.is_some());
        if is_any_pinned {
            return None;
        }
        // Move only this one standby now. Later calls move the others.
        let node = node_with_more_companions(input, &restored_together, volume.node, standby.node)?;
        Some(VolumeChange::Standby { name: standby.name.clone(), node: Some(node) })
    })
}

/// Returns whether a service that uses the volume could not run on the standby's node, for example
/// because a folder that it mounts is missing there. To avoid a hasty verdict, the volume's node
/// must be alive, and both nodes must have reported on the service's host paths.
fn is_useless(input: &PlanInput, standby: &StandbyVolume) -> bool {
    let state = input.state;
    let Some(volume) = state.volume(&standby.name) else { return false };
    let is_known = |path: &str| {
        [volume.node, standby.node].iter().all(|node| state.content_at(*node, path).is_some())
    };
    input.is_node_alive(volume.node)
        && state.services.values().any(|service| {
            service.spec().stateful_mounts().any(|name| name == standby.name)
                && state
                    .constraint_excluding_node(&service.name, service.spec(), standby.node)
                    .is_some()
                && paths_affecting_placement(state, service.spec()).all(is_known)
        })
}

/// Returns whether the volume has a standby that should stay. The standby's node must take tasks or
/// be lost only briefly. A failing standby is given up after every `FAILURES_MAX` failures.
fn has_standby(input: &PlanInput, volume: &VolumeRecord) -> bool {
    let Some(standby) = input.state.standby_of(volume.number) else { return false };
    let stays = input.state.nodes.get(&standby.node).is_some_and(|node| {
        input.state.takes_tasks(node)
            || (node.state == NodeState::Lost && input.in_state_ms(node) < LOST_MS_MAX)
    });
    let has_failed_too_often =
        !standby.problem.is_empty() && standby.failures.is_multiple_of(FAILURES_MAX);
    stays && !has_failed_too_often
}

/// Chooses a new standby node for the volume, other than its current one. Returns `None` if the
/// volume has no backup to unpack, or no node is suitable.
fn choose(input: &PlanInput, name: &str, volume: &VolumeRecord) -> Option<NodeId> {
    // Check for a backup first. That is cheap, whereas finding the nodes that could take over the
    // volume examines all services.
    input.state.backup_for_loss(volume)?;
    let nodes =
        takeover_candidates(input, &input.state.plan_loss_recovery(name).ok()?, volume.node)
            .ok()?;
    match input.state.standby_of(volume.number) {
        // Go round the nodes by ID, so that each is eventually tried: with nodes 1, 2 and 3, node 2
        // is followed by 3, and 3 by 1. The key sorts IDs below the current one last.
        Some(current) => nodes
            .into_iter()
            .filter(|node| *node != current.node)
            .min_by_key(|node| (*node < current.node, *node)),
        // The volume has no standby yet. The candidates are sorted with the best first.
        None => nodes.first().copied(),
    }
}

/// Returns the repository from which `standby` should unpack a backup now. Returns `None` if the
/// standby is up to date, is backing off after a failure, or the repository is damaged.
pub(super) fn repository_to_unpack(input: &PlanInput, standby: &StandbyVolume) -> Option<u64> {
    let wait_ms = (AGAIN_MS << standby.failures.saturating_sub(1).min(16)).min(HOUR_MS);
    let is_backing_off =
        !standby.problem.is_empty() && input.waited_ms(standby.changed_ms) < wait_ms;
    if is_backing_off {
        return None;
    }
    let (repository, _) = input.state.backup_to_unpack(standby)?;
    input.state.repository(repository)?.damaged_ms.is_none().then_some(repository)
}

/// Returns a status note for each volume whose standby node is not ready, so that a restore after
/// the loss of its node would take longer.
pub(in crate::logic::plan) fn notes(input: &PlanInput) -> impl Iterator<Item = String> {
    let state = input.state;
    volumes_with_on_loss(input).filter(|(_, volume)| input.is_node_alive(volume.node)).filter_map(
        move |(name, volume)| {
            let standby = state.standby_of(volume.number)?.active();
            let reason = match takeover_candidates(
                input,
                &state.plan_loss_recovery(name).ok()?,
                volume.node,
            )
            .ok()?
            {
                nodes if !nodes.contains(&standby.node) => {
                    "it is unavailable, or cannot run the volume's services"
                }
                _ if !standby.problem.is_empty() => &standby.problem,
                _ if standby.snapshot.is_none() => "it is still unpacking the backup",
                _ => return None,
            };
            let node = &state.nodes.get(&standby.node)?.name;
            Some(format!(
                "a restore of volume {name} would take longer, because its standby {node} is not \
                 ready: {reason}"
            ))
        },
    )
}
