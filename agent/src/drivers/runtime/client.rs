//! The daemon's client for the runner, the separate process that runs this node's tasks. The client
//! sends it calls such as "start this task", and reports the tasks' events to the cluster logic. A
//! `TaskOrder` is the full description of a task to start.
//!
//! Both processes may restart at any time. So calls that the runner has not confirmed are repeated
//! on the next connection, and the runner begins each connection by reporting the state of all
//! tasks. A runner below `FEATURE_LEVEL_MIN` keeps its running tasks, but gets no new ones.

use super::{
    EventCallback, RunnerLocation,
    connect::connect,
    fetches::{Fetches, old_runner_message},
};
use async_channel::{Receiver, Sender};
use disco_model::{
    cluster::program::FEATURE_LEVEL_MIN,
    io::Input,
    services::{
        health::Baseline,
        runner::{NodeInfo, Reply, Request},
        sleep::ASLEEP,
        task::{ProcessExit, SHUT_DOWN, TaskCall, TaskEvent, TaskNumber},
    },
};
use disco_os::frame;
use disco_runner::task_logs::{Ending, Logs};
use futures_lite::FutureExt;
use proto::Spawner;
use smol::Async;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    os::unix::net::UnixStream,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// How long to wait before connecting to the runner again: `RECONNECT` after a connection has
/// ended, `TRY_AGAIN` after a failed attempt.
const RECONNECT: Duration = Duration::from_millis(20);
const TRY_AGAIN: Duration = Duration::from_millis(200);
/// After this many failures in a row, report waiting tasks as not started. One or two failures are
/// normal while an old runner is exiting.
const FAILURES_MAX: u32 = 5;
/// How many replies from the runner may be queued before the client handles them.
const AHEAD: usize = 64;

pub(super) struct Client {
    location: RunnerLocation,
    node: NodeInfo,
    spawner: Spawner,
    report: EventCallback,
    logs: Arc<Logs>,
    fetches: Arc<Fetches>,
    /// Every task that the runner may know, and whether it was running when last reported.
    is_running_by_task: BTreeMap<TaskNumber, bool>,
    /// Calls that the runner has not confirmed yet, by their ids.
    unconfirmed_calls: BTreeMap<u64, TaskCall>,
    last_id: u64,
    /// Whether `TasksFound` was reported.
    has_reported_initial_tasks: bool,
    /// Failures since the runner last answered.
    failures: u32,
    /// The tasks whose last state was `TaskEvent::Building`.
    building: BTreeSet<TaskNumber>,
    /// The tasks that were asked to stop since their last start. Their exit code means nothing.
    stop_requested: BTreeSet<TaskNumber>,
}

/// Why a connection to the runner has ended.
enum DisconnectCause {
    /// The connection ended. This need not be an error: a runner without tasks ends by itself.
    Broken,
    /// The daemon is stopping.
    Stopped,
}

impl Client {
    /// Creates the daemon's client for the runner, the process that runs tasks. If `may_have_tasks`
    /// is set, there may be task records on disk, so the client must ask the runner about them.
    /// Otherwise it reports at once that no tasks were found.
    pub(super) fn new(
        location: RunnerLocation,
        node: NodeInfo,
        spawner: Spawner,
        report: EventCallback,
        logs: Arc<Logs>,
        fetches: Arc<Fetches>,
        may_have_tasks: bool,
    ) -> Client {
        // Begin at a random id, not at 0. The runner remembers the call ids of earlier daemons, and
        // would mistake a new call with the same id for a repeated call.
        let last_id = u64::from_be_bytes(disco_pki::random_bytes());
        let client = Client {
            location,
            node,
            spawner,
            report,
            logs,
            fetches,
            is_running_by_task: BTreeMap::new(),
            unconfirmed_calls: BTreeMap::new(),
            last_id,
            has_reported_initial_tasks: !may_have_tasks,
            failures: 0,
            building: BTreeSet::new(),
            stop_requested: BTreeSet::new(),
        };

        if client.has_reported_initial_tasks {
            client.fetches.start_image_cleanup();
            (client.report)(Input::TasksFound { orders: Vec::new() });
        }
        client
    }

