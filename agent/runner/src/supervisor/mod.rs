//! The supervisor is the main loop of the runner, the process that starts and stops this node's
//! tasks (replicas of services). It carries out the calls of Disco's daemon, which is a separate
//! process, and reports the state of each task back to it.
//!
//! Each task also has a record on disk, from which a daemon that connects later gets its state.

mod adoption;
mod daemon;
mod imports;
mod starting;
mod watcher;

use crate::{
    container::network::switch::SharedSwitch,
    health::first_response,
    message::{self, Message, Shutdown, StopCause},
    record::{StopRequest, TaskFile},
    renewal::UpgradeRequest,
    running_task::{self, RunningTask},
    setup::{
        context::{RunnerContext, StartRequest},
        first_start::NewVolumeWatch,
    },
    shutdown,
    task_logs::{output::LogWriterHandle, packets::LostOutput},
    tasks::{
        call_queue::{CallQueue, PERMIT_DURATION, QueuedCall},
        exec::ExecTarget,
    },
};
use async_channel::{Receiver, Sender};
use disco_model::{
    base::ids::NodeId,
    cluster::share::ShareProblem,
    projects::secret::TaskSecrets,
    services::{
        container::ImageConfig,
        health::{Baseline, BaselineRequest},
        runner::{NodeInfo, Reply},
        task::{ProcessExit, SHUT_DOWN, TaskCall, TaskEvent, TaskNumber},
    },
    volumes::first_start::FirstStart,
};
use disco_os::helpers;
use smol::Executor;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    sync::Arc,
    time::{Duration, Instant},
};

/// If the daemon started this runner, the runner exits after this long without tasks, or at once if
/// the daemon is gone too. The daemon starts a new runner for the next task.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A request to replace the runner's program has to wait while image layers are being unpacked or
/// containers are being built. After waiting this long, the request is refused.
const UPGRADE_WAIT_MAX: Duration = Duration::from_secs(10);

/// The daemon that is connected.
struct Daemon {
    connection: u64,
    node: Arc<NodeInfo>,
    replies: Sender<Reply>,
}

pub(crate) struct Supervisor {
    /// The node that the tasks belong to. `None`: this runner is a system service, and no daemon
    /// has connected yet.
    node: Option<NodeId>,
    context: RunnerContext,
    output: Arc<LogWriterHandle>,
    spawner: Arc<Executor<'static>>,
    messages: Sender<Message>,
    daemon: Option<Daemon>,
    calls: CallQueue,
    /// The tasks are boxed, because half of the slots in the map's nodes are empty.
    running: BTreeMap<TaskNumber, Box<RunningTask>>,
    /// The number of background jobs in progress. Examples are a program of `disco exec`, a health
    /// check, a backup, the unpacking of a layer, and the setup of a task.
    background_jobs: usize,
    /// All programs of `disco exec` end when this channel is closed. The supervisor closes it by
    /// replacing it with a new channel.
    exec_cancellation: (Sender<()>, Receiver<()>),
    pending_upgrade: Option<UpgradeRequest>,
    /// Whether the runner ends when it has nothing to do.
    exits_when_idle: bool,
    /// The runner exits after its queued messages, if it is still idle then.
    is_exit_due: bool,
    /// Each connection holds a `Weak` of this until its request has been served. That postpones the
    /// exit of an idle runner.
    pub(crate) open_requests: Arc<()>,
    /// Set if a daemon has connected whose node id differs from that of this runner's tasks. The
    /// runner then ends as soon as its tasks have ended, and the daemon starts a new runner.
    has_node_id_changed: bool,
    /// Counts the tasks and background jobs that were started, to detect activity during a wait.
    starts: u64,
    switch: SharedSwitch,
    /// Passes the node's address to `network::changes`, whenever a daemon connects.
    node_hosts: Sender<String>,
    /// The tasks that the container network and its DNS server know, so that their programs may
    /// start.
    network_ready_tasks: BTreeSet<TaskNumber>,
    limit_problems: ShareProblem,
    /// Polls the node's disk usage, if it has a limit. Dropping this stops the polling.
    disk_usage_watcher: Option<smol::Task<()>>,
    daemon_disconnected_at: Option<Instant>,
    shutdown: Option<Shutdown>,
}

