//! Waits until services run as declared, and reports the progress. The cluster does the work; this
//! code only watches.

use crate::{
    cluster::{
        client::{CallError, Client},
        status_watch::StatusWatch,
    },
    compat::status::is_healthy,
    terminal::{
        message::{Exit, Failure},
        meter::ProgressBar,
        text::plain,
    },
};
use disco_model::{
    problem::Problem,
    projects::project::ProjectName,
    services::{
        migration::{migrated_by, migration_name},
        service::single_of,
    },
};
use proto::{v1, with_timeout};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// If there is no progress for this long, the wait ends with an error. The cluster continues by
/// itself.
pub const STILL_MAX: Duration = Duration::from_secs(120);
/// The shorter time limit that applies if no node has room for the missing tasks. Waiting longer
/// seldom helps, because an administrator has to free resources or add a node.
pub(super) const UNPLACED_MAX: Duration = Duration::from_secs(5);
/// How long the leader may take to load new modules. The limit is long because the leader may be
/// busy with other hooks of cluster.js. If the leader changes, the new leader loads the modules
/// from the beginning.
const LOADED_MAX: Duration = Duration::from_secs(90);
/// A service that is quicker than this needs no reason for the wait. After a reason, the next one
/// comes no sooner than this either.
const REASON_AFTER: Duration = Duration::from_secs(2);
/// How many lines of a crashed task are shown, and how long the nodes may take to send them.
const LAST_LINES: u32 = 10;
const LAST_LINES_WITHIN: Duration = Duration::from_secs(15);
/// An error names at most this many services, one per line.
const TOLD_MAX: usize = 10;
const KEEPS_TRYING: &str = "the cluster keeps trying; `disco status` shows the progress";

/// Returns the state of a project's script. Nodes of an older release report this state only for
/// the first project.
pub fn script_of(status: &v1::Status, project: &ProjectName) -> v1::Project {
    let first = || v1::Project {
        version: status.script_version,
        applied: status.script_applied,
        error: status.script_error.clone(),
        ..Default::default()
    };
    let known = status.projects.iter().find(|known| known.name == project.name()).cloned();
    known.unwrap_or_else(|| if project.is_first() { first() } else { v1::Project::default() })
}

/// Waits until the leader has run the `configure` function from this version of the modules.
///
/// # Errors
/// The script failed (so nothing was changed), other modules were applied in the meantime, or the
/// leader did not run the script in time.
pub async fn until_loaded(
    client: &mut Client,
    project: &ProjectName,
    version: u64,
) -> Result<v1::Status, Failure> {
    let what = "the script was not loaded";
    let started = Instant::now();
    let mut watch = StatusWatch::default();
    loop {
        let status = watch.next(client).await.map_err(|e| e.failure(what))?;
        let script = script_of(status, project);
        if script.failed.as_ref().is_some_and(|failed| failed.version == version) {
            return Ok(status.clone());
        }
        if script.version != version {
            return Err(Failure::negative(what)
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
            let failure =
                Failure::negative("the script failed, nothing was changed").because(script.error);
            return Err(failure.hint(
                "correct it and run `disco apply` again, or return to the previous modules with \
                 `disco apply --rollback`; until then the leader retries it from time to time",
            ));
        }
        if started.elapsed() > LOADED_MAX {
            let failure = Failure::negative(what)
                .because(format!("the leader did not run it within {} s", LOADED_MAX.as_secs()));
            return Err(failure.hint(KEEPS_TRYING));
        }
    }
}

/// Waits until each of these services has either failed or is running as declared. Calls `tell`
/// after each change. Returns the last status.
///
/// # Errors
/// A service does not run, because its update stopped, no node has room for its tasks, or there was
/// no progress for two minutes.
pub async fn until_rolled(
    client: &mut Client,
    names: &[String],
    tell: impl FnMut(&str),
) -> Result<v1::Status, Failure> {
    until_applied(client, None, names, tell).await
}

/// Like `until_rolled`. `version`: the project and the log index of the version that changes these
/// services. After a failure, this also waits for what the cluster takes back, so that all is as
/// before when the command ends.
pub async fn until_applied(
    client: &mut Client,
    version: Option<(&ProjectName, u64)>,
    names: &[String],
    mut tell: impl FnMut(&str),
) -> Result<v1::Status, Failure> {
    let mut failure = match follow(client, version, names, &mut tell).await {
        Err(failure) if failure.exit() == Exit::No => failure,
        other => return other,
    };
    let Ok(mut status) = client.status(false).await else { return Err(failure) };
    let undone = version
        .filter(|version| failed_version(&status, *version).is_some())
        .map(|(project, _)| project);
    let mut returned = Ok(());
    if let Some(project) = undone {
        returned = until_loaded(client, project, script_of(&status, project).version)
            .await
            .map(|loaded| status = loaded);
    }
    let is_ours = |name: &String| {
        undone.map_or(names.contains(name), |project| project.owns(name))
            && single_of(name).is_none()
    };
    let going: Vec<&v1::Service> = status
        .services
        .iter()
        .filter(|service| is_ours(&service.name) && service.roll == "going")
        .collect();
    if returned.is_ok()
        && (undone.is_some() || going.iter().any(|service| !service.roll_problem.is_empty()))
    {
        let going: Vec<String> = going.iter().map(|service| service.name.clone()).collect();
        returned = follow(client, None, &going, &mut tell).await.map(|last| status = last);
    }
    let problems = status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into()));
    let waiting: Vec<Problem> = problems
        .filter(
            |problem| matches!(problem, Problem::RollbackWaits { service, .. } if is_ours(service)),
        )
        .collect();
    failure = waiting.iter().fold(failure, |failure, problem| failure.because(problem.to_string()));
    Err(match (returned, undone.and_then(|project| script_of(&status, project).number)) {
        (Err(other), _) => {
            failure.because(format!("going back has failed too: {}", other.in_one_line()))
        }
        (Ok(()), Some(number)) if waiting.is_empty() => failure
            .hint(format!("version {number} runs again; correct the mistake, and apply again")),
        (Ok(()), Some(number)) => failure.hint(format!("all else is as in version {number} again")),
        (Ok(()), None) => failure,
    })
}

