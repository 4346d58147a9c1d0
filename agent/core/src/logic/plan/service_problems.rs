//! The problems of services, as `disco status` lists them.

use super::{
    PlanInput, schedules,
    services::Unplaced,
    standing::{bound, is_over, trouble},
};
use disco_model::{
    node::NodeState,
    notice::Problem,
    service::{Rollout, single_of},
    task::{TaskRecord, TaskState},
};

/// The services that do not run as declared.
pub(super) fn problems(input: &PlanInput, unplaced: &Unplaced, problems: &mut Vec<Problem>) {
    // Skip the services that `disco run` creates, because that command reports their problems itself.
    for service in input.state.services.values().filter(|service| single_of(&service.name).is_none()) {
        let name = &service.name;
        let mut add = |what: &str, text: String| problems.push(Problem::new(format!("service {name} {what}"), text));
        if let Rollout::Stopped(why) = &service.roll {
            add("update", format!("service {name}: the update to version {} stopped: {why}", service.version));
        }
        if service.spec().schedule.is_some() {
            schedules::problems(service, unplaced.get(name).and_then(|whys| whys.first()).map(String::as_str), problems);
            continue;
        }
        let wanted = || input.state.tasks_of(name).filter(|t| t.wanted);
        let (up, desired) = (wanted().filter(|t| t.is_up()).count(), input.state.desired(service));
        if up < desired as usize {
            let failing = || wanted().filter(|t| !t.is_up()).find_map(trouble);
            let why = unplaced.get(name).and_then(|whys| whys.first()).map(String::as_str).or_else(failing);
            let why = why.map(|why| format!(": {why}")).unwrap_or_default();
            let is_over = wanted().any(|task| task.seen.state == TaskState::Failed && is_over(input.state, task));
            let stays = if is_over { "; it is not started again, because `restart` is \"never\"" } else { "" };
            add("tasks", format!("service {name}: {up} of {desired} tasks run{why}{stays}"));
        } else if let Some(why) = input.state.waits_for_others(service) {
            add("waits", format!("service {name} is not updated to version {} yet: {why}", service.version));
        }
        let is_lost = |task: &&TaskRecord| input.state.nodes.get(&task.node).is_some_and(|node| node.state == NodeState::Lost);
        if let Some(why) = wanted().filter(is_lost).find_map(|task| bound(input.state, task)) {
            add("data", format!("service {name} waits: {why}"));
        }
        if let Some(held) = service.held_files.iter().flatten().next() {
            let (path, files) = (&held.path, held.list());
            add("files", format!("service {name} lacks the changes in {path}: they would replace {files}; `disco apply` asks"));
        }
        // The supervisor clears a task's error when the task starts to run. So if a running task has an error, the error arose after the
        // start: part of its output was lost, or the image of the next version cannot be fetched.
        if let Some(task) = wanted().find(|t| t.seen.state == TaskState::Running && !t.seen.error.is_empty()) {
            add("output", format!("task {name}.{}: {}", task.number.0, task.seen.error));
        }
    }
}
