//! Chooses the node for a volume's mirror, and the moment for a planned handover to it.
//!
//! DRBD replicates a volume from the node that uses it, the *writer*, to its *mirror*. Volumes that
//! services use together form a group, which has one writer and one mirror. A `MirroredVolume`
//! (`pair`) has a volume's replicated `record`, and both nodes' DRBD statuses (`writer`, `mirror`).

use super::{MirroredVolume, Steps};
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

/// Decides whether volumes of `group` need a new mirror node. Returns those volumes and the node,
/// or `None` if nothing should change.
///
/// Suppose that `db` is mirrored on n2, and its service gets a second volume, `files`. Then `files`
/// is assigned to n2 as well. If the mirror on n2 makes no progress, both go to another node. To
/// prepare that node, this may add a step that makes it load the DRBD module.
pub(super) fn new_mirror<'a>(
    input: &PlanInput,
    group: &[MirroredVolume<'a>],
    steps: &mut Steps,
) -> Option<(Vec<MirroredVolume<'a>>, NodeId)> {
    // Change the mirror only while the writer works, and is known to have all acknowledged writes.
    // Otherwise, the old mirror's data may still be needed.
    let is_writing_normally = |member: &MirroredVolume| {
        member.record.stage == MirrorStage::Active
            && !member.record.may_lack_writes
            && member.writer.is_some_and(MirrorStatus::may_write)
    };
    if !group.iter().all(is_writing_normally) {
        return None;
    }

    // The group's volumes may have different mirror nodes so far, but must end up with one.
    let current_mirror = volume_with_best_mirror(group)?.record.mirror;

    // Replace a mirror that makes no progress, with one exception. A bug in an earlier release
    // could zero blocks on the writer. Until the two files have been compared, the mirror may
    // therefore have the only good copy, and must stay.
    let should_replace = group.iter().any(|member| is_stalled(input, member))
        && !group.iter().any(|member| member.may_have_only_good_copy_on_mirror(input));
    let node = match current_mirror {
        Some(node) if !should_replace => node,
        _ => match choose(input, group, current_mirror, steps) {
            Ok(Some(replacement)) => replacement,
            // No other node is ready. Keep the current mirror, or give up for now if there is none.
            Ok(None) | Err(_) => current_mirror?,
        },
    };
    let must_change = |member: &&MirroredVolume| {
        member.record.mirror != Some(node) && !member.may_have_only_good_copy_on_mirror(input)
    };
    let volumes: Vec<_> = group.iter().filter(must_change).copied().collect();
    if volumes.is_empty() { None } else { Some((volumes, node)) }
}

/// Returns the volume of `group` whose mirror the others should share. Prefers a volume whose
/// mirror is in sync, and then one that has a mirror at all.
fn volume_with_best_mirror<'g, 'a>(
    group: &'g [MirroredVolume<'a>],
) -> Option<&'g MirroredVolume<'a>> {
    group.iter().min_by_key(|member| {
        let is_out_of_sync = !member.is_recorded_in_sync();
        let lacks_mirror = member.record.mirror.is_none();
        (is_out_of_sync, lacks_mirror)
    })
}

/// Returns whether a volume's mirror makes no progress: its node cannot load the DRBD module, or
/// the writer has had no connection to it for a long time.
fn is_stalled(input: &PlanInput, pair: &MirroredVolume) -> bool {
    let answers = &input.observed.mirrors;
    let now = input.now.mono;

    // A user can pick a mirror node by hand, without a check that it can load the module. Give up
    // on such a new mirror at once. A node that has already worked as this mirror may just have
    // rebooted, so it gets more time.
    if let (Some(node), Some(status)) = (pair.record.mirror, pair.mirror) {
        // Each assignment of a mirror gets a new id, `pairing`. A node reports the id under which
        // it last connected, so a different one means that it has not connected since it was
        // assigned.
        let is_new_mirror = status.pairing != pair.record.pairing;
        // The module is not loaded, and the node has recently answered with an error.
        let cannot_load_module =
            status.is_loaded == Some(false) && answers.failure(pair.number, node, now).is_some();
        if is_new_mirror && cannot_load_module {
            return true;
        }
    }
    answers.disconnected_ms(pair.number, pair.volume.node, now) >= REPLACED_AFTER_MS
}

/// Prepares to mirror the volumes of `group`. Mirroring waits until two nodes have loaded the DRBD
/// kernel module. This adds the steps that load it, first on the volumes' node, and then on a
/// candidate for the mirror. Returns whether mirroring can begin now.
///
/// # Errors
/// Why the mirrors cannot begin.
pub(super) fn load_drbd_on_both_nodes(
    input: &PlanInput,
    group: &[MirroredVolume],
    steps: &mut Steps,
) -> Result<bool, String> {
    let (state, first) = (input.state, &group[0]);
    group.iter().try_for_each(|member| state.check_can_start_mirroring(member.number))?;
    let writer = &state.nodes[&first.volume.node];
    let is_loaded_on_writer = request_drbd_module(input, first, writer, steps)?;
    if !is_loaded_on_writer {
        return Ok(false);
    }

    // The services may have other volumes that are mirrored already. Those could fail over and
    // leave these volumes behind. Once mirroring has begun for these too, all of them can fail over
    // only together. So begin now, without waiting for a second node.
    let already_mirrored_volumes = state.mirror_group_of(first.number);
    if !already_mirrored_volumes.is_empty() {
        return Ok(true);
    }
    let mirror_with_module = choose(input, group, None, steps)?;
    Ok(mirror_with_module.is_some())
}

