//! Finds the tasks that run according to the state, although their nodes do not say so now. After a
//! power cut, the state is wrong until the node is lost, or has found its tasks and reported them.

use crate::logic::{plan::PlanInput, state::State};
use disco_model::{
    base::{ids::NodeId, limits::REPORT_INTERVAL_MS},
    services::task::{TaskNumber, TaskRecord, TaskReport, TaskState},
};
use std::collections::BTreeMap;

/// A node that cannot find its tasks for this long has a problem of its own.
const DOUBTED_MS: u64 = 30_000;

/// By node: since when its reports lack running tasks, and which.
#[derive(Clone, Debug, Default)]
pub struct UnconfirmedTasks(BTreeMap<NodeId, (u64, Vec<TaskNumber>)>);

impl UnconfirmedTasks {
    /// Takes a node's list of all its tasks.
    pub fn hear(&mut self, state: &State, node: NodeId, reports: &[TaskReport], now: u64) {
        let is_confirmed = |task: &TaskRecord| {
            reports
                .iter()
                .any(|report| report.number == task.number && report.state == TaskState::Running)
        };
        let doubted = state.tasks.on(node).filter(|task| runs(task) && !is_confirmed(task));
        let doubted: Vec<TaskNumber> = doubted.map(|task| task.number).collect();
        let since = self.0.remove(&node).map_or(now, |(since, _)| since);
        if !doubted.is_empty() {
            self.0.insert(node, (since, doubted));
        }
    }
}

/// The name of a node that has yet to confirm a task of this service.
pub(super) fn doubted_node<'a>(input: &PlanInput<'a>, service: &str) -> Option<&'a str> {
    let PlanInput { state, observed, now, .. } = *input;
    let is_silent = |node| {
        node != input.me
            && (!observed.has_heard(node)
                || now.mono > observed.heard_at(node) + 2 * REPORT_INTERVAL_MS)
    };
    let is_left_out = |task: &TaskRecord| {
        let doubted = observed.unconfirmed.0.get(&task.node);
        doubted.is_some_and(|(since, tasks)| {
            now.mono < since + DOUBTED_MS && tasks.contains(&task.number)
        })
    };
    let mut running = state.tasks_of(service).filter(|task| runs(task) && state.is_alive(task));
    let task = running.find(|task| is_silent(task.node) || is_left_out(task))?;
    Some(&state.nodes.get(&task.node)?.name)
}

fn runs(task: &TaskRecord) -> bool {
    task.wanted && task.seen.state == TaskState::Running
}
