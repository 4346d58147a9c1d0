//! Gives each running task a watcher: a small future that sleeps until the task exits or is asked
//! to stop. It reports to the main loop of the runner, the process that starts and stops this
//! node's tasks. Watchers keep working while Disco's daemon is not connected.

use super::Supervisor;
use crate::{
    container::volumes::shared_files::{self, MountedFile},
    memory::Workload,
    message::{Message, Shutdown},
    record::{StopRequest, TaskFile},
    running_task::RunningTask,
    setup::ports::ReservedPorts,
    shutdown,
    task_logs::output::TaskOutput,
    tasks::{
        open_ports,
        pending::PendingTask,
        watch::{TaskEnd, WatchedTask},
    },
};
use async_channel::{Receiver, Sender};
use disco_model::{
    base::cow_arc::CowArc,
    services::{
        migration::awaits_program,
        runner::Reply,
        task::{TaskEvent, TaskNumber},
    },
};
use disco_os::syscall::ProcessHandle;
use futures_lite::FutureExt;
use std::time::Duration;

/// `disco run` first creates a task and then starts the user's program in it. If no program is
/// started within this time, the task is killed.
const UNUSED_RUN_TASK_TIMEOUT: Duration = Duration::from_secs(60);

/// Called when a task has exited without being asked to. A shutdown of the machine may be the
/// cause, so this gives its signals time to reach the other processes. A runner that is a system
/// service then asks systemd, and tells the main loop if a shutdown has begun.
async fn wait_for_signs_of_shutdown(is_system_service: bool, messages: &Sender<Message>) {
    async_io::Timer::after(shutdown::SIGNAL_SPREAD_MAX).await;
    if is_system_service && shutdown::is_machine_shutting_down().await {
        let _ = messages.send(Message::ShutDown(Shutdown::Noticed)).await;
    }
}

impl Supervisor {
    /// Registers a task as running, and watches it in the background until all its processes have
    /// ended. `pending_setup` is the work that remains before its program runs, if any.
    ///
    /// A restarted runner also calls this for the tasks that it finds on disk. `process` is `None`
    /// if such a task's process has gone. `is_child` says whether this runner is the process's
    /// parent, and so can learn its exit status.
    pub(super) fn register_and_watch(
        &mut self,
        task: TaskFile,
        process: Option<ProcessHandle>,
        output: Option<TaskOutput>,
        reserved: ReservedPorts,
        is_child: bool,
        pending_setup: Option<PendingTask>,
    ) {
        let task = CowArc::from(task);
        let (stop, stop_requests) = async_channel::bounded(4);
        let (network_ready_sender, network_ready) = async_channel::bounded(1);
        let number = task.number();
        // This lets the runner's out-of-memory protection track the task, and stop it if necessary.
        let workload = Box::new(Workload::of_task(&task, stop.clone()));

        // Kill the task if its lease, the leader's time-limited permission to run, expires.
        let kill = stop.clone();
        let enforce_lease = self.context.lease.enforce(&task, move |reason| {
            drop(kill.try_send(StopRequest { failure: Some(reason), ..StopRequest::KILL }))
        });

        let has_begun = pending_setup.is_none();
        let running = RunningTask::new(&task, stop, network_ready_sender, reserved, has_begun);
        self.running.insert(number, Box::new(running));
        // A task of `disco run` idles until the user's client connects and sends the command to
        // run. Kill it if that never happens.
        if awaits_program(&task.order.service) {
            self.send_later(
                UNUSED_RUN_TASK_TIMEOUT,
                Message::KillRunTask { task: number, if_unused: true },
            );
        }

        // The watcher's future lives as long as the task, and stores large values inline, often
        // several times. Box them to keep the future small.
        let pending_setup = pending_setup.map(|setup| (Box::new(setup), network_ready));
        let watched = Box::new(WatchedTask {
            task,
            tasks: self.context.tasks.clone(),
            cgroups: self.context.cgroups.clone(),
            memory_guard: self.context.guard.clone(),
            stop_requests,
            is_child,
            output,
        });
        let watcher = self.watcher(watched, process, pending_setup, workload);
        self.spawner.spawn(watcher.or(enforce_lease)).detach();
    }

    /// Returns the future that accompanies a task: it finishes `pending_setup` once its channel
    /// has a message, waits until the task has ended, and reports both to the main loop. `workload`
    /// describes the task to the memory guard, which stops tasks when memory runs out.
    fn watcher(
        &self,
        watched: Box<WatchedTask>,
        process: Option<ProcessHandle>,
        pending_setup: Option<(Box<PendingTask>, Receiver<()>)>,
        workload: Box<Workload>,
    ) -> impl Future<Output = ()> + use<> {
        let task = &watched.task;
        let number = task.number();
        let call = task.call.unwrap_or_default();
        let pid = task.pid;
        let port_reports = if task.has_own_network() { Some(self.messages.clone()) } else { None };
        let first_poll_interval = task.first_poll_interval();
        let mounted_files = MountedFile::all_of(&watched.tasks, task);
        // Tasks of an earlier runner are adopted before this runner starts any.
        let is_adopted = self.starts == 0;
        let is_system_service = !self.exits_when_idle;
        let messages = self.messages.clone();
        let on_exit = self.exit_reporter(number);

        async move {
            if let Some((setup, network_ready)) = pending_setup {
                let must_stop = || !watched.stop_requests.is_empty();
                // Boxed, so that this step takes no memory for the rest of the task's life.
                let built = Box::pin(setup.finish(network_ready, must_stop)).await;
                let built = built.map_err(|error| match error.is_awaited_by(&watched.task.order) {
                    true => TaskEvent::DataMissing { reason: error.into() },
                    false => TaskEvent::NotStarted { reason: error.into() },
                });
                let has_failed = built.is_err();
                let _ = messages.send(Message::SetupFinished { number, call, built }).await;
                if has_failed {
                    return;
                }
            }
            watched.memory_guard.started(workload, is_adopted);

            // These two futures never complete. They run until the task has ended.
            let watch_ports = async {
                if let Some(messages) = port_reports {
                    let report = |ports| drop(messages.try_send(Message::Listening(number, ports)));
                    open_ports::watch(pid, first_poll_interval, report).await;
                }
                std::future::pending().await
            };
            let watch_files = async {
                if !mounted_files.is_empty() {
                    let path = Box::pin(shared_files::until_written(mounted_files)).await;
                    let _ = messages.try_send(Message::FileWritten(number, path));
                }
                std::future::pending().await
            };
            let TaskEnd { event, may_be_shutdown } =
                watched.until_ended(process, on_exit).or(watch_ports).or(watch_files).await;

            let message = if may_be_shutdown {
                wait_for_signs_of_shutdown(is_system_service, &messages).await;
                Message::TaskEndedMaybeByShutdown(number, event)
            } else {
                Message::TaskEnded(number, event)
            };
            let _ = messages.send(message).await;
        }
    }

    /// Returns a function that reports the exit of the task's program to the daemon that is
    /// connected now. The function bypasses the supervisor's loop, which may be waiting for a disk
    /// while the task's grace period runs out.
    fn exit_reporter(&self, number: TaskNumber) -> impl FnOnce() + use<> {
        // A strong sender would keep the connection open for as long as the task runs.
        let replies = self.daemon.as_ref().map(|daemon| daemon.replies.downgrade());
        move || {
            if let Some(replies) = replies.and_then(|replies| replies.upgrade()) {
                let _ = replies.try_send(Reply::Task { number, event: TaskEvent::Exiting });
            }
        }
    }
}
