//! Spreads the cluster's machines over the cloud provider's availability zones. The outage of one
//! zone then affects as few as possible of the managers, which are the nodes that vote in Raft.

use crate::logic::plan::{PlanInput, cluster::manager_score, volumes::disks};
use disco_model::machines::instance::{InstanceDesired, InstanceRecord, InstanceState, parameter};
use std::collections::BTreeMap;

/// Returns the zone with the fewest machines that will stay, skipping zones in which a launch has
/// failed recently. `None` lets the provider choose, because the cluster has no list of zones, or
/// all of them have failed.
pub(super) fn emptiest<'a>(input: &PlanInput<'a>) -> Option<&'a str> {
    let zones = input.state.launch.get(parameter::ZONES)?.split(',');
    let working_zones = zones.filter(|zone| !zone.is_empty() && !has_recent_failure(input, zone));
    working_zones.min_by_key(|zone| {
        staying_machines(input).filter(|machine| zone_of(input, machine) == Some(*zone)).count()
    })
}

/// Returns whether a launch in `zone` has recently failed to produce a node, for a reason that may
/// lie with that zone.
fn has_recent_failure(input: &PlanInput, zone: &str) -> bool {
    input.state.instances.values().any(|launch| {
        has_failed_recently(input, launch)
            && may_blame_zone(input, launch)
            && zone_of(input, launch) == Some(zone)
    })
}

/// Returns whether `launch` never produced a node, and its machine either is gone since a short
/// while or is about to be terminated.
fn has_failed_recently(input: &PlanInput, launch: &InstanceRecord) -> bool {
    if launch.node.is_some() {
        return false;
    }
    if launch.ended() {
        launch.since_ms + disks::ZONE_REFUSED_FOR_MS > input.cluster_time_ms()
    } else {
        launch.desired == InstanceDesired::Terminated
    }
}

/// Returns whether the failed `launch` suggests that the next launch in its zone would fail too.
fn may_blame_zone(input: &PlanInput, launch: &InstanceRecord) -> bool {
    // After a refused spot launch, the next one asks for an on-demand machine.
    let is_refused_spot = launch.state == InstanceState::Failed && wants_spot(&launch.parameters);
    let has_other_cause = is_refused_spot
        || input.observed.failed_in_all_zones(launch.operation)
        || is_outdated(input, launch);
    !has_other_cause
}

/// Whether the machine's zone would be left without a machine if it ended too, in addition to the
/// machines in `ending`. Always false in a cluster that does not spread its machines.
pub(super) fn is_alone_in_zone(
    input: &PlanInput,
    machine: &InstanceRecord,
    ending: &[&InstanceRecord],
) -> bool {
    if !input.state.launch.contains_key(parameter::ZONES) {
        return false;
    }
    let Some(zone) = zone_of(input, machine) else { return false };
    // A machine is identified by the id of the operation that launched it.
    let is_same = |a: &InstanceRecord, b: &InstanceRecord| a.operation == b.operation;
    let is_ending = |peer: &InstanceRecord| ending.iter().any(|other| is_same(other, peer));
    let has_peer_in_zone = staying_machines(input).any(|peer| {
        !is_same(peer, machine) && zone_of(input, peer) == Some(zone) && !is_ending(peer)
    });
    !has_peer_in_zone
}

/// Whether a user has changed the launch parameters since this launch was decided. The leader
/// itself may turn `spot` off for a launch, so that parameter does not count.
pub(super) fn is_outdated(input: &PlanInput, launch: &InstanceRecord) -> bool {
    let mut current = input.state.launch.iter().filter(|(name, _)| *name != parameter::SPOT);
    current.any(|(name, value)| launch.parameters.get(name).is_some_and(|used| used != value))
}

pub(super) fn wants_spot(parameters: &BTreeMap<String, String>) -> bool {
    parameters.get(parameter::SPOT).is_some_and(|spot| spot == "true")
}

/// The machines whose nodes are neither lost, drained nor being replaced.
fn staying_machines<'a>(
    input: &PlanInput<'a>,
) -> impl Iterator<Item = &'a InstanceRecord> + use<'a> {
    let state = input.state;
    state.machines().filter(move |machine| {
        machine.node.and_then(|node| state.nodes.get(&node)).is_none_or(|node| {
            !node.drained && !state.is_lost(node.id) && state.replaced_node != Some(node.id)
        })
    })
}

/// Returns the machine's zone: the one requested at its launch, else the one that the provider
/// lists, else its node's `zone` label.
fn zone_of<'a>(input: &PlanInput<'a>, machine: &'a InstanceRecord) -> Option<&'a str> {
    let (state, observed) = (input.state, input.observed);
    let listed = || observed.found(machine.operation)?.zone.as_ref();
    let label = || state.nodes.get(&machine.node?)?.labels.get(manager_score::ZONE);
    machine.parameters.get(parameter::ZONE).or_else(listed).or_else(label).map(String::as_str)
}
