//! Waits until services run as declared. The cluster itself updates the services, and decides when
//! each is ready, has failed or has timed out. This code only watches the cluster's status.

mod deadline;
mod first_start;
mod report;
pub mod restored;
pub mod scope;

pub use deadline::Deadline;
pub use first_start::unfinished_imports;
pub use report::waits_for_absent_device;

use self::report::{LISTED_MAX, Reported, RolloutProgress, show_bar};
use crate::{
    cluster::{
        client::{CallError, Client},
        status_watch::StatusWatch,
    },
    render::devices,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        meter::ProgressBar,
        names::{shown, within},
        text::{Paint, log_text, plain},
    },
};
use disco_model::{
    problem::Problem,
    projects::project::ProjectName,
    services::{
        condition::{Condition, Reason},
        migration::service_of_migration_job,
        runner::FAILURE_PREFIX,
        service::service_of_one_off,
    },
};
use proto::{
    states::Roll,
    v1::{self, write_request::Op},
    with_timeout,
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long the leader may take to load new modules. The limit is long because the leader may be
/// busy with other hooks of cluster.js. If the leader changes, the new leader loads the modules
/// from the beginning.
const LOADED_MAX: Duration = Duration::from_secs(90);
/// How many log lines of a crashed task are shown.
const LAST_LINES: usize = 10;
/// How far back a task's log is searched for the output of its failed health check.
const SEARCHED_LINES: u32 = 500;
/// How long the nodes may take to send the logs of all crashed tasks.
const LAST_LINES_WITHIN: Duration = Duration::from_secs(15);
const KEEPS_TRYING: &str = "the cluster keeps trying; `disco status` shows the progress";

/// Returns a project's entry in the status: its current version, the version that the leader has
/// loaded, and any error of its script. An unknown project gets an empty entry.
pub fn script_of(status: &v1::Status, project: &ProjectName) -> v1::Project {
    status.projects.iter().find(|it| it.name == project.name()).cloned().unwrap_or_default()
}

/// Waits until the leader has run the project's script, cluster.js, and returns the status at that
/// point. The services need not be running yet.
///
/// Each apply stores the script and its imports, together called the modules, as a new version.
/// `version` is the Raft log index of the version to wait for.
///
/// # Errors
/// The script failed, another client has applied a version in the meantime, or the leader did not
/// run the script in time.
pub async fn until_loaded(
    client: &mut Client,
    project: &ProjectName,
    version: u64,
) -> Result<v1::Status, Failure> {
    let summary = "the script was not loaded";
    let started = Instant::now();
    let mut watch = StatusWatch::default();
    loop {
        let status = watch.next(client).await.context(summary)?;

        let script = script_of(status, project);

        // If the version's rollout has failed, its script did run. The caller notices the rollback
        // in its next step, when it waits for the services.
        let is_rolled_back = script.failed.as_ref().is_some_and(|failed| failed.version == version);
        if is_rolled_back {
            return Ok(status.clone());
        }
        // `script.version` is the version that the leader should run, and `script.applied` the
        // last one that it has run successfully.
        if script.version != version {
            return Err(Failure::negative(summary)
                .because(
                    "another client applied different modules at the same time, and those are now \
                     in effect",
                )
                .hint("run `disco plan` to see whether your modules differ from them"));
        }
        if script.applied == version {
            return Ok(status.clone());
        }

        if !script.error.is_empty() {
            // The command may have changed other things by now, such as machines and ports.
            let summary =
                "the script failed, so its changes to services and volumes were not applied";
            let failure = Failure::negative(summary).because(script.error);
            return Err(failure.hint(
                "correct it and run `disco apply` again, or return to the previous modules with \
                 `disco apply --rollback`; until then the leader retries it from time to time",
            ));
        }
        if started.elapsed() > LOADED_MAX {
            let failure = Failure::negative(summary)
                .because(format!("the leader did not run it within {} s", LOADED_MAX.as_secs()));
            return Err(failure.hint(KEEPS_TRYING));
        }
    }
}

/// What a command waits for.
#[derive(Default)]
pub struct Wait<'a> {
    /// The project and the log index of the version that the command has applied.
    pub version: Option<(&'a ProjectName, u64)>,
    /// The services that the command has changed.
    pub changed: Vec<String>,
    /// The services that the command concerns, but has not changed.
    pub unchanged: Vec<String>,
    /// The services that were meant to run before the wait began. The wait fails if one of them is
    /// stopped or removed, as it does for any service that it has seen running.
    pub must_run: Vec<String>,
    /// Whether to restart the failed services in `unchanged` once, because the cause may be gone.
    pub retries: bool,
    /// The services whose failure does not fail the wait: dependencies with `required: false`.
    pub optional: Vec<String>,
    /// Whether to keep waiting if a service gets a newer version, instead of failing. This is for
    /// cases in which the cluster itself restarts services, such as a failover.
    pub follows_new_versions: bool,
    /// Whether the wait succeeds even if absent devices have kept all changed services from
    /// running.
    pub may_run_nowhere: bool,
    /// Whether the services only restart, so that the caller reports the devices that it has
    /// skipped.
    pub is_restart: bool,
}

impl Wait<'_> {
    /// Creates a wait for the project's services that are new or changed between `before` and
    /// `status`, and also for the services in `names`, which may be unchanged.
    pub fn after_change(
        project: &ProjectName,
        before: &v1::Status,
        status: &v1::Status,
        mut names: Vec<String>,
    ) -> Self {
        let changed =
            scope::declared(status, project).filter(|service| scope::has_changed(service, before));
        let changed: Vec<String> = changed.map(|service| service.name.clone()).collect();
        names.retain(|name| !changed.contains(name));
        Wait { changed, unchanged: names, ..Wait::default() }
    }

    /// Whether `status` shows that there is nothing to wait for: the version is still in effect, it
    /// has changed no service, and the other awaited services are ready.
    pub fn is_needless(&self, status: &v1::Status) -> bool {
        let is_rolled_back = self.version.is_some_and(|it| failed_version(status, it).is_some());
        let is_ready = |name: &String| {
            scope::find(status, name).is_some_and(|service| {
                matches!(service.condition(), Condition::Ready)
                    && service.roll() != Roll::Going
                    && !(self.retries && is_worth_a_retry(service))
            })
        };
        !is_rolled_back && self.changed.is_empty() && self.unchanged.iter().all(is_ready)
    }

    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.changed.iter().chain(&self.unchanged)
    }
}

