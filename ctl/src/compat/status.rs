//! Derives the values that a status from release 69c97c8 lacks.

use proto::{
    states::{NodeState, TaskState},
    v1,
};

/// Whether the task is healthy, as decided by the cluster (`TaskRecord::is_healthy`). Nodes of
/// earlier releases do not send this value, in which case this function derives it from the states
/// of the task and its node.
pub fn is_healthy(task: &v1::Task, nodes: &[v1::Node]) -> bool {
    let is_lost = || nodes.iter().any(|node| node.id == task.node && node.is(NodeState::Lost));
    task.healthy
        .unwrap_or_else(|| task.is(TaskState::Exited) || task.is(TaskState::Running) && !is_lost())
}
