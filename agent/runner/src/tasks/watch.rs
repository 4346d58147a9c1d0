//! Watches one running task (a replica of a service) until the last of its processes has exited,
//! and carries out requests to stop it. This runs in the runner, the tasks' parent process. The
//! runner can be restarted or upgraded at any time, so progress is saved in the task's record.

use super::open_ports;
use crate::{
    cgroups::groups::{Cgroups, OomCounts},
    cgroups::kill::{self, kill_remaining},
    container,
    memory::GuardHandle,
    record::{StopRecord, StopRequest, TaskFile, TaskRecords, monotonic},
    task_logs::output::TaskOutput,
};
use async_channel::Receiver;
use disco_model::{
    base::{cow_arc::CowArc, units},
    cluster::memory::KillCause,
    services::task::{ProcessExit, TaskEvent},
};
use disco_os::{
    helpers, syscall,
    syscall::{ProcessHandle, SIGKILL, SIGTERM},
};
use futures_lite::FutureExt;
use smol::{
    Async,
    lock::{Semaphore, SemaphoreGuard},
};
use std::{
    collections::BTreeSet,
    io,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

/// The pause between two attempts to end a task's remaining processes.
const KILL_RETRY_DELAY: Duration = Duration::from_secs(5);
/// While a task ends, we search repeatedly for its remaining processes. These are the initial and
/// the maximum pause between two searches.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// If the first process of a container does not handle the stop signal, we kill it after the
/// container's other processes have ended. This constant is the number of consecutive searches that
/// must find no other process before we do so. One search is not enough, because a shell has no
/// children for a moment between two commands.
const EMPTY_SEARCHES_BEFORE_KILL: u32 = 2;
/// The longest time to wait for an ended task's last output to reach its log. The task's end is
/// reported after this wait.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);
/// Limits how many searches for a task's processes run at the same time. The limit keeps helper
/// threads free for other work.
static BLOCKING_WORK_PERMITS: Semaphore = Semaphore::new(BLOCKING_WORK_MAX);
const BLOCKING_WORK_MAX: usize = 8;

/// The value of `StopRecord::signal` while the task is draining. A draining task gets no signal
/// until its clients have closed their connections.
const NO_SIGNAL_YET: i32 = 0;

pub(crate) struct WatchedTask {
    pub task: CowArc<TaskFile>,
    pub tasks: TaskRecords,
    pub cgroups: Option<Arc<Cgroups>>,
    pub memory_guard: GuardHandle,
    pub stop_requests: Receiver<StopRequest>,
    /// Whether the task's first process is a child of this process. If so, its pid cannot be reused
    /// until we reap it. If an earlier runner process started the task, its parent is init instead.
    pub is_child: bool,
    /// `None`: an earlier runner has started the task, and its output pipe cannot be opened.
    pub output: Option<TaskOutput>,
}

enum Event {
    Exited,
    StopRequested(StopRequest),
    TimedOut,
}

/// The progress of stopping a task.
#[derive(Default)]
struct StopProgress {
    /// When to kill all remaining processes.
    deadline: Option<Instant>,
    /// The last signal that was sent to the process group of the task's first process.
    group_signal: Option<i32>,
    /// The first `StopRequest::failure`.
    failure: Option<String>,
}

impl StopProgress {
    /// Restores the progress of a stop from the task's record, so that a restarted or upgraded
    /// runner keeps the deadline and does not send the stop signal again.
    fn resume(record: Option<StopRecord>, failure: Option<String>) -> StopProgress {
        match record {
            Some(StopRecord { signal, deadline_ms: until_ms }) if signal != NO_SIGNAL_YET => {
                let remaining = Duration::from_millis(until_ms).saturating_sub(monotonic());
                StopProgress {
                    deadline: Some(Instant::now() + remaining),
                    group_signal: Some(signal),
                    failure,
                }
            }
            // The task was not asked to stop, or it is still waiting for its clients to disconnect.
            _ => StopProgress { failure, ..StopProgress::default() },
        }
    }

    /// Returns whether the task's processes may still take time to exit by themselves.
    fn has_time_left(&self) -> bool {
        let was_killed = self.group_signal == Some(SIGKILL);
        !was_killed && self.deadline.is_none_or(|deadline| Instant::now() < deadline)
    }

    /// Applies a stop request: sets the deadline for killing the task, unless an earlier one is
    /// set, and keeps the first reason for a failure. Returns the signal to send.
    fn apply_request(&mut self, request: &StopRequest) -> i32 {
        let end = Instant::now() + Duration::from_millis(request.timeout_ms);
        self.deadline = Some(self.deadline.map_or(end, |before| before.min(end)));
        if self.failure.is_none() {
            self.failure = request.failure.clone();
        }
        i32::try_from(request.signal).unwrap_or(SIGTERM)
    }
}

/// Waits until no task is being reaped, and blocks further reaping until the returned guards are
/// dropped. If the runner replaced its program after reaping a task but before updating the task's
/// record, the exit code would be lost.
pub(crate) async fn pause_reaping() -> Vec<SemaphoreGuard<'static>> {
    // Reaping needs one of these permits, so take them all.
    let mut all = Vec::new();
    for _ in 0..BLOCKING_WORK_MAX {
        all.push(BLOCKING_WORK_PERMITS.acquire().await);
    }
    all
}