/// [`until_settled`] for services that the command has changed.
pub async fn until_rolled(
    client: &mut Client,
    names: &[String],
    report: impl FnMut(&str),
) -> Result<v1::Status, Failure> {
    until_settled(client, &Wait { changed: names.to_vec(), ..Wait::default() }, report).await
}

/// Waits until none of the services in `wait` is progressing, and returns the last status. Progress
/// messages go to `report`.
///
/// After a failure, this also waits for the cluster's automatic rollback, so that the command does
/// not exit in the middle of it and can say what is running now.
///
/// # Errors
/// A service is blocked or has failed, its update was rolled back, or the cluster does not answer.
pub async fn until_settled(
    client: &mut Client,
    wait: &Wait<'_>,
    mut report: impl FnMut(&str),
) -> Result<v1::Status, Failure> {
    let mut failure = match follow(client, wait, &mut report).await {
        Err(failure) if failure.exit() == Exit::No => failure,
        result => return result,
    };

    // The rollout failed. If the whole version is rolled back, wait until the earlier modules load.
    let Ok(mut status) = client.status(false).await else { return Err(failure) };
    let rolled_back_project = wait
        .version
        .filter(|version| failed_version(&status, *version).is_some())
        .map(|(project, _)| project);
    let mut rollback_result = Ok(());
    if let Some(project) = rolled_back_project {
        rollback_result = until_loaded(client, project, script_of(&status, project).version)
            .await
            .map(|loaded| status = loaded);
    }

    // Wait for the services that are rolling back. Skip those that may be importing data into a new
    // volume, because the cluster lets their first start continue.
    let is_affected = |name: &String| {
        rolled_back_project
            .map_or(wait.names().any(|awaited| awaited == name), |project| project.owns(name))
            && service_of_one_off(name).is_none()
    };
    let rolling_back: Vec<&v1::Service> = status
        .services
        .iter()
        .filter(|service| is_affected(&service.name) && service.roll() == Roll::Going)
        .filter(|service| !first_start::may_be_importing(service))
        .collect();
    if rollback_result.is_ok()
        && (rolled_back_project.is_some()
            || rolling_back.iter().any(|service| !service.roll_problem.is_empty()))
    {
        let changed = rolling_back.iter().map(|service| service.name.clone()).collect();
        rollback_result = follow(
            client,
            &Wait { changed, may_run_nowhere: true, ..Wait::default() },
            &mut report,
        )
        .await
        .map(|final_status| status = final_status);
    }

    // Add the outcome of the rollback to the error.
    let problems = status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into()));
    let waiting_rollbacks: Vec<Problem> = problems
        .filter(
            |problem| matches!(problem, Problem::RollbackWaits { service, .. } if is_affected(service)),
        )
        .collect();
    failure = waiting_rollbacks
        .iter()
        .fold(failure, |failure, problem| failure.because(problem.to_string()));
    let closing_hint = match (rolled_back_project, &rollback_result) {
        (Some(project), Ok(())) => {
            restored::last_line(&status, project, !waiting_rollbacks.is_empty())
        }
        _ => None,
    };
    // Another attempt cannot help with an unfinished import, so its advice replaces the usual one.
    let imports = unfinished_imports(&status, |name| wait.names().any(|it| it == name));
    let hints =
        Vec::from_iter(closing_hint.into_iter().chain(imports.into_iter().map(|it| it.message)));
    if !hints.is_empty() {
        failure = failure.hint(hints.join("\n"));
    }
    if let Err(result) = rollback_result {
        failure = failure.because(format!("the rollback has failed too: {}", result.in_one_line()));
    }
    Err(first_start::explain(failure, &status, wait))
}

