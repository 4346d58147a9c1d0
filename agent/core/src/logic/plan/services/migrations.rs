//! Watches database migrations. The option `update.before` names a command that must succeed before
//! a service is updated. It runs as a *job*: a temporary service with a single task.
//!
//! Half a migration is worse than a late one. So the job is never moved or repeated, and a newer
//! version, a rollback or the default deadline lets it finish.

use crate::logic::{
    plan::PlanInput,
    state::{State, bounded},
};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    projects::project::ProjectName,
    services::{
        migration::{Migration, migration_name, service_of_migration_job},
        service_record::{Rollout, ServiceRecord},
    },
};

/// Returns why a migration `job` can no longer succeed, as a text for the user, or `None` if it
/// still can.
pub(super) fn reason_job_cannot_succeed(input: &PlanInput, job: &ServiceRecord) -> Option<String> {
    if input.state.desired_replicas(job) != 1 {
        return Some("it was stopped by hand".into());
    }
    if let Rollout::Stopped(detail) = &job.rollout {
        return Some(detail.clone());
    }
    let Some(task) = input.state.tasks_of(&job.name).next() else {
        // The job has not started yet, which is normal unless there is a deadlock. Suppose that the
        // update adds a volume and moves the old container's files into it. The job waits for that
        // volume, while the update waits for the job.
        return waits_for_its_own_update(input.state, job).then(|| {
            "this update moves the container's files into a volume; apply it once without `before`"
                .into()
        });
    };
    if task.last_report.state.ended() || !task.should_run {
        return Some(task.problem().unwrap_or("it was interrupted").into());
    }
    if !input.state.nodes.contains_key(&task.node) {
        return Some("its node was removed".into());
    }

    // Killing a migration could leave it half applied, so only the user's own deadline does that.
    let update = &job.spec().update;
    if task.has_run() && !update.has_explicit_deadline() {
        return None;
    }
    let detail = task.problem().map(|detail| format!(": {detail}")).unwrap_or_default();
    (input.observed.progress.spent_ms(input.state, job) > update.deadline_ms).then(|| {
        let seconds = update.deadline_ms / 1000;
        format!("it had not finished after {seconds} s (`update.deadline`){detail}")
    })
}

/// Returns what to tell the user if `job` is past its deadline, and is a migration that still runs.
pub(super) fn advice_if_late(state: &State, job: &ServiceRecord) -> Option<String> {
    service_of_migration_job(&job.name)?;
    state.tasks_of(&job.name).any(|task| task.has_run() && state.is_alive(task)).then(|| {
        format!(
            "it still runs, and may be waiting for a lock; the update goes on if it succeeds, and \
             `disco service scale {} 0` ends it",
            job.name
        )
    })
}

/// Returns whether a migration `job` can never start, because it and the update wait for each
/// other.
///
/// Suppose that an update of `db` adds a volume at `/data`. The job mounts that volume too, so it
/// waits until the old container's `/data` has been moved there. But that move is part of the
/// update, which waits for the job.
fn waits_for_its_own_update(state: &State, job: &ServiceRecord) -> bool {
    let awaited_service = state.service_filling_shared_volume(&job.name, job.spec());
    let service_being_updated = service_of_migration_job(&job.name);
    awaited_service == service_being_updated
}

/// Returns whether a migration `job` can be removed. Its service must no longer be waiting for it,
/// and the job must either have no task or be unable to go on.
pub(in crate::logic::plan) fn can_remove_job(input: &PlanInput, job: &ServiceRecord) -> bool {
    let service =
        service_of_migration_job(&job.name).and_then(|name| input.state.services.get(name));
    service.and_then(|service| service.migration) != Some(Migration::Running)
        && (input.state.tasks_of(&job.name).next().is_none()
            || reason_job_cannot_succeed(input, job).is_some())
}

/// Returns the message with which the service's update stops if its migration has failed. Returns
/// `None` if no migration is running, or if it may still succeed.
pub(in crate::logic::plan) fn failure(
    input: &PlanInput,
    service: &ServiceRecord,
) -> Option<String> {
    if service.migration != Some(Migration::Running) {
        return None;
    }
    let job_name = migration_name(&service.name);
    let reason = match input.state.services.get(&job_name) {
        Some(job) => reason_job_cannot_succeed(input, job)?,
        None => "it was interrupted".into(),
    };
    let may_have_run = input.state.tasks_of(&job_name).any(|task| !task.last_report.lacks_data());
    if !may_have_run {
        return Some(format!("`update.before` did not start: {reason}"));
    }

    let reason = bounded(&reason, EVENT_TEXT_BYTES_MAX / 2);
    let job = ProjectName::from_full_name(&job_name).short_name(&job_name);

    // If the update edits an uploaded folder, starting the job has already written those edits to
    // the volume that the old tasks use. Tell the user so.
    let edited_folder = service.completed_spec().and_then(|old| service.spec().edited_folder(old));
    let warning = match edited_folder {
        Some(path) => {
            format!("; the old tasks see the new files in {path} until the service is rolled back")
        }
        None => String::new(),
    };
    Some(format!("`update.before` failed: {reason}{warning}; `disco logs {job}` shows its output"))
}

/// Returns a status message if the service waits for another service's migration.
pub(super) fn wait_for_other_migration(state: &State, service: &ServiceRecord) -> Option<String> {
    let migrating = state.awaited_migration(service)?;
    Some(format!(
        "it waits for `update.before` of {}, which has the same image",
        ProjectName::from_full_name(migrating).short_name(migrating)
    ))
}
