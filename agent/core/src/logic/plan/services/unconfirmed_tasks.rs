//! Finds the tasks that the cluster's state lists as running, although their nodes do not confirm
//! that now. This happens after a power cut: the state is wrong until the node is declared lost, or
//! has restarted and reported its tasks.

use crate::logic::{plan::PlanInput, state::State};
use disco_model::{
    base::{ids::NodeId, limits::REPORT_INTERVAL_MS},
    services::{
        condition::{Cause, Condition, Reason},
        task::{TaskNumber, TaskRecord, TaskReport, TaskState},
    },
};
use std::collections::BTreeMap;

/// A node that cannot find its tasks for this long blocks their services.
const UNCONFIRMED_MS_MAX: u64 = 30_000;

/// For each node, the running tasks that its reports omit, and since when.
#[derive(Clone, Debug, Default)]
pub struct UnconfirmedTasks(BTreeMap<NodeId, (u64, Vec<TaskNumber>)>);

impl UnconfirmedTasks {
    /// Returns since when the reports of its node have not listed `task` as running, or `None` if
    /// they do.
    fn unreported_since(&self, task: &TaskRecord) -> Option<u64> {
        let (since, tasks) = self.0.get(&task.node)?;
        tasks.contains(&task.number).then_some(*since)
    }

    /// Compares a node's `reports` of all its tasks with the state. Remembers the "doubted" tasks,
    /// which run according to the state but not according to the node, and since when they differ.
    pub fn record_reports(
        &mut self,
        state: &State,
        node: NodeId,
        reports: &[TaskReport],
        now: u64,
    ) {
        let is_confirmed = |task: &TaskRecord| {
            reports
                .iter()
                .any(|report| report.number == task.number && report.state == TaskState::Running)
        };
        let doubted =
            state.tasks.on(node).filter(|task| is_recorded_as_running(task) && !is_confirmed(task));
        let doubted: Vec<TaskNumber> = doubted.map(|task| task.number).collect();
        // `self.0` maps each node to (since when, doubted tasks). Keep the old time only if the
        // list of tasks is unchanged.
        let since = match self.0.remove(&node) {
            Some((since, previous)) if previous == doubted => since,
            _ => now,
        };
        if !doubted.is_empty() {
            self.0.insert(node, (since, doubted));
        }
    }
}

/// Returns the condition to show instead of "ready" if a node has not confirmed that one of the
/// service's tasks still runs, as after a power cut. Returns `None` if all are confirmed.
///
/// The service is progressing while the node is silent or does not report the task as running. It
/// is blocked once the node has kept reporting without the task for `UNCONFIRMED_MS_MAX`.
pub(super) fn condition_if_unconfirmed(input: &PlanInput, service: &str) -> Option<Condition> {
    let PlanInput { state, observed, now, .. } = *input;
    // The leader, which runs this code, always knows about its own tasks. A device is silent for as
    // long as it has no news.
    let is_silent = |node| {
        if node == input.me || state.is_device(node) {
            return false;
        }
        !observed.has_heard(node) || now.mono > observed.heard_at(node) + 2 * REPORT_INTERVAL_MS
    };
    let unreported_since = |task: &TaskRecord| observed.unconfirmed.unreported_since(task);
    let mut running =
        state.tasks_of(service).filter(|task| is_recorded_as_running(task) && state.is_alive(task));
    let task = running.find(|task| is_silent(task.node) || unreported_since(task).is_some())?;
    let node = &state.nodes.get(&task.node)?.name;
    let message = format!("node {node} has not confirmed that {service} runs");
    let cause = Cause { service: service.into(), reason: Reason::Starting, message };
    let is_late =
        unreported_since(task).is_some_and(|since| now.mono >= since + UNCONFIRMED_MS_MAX);
    Some(if is_late { Condition::Blocked(cause) } else { Condition::Progressing(cause) })
}

fn is_recorded_as_running(task: &TaskRecord) -> bool {
    task.should_run && task.last_report.state == TaskState::Running
}