impl Supervisor {
    /// Creates a supervisor without tasks or a connected daemon. `switch` is the virtual network of
    /// this node's containers.
    ///
    /// `node` is the node's id, which is known only if the daemon has started this runner. Such a
    /// runner exits when it is idle, whereas a runner that is a system service keeps running.
    pub(crate) fn new(
        node: Option<NodeId>,
        context: RunnerContext,
        switch: SharedSwitch,
        node_hosts: Sender<String>,
        output: Arc<LogWriterHandle>,
        spawner: Arc<Executor<'static>>,
        messages: Sender<Message>,
    ) -> Supervisor {
        Supervisor {
            node,
            context,
            output,
            spawner,
            messages,
            daemon: None,
            calls: CallQueue::default(),
            running: BTreeMap::new(),
            background_jobs: 0,
            exec_cancellation: async_channel::bounded(1),
            pending_upgrade: None,
            exits_when_idle: node.is_some(),
            is_exit_due: false,
            open_requests: Arc::default(),
            has_node_id_changed: false,
            starts: 0,
            switch,
            node_hosts,
            network_ready_tasks: BTreeSet::new(),
            limit_problems: ShareProblem::default(),
            disk_usage_watcher: None,
            daemon_disconnected_at: None,
            shutdown: None,
        }
    }