/// Returns the failure record if the cluster has rolled this version back.
fn failed_version(
    status: &v1::Status,
    (project, version): (&ProjectName, u64),
) -> Option<v1::FailedVersion> {
    script_of(status, project).failed.filter(|failed| failed.version == version)
}

/// Returns whether the service has failed in a way that a restart may fix. A job that is merely
/// late does not count, because interrupting it could leave a migration half done.
///
/// A service that waits for its data counts too: the data may be back since its last attempt.
pub fn is_worth_a_retry(service: &v1::Service) -> bool {
    use Reason::{Crashing, Exited, NotListening, Starting, UpdateStopped};
    let Condition::Failed(cause) = service.condition() else {
        return lacks_data(service) || !devices_to_retry(service).is_empty();
    };
    matches!(cause.reason, UpdateStopped | Exited | Crashing | Starting | NotListening)
}

/// Returns the names of the devices on which `service` gets another attempt, so that the healthy
/// ones keep running. There are none if its update has stopped, which only a new version repeats.
fn devices_to_retry(service: &v1::Service) -> &[String] {
    let has_stopped =
        service.condition().cause().is_some_and(|it| it.reason == Reason::UpdateStopped);
    match &service.devices {
        Some(devices) if !has_stopped && !service.stopped && service.roll() != Roll::Going => {
            &devices.down
        }
        _ => &[],
    }
}

fn lacks_data(service: &v1::Service) -> bool {
    let Condition::Blocked(cause) = service.condition() else { return false };
    cause.reason == Reason::DataMissing && cause.service == service.name
}

/// Restarts the named services, which have failed, to give them another attempt. Tells `report`
/// about each one, and does not wait for the result.
pub async fn retry(
    client: &mut Client,
    status: &v1::Status,
    names: &[String],
    mut report: impl FnMut(&str),
) -> Result<(), Failure> {
    let mut writes = Vec::new();
    for service in status.services.iter().filter(|service| names.contains(&service.name)) {
        let (name, down) = (&service.name, devices_to_retry(service));
        if down.is_empty() {
            report(&format!("trying {} again", shown(name)));
            writes.push(Op::ServiceRestart(v1::ServiceName { name: name.clone() }));
            continue;
        }
        report(&format!("trying {} again on {}", shown(name), devices::some_of(down)));
        for node in status.nodes.iter().filter(|node| down.contains(&node.name)) {
            let restart = v1::ServiceOnNode { name: name.clone(), node: node.id.clone() };
            writes.push(Op::ServiceRestartOn(restart));
        }
    }
    client.write_all(writes).await.map(drop).context("cannot try the services again")
}

