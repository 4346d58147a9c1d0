//! Chooses the standby nodes of volumes with `on_loss`. See `state/volumes/standbys.rs`.

use super::{
    host_paths::sought,
    on_loss::{declared, successors},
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
    volumes::{
        copies::StandbyCopy,
        volume::{VolumeChange, VolumeRecord},
    },
};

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
    decisions.extend(needless.chain(chosen).next().map(Command::Volume).map(Decision::Propose));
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
            let standby = state.standby_of(volume.number)?;
            let why = match successors(input, &state.loss(name).ok()?, volume.node).ok()? {
                nodes if nodes[0] != standby.node => {
                    "it is away, or cannot run the volume's services"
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