    /// The runner's main loop: handles one message at a time, from the daemon's connections or the
    /// tasks' watchers, and then carries out the daemon's queued calls. Call `adopt_existing_tasks`
    /// first.
    ///
    /// Returns when the runner is no longer needed, or when its binary should be replaced and no
    /// background job is left.
    pub(crate) async fn run(&mut self, messages: &Receiver<Message>) -> StopCause {
        while let Some(message) = message::next(messages).await {
            match message {
                // The daemon's connection.
                Message::DaemonConnected { connection, node, replies } => {
                    self.accept_daemon(Daemon { connection, node: Arc::new(node), replies }).await
                }
                Message::Call { connection, id, call, image } => {
                    self.calls.push(QueuedCall { connection, id, call, image })
                }
                Message::PermitExpired { call } => self.calls.release_permit(call),
                Message::DaemonDisconnected { connection }
                    if self.is_current_connection(connection) =>
                {
                    self.daemon = None;
                    self.daemon_disconnected_at = Some(Instant::now());
                    self.is_exit_due = self.exits_when_idle;
                }
                Message::DaemonDisconnected { .. } => {}

                // Requests from other parts of the runner, which wait on the channel `answer`.
                Message::ListWrittenMounts { answer } => {
                    let mounts =
                        self.running.values().filter_map(|task| task.written_mounts.clone());
                    let _ = answer.try_send(mounts.collect());
                }
                Message::FindRunningTask { task, answer } => {
                    let record = self.read_task_record(task).await;
                    _ = answer.try_send(record.filter(|_| self.running.contains_key(&task)))
                }
                Message::ListRunningTasks { answer } => {
                    let records = self.running.values().map(|task| task.record.clone());
                    _ = answer.try_send(records.collect())
                }
                Message::PauseForBackup { volume, on, answer } => {
                    let is_success = if on {
                        running_task::pause_for_backup(&mut self.running, volume).await
                    } else {
                        running_task::resume_after_backup(&mut self.running, volume).await
                    };
                    _ = answer.try_send(is_success);
                }
                Message::Cgroups(answer) => drop(answer.try_send(self.context.cgroups.clone())),
                Message::OwnFolders(answer) => {
                    drop(answer.try_send(self.context.private_folders.to_vec()))
                }

                // Background jobs, during which the runner must not exit or replace its binary.
                Message::Exec { task, answer } => {
                    self.background_jobs += 1;
                    self.running.entry(task).and_modify(|running| running.has_exec_request = true);
                    let _ = answer.try_send(self.exec_target(task).await);
                }
                Message::Files { task, answer } => {
                    self.background_jobs += 1;
                    let running = task.and_then(|task| self.running.get(&task));
                    let has_begun = running.is_some_and(|running| running.has_begun);
                    let _ = answer.try_send((self.context.clone(), has_begun));
                }
                Message::JobStarted => self.begin_background_job(),
                Message::JobEnded => self.end_background_job(),

                // News about single tasks.
                Message::SetupFinished { number, call, built } => {
                    self.complete_start(number, call, built).await
                }
                Message::KillRunTask { task, if_unused } => {
                    self.kill_run_task(task, if_unused).await
                }
                Message::TaskEnded(number, event) => {
                    self.clean_up_ended_task(number, event).await;
                    self.schedule_exit_if_idle();
                }
                Message::TaskEndedMaybeByShutdown(number, event) => {
                    let event = self.final_exit_event(number, event).await;
                    self.clean_up_ended_task(number, event).await;
                    self.schedule_exit_if_idle();
                }
                Message::Listening(number, ports) => self.set_listening_ports(number, ports),
                Message::FileWritten(number, path) => {
                    if let Some(running) = self.running.get_mut(&number) {
                        running.written_file = Some(path);
                        self.report_written_file(number);
                    }
                }
                Message::VolumeWritten(number) => self.report_first_volume_write(number),
                Message::ImportPollDue(number) => self.follow_import(number).await,
                Message::HealthChecked(number, failure) => {
                    self.record_health_check(number, failure).await
                }
                Message::ForDaemon(number, event) => self.report_event(number, event),
                Message::OutputLost(number, LostOutput { lines, bytes }) => {
                    self.report_event(number, TaskEvent::OutputLost { lines, bytes })
                }

                // The containers' network, which is removed once nothing uses it.
                Message::LinksOpened(number) => self.let_program_start(number),
                Message::NetworkReady(tasks) => self.set_network_ready_tasks(tasks),
                Message::SwitchReleased => {
                    self.send_later(IDLE_TIMEOUT, Message::RemoveSwitchIfUnused);
                    self.schedule_exit_if_idle();
                }
                Message::RemoveSwitchIfUnused => self.switch.remove_if_unused().await,

                // The node and the runner itself.
                Message::DiskUsageMeasured { connection, is_full }
                    if self.daemon.is_none() || self.is_current_connection(connection) =>
                {
                    self.set_disk_limit_exceeded(is_full).await
                }
                Message::DiskUsageMeasured { .. } => {}
                Message::UpgradeRequested(request) => self.queue_upgrade(request),
                Message::UpgradeTimedOut => self.refuse_overdue_upgrade().await,
                Message::ShutDown(stage) => self.shutdown = self.shutdown.max(Some(stage)),
                Message::Idle { starts } if self.starts != starts => {}
                Message::Idle { .. } if Arc::weak_count(&self.open_requests) > 0 => {
                    self.schedule_exit_if_idle()
                }
                Message::Idle { .. } => self.is_exit_due = true,
            }

            self.carry_out_queued_calls().await;
            if self.is_shutting_down() {
                self.stop_for_shutdown().await;
            }
            // A job that has already begun may be announced by a message that is still queued.
            if messages.is_empty()
                && let Some(cause) = self.take_stop_cause()
            {
                return cause;
            }
        }
        StopCause::Idle
    }

    fn begin_background_job(&mut self) {
        self.background_jobs += 1;
        self.starts += 1;
    }

    fn end_background_job(&mut self) {
        self.background_jobs -= 1;
        self.schedule_exit_if_idle();
    }

    /// Stores which tasks the container network knows now, and lets their programs start.
    fn set_network_ready_tasks(&mut self, tasks: BTreeSet<TaskNumber>) {
        for number in &tasks {
            self.let_program_start(*number);
        }
        self.network_ready_tasks = tasks;
    }

