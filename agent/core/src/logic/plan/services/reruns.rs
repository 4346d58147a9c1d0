//! Decides when a service repeats its database migration, or restarts, after a volume has failed
//! over to another node. The volume is restored from a backup, so its data may be older than what
//! the service last saw, and may lack the latest migration.

use crate::logic::{
    plan::{Decision, PlanInput},
    state::State,
};
use disco_model::{
    command::Command,
    services::service_record::{Rollout, ServiceRecord},
};

/// How long the first attempt waits for the stateful services. The wait has a limit, because one
/// of them may be unable to start without the migration.
const SERVICES_AWAITED_MS: u64 = 60_000;
/// The time from the first attempt to the second. It doubles with each attempt, up to 80 s.
const RETRY_AFTER_MS: u64 = 10_000;

/// Proposes `ServiceRerun` for each service whose migration must run again after a volume failover,
/// or whose restart after a failover is due. The restored data may be older than the data that the
/// service last saw.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for service in input.state.services.values() {
        if is_rerun_due(input, service) || should_perform_or_cancel_restart(input, service) {
            decisions.push(Decision::Propose(Command::ServiceRerun(service.name.clone())));
        }
    }
}

/// Whether a service that has failed after a failover gets another try without a user's help. Such
/// a failure is not final, so commands keep waiting.
pub(super) fn will_try_again(input: &PlanInput, service: &ServiceRecord) -> bool {
    let state = input.state;
    let Some(restart) = service.failover_restart.as_deref() else {
        return State::due_rerun(service).is_some() && !waits_for_data(state, service);
    };

    // A program may exit while its database recovers. Its restart policy then starts it again.
    state.is_running_server(service)
        && input.waited_ms(restart.since_ms) < service.spec().update_deadline_ms()
}

/// Returns whether the service's migration should run again now, after a failover has restored a
/// volume that it depends on. The first attempt waits a limited time for the services that it may
/// call. Later attempts back off. No attempt starts while data is still being restored.
fn is_rerun_due(input: &PlanInput, service: &ServiceRecord) -> bool {
    let state = input.state;
    let Some(rerun) = State::due_rerun(service) else { return false };

    let waited_ms = input.waited_ms(rerun.since_ms);
    let is_due = match rerun.attempts {
        0 => waited_ms >= SERVICES_AWAITED_MS || !waits_for_services(state, service),
        attempts => {
            let doublings = (attempts - 1).min(3);
            waited_ms >= RETRY_AFTER_MS << doublings
        }
    };
    is_due && !waits_for_data(state, service)
}

/// Returns whether it is time to perform or cancel the restart that a volume failover has scheduled
/// for `service`. The caller then proposes `ServiceRerun`. Applying that command restarts the
/// service, or cancels the restart if the service was stopped meanwhile, for example.
///
/// Suppose that a database has failed over to older data. The app that uses it must restart, but
/// only once the database is back.
fn should_perform_or_cancel_restart(input: &PlanInput, service: &ServiceRecord) -> bool {
    let state = input.state;
    let Some(restart) = service.pending_restart() else { return false };
    let must_be_cancelled = !state.may_restart_after_failover(service);
    if must_be_cancelled {
        return true;
    }
    if service.rollout == Rollout::InProgress {
        return false;
    }

    // First wait: the restored databases must run, and the service's dependencies must have done
    // their own migrations and restarts. There is no time limit.
    let waits_for_dependency = state.awaited_before_restart(service).is_some();

    // Second wait, also unlimited: no volume that the service depends on is still being restored.
    if waits_for_dependency || waits_for_data(state, service) {
        return false;
    }

    // Third wait, with a time limit: the databases must accept connections, and the other services
    // that this one may call must be ready. A running process is not enough, because it may open
    // its port much later, and the service is restarted only once.
    let has_waited_long_enough = input.waited_ms(restart.since_ms) >= SERVICES_AWAITED_MS;
    has_waited_long_enough
        || (state.databases_listen(restart) && !waits_for_services(state, service))
}

/// Whether a failover is still restoring a volume on which the service depends.
fn waits_for_data(state: &State, service: &ServiceRecord) -> bool {
    state.volumes_being_restored().any(|(new, source)| {
        source.is_failover.is_some() && state.depends_on_volume(service, &new.name)
    })
}

/// Returns whether `service` should wait for another service before it migrates or restarts after a
/// failover, so that it does not fail for lack of its database, for example.
fn waits_for_services(state: &State, service: &ServiceRecord) -> bool {
    let needed = state.needed_services(&service.name);
    state.services.values().filter(|other| other.name != service.name).any(|other| {
        // A service that this one needs must begin to repeat its own migration first.
        let has_pending_migration = other.rerun.as_ref().is_some_and(|rerun| rerun.attempts == 0);
        let migrates_first = has_pending_migration && needed.contains(other.name.as_str());
        if !migrates_first && !is_data_source_down(state, other, service) {
            return false;
        }

        // To avoid a deadlock, never wait for a service that needs this one.
        !state.needed_services(&other.name).contains(service.name.as_str())
    })
}

/// Returns whether `source` has a volume on which `client` depends, and is down although it should
/// be running.
fn is_data_source_down(state: &State, source: &ServiceRecord, client: &ServiceRecord) -> bool {
    let is_up = state
        .tasks_of(&source.name)
        .any(|task| task.should_run && task.is_up() && state.is_present(task.node));
    !is_up
        && state.desired_replicas(source) > 0
        && source.spec().stateful_mounts().any(|volume| state.depends_on_volume(client, volume))
}
