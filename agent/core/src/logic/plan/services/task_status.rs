//! Classifies a task: whether it has finished, has failed, or cannot move off its node.

use crate::logic::{
    plan::PlanInput,
    state::{State, is_out_of_tries},
    task::{SLOW_EXITS, SLOW_FAILURE_MS},
};
use disco_model::{
    services::{
        service::{Replicas, RestartPolicy},
        service_record::ServiceRecord,
        task::{TaskRecord, TaskState},
    },
    volumes::{
        lease::Lease,
        ties::{ConstraintKind, PlacementConstraint},
    },
};

/// Whether the task has finished, and its service has a fixed number of replicas (not a range, or
/// one on every node). Such a task no longer needs its node, so it does not run again if the node
/// is drained, lost or removed. With `restart: "never"` or a schedule, a failed task also counts as
/// finished, and so does a failed job with `restart: "auto"`.
pub(in crate::logic::plan) fn has_finished_for_good(state: &State, task: &TaskRecord) -> bool {
    let Some(service) = state.services.get(&task.service) else { return false };
    let never = || {
        service.spec().restart.policy == RestartPolicy::Never || service.spec().schedule.is_some()
    };
    let ended = task.last_report.state == TaskState::Exited
        || (task.last_report.state == TaskState::Failed && never())
        || state.is_failed_job(task);
    ended && matches!(service.spec().replicas, Replicas::Count(_))
}

/// Returns a sentence that explains why `task` cannot leave its node, for example because its
/// volume is there. Returns `None` if it can run elsewhere. A bind-mounted folder that can be
/// copied to another node does not pin the task.
pub(super) fn reason_pinned_to_node(state: &State, task: &TaskRecord) -> Option<String> {
    if let Some(constraint) = pinning_constraint(state, task) {
        // Describe the constraint (a "tie"). Except for volumes, add advice on how to lift it.
        return Some(match constraint.kind {
            ConstraintKind::Volume => state.describe_placement_constraint(&constraint),
            _ => state.describe_constraint_with_advice(&constraint),
        });
    }

    // A device keeps its tasks while it is absent. A scheduled run must give way to the next one.
    let node = state.nodes.get(&task.node)?;
    if state.is_absent_device(node.id)
        && state.is_expected_back(node)
        && state.spec_of(task).is_some_and(|spec| spec.schedule.is_none())
    {
        return Some(format!("it stays on the absent device {}", node.name));
    }

    // Tasks that share a network namespace can only move together. Searching for them is slow, so
    // do it only if the node no longer takes tasks, and this task would have to move.
    if state.takes_tasks(node) {
        return None;
    }
    for other in state.sharing_with(task) {
        let Some(constraint) = pinning_constraint(state, other) else { continue };
        let service = &other.service;
        let node = state.describe_unavailable_node(task.node);
        return Some(match constraint.kind {
            ConstraintKind::Volume => format!(
                "it shares its network with {service}, whose volume {} is on {node}",
                constraint.name
            ),
            _ => format!("it shares its network with {service}, which is tied to {node}"),
        });
    }
    None
}

/// Whether `task` could leave its node, but shares its network with a task that cannot.
pub(super) fn is_pinned_by_sidecar(state: &State, task: &TaskRecord) -> bool {
    pinning_constraint(state, task).is_none() && reason_pinned_to_node(state, task).is_some()
}

/// Returns the placement constraint, such as a volume or a device, that keeps `task` on its node.
fn pinning_constraint(state: &State, task: &TaskRecord) -> Option<PlacementConstraint> {
    let service = state.services.get(&task.service)?;
    let spec = service.specs.get(&task.version)?;
    let constraint = state.constraint_pinning_to_node(&task.service, spec, task.node)?;

    // The constraint of an old version does not count if the newest version has none. Volumes
    // always count.
    let still_applies = constraint.kind == ConstraintKind::Volume
        || task.version == service.version
        || state.constraint_pinning_to_node(&task.service, service.spec(), task.node).is_some();
    still_applies.then_some(constraint)
}

/// Returns a message if a service with the option `place.at_most_one` must not start a task yet,
/// because an earlier task may still be running.
pub(super) fn at_most_one_wait_reason(
    input: &PlanInput,
    service: &ServiceRecord,
) -> Option<String> {
    if !service.spec().is_at_most_one() {
        return None;
    }
    let state = input.state;
    // A task is known to have stopped if its node has reported that, or if its lease has expired.
    // The lease is a time-limited permission to run, which an unreachable node cannot renew.
    let task = state
        .tasks_of(&service.name)
        .find(|task| !task.last_report.state.ended() && !has_lease_expired(input, task))?;
    Some(format!(
        "it has `place.at_most_one`, and its last task may still run on {}",
        state.describe_unavailable_node(task.node)
    ))
}

/// Returns whether `task` must have stopped because its lease, a time-limited permission from the
/// leader to run, has expired. Returns false for a task that needs no lease.
fn has_lease_expired(input: &PlanInput, task: &TaskRecord) -> bool {
    // Only a node that is marked as lost gets no further lease.
    if !input.state.is_lost(task.node) {
        return false;
    }
    let Some(Lease(lease_ms)) = input.state.spec_of(task).and_then(Lease::for_spec) else {
        return false;
    };
    // If this leader has never heard from the node, `heard_at` is the start of its term.
    let silent_ms = input.now.mono.saturating_sub(input.observed.heard_at(task.node));
    silent_ms >= lease_ms
}

/// Whether the task was up at some point, has been restarted, and is not up now.
pub(super) fn is_down_after_restart(task: &TaskRecord) -> bool {
    task.started && !task.is_up() && task.last_report.restarts > 0
}

/// Whether the task has ended `TRIES` times without ever being up, or has failed for good.
pub(in crate::logic::plan) fn has_failed(task: &TaskRecord) -> bool {
    task.last_report.state == TaskState::Failed || is_out_of_tries(task) && !task.started
}

/// Returns whether a task that has never been up is down after at least two restarts, and `took_ms`
/// is at least 20 s. An update can then fail early, instead of waiting for more slow attempts.
pub(super) fn fails_slowly(task: &TaskRecord, took_ms: u64) -> bool {
    task.last_report.restarts >= SLOW_EXITS
        && task.last_report.pid == 0
        && !task.started
        && !task.is_up()
        && took_ms >= SLOW_FAILURE_MS
}