    /// Returns why the main loop must end now, or `None` if it continues.
    fn take_stop_cause(&mut self) -> Option<StopCause> {
        // If the machine has become another node, the daemon waits to start a new runner.
        let wants_to_exit = std::mem::take(&mut self.is_exit_due) || self.has_node_id_changed;
        let is_shutdown_complete = self.is_shutting_down() && self.running.is_empty();
        if (wants_to_exit && self.is_idle()) || is_shutdown_complete {
            return Some(StopCause::Idle);
        }
        // Replacing the runner's binary would interrupt the background jobs.
        if self.background_jobs > 0 {
            return None;
        }
        self.pending_upgrade.take().map(StopCause::Upgrade)
    }

    /// Stores a request to replace the runner's binary, which waits until no background job is
    /// left.
    fn queue_upgrade(&mut self, request: UpgradeRequest) {
        self.pending_upgrade = Some(request);
        // Dropping the old channel ends the programs of `disco exec`, because the new binary could
        // not forward their input and output.
        self.exec_cancellation = async_channel::bounded(1);
        self.send_later(UPGRADE_WAIT_MAX, Message::UpgradeTimedOut);
    }

    /// Refuses the request to replace the runner's binary if it has waited too long for background
    /// jobs to end.
    async fn refuse_overdue_upgrade(&mut self) {
        let is_overdue =
            |request: &mut UpgradeRequest| request.requested_at.elapsed() >= UPGRADE_WAIT_MAX;
        let Some(request) = self.pending_upgrade.take_if(is_overdue) else { return };
        let reason = "this node is unpacking an image, starting a container or \
                      backing up a volume: try again later";
        // If this fails, the process that asked is gone.
        let _ = request.refuse(&io::Error::new(ErrorKind::TimedOut, reason)).await;
    }

    /// Kills a task that exists only to run one program of `disco run`. With `only_if_unused`,
    /// spares the task if that program has been requested.
    async fn kill_run_task(&mut self, number: TaskNumber, only_if_unused: bool) {
        let Some(running) = self.running.get(&number) else { return };
        if only_if_unused && running.has_exec_request {
            return;
        }
        self.stop(number, StopRequest::KILL).await;
    }

    /// Lets the task's program start, if it is waiting for its network.
    fn let_program_start(&mut self, number: TaskNumber) {
        if let Some(running) = self.running.get_mut(&number) {
            running.let_program_start();
        }
    }

    /// Reports the TCP ports on which a task listens, and remembers them for a daemon that connects
    /// later.
    fn set_listening_ports(&mut self, number: TaskNumber, ports: Vec<u16>) {
        if let Some(running) = self.running.get_mut(&number) {
            running.listening = Some(ports.clone());
            self.report_event(number, TaskEvent::Listening(ports));
        }
    }

    /// Reports the task's written shared file, if it has one.
    fn report_written_file(&self, number: TaskNumber) {
        if let Some(path) = self.running.get(&number).and_then(|it| it.written_file.clone()) {
            self.report_event(number, TaskEvent::FileWritten(path));
        }
    }

    /// Records and reports that a task that was started on a new volume has written to that volume.
    fn report_first_volume_write(&mut self, number: TaskNumber) {
        if let Some(running) = self.running.get_mut(&number)
            && let Some(watch) = &mut running.first_start
        {
            watch.stage = FirstStart::Written;
        }
        self.report_first_start(number);
    }

