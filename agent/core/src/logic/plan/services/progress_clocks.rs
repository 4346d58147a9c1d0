//! Timers for the services that are *progressing*, which means on their way to being ready. A
//! service that waits for the same obstacle for several seconds is reported as *blocked*, and one
//! that misses its deadline as failed.

use crate::logic::{
    plan::cluster::conditions::Conditions,
    state::{Assessor, Finding, State},
};
use disco_model::{
    cluster::{condition::NodeCondition, node::NodeState},
    machines::instance::{InstanceDesired, InstanceState},
    projects::project::ProjectName,
    services::{
        condition::{Cause, Condition, Reason},
        service_record::ServiceRecord,
        task::TaskRecord,
    },
};
use std::collections::BTreeMap;

/// An obstacle may pass by itself, for example while a secret is generated. After this long, it
/// blocks the service.
const OBSTACLE_MS: u64 = 5_000;

/// Since when each service has been progressing for a reason of its own.
#[derive(Clone, Debug, Default)]
pub(in crate::logic::plan) struct ProgressClocks(BTreeMap<String, ProgressClock>);

#[derive(Clone, Copy, Debug)]
pub(super) struct ProgressClock {
    goal: Goal,
    pub since: u64,
    waiting_for: WaitCause,
    waiting_since: u64,
    /// The highest percentage that a download of the image has reached.
    image_download_percent: Option<u8>,
}

/// The version, and the number of tasks.
type Goal = (u64, u32);
/// The reason, and the project's last apply, which may have removed an obstacle.
type WaitCause = (Reason, u64);

/// Returns what the service is working towards: its newest version and its desired replica count.
fn goal(state: &State, service: &ServiceRecord) -> Goal {
    (service.version, state.desired_replicas(service))
}

/// Returns what a service is waiting for, together with its project's last apply. If either
/// changes, an obstacle may be gone.
fn wait_cause(state: &State, cause: &Cause) -> WaitCause {
    let script = state.script_of(&ProjectName::from_full_name(&cause.service));
    (cause.reason, script.map_or(0, |script| script.applied))
}

impl ProgressClocks {
    /// Returns the timer of `service`, which is not ready because of `cause`. Returns `None` if it
    /// has no timer, or if the timer is from an earlier wait and `watch` has yet to restart it.
    pub(super) fn current_timer(
        &self,
        state: &State,
        service: &ServiceRecord,
        cause: &Cause,
        now: u64,
    ) -> Option<&ProgressClock> {
        let timer = self.0.get(&service.name)?;
        let is_outdated = timer.goal != goal(state, service)
            || timer.has_become_unblocked(wait_cause(state, cause), now);
        if is_outdated { None } else { Some(timer) }
    }

    /// Updates the timers of the services that are progressing, and drops all others. A service
    /// that only waits for another service has no timer, because the dependency has its own.
    pub(in crate::logic::plan) fn watch(
        &mut self,
        state: &State,
        node_conditions: &Conditions,
        now: u64,
    ) {
        let old_clocks = std::mem::take(&mut self.0);
        let assessor = Assessor::new(state);
        let expects_capacity = is_capacity_about_to_grow(state);
        for service in state.services.values() {
            let Finding::Own(condition) = assessor.assess(service) else { continue };
            let condition = check_ingress_ports(state, node_conditions, service, condition);
            let Condition::Progressing(cause) = condition else { continue };

            // Keep the timer unless the version or replica count has changed, or a block has just
            // ended. Time spent blocked must not count against the deadline.
            let goal = goal(state, service);
            let current_wait = wait_cause(state, &cause);
            let mut clock = match old_clocks.get(&service.name) {
                Some(clock)
                    if clock.goal == goal && !clock.has_become_unblocked(current_wait, now) =>
                {
                    *clock
                }
                _ => ProgressClock {
                    goal,
                    since: now,
                    waiting_for: current_wait,
                    waiting_since: now,
                    image_download_percent: None,
                },
            };

            // Restart the wait that leads to "blocked" if the service now waits for something else,
            // or if the capacity that it lacks is about to appear.
            let lacks_capacity = matches!(cause.reason, Reason::Unplaced | Reason::TooFewNodes);
            if clock.waiting_for != current_wait || (lacks_capacity && expects_capacity) {
                // A block ends here too, so the service gets its whole deadline to start.
                if clock.is_blocked(now) {
                    clock.since = now;
                }
                clock.waiting_for = current_wait;
                clock.waiting_since = now;
            }

            // An image download that makes progress extends the deadline.
            let percent = state
                .tasks_of(&service.name)
                .filter_map(|task| task.last_report.pull_percent)
                .max();
            if percent > clock.image_download_percent {
                clock.image_download_percent = percent;
                clock.since = now;
            }
            self.0.insert(service.name.clone(), clock);
        }
    }
}

impl ProgressClock {
    pub(super) fn is_blocked(&self, now: u64) -> bool {
        self.waiting_for.0.is_obstacle() && now >= self.waiting_since + OBSTACLE_MS
    }

    /// Returns whether the service was blocked, and has now moved on to a different `step`.
    fn has_become_unblocked(&self, step: WaitCause, now: u64) -> bool {
        self.is_blocked(now) && self.waiting_for != step
    }
}

/// Returns whether the cluster is about to have more free capacity, because a task will soon exit
/// or a new machine will soon join. A service that lacks capacity is not reported as blocked
/// meanwhile.
fn is_capacity_about_to_grow(state: &State) -> bool {
    let will_exit = |task: &TaskRecord| {
        let is_stopping = !task.should_run;
        // A task that has started downloads an image only for its replacement.
        let is_about_to_be_replaced = task.started && task.last_report.pull_percent.is_some();
        state.is_alive(task) && (is_stopping || is_about_to_be_replaced)
    };
    let has_joining_machine = state.instances.values().any(|instance| {
        instance.desired == InstanceDesired::Running
            && instance.node.is_none()
            && matches!(instance.state, InstanceState::Pending | InstanceState::Running)
    });
    state.tasks.values().any(will_exit) || has_joining_machine
}

/// Changes a public service's condition from ready to progressing if no node can open the ingress
/// ports.
pub(super) fn check_ingress_ports(
    state: &State,
    node_conditions: &Conditions,
    service: &ServiceRecord,
    condition: Condition,
) -> Condition {
    if condition != Condition::Ready || service.spec().public.is_none() {
        return condition;
    }

    // One ingress node with open ports is enough. Otherwise, report the last node's problem.
    let mut message = None;
    for node in state.nodes.values() {
        if node.state == NodeState::Lost || !state.serves_public_names(node.id) {
            continue;
        }
        let closed = node_conditions
            .of(node.id)
            .iter()
            .find(|it| matches!(it, NodeCondition::PortClosed(_)));
        let Some(closed) = closed else { return condition };
        message = closed.clone().problem(node.name.clone()).map(|problem| problem.to_string());
    }
    let Some(message) = message else { return condition };
    let service = service.name.clone();
    Condition::Progressing(Cause { service, reason: Reason::IngressClosed, message })
}