/// Set if the cluster has taken this version back.
fn failed_version(
    status: &v1::Status,
    (project, version): (&ProjectName, u64),
) -> Option<v1::FailedVersion> {
    script_of(status, project).failed.filter(|failed| failed.version == version)
}

async fn follow(
    client: &mut Client,
    version: Option<(&ProjectName, u64)>,
    names: &[String],
    tell: &mut impl FnMut(&str),
) -> Result<v1::Status, Failure> {
    let mut watch = StatusWatch::default();
    let mut reported = Reported::default();
    let meter = ProgressBar::default();
    loop {
        let status = watch.next(client).await.map_err(unanswered)?;
        let seen = match version.and_then(|version| failed_version(status, version)) {
            Some(v1::FailedVersion { number, service, why, task, .. }) => RolloutProgress {
                failure: Some(
                    Failure::negative(format!(
                        "version {number} has failed at service `{service}`"
                    ))
                    .because(why),
                ),
                crashed: Vec::from_iter((!task.is_empty()).then_some((service, task))),
                ..RolloutProgress::default()
            },
            None => reported.compare(status, names, Instant::now()),
        };
        seen.lines.iter().for_each(|line| tell(line));
        if let Some(failure) = seen.failure {
            let show = async {
                for (service, task) in seen.crashed.iter().take(TOLD_MAX) {
                    last_lines(client, service, task)
                        .await
                        .iter()
                        .flatten()
                        .for_each(|line| tell(line));
                }
            };
            with_timeout(LAST_LINES_WITHIN, show).await;
            return Err(failure);
        }
        if seen.settled {
            return Ok(status.clone());
        }
        show_bar(&meter, status, names);
    }
}

/// Shows the slowest download, or else how many tasks run.
fn show_bar(meter: &ProgressBar, status: &v1::Status, names: &[String]) {
    let services = || status.services.iter().filter(|service| names.contains(&service.name));
    let downloads = services().flat_map(|service| {
        service.tasks.iter().filter_map(|task| Some((task.fetched?, &service.image_name)))
    });
    match downloads.min() {
        Some((percent, image)) => {
            meter.show(&format!("fetching {image}"), Some((percent.into(), 100)))
        }
        None => {
            let ready: u32 =
                services().map(|service| Progress::of(service, &status.nodes).new).sum();
            meter.show(
                &format!(
                    "{ready} of {} tasks are ready",
                    services().map(|service| service.desired).sum::<u32>()
                ),
                None,
            );
        }
    }
}

