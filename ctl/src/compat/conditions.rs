//! Derives service conditions and timeouts on the client. Nodes up to release 88f832cc report no
//! conditions, and enforce a deadline only for updates.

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
const STILL_MAX: Duration = Duration::from_secs(120);
/// The same if no task can be placed.
const UNPLACED_MAX: Duration = Duration::from_secs(5);
/// Stands in for the `stop.timeout`, which these nodes do not send.
const STOP_TIMEOUT_MS: u64 = 3_600_000;

/// Adds the fields that such a node has left out.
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

/// How many tasks of removed services are still ending, although the node does not say whose.
pub fn unnamed_ending_tasks(status: &v1::Status) -> usize {
    if status.knows_conditions { 0 } else { status.ending_tasks as usize }
}

pub fn condition(service: &v1::Service, nodes: &[v1::Node]) -> Condition {
    let cause = |reason, message| Cause { service: service.name.clone(), reason, message };
    let is_lost =
        |task: &v1::Task| nodes.iter().any(|node| node.id == task.node && node.is(NodeState::Lost));
    let (new, mut others): (Vec<_>, Vec<_>) =
        service.tasks.iter().partition(|task| task.wanted && task.version == service.version);
    others.retain(|task| !is_lost(task) && (task.wanted || !task.has_ended()));
    let least = match service.replica_range {
        Some(range) if !service.scaled_by_hand => range.min,
        _ => service.desired,
    };
    let healthy = new.iter().filter(|task| is_healthy(task, nodes)).count() as u32;
    let runs = (least..=service.desired).contains(&healthy) && others.is_empty();

    let note = |task: &v1::Task| format!("{}: {}", task.id, task.last_error);
    match (service.roll(), new.iter().find(|task| task.is(TaskState::Failed))) {
        _ if service.stopped => return Condition::Stopped,
        (Roll::Stopped, _) => {
            return Condition::Failed(cause(Reason::UpdateStopped, service.roll_problem.clone()));
        }
        (Roll::Done, _) if runs || !service.schedule.is_empty() => return Condition::Ready,
        (Roll::Done, Some(task)) => return Condition::Failed(cause(Reason::Exited, note(task))),
        _ => {}
    }

    let wanted = || service.tasks.iter().filter(|task| task.wanted);
    let download = wanted().find_map(|task| {
        let percent = task.fetched.filter(|percent| *percent > 0 || task.last_error.is_empty())?;
        Some(format!("{} fetches the image: {percent} %", task.id))
    });
    Condition::Progressing(if let Some(download) = download {
        cause(Reason::Fetching, download)
    } else if others.iter().any(|task| !task.wanted) {
        cause(Reason::Ending, String::new())
    } else {
        let troubled =
            wanted().filter(|task| !task.last_error.is_empty()).max_by_key(|task| task.version);
        let notes: Vec<String> =
            service.unplaced.first().cloned().into_iter().chain(troubled.map(note)).collect();
        let reason = if service.unplaced.is_empty() { Reason::Starting } else { Reason::Unplaced };
        cause(reason, notes.join("; "))
    })
}

/// The time limit of one wait.
#[derive(Default)]
pub struct Patience {
    /// Each stage that was seen. Only a new stage is progress, so a crash loop does not extend the
    /// wait.
    reached: BTreeSet<ServiceStage>,
    /// A service that has run and now restarts must not delay the news about the others.
    have_run: BTreeSet<String>,
    moved: Option<Instant>,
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

impl Patience {
    /// Whether the services that are still progressing count as blocked.
    pub fn has_ended(
        &mut self,
        status: &v1::Status,
        services: &[&v1::Service],
        now: Instant,
    ) -> bool {
        if status.knows_conditions {
            return false;
        }

        let mut late = Vec::new();
        for service in services {
            let name = &service.name;
            let stage = ServiceStage {
                service: name.clone(),
                healthy_tasks: service.healthy,
                tasks: service.tasks.len(),
                fetched_percent: service.tasks.iter().filter_map(|task| task.fetched).min(),
            };
            if self.reached.insert(stage) {
                self.moved = Some(now);
            }
            match service.condition().phase() {
                Phase::Ready => _ = self.have_run.insert(name.clone()),
                Phase::Progressing if !self.have_run.contains(name) => late.push(*service),
                _ => {}
            }
        }

        let lacks_room = |service: &&v1::Service| {
            service.condition().cause().is_some_and(|cause| cause.reason == Reason::Unplaced)
        };
        let still = self.moved.map_or(Duration::ZERO, |moved| now - moved);
        if !late.is_empty() && late.iter().all(lacks_room) && status.ending_tasks == 0 {
            return still > UNPLACED_MAX;
        }

        // The cluster itself stops an update at its deadline.
        let has_deadline = |service: &&v1::Service| {
            service.roll() == Roll::Going
                && !service.tasks.iter().any(|task| task.is(TaskState::Held))
        };
        still > STILL_MAX && !late.iter().any(has_deadline)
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
            (unplaced(&[]), Some(UNPLACED_MAX)),
            (unplaced(&[("running", 1, false)]), None),
            (samples::service("big", 1, "done", &[("starting", 2, true)]), Some(STILL_MAX)),
            (samples::service("big", 1, "going", &[("held", 1, true)]), Some(STILL_MAX)),
        ] {
            let start = Instant::now();
            let mut patience = Patience::default();
            let ended = (0..1000).find(|second| {
                let state = if second % 2 == 0 { "running" } else { "starting" };
                let services =
                    vec![big.clone(), samples::service("flap", 1, "done", &[(state, 2, true)])];
                let status = complete(v1::Status { services, ..samples::status() });
                patience.has_ended(
                    &status,
                    &Vec::from_iter(&status.services),
                    start + Duration::from_secs(*second),
                )
            });
            assert_eq!(ended, limit.map(|limit| limit.as_secs() + 2));
        }
    }
}
