//! Lets the client wait for the services of a cluster that runs an old release (up to 88f832cc).
//!
//! Current nodes report a condition for each service (ready, progressing, failed and so on), and
//! enforce deadlines. Old nodes report no conditions, and have a deadline only for rolling updates.
//! So the client derives both from the service's tasks (its replicas) and from `roll()`, the state
//! of its rolling update: `Going`, `Done`, or `Stopped` because it has failed.

use super::status::is_healthy;
use disco_model::services::condition::{Cause, Condition, Phase, Reason};
use proto::{
    states::{NodeState, Roll, TaskState},
    v1,
};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// A wait without progress ends after this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The shorter timeout that applies if no node has room for any of the awaited services.
const NO_ROOM_TIMEOUT: Duration = Duration::from_secs(5);
/// The value to assume for `stop.timeout`, which nodes of old releases do not report.
const STOP_TIMEOUT_MS: u64 = 3_600_000;

/// Fills in the services' conditions and the stop timeout, if `status` comes from a node of an old
/// release that reports neither.
pub fn complete(mut status: v1::Status) -> v1::Status {
    if !status.knows_conditions {
        status.stop_timeout_ms = STOP_TIMEOUT_MS;
        for service in &mut status.services {
            service.condition = Some(condition(service, &status.nodes).into());
            service.has_worked = service.roll() == Roll::Done;
        }
    }
    status
}

/// Returns how many tasks of removed services are still stopping, if `status` comes from an old
/// node, which reports only their number. Returns 0 for a current node.
pub fn unnamed_ending_tasks(status: &v1::Status) -> usize {
    if status.knows_conditions { 0 } else { status.ending_tasks as usize }
}

/// Derives the condition of `service` from its rolling update and its tasks, as a current node
/// would report it.
pub fn condition(service: &v1::Service, nodes: &[v1::Node]) -> Condition {
    if service.stopped {
        // The user has stopped the service.
        return Condition::Stopped;
    }
    let cause = |reason, message| Cause { service: service.name.clone(), reason, message };
    let is_on_lost_node =
        |task: &v1::Task| nodes.iter().any(|node| node.id == task.node && node.is(NodeState::Lost));

    // `wanted` means that the cluster wants a task to run. The current tasks are the wanted ones of
    // the newest version. All others are outdated, and matter only while they may still run.
    let (current, mut outdated): (Vec<_>, Vec<_>) =
        service.tasks.iter().partition(|task| task.wanted && task.version == service.version);
    outdated.retain(|task| !is_on_lost_node(task) && (task.wanted || !task.has_ended()));

    // An autoscaled service needs only its minimum number of replicas.
    let min_replicas = match service.replica_range {
        Some(range) if !service.scaled_by_hand => range.min,
        _ => service.desired,
    };
    let healthy = current.iter().filter(|task| is_healthy(task, nodes)).count() as u32;
    let is_fully_running =
        (min_replicas..=service.desired).contains(&healthy) && outdated.is_empty();
    let is_scheduled_job = !service.schedule.is_empty();
    let failed_task = current.iter().find(|task| task.is(TaskState::Failed));

    match (service.roll(), failed_task) {
        (Roll::Stopped, _) => {
            Condition::Failed(cause(Reason::UpdateStopped, service.roll_problem.clone()))
        }
        (Roll::Done, _) if is_fully_running || is_scheduled_job => Condition::Ready,
        (Roll::Done, Some(task)) => Condition::Failed(cause(Reason::Exited, describe_error(task))),
        _ => {
            let has_stopping_tasks = outdated.iter().any(|task| !task.wanted);
            let (reason, message) = reason_for_delay(service, has_stopping_tasks);
            Condition::Progressing(cause(reason, message))
        }
    }
}

/// Returns why `service` is not ready yet, with a message for the user. An image download is
/// reported first, then tasks that are still stopping, and then problems with starting new tasks.
fn reason_for_delay(service: &v1::Service, has_stopping_tasks: bool) -> (Reason, String) {
    let tasks_to_run = || service.tasks.iter().filter(|task| task.wanted);
    for task in tasks_to_run() {
        let Some(percent) = task.fetched else { continue };
        // If a download is at 0 % and the task has an error, the error is more informative.
        if percent > 0 || task.last_error.is_empty() {
            return (Reason::Fetching, format!("{} fetches the image: {percent} %", task.id));
        }
    }
    if has_stopping_tasks {
        return (Reason::Ending, String::new());
    }

    // `unplaced` has the reasons why no node can take a task.
    let mut messages = Vec::from_iter(service.unplaced.first().cloned());
    let newest_with_error =
        tasks_to_run().filter(|task| !task.last_error.is_empty()).max_by_key(|task| task.version);
    messages.extend(newest_with_error.map(describe_error));
    let reason = if service.unplaced.is_empty() { Reason::Starting } else { Reason::Unplaced };
    (reason, messages.join("; "))
}

