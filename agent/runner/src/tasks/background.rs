//! Keeps the processes that a program of `disco exec` has started in the background, as Docker
//! does.
//!
//! When the program has ended, they become processes of its task. So they share the task's limits,
//! are paused with it, outlast an upgrade of the runner, and end when the task ends.

use super::kill;
use crate::{cgroups::groups, record::TaskFile};
use disco_os::{syscall, syscall::SIGKILL};
use std::path::Path;

/// How many times to list a group and move its processes. One round may not be enough, because a
/// process may fork meanwhile.
const ROUNDS: usize = 16;

/// Gives the processes that an ended program has left in its control group to the task. Returns
/// `false` if the task cannot take them; the caller must then kill them. This function blocks the
/// calling thread.
pub(crate) fn hand_over(group: Option<&Path>, task: &TaskFile) -> bool {
    let task_runs = || syscall::process_started(task.pid) == Some(task.started);
    let (from, to) = match (group, &task.cgroup) {
        (Some(from), Some(to)) if task_runs() => (from, Path::new(to)),
        // Without control groups, `sweep` finds them by their environment, or they end with their
        // container.
        (None, None) => return task_runs(),
        _ => return false,
    };
    let mut moved = Vec::new();
    for _ in 0..ROUNDS {
        let mut left: Vec<(u32, u64)> = groups::members(from)
            .into_iter()
            .filter_map(|pid| Some((pid, syscall::process_started(pid)?)))
            .collect();
        left.retain(|(pid, _)| groups::enter(to, *pid).is_ok());
        if left.is_empty() {
            break;
        }
        moved.extend(left);
    }
    // If the task has ended meanwhile, the search for its processes may be over already.
    if !task_runs() {
        kill::signal_each(&moved, SIGKILL, None);
        return false;
    }
    true
}
