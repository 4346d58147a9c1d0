//! Decides when a migration runs again after a failover. See `state/volumes/failover/reruns.rs`.

use crate::logic::{
    plan::{Decision, PlanInput},
    state::State,
};
use disco_model::{command::Command, services::service_record::ServiceRecord};

/// How long the first attempt waits for the stateful services. The wait has a limit, because one
/// of them may be unable to start without the migration.
const SERVICES_AWAITED_MS: u64 = 60_000;
/// The time from the first attempt to the second. It doubles with each further attempt.
const RETRY_AFTER_MS: u64 = 10_000;

pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let state = input.state;
    for service in state.services.values() {
        let Some(rerun) = State::open_rerun(service) else { continue };

        let waited_ms = input.waited_ms(rerun.since_ms);
        let is_due = match rerun.attempts {
            0 => waited_ms >= SERVICES_AWAITED_MS || !waits_for_services(state, service),
            attempts => waited_ms >= RETRY_AFTER_MS << (attempts - 1).min(3),
        };
        let waits_for_data = state.arriving().any(|(new, source)| {
            source.is_failover.is_some() && state.depends_on_volume(service, &new.name)
        });

        if is_due && !waits_for_data {
            decisions.push(Decision::Propose(Command::ServiceRerun(service.name.clone())));
        }
    }
}

/// Whether a stateful service that the migration may call is down, or an earlier migration has not
/// begun. Services that themselves need this service do not count.
fn waits_for_services(state: &State, service: &ServiceRecord) -> bool {
    let needed = state.needed_services(&service.name);
    let comes_first = |other: &ServiceRecord| {
        needed.contains(other.name.as_str())
            && other.rerun.as_ref().is_some_and(|rerun| rerun.attempts == 0)
    };
    let is_missing = |other: &ServiceRecord| {
        let is_up = state
            .tasks_of(&other.name)
            .any(|task| task.wanted && task.is_up() && state.is_present(task.node));
        !is_up
            && state.desired(other) > 0
            && other.spec().data().any(|volume| state.depends_on_volume(service, volume))
    };

    state.services.values().any(|other| {
        other.name != service.name
            && (comes_first(other) || is_missing(other))
            && !state.needed_services(&other.name).contains(service.name.as_str())
    })
}