/// How a task has ended.
pub(crate) struct TaskEnd {
    /// What to report to the daemon.
    pub event: TaskEvent,
    /// Whether a shutdown of the machine may have caused the exit.
    pub may_be_shutdown: bool,
}

impl WatchedTask {
    /// Waits until all processes of the task have exited, and returns how the task has ended.
    ///
    /// `first_process` is `None` if that process was gone before this runner could watch it.
    /// Otherwise `on_exit` is called as soon as it exits.
    pub(crate) async fn until_ended(
        mut self: Box<Self>,
        first_process: Option<ProcessHandle>,
        on_exit: impl FnOnce(),
    ) -> TaskEnd {
        let was_alive_at_start = first_process.is_some();
        let mut stop = StopProgress::resume(self.task.stopping, self.task.failure.clone());
        let mut exit = None;
        if let Some(process) = first_process {
            match Async::new_nonblocking(process) {
                Ok(process) => {
                    self.wait_for_first_process(&process, &mut stop).await;
                    on_exit();
                    // Normally the task is our child, and `finish` reads its exit status below. But
                    // after a crash of the runner, the new runner is not the task's parent.
                    if !self.is_child {
                        exit = exit_of_non_child(process.get_ref()).await;
                    }
                }
                Err(error) => self.kill_unwatchable(&error, &mut stop),
            }
        }

        // If nobody has asked the task to stop, a shutdown of the machine may have ended it. It
        // should then start again after the boot. Write a marker file that makes it do so, unless
        // the task needs none, for example because its policy always restarts it.
        let has_exited_unasked = was_alive_at_start && self.task.stopping.is_none();
        let may_be_shutdown = has_exited_unasked && self.task.needs_shutdown_marker();
        if may_be_shutdown {
            self.mark_for_restart_after_boot().await;
        }

        // The steps of a stop are boxed, so that they take no memory while the task runs.
        Box::pin(self.stop_other_processes(&mut stop)).await;
        self.task.failure = stop.failure;
        let event = Box::pin(self.finish(exit)).await;
        if let Some(output) = self.output.take() {
            output.ended(LAST_OUTPUT_TIMEOUT).await;
        }
        TaskEnd { event, may_be_shutdown }
    }

    /// Arranges for the task to be killed, because it cannot be watched and so must not keep
    /// running. This can happen if no file descriptor is free.
    fn kill_unwatchable(&self, error: &std::io::Error, stop: &mut StopProgress) {
        let failure = format!("killed: the runner cannot watch it: {error}");
        log::error!("task {} is {failure}", self.task.id());
        stop.apply_request(&StopRequest { failure: Some(failure), ..StopRequest::KILL });
    }

    /// Writes the marker file that makes the task start again after a reboot, whatever its restart
    /// policy.
    async fn mark_for_restart_after_boot(&self) {
        let tasks = self.tasks.clone();
        let number = self.task.number();
        run_blocking(move || tasks.set_maybe_shut_down(number, true)).await;
    }

