//! Reports absent devices: in a note while the option `device_absence` tolerates them, and then as a
//! problem.

use crate::logic::plan::PlanInput;
use disco_model::{
    base::{
        listing::NAMED_MAX,
        units::{rough_duration, utc},
    },
    cluster::node::{NodeRecord, NodeState},
    problem::Problem,
};

/// Returns the absent devices, each with whether its absence is still tolerated. The time counts
/// from when the device was recorded as lost, so a new leader does not start it again.
fn absent_devices<'a>(input: &'a PlanInput) -> impl Iterator<Item = (&'a NodeRecord, bool)> {
    let tolerated_ms = input.state.settings.tolerated_absence_ms();
    let absent = input.state.devices().filter(|node| !input.is_alive(node));
    absent.map(move |node| (node, input.in_state_ms(node) < tolerated_ms))
}

/// Returns when the device was last seen. Only the leader that has lost it knows that exactly.
fn last_seen_ms(input: &PlanInput, node: &NodeRecord) -> u64 {
    if !input.observed.has_heard(node.id) {
        return node.since_ms;
    }
    let silent_ms = input.now.mono.saturating_sub(input.observed.heard_at(node.id));
    input.cluster_time_ms().saturating_sub(silent_ms).min(node.since_ms)
}

/// Returns a problem for each device that has been absent for too long.
pub(in crate::logic::plan) fn problems(input: &PlanInput) -> Vec<Problem> {
    let overdue = absent_devices(input).filter(|(_, is_tolerated)| !is_tolerated);
    let problem = |(node, _): (&NodeRecord, bool)| Problem::DeviceAbsent {
        node: node.name.clone(),
        last_seen_ms: last_seen_ms(input, node),
    };
    overdue.map(problem).collect()
}

/// Returns the notes about the devices whose absence is tolerated, the longest absence first.
pub fn notes(input: &PlanInput) -> Vec<String> {
    let tolerated = absent_devices(input).filter(|(_, is_tolerated)| *is_tolerated);
    let mut devices: Vec<_> =
        tolerated.map(|(node, _)| (last_seen_ms(input, node), node)).collect();
    devices.sort_by_key(|(seen_ms, _)| *seen_ms);

    let note = |&(seen_ms, node): &(u64, &NodeRecord)| {
        let ago = rough_duration(input.cluster_time_ms().saturating_sub(seen_ms));
        let occasion = if node.state == NodeState::Joining { ", at its enrolment" } else { "" };
        format!("device {} is absent: last seen {} ({ago} ago){occasion}", node.name, utc(seen_ms))
    };
    let mut notes: Vec<String> = devices.iter().take(NAMED_MAX).map(note).collect();
    if devices.len() > NAMED_MAX {
        notes.push(format!(
            "{} devices are absent in all: `disco node ls` lists them",
            devices.len()
        ));
    }
    notes
}