/// The end of a task's log, or of the service's if `task` is empty. `None`: it cannot be read, for
/// example with a deploy certificate.
async fn last_lines(client: &mut Client, service: &str, task: &str) -> Option<Vec<String>> {
    // The job of a migration is removed when it has failed, and so is a service that a failed
    // version has added.
    let job = task.rsplit_once('.').map(|(job, _)| job).filter(|job| migrated_by(job).is_some());
    let service = job.unwrap_or(service).into();
    let removed = !task.is_empty();
    let request = v1::LogsRequest {
        service,
        removed,
        task: task.into(),
        tail: LAST_LINES,
        ..Default::default()
    };
    let mut stream = client.logs(&request).await.ok()?;
    let mut lines = Vec::new();
    while let Ok(Some(line)) = stream.message().await {
        lines.push(plain(&format!(
            "{} | {:.300}",
            line.task,
            String::from_utf8_lossy(&line.text).trim_end()
        )));
    }
    // A task that starts again and again often says the same each time.
    lines.dedup();
    Some(lines)
}

pub(super) fn unanswered(error: CallError) -> Failure {
    error.failure("cannot read the cluster's progress")
}

/// The progress that was reported so far.
#[derive(Default)]
struct Reported {
    services: BTreeMap<String, Awaited>,
    /// When a service last got to a point at which it had not been before.
    moved: Option<Instant>,
}

/// What the wait has seen of one service.
struct Awaited {
    /// The version when the wait began. If it changes later, the wait for this service fails,
    /// because another client or a rollback has replaced the awaited version.
    version: u64,
    /// The last line about its progress.
    line: String,
    /// All points that it has reached. Tasks that end and start again only repeat these, which is
    /// no progress.
    reached: BTreeSet<String>,
    has_settled: bool,
    /// The last reason for the wait that was reported, and when.
    reason: (String, Instant),
    /// A task of `version` that has ended by mistake. After a rollback, the status no longer has
    /// it. Empty: no status had it.
    crashed: Option<String>,
}

#[derive(Default)]
struct RolloutProgress {
    lines: Vec<String>,
    settled: bool,
    failure: Option<Failure>,
    /// The services that have failed, each with a task whose log may say why.
    crashed: Vec<(String, String)>,
}

