//! The problems that a service has on single devices. They do not concern the other devices.

use crate::logic::state::State;
use disco_model::{
    cluster::node::NodeRecord,
    problem::Problem,
    services::{service::Replicas, task::TaskRecord},
};

/// Returns the problems of the tasks on present devices.
pub(super) fn problems(state: &State) -> Vec<Problem> {
    let mut problems = Vec::new();
    for device in state.devices().filter(|device| state.is_present(device.id)) {
        let wanted = state.tasks.on(device.id).filter(|task| task.should_run);
        problems.extend(wanted.filter_map(|task| task_problem(state, device, task)));

        if state.is_too_old_for_turns(device)
            && !state.differences_on(device).is_empty()
            && let Some(why) = state.obstacle_to_upgrade(device)
        {
            problems.push(Problem::DeviceTooOld { node: device.name.clone(), why });
        }
    }
    problems
}

fn task_problem(state: &State, device: &NodeRecord, task: &TaskRecord) -> Option<Problem> {
    let names = || (task.service.clone(), device.name.clone());
    if has_own_problem(state, task)
        && task.open_part().is_none()
        && let Some((why, since_ms)) = task.last_report.down.clone().zip(task.down_since_ms)
    {
        let (service, node) = names();
        return Some(Problem::DownOnDevice { service, node, why, since_ms });
    }
    let why = state.stalled_download(task)?.to_owned();
    let (service, node) = names();
    Some(Problem::DownloadStalled { service, node, why })
}

/// Whether `task` is down on a device of a fleet, or waits for a stalled download there, so that the
/// problems of its service leave it out.
pub(super) fn has_own_problem(state: &State, task: &TaskRecord) -> bool {
    let service = state.services.get(&task.service).filter(|it| it.manual_stop.is_none());
    (task.down_since_ms.is_some() || task.last_report.stalled.is_some())
        && service.is_some_and(|it| it.spec().replicas == Replicas::EveryNode)
}