    /// Stores the result of a task's health check, and reports it to the daemon. `failure` is
    /// `None` if the check has passed.
    async fn record_health_check(&mut self, number: TaskNumber, failure: Option<String>) {
        let Some(running) = self.running.get_mut(&number) else { return };
        let Some(checks) = &mut running.checks else { return };
        let has_passed = failure.is_none();
        checks.record_result(number, has_passed, &self.context.tasks).await;

        // A database may pass a check while it is still initializing a new volume, and then fail
        // the next check. Forget the earlier pass in that case. Otherwise a restarted daemon would
        // conclude that the initialization is complete.
        let is_initializing_volume =
            running.first_start.as_ref().is_some_and(|watch| watch.stage == FirstStart::Written);
        if !has_passed && is_initializing_volume {
            checks.revoke_pass(&self.context.tasks).await;
        }
        // The task may count as ready now, so a finished import must not wait for the next poll.
        self.update_imports(number, imports::poll).await;
        self.report_event(number, TaskEvent::Checked { failure });
    }

    /// Reads the records of the running tasks from disk.
    async fn read_running_records(&self) -> Vec<TaskFile> {
        let mut tasks = self.read_task_records().await;
        tasks.retain(|task| self.running.contains_key(&task.number()));
        tasks
    }

    /// While the machine shuts down, stops the tasks that no other running task depends on. The
    /// main loop calls this repeatedly, so that, for example, a database stops after the app that
    /// uses it.
    async fn stop_for_shutdown(&mut self) {
        let tasks = self.read_running_records().await;
        for task in shutdown::next_to_stop(&tasks) {
            self.update_imports(task.number(), imports::poll).await;
            self.interrupt(task).await;
        }
    }

    /// Stops a task in such a way that the cluster starts it again, whatever its restart policy.
    /// Only a task of `disco run` is not started again.
    async fn interrupt(&mut self, task: &TaskFile) {
        let Some(running) = self.running.get_mut(&task.number()) else { return };
        if running.is_stopping {
            return;
        }
        // A paused task would not handle the stop signal.
        running.resume(task.number()).await;

        // The failure message `SHUT_DOWN` tells the cluster that the task is not at fault.
        let failure = if task.restarts_after_shutdown() { Some(SHUT_DOWN.into()) } else { None };
        running.stop(StopRequest { failure, ..task.declared_stop() });
    }

    /// Decides how to report a task that exited without being asked to. An init system that shuts
    /// the machine down may signal all processes, so the exit may not be the task's own doing.
    /// During a shutdown, returns an event that names the shutdown as the cause. Otherwise returns
    /// `event`.
    ///
    /// The task already has a marker file that says "maybe ended by a shutdown", which makes it
    /// start again after a reboot. This function deletes the marker if there is no shutdown.
    async fn final_exit_event(&self, number: TaskNumber, event: TaskEvent) -> TaskEvent {
        if self.shutdown.is_some() {
            return TaskEvent::Failed { exit: ProcessExit::Unknown, reason: SHUT_DOWN.into() };
        }

        // Keep the marker if the daemon has only just disconnected, which may be the first sign of
        // a shutdown. Otherwise delete it, by setting it to `false`.
        let has_daemon_just_left = self.daemon.is_none()
            && self
                .daemon_disconnected_at
                .is_some_and(|at| at.elapsed() <= shutdown::SHUTDOWN_DURATION_MAX);
        if !has_daemon_just_left {
            let tasks = self.context.tasks.clone();
            helpers::unblock(move || tasks.set_maybe_shut_down(number, false)).await;
        }
        event
    }

    /// Cleans up after a task that has no process any more: disconnects it from the network,
    /// reports `event` to the daemon, and deletes the task's record if the daemon has asked for
    /// that.
    async fn clean_up_ended_task(&mut self, number: TaskNumber, event: TaskEvent) {
        self.end_import(number, &event).await;
        let must_delete_record =
            self.running.remove(&number).is_some_and(|running| running.delete_record_on_exit);
        // Tasks that shared this task's network namespace cannot continue without it.
        for other_task in self.running.values_mut() {
            other_task.stop_if_sharing_network_of(number);
        }
        self.disconnect_from_network(number).await;
        self.report_event(number, event);
        if must_delete_record {
            self.forget(number).await;
        }
    }