impl Reported {
    /// Compares a new status with what was reported so far. If a service cannot run, the wait for
    /// the other services continues. At the end, one error names every service that does not run.
    fn compare(&mut self, status: &v1::Status, names: &[String], now: Instant) -> RolloutProgress {
        let mut seen = RolloutProgress::default();
        let mut failed: Vec<(&String, Failure)> = Vec::new();
        let mut late: Vec<(&v1::Service, Progress)> = Vec::new();
        for name in names {
            let service = status.services.iter().find(|s| s.name == *name);
            let awaited = self
                .services
                .entry(name.clone())
                .or_insert_with(|| Awaited::new(service.map_or(0, |s| s.version), now));
            let points = awaited.reached.len();
            match service.map(|service| (service, Progress::of(service, &status.nodes))) {
                None => awaited.tell(&mut seen, format!("{name} was removed")),
                Some((service, progress)) => {
                    awaited.tell_copies(&mut seen, service);
                    let crashed = service
                        .tasks
                        .iter()
                        .find(|task| task.version == awaited.version && has_crashed(task));
                    awaited.crashed =
                        crashed.map(|task| task.id.clone()).or(awaited.crashed.take());
                    if let Some(failure) = stopped(service, &progress, awaited.version) {
                        awaited.tell(&mut seen, failure.what().to_owned());
                        // A task can crash and be forgotten between two statuses.
                        if !service.roll_problem.is_empty() {
                            awaited.crashed.get_or_insert_default();
                        }
                        if !service.failed_migration.is_empty() {
                            awaited.crashed = Some(service.failed_migration.clone());
                        }
                        failed.push((name, failure));
                    } else {
                        let job = status.services.iter().find(|job| {
                            migrated_by(&job.name) == Some(name) && service.roll == "going"
                        });
                        awaited.tell(
                            &mut seen,
                            job.map_or_else(
                                || progress.line(service),
                                |_| format!("{name} waits for `update.before`"),
                            ),
                        );
                        if progress.is_settled(service) {
                            awaited.has_settled = true;
                        } else {
                            awaited.explain(&mut seen, job.unwrap_or(service), status, now);
                            late.push((service, progress));
                        }
                    }
                }
            }
            if awaited.reached.len() > points {
                self.moved = Some(now);
            }
        }
        let still = self.moved.map_or(Duration::ZERO, |moved| now - moved);
        // A task that drains or stops will soon make room for another one, so the short limit does
        // not apply to its service.
        let is_stopping =
            |service: &v1::Service| service.tasks.iter().any(|task| task.state == "stopping");
        let is_ending = |service: &v1::Service| {
            status.ending_tasks > 0
                || is_stopping(service)
                || Progress::of(service, &status.nodes).ending > 0
        };
        // A service that has run as declared and now restarts must not delay the news about the
        // others.
        let is_new = |service: &&v1::Service| !self.services[&service.name].has_settled;
        let mut first_time = late.iter().map(|(service, _)| *service).filter(is_new).peekable();
        let limit = if first_time.peek().is_some()
            && first_time.all(|service| !service.unplaced.is_empty() && !is_ending(service))
        {
            UNPLACED_MAX
        } else if late.iter().any(|(service, _)| service.roll == "going") {
            // No limit is needed here, because the cluster itself stops an update that takes longer
            // than the update's `deadline`.
            Duration::MAX
        } else {
            STILL_MAX
        };
        if still > limit {
            failed.extend(
                late.drain(..).map(|(service, progress)| {
                    (&service.name, short_of(service, &progress, still))
                }),
            );
        }
        if late.is_empty() {
            seen.settled = failed.is_empty();
            seen.crashed = failed
                .iter()
                .filter_map(|(name, _)| {
                    Some(((*name).clone(), self.services[*name].crashed.clone()?))
                })
                .collect();
            seen.failure = combined(failed.into_iter().map(|(_, failure)| failure).collect());
        }
        seen
    }
}

impl Awaited {
    fn new(version: u64, now: Instant) -> Awaited {
        Awaited {
            version,
            line: String::new(),
            reached: BTreeSet::new(),
            has_settled: false,
            reason: (String::new(), now),
            crashed: None,
        }
    }

    fn tell(&mut self, seen: &mut RolloutProgress, line: String) {
        if self.line != line {
            self.reached.insert(line.clone());
            self.line.clone_from(&line);
            seen.lines.push(line);
        }
    }

    /// Reports each step of the copies before an update once.
    fn tell_copies(&mut self, seen: &mut RolloutProgress, service: &v1::Service) {
        let lines = service
            .copy_notes
            .iter()
            .filter(|_| service.roll == "going")
            .map(|note| plain(&format!("{}: {note}", service.name)));
        seen.lines.extend(lines.filter(|line| self.reached.insert(line.clone())));
    }

    /// Says why the service is late.
    fn explain(
        &mut self,
        seen: &mut RolloutProgress,
        service: &v1::Service,
        status: &v1::Status,
        now: Instant,
    ) {
        let tasks = || service.tasks.iter().filter(|task| task.wanted);
        self.reached
            .extend(tasks().filter_map(|task| Some(format!("{} {}", task.node, task.fetched?))));
        // Each restart begins with a look at the image, which is no download.
        let download = tasks().find_map(|task| {
            let percent =
                task.fetched.filter(|percent| *percent > 0 || task.last_error.is_empty())?;
            Some(format!("{} fetches the image: {percent} %", task.id))
        });
        let troubled =
            tasks().filter(|task| !task.last_error.is_empty()).max_by_key(|task| task.version);
        let note = troubled.map(|task| format!("{}: {}", task.id, task.last_error));
        let unplaced = service.unplaced.first().map(|why| format!("{}: {why}", service.name));
        let mirror = super::mirrors::why_waiting(status, &service.name);
        let Some(reason) = download.or(mirror).or(note).or(unplaced).map(|reason| plain(&reason))
        else {
            return;
        };
        if reason != self.reason.0 && now - self.reason.1 >= REASON_AFTER {
            seen.lines.push(reason.clone());
            self.reason = (reason, now);
        }
    }
}

