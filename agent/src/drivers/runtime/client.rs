//! Talks to the runner, and starts it when there is work for it.
//!
//! The runner is a separate process, and both the daemon and the runner may restart at any time. So
//! calls that the runner has not confirmed are repeated on the next connection, and the runner
//! begins each connection by reporting the state of all tasks.

use super::{
    EventCallback, RunnerLocation,
    connect::connect,
    fetches::{Fetches, OLD_RUNNER},
};
use crate::drivers::compat::former_tasks;
use async_channel::{Receiver, Sender};
use disco_model::{
    cluster::share::ShareProblem,
    io::Input,
    services::{
        runner::{NodeInfo, Reply, Request},
        service::is_detached,
        sleep::ASLEEP,
        task::{HeldFiles, ProcessExit, SHUT_DOWN, TaskCall, TaskEvent, TaskNumber, TaskOrder},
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
    place: RunnerLocation,
    node: NodeInfo,
    spawner: Spawner,
    report: EventCallback,
    logs: Arc<Logs>,
    fetches: Arc<Fetches>,
    /// Every task that the runner may know, and whether it was running when last reported.
    known: BTreeMap<TaskNumber, bool>,
    /// Calls that the runner has not confirmed yet, by their ids.
    open: BTreeMap<u64, TaskCall>,
    last_id: u64,
    /// Whether `TasksFound` was reported.
    found: bool,
    /// Failures since the runner last answered.
    failures: u32,
    /// See `Reply::AllFound`.
    runner_kinds: u32,
    /// Whether the runner understands `TaskCall::Lease` (see `Reply::AllFound`).
    has_leases: bool,
    /// The tasks whose last state was `TaskEvent::Building`.
    building: BTreeSet<TaskNumber>,
    /// The tasks that were asked to stop since their last start. Their exit code means nothing.
    stopped: BTreeSet<TaskNumber>,
    /// The uploads that were left out of each task's order, because the runner is too old for them.
    withheld: BTreeMap<TaskNumber, Vec<HeldFiles>>,
}

/// Why a conversation with the runner is over.
enum DisconnectCause {
    /// The connection ended. This need not be an error: a runner without tasks ends by itself.
    Broken,
    /// The daemon is stopping.
    Stopped,
}

impl Client {
    /// Creates the daemon's client for the runner. If `some_recorded` is set, there may be task
    /// records on disk, so the client must ask the runner for the state of those tasks.
    pub(super) fn new(
        place: RunnerLocation,
        node: NodeInfo,
        spawner: Spawner,
        report: EventCallback,
        logs: Arc<Logs>,
        fetches: Arc<Fetches>,
        some_recorded: bool,
    ) -> Client {
        // Begin at a random id, not at 0. The runner remembers the call ids of earlier daemons, and
        // would mistake a new call with the same id for a repeated call.
        let last_id = u64::from_be_bytes(disco_pki::random_bytes());
        let known = BTreeMap::new();
        let open = BTreeMap::new();
        let client = Client {
            place,
            node,
            spawner,
            report,
            logs,
            fetches,
            known,
            open,
            last_id,
            found: !some_recorded,
            failures: 0,
            has_leases: false,
            runner_kinds: 0,
            building: BTreeSet::new(),
            stopped: BTreeSet::new(),
            withheld: BTreeMap::new(),
        };

        if client.found {
            client.fetches.begin_to_clean_up();
            (client.report)(Input::TasksFound { orders: Vec::new() });
        }
        client
    }

    pub(super) async fn run(mut self, called: Receiver<TaskCall>, switch_needs: Receiver<bool>) {
        if self.place.service.is_some() {
            former_tasks::end(self.place.tasks.clone()).await;
        }
        let mut needs_switch = false;
        loop {
            needs_switch = switch_needs.try_recv().unwrap_or(needs_switch);
            while self.rests() && !needs_switch {
                let call = async { called.recv().await.map(|call| _ = self.open(call)) };
                let need = async { switch_needs.recv().await.map(|needs| needs_switch = needs) };
                if call.or(need).await.is_err() {
                    return;
                }
            }
            let over = match connect(&self.place, self.node.node).await {
                Ok(stream) => self.talk(stream, &called).await,
                Err(error) => Err(error),
            };
            match over {
                Ok(DisconnectCause::Broken) => drop(async_io::Timer::after(RECONNECT).await),
                Ok(DisconnectCause::Stopped) => return,
                Err(error) => {
                    while let Ok(call) = called.try_recv() {
                        self.open(call);
                    }
                    self.failures += 1;
                    if self.failures >= FAILURES_MAX {
                        self.give_up_starts(&error);
                    }
                    async_io::Timer::after(TRY_AGAIN).await;
                }
            }
        }
    }

    /// Whether the node's tasks need no runner now.
    fn rests(&self) -> bool {
        self.found && self.open.is_empty() && !self.known.values().any(|runs| *runs)
    }

    fn open(&mut self, call: TaskCall) -> u64 {
        match &call {
            TaskCall::Start { order, restarts, .. } => {
                self.known.entry(order.number).or_insert(false);
                self.stopped.remove(&order.number);
                // For a task that must keep running, even exit code 0 was a failure.
                if *restarts > 0 {
                    self.note_end(order.number, Ending::Failed);
                }
            }
            TaskCall::Stop { number, .. } => drop(self.stopped.insert(*number)),
            // A new lease supersedes all earlier ones, so drop the unconfirmed `Lease` calls.
            TaskCall::Lease { .. } => {
                self.open.retain(|_, open| !matches!(open, TaskCall::Lease { .. }))
            }
            _ => {}
        }
        self.last_id = self.last_id.wrapping_add(1);
        self.open.insert(self.last_id, call);
        self.last_id
    }

    /// Reports all waiting tasks as not started, because the node must not wait for them for ever.
    /// If the runner did start one of them, the next call to start it finds the running task.
    fn give_up_starts(&mut self, error: &io::Error) {
        if self.failures == FAILURES_MAX {
            log::error!(
                "cannot reach the runner (the process that runs this node's tasks): {error}"
            );
        }
        let starts: Vec<TaskCall> = self
            .open
            .extract_if(.., |_, call| matches!(call, TaskCall::Start { .. }))
            .map(|(_, call)| call)
            .collect();
        for call in starts {
            let TaskCall::Start { order, .. } = call else { continue };
            self.tell(
                order.number,
                TaskEvent::NotStarted {
                    why: format!(
                        "the runner (the process that runs tasks) does not answer: {error}"
                    ),
                },
            );
        }
    }

    async fn talk(
        &mut self,
        stream: Async<UnixStream>,
        called: &Receiver<TaskCall>,
    ) -> io::Result<DisconnectCause> {
        let stream = Arc::new(stream);
        let (heard, replies) = async_channel::bounded(AHEAD);
        // Dropping this task at the end of this function cancels it.
        let _reader = self.spawner.0.spawn(read(stream.clone(), heard));
        let mut writer = &*stream;
        frame::send(&mut writer, &Request::Hello(self.node.clone())).await?;
        if !self.learn(&replies).await {
            return Ok(DisconnectCause::Broken);
        }
        self.failures = 0;
        for (id, call) in self.open.clone() {
            self.send(&mut writer, id, call).await?;
        }
        loop {
            let replied = async { Next::Reply(replies.recv().await.ok()) };
            let call = async { Next::Call(called.recv().await.ok()) };
            match replied.or(call).await {
                Next::Reply(Some(reply)) => self.handle(reply),
                Next::Reply(None) => return Ok(DisconnectCause::Broken),
                Next::Call(Some(call)) => {
                    let id = self.open(call.clone());
                    self.send(&mut writer, id, call).await?;
                }
                Next::Call(None) => return Ok(DisconnectCause::Stopped),
            }
        }
    }

    /// Whether the runner would start the task in another way than it is declared.
    fn is_too_new(&self, order: &TaskOrder) -> bool {
        let needs_kind_8 = order.has_renamed_volume || order.spec.needs_newer_runner();
        let needs_kind_10 = is_detached(&order.service)
            || order.spec.container.as_ref().is_some_and(|one| one.has_mounts_of_kind_10());
        let needs_kind_12 = order.spec.fixed_addresses().next().is_some()
            || order.spec.cdi_devices().next().is_some();
        (needs_kind_8 && self.fetches.has_old_runner.load(Ordering::Relaxed))
            || (needs_kind_10 && self.runner_kinds < 10)
            || (needs_kind_12 && self.runner_kinds < 12)
    }

    /// Sends a call to the runner, unless the runner is too old for that call.
    async fn send(
        &mut self,
        writer: &mut &Async<UnixStream>,
        id: u64,
        mut call: TaskCall,
    ) -> io::Result<()> {
        match &call {
            TaskCall::Start { order, .. } if self.is_too_new(order) => {
                self.open.remove(&id);
                self.tell(order.number, TaskEvent::NotStarted { why: OLD_RUNNER.into() });
                return Ok(());
            }
            _ if self.has_leases => {}
            TaskCall::Lease { .. } => {
                self.open.remove(&id);
                return Ok(());
            }
            TaskCall::Start { order, .. }
                if order
                    .spec
                    .container
                    .as_ref()
                    .is_some_and(|container| container.lease_ms.is_some()) =>
            {
                self.open.remove(&id);
                let why = "the runner (the process that runs tasks) is too old for `on_loss`: \
                           `disco upgrade` replaces it"
                    .into();
                self.tell(order.number, TaskEvent::NotStarted { why });
                return Ok(());
            }
            _ => {}
        }

        if let TaskCall::Start { order, .. } = &mut call {
            if self.runner_kinds < 13 {
                order.spec.withhold_restart_uploads();
            }
            self.note_withheld_uploads(order);
        }

        let image = self.fetches.config_for(&call).await;
        frame::send(writer, &Request::Call { id, call, image }).await
    }

    /// Remembers which uploads this order lacks, so that they can be added to the runner's report.
    fn note_withheld_uploads(&mut self, order: &TaskOrder) {
        let withheld = order.spec.withheld_uploads();
        if withheld.is_empty() {
            self.withheld.remove(&order.number);
        } else {
            self.withheld.insert(order.number, withheld);
        }
    }

    /// Receives the state of all tasks. `false`: the connection ended before all tasks were
    /// reported.
    async fn learn(&mut self, replies: &Receiver<Reply>) -> bool {
        let mut orders = Vec::new();
        let mut states = BTreeMap::new();
        loop {
            match replies.recv().await {
                Err(_) => return false,
                Ok(Reply::AllFound { has_leases, keeps_files, kinds_known }) => {
                    self.runner_kinds = kinds_known;
                    self.fetches.has_old_runner.store(!keeps_files, Ordering::Relaxed);
                    self.has_leases = has_leases;
                    if !keeps_files && self.node.share.is_set() {
                        (self.report)(Input::ShareTrouble(ShareProblem {
                            is_uncapped: true,
                            is_full: false,
                        }));
                    }
                    break;
                }
                Ok(Reply::Found { order, event }) => {
                    self.fetches.uses_images_of(&order);
                    self.note_withheld_uploads(&order);
                    states.insert(order.number, event);
                    orders.push(*order);
                }
                Ok(other) => self.handle(other),
            }
        }

        if self.found {
            self.compare(&states);
        } else {
            self.found = true;
            self.fetches.begin_to_clean_up();
            states.into_iter().for_each(|(number, event)| self.tell(number, event));
            (self.report)(Input::TasksFound { orders });
        }
        true
    }

    /// After a reconnection, reports only tasks whose state has changed meanwhile. Unconfirmed
    /// calls need no handling here: they are repeated, and the runner answers them.
    fn compare(&mut self, states: &BTreeMap<TaskNumber, TaskEvent>) {
        let running: Vec<TaskNumber> =
            self.known.iter().filter(|(_, runs)| **runs).map(|(number, _)| *number).collect();
        for number in running {
            match states.get(&number) {
                Some(TaskEvent::Up { .. } | TaskEvent::Building) => {}
                Some(ended) => self.tell(number, ended.clone()),
                None => self.tell(number, TaskEvent::Ended(ProcessExit::Unknown)),
            }
        }
        for number in self.building.clone() {
            self.tell(
                number,
                states.get(&number).cloned().unwrap_or(TaskEvent::Ended(ProcessExit::Unknown)),
            );
        }
        // The daemon has already forgotten these tasks, but the previous runner ended before it
        // deleted their records.
        let forgotten: Vec<TaskNumber> =
            states.keys().filter(|number| !self.known.contains_key(number)).copied().collect();
        for number in forgotten {
            self.open(TaskCall::Forget { number });
        }
    }

    fn handle(&mut self, reply: Reply) {
        match reply {
            Reply::Task { number, event } => self.tell(number, event),
            Reply::Share(trouble) => (self.report)(Input::ShareTrouble(trouble)),
            Reply::Done(id) => {
                if let Some(TaskCall::Forget { number }) = self.open.remove(&id) {
                    self.known.remove(&number);
                    self.stopped.remove(&number);
                    self.withheld.remove(&number);
                    self.fetches.forget(number);
                    self.prune_logs();
                }
            }
            Reply::Found { .. } | Reply::AllFound { .. } => {}
        }
    }

    fn prune_logs(&self) {
        let known = self.known.keys().copied().collect();
        self.change_logs("delete old logs of tasks", move |logs| logs.prune(&known));
    }

    fn note_end(&self, number: TaskNumber, ending: Ending) {
        self.change_logs("record a task's exit status in its log", move |logs| {
            logs.note_end(number, ending)
        });
    }

    fn change_logs(
        &self,
        what: &'static str,
        change: impl FnOnce(&Logs) -> io::Result<()> + Send + 'static,
    ) {
        let logs = self.logs.clone();
        let work = async move {
            let all = logs.clone();
            if let Err(error) = logs.on_disk(move || change(&all)).await {
                log::warn!("cannot {what}: {error}");
            }
        };
        self.spawner.0.spawn(work).detach();
    }

    fn tell(&mut self, number: TaskNumber, mut event: TaskEvent) {
        if let TaskEvent::HeldFiles(held) = &mut event {
            held.extend(self.withheld.get(&number).into_iter().flatten().cloned());
        }
        if let Some(ending) = ending_of(&event, self.stopped.contains(&number)) {
            self.note_end(number, ending);
        }
        if matches!(
            event,
            TaskEvent::Up { .. }
                | TaskEvent::Ended(_)
                | TaskEvent::Failed { .. }
                | TaskEvent::NotStarted { .. }
        ) {
            self.building.remove(&number);
        }

        match event {
            TaskEvent::Up { .. } => drop(self.known.insert(number, true)),
            TaskEvent::Ended(_) | TaskEvent::Failed { .. } | TaskEvent::NotStarted { .. } => {
                _ = self.known.insert(number, false);
            }
            // The other events do not say whether the task runs.
            TaskEvent::OutputLost { .. }
            | TaskEvent::Checked { .. }
            | TaskEvent::LacksSecrets
            | TaskEvent::Exiting
            | TaskEvent::Listening(_) => {}
            TaskEvent::HeldFiles(_) | TaskEvent::NewVolume(_) => {}
            TaskEvent::Building => {
                self.known.insert(number, false);
                self.building.insert(number);
            }
            TaskEvent::Fetching(_)
            | TaskEvent::Fetched
            | TaskEvent::NotFetched { .. }
            | TaskEvent::Next { .. } => {}
        }

        (self.report)(Input::Task { number, event });
    }
}

fn ending_of(event: &TaskEvent, was_stopped: bool) -> Option<Ending> {
    match event {
        TaskEvent::Ended(_) if was_stopped => Some(Ending::Stopped),
        TaskEvent::Failed { why, .. } if why == SHUT_DOWN || why == ASLEEP => Some(Ending::Stopped),
        TaskEvent::Ended(ProcessExit::Code(0)) => Some(Ending::Succeeded),
        TaskEvent::Ended(_) | TaskEvent::Failed { .. } | TaskEvent::NotStarted { .. } => {
            Some(Ending::Failed)
        }
        _ => None,
    }
}

enum Next {
    Reply(Option<Reply>),
    Call(Option<TaskCall>),
}

/// Reads the runner's replies into a channel. This is a separate async task, because `talk` cancels
/// its wait whenever a call arrives, and a cancelled socket read could lose part of a message.
async fn read(stream: Arc<Async<UnixStream>>, heard: Sender<Reply>) {
    let mut reader = &*stream;
    loop {
        match frame::receive(&mut reader).await {
            Ok(Some(reply)) => {
                if heard.send(reply).await.is_err() {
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
