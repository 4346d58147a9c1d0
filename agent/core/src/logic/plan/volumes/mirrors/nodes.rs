//! Chooses the node for a mirror, and the moment for a planned change of roles.

use super::{Pair, Steps};
use crate::logic::{
    plan::{PlanInput, services::placement::FreeCapacity},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState},
    services::service_record::ServiceRecord,
    volumes::{
        mirror::{MirrorStage, MirrorStatus, MirrorStep},
        mirror_support::check_support,
    },
};

/// Another node gets a mirror that has had no connection for this long.
const REPLACED_AFTER_MS: u64 = 600_000;

/// The volumes that need another mirror, and its node.
pub(super) fn new_mirror<'a>(
    input: &PlanInput,
    group: &[Pair<'a>],
    steps: &mut Steps,
) -> Option<(Vec<Pair<'a>>, NodeId)> {
    let writes = |pair: &Pair| {
        pair.record.stage == MirrorStage::Active
            && !pair.record.is_doubted
            && pair.writer.is_some_and(MirrorStatus::may_write)
    };
    let first =
        group.iter().min_by_key(|p| (p.record.in_step.is_none(), p.record.mirror.is_none()));
    if !group.iter().all(writes) {
        return None;
    }

    let present = first?.record.mirror;
    let (answers, now) = (&input.observed.mirrors, input.now.mono);
    let is_stalled = |pair: &Pair| {
        let has_failed = |node| answers.failure(pair.number, node, now).is_some();
        // A person may have chosen a node that had never tried its module. One that has had the
        // mirror before may just have rebooted.
        let is_unable =
            |one: &MirrorStatus| one.is_loaded == Some(false) && one.pairing != pair.record.pairing;
        pair.mirror.is_some_and(is_unable) && pair.record.mirror.is_some_and(has_failed)
            || answers.alone_ms(pair.number, pair.volume.node, now) >= REPLACED_AFTER_MS
    };
    let stays =
        !group.iter().any(is_stalled) || group.iter().any(|pair| pair.may_need_mirror(input));

    let node = match present {
        Some(node) if stays => node,
        _ => match choose(input, group, present, steps) {
            Ok(Some(other)) => other,
            Ok(None) | Err(_) => present?,
        },
    };
    let moves = |pair: &&Pair| pair.record.mirror != Some(node) && !pair.may_need_mirror(input);
    let pairs: Vec<_> = group.iter().filter(moves).copied().collect();
    (!pairs.is_empty()).then_some((pairs, node))
}

/// Has the writer of postponed mirrors load the module, and then a node for the mirror. Returns
/// whether both have done so.
///
/// # Errors
/// Why the mirrors cannot begin.
pub(super) fn load_on_both(
    input: &PlanInput,
    group: &[Pair],
    steps: &mut Steps,
) -> Result<bool, String> {
    let (state, first) = (input.state, &group[0]);
    group.iter().try_for_each(|pair| state.check_writer(pair.number))?;
    if !load(input, first, &state.nodes[&first.volume.node], steps)? {
        return Ok(false);
    }
    // A takeover must not leave these behind, if their service's other volumes have a mirror.
    let joins_others = !state.mirrored_with(first.number).is_empty();
    Ok(joins_others || choose(input, group, None, steps)?.is_some())
}

/// Has the node load the module, which takes memory, and returns whether it has done so.
///
/// # Errors
/// The last attempt has failed. More follow, because a person may mend it.
fn load(
    input: &PlanInput,
    pair: &Pair,
    node: &NodeRecord,
    steps: &mut Steps,
) -> Result<bool, String> {
    let (answers, now) = (&input.observed.mirrors, input.now.mono);
    let status = answers.status(pair.number, node.id, pair.record.turn, now);
    let lacks = status.is_some_and(|status| status.is_loaded == Some(false));
    steps.insert((pair.number, node.id), if lacks { MirrorStep::Load } else { MirrorStep::Look });
    let name = &node.name;
    match (status.map(|status| status.is_loaded), answers.failure(pair.number, node.id, now)) {
        (Some(None), _) if pair.record.stage == MirrorStage::Postponed => {
            Err(format!("the runner of {name} is of an earlier release"))
        }
        (Some(None | Some(true)), _) => Ok(true),
        (Some(Some(false)), Some(why)) => {
            Err(format!("{name} cannot load the module `drbd`: {why}"))
        }
        (None, Some(why)) => Err(format!("{name}: {why}")),
        (_, None) => Ok(false),
    }
}

