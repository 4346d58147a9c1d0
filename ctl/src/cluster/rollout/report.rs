//! Turns the status updates of a rollout into progress lines and a final result.

use super::{KEEPS_TRYING, Wait, is_worth_a_retry, lacks_data, scope::find};
use crate::{
    cluster::mirrors,
    render::devices,
    terminal::{
        compact,
        message::Failure,
        meter::ProgressBar,
        names::{in_condition, shown, within},
        text::{counted, plain},
    },
};
use disco_model::services::{
    condition::{Cause, Condition, Reason, WaitOwner},
    migration::migration_name,
    service::service_of_one_off,
    task_note::TaskNote,
};
use proto::{
    states::{NodeState, Roll, TaskState},
    v1,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// How long to wait before printing why a service is not ready, and between two such reasons.
const REASON_AFTER: Duration = Duration::from_secs(2);
/// The same for compact output, where the progress bar already shows that the wait goes on.
const COMPACT_REASON_AFTER: Duration = Duration::from_secs(15);
/// An error names at most this many services, one per line.
pub(super) const LISTED_MAX: usize = 10;

/// The progress that was reported so far.
#[derive(Default)]
pub(super) struct Reported {
    services: BTreeMap<String, Awaited>,
    /// The unchanged services that were already retried, or seen updating, during this wait.
    tried: BTreeSet<String>,
}

/// What the wait has seen of one service.
struct Awaited {
    /// The version whose update is awaited. If another one replaces it, the wait fails.
    version: Option<u64>,
    /// Whether the service has been meant to run during the wait, so that a stop is a failure.
    was_active: bool,
    /// The last line about its progress.
    line: String,
    /// For a service on many devices: how many tenths were updated at that line, and whether the
    /// update went on.
    step: Option<(u32, bool)>,
    printed_backup_messages: BTreeSet<String>,
    /// The last reason for the wait that was printed.
    last_reason: String,
    /// The start of the interval during which no further reason is printed.
    quiet_since: Instant,
    /// The id of a task that has crashed, remembered because a rollback removes it from the status.
    /// It is empty if the rollout has a problem, but no status showed the task.
    crashed: Option<String>,
}

/// What follows from one status: the messages to print, and whether and how the wait ends.
#[derive(Default)]
pub(super) struct RolloutProgress {
    pub lines: Vec<String>,
    pub settled: bool,
    pub failure: Option<Failure>,
    /// The services that have failed, each with a task whose log may say why.
    pub crashed: Vec<(String, String)>,
    /// The services to restart before the next status is read.
    pub retries: Vec<String>,
}

impl Reported {
    /// Evaluates a new status for the services in `wait`. Returns the progress messages that are
    /// new since the last call, and whether the wait has succeeded, has failed or needs restarts.
    ///
    /// One failed service does not end the wait while others are still progressing. At the end, a
    /// single error covers all services that do not run.
    pub(super) fn compare(
        &mut self,
        status: &v1::Status,
        wait: &Wait,
        now: Instant,
    ) -> RolloutProgress {
        let mut progress =
            RolloutProgress { retries: self.retries(status, wait), ..RolloutProgress::default() };
        if !progress.retries.is_empty() {
            // The restarts give new versions to these services, and to those that restart with
            // them. Forget the awaited versions, so that this does not count as a superseded
            // update. Keep only those that have been superseded already.
            self.services.retain(|name, awaited| {
                find(status, name).is_some_and(|service| awaited.is_replaced(service))
            });
            return progress;
        }

        let mut failed = Vec::new();
        let mut interrupted = Vec::new();
        let mut is_any_progressing = false;
        for name in wait.names() {
            // When a service is first seen, remember which version of it is being rolled out, if
            // any.
            let service = find(status, name);
            let updating = service
                .filter(|service| wait.changed.contains(name) || service.roll() == Roll::Going);
            let version = updating.map(|service| service.version);
            let awaited =
                self.services.entry(name.clone()).or_insert_with(|| Awaited::new(version, now));
            let is_active = service.is_some_and(|service| !service.stopped);
            awaited.was_active |= is_active || wait.must_run.contains(name);
            // A temporary service is removed when its work is done.
            let is_needed = !wait.optional.contains(name) && service_of_one_off(name).is_none();
            if awaited.was_active && !is_active && is_needed {
                interrupted.push(interruption(name, service));
            }
            let Some(service) = service else {
                awaited.tell(&mut progress, format!("{} was removed", shown(name)));
                continue;
            };
            if wait.follows_new_versions {
                awaited.version = Some(service.version);
            }
            awaited.record_backups_and_crashes(&mut progress, service);

            let failure = match service.condition() {
                _ if awaited.is_replaced(service) => replaced(service),
                Condition::Blocked(cause)
                    if may_update_later(service, &cause, status, wait)
                        || waits_for_absent_device(service, status) =>
                {
                    awaited.count(&mut progress, service, status);
                    continue;
                }
                Condition::Ready | Condition::Stopped => {
                    // Say nothing about a service that was fine all along.
                    if awaited.version.is_some() || !awaited.line.is_empty() {
                        awaited.count(&mut progress, service, status);
                    }
                    continue;
                }
                Condition::Progressing(cause) => {
                    awaited.count(&mut progress, service, status);
                    awaited.explain(&mut progress, service, &cause, status, now);
                    is_any_progressing = true;
                    continue;
                }
                Condition::Blocked(cause) | Condition::Failed(cause) => {
                    not_running(service, &cause, status)
                }
            };
            awaited.tell(&mut progress, failure.what().to_owned());
            if !wait.optional.contains(name) {
                failed.push((service, failure));
            }
        }

        if !is_any_progressing {
            for service in wait.names().filter_map(|name| find(status, name)) {
                if !(wait.is_restart && service.devices.is_some()) {
                    progress.lines.extend(what_is_left(service, status));
                }
            }
            self.conclude(&mut progress, &failed, wait);
            progress.failure = progress.failure.take().or_else(|| combined(interrupted));
            progress.failure = progress.failure.take().or_else(|| ran_nowhere(status, wait));
            progress.settled = progress.failure.is_none();
        }
        progress
    }

    /// Writes the rollout's final result into `progress`, once no awaited service is progressing
    /// any more. `failed` has the services that have failed, with their errors. `wait` describes
    /// what the command was waiting for.
    ///
    /// Sets `failure` to one combined error, and lists the crashed tasks so that their logs can be
    /// shown.
    fn conclude(
        &self,
        progress: &mut RolloutProgress,
        failed: &[(&v1::Service, Failure)],
        wait: &Wait,
    ) {
        let names = failed.iter().map(|(service, _)| &service.name);
        progress.crashed = names
            .filter_map(|name| Some((name.clone(), self.services[name].crashed.clone()?)))
            .collect();
        progress.failure = result(failed, wait);
        // In compact output, do not print a line that the error is about to repeat.
        if compact::is_on()
            && let Some(failure) = &progress.failure
        {
            progress.lines.retain(|line| line != failure.what());
        }
    }

    /// Returns the failed services to restart now, among those that the command has not changed.
    /// Each gets at most one attempt per wait, and only if `wait.retries` is set. An update that is
    /// in progress during the wait counts as that attempt, unless it waits for missing data.
    fn retries(&mut self, status: &v1::Status, wait: &Wait) -> Vec<String> {
        let mut to_restart = Vec::new();
        for service in wait.unchanged.iter().filter_map(|name| find(status, name)) {
            if service.roll() == Roll::Going && !lacks_data(service) {
                self.tried.insert(service.name.clone());
            } else if wait.retries
                && is_worth_a_retry(service)
                && self.tried.insert(service.name.clone())
            {
                to_restart.push(service.name.clone());
            }
        }
        to_restart
    }
}

impl Awaited {
    fn new(version: Option<u64>, now: Instant) -> Awaited {
        Awaited {
            version,
            was_active: false,
            line: String::new(),
            step: None,
            printed_backup_messages: BTreeSet::new(),
            last_reason: String::new(),
            quiet_since: now,
            crashed: None,
        }
    }

    fn is_replaced(&self, service: &v1::Service) -> bool {
        self.version.is_some_and(|version| version != service.version)
    }

    /// Adds `line` to the progress messages, unless it equals the last line about this service.
    fn tell(&mut self, progress: &mut RolloutProgress, line: String) {
        if self.line != line {
            self.line.clone_from(&line);
            progress.lines.push(line);
        }
    }

    /// Reports the service's task count. In compact output the progress bar does that, unless the
    /// service is stopped.
    fn count(
        &mut self,
        progress: &mut RolloutProgress,
        service: &v1::Service,
        status: &v1::Status,
    ) {
        // Of many devices, report each tenth.
        if service.devices.as_ref().is_some_and(|_| service.desired as usize > devices::LISTED_MAX)
        {
            let tenth = Progress::of(service, &status.nodes).new * 10 / service.desired;
            let step = Some((tenth, service.roll() == Roll::Going));
            if std::mem::replace(&mut self.step, step) == step {
                return;
            }
        }
        if !compact::is_on() || service.stopped {
            self.tell(progress, line(service, status));
        }
    }

    /// Reports each new message about the backups that precede the service's update. Also remembers
    /// which task has crashed, so that its log can be shown if the rollout fails. That may be a
    /// task of the service, or of its migration, the job that runs before the update.
    fn record_backups_and_crashes(
        &mut self,
        progress: &mut RolloutProgress,
        service: &v1::Service,
    ) {
        let is_updating = service.roll() == Roll::Going;
        let backup_messages = &service.copy_notes;
        for message in backup_messages {
            if is_updating && self.printed_backup_messages.insert(message.clone()) {
                progress.lines.push(plain(&format!("{}: {message}", shown(&service.name))));
            }
        }

        // Look only at tasks of the awaited version, or of the current one if none is awaited.
        let version = self.version.unwrap_or(service.version);
        let crashed =
            service.tasks.iter().find(|task| task.version == version && has_crashed(task));
        let has_update_problem = !service.roll_problem.is_empty();
        if !service.failed_migration.is_empty() {
            self.crashed = Some(service.failed_migration.clone());
        } else if let Some(task) = crashed {
            self.crashed = Some(task.id.clone());
        } else if has_update_problem && self.crashed.is_none() {
            // The update has a problem, but no crashed task is listed. The task may have been
            // removed between two status updates. Record an empty id, which stands for an unknown
            // task.
            self.crashed = Some(String::new());
        }
    }

    /// Reports why the service `name` is not ready yet. The reason is `cause`, unless the service
    /// waits for a mirrored volume, one that is replicated to a second node. To limit noise, a
    /// reason is printed only if it is new and some time has passed since the previous one, or
    /// since the wait began.
    fn explain(
        &mut self,
        progress: &mut RolloutProgress,
        service: &v1::Service,
        cause: &Cause,
        status: &v1::Status,
        now: Instant,
    ) {
        let name = service.name.as_str();
        // Messages about a starting or downloading task already begin with the task's name.
        let names_its_task =
            cause.service == name && matches!(cause.reason, Reason::Starting | Reason::Fetching);
        let reason = match mirrors::why_waiting(status, name) {
            Some(mirror_reason) => mirror_reason,
            None if cause.message.is_empty() => return,
            None if names_its_task => in_condition(&cause.message, service),
            None => format!("{}: {}", shown(name), in_condition(&cause.message, service)),
        };

        // Compact output has a progress bar, which already shows an image download. Restart the
        // quiet interval, so that no reason is printed during the download.
        if compact::is_on() && find(status, &cause.service).is_some_and(is_downloading_image) {
            self.quiet_since = now;
        }
        let min_interval = if compact::is_on() { COMPACT_REASON_AFTER } else { REASON_AFTER };
        // A server error can keep the command waiting until the deadline, so say it at once.
        let is_due =
            now - self.quiet_since >= min_interval || service.tasks.iter().any(has_server_error);
        if reason != self.last_reason && is_due {
            progress.lines.push(plain(&reason));
            self.last_reason = reason;
            self.quiet_since = now;
        }
    }
}

/// Combines the failures of the awaited services into one error, or returns `None` if there are
/// none. A service that only waits for a failed dependency is listed under that dependency's error.
fn result(failed: &[(&v1::Service, Failure)], wait: &Wait) -> Option<Failure> {
    let waits_for = |dependent: &v1::Service, dependency: &v1::Service| {
        dependent.name != dependency.name
            && dependent.condition().cause().is_some_and(|cause| cause.service == dependency.name)
    };
    let failed_services = || failed.iter().map(|(service, _)| *service);
    let mut root_failures = Vec::new();
    for (service, failure) in failed {
        let has_failed_dependency =
            failed_services().any(|dependency| waits_for(service, dependency));
        if has_failed_dependency {
            continue;
        }
        let dependents = failed_services().filter(|dependent| waits_for(dependent, service));
        let lines = dependents.map(|dependent| {
            format!("{} waits for {}", shown(&dependent.name), shown(&service.name))
        });
        root_failures.push(lines.take(LISTED_MAX).fold(failure.clone(), Failure::because));
    }
    let failure = combined(root_failures)?;

    // If only services that the new version leaves unchanged have failed, say that the apply itself
    // has worked.
    let has_changed_service_failed =
        failed.iter().any(|(service, _)| wait.changed.contains(&service.name));
    let has_applied_a_version = wait.version.is_some();
    if !has_applied_a_version || has_changed_service_failed {
        return Some(failure);
    }
    Some(
        failure.inside(
            "your changes were applied, but a service that they do not change does not run",
        ),
    )
}

/// Whether the command can succeed although `service` is blocked by `cause`, because only absent
/// nodes lack its version. That version must work on a present node. If the service runs on every
/// node and all of them are absent, it is enough that another changed service works, unless the
/// service has only one node.
fn may_update_later(
    service: &v1::Service,
    cause: &Cause,
    status: &v1::Status,
    wait: &Wait,
) -> bool {
    let works = |service: &v1::Service| {
        service.roll() == Roll::Done && Progress::of(service, &status.nodes).new > 0
    };
    let is_fleet_absent = service.desired == 0 && service.late_nodes > 1;
    let mut changed = wait.changed.iter().filter_map(|name| find(status, name));
    cause.reason.owner() == WaitOwner::AbsentNode
        && (works(service) || (is_fleet_absent && changed.any(works)))
}

/// Whether `service` is blocked only because it, or a service that it needs, is placed on a device
/// that is absent.
pub fn waits_for_absent_device(service: &v1::Service, status: &v1::Status) -> bool {
    let Condition::Blocked(cause) = service.condition() else { return false };
    cause.reason.owner() == WaitOwner::AbsentNode
        && find(status, &cause.service).is_some_and(|culprit| culprit.devices.is_some())
}

/// Returns the lines that say which nodes lack the version of `service` when the wait ends.
fn what_is_left(service: &v1::Service, status: &v1::Status) -> Vec<String> {
    let name = shown(&service.name);
    let mut lines = devices::left_behind(service);
    if service.devices.is_none() && service.late_nodes > 0 {
        let nodes = counted(service.late_nodes as usize, "absent node");
        lines.push(format!("{name}: {nodes} will update later"));
    }
    if lines.is_empty() && service.roll() == Roll::Going && waits_for_absent_device(service, status)
    {
        lines.push(format!("{name} waits for an absent device, and will update later"));
    }
    lines
}

/// Returns an error if no changed service has run its new version, because all their devices are
/// absent or lack the label of `update.only`. Nothing is known about that version then.
fn ran_nowhere(status: &v1::Status, wait: &Wait) -> Option<Failure> {
    let has_not_run = |service: &&v1::Service| {
        let has_no_device = |it: &v1::DeviceProgress| it.updated == 0 && it.behind > 0;
        waits_for_absent_device(service, status) && service.roll() == Roll::Going
            || service.devices.as_ref().is_some_and(has_no_device)
    };
    let changed = || wait.changed.iter().filter_map(|name| find(status, name));
    let first = changed().find(|service| !service.stopped)?;
    if wait.may_run_nowhere || !changed().filter(|it| !it.stopped).all(|it| has_not_run(&it)) {
        return None;
    }
    let failure = Failure::negative(format!(
        "the new version of service `{}` has run nowhere yet",
        shown(&first.name)
    ));
    Some(match &first.devices {
        Some(it) if it.excluded > 0 && it.excluded == it.behind => failure
            .because(format!("none of its devices has the label {}", plain(&it.only)))
            .hint("correct `update.only`, or give a device that label with `disco node set`"),
        Some(it) if !it.stalled.is_empty() => failure
            .because(format!("its update has stalled on {}", devices::some_of(&it.stalled)))
            .hint(KEEPS_TRYING),
        Some(it) if it.absent < it.behind - it.excluded => failure
            .because("its devices wait for another service, or the update has failed there")
            .hint(KEEPS_TRYING),
        _ => failure
            .because("its devices are absent")
            .hint("the version stays deployed, and the first device that returns tries it"),
    })
}

/// Whether one of the service's tasks reports the progress of an image download.
fn is_downloading_image(service: &v1::Service) -> bool {
    service.tasks.iter().any(|task| task.fetched.is_some())
}

fn has_server_error(task: &v1::Task) -> bool {
    let note = task.note.as_ref().and_then(|note| TaskNote::read(&note.into()));
    matches!(note, Some(TaskNote::ServerError { .. }))
}

fn has_crashed(task: &v1::Task) -> bool {
    task.restarts > 0 || task.wanted && task.is(TaskState::Failed)
}

/// Combines several failures into one error. A single failure is returned unchanged.
fn combined(mut failed: Vec<Failure>) -> Option<Failure> {
    if failed.len() < 2 {
        return failed.pop();
    }
    let mut error =
        Failure::negative(format!("{} services do not run as they should", failed.len()));
    for failure in failed.iter().take(LISTED_MAX) {
        error = error.because(failure.in_one_line());
    }
    if failed.len() > LISTED_MAX {
        error = error.because(format!("and {} more", failed.len() - LISTED_MAX));
    }
    Some(error.hint("`disco service inspect` and `disco logs` show the details of each"))
}

/// Returns the name to give `disco logs` to see why `service` has failed: that of its migration job
/// if the migration failed, or else its own.
fn log_source(service: &v1::Service) -> String {
    if service.failed_migration.is_empty() {
        shown(&service.name)
    } else {
        migration_name(&service.name)
    }
}

/// Returns the error for the service `name`, which was stopped or removed during the wait.
fn interruption(name: &str, service: Option<&v1::Service>) -> Failure {
    let short = shown(name);
    let Some(service) = service else {
        return Failure::negative(format!(
            "service `{short}` was removed while this command waited"
        ))
        .hint("`disco events` shows who has removed it, and `disco up` deploys it again");
    };
    let by = match service.stopped_by.as_str() {
        "" => String::new(),
        login => format!(" by {}", plain(login)),
    };
    Failure::negative(format!("service `{short}` was stopped{by} while this command waited"))
        .hint(format!("`disco start {name}` starts it"))
}

/// Returns the error for a service that has got another version than the awaited one. Either the
/// cluster has rolled the update back, or somebody has changed the service again.
fn replaced(service: &v1::Service) -> Failure {
    let name = shown(&service.name);
    if service.roll_problem.is_empty() {
        return Failure::negative(format!("the update of service `{name}` was superseded"))
            .because("another change of the service has replaced it")
            .hint(
                "`disco status` shows the newer update, and `disco plan` shows whether your files \
                 differ from it",
            );
    }
    Failure::negative(format!("the update of service `{name}` has failed"))
        .because(format!("the service was rolled back: {}", within(&service.roll_problem, &[])))
        .hint(format!("`disco logs {}` shows the output of its tasks", log_source(service)))
}

/// Returns the error for a service that is blocked, has failed or has timed out, with a hint on
/// what to do. `cause` may lie in a dependency, and the hint is then about that dependency.
fn not_running(service: &v1::Service, cause: &Cause, status: &v1::Status) -> Failure {
    let culprit = find(status, &cause.service).unwrap_or(service);
    let name = shown(&culprit.name);
    // If the service's migration job has failed, the useful log is that of the job.
    let log_source = log_source(culprit);
    if cause.reason == Reason::UpdateStopped && culprit.name == service.name {
        let has_old_tasks = Progress::of(service, &status.nodes).old > 0 && service.running > 0;
        let old_tasks_note =
            if has_old_tasks { "tasks of older versions keep running; " } else { "" };
        return Failure::negative(format!("the update of service `{name}` stopped"))
            .because(in_condition(&cause.message, service))
            .hint(format!(
                "{old_tasks_note}`disco logs {log_source}` shows the output of the new task, `disco \
                 service restart {name}` tries again, `disco apply --rollback` undoes the last apply"
            ));
    }
    let mut failure =
        Failure::negative(format!("service `{}` does not run as declared", shown(&service.name)))
            .because(line(service, status));
    if !cause.message.is_empty() {
        failure = failure.because(in_condition(&cause.message, service));
    }
    if is_worth_a_retry(culprit) && !lacks_data(culprit) {
        failure.hint(format!(
            "`disco logs {log_source}` shows its output, `disco service restart {name}` tries again"
        ))
    } else if cause.reason.owner() == WaitOwner::AbsentNode && service.roll() == Roll::Going {
        failure.hint("the new version stays deployed, and its update goes on when the node returns")
    } else if cause.reason == Reason::DependencyIdle {
        failure.hint("`disco start NAME` starts a stopped service, and `disco up` starts a service together with those that it needs")
    } else {
        failure.hint(KEEPS_TRYING)
    }
}

/// Returns the progress line for a service: its task counts, or that it waits for its migration job
/// (`update.before`).
fn line(service: &v1::Service, status: &v1::Status) -> String {
    if service.roll() == Roll::Going && find(status, &migration_name(&service.name)).is_some() {
        return format!("{} waits for `update.before`", shown(&service.name));
    }
    Progress::of(service, &status.nodes).line(service)
}

/// Shows the progress of the slowest image download on the bar. If nothing is downloading, shows
/// how many tasks are ready, and which services are still awaited.
pub(super) fn show_bar(bar: &ProgressBar, status: &v1::Status, wait: &Wait) {
    let services = || wait.names().filter_map(|name| find(status, name));
    let downloads = services().flat_map(|service| {
        service.tasks.iter().filter_map(|task| Some((task.fetched?, &service.image_name)))
    });
    match downloads.min() {
        Some((percent, image)) => {
            bar.show(&format!("fetching {image}"), Some((percent.into(), 100)))
        }
        None => {
            let ready: u32 =
                services().map(|service| Progress::of(service, &status.nodes).new).sum();
            let desired: u32 = services().map(|service| service.desired).sum();
            let pending = services()
                .filter(|service| matches!(service.condition(), Condition::Progressing(_)));
            let pending = Vec::from_iter(pending.map(|service| shown(&service.name))).join(", ");
            bar.show(&format!("{ready} of {desired} tasks ready; waiting for {pending}"), None);
        }
    }
}

/// The numbers of a line of progress.
#[derive(Debug, PartialEq, Eq)]
struct Progress {
    /// Healthy tasks of the newest version, including those that have ended as intended.
    new: u32,
    /// How many of the `new` tasks have ended.
    ended: u32,
    /// Wanted tasks of older versions, except those on lost nodes.
    old: u32,
    /// Tasks that are no longer wanted and have not ended yet, except those on lost nodes.
    ending: u32,
}

impl Progress {
    /// Counts the tasks of `service` by their part in the update. `nodes` says which nodes are
    /// lost.
    ///
    /// A task is `wanted` unless the cluster has decided to stop it.
    fn of(service: &v1::Service, nodes: &[v1::Node]) -> Progress {
        let count = |predicate: &dyn Fn(&v1::Task) -> bool| {
            u32::try_from(service.tasks.iter().filter(|task| predicate(task)).count())
                .unwrap_or(u32::MAX)
        };
        let lost = nodes.iter().filter(|node| node.is(NodeState::Lost));
        let lost = BTreeSet::from_iter(lost.map(|node| &node.id));
        let is_on_lost_node = |task: &v1::Task| lost.contains(&task.node);
        Progress {
            new: count(&|task| task.wanted && task.version == service.version && task.healthy()),
            // A subset of `new`: a task that has exited as intended, like a job, counts as healthy.
            ended: count(&|task| {
                task.wanted
                    && task.version == service.version
                    && task.healthy()
                    && task.is(TaskState::Exited)
            }),
            old: count(&|task| {
                task.wanted && task.version != service.version && !is_on_lost_node(task)
            }),
            ending: count(&|task| task.is_ending(nodes)),
        }
    }

    /// Returns a line like `web 2/3 running, 1 of the previous version`.
    ///
    /// `self.new` counts the tasks of the new version. It includes those that have completed
    /// successfully (`self.ended`), which are shown separately and not as running.
    fn line(&self, service: &v1::Service) -> String {
        let name = shown(&service.name);
        if service.stopped {
            return format!("{name} is stopped; `disco start` starts it");
        }
        if !service.schedule.is_empty() {
            return format!("{name} has a schedule: {}", service.schedule);
        }
        let count_suffix = |count: u32, label: &str| {
            if count == 0 { String::new() } else { format!(", {count} {label}") }
        };
        let old = count_suffix(self.old, "of the previous version");
        let ending = count_suffix(self.ending, "stopping");
        let ended = count_suffix(self.ended, "completed");
        format!("{name} {}/{} running{ended}{old}{ending}", self.new - self.ended, service.desired)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    fn changed(names: &[&str]) -> Wait<'static> {
        Wait { changed: names.iter().map(|name| (*name).into()).collect(), ..Wait::default() }
    }

    impl Reported {
        /// For a wait for `web`.
        fn look(&mut self, status: &v1::Status, now: Instant) -> RolloutProgress {
            self.compare(status, &changed(&["web"]), now)
        }
    }

    fn cause(service: &str, reason: Reason, message: &str) -> Cause {
        Cause { service: service.into(), reason, message: message.into() }
    }

    fn status_of(services: &[(&str, &Condition)]) -> v1::Status {
        let service = |(name, condition): &(&str, &Condition)| v1::Service {
            condition: Some((*condition).clone().into()),
            ..samples::service(name, 1, "done", &[])
        };
        v1::Status { services: services.iter().map(service).collect(), ..samples::status() }
    }

    #[test]
    fn absent_devices_fail_a_deploy_only_if_it_has_run_nowhere() {
        for (updated, absent, excluded, line, cause) in [
            (2, 3, 0, "web: 3 absent devices will update later", ""),
            (0, 3, 0, "web: 3 absent devices will update later", "its devices are absent"),
            (0, 0, 3, "leaves out 3 devices", "none of its devices has the label ring=test"),
        ] {
            let mut status = status_of(&[("web", &Condition::Ready)]);
            let only = "ring=test".into();
            status.services[0].devices = Some(v1::DeviceProgress {
                updated,
                behind: 3,
                absent,
                excluded,
                only,
                ..Default::default()
            });
            let seen = Reported::default().look(&status, Instant::now());
            assert!(seen.lines.concat().contains(line), "{:?}", seen.lines);
            let error = seen.failure.map(|it| it.in_one_line()).unwrap_or_default();
            assert!(error.contains(cause) && seen.settled == cause.is_empty(), "{error}");
        }
    }

    #[test]
    fn a_stop_or_a_removal_during_the_wait_is_a_failure_but_an_earlier_stop_is_none() {
        let starting = Condition::Progressing(cause("web", Reason::Starting, ""));
        let mut stopped = status_of(&[("web", &Condition::Stopped)]);
        (stopped.services[0].stopped, stopped.services[0].stopped_by) = (true, "anna".into());
        let now = Instant::now();

        for (status, text) in [(&stopped, "was stopped by anna"), (&status_of(&[]), "was removed")]
        {
            let expected = format!("service `web` {text} while this command waited");
            let (wait, mut reported) = (changed(&["web"]), Reported::default());
            reported.compare(&status_of(&[("web", &starting)]), &wait, now);
            let seen = reported.compare(status, &wait, now);
            assert_eq!((seen.settled, seen.failure.expect("it fails").what()), (false, &*expected));

            assert!(Reported::default().compare(status, &wait, now).settled);
            let wait = Wait { must_run: vec!["web".into()], ..wait };
            assert!(Reported::default().compare(status, &wait, now).failure.is_some());
        }
    }

    #[test]
    fn a_wait_after_a_failover_follows_each_attempt_to_the_final_result() {
        let retrying = Condition::Progressing(cause("web", Reason::Migrating, "it has failed"));
        let failed = Condition::Failed(cause("web", Reason::UpdateStopped, "it has failed"));
        let wait = Wait { follows_new_versions: true, ..changed(&["web"]) };

        for (last, succeeds) in [(Condition::Ready, true), (failed, false)] {
            let mut reported = Reported::default();
            let results =
                [(1, &retrying), (2, &retrying), (3, &last)].map(|(version, condition)| {
                    let mut status = status_of(&[("web", condition)]);
                    status.services[0].version = version;
                    let seen = reported.compare(&status, &wait, Instant::now());
                    (seen.settled, seen.failure.is_some())
                });
            assert_eq!(results, [(false, false), (false, false), (succeeds, !succeeds)]);
        }
    }

    #[test]
    fn an_update_is_reported_step_by_step_until_the_last_old_task_has_ended() {
        let mut status = samples::status();
        let mut reported = Reported::default();
        let steps = [
            (
                "going",
                [("running", 1, true), ("running", 1, true), ("pending", 2, true)],
                "web 0/2 running, 2 of the previous version",
            ),
            (
                "going",
                [("running", 1, true), ("stopping", 1, false), ("running", 2, true)],
                "web 1/2 running, 1 of the previous version, 1 stopping",
            ),
            (
                "done",
                [("running", 2, true), ("stopping", 1, false), ("running", 2, true)],
                "web 2/2 running, 1 stopping",
            ),
        ];
        for (roll, tasks, line) in steps {
            status.services = vec![samples::service("web", 2, roll, &tasks)];
            status.services[0].condition =
                Some(Condition::Progressing(cause("web", Reason::Ending, "")).into());
            let seen = reported.look(&status, Instant::now());
            assert_eq!(
                (seen.lines, seen.settled, seen.failure),
                (vec![line.to_owned()], false, None)
            );
        }
        status.services =
            vec![samples::service("web", 2, "done", &[("running", 2, true), ("exited", 2, true)])];
        let seen = reported.look(&status, Instant::now());
        assert_eq!(
            (seen.lines, seen.settled),
            (vec!["web 1/2 running, 1 completed".to_owned()], true)
        );
        let mut service = samples::service(
            "web",
            2,
            "done",
            &[("running", 2, true), ("exited", 2, true), ("stopping", 2, false)],
        );
        service.tasks[2].node = status.nodes[1].id.clone();
        status.services = vec![service];
        assert_eq!(status.nodes[1].state, "lost");
        assert!(
            reported.look(&status, Instant::now()).settled,
            "tasks on a lost node must not count"
        );
    }

    #[test]
    fn a_stopped_or_rolled_back_update_ends_the_wait_with_the_reason() {
        let mut status = samples::status();
        let mut reported = Reported::default();
        let mut service =
            samples::service("web", 2, "stopped", &[("running", 1, true), ("running", 1, true)]);
        service.roll_problem = "task web.7 on n1 did not stay up: exit 3".into();
        let stopped = cause("web", Reason::UpdateStopped, &service.roll_problem);
        service.condition = Some(Condition::Failed(stopped).into());
        status.services = vec![service.clone()];
        let failure =
            reported.look(&status, Instant::now()).failure.expect("the rollout has stopped");
        assert_eq!(
            failure.in_one_line(),
            "the update of service `web` stopped: task web.7 on n1 did not stay up: exit 3"
        );
        (service.version, service.roll) = (3, "going".into());
        status.services = vec![service];
        let failure = reported
            .look(&status, Instant::now())
            .failure
            .expect("another version has replaced it");
        let expected = "the update of service `web` has failed: the service was rolled back: task \
                        web.7 on n1 did not stay up: exit 3";
        assert_eq!(failure.in_one_line(), expected);
    }

    #[test]
    fn the_wait_lasts_as_long_as_a_service_is_progressing() {
        let wait = changed(&["web", "api", "big"]);
        let web = Condition::Failed(cause("web", Reason::UpdateStopped, "exit 3"));
        let big = Condition::Blocked(cause("big", Reason::Unplaced, "no node has 1 TiB free"));
        let api = Condition::Progressing(cause("api", Reason::Starting, ""));
        let status = status_of(&[("web", &web), ("api", &api), ("big", &big)]);
        let mut reported = Reported::default();
        let start = Instant::now();
        assert_eq!(
            reported.compare(&status, &wait, start).lines[0],
            "the update of service `web` stopped"
        );
        let seen = reported.compare(&status, &wait, start + Duration::from_secs(3_600));
        assert_eq!((seen.lines, seen.settled, seen.failure), (vec![], false, None));
        let status = status_of(&[("web", &web), ("api", &Condition::Ready), ("big", &big)]);
        assert_eq!(
            reported.compare(&status, &wait, start).failure.expect("two do not run").in_one_line(),
            "2 services do not run as they should: the update of service `web` stopped: exit 3: \
             service `big` does not run as declared: big 0/1 running: no node has 1 TiB free"
        );
    }

    #[test]
    fn an_unchanged_service_that_has_failed_gets_one_attempt_and_is_not_blamed_on_the_change() {
        let project = disco_model::projects::project::ProjectName::FIRST;
        let unchanged = vec!["db".into(), "api".into()];
        let wait =
            Wait { version: Some((&project, 7)), unchanged, retries: true, ..changed(&["web"]) };
        let crash = cause("db", Reason::Crashing, "exit 3");
        let status = status_of(&[
            ("web", &Condition::Ready),
            ("db", &Condition::Failed(crash.clone())),
            ("api", &Condition::Blocked(crash)),
        ]);
        let mut reported = Reported::default();
        let seen = reported.compare(&status, &wait, Instant::now());
        assert_eq!((seen.retries, seen.failure), (vec!["db".to_owned()], None));
        assert_eq!(
            reported
                .compare(&status, &wait, Instant::now())
                .failure
                .expect("db fails")
                .in_one_line(),
            "your changes were applied, but a service that they do not change does not run: service \
             `db` does not run as declared: db 0/1 running: exit 3: api waits for db"
        );
        let late = status_of(&[("db", &Condition::Failed(cause("db", Reason::JobRuns, "")))]);
        assert!(Reported::default().compare(&late, &wait, Instant::now()).retries.is_empty());
    }

    #[test]
    fn absent_nodes_fail_a_wait_only_if_nothing_has_run_or_a_service_has_no_other_node() {
        let absent = Condition::Blocked(cause("page", Reason::NodeLost, "it waits for n2"));
        for (names, late_nodes, succeeds) in
            [(&["page", "hub"][..], 2, true), (&["page", "hub"], 1, false), (&["page"], 2, false)]
        {
            let mut status = status_of(&[]);
            let mut hub = samples::service("hub", 1, "done", &[("running", 2, true)]);
            hub.condition = Some(Condition::Ready.into());
            let mut page = samples::service("page", 0, "going", &[]);
            (page.condition, page.late_nodes) = (Some(absent.clone().into()), late_nodes);
            status.services = vec![page, hub];

            let seen = Reported::default().compare(&status, &changed(names), Instant::now());
            assert_eq!((seen.settled, seen.failure.is_none()), (succeeds, succeeds), "{names:?}");
            let expected = format!("page: {late_nodes} absent node");
            assert!(seen.lines.iter().any(|line| line.starts_with(&expected)), "{:?}", seen.lines);
        }
    }

    #[test]
    fn an_earlier_update_that_waits_for_data_gets_one_attempt() {
        let wait = Wait { unchanged: vec!["db".into()], retries: true, ..Wait::default() };
        let updating = |condition: Condition| {
            let mut status = status_of(&[]);
            status.services = vec![samples::service("db", 1, "going", &[])];
            status.services[0].condition = Some(condition.into());
            status
        };
        let starting = updating(Condition::Progressing(cause("db", Reason::Starting, "")));
        let waiting = updating(Condition::Blocked(cause("db", Reason::DataMissing, "")));

        for (statuses, expected) in
            [([&waiting, &waiting], [1, 0]), ([&starting, &waiting], [0, 0])]
        {
            let mut reported = Reported::default();
            assert_eq!(statuses.map(|status| reported.retries(status, &wait).len()), expected);
        }
    }

    #[test]
    fn a_late_service_says_why_and_a_download_is_progress() {
        let mut status = samples::status();
        let start = Instant::now();
        let mut reported = Reported::default();
        status.services = vec![samples::service("web", 1, "done", &[("starting", 2, true)])];
        for (second, reason, message, expected) in [
            (0, Reason::Fetching, "web.1 fetches the image: 0 %", Some("web 0/1 running")),
            (1, Reason::Fetching, "web.1 fetches the image: 10 %", None),
            (100, Reason::Fetching, "web.1 fetches: 20 %", Some("web.1 fetches: 20 %")),
            (200, Reason::Fetching, "web.1 fetches: 90 %", Some("web.1 fetches: 90 %")),
            (210, Reason::Starting, "web.1: no table", Some("web.1: no table")),
            (220, Reason::Starting, "web.1: no table", None),
        ] {
            status.services[0].condition =
                Some(Condition::Progressing(cause("web", reason, message)).into());
            let seen = reported.look(&status, start + Duration::from_secs(second));
            assert_eq!(
                (seen.lines, seen.failure),
                (Vec::from_iter(expected.map(str::to_owned)), None),
                "after {second} s"
            );
        }
    }
}