    /// Passes `calls` to the runner, reconnecting and starting it as needed. Returns when the
    /// daemon stops.
    ///
    /// The runner also hosts the virtual network between containers, so it must run even without
    /// tasks while this node is part of such a network. `network_updates` says whether it is.
    pub(super) async fn run(mut self, calls: Receiver<TaskCall>, network_updates: Receiver<bool>) {
        let mut has_network = false;
        loop {
            has_network = network_updates.try_recv().unwrap_or(has_network);
            // Do not start the runner until there is work for it.
            while self.is_idle() && !has_network {
                let call = async { calls.recv().await.map(|call| _ = self.track_call(call)) };
                let network_changed =
                    async { network_updates.recv().await.map(|update| has_network = update) };
                if call.or(network_changed).await.is_err() {
                    return;
                }
            }

            let outcome = match connect(&self.location, self.node.node).await {
                Ok(stream) => self.serve_connection(stream, &calls).await,
                Err(error) => Err(error),
            };
            match outcome {
                Ok(DisconnectCause::Broken) => drop(async_io::Timer::after(RECONNECT).await),
                Ok(DisconnectCause::Stopped) => return,
                Err(error) => {
                    // After too many failures, all tasks that wait to start are reported as failed.
                    // Drain the channel first, so that this includes the newest ones.
                    while let Ok(call) = calls.try_recv() {
                        self.track_call(call);
                    }
                    self.failures += 1;
                    if self.failures >= FAILURES_MAX {
                        self.fail_pending_starts(&error);
                    }
                    async_io::Timer::after(TRY_AGAIN).await;
                }
            }
        }
    }

    /// Whether the node's tasks need no runner now.
    fn is_idle(&self) -> bool {
        self.has_reported_initial_tasks
            && self.unconfirmed_calls.is_empty()
            && !self.is_running_by_task.values().any(|runs| *runs)
    }

    /// Records `call` as unconfirmed, so that it is repeated after a reconnection until the runner
    /// confirms it. Returns its new id. Does not send it.
    ///
    /// Also tracks which tasks are started and stopped, because each task's log records whether it
    /// ended by failing or on request. For a restart, records the failure in the log at once.
    fn track_call(&mut self, call: TaskCall) -> u64 {
        match &call {
            TaskCall::Start { order, restarts, .. } => {
                // A new task counts as not running until the runner reports that it is up.
                self.is_running_by_task.entry(order.number).or_insert(false);
                self.stop_requested.remove(&order.number);

                // A restart means that the previous run failed, even if it exited with code 0.
                if *restarts > 0 {
                    self.record_ending_in_log(order.number, Ending::Failed);
                }
            }
            TaskCall::Stop { number, .. } => drop(self.stop_requested.insert(*number)),
            // A lease says how long tasks that can fail over to another node may keep running here.
            // Only the newest lease matters, so drop the earlier ones that are still unconfirmed.
            TaskCall::Lease { .. } => self
                .unconfirmed_calls
                .retain(|_, earlier| !matches!(earlier, TaskCall::Lease { .. })),
            _ => {}
        }
        self.last_id = self.last_id.wrapping_add(1);
        self.unconfirmed_calls.insert(self.last_id, call);
        self.last_id
    }

    /// Reports every unconfirmed `Start` call as failed. This is called after each failure to reach
    /// the runner, from the `FAILURES_MAX`th in a row on, so that the cluster does not wait for
    /// ever.
    ///
    /// If the runner did start one of these tasks, the next call to start it finds the running
    /// task.
    fn fail_pending_starts(&mut self, error: &io::Error) {
        // Log the problem only the first time.
        if self.failures == FAILURES_MAX {
            log::error!(
                "cannot reach the runner (the process that runs this node's tasks): {error}"
            );
        }
        let starts: Vec<TaskCall> = self
            .unconfirmed_calls
            .extract_if(.., |_, call| matches!(call, TaskCall::Start { .. }))
            .map(|(_, call)| call)
            .collect();
        for call in starts {
            let TaskCall::Start { order, .. } = call else { continue };
            self.report_task_event(
                order.number,
                TaskEvent::NotStarted {
                    reason: format!(
                        "the runner (the process that runs tasks) does not answer: {error}"
                    ),
                },
            );
        }
    }

