//! How a task stands: whether it is over, has failed, or is tied to its node.

use crate::logic::state::{State, is_out_of_tries};
use disco_model::services::{
    service::{Replicas, RestartPolicy},
    task::{TaskRecord, TaskState},
};

/// Whether the task has finished, and its service has a fixed number of copies (not one on every
/// node). Such a task no longer needs its node, so it does not run again if the node is drained,
/// lost or removed. With `restart: "never"` or a schedule, a failed task also counts as finished.
pub(in crate::logic::plan) fn is_over(state: &State, task: &TaskRecord) -> bool {
    let Some(service) = state.services.get(&task.service) else { return false };
    let never = || {
        service.spec().restart.policy == RestartPolicy::Never || service.spec().schedule.is_some()
    };
    let ended =
        task.seen.state == TaskState::Exited || (task.seen.state == TaskState::Failed && never());
    ended && matches!(service.spec().replicas, Replicas::Count(_))
}

/// If a volume ties the task to its node, returns a text that says so. Returns `None` if the task
/// can run elsewhere.
pub(super) fn bound(state: &State, task: &TaskRecord) -> Option<String> {
    let volume_of = |task: &TaskRecord| {
        let spec = state.services.get(&task.service)?.specs.get(&task.version)?;
        spec.data().find(|name| state.volume(name).is_some_and(|volume| volume.node == task.node))
    };
    if let Some(volume) = volume_of(task) {
        return Some(format!("its volume {volume} is on {}", state.why_not_there(task.node)));
    }
    // The search is long, and matters only for a task that would have to move.
    state.nodes.get(&task.node).filter(|node| !state.takes_tasks(node))?;
    let (other, volume) =
        state.sharing_with(task).find_map(|other| Some((&other.service, volume_of(other)?)))?;
    Some(format!(
        "it shares its network with {other}, whose volume {volume} is on {}",
        state.why_not_there(task.node)
    ))
}

/// Whether the task was up at some point, has been restarted, and is not up now.
pub(super) fn keeps_ending(task: &TaskRecord) -> bool {
    task.started && !task.is_up() && task.seen.restarts > 0
}

/// Whether the task has ended `TRIES` times without ever being up, or has failed for good.
pub(in crate::logic::plan) fn has_failed(task: &TaskRecord) -> bool {
    task.seen.state == TaskState::Failed || is_out_of_tries(task) && !task.started
}

/// Whether the task has just ended a second time without ever being up, after more than twice the
/// time of `TRIES` quick attempts.
pub(super) fn fails_slowly(task: &TaskRecord, took_ms: u64) -> bool {
    task.seen.restarts >= 2
        && task.seen.pid == 0
        && !task.started
        && !task.is_up()
        && took_ms >= 20_000
}
