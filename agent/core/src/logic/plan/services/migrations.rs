//! Watches the jobs of `update.before` (`state/services/migrations.rs`).
//!
//! Half a migration is worse than a late one. So the job is never moved or repeated, and a newer
//! version or a rollback lets it finish.

use crate::logic::{
    plan::PlanInput,
    state::{State, bounded},
};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    projects::project::ProjectName,
    services::{
        migration::{Migration, migrated_by, migration_name},
        service_record::{Rollout, ServiceRecord},
    },
};

/// Returns why this migration job can no longer succeed, or `None` if it still can.
pub(super) fn end_of(input: &PlanInput, job: &ServiceRecord) -> Option<String> {
    if input.state.desired(job) != 1 {
        return Some("it was stopped by hand".into());
    }
    if let Rollout::Stopped(why) = &job.roll {
        return Some(why.clone());
    }
    let Some(task) = input.state.tasks_of(&job.name).next() else {
        // The service and its job would wait for each other.
        let is_stuck = input.state.fills_first(&job.name, job.spec()) == migrated_by(&job.name);
        return is_stuck.then(|| {
            "this update moves the container's files into a volume; apply it once without `before`"
                .into()
        });
    };
    if task.seen.state.ended() || !task.wanted {
        return Some(task.trouble().unwrap_or("it was interrupted").into());
    }
    if !input.state.nodes.contains_key(&task.node) {
        return Some("its node was removed".into());
    }
    let deadline_ms = job.spec().update.deadline_ms;
    let took_ms =
        input.now.mono.saturating_sub(input.observed.rolling_since(&job.name, job.version)?);
    let why = task.trouble().map(|why| format!(": {why}")).unwrap_or_default();
    (took_ms > deadline_ms).then(|| {
        format!("it had not finished after {} s (`update.deadline`){why}", deadline_ms / 1000)
    })
}

/// Whether the job can be removed. It stays until its service has taken note of its end.
pub(in crate::logic::plan) fn is_over(input: &PlanInput, job: &ServiceRecord) -> bool {
    let service = migrated_by(&job.name).and_then(|name| input.state.services.get(name));
    service.and_then(|service| service.migration) != Some(Migration::Running)
        && (input.state.tasks_of(&job.name).next().is_none() || end_of(input, job).is_some())
}

/// If the service's migration has failed, returns the message with which its update stops.
pub(in crate::logic::plan) fn failure(
    input: &PlanInput,
    service: &ServiceRecord,
) -> Option<String> {
    if service.migration != Some(Migration::Running) {
        return None;
    }
    let job = migration_name(&service.name);
    let why = input
        .state
        .services
        .get(&job)
        .map_or(Some("it was interrupted".into()), |job| end_of(input, job))?;
    Some(match input.state.tasks_of(&job).next() {
        Some(_) => {
            let why = bounded(&why, EVENT_TEXT_BYTES_MAX / 2);
            let job = ProjectName::of(&job).short_name(&job);
            // The job's start has brought the edits into the common volume.
            let edited = service.completed_spec().and_then(|old| service.spec().edited_folder(old));
            let edited = edited
                .map(|path| {
                    format!(
                        "; the old tasks see the new files in {path} until the service is rolled \
                         back"
                    )
                })
                .unwrap_or_default();
            format!("`update.before` failed: {why}{edited}; `disco logs {job}` shows its output")
        }
        None => format!("`update.before` did not start: {why}"),
    })
}

/// Returns a status message if the service waits for another service's migration.
pub(super) fn of_another(state: &State, service: &ServiceRecord) -> Option<String> {
    let other = state.awaited_migration(service)?;
    Some(format!(
        "it waits for `update.before` of {}, which has the same image",
        ProjectName::of(other).short_name(other)
    ))
}