/// The best node for the mirror, other than `except`. `None`: it is still loading the module.
///
/// # Errors
/// Why there is none.
pub(super) fn choose(
    input: &PlanInput,
    group: &[Pair],
    except: Option<NodeId>,
    steps: &mut Steps,
) -> Result<Option<NodeId>, String> {
    let state = input.state;
    let mut why = "no other node is ready".to_owned();
    let is_other = |node: &&NodeRecord| node.id != group[0].volume.node && Some(node.id) != except;
    let fit = state.nodes.values().filter(is_other).filter(|node| {
        state.takes_tasks(node)
            && input.can_take_part(node)
            && check(state, group, node).map_err(|lack| why = lack).is_ok()
    });
    let mut fit: Vec<&NodeRecord> = fit.collect();
    // A former mirror has most blocks already. If a mirror is replaced, it has had its chance.
    fit.sort_by_key(|node| {
        let load = state.volumes_on(node.id).count() + state.mirrors_on(node.id).count();
        (group[0].record.former.contains(&node.id) == except.is_some(), load)
    });
    for node in fit {
        match load(input, &group[0], node, steps) {
            Ok(is_loaded) => return Ok(is_loaded.then_some(node.id)),
            Err(failure) => why = failure,
        }
    }
    Err(why)
}

/// # Errors
/// Why the node cannot get the mirror.
pub(super) fn check(state: &State, group: &[Pair], node: &NodeRecord) -> Result<(), String> {
    let bytes = group.iter().map(|pair| pair.record.bytes).sum();
    check_support(node)?;
    state.check_room_for_mirror(node, bytes, |name| has(state, group, name))?;
    check_services(state, group, node)
}

fn has(state: &State, group: &[Pair], name: &str) -> bool {
    state.volume(name).is_some_and(|one| group.iter().any(|pair| pair.number == one.number))
}

/// # Errors
/// A service of these volumes could not run on the node.
pub(super) fn check_services(
    state: &State,
    group: &[Pair],
    node: &NodeRecord,
) -> Result<(), String> {
    let mut room = FreeCapacity::new(state).after_ends();
    let uses = |service: &&ServiceRecord| service.spec().data().any(|name| has(state, group, name));
    state.services.values().filter(uses).try_for_each(|service| {
        room.reserve(&service.name, service.version, service.spec(), node.id)
            .map_err(|lack| format!("service {} cannot run on {}: {lack}", service.name, node.name))
    })
}

/// Whether the writer should hand over to its mirror now: a user has requested the move or drained
/// the writer's node, and all mirrors are in sync.
pub(super) fn is_time_to_yield(input: &PlanInput, group: &[Pair]) -> bool {
    let state = input.state;
    let is_drained =
        state.nodes.get(&group[0].volume.node).is_some_and(|n| n.state == NodeState::Draining);
    let is_ready =
        |pair: &Pair| pair.record.stage == MirrorStage::Active && pair.caught_up().is_some();
    let mirror = group[0].record.mirror.and_then(|node| state.nodes.get(&node));
    (is_drained || group.iter().any(|pair| pair.record.is_moving))
        && group.iter().all(is_ready)
        && group.iter().any(|pair| !pair.record.is_yielding)
        && mirror.is_some_and(|n| state.takes_tasks(n) && check_services(state, group, n).is_ok())
}