fn describe_error(task: &v1::Task) -> String {
    format!("{}: {}", task.id, task.last_error)
}

/// Detects that the services of an old cluster have stopped making progress. Use a new timer for
/// each wait.
#[derive(Default)]
pub struct StallTimer {
    /// Each stage that was seen. Only a new stage is progress, so a crash loop does not extend the
    /// wait.
    seen_stages: BTreeSet<ServiceStage>,
    /// The services that have been ready during this wait. If one of them restarts, it no longer
    /// counts as pending, so it cannot extend the wait for the others.
    were_ready: BTreeSet<String>,
    last_progress: Option<Instant>,
}

/// How far a service has come at one moment.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ServiceStage {
    service: String,
    healthy_tasks: u32,
    tasks: usize,
    /// The progress of the slowest image download.
    fetched_percent: Option<u32>,
}

impl StallTimer {
    /// Whether the client should stop waiting for `services`, because they have made no progress
    /// for too long. Call this with each new `status`. Always false for a cluster that reports
    /// conditions, because it enforces deadlines itself.
    pub fn has_timed_out(
        &mut self,
        status: &v1::Status,
        services: &[&v1::Service],
        now: Instant,
    ) -> bool {
        if status.knows_conditions {
            return false;
        }
        let pending = self.record_progress(services, now);
        let stalled_for =
            self.last_progress.map_or(Duration::ZERO, |last_progress| now - last_progress);

        // Give up quickly if no node has room for any pending service, unless tasks of removed
        // services are still stopping, which may free some.
        let lacks_room = |service: &&v1::Service| {
            service.condition().cause().is_some_and(|cause| cause.reason == Reason::Unplaced)
        };
        if !pending.is_empty() && pending.iter().all(lacks_room) && status.ending_tasks == 0 {
            return stalled_for > NO_ROOM_TIMEOUT;
        }

        // Keep waiting during a rolling update, because the cluster stops that at its own deadline.
        // The exception is an update with a `Held` task, which waits for more nodes to be alive.
        let has_deadline = |service: &&v1::Service| {
            service.roll() == Roll::Going
                && !service.tasks.iter().any(|task| task.is(TaskState::Held))
        };
        stalled_for > STALL_TIMEOUT && !pending.iter().any(has_deadline)
    }

    /// Records `now` as the time of the last progress if one of the `services` shows task counts or
    /// a download percentage that it has not shown before. Returns the services that are still
    /// starting, and have not been ready at any time during this wait.
    fn record_progress<'a>(
        &mut self,
        services: &[&'a v1::Service],
        now: Instant,
    ) -> Vec<&'a v1::Service> {
        let mut pending = Vec::new();
        for service in services {
            let name = &service.name;
            let stage = ServiceStage {
                service: name.clone(),
                healthy_tasks: service.healthy,
                tasks: service.tasks.len(),
                fetched_percent: service.tasks.iter().filter_map(|task| task.fetched).min(),
            };
            let is_new_stage = self.seen_stages.insert(stage);
            if is_new_stage {
                self.last_progress = Some(now);
            }
            match service.condition().phase() {
                Phase::Ready => _ = self.were_ready.insert(name.clone()),
                Phase::Progressing if !self.were_ready.contains(name) => pending.push(*service),
                _ => {}
            }
        }
        pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn a_wait_without_progress_ends_although_another_service_flaps() {
        let unplaced = |tasks| v1::Service {
            unplaced: vec!["no node has 1 TiB free".into()],
            ..samples::service("big", 1, "going", tasks)
        };
        for (big, limit) in [
            (unplaced(&[]), Some(NO_ROOM_TIMEOUT)),
            (unplaced(&[("running", 1, false)]), None),
            (samples::service("big", 1, "done", &[("starting", 2, true)]), Some(STALL_TIMEOUT)),
            (samples::service("big", 1, "going", &[("held", 1, true)]), Some(STALL_TIMEOUT)),
        ] {
            let start = Instant::now();
            let mut patience = StallTimer::default();
            let ended = (0..1000).find(|second| {
                let state = if second % 2 == 0 { "running" } else { "starting" };
                let services =
                    vec![big.clone(), samples::service("flap", 1, "done", &[(state, 2, true)])];
                let status = complete(v1::Status { services, ..samples::status() });
                patience.has_timed_out(
                    &status,
                    &Vec::from_iter(&status.services),
                    start + Duration::from_secs(*second),
                )
            });
            assert_eq!(ended, limit.map(|limit| limit.as_secs() + 2));
        }
    }
}
