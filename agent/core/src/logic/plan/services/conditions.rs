//! Computes each service's *condition*: ready, progressing, blocked, failed or stopped.
//!
//! The replicated state gives an initial condition. This file corrects it with what only the leader
//! knows: why tasks find no node, what the nodes report, and how long everything has taken. A
//! service stays progressing only while it has time left or other work is under way, so a client
//! that waits for one needs no timeout.

use super::{
    first_starts, migrations, reruns,
    rollout::{UnplacedReplicas, turns},
    unconfirmed_tasks::condition_if_unconfirmed,
    waits::Waits,
};
use crate::logic::{plan::PlanInput, state::Assessor};
use disco_model::{
    projects::project::ProjectName,
    services::{
        condition::{Cause, Condition, Reason, WaitOwner},
        migration::service_of_migration_job,
        service_record::ServiceRecord,
    },
};
use std::{cell::OnceCell, collections::BTreeMap};

/// Extra time after an update's deadline before the service counts as late. It lets the update stop
/// first.
const AFTER_DEADLINE_MS: u64 = 5_000;

/// Returns the condition of each service by name. `unplaced` has the scheduler's reasons why
/// replicas find no node.
pub fn conditions<'a>(
    input: &PlanInput<'a>,
    unplaced: &UnplacedReplicas,
) -> BTreeMap<String, Condition> {
    let waits = Waits::new(input.state, &input.observed.conditions);
    let assessor = &waits.assessor;
    // `Assessor` derives `from_state` from the replicated state, and passes it to this closure.
    let refine = |service: &'a ServiceRecord, from_state| {
        let deadline_ms = assessor.deadline_ms(service);
        let condition =
            apply_observations(input, &waits, service, from_state, deadline_ms, unplaced);
        // Mark a late or failed import into a new volume, so that clients do not interrupt it.
        first_starts::refine(input, service, deadline_ms, condition)
    };

    let mut by_service = BTreeMap::new();
    for service in input.state.services.values() {
        by_service.insert(service.name.clone(), assessor.condition(service, &refine));
    }
    block_held_updates(input, assessor, &mut by_service);
    by_service
}

/// Blocks each service whose devices get its update only together with that of a service which is
/// blocked or has failed.
fn block_held_updates<'a>(
    input: &PlanInput<'a>,
    assessor: &Assessor<'a>,
    conditions: &mut BTreeMap<String, Condition>,
) {
    let state = input.state;
    let fleets = OnceCell::new();
    for service in
        state.services.values().filter(|it| it.is_updating() && it.device_versions.is_some())
    {
        let project = ProjectName::from_full_name(&service.name);
        let may_be_held = matches!(conditions[&service.name], Condition::Progressing(_))
            && state
                .services_of(&project)
                .any(|it| conditions[&it.name].blocking_cause().is_some());
        if may_be_held
            && let Some(holder) = turns::holder_of(
                state,
                fleets.get_or_init(|| turns::fleets(assessor, input)),
                service,
            )
            && let Some(cause) = conditions[&holder.name].blocking_cause()
        {
            let holder = project.short_name(&holder.name);
            let message =
                joined(&format!("its devices get it together with {holder}"), ": ", &cause.message);
            let blocked = Condition::Blocked(Cause { message, ..cause.clone() });
            conditions.insert(service.name.clone(), blocked);
        }
    }
}

/// Corrects the `initial` condition of a service with the leader's observations. `deadline_ms` is
/// how long the service may take to become ready.
fn apply_observations<'a>(
    input: &PlanInput,
    waits: &Waits<'a>,
    service: &'a ServiceRecord,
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
    // The state knows that a task has no node, but only the scheduler can say what it lacks.
    let lacks_node =
        condition.cause().is_some_and(|it| matches!(it.reason, Reason::Unplaced | Reason::Queued));
    let obstacle = unplaced.get(&service.name).and_then(|reasons| reasons.first());
    match waits.refine(service, condition) {
        Condition::Progressing(mut cause) => {
            if lacks_node && let Some(obstacle) = obstacle {
                cause.message = joined(&cause.message, "; ", obstacle);
            }
            apply_timeouts(input, service, cause, deadline_ms, obstacle.is_some())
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
/// failed once its own time has exceeded `deadline_ms`. `is_refused` says that the scheduler has a
/// reason not to place its tasks.
fn apply_timeouts(
    input: &PlanInput,
    service: &ServiceRecord,
    mut cause: Cause,
    deadline_ms: u64,
    is_refused: bool,
) -> Condition {
    let PlanInput { state, observed, now, .. } = *input;
    let clock = observed.progress.of_wait(state, service, cause.reason, now.mono);

    // A task is only waiting for its turn if the scheduler is about to place it, or is still asking
    // the nodes about their bind mounts. With slow disks, that takes longer than an obstacle may last.
    let awaits_host_paths =
        || observed.host_paths.path_awaiting_reports(state, service.spec(), now.mono).is_some();
    let is_being_restored = service.changed_data.as_ref().is_some_and(|it| it.is_being_restored);
    if cause.reason == Reason::Unplaced
        && !is_being_restored
        && (!is_refused || awaits_host_paths())
    {
        cause.reason = Reason::Queued;
    }

    let Some(clock) = clock else { return Condition::Progressing(cause) };
    // The stop of a late migration is what its error has asked the user for.
    let is_ended_by_hand =
        service_of_migration_job(&service.name).is_some() && service.manual_replicas == Some(0);
    // In an update of devices, each device has a deadline of its own.
    let has_turns = (service.is_updating() && state.is_fleet(service))
        || state.tasks_of(&service.name).any(|task| task.open_part().is_some());
    let is_late =
        clock.spent_ms > deadline_ms + AFTER_DEADLINE_MS && !is_ended_by_hand && !has_turns;
    // A failover or a provider's work on a disk is not the version's time, but commands must not wait
    // for it for ever.
    let may_never_end = clock.owner == WaitOwner::AbsentNode || cause.reason == Reason::Attaching;
    let is_stuck = may_never_end && now.mono > clock.waiting_since + deadline_ms;
    if is_stuck || (cause.reason.is_obstacle() && (clock.is_blocked(now.mono) || is_late)) {
        return Condition::Blocked(cause);
    }
    if !is_late {
        return Condition::Progressing(cause);
    }
    let late_message =
        format!("it has taken more than {} s (`update.deadline`)", deadline_ms / 1000);
    let detail = migrations::advice_if_late(state, service).unwrap_or(cause.message);
    Condition::Failed(Cause { message: joined(&late_message, ": ", &detail), ..cause })
}

/// Joins two texts with `separator`, unless one of them is empty.
fn joined(first: &str, separator: &str, second: &str) -> String {
    let separator = if first.is_empty() || second.is_empty() { "" } else { separator };
    format!("{first}{separator}{second}")
}