/// Returns whether `node` has loaded the DRBD kernel module, and adds its next step for the volume
/// `pair`. The step is `Load` if the node has reported that the module is missing, and a status
/// poll otherwise. The module takes memory, so it is loaded only on demand.
///
/// # Errors
/// The node's last step has failed, or its release is too old. The step is still added, because a
/// user may fix the cause.
fn request_drbd_module(
    input: &PlanInput,
    pair: &MirroredVolume,
    node: &NodeRecord,
    steps: &mut Steps,
) -> Result<bool, String> {
    let (answers, now) = (&input.observed.mirrors, input.now.mono);
    // Use the node's status only if it was reported for the current revision of the volume's
    // record.
    let status = answers.status(pair.number, node.id, pair.record.generation, now);
    let lacks_module = status.is_some_and(|status| status.is_loaded == Some(false));
    steps.insert(
        (pair.number, node.id),
        if lacks_module { MirrorStep::Load } else { MirrorStep::ReportStatus },
    );
    let name = &node.name;
    let failure = answers.failure(pair.number, node.id, now);
    let Some(status) = status else {
        return match failure {
            Some(error) => Err(format!("{name}: {error}")),
            None => Ok(false),
        };
    };
    match status.is_loaded {
        Some(true) => Ok(true),
        _ => match failure {
            Some(error) => Err(format!("{name} cannot load the module `drbd`: {error}")),
            None => Ok(false),
        },
    }
}

/// Chooses the best node for the mirror of `group`, other than the writer and `except`, which is
/// the mirror being replaced. Adds the steps that load the DRBD module there, and returns `None`
/// until it is loaded.
///
/// # Errors
/// Why no node can take the mirror.
pub(super) fn choose(
    input: &PlanInput,
    group: &[MirroredVolume],
    except: Option<NodeId>,
    steps: &mut Steps,
) -> Result<Option<NodeId>, String> {
    let state = input.state;
    let mut reason = "no other node is ready".to_owned();
    let is_other = |node: &&NodeRecord| node.id != group[0].volume.node && Some(node.id) != except;
    let mut candidates: Vec<&NodeRecord> = Vec::new();
    for node in state.servers().filter(is_other) {
        if state.takes_tasks(node) && input.is_alive_and_reachable(node) {
            match check(state, group, node) {
                Ok(()) => candidates.push(node),
                Err(obstacle) => reason = obstacle,
            }
        }
    }

    // Prefer a former mirror, which has most blocks already. But when replacing a mirror, try
    // former ones last, because they have had their chance. Then prefer the fewest volumes.
    candidates.sort_by_key(|node| {
        let is_former_mirror = group[0].record.former_mirrors.contains(&node.id);
        let comes_last = if except.is_some() { is_former_mirror } else { !is_former_mirror };
        let volume_count = state.volumes_on(node.id).count() + state.mirrors_on(node.id).count();
        (comes_last, volume_count)
    });
    for node in candidates {
        match request_drbd_module(input, &group[0], node, steps) {
            Ok(is_loaded) => return Ok(is_loaded.then_some(node.id)),
            Err(failure) => reason = failure,
        }
    }
    Err(reason)
}

/// Checks that `node` supports mirrors, has disk space for the volumes of `group`, and could run
/// their services after a takeover.
///
/// # Errors
/// Why the node cannot get the mirror.
pub(super) fn check(
    state: &State,
    group: &[MirroredVolume],
    node: &NodeRecord,
) -> Result<(), String> {
    let bytes = group.iter().map(|pair| pair.record.bytes).sum();
    check_support(node)?;
    state.check_room_for_mirror(node, bytes, |name| contains_volume(state, group, name))?;
    check_services(state, group, node)
}

fn contains_volume(state: &State, group: &[MirroredVolume], name: &str) -> bool {
    state.volume(name).is_some_and(|volume| group.iter().any(|pair| pair.number == volume.number))
}

/// Checks that all services that use the volumes of `group` would fit on `node` together.
///
/// # Errors
/// Which service could not run there, and why.
pub(super) fn check_services(
    state: &State,
    group: &[MirroredVolume],
    node: &NodeRecord,
) -> Result<(), String> {
    let mut capacity = FreeCapacity::new(state).after_stopping_tasks_exit();
    let uses = |service: &&ServiceRecord| {
        service.spec().stateful_mounts().any(|name| contains_volume(state, group, name))
    };
    state.services.values().filter(uses).try_for_each(|service| {
        capacity.reserve(&service.name, service.version, service.spec(), node.id).map_err(
            |obstacle| format!("service {} cannot run on {}: {obstacle}", service.name, node.name),
        )
    })
}

/// Whether the writer should hand over to its mirror now: a user has requested the move or drained
/// the writer's node, and all mirrors are in sync.
pub(super) fn is_time_to_hand_over(input: &PlanInput, group: &[MirroredVolume]) -> bool {
    let state = input.state;
    let is_drained =
        state.nodes.get(&group[0].volume.node).is_some_and(|n| n.state == NodeState::Draining);
    // A volume is ready if it is mirrored normally and its mirror is in sync.
    let is_ready = |pair: &MirroredVolume| {
        pair.record.stage == MirrorStage::Active && pair.attachment_if_in_sync().is_some()
    };
    // `is_moving` records a user's request, and `is_switching_roles` that the handover has begun.
    let is_requested = is_drained || group.iter().any(|pair| pair.record.is_moving);
    let has_begun = group.iter().all(|pair| pair.record.is_switching_roles);
    if !is_requested || has_begun || !group.iter().all(is_ready) {
        return false;
    }

    // The mirror's node must be able to run the volumes' services.
    let mirror = group[0].record.mirror.and_then(|node| state.nodes.get(&node));
    mirror.is_some_and(|node| state.takes_tasks(node) && check_services(state, group, node).is_ok())
}