    /// Serves one connection to the runner: learns the state of all tasks, repeats the unconfirmed
    /// calls, and then passes on new `calls` and replies until the connection ends or the daemon
    /// stops.
    async fn serve_connection(
        &mut self,
        stream: Async<UnixStream>,
        calls: &Receiver<TaskCall>,
    ) -> io::Result<DisconnectCause> {
        let stream = Arc::new(stream);
        let (reply_sender, replies) = async_channel::bounded(AHEAD);
        // Dropping this task at the end of this function cancels it.
        let _reader = self.spawner.0.spawn(read(stream.clone(), reply_sender));
        let mut writer = &*stream;
        frame::send(&mut writer, &Request::Hello(self.node.clone())).await?;
        if !self.receive_greeting(&replies).await {
            return Ok(DisconnectCause::Broken);
        }
        self.failures = 0;
        for (id, call) in self.unconfirmed_calls.clone() {
            self.send(&mut writer, id, call).await?;
        }
        loop {
            let next_reply = async { Next::Reply(replies.recv().await.ok()) };
            let call = async { Next::Call(calls.recv().await.ok()) };
            match next_reply.or(call).await {
                Next::Reply(Some(reply)) => self.handle(reply),
                Next::Reply(None) => return Ok(DisconnectCause::Broken),
                Next::Call(Some(call)) => {
                    let id = self.track_call(call.clone());
                    self.send(&mut writer, id, call).await?;
                }
                Next::Call(None) => return Ok(DisconnectCause::Stopped),
            }
        }
    }

    /// Sends `call` to the runner. If the runner is too old, a call for a new task is answered here
    /// instead, because that runner would skip the fields that it does not know.
    async fn send(
        &mut self,
        writer: &mut &Async<UnixStream>,
        id: u64,
        call: TaskCall,
    ) -> io::Result<()> {
        if self.fetches.has_old_runner.load(Ordering::Relaxed)
            && let Some((number, event)) = answer_for_old_runner(&call)
        {
            self.unconfirmed_calls.remove(&id);
            self.report_task_event(number, event);
            return Ok(());
        }
        // To start a container, the runner also needs its image's configuration.
        let image = self.fetches.config_for(&call).await;
        if let TaskCall::Start { order, .. } = &call
            && order.spec.restart.is_auto.is_some()
            && Box::pin(self.fetches.exposes_port(order)).await
        {
            self.report_task_event(order.number, TaskEvent::ExposesPort);
        }
        frame::send(writer, &Request::Call { id, call, image }).await
    }

    /// Receives the runner's greeting: the state of all its tasks, and its feature level. On the
    /// first connection, reports all tasks to the cluster logic; later, only what has changed.
    /// Returns `false` if the connection ended before the greeting was complete.
    async fn receive_greeting(&mut self, replies: &Receiver<Reply>) -> bool {
        let mut orders = Vec::new();
        let mut states = BTreeMap::new();
        loop {
            match replies.recv().await {
                Err(_) => return false,
                Ok(Reply::AllFound { feature_level, .. }) => {
                    let is_too_old = feature_level < FEATURE_LEVEL_MIN;
                    self.fetches.has_old_runner.store(is_too_old, Ordering::Relaxed);
                    break;
                }
                // One of the runner's tasks. Protect its images from cleanup.
                Ok(Reply::Found { order, event }) => {
                    self.fetches.protect_images_of(&order);
                    states.insert(order.number, event);
                    orders.push(*order);
                }
                Ok(other) => self.handle(other),
            }
        }

        if self.has_reported_initial_tasks {
            self.report_changes_since_disconnect(&states);
        } else {
            self.has_reported_initial_tasks = true;
            self.fetches.start_image_cleanup();
            states.into_iter().for_each(|(number, event)| self.report_task_event(number, event));
            (self.report)(Input::TasksFound { orders });
        }
        true
    }