    /// Waits until the task's first `process` has exited. Meanwhile handles stop requests: waits
    /// for clients to disconnect if a request asks for draining, sends the stop signal, and kills
    /// the task at the deadline. `stop` tracks that progress.
    ///
    /// As with Docker, a container's stop signal normally goes only to its first process. Any
    /// processes that outlive the first one are left to the caller.
    async fn wait_for_first_process(
        &mut self,
        process: &Async<ProcessHandle>,
        stop: &mut StopProgress,
    ) {
        // If the record has a stop but no signal was sent yet, an earlier runner was still waiting
        // for the task's clients to disconnect (draining). Continue with that.
        let mut pending_event = None;
        if self.task.stopping.is_some_and(|record| record.signal == NO_SIGNAL_YET) {
            pending_event = Some(Event::StopRequested(StopRequest {
                drains: true,
                ..self.task.declared_stop()
            }));
        }

        loop {
            let event = match pending_event.take() {
                Some(event) => event,
                None => self.next_event(process, stop.deadline).await,
            };
            match event {
                Event::Exited => return,
                // Draining is pointless once a stop is in progress, which the deadline shows.
                Event::StopRequested(request) if request.drains && stop.deadline.is_none() => {
                    pending_event = Some(Box::pin(self.drain(process, request)).await)
                }
                Event::StopRequested(request) if self.task.image.is_some() => {
                    Box::pin(self.stop_container(process, &request, stop)).await
                }
                Event::StopRequested(request) => {
                    Box::pin(self.stop_process_group(&request, stop)).await
                }
                Event::TimedOut => self.kill_at_deadline(process, stop).await,
            }
        }
    }

    /// Sends the stop signal of `request` to the container whose first process is `process`, and
    /// records the stop on disk.
    async fn stop_container(
        &mut self,
        process: &Async<ProcessHandle>,
        request: &StopRequest,
        stop: &mut StopProgress,
    ) {
        let requested_signal = stop.apply_request(request);
        // The image's `STOPSIGNAL` may replace the default signal.
        let signal = container::stop_signal_of(&self.task, requested_signal);

        // Normally the stop is recorded first, so that a new runner can continue it. An urgent stop
        // does not wait for the disk, which may be stalling.
        if request.is_urgent {
            self.signal_container(process, signal, stop).await;
            self.record_stop(stop, signal).await;
        } else {
            self.record_stop(stop, signal).await;
            self.signal_container(process, signal, stop).await;
        }
    }

    /// Sends the stop signal of `request` to the process group of a task without a container, and
    /// records the stop on disk.
    async fn stop_process_group(&mut self, request: &StopRequest, stop: &mut StopProgress) {
        let signal = stop.apply_request(request);
        stop.group_signal = Some(signal);
        // The first process is alive or not reaped yet, so its pid is still the id of the task's
        // process group.
        if let Err(error) = signal_group(self.task.pid, signal).await {
            log::warn!("cannot signal task {}: {error}", self.task.id());
        }
        self.record_stop(stop, signal).await;
    }

    /// Kills the task's first `process` and its process group, because the stop timeout has
    /// expired.
    async fn kill_at_deadline(&self, process: &Async<ProcessHandle>, stop: &mut StopProgress) {
        if let Err(error) = process.get_ref().signal(SIGKILL) {
            log::warn!("cannot kill task {}: {error}", self.task.id());
        }
        let _ = signal_group(self.task.pid, SIGKILL).await;
        stop.deadline = None;
        stop.group_signal = Some(SIGKILL);
    }

    /// Returns the pids and start times of the task's running processes, or none if the search
    /// fails.
    async fn find_processes(&self) -> Vec<(u32, u64)> {
        let task = self.task.clone();
        let is_child = self.is_child;
        run_blocking(move || kill::running_processes(&task, is_child)).await.unwrap_or_default()
    }

