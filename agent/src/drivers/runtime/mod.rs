//! `TaskRuntime` is the daemon's interface to the runner, the separate process that runs this
//! node's tasks. It forwards calls such as "start this task", and reports the state of the tasks.

mod caches;
mod client;
mod connect;
pub mod exec;
mod fetches;
pub mod renew;
pub(crate) mod residents;
mod upload_usage;

pub use caches::Caches;
pub(crate) use fetches::Fetches;

use self::{client::Client, exec::RunnerHandle};
use crate::drivers::images::Images;
use async_channel::Sender;
use disco_model::{
    io::Input,
    services::{runner::NodeInfo, task::TaskCall},
};
use disco_runner::{record::has_records, task_logs::Logs};
use proto::Spawner;
use std::{
    io::{self},
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

/// The callback through which the runtime reports events, as `Input` values, to the node's logic.
pub type EventCallback = Arc<dyn Fn(Input) + Send + Sync>;

/// The tasks of one node.
pub struct TaskRuntime {
    calls: Sender<TaskCall>,
    needs_switch: Sender<bool>,
    pub logs: Arc<Logs>,
    pub runner: Arc<RunnerHandle>,
    pub images: Arc<Images>,
    pub caches: Arc<Caches>,
    pub(crate) fetches: Arc<Fetches>,
}

/// Where the runner is, and which program it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunnerLocation {
    /// The folder with the tasks' records.
    pub tasks: PathBuf,
    pub logs: PathBuf,
    /// The `discod` program to start as the runner.
    pub program: PathBuf,
    /// The socket of a runner that the service manager has started. The daemon then does not start
    /// a runner itself.
    pub service: Option<PathBuf>,
}

impl RunnerLocation {
    fn socket(&self) -> PathBuf {
        self.service
            .clone()
            .unwrap_or_else(|| self.tasks.join(disco_model::services::runner::SOCKET))
    }
}

impl TaskRuntime {
    /// Starts the runtime. It first reports the state of each task that an earlier daemon started,
    /// followed by `TasksFound`. After that, it carries out calls.
    ///
    /// # Errors
    /// The folders cannot be used.
    #[allow(clippy::disallowed_methods, reason = "runs before the node serves")]
    pub fn start(
        location: RunnerLocation,
        node: NodeInfo,
        images: Arc<Images>,
        spawner: &Spawner,
        report: EventCallback,
    ) -> io::Result<TaskRuntime> {
        let logs = Logs::new(location.logs.clone());
        // An old release kept the logs beside the task records. Move them to the log folder.
        if location.tasks.exists() {
            super::migrations::old_logs::take_over(&location.tasks, &location.logs)?;
        }
        if let Err(error) = logs.set_disk_share(node.share.disk) {
            log::warn!("cannot apply the setting `disk` to the logs: {error}");
        }
        // If the runner is a system service, the daemon cannot read its task records, and must ask
        // it.
        let may_have_tasks = location.service.is_some() || has_records(&location.tasks)?;
        let (calls, call_receiver) = async_channel::unbounded();
        // This downloads the images that tasks need, and deletes unused ones.
        let fetches = Fetches::new(
            images.clone(),
            location.clone(),
            node.clone(),
            spawner.clone(),
            report.clone(),
        );
        let runner = Arc::new(RunnerHandle::new(&location, &node, fetches.has_old_runner.clone()));
        let client = Client::new(
            location,
            node,
            spawner.clone(),
            report,
            logs.clone(),
            fetches.clone(),
            may_have_tasks,
        );
        // This channel tells the client whether the node is part of a container network. The runner
        // hosts that network's virtual switch, and must then run even without tasks.
        let (needs_switch, needs_switch_receiver) = async_channel::bounded(1);
        spawner.0.spawn(client.run(call_receiver, needs_switch_receiver)).detach();
        let caches = Arc::new(Caches {
            fetches: fetches.clone(),
            images: images.clone(),
            runner: runner.clone(),
            started: Instant::now(),
        });
        Ok(TaskRuntime { calls, needs_switch, logs, runner, images, caches, fetches })
    }

    /// Sets whether this node is part of a container network. While it is, the runner is kept
    /// running even without tasks, because it hosts the network's virtual switch.
    pub(crate) fn set_has_network(&self, has_network: bool) {
        // Sending fails only when the daemon is stopping.
        let _ = self.needs_switch.force_send(has_network);
    }

    /// Closes the connection to the runner for good. If a task ends after this, the runner knows
    /// that no daemon has seen it end.
    pub(crate) fn leave(&self) {
        self.calls.close();
    }

    /// The queue of calls for the runner. Unlike `carry_out`, it does not fetch images.
    pub(crate) fn calls(&self) -> Sender<TaskCall> {
        self.calls.clone()
    }

    /// Forwards a call without waiting. The runtime reports the result later, as an input.
    pub fn carry_out(&self, call: TaskCall) {
        let call = match call {
            TaskCall::Fetch { number, image, login, files } => {
                let images = fetches::Wanted { image, files, added: Vec::new() };
                return self.fetches.begin(number, None, images, login);
            }
            TaskCall::FetchNext { next, login } => return self.fetches.begin_next(next, login),
            call => call,
        };
        // Sending fails only if the client's async task has ended. That happens only when the
        // daemon is stopping, so the call no longer matters.
        let _ = self.calls.try_send(call);
    }
}