    /// Reports what has happened to the tasks while the runner was disconnected. `states` is the
    /// runner's current list. Unconfirmed calls need no handling here: they are repeated, and the
    /// runner answers them.
    fn report_changes_since_disconnect(&mut self, states: &BTreeMap<TaskNumber, TaskEvent>) {
        let running: Vec<TaskNumber> = self
            .is_running_by_task
            .iter()
            .filter(|(_, is_running)| **is_running)
            .map(|(number, _)| *number)
            .collect();
        for number in running {
            match states.get(&number) {
                // The task still runs, or its container is being set up (`Building`).
                Some(TaskEvent::Up { .. } | TaskEvent::Building) => {}
                Some(ended) => self.report_task_event(number, ended.clone()),
                None => self.report_task_event(number, TaskEvent::Ended(ProcessExit::Unknown)),
            }
        }
        // `building` has the tasks whose containers were being set up. Report their current state.
        for number in self.building.clone() {
            self.report_task_event(
                number,
                states.get(&number).cloned().unwrap_or(TaskEvent::Ended(ProcessExit::Unknown)),
            );
        }
        // The runner lists tasks that the daemon has already forgotten. It must have restarted
        // before it deleted their records, so tell it again to forget them.
        let forgotten: Vec<TaskNumber> = states
            .keys()
            .filter(|number| !self.is_running_by_task.contains_key(number))
            .copied()
            .collect();
        for number in forgotten {
            self.track_call(TaskCall::Forget { number });
        }
    }

    /// Handles one reply of the runner: passes events on to the cluster logic, and removes
    /// confirmed calls. Once the runner has forgotten a task, this client forgets it too.
    fn handle(&mut self, reply: Reply) {
        match reply {
            Reply::Task { number, event } => self.report_task_event(number, event),
            // The runner has a problem with enforcing the node's share: the limit on how much of
            // the machine all tasks together may use.
            Reply::Share(problem) => {
                // Old log lines must not keep the node's tasks stopped.
                if problem.is_full {
                    self.change_logs("trim the logs", |logs| {
                        logs.free_space(u64::MAX);
                        Ok(())
                    });
                }
                (self.report)(Input::ShareTrouble(problem));
            }
            Reply::Done(id) => {
                if let Some(TaskCall::Forget { number }) = self.unconfirmed_calls.remove(&id) {
                    self.is_running_by_task.remove(&number);
                    self.stop_requested.remove(&number);
                    self.fetches.forget(number);
                    self.prune_logs();
                }
            }
            // These make up the list of tasks at the start of a connection, which is read before
            // this function is used.
            Reply::Found { .. } | Reply::AllFound { .. } => {}
        }
    }

    /// Deletes old logs in the background. The logs of tasks that the runner may still know are
    /// kept.
    fn prune_logs(&self) {
        // Pruning looks at every old log. If many tasks are forgotten together, prune only after
        // the last one.
        if self.unconfirmed_calls.values().any(|call| matches!(call, TaskCall::Forget { .. })) {
            return;
        }
        let known = self.is_running_by_task.keys().copied().collect();
        self.change_logs("delete old logs of tasks", move |logs| logs.prune(&known));
    }

    fn record_ending_in_log(&self, number: TaskNumber, ending: Ending) {
        self.change_logs("record a task's exit status in its log", move |logs| {
            logs.note_end(number, ending)
        });
    }

    /// Runs `change` on the task logs in the background. A failure is only logged, as "cannot
    /// `description`".
    fn change_logs(
        &self,
        description: &'static str,
        change: impl FnOnce(&Logs) -> io::Result<()> + Send + 'static,
    ) {
        let logs = self.logs.clone();
        let work = async move {
            let logs_for_thread = logs.clone();
            if let Err(error) = logs.on_disk(move || change(&logs_for_thread)).await {
                log::warn!("cannot {description}: {error}");
            }
        };
        self.spawner.0.spawn(work).detach();
    }

