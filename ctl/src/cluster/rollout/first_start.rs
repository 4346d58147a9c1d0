//! Explains to the user of a failed command why some services have been left running, and which
//! imports did not finish.
//!
//! The cluster does not interrupt a service's first start on a new volume, because a database, for
//! example, may be importing data. That one startup continues after the command has given up, and
//! the automatic rollback skips the service. Only the user's own command stops it.

use super::{Wait, scope::find, script_of};
use crate::terminal::{message::Failure, names::shown};
use disco_model::{base::units, problem::Problem, projects::project::ProjectName};
use proto::v1;

/// Whether the service's newest version is in its first start, and has written to a new volume.
pub(super) fn may_be_importing(service: &v1::Service) -> bool {
    let mut current =
        service.tasks.iter().filter(|task| task.wanted && task.version == service.version);
    current.any(|task| task.may_be_importing)
}

/// A first import that did not finish, and keeps tasks from starting on its volume.
pub struct UnfinishedImport {
    pub service: String,
    pub task: String,
    /// Says what has happened, and how to go on.
    pub message: String,
}

/// Returns the unfinished imports whose service, or any user of whose volume, passes `is_concerned`.
pub fn unfinished_imports(
    status: &v1::Status,
    is_concerned: impl Fn(&String) -> bool,
) -> Vec<UnfinishedImport> {
    let mut imports = Vec::new();
    for mut problem in status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into()))
    {
        let Problem::ImportUnfinished { volume, service, task, .. } = problem.clone() else {
            continue;
        };
        if let Problem::ImportUnfinished { task, .. } = &mut problem {
            *task = shown(task);
        }
        let mut users =
            status.volumes.iter().filter(|it| it.name == volume).flat_map(|it| &it.used_by);
        if is_concerned(&service) || users.any(&is_concerned) {
            imports.push(UnfinishedImport { service, task, message: problem.to_string() });
        }
    }
    imports
}

/// Extends the error of `--wait-timeout` with the awaited services whose first health check is
/// delayed, and has not passed yet.
pub(super) fn explain_check_delays(
    mut failure: Failure,
    status: &v1::Status,
    wait: &Wait,
) -> Failure {
    let services = wait.names().filter_map(|name| find(status, name));
    let delayed =
        Vec::from_iter(services.filter(|it| it.first_check_delay_ms > 0 && it.healthy == 0));
    if delayed.is_empty() {
        return failure;
    }
    for v1::Service { name, first_check_delay_ms, .. } in delayed {
        let delay = units::duration(*first_check_delay_ms);
        failure = failure.because(format!(
            "{} is on a new volume, so its first health check waits up to {delay}",
            shown(name)
        ));
    }
    let remedy = "raise --wait-timeout, or give the health check a shorter `interval`";
    let hint = failure.remedy().map_or(remedy.to_owned(), |hint| format!("{remedy}\n{hint}"));
    failure.hint(hint)
}

/// Extends the error of a failed wait if some awaited services are still in their first start on a
/// new volume. The error then names these services, and its hint gives the commands to watch them
/// and to roll back. Without such services, `failure` is returned unchanged.
pub(super) fn explain(mut failure: Failure, status: &v1::Status, wait: &Wait) -> Failure {
    let services = wait.names().filter_map(|name| find(status, name));
    let importing = services.filter(|service| is_left_starting(status, service));
    let names: Vec<&str> = importing.map(|service| service.name.as_str()).collect();
    let Some(first_name) = names.first() else { return failure };

    for name in &names {
        failure = failure.because(format!(
            "{} keeps starting, because it may be importing data into a new volume",
            shown(name)
        ));
    }

    let project = project_of_service(status, first_name);
    // Suggest a manual rollback if that would stop all these services. It would not if, for
    // example, there is no earlier version. Then suggest stopping them by name.
    let stop_command = if names.iter().all(|name| is_stopped_by_rollback(name, &project, wait)) {
        "`disco apply --rollback`".to_owned()
    } else {
        format!("`disco down {}`", names.join(" "))
    };
    let commands = format!(
        "watch it with `disco logs -f {}`, or roll back with {stop_command}\n\
         after a rollback, remove the new volume with `disco volume rm NAME` (see `disco volume \
         ls`) or empty the mounted folder, to discard the partial data",
        shown(first_name)
    );
    let hint = match failure.remedy() {
        Some(existing_hint) => format!("{existing_hint}\n{commands}"),
        None => commands,
    };
    failure.hint(hint)
}