    /// Disconnects a task from the virtual switch that links this node's containers, which closes
    /// its ports. The task may have been the switch's last user, so a check for that is scheduled.
    async fn disconnect_from_network(&mut self, number: TaskNumber) {
        let unplugged =
            self.switch.with(move |switch| switch.unplug(number).map(|()| switch.exists()));
        match unplugged.await {
            Ok(switch_exists) => {
                if switch_exists && !self.switch.has_users() {
                    self.send_later(IDLE_TIMEOUT, Message::RemoveSwitchIfUnused);
                }
            }
            Err(error) => log::warn!("cannot close the ports of task {}: {error}", number.0),
        }
    }

    fn is_current_connection(&self, connection: u64) -> bool {
        self.daemon.as_ref().is_some_and(|daemon| daemon.connection == connection)
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutdown == Some(Shutdown::Stopping)
    }

    /// Returns whether the runner has no task, no background job and no other reason to keep
    /// running.
    fn is_idle(&self) -> bool {
        // While the disk limit is exceeded, keep measuring, to tell the daemon when there is space
        // again.
        let awaits_disk_space = self.limit_problems.is_full && self.daemon.is_some();
        let is_network_needed = self.switch.has_users() && !self.has_node_id_changed;
        let has_work = !self.running.is_empty() || self.background_jobs > 0;
        !awaits_disk_space && !is_network_needed && !has_work
    }

    /// If this runner exits when unused and is idle now, schedules that exit. A start in the
    /// meantime cancels it.
    fn schedule_exit_if_idle(&self) {
        if !self.exits_when_idle || !self.is_idle() {
            return;
        }
        self.send_later(IDLE_TIMEOUT, Message::Idle { starts: self.starts });
    }

    fn send_later(&self, after: Duration, message: Message) {
        let messages = self.messages.clone();
        let later = async move {
            async_io::Timer::after(after).await;
            let _ = messages.send(message).await;
        };
        self.spawner.spawn(later).detach();
    }

    /// If the task is starting on new, empty volumes, watches for its first write to them, and
    /// tells the daemon. Until that write, stopping the task loses nothing. Afterwards the program
    /// may be in the middle of initializing its data, as a database does.
    async fn watch_first_start(&mut self, number: TaskNumber) {
        let folder = self.context.tasks.folder(number);
        let Some(running) = self.running.get_mut(&number) else { return };
        let messages = self.messages.clone();
        let on_write = async move { _ = messages.send(Message::VolumeWritten(number)).await };
        // Keep the watcher with the task. It is `None` if the task has no new volumes.
        running.first_start = NewVolumeWatch::open(&folder, on_write, &self.spawner).await;

        // Database images initialize a new volume with a temporary server. A health check could
        // pass on that server too early, so delay the first check. `check_delay` returns the length
        // of that delay, if one is needed.
        if let Some(watch) = &running.first_start
            && let Some((delay, started_at)) = watch.check_delay()
            && let Some(checks) = &mut running.checks
        {
            checks.delay_first_check(delay, started_at);
        }
        self.report_first_start(number);
    }

    /// If the task is in its first start on new volumes, tells the daemon how far that has come.
    fn report_first_start(&self, number: TaskNumber) {
        if let Some(watch) = self.running.get(&number).and_then(|it| it.first_start.as_ref()) {
            self.report_event(number, watch.event());
        }
    }

    /// Reads the records of all tasks from disk. Problems are only logged.
    async fn read_task_records(&self) -> Vec<TaskFile> {
        let tasks = self.context.tasks.clone();
        let records = helpers::unblock(move || tasks.list()).await.unwrap_or_else(|error| {
            log::error!("cannot list the tasks on disk: {error}");
            super::record::RecordListing::default()
        });
        records.warnings.iter().for_each(|warning| log::warn!("{warning}"));
        records.tasks
    }

    /// If the task's container has started without some changed files of an upload, sends the list
    /// of those files to the daemon.
    async fn report_withheld_files(&self, number: TaskNumber) {
        let tasks = self.context.tasks.clone();
        if let Some(event) = helpers::unblock(move || tasks.held_files(number)).await {
            self.report_event(number, event);
        }
    }