    /// Waits until the task's clients have closed their connections or the timeout has expired.
    /// Then returns a stop request without `drains`, so that the signal is sent. If another event
    /// ends the wait earlier, returns that event.
    async fn drain(&mut self, process: &Async<ProcessHandle>, request: StopRequest) -> Event {
        let is_short = request.short_drain_ms.is_some();
        let timeout_ms = request.short_drain_ms.unwrap_or(request.timeout_ms);
        let time_left = drain_time_left(self.task.stopping, timeout_ms, monotonic());
        let end = Instant::now() + time_left;
        self.record_stop(
            &StopProgress { deadline: Some(end), ..StopProgress::default() },
            NO_SIGNAL_YET,
        )
        .await;
        let mut pause = POLL_INTERVAL_MIN;
        loop {
            let task = self.task.clone();
            let has_clients = move || {
                let look = if is_short {
                    open_ports::has_busy_connections
                } else {
                    open_ports::has_client_connections
                };
                look(&task).unwrap_or(false)
            };
            if Instant::now() >= end || !run_blocking(has_clients).await {
                return Event::StopRequested(StopRequest { drains: false, ..request });
            }
            match self.next_event(process, Some(Instant::now() + pause)).await {
                // It is time to poll again, or the request was only repeated.
                Event::TimedOut | Event::StopRequested(StopRequest { drains: true, .. }) => {}
                other => return other,
            }
            pause = (pause * 2).min(POLL_INTERVAL_MAX);
        }
    }

    /// Sends the stop `signal` to a container. As with Docker, only its first `process` gets the
    /// signal. But if that process does not handle the signal, the kernel would discard it, so the
    /// container's other processes get it instead. Once they have all ended, the deadline in `stop`
    /// is set to now, which makes the caller kill the first process.
    async fn signal_container(
        &self,
        process: &Async<ProcessHandle>,
        signal: i32,
        stop: &mut StopProgress,
    ) {
        if container::handles_signal(self.task.pid, signal) {
            if let Err(error) = process.get_ref().signal(signal) {
                log::warn!("cannot signal task {}: {error}", self.task.id());
            }
            return;
        }

        let mut signalled = false;
        let mut empty_searches = 0;
        let mut pause = POLL_INTERVAL_MIN;
        // One empty search is not enough, because a shell has no children between two commands.
        while empty_searches < EMPTY_SEARCHES_BEFORE_KILL {
            let mut others = self.find_processes().await;
            others.retain(|(pid, _)| *pid != self.task.pid);
            empty_searches = if others.is_empty() { empty_searches + 1 } else { 0 };
            if !signalled {
                let excluded_group = None;
                kill::signal_each(&others, signal, excluded_group);
                signalled = true;
            }

            // Return if the deadline has passed, the process has ended, or there is another
            // request. The caller detects and handles each case.
            let is_past_deadline = stop.deadline.is_some_and(|deadline| Instant::now() >= deadline);
            let has_exited = || process.get_ref().wait(Duration::ZERO).unwrap_or(true);
            if is_past_deadline || has_exited() || !self.stop_requests.is_empty() {
                return;
            }
            async_io::Timer::after(pause).await;
            pause = (pause * 2).min(POLL_INTERVAL_MAX);
        }
        stop.deadline = Some(Instant::now());
    }

    /// Records the stop in case the runner or its program is replaced before the task has ended.
    async fn record_stop(&mut self, stop: &StopProgress, signal: i32) {
        let Some(deadline) = stop.deadline else { return };
        let until = monotonic() + deadline.saturating_duration_since(Instant::now());
        self.task.stopping = Some(StopRecord { signal, deadline_ms: until.as_millis() as u64 });
        self.task.failure = stop.failure.clone();
        let tasks = self.tasks.clone();
        let task = self.task.clone();
        if let Err(error) = run_blocking(move || tasks.write(&task)).await {
            log::warn!("cannot record that task {} was asked to stop: {error}", self.task.id());
        }
    }

