//! Measures how long each service has been progressing, for `conditions`.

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
    },
};
use std::collections::BTreeMap;

/// An obstacle may pass by itself, for example while a secret is generated. After this long, it
/// blocks the service.
const OBSTACLE_MS: u64 = 5_000;

/// Since when each service has been progressing for a reason of its own.
#[derive(Clone, Debug, Default)]
pub(in crate::logic::plan) struct ProgressClocks(pub(super) BTreeMap<String, ProgressClock>);

#[derive(Clone, Copy, Debug)]
pub(super) struct ProgressClock {
    pub goal: Goal,
    pub since: u64,
    step: Step,
    step_since: u64,
    /// The highest percentage that a download of the image has reached.
    fetched: Option<u8>,
}

/// The version, and the number of tasks.
type Goal = (u64, u32);
/// The reason, and the project's last apply, which may have removed an obstacle.
type Step = (Reason, u64);

pub(super) fn goal(state: &State, service: &ServiceRecord) -> Goal {
    (service.version, state.desired(service))
}

pub(super) fn step(state: &State, cause: &Cause) -> Step {
    let script = state.script_of(&ProjectName::of(&cause.service));
    (cause.reason, script.map_or(0, |script| script.applied))
}

impl ProgressClocks {
    pub(in crate::logic::plan) fn watch(&mut self, state: &State, nodes: &Conditions, now: u64) {
        let before = std::mem::take(&mut self.0);
        let assessor = Assessor::new(state);
        let gains_room = gains_room(state);
        for service in state.services.values() {
            let Finding::Own(own) = assessor.find(service) else { continue };
            let Condition::Progressing(cause) = with_ingress(state, nodes, service, own) else {
                continue;
            };
            let goal = goal(state, service);
            let step = step(state, &cause);
            let mut clock = match before.get(&service.name) {
                // The time for which it was blocked does not count against its deadline.
                Some(clock) if clock.goal == goal && !clock.is_released(step, now) => *clock,
                _ => ProgressClock { goal, since: now, step, step_since: now, fetched: None },
            };
            let needs_room = matches!(cause.reason, Reason::Unplaced | Reason::TooFewNodes);
            if clock.step != step || needs_room && gains_room {
                clock.step = step;
                clock.step_since = now;
            }
            let fetched = state.tasks_of(&service.name).filter_map(|task| task.seen.fetched).max();
            if fetched > clock.fetched {
                clock.fetched = fetched;
                clock.since = now;
            }
            self.0.insert(service.name.clone(), clock);
        }
    }
}

impl ProgressClock {
    pub(super) fn is_blocked(&self, now: u64) -> bool {
        self.step.0.is_obstacle() && now >= self.step_since + OBSTACLE_MS
    }

    pub(super) fn is_released(&self, step: Step, now: u64) -> bool {
        self.is_blocked(now) && self.step != step
    }
}

/// Whether a task is about to end, or a machine to join.
fn gains_room(state: &State) -> bool {
    let has_ending = state.tasks.values().any(|task| {
        state.is_alive(task) && (!task.wanted || task.started && task.seen.fetched.is_some())
    });
    let has_coming = state.instances.values().any(|instance| {
        instance.desired == InstanceDesired::Running
            && instance.node.is_none()
            && matches!(instance.state, InstanceState::Pending | InstanceState::Running)
    });
    has_ending || has_coming
}

/// Changes a public service's condition from ready to progressing if no node can open the ingress
/// ports.
pub(super) fn with_ingress(
    state: &State,
    nodes: &Conditions,
    service: &ServiceRecord,
    own: Condition,
) -> Condition {
    if own != Condition::Ready || service.spec().public.is_none() {
        return own;
    }
    let mut message = None;
    for node in state.nodes.values() {
        if node.state == NodeState::Lost || !state.serves_public_names(node.id) {
            continue;
        }
        let closed = nodes.of(node.id).iter().find(|it| matches!(it, NodeCondition::PortClosed(_)));
        let Some(closed) = closed else { return own };
        message = closed.clone().problem(node.name.clone()).map(|problem| problem.to_string());
    }
    let Some(message) = message else { return own };
    let service = service.name.clone();
    Condition::Progressing(Cause { service, reason: Reason::IngressClosed, message })
}