    /// Carries out the daemon's queued calls. Only a few containers may be set up at once, and each
    /// such setup holds a permit. `calls.poll()` returns a call that starts a container only while
    /// a permit is free, and otherwise leaves it in the queue.
    async fn carry_out_queued_calls(&mut self) {
        while let Some(QueuedCall { connection, id, call, image }) = self.calls.poll() {
            // Ignore the calls of an earlier connection. A daemon that reconnects repeats them.
            if !self.is_current_connection(connection) {
                continue;
            }
            // Only a call that starts a container comes with an image's configuration.
            let starts_container = image.is_some();
            let is_complete = self.carry_out(id, call, image).await;
            if is_complete {
                self.reply(Reply::Done(id));
            } else if starts_container {
                // The setup continues in the background, so take the permit that `poll` has found
                // free. The permit expires, so that a setup that hangs does not delay other
                // services.
                self.calls.acquire_permit(id);
                self.send_later(PERMIT_DURATION, Message::PermitExpired { call: id });
            }
        }
    }

    /// Carries out the daemon's call `id`, and returns whether the call is complete. Only a start
    /// can be incomplete, while the task's setup continues in the background. `image` is the
    /// image's configuration, if the call starts a container.
    async fn carry_out(
        &mut self,
        id: u64,
        call: TaskCall,
        image: Option<Box<ImageConfig>>,
    ) -> bool {
        match call {
            // `restarts` counts how often the task has been restarted so far.
            TaskCall::Start { order, restarts, secrets } => {
                return self
                    .start(StartRequest { order: *order, restarts, secrets, call: id, image })
                    .await;
            }
            // With `failure`, the task is reported as failed for that reason. With `drains`, its
            // clients may first close their connections.
            TaskCall::Stop { number, signal, timeout_ms, failure, drains, short_drain_ms } => {
                self.stop(
                    number,
                    StopRequest {
                        signal,
                        timeout_ms,
                        failure,
                        drains,
                        short_drain_ms,
                        is_urgent: false,
                    },
                )
                .await
            }
            TaskCall::Pause { number, on } => {
                if let Some(running) = self.running.get_mut(&number) {
                    running.pause(number, on).await;
                }
            }
            TaskCall::Probe { number, request } => self.probe(number, *request).await,
            TaskCall::AcceptErrors { number, port } => {
                if let Some(checks) =
                    self.running.get_mut(&number).and_then(|it| it.checks.as_mut())
                {
                    checks.accept_errors(port);
                }
            }
            // Health checks may need secrets, which a restarted runner no longer has.
            TaskCall::Secrets { number, secrets } => self.give_secrets_to_checks(number, secrets),
            // The task has finished initializing its new volumes, so they need no more watching.
            TaskCall::EndFirstStart { number } => self.stop_watching_new_volumes(number).await,
            TaskCall::Forget { number } => self.forget(number).await,
            // The lease is the tasks' time-limited permission to run. The connection's handler has
            // already renewed it in memory from this call's data.
            TaskCall::Lease { .. } => self.save_lease_to_disk(),
            // The daemon uses the same type for its calls to fetch images, but carries those out
            // itself.
            TaskCall::Fetch { .. } | TaskCall::FetchNext { .. } => {}
        }
        true
    }

    /// Sends the requests to a running task in the background, and reports how it has answered.
    async fn probe(&mut self, number: TaskNumber, request: BaselineRequest) {
        let target = self.exec_target(number).await;
        let (messages, spawner) = (self.messages.clone(), self.spawner.clone());
        let (Ok(target), Some(running)) = (target, self.running.get_mut(&number)) else {
            let baseline = Baseline::unanswered(request.version);
            return self.report_event(number, TaskEvent::Probed(baseline));
        };
        running.probe = Some(self.spawner.spawn(async move {
            let baseline = first_response::baseline(request, target, &spawner).await;
            let _ = messages.send(Message::ForDaemon(number, TaskEvent::Probed(baseline))).await;
        }));
    }