/// Watches the status until the services in `wait` have settled, and returns the last status.
/// Passes progress messages to `report`, and restarts the failed services that are due for a retry.
///
/// # Errors
/// The rollout fails, or the cluster does not answer. A failed rollout first reports the last log
/// lines of the crashed tasks.
async fn follow(
    client: &mut Client,
    wait: &Wait<'_>,
    report: &mut impl FnMut(&str),
) -> Result<v1::Status, Failure> {
    let mut watch = StatusWatch::default();
    let mut reported = Reported::default();
    let bar = ProgressBar::default();
    loop {
        let status = watch.next(client).await.map_err(unanswered)?;

        // Work out the progress: new messages, and whether the rollout has succeeded or failed. If
        // the cluster has rolled the whole version back, its record says why. Otherwise `compare`
        // examines each service, and leaves out what was reported before.
        let progress = match wait.version.and_then(|version| failed_version(status, version)) {
            Some(v1::FailedVersion { number, service, why: reason, task, .. }) => RolloutProgress {
                failure: Some(
                    Failure::negative(format!(
                        "version {number} has failed at service `{}`",
                        shown(&service)
                    ))
                    .because(within(&reason, &[])),
                ),
                crashed: Vec::from_iter((!task.is_empty()).then_some((service, task))),
                ..RolloutProgress::default()
            },
            None => reported.compare(status, wait, Instant::now()),
        };
        progress.lines.iter().for_each(|line| report(line));

        if let Some(failure) = progress.failure {
            // A task that was refused a volume has no output. The task of the import has the cause.
            let mut crashed = progress.crashed;
            let is_awaited = |name: &String| wait.names().any(|awaited| awaited == name);
            for import in unfinished_imports(status, is_awaited) {
                crashed.retain(|(service, _)| *service != import.service);
                crashed.insert(0, (import.service, import.task));
            }
            let show_logs = async {
                for (service, task) in crashed.iter().take(LISTED_MAX) {
                    last_lines(client, service, task)
                        .await
                        .iter()
                        .flatten()
                        .for_each(|line| report(line));
                }
            };
            with_timeout(LAST_LINES_WITHIN, show_logs).await;
            return Err(failure);
        }
        if progress.settled {
            return Ok(status.clone());
        }

        show_bar(&bar, status, wait);
        if !progress.retries.is_empty() {
            retry(client, status, &progress.retries, &mut *report).await?;

            // Start a new stream, because the old one may still deliver statuses from before the
            // restart.
            watch = StatusWatch::default();
        }
    }
}

/// Returns the last log lines of each first import that did not finish. The status omits them,
/// because monitoring certificates may not read logs.
pub async fn logs_of_unfinished_imports(client: &mut Client, status: &v1::Status) -> String {
    let imports = unfinished_imports(status, |_| true);
    let tasks =
        BTreeMap::from_iter(imports.into_iter().map(|import| (import.task, import.service)));
    let mut text = String::new();
    let read_logs = async {
        for (task, service) in tasks.iter().take(LISTED_MAX) {
            for line in last_lines(client, service, task).await.unwrap_or_default() {
                text += &format!("{line}\n");
            }
        }
    };
    with_timeout(LAST_LINES_WITHIN, read_logs).await;
    text
}

/// Returns the last log lines of `task`, formatted for the terminal, to show why it has failed. If
/// `task` is empty, returns the last lines of each task of `service`. Returns `None` if the log
/// cannot be read.
async fn last_lines(client: &mut Client, service: &str, task: &str) -> Option<Vec<String>> {
    // Task ids have the form `SERVICE.NUMBER`. A database migration that precedes an update runs as
    // a temporary service of its own, which `service_of_migration_job` recognizes by its name. If
    // the task is such a migration, read that service's log instead.
    let migration_job = task
        .rsplit_once('.')
        .map(|(migration_job, _)| migration_job)
        .filter(|migration_job| service_of_migration_job(migration_job).is_some());
    let service = migration_job.unwrap_or(service).into();
    // The service of a particular failed task may be gone already: the cluster removes a failed
    // migration, and also a service that a failed deploy has added.
    let includes_removed = !task.is_empty();
    let request = v1::LogsRequest {
        service,
        removed: includes_removed,
        task: task.into(),
        tail: SEARCHED_LINES,
        // These lines end up in the logs of CI.
        masks_secrets: true,
        devices_max: if task.is_empty() { LISTED_MAX as u32 } else { 0 },
        ..Default::default()
    };
    let mut stream = client.logs(&request).await.ok()?;
    let mut log = Vec::new();
    while let Ok(Some(line)) = stream.message().await {
        log.push(line);
    }

    // Keep the last lines of each task, and the last failed health check even if it is further
    // back.
    let mut lines_per_task = BTreeMap::new();
    let mut has_failed_check = false;
    let mut lines = Vec::new();
    for line in log.iter().rev() {
        let count = lines_per_task.entry(&line.task).or_insert(0);
        *count += 1;
        let is_last_failed_check =
            !has_failed_check && line.text.starts_with(FAILURE_PREFIX.as_bytes());
        has_failed_check |= is_last_failed_check;
        if *count > LAST_LINES && !is_last_failed_check {
            continue;
        }
        lines.push(plain(&format!(
            "{} | {:.300}",
            shown(&line.task),
            log_text(String::from_utf8_lossy(&line.text).trim_end(), Paint::off())
        )));
    }
    lines.reverse();

    // A task that keeps restarting often prints the same line each time.
    lines.dedup();
    Some(lines)
}

pub(super) fn unanswered(error: CallError) -> Failure {
    error.failure("cannot read the cluster's progress")
}