/// Whether the error should name `service` as one that may be importing data. A service that is
/// ready by now is named only if an automatic rollback has skipped it.
fn is_left_starting(status: &v1::Status, service: &v1::Service) -> bool {
    let was_skipped_by_rollback =
        project_of_service(status, &service.name).not_restored.contains(&service.name);
    may_be_importing(service) && (was_skipped_by_rollback || !service.condition().is_as_desired())
}

/// Whether `disco apply --rollback` would stop the service `name`. It does so only if the project's
/// earlier version lacks the service, or declares it differently.
fn is_stopped_by_rollback(name: &str, project: &v1::Project, wait: &Wait) -> bool {
    // After an automatic rollback, only the services that it skipped differ from the earlier
    // version.
    let was_rolled_back = project.failed.is_some();
    if was_rolled_back {
        return project.not_restored.iter().any(|skipped| skipped == name);
    }
    // Versions are numbered from 1.
    let has_earlier_version = project.number > Some(1);
    let has_command_applied_version = wait.version.is_some();
    has_earlier_version
        && has_command_applied_version
        && wait.changed.iter().any(|changed| changed == name)
}

/// Returns the status of the project to which the service `name` belongs.
fn project_of_service(status: &v1::Status, name: &str) -> v1::Project {
    script_of(status, &ProjectName::from_full_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;
    use disco_model::services::condition::{Cause, Condition, Reason};

    #[test]
    fn a_failure_names_only_the_services_that_keep_starting() {
        let late = Condition::Failed(Cause {
            service: "db".into(),
            reason: Reason::FirstStart,
            message: String::new(),
        });
        for (is_importing, condition, number, is_changed, is_left_out, rollback) in [
            (true, &late, 1, true, false, Some("`disco down db`")),
            (true, &late, 2, true, false, Some("`disco apply --rollback`")),
            (true, &late, 2, false, false, Some("`disco down db`")),
            (true, &Condition::Ready, 2, false, true, Some("`disco apply --rollback`")),
            (true, &Condition::Ready, 2, true, false, None),
            (false, &late, 2, true, true, None),
        ] {
            let mut db = samples::service("db", 1, "going", &[("starting", 2, true)]);
            db.condition = Some(condition.clone().into());
            db.tasks[0].may_be_importing = is_importing;
            assert!(!super::super::is_worth_a_retry(&db));
            let not_restored = Vec::from_iter(is_left_out.then(|| "db".to_owned()));
            let failed = is_left_out.then(Default::default);
            let project =
                v1::Project { number: Some(number), not_restored, failed, ..Default::default() };
            let status =
                v1::Status { projects: vec![project], services: vec![db], ..samples::status() };
            let first = ProjectName::FIRST;
            let mut wait = Wait { version: Some((&first, 1)), ..Wait::default() };
            let awaited = if is_changed { &mut wait.changed } else { &mut wait.unchanged };
            awaited.push("db".into());

            let failure = explain(Failure::negative("it has failed"), &status, &wait);
            assert_eq!(failure.in_one_line().contains("db keeps starting"), rollback.is_some());
            let hint = failure.remedy().unwrap_or_default();
            assert_eq!(hint.contains("`disco logs -f db`"), rollback.is_some());
            assert_eq!(hint.contains("`disco volume rm NAME`"), rollback.is_some());
            assert!(hint.contains(rollback.unwrap_or_default()), "{hint}");
        }
    }
}