    /// Waits for the first of three events: `process` exits, a stop request arrives, or `deadline`
    /// passes.
    async fn next_event(&self, process: &Async<ProcessHandle>, deadline: Option<Instant>) -> Event {
        // The process's pidfd becomes readable when it exits. After an error, only the other two
        // events can end the wait.
        let ended = async {
            while let Err(error) = process.readable().await {
                log::error!("cannot watch task {}: {error}", self.task.id());
                std::future::pending::<()>().await;
            }
            Event::Exited
        };
        let deadline_passed = async {
            match deadline {
                Some(at) => async_io::Timer::at(at).await,
                None => std::future::pending().await,
            };
            Event::TimedOut
        };
        ended.or(self.next_stop_request()).or(deadline_passed).await
    }

    async fn next_stop_request(&self) -> Event {
        match self.stop_requests.recv().await {
            Ok(request) => Event::StopRequested(request),
            Err(_) => std::future::pending().await,
        }
    }

    /// After the task's first process has exited, sends the stop signal to its other processes, and
    /// waits until they have exited or the deadline in `stop` has passed.
    ///
    /// For example, with `sh -c "server; true"`, the shell exits as soon as it gets the stop
    /// signal, but the server may still have to save its data.
    async fn stop_other_processes(&self, stop: &mut StopProgress) {
        let mut request = self.task.declared_stop();
        let mut signalled = BTreeSet::new();
        let mut pause = POLL_INTERVAL_MIN;
        while stop.has_time_left() {
            let remaining = self.find_processes().await;
            if remaining.is_empty() {
                return;
            }
            // If the first process has exited by itself, the stop timeout begins now.
            if stop.deadline.is_none() {
                stop.apply_request(&request);
            }

            // Signal each process only once. So skip the members of the task's process group too,
            // if that whole group has had the signal.
            let unsignalled: Vec<_> =
                remaining.into_iter().filter(|process| signalled.insert(*process)).collect();
            let signal = i32::try_from(request.signal).unwrap_or(SIGTERM);
            let group_to_skip =
                if stop.group_signal.is_some() { Some(self.task.pid) } else { None };
            kill::signal_each(&unsignalled, signal, group_to_skip);

            let next_search = async {
                async_io::Timer::after(pause).await;
                Event::TimedOut
            };
            if let Event::StopRequested(new_request) =
                self.next_stop_request().or(next_search).await
            {
                // Signal all processes again, because the new request may name another signal.
                stop.apply_request(&new_request);
                request = new_request;
                stop.group_signal = None;
                signalled.clear();
            }
            pause = (pause * 2).min(POLL_INTERVAL_MAX);
        }
    }

    /// Kills the remaining processes, reaps the task and records how it ended. Repeats this until
    /// no process is left, however long that takes. Once a task is reported as ended, the cluster
    /// starts it again, and any remaining processes would run alongside the new copy.
    async fn finish(&self, known_exit: Option<ProcessExit>) -> TaskEvent {
        loop {
            let mut task = self.task.clone();
            let tasks = self.tasks.clone();
            let cgroups = self.cgroups.clone();
            let guard = self.memory_guard.clone();
            let is_child = self.is_child;
            let attempt = move || {
                try_finish(&mut task, is_child, known_exit, &tasks, cgroups.as_deref(), &guard)
            };
            if let Some(event) = run_blocking(attempt).await {
                return event;
            }
            async_io::Timer::after(KILL_RETRY_DELAY).await;
        }
    }
}

/// Returns how long a task may still drain at the time `now` on CLOCK_MONOTONIC. A new drain gets
/// `timeout_ms`. A drain that an earlier runner has begun keeps the deadline in its `record`.
fn drain_time_left(record: Option<StopRecord>, timeout_ms: u64, now: Duration) -> Duration {
    match record {
        Some(StopRecord { signal: NO_SIGNAL_YET, deadline_ms }) => {
            Duration::from_millis(deadline_ms).saturating_sub(now)
        }
        _ => Duration::from_millis(timeout_ms),
    }
}

/// Runs blocking `work` on a helper thread. At most `BLOCKING_WORK_MAX` such calls run at once, and
/// none starts while `pause_reaping` is in effect.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let _permit = BLOCKING_WORK_PERMITS.acquire().await;
    helpers::unblock(work).await
}

