//! Computes each service's *condition*: ready, progressing, blocked, failed or stopped.
//!
//! The replicated state gives an initial condition. This file corrects it with what only the leader
//! knows: why tasks find no node, what the nodes report, and how long everything has taken. No
//! service stays progressing for ever, so a client that waits for one needs no timeout.

use super::{
    first_starts, progress_clocks::check_ingress_ports, reruns, rollout::UnplacedReplicas,
    unconfirmed_tasks::condition_if_unconfirmed,
};
use crate::logic::{
    plan::PlanInput,
    state::{Assessor, State},
};
use disco_model::services::{
    condition::{Cause, Condition, Reason},
    service_record::ServiceRecord,
};
use std::collections::BTreeMap;

/// Extra time after an update's deadline before the service counts as late. It lets the update stop
/// first, and old tasks drain and exit.
const AFTER_DEADLINE_MS: u64 = 10_000;

/// Returns the condition of each service by name. `unplaced` has the scheduler's reasons why
/// replicas find no node.
pub fn conditions(input: &PlanInput, unplaced: &UnplacedReplicas) -> BTreeMap<String, Condition> {
    let assessor = Assessor::new(input.state);
    // `Assessor` derives `from_state` from the replicated state, and passes it to this closure.
    let refine = |service: &ServiceRecord, from_state| {
        let deadline_ms = assessor.deadline_ms(service);
        let condition = apply_observations(input, service, from_state, deadline_ms, unplaced);
        // Mark a late or failed import into a new volume, so that clients do not interrupt it.
        first_starts::refine(input, service, deadline_ms, condition)
    };

    let mut by_service = BTreeMap::new();
    for service in input.state.services.values() {
        by_service.insert(service.name.clone(), assessor.condition(service, &refine));
    }
    by_service
}

/// Corrects the `initial` condition of a service with the leader's observations. `deadline_ms` is
/// how long the service may take to become ready.
fn apply_observations(
    input: &PlanInput,
    service: &ServiceRecord,
    initial: Condition,
    deadline_ms: u64,
    unplaced: &UnplacedReplicas,
) -> Condition {
    let PlanInput { state, observed, .. } = *input;

    // The state can show a service as ready when it is not. Its task may be between two crashes,
    // its node may not have confirmed that the task still runs, or no node may be able to open the
    // ingress ports.
    let condition = observed.crash_loops.refine(state, service, initial);
    if condition == Condition::Ready
        && let Some(unconfirmed) = condition_if_unconfirmed(input, &service.name)
    {
        return unconfirmed;
    }
    match check_ingress_ports(state, &observed.conditions, service, condition) {
        Condition::Progressing(mut cause) => {
            // The state knows that a task has no node, but only the scheduler knows why.
            if matches!(cause.reason, Reason::Unplaced | Reason::Queued) && cause.message.is_empty()
            {
                let obstacle = unplaced.get(&service.name).and_then(|reasons| reasons.first());
                cause.message = obstacle.cloned().unwrap_or_default();
            }
            apply_timeouts(input, service, cause, deadline_ms)
        }
        Condition::Failed(cause) => soften_if_retried(input, service, cause),
        unchanged => unchanged,
    }
}

/// Returns the condition of a service that has failed because of `cause`. It counts as progressing
/// if the cluster will try again.
///
/// The cluster retries the recovery work that follows a volume's failover: repeating the service's
/// database migration, or restarting it. Both are shown with the reason `Migrating`.
fn soften_if_retried(input: &PlanInput, service: &ServiceRecord, cause: Cause) -> Condition {
    if !reruns::will_try_again(input, service) {
        return Condition::Failed(cause);
    }
    let message = format!("{}; the cluster tries again", cause.message);
    Condition::Progressing(Cause { reason: Reason::Migrating, message, ..cause })
}

/// Returns the condition of a service that is not ready because of `cause`, judging by how long
/// that has lasted.
///
/// Such a service starts out as progressing. It becomes blocked if it keeps facing an *obstacle*:
/// something that the cluster cannot resolve itself, such as a missing secret. Otherwise it becomes
/// failed once `deadline_ms` has passed.
fn apply_timeouts(
    input: &PlanInput,
    service: &ServiceRecord,
    mut cause: Cause,
    deadline_ms: u64,
) -> Condition {
    let now = input.now.mono;
    let Some(timer) = input.observed.progress.current_timer(input.state, service, &cause, now)
    else {
        return Condition::Progressing(cause);
    };
    let is_late = has_missed_deadline(input, service, timer.since, deadline_ms);
    let has_waited_too_long =
        timer.is_blocked(now) && !awaits_host_path_check(input, service, &cause);
    if is_obstacle(&cause) && (has_waited_too_long || is_late) {
        return Condition::Blocked(cause);
    }
    if !is_late {
        return Condition::Progressing(cause);
    }
    let late_message =
        format!("it has taken more than {} s (`update.deadline`)", deadline_ms / 1000);
    cause.message = if cause.message.is_empty() {
        late_message
    } else {
        format!("{late_message}: {}", cause.message)
    };
    Condition::Failed(cause)
}

/// Returns whether `cause` is something that the cluster cannot resolve itself.
///
/// The scheduler gives a message for each task that it cannot place. Without a message, a task has
/// no node only because it is about to get one.
fn is_obstacle(cause: &Cause) -> bool {
    cause.reason.is_obstacle() && !cause.message.is_empty()
}

/// Returns whether the service's tasks cannot be placed yet because the leader is still asking the
/// nodes about their bind mounts. With slow disks or several large folders, this takes longer than
/// an obstacle may last, but it ends by itself.
fn awaits_host_path_check(input: &PlanInput, service: &ServiceRecord, cause: &Cause) -> bool {
    let host_paths = &input.observed.host_paths;
    cause.reason == Reason::Unplaced
        && host_paths.path_awaiting_reports(input.state, service.spec(), input.now.mono).is_some()
}

/// Returns whether a service that has been progressing `since` then has used up `deadline_ms`, and
/// the extra time that its old tasks get to stop. A later rolling update restarts the count.
fn has_missed_deadline(
    input: &PlanInput,
    service: &ServiceRecord,
    since: u64,
    deadline_ms: u64,
) -> bool {
    let update_began = input.observed.rolling_since(&service.name, service.version).unwrap_or(0);
    // A task may use its stop timeout twice: to drain its connections, and again to exit after the
    // stop signal.
    let grace_ms = 2 * longest_stop_timeout_ms(input.state, service) + AFTER_DEADLINE_MS;
    input.now.mono > since.max(update_began) + deadline_ms + grace_ms
}

/// Returns the longest time that a task of any of the service's versions may take to stop.
fn longest_stop_timeout_ms(state: &State, service: &ServiceRecord) -> u64 {
    let of_specs = service.specs.values().map(|spec| spec.stop_timeout_ms);
    let of_tasks = state.tasks_of(&service.name).filter_map(|task| task.stop_timeout_ms);
    of_specs.chain(of_tasks).max().unwrap_or(0)
}
