//! Chooses the standby nodes of volumes with `on_loss`. See `state/volumes/failover/standbys.rs`.

use super::{
    host_paths::sought,
    on_loss::declared,
    successors::{node_with_more_companions, successors},
};
use crate::logic::{
    kinds,
    plan::{Decision, PlanInput},
    state::HOUR_MS,
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeState,
    command::Command,
    projects::project::ProjectName,
    volumes::{
        copies::StandbyCopy,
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

/// Makes at most one change per plan, because one command covers all volumes that are used
/// together.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let state = input.state;
    if !state.allows(kinds::STANDBYS) || state.destroying {
        return;
    }
    let needless = state.standbys().filter(|(_, standby)| {
        state.backup_of(&standby.name).restore_after_ms.is_none() || is_useless(input, standby)
    });
    let needless = needless
        .map(|(_, standby)| VolumeChange::Standby { name: standby.name.clone(), node: None });
    let lacking = declared(input)
        .filter(|(_, volume)| input.has_alive(volume.node) && !has_standby(input, volume));
    let chosen = lacking.filter_map(|(name, volume)| {
        Some(VolumeChange::Standby { name: name.into(), node: Some(choose(input, name, volume)?) })
    });

    let change = needless.chain(chosen).next().or_else(|| unite(input));
    decisions.extend(change.map(Command::Volume).map(Decision::Propose));
}

/// Moves one standby to the node that stands by for its companions. See `successors.rs`.
fn unite(input: &PlanInput) -> Option<VolumeChange> {
    let state = input.state;
    if !state.allows(kinds::STACK_FAILOVER) {
        return None;
    }

    // Find the volumes whose companions have several standby nodes. Usually there are none.
    let mut volumes = Vec::new();
    let mut nodes: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
    for (_, standby) in state.standbys() {
        let Some(volume) = state.volume(&standby.name) else { continue };
        nodes
            .entry((volume.node, ProjectName::of(&standby.name)))
            .or_default()
            .insert(standby.node);
        volumes.push((volume, standby));
    }
    volumes.retain(|(volume, standby)| {
        input.has_alive(volume.node)
            && nodes[&(volume.node, ProjectName::of(&standby.name))].len() > 1
    });

    // The smallest volume is the cheapest to unpack again.
    volumes.sort_by_cached_key(|(volume, _)| {
        state.backup_for_loss(volume).map(|(_, backup)| backup.bytes)
    });
    volumes.into_iter().find_map(|(volume, standby)| {
        let loss = state.loss(&standby.name).ok()?;
        if state.standbys().any(|(_, part)| loss.has(&part.name) && part.is_pinned.is_some()) {
            return None;
        }
        let node = node_with_more_companions(input, &loss, volume.node, standby.node)?;
        Some(VolumeChange::Standby { name: standby.name.clone(), node: Some(node) })
    })
}

/// Whether a service of the volume is known to be tied to other nodes.
fn is_useless(input: &PlanInput, standby: &StandbyCopy) -> bool {
    let state = input.state;
    let Some(volume) = state.volume(&standby.name) else { return false };
    let is_known = |path: &str| {
        [volume.node, standby.node].iter().all(|node| state.content_at(*node, path).is_some())
    };
    input.has_alive(volume.node)
        && state.services.values().any(|service| {
            service.spec().data().any(|name| name == standby.name)
                && state.tie_against(&service.name, service.spec(), standby.node).is_some()
                && sought(state, service.spec()).all(is_known)
        })
}

fn has_standby(input: &PlanInput, volume: &VolumeRecord) -> bool {
    let Some(standby) = input.state.standby_of(volume.number) else { return false };
    let stays = input.state.nodes.get(&standby.node).is_some_and(|node| {
        input.state.takes_tasks(node)
            || (node.state == NodeState::Lost && input.in_state_ms(node) < LOST_MS_MAX)
    });
    stays && (standby.problem.is_empty() || !standby.failures.is_multiple_of(FAILURES_MAX))
}

fn choose(input: &PlanInput, name: &str, volume: &VolumeRecord) -> Option<NodeId> {
    // This spares most plans the look at all services.
    input.state.backup_for_loss(volume)?;
    let nodes = successors(input, &input.state.loss(name).ok()?, volume.node).ok()?;
    match input.state.standby_of(volume.number) {
        // In turn, so that each node is tried.
        Some(before) => nodes
            .into_iter()
            .filter(|node| *node != before.node)
            .min_by_key(|node| (*node < before.node, *node)),
        None => nodes.first().copied(),
    }
}

/// The repository from which the standby should unpack a backup now.
pub(super) fn due_from(input: &PlanInput, standby: &StandbyCopy) -> Option<u64> {
    let wait_ms = (AGAIN_MS << standby.failures.saturating_sub(1).min(16)).min(HOUR_MS);
    let rests = !standby.problem.is_empty() && input.waited_ms(standby.changed_ms) < wait_ms;
    if rests {
        return None;
    }
    let (repository, _) = input.state.standby_lacks(standby)?;
    input.state.repository(repository)?.damaged_ms.is_none().then_some(repository)
}

/// Names the volumes whose restore would have to begin from nothing.
pub(in crate::logic::plan) fn notes(input: &PlanInput) -> impl Iterator<Item = String> {
    let state = input.state;
    declared(input).filter(|(_, volume)| input.has_alive(volume.node)).filter_map(
        move |(name, volume)| {
            let standby = state.standby_of(volume.number)?.active();
            let why = match successors(input, &state.loss(name).ok()?, volume.node).ok()? {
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
                 ready: {why}"
            ))
        },
    )
}