/// Signals a process group on a helper thread. This can be slow, because the kernel must visit
/// every process of the group, and a task may have very many.
async fn signal_group(leader: u32, signal: i32) -> io::Result<()> {
    helpers::unblock(move || syscall::signal_group(leader, signal)).await
}

/// The exit status of a process that is not our child. The kernel reports it only after the parent
/// has reaped the process.
async fn exit_of_non_child(process: &ProcessHandle) -> Option<ProcessExit> {
    for wait_ms in [0, 1, 4, 16, 64] {
        async_io::Timer::after(Duration::from_millis(wait_ms)).await;
        if let Some(status) = process.status() {
            return Some(status.into());
        }
    }
    None
}

/// Makes one attempt to kill the task's remaining processes, clean up, and record its exit. Returns
/// the event that reports the exit, or `None` if some processes are left.
///
/// `known_exit` is the first process's status, if the caller has it. Otherwise that process is
/// reaped here if it `is_child` of this runner.
fn try_finish(
    task: &mut TaskFile,
    is_child: bool,
    known_exit: Option<ProcessExit>,
    tasks: &TaskRecords,
    cgroups: Option<&Cgroups>,
    guard: &GuardHandle,
) -> Option<TaskEvent> {
    if let Err(error) = kill_remaining(task, is_child) {
        log::error!("cannot kill the remaining processes of task {}: {error}", task.id());
        return None;
    }

    let exit = match known_exit {
        Some(exit) => exit,
        None if is_child => {
            syscall::collect(task.pid).map_or(ProcessExit::Unknown, ProcessExit::from)
        }
        None => ProcessExit::Unknown,
    };
    check_for_oom_kill(task, exit, guard);

    if let Some(cgroups) = cgroups
        && let Some(cgroup) = &task.cgroup
        && let Err(error) = cgroups.remove(Path::new(cgroup))
    {
        log::warn!("cannot remove the cgroup of task {}: {error}", task.id());
    }
    container::clean(task);

    task.exit = Some(exit);
    if let Err(error) = tasks.write(task) {
        log::warn!("cannot record how task {} exited: {error}", task.id());
    }
    Some(task.exit_event())
}

/// Finds out from the counters of the task's cgroup whether the kernel has killed the task for lack
/// of memory, and if so, sets that as the task's failure. Also reports the exit to the memory
/// `guard`, which watches the memory use of all tasks.
fn check_for_oom_kill(task: &mut TaskFile, exit: ProcessExit, guard: &GuardHandle) {
    let oom_counts = OomCounts::of(task.cgroup.as_deref().map(Path::new));
    // If the task was being stopped, the SIGKILL is the runner's own, and any counted kills hit
    // other processes earlier.
    let is_unexpected_kill = exit == ProcessExit::Signal(SIGKILL) && task.stopping.is_none();
    guard.ended(task.pid, oom_counts, is_unexpected_kill);

    let counts_at_start = OomCounts::default();
    if is_unexpected_kill && let Some(cause) = oom_counts.cause_since(counts_at_start) {
        task.failure = Some(out_of_memory_message(cause, task.order.spec.memory));
    }
}

/// Tells the user which memory ran out when a task was killed. `limit` is the task's own limit.
fn out_of_memory_message(cause: KillCause, limit: Option<u64>) -> String {
    match cause {
        KillCause::Limit => {
            let limit =
                limit.map_or_else(String::new, |bytes| format!(" of {}", units::size(bytes)));
            format!("killed: it needed more memory than its limit{limit}")
        }
        KillCause::Share => {
            "killed: the node's tasks together needed more than `memory` in its disco.toml".into()
        }
        KillCause::Machine | KillCause::Guard => "killed: the machine had no memory left".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_runner_keeps_the_deadline_of_a_drain() {
        let draining = Some(StopRecord { signal: NO_SIGNAL_YET, deadline_ms: 60_000 });
        let seconds_left =
            |record, now| drain_time_left(record, 10_000, Duration::from_secs(now)).as_secs();
        assert_eq!(seconds_left(None, 57), 10);
        assert_eq!(seconds_left(draining, 57), 3);
        assert_eq!(seconds_left(draining, 61), 0);
    }
}