fn has_crashed(task: &v1::Task) -> bool {
    task.restarts > 0 || task.wanted && task.state == "failed"
}

/// Combines several failures into one error. A single failure is returned unchanged.
fn combined(mut failed: Vec<Failure>) -> Option<Failure> {
    if failed.len() < 2 {
        return failed.pop();
    }
    let mut all = Failure::negative(format!("{} services do not run as they should", failed.len()));
    for failure in failed.iter().take(TOLD_MAX) {
        all = all.because(failure.in_one_line());
    }
    if failed.len() > TOLD_MAX {
        all = all.because(format!("and {} more", failed.len() - TOLD_MAX));
    }
    Some(all.hint("`disco service inspect` and `disco logs` show the details of each"))
}

/// Returns a failure if the service will never run `first`, the awaited version. That happens if
/// the update has stopped, or if another version has replaced it.
fn stopped(service: &v1::Service, progress: &Progress, first: u64) -> Option<Failure> {
    let name = &service.name;
    let logged =
        if service.failed_migration.is_empty() { name.clone() } else { migration_name(name) };
    if service.version != first {
        let failure = Failure::negative(format!("the update of service `{name}` has failed"));
        return Some(
            failure
                .because(match service.roll_problem.as_str() {
                    "" => "another change of the service has replaced it".into(),
                    why => format!("the service went back: {why}"),
                })
                .hint(format!("`disco logs {logged}` shows the output of its tasks")),
        );
    }
    (service.roll == "stopped").then(|| {
        let goes_on = if progress.old > 0 && service.running > 0 {
            "tasks of older versions keep running; "
        } else {
            ""
        };
        Failure::negative(format!("the update of service `{name}` stopped"))
            .because(service.roll_problem.clone())
            .hint(format!(
                "{goes_on}`disco logs {logged}` shows the output of the new task, `disco service \
                 restart {name}` tries again, `disco apply --rollback` takes an apply back"
            ))
    })
}

fn short_of(service: &v1::Service, progress: &Progress, still: Duration) -> Failure {
    let failure = Failure::negative(format!("service `{}` does not run as declared", service.name))
        .because(format!("{}; no progress for {} s", progress.line(service), still.as_secs()));
    let mut reasons: Vec<&String> = service.unplaced.iter().collect();
    reasons.extend(service.tasks.iter().map(|t| &t.last_error).filter(|e| !e.is_empty()));
    reasons.dedup();
    reasons.into_iter().take(3).fold(failure, |f, why| f.because(why.clone())).hint(KEEPS_TRYING)
}

/// The numbers that decide whether the wait is over.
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
    fn of(service: &v1::Service, nodes: &[v1::Node]) -> Progress {
        let count = |is: &dyn Fn(&v1::Task) -> bool| {
            u32::try_from(service.tasks.iter().filter(|t| is(t)).count()).unwrap_or(u32::MAX)
        };
        let lost = |t: &v1::Task| nodes.iter().any(|n| n.id == t.node && n.state == "lost");
        Progress {
            new: count(&|t| t.wanted && t.version == service.version && is_healthy(t, nodes)),
            ended: count(&|t| {
                t.wanted
                    && t.version == service.version
                    && is_healthy(t, nodes)
                    && t.state == "exited"
            }),
            old: count(&|t| t.wanted && t.version != service.version && !lost(t)),
            ending: count(&|t| {
                !t.wanted && !matches!(t.state.as_str(), "exited" | "failed") && !lost(t)
            }),
        }
    }

    fn is_settled(&self, service: &v1::Service) -> bool {
        // The tasks of a scheduled service start and end at their own times, so do not wait for
        // them.
        // The load may ask for more tasks than have room.
        let least = service
            .replica_range
            .filter(|_| !service.scaled_by_hand)
            .map_or(service.desired, |range| range.min);
        let runs =
            (least..=service.desired).contains(&self.new) && self.old == 0 && self.ending == 0;
        service.stopped || service.roll == "done" && (runs || !service.schedule.is_empty())
    }

    /// Returns a line like `web 2/3 running, 1 of the previous version`. As in `disco status`, a
    /// task that has ended as intended does not count as running.
    fn line(&self, service: &v1::Service) -> String {
        if service.stopped {
            return format!("{} is stopped; `disco start` starts it", service.name);
        }
        if !service.schedule.is_empty() {
            return format!("{} has a schedule: {}", service.name, service.schedule);
        }
        let some = |many: u32, what: &str| {
            if many == 0 { String::new() } else { format!(", {many} {what}") }
        };
        let old = some(self.old, "of the previous version");
        let ending = some(self.ending, "ending");
        let ended = some(self.ended, "ended well");
        format!(
            "{} {}/{} running{ended}{old}{ending}",
            service.name,
            self.new - self.ended,
            service.desired
        )
    }
}

