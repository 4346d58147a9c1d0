//! Protects a task's *first start* on a new volume. A database may spend a long time initializing
//! the volume or importing data, and interrupting it could leave the data half written.
//!
//! So the update of such a task stays in progress after its deadline, and is not rolled back. If
//! the task gets ready, the update completes and its dependents start. If the task exits, the
//! update fails as usual.
//!
//! A service's *condition* is separate from its update. It is only the status that clients see and
//! wait for, so it can say "failed" while the update goes on.

use crate::logic::plan::PlanInput;
use disco_model::{
    projects::project::ProjectName,
    services::{
        condition::{Cause, Condition, Reason},
        service_record::ServiceRecord,
        task::TaskRecord,
    },
    volumes::first_start::FirstStart,
};

/// How long a task on a new volume gets for its first write before a failed update may roll it
/// back. An app can fail within milliseconds of its database's start.
const FIRST_WRITE_MS: u64 = 3_000;
/// A first start counts as late this long after the deadline. One without a health check ends at
/// the deadline, and its node needs a moment to report that.
const LATE_AFTER_MS: u64 = 2_000;

/// Returns whether the service's update must not be declared failed yet. A rollback could interrupt
/// a program, such as a database, that is initializing a new volume.
///
/// That applies if one of the service's tasks may be importing data, or if a task of the same
/// project has only just started on a new volume and has not written to it yet.
pub(super) fn postpones_failure(input: &PlanInput, service: &ServiceRecord) -> bool {
    let is_about_to_write = |task: &TaskRecord| {
        task.last_report.first_start == Some(FirstStart::Unwritten)
            && task.should_run
            && task.last_report.restarts == 0
            && ProjectName::from_full_name(&service.name).owns(&task.service)
            && age_ms(input, task) < FIRST_WRITE_MS
    };
    input.state.importing_task(&service.name).is_some()
        || input.state.tasks.values().any(is_about_to_write)
}

/// Corrects the `condition` of a service whose task may be importing data into a new volume.
///
/// A failure of such a service gets the reason `FirstStart`. The `disco` client reads that reason,
/// and then does not ask for a restart, which would interrupt the import.
pub(super) fn refine(
    input: &PlanInput,
    service: &ServiceRecord,
    deadline_ms: u64,
    condition: Condition,
) -> Condition {
    let is_late = || {
        let task = input.state.importing_task(&service.name);
        task.is_some_and(|task| age_ms(input, task) > deadline_ms + LATE_AFTER_MS)
    };
    match condition {
        // A restart would interrupt the import if the importing task is the service's own, or is a
        // sidecar that runs in the service's network namespace.
        Condition::Failed(cause) if input.state.restart_interrupts_first_start(&service.name) => {
            Condition::Failed(Cause { reason: Reason::FirstStart, ..cause })
        }
        // After the deadline, show the condition as failed, so that clients stop waiting. The task
        // and the update go on.
        Condition::Progressing(cause) if is_late() => {
            let mut message =
                format!("it has taken more than {} s (`update.deadline`)", deadline_ms / 1000);
            if !cause.message.is_empty() {
                message = format!("{message}: {}", cause.message);
            }
            Condition::Failed(Cause { reason: Reason::FirstStart, message, ..cause })
        }
        unchanged => unchanged,
    }
}

fn age_ms(input: &PlanInput, task: &TaskRecord) -> u64 {
    input.waited_ms(task.started_ms.unwrap_or(task.placed_ms))
}