    /// Reports a task's `event` to this node's cluster logic, and records in the task's log how it
    /// ended.
    fn report_task_event(&mut self, number: TaskNumber, event: TaskEvent) {
        if let Some(ending) = ending_of(&event, self.stop_requested.contains(&number)) {
            self.record_ending_in_log(number, ending);
        }
        self.track_task_state(number, &event);
        (self.report)(Input::Task { number, event });
    }

    /// Remembers whether the task is running after `event`, and whether its container is still
    /// being set up (`Building`).
    fn track_task_state(&mut self, number: TaskNumber, event: &TaskEvent) {
        match event {
            TaskEvent::Building => {
                self.building.insert(number);
                self.is_running_by_task.insert(number, false);
            }
            TaskEvent::Up { .. } => {
                self.building.remove(&number);
                self.is_running_by_task.insert(number, true);
            }
            TaskEvent::Ended(_)
            | TaskEvent::Failed { .. }
            | TaskEvent::NotStarted { .. }
            | TaskEvent::DataMissing { .. } => {
                self.building.remove(&number);
                self.is_running_by_task.insert(number, false);
            }
            // The other events do not say whether the task runs.
            TaskEvent::OutputLost { .. }
            | TaskEvent::Checked { .. }
            | TaskEvent::ServerError { .. }
            | TaskEvent::AwaitsResponse
            | TaskEvent::Probed(_)
            | TaskEvent::LacksSecrets
            | TaskEvent::Exiting
            | TaskEvent::ExposesPort
            | TaskEvent::Listening(_)
            | TaskEvent::FileWritten(_)
            | TaskEvent::HeldFiles(_)
            | TaskEvent::NewVolume(_)
            | TaskEvent::Imports(_)
            | TaskEvent::Fetching(_)
            | TaskEvent::Fetched
            | TaskEvent::NotFetched { .. }
            | TaskEvent::Next { .. } => {}
        }
    }
}

/// Returns the event that answers `call` in place of a runner below `FEATURE_LEVEL_MIN`, or `None`
/// if that runner gets the call.
fn answer_for_old_runner(call: &TaskCall) -> Option<(TaskNumber, TaskEvent)> {
    match call {
        TaskCall::Start { order, .. } => {
            Some((order.number, TaskEvent::NotStarted { reason: old_runner_message() }))
        }
        TaskCall::Probe { number, request } => {
            Some((*number, TaskEvent::Probed(Baseline::unanswered(request.version))))
        }
        _ => None,
    }
}

/// Returns how a task ended, for its log, or `None` if `event` is not an end. The exit code of a
/// task that `was_stopped` on request is ignored.
fn ending_of(event: &TaskEvent, was_stopped: bool) -> Option<Ending> {
    match event {
        TaskEvent::Ended(_) if was_stopped => Some(Ending::Stopped),
        TaskEvent::Failed { reason, .. } if reason == SHUT_DOWN || reason == ASLEEP => {
            Some(Ending::Stopped)
        }
        TaskEvent::Ended(ProcessExit::Code(0)) => Some(Ending::Succeeded),
        TaskEvent::Ended(_)
        | TaskEvent::Failed { .. }
        | TaskEvent::NotStarted { .. }
        | TaskEvent::DataMissing { .. } => Some(Ending::Failed),
        _ => None,
    }
}

enum Next {
    Reply(Option<Reply>),
    Call(Option<TaskCall>),
}

/// Reads the runner's replies into a channel. This is a separate async task, because
/// `serve_connection` cancels its wait whenever a call arrives, and a cancelled socket read could
/// lose part of a message.
async fn read(stream: Arc<Async<UnixStream>>, replies: Sender<Reply>) {
    let mut reader = &*stream;
    loop {
        match frame::receive(&mut reader).await {
            Ok(Some(reply)) => {
                if replies.send(reply).await.is_err() {
                    return;
                }
            }
            Ok(None) => return,
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return,
            Err(error) => {
                return log::warn!(
                    "lost the connection to the runner (the process that runs tasks): {error}"
                );
            }
        }
    }
}