/// The other services that restart with those of `names`, directly or through each other.
pub fn restarted_with(status: &v1::Status, names: &[String]) -> Vec<String> {
    let mut all = names.to_vec();
    let follows = |service: &v1::Service, all: &[String]| {
        !all.contains(&service.name) && service.restart_with.iter().any(|name| all.contains(name))
    };
    while let Some(service) =
        status.services.iter().find(|service| service.roll == "going" && follows(service, &all))
    {
        all.push(service.name.clone());
    }
    all.split_off(names.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::status_watch::QUIET, render::samples};

    fn names() -> Vec<String> {
        vec!["web".to_owned()]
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
                "web 1/2 running, 1 of the previous version, 1 ending",
            ),
            (
                "done",
                [("running", 2, true), ("stopping", 1, false), ("running", 2, true)],
                "web 2/2 running, 1 ending",
            ),
        ];
        for (roll, tasks, line) in steps {
            status.services = vec![samples::service("web", 2, roll, &tasks)];
            let seen = reported.compare(&status, &names(), Instant::now());
            assert_eq!(
                (seen.lines, seen.settled, seen.failure),
                (vec![line.to_owned()], false, None)
            );
        }
        status.services =
            vec![samples::service("web", 2, "done", &[("running", 2, true), ("exited", 2, true)])];
        let seen = reported.compare(&status, &names(), Instant::now());
        assert_eq!(
            (seen.lines, seen.settled),
            (vec!["web 1/2 running, 1 ended well".to_owned()], true)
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
            reported.compare(&status, &names(), Instant::now()).settled,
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
        status.services = vec![service.clone()];
        let failure = reported
            .compare(&status, &names(), Instant::now())
            .failure
            .expect("the rollout has stopped");
        assert_eq!(
            failure.in_one_line(),
            "the update of service `web` stopped: task web.7 on n1 did not stay up: exit 3"
        );
        (service.version, service.roll) = (3, "going".into());
        status.services = vec![service];
        let failure = reported
            .compare(&status, &names(), Instant::now())
            .failure
            .expect("another version has replaced it");
        let expected = "the update of service `web` has failed: the service went back: task web.7 \
                        on n1 did not stay up: exit 3";
        assert_eq!(failure.in_one_line(), expected);
    }

    #[test]
    fn a_service_that_cannot_run_does_not_end_the_wait_for_the_others() {
        let names = ["web", "api", "big"].map(str::to_owned);
        let mut status = samples::status();
        let mut web = samples::service("web", 1, "stopped", &[("starting", 1, true)]);
        (web.version, web.roll_problem) = (1, "task web.7 on n1 did not stay up: exit 3".into());
        let mut big = samples::service("big", 1, "going", &[]);
        big.unplaced = vec!["no node has 1 TiB free".into()];
        status.services =
            vec![web, samples::service("api", 1, "going", &[("starting", 2, true)]), big];
        let mut reported = Reported::default();
        let seen = reported.compare(&status, &names, Instant::now());
        assert_eq!(
            (seen.settled, seen.failure),
            (false, None),
            "the wait must continue while api makes progress"
        );
        assert_eq!(seen.lines[0], "the update of service `web` stopped");
        status.services[0].tasks[0].state = "running".into();
        assert_eq!(
            reported.compare(&status, &names, Instant::now()).lines,
            Vec::<String>::new(),
            "a failure must be reported only once"
        );
        reported.moved = Instant::now().checked_sub(UNPLACED_MAX + QUIET);
        assert_eq!(
            reported.compare(&status, &names, Instant::now()).failure,
            None,
            "the wait for api must continue"
        );
        status.services[1] = samples::service("api", 1, "done", &[("running", 2, true)]);
        assert_eq!(
            reported.compare(&status, &names, Instant::now()).failure,
            None,
            "the wait must not fail right after api made progress"
        );
        reported.moved = Instant::now().checked_sub(UNPLACED_MAX + QUIET);
        let failure = reported
            .compare(&status, &names, Instant::now())
            .failure
            .expect("two services do not run")
            .in_one_line();
        assert!(
            failure
                .starts_with("2 services do not run as they should: the update of service `web`"),
            "{failure}"
        );
        assert!(
            failure.contains("exit 3") && failure.ends_with("no node has 1 TiB free"),
            "{failure}"
        );
    }

    #[test]
    fn copies_without_a_suitable_node_end_the_wait_soon() {
        let mut status = samples::status();
        let mut service = samples::service("web", 2, "going", &[("running", 2, true)]);
        service.unplaced = vec!["no node has 512 MiB free".into()];
        status.services = vec![service];
        let mut reported = Reported::default();
        assert_eq!(reported.compare(&status, &names(), Instant::now()).failure, None);
        reported.moved = Instant::now().checked_sub(UNPLACED_MAX + QUIET);
        let line = reported
            .compare(&status, &names(), Instant::now())
            .failure
            .expect("a rollout without progress fails")
            .in_one_line();
        assert_eq!(
            line,
            "service `web` does not run as declared: web 1/2 running; no progress for 5 s: no \
             node has 512 MiB free"
        );
        status.services[0].tasks[0].wanted = false;
        reported.compare(&status, &names(), Instant::now());
        reported.moved = Instant::now().checked_sub(UNPLACED_MAX + QUIET);
        assert_eq!(
            reported.compare(&status, &names(), Instant::now()).failure,
            None,
            "a task that drains will make room"
        );
    }

    #[test]
    fn a_service_that_flaps_is_no_progress() {
        let mut status = samples::status();
        let start = Instant::now();
        let mut big = samples::service("big", 1, "going", &[]);
        big.unplaced = vec!["no node has 1 TiB free".into()];
        let flap = |state| samples::service("flap", 1, "done", &[(state, 2, true)]);
        let stuck = samples::service("big", 1, "done", &[("starting", 2, true)]);
        for (big, limit) in [(big, UNPLACED_MAX), (stuck, STILL_MAX)] {
            let names = ["big", "flap"].map(str::to_owned);
            let mut reported = Reported::default();
            let ended = (0..1000).find(|second| {
                status.services =
                    vec![big.clone(), flap(if second % 2 == 0 { "running" } else { "starting" })];
                reported
                    .compare(&status, &names, start + Duration::from_secs(*second))
                    .failure
                    .is_some()
            });
            assert_eq!(ended, Some(limit.as_secs() + 2));
        }
    }

    #[test]
    fn a_late_service_says_why_and_a_download_is_progress() {
        let mut status = samples::status();
        let start = Instant::now();
        let mut reported = Reported::default();
        status.services = vec![samples::service("web", 1, "done", &[("starting", 2, true)])];
        let task = status.services[0].tasks[0].id.clone();
        for (second, fetched, error, expected) in [
            (0, Some(0), "", Some("web 0/1 running".to_owned())),
            (1, Some(10), "", None),
            (100, Some(20), "", Some(format!("{task} fetches the image: 20 %"))),
            (200, Some(90), "", Some(format!("{task} fetches the image: 90 %"))),
            (
                210,
                None,
                "not healthy yet: no table",
                Some(format!("{task}: not healthy yet: no table")),
            ),
            (220, Some(0), "not healthy yet: no table", None),
        ] {
            (status.services[0].tasks[0].fetched, status.services[0].tasks[0].last_error) =
                (fetched, error.into());
            let seen = reported.compare(&status, &names(), start + Duration::from_secs(second));
            assert_eq!(
                (seen.lines, seen.failure),
                (Vec::from_iter(expected), None),
                "after {second} s"
            );
        }
    }
}
