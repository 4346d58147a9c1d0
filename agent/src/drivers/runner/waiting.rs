//! Delays the program of a new task until the task's links (its connections to other services) are open. Also cleans up if the program
//! could not be started.

use super::{record::TaskFile, stage::Means};
use crate::model::task::Exit;
use async_channel::Receiver;
use futures_lite::FutureExt;
use std::{path::Path, time::Duration};

/// How long to wait for the links. The process `discod links` normally opens them within a fraction of a second. The limit is much longer
/// than that, because the daemon may have to restart that process first.
const LINKS_WITHIN: Duration = Duration::from_secs(5);

/// Waits until the task's links are open. Returns at once if it has none. `opened` receives a message when the links are open.
pub async fn until_open(task: &TaskFile, opened: Receiver<()>) {
    if task.order.spec.links.is_none() {
        return;
    }
    let open = async {
        let _ = opened.recv().await;
    };
    let late = async {
        async_io::Timer::after(LINKS_WITHIN).await;
        log::warn!("task {} starts before its links are open: nothing has opened them within {} s", task.id(), LINKS_WITHIN.as_secs());
    };
    open.or(late).await;
}

/// Removes what is left of a task whose program did not run. All its processes must have ended.
pub fn give_up(means: &Means, task: &mut TaskFile, why: &str) {
    if let (Some(cgroups), Some(leaf)) = (&means.cgroups, &task.cgroup) {
        let _ = cgroups.remove(Path::new(leaf));
    }
    // Store the reason in the record. If the daemon misses our answer, it repeats its start call, and the runner then answers from the
    // record.
    (task.exit, task.failure) = (Some(Exit::Unknown), Some(why.to_owned()));
    if let Err(error) = means.tasks.update(task) {
        log::warn!("cannot record why task {} did not start: {error}", task.id());
    }
}
