//! Triggers an immediate check for new commits.
//!
//! With `cluster.deploy`, a user has a project deployed automatically from a git repository. A
//! container, the watcher, polls that repository at intervals. A Unix signal makes it poll at once.

use crate::drivers::api::Api;
use disco_model::{
    projects::deploy::POLL_SIGNAL,
    services::{
        runner::{ExecOptions, ExecOrder},
        task::TaskNumber,
    },
};
use std::{sync::Arc, time::Duration};

/// The pause before the signal is repeated. A task that is just starting, or a busy runner, may
/// miss it.
const SIGNAL_AGAIN: Duration = Duration::from_secs(1);

/// Sends the signal to poll to each of the `watchers`, in the background. Repeats it until the
/// returned handle is dropped, because a watcher that is just starting may miss it.
pub(crate) fn ask_for(api: &Arc<Api>, watchers: Vec<TaskNumber>) -> smol::Task<()> {
    let task_api = api.clone();
    api.peers.spawner().0.spawn(async move {
        while !watchers.is_empty() {
            for &task in &watchers {
                // An exec request with a signal and no command only delivers that signal. It goes to the
                // runner, the process that runs containers.
                let order = ExecOrder {
                    task,
                    command: Vec::new(),
                    terminal: None,
                    terminal_kind: String::new(),
                    secrets: Default::default(),
                    signal: Some(POLL_SIGNAL),
                    logged_as: None,
                };
                if let Ok(Some(mut connection)) =
                    task_api.runner.start(order, ExecOptions::default()).await
                {
                    let _ = connection.read().await;
                }
            }
            async_io::Timer::after(SIGNAL_AGAIN).await;
        }
    })
}
