//! Decides whether a task must wait for other tasks on this node before it starts.
//!
//! A service's option `after` lists the services that must come up first, like Compose's
//! `depends_on`.

use super::SupervisedTasks;
use crate::logic::task::TaskPhase;
use disco_model::services::{
    health::WaitCondition,
    task::{TaskNumber, TaskOrder},
};
use std::collections::BTreeSet;

/// Returns whether the task of `order` should delay its start for a dependency. If it started too
/// early, it might crash repeatedly and use up its restarts. `tasks` are all tasks on this node.
pub(super) fn must_wait(tasks: &SupervisedTasks, order: &TaskOrder) -> bool {
    let Some(task) = tasks.get(&order.number) else { return false };
    // A task cannot share the network of a task that does not run.
    if task.network_owner().is_some_and(|network_owner| !is_up(tasks, network_owner)) {
        return true;
    }

    // The supervisor clears the deadline when it has passed. So `None` means that the task has
    // waited long enough, or has no dependencies.
    if task.dependency_wait_deadline.is_none() {
        return false;
    }
    // Wait for a dependency that will soon be ready, for example healthy. Never wait in a cycle of
    // dependencies, which a rollback can create.
    order.spec.after.iter().flatten().any(|(dependency, condition)| {
        is_expected_soon(tasks, dependency, *condition, task.was_found_on_disk)
            && !depends_transitively_on(tasks, dependency, &order.service)
    })
}

/// Whether the service `dependency` is likely to reach `condition` soon on this node, so that it is
/// worth waiting for. `waiter_predates_daemon` says that the waiting task was created before this
/// daemon started.
fn is_expected_soon(
    tasks: &SupervisedTasks,
    dependency: &str,
    condition: WaitCondition,
    waiter_predates_daemon: bool,
) -> bool {
    let dependency_tasks =
        || tasks.values().filter(|task| task.order.service == dependency && !task.role.is_inactive);
    let tasks_to_run = || dependency_tasks().filter(|task| task.order.should_run);
    if tasks_to_run().next().is_some() {
        return tasks_to_run().all(|task| task.is_on_its_way_to(condition));
    }
    // No task of the dependency should run here. If it has tasks that were told to stop, an update
    // may be about to replace them.
    let may_be_updating = dependency_tasks().next().is_some();
    // Suppose that an app depends on a database. The leader creates a new task of the app only once
    // the database is ready. So only an app task from before the daemon's restart must wait here.
    may_be_updating && waiter_predates_daemon
}

/// Whether the service `from` waits for `to`, directly or through other tasks of this node.
fn depends_transitively_on(entries: &SupervisedTasks, from: &str, to: &str) -> bool {
    let mut to_visit = vec![from];
    let mut reached = BTreeSet::new();
    while let Some(service) = to_visit.pop() {
        let awaited = entries
            .values()
            .filter(|entry| entry.order.service == service)
            .flat_map(|entry| entry.spec().start_dependencies());
        to_visit.extend(awaited.filter(|next| reached.insert(*next)));
    }
    reached.contains(to)
}

fn is_up(entries: &SupervisedTasks, task: TaskNumber) -> bool {
    entries.get(&task).is_some_and(|entry| matches!(entry.phase, TaskPhase::Up { .. }))
}