    /// Passes a task's `secrets` to its health checks, which may be waiting for them. Secrets are
    /// not stored on disk, so the daemon sends them again after the runner has restarted.
    fn give_secrets_to_checks(&mut self, number: TaskNumber, secrets: TaskSecrets) {
        if let Some(running) = self.running.get_mut(&number)
            && let Some(checks) = &mut running.checks
        {
            checks.take_secrets(secrets);
            checks.start_or_resume();
        }
    }

    /// Stops watching a task's new volumes, once the daemon says that their initialization is over.
    async fn stop_watching_new_volumes(&mut self, number: TaskNumber) {
        self.update_imports(number, imports::end_first_start).await;
        if let Some(running) = self.running.get_mut(&number)
            && let Some(watch) = running.first_start.take()
        {
            watch.end(&self.context.tasks.folder(number)).await;
        }
    }

    /// Saves the lease, the tasks' time-limited permission to run, for the next runner. The
    /// daemon's connection has already renewed the lease in memory.
    fn save_lease_to_disk(&self) {
        self.spawner.spawn(self.context.lease.clone().record()).detach()
    }

    /// Returns what `disco exec` needs to run a program in the task `number`. Fails with a message
    /// for the user if the task does not run, no daemon is connected, or the runner is being
    /// replaced.
    async fn exec_target(&self, number: TaskNumber) -> Result<ExecTarget, String> {
        if self.pending_upgrade.is_some() {
            return Err("the program that runs the tasks is being replaced: try again".into());
        }
        let record = self.read_task_record(number).await;
        let (Some(running), Some(task)) = (self.running.get(&number), record) else {
            return Err(format!("task {} does not run", number.0));
        };
        let daemon = self.daemon.as_ref().ok_or("no daemon is connected")?;
        let (_sender, cancellation) = &self.exec_cancellation;
        Ok(ExecTarget {
            node: daemon.node.clone(),
            task,
            has_begun: running.has_begun,
            context: self.context.clone(),
            cancellation: cancellation.clone(),
        })
    }

    async fn read_task_record(&self, number: TaskNumber) -> Option<TaskFile> {
        let tasks = self.context.tasks.clone();
        helpers::unblock(move || tasks.read(number)).await.ok().flatten()
    }

    /// Asks a running task to stop. If it has already ended, reports that end to the daemon again.
    async fn stop(&mut self, number: TaskNumber, request: StopRequest) {
        // The task may have finished its import since the last poll.
        self.update_imports(number, imports::poll).await;
        match self.running.get_mut(&number) {
            Some(running) => running.stop(request),
            None => {
                let event = match self.read_task_record(number).await {
                    Some(task) => task.exit_event(),
                    None => TaskEvent::Ended(ProcessExit::Unknown),
                };
                self.report_event(number, event);
            }
        }
    }

    /// Deletes the task's record. A running task is killed first, and its record is deleted when it
    /// has ended.
    async fn forget(&mut self, number: TaskNumber) {
        if let Some(running) = self.running.get_mut(&number) {
            running.delete_record_on_exit = true;
            return self.stop(number, StopRequest::KILL).await;
        }
        self.context.imports.forget(number);
        let tasks = self.context.tasks.clone();
        if let Err(error) = helpers::unblock(move || tasks.forget(number)).await {
            log::warn!("cannot delete the record of task {}: {error}", number.0);
        }
    }

    fn report_event(&self, number: TaskNumber, event: TaskEvent) {
        self.reply(Reply::Task { number, event });
    }

    /// Sends a reply to the daemon. If no daemon is connected, the reply can be dropped: the next
    /// daemon to connect gets the state of every task.
    fn reply(&self, reply: Reply) {
        if let Some(daemon) = &self.daemon {
            let _ = daemon.replies.try_send(reply);
        }
    }
}
