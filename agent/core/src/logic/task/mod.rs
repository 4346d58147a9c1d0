//! Tracks one task (a replica of a service) on this node: its current phase, and whether to restart
//! it when it ends. The task's `order` is the leader's instruction for it.
//!
//! A task is *held* while it is stopped only temporarily, for example because too few nodes are
//! alive. It is *asleep* while it is stopped for being idle, until the next connection arrives.

mod download;
mod role;
mod stability;

pub(super) use self::{download::Download, role::Role};

use self::stability::Stability;
use super::{
    health::TaskHealth,
    run_retries::{RunAttempts, is_before_next_run},
    task_note::DetailedNote,
};
use disco_model::{
    base::limits::SHORT_DRAIN_MS,
    network::table::NetworkAttachment,
    services::{
        health::{Baseline, WaitCondition},
        migration::service_of_migration_job,
        service::{RestartPolicy, ServiceSpec},
        sleep::{ASLEEP, SleepState},
        task::{
            HandOver, ProcessExit, TaskCall, TaskHold, TaskNumber, TaskOrder, TaskReport,
            TaskState, WithheldFiles,
        },
        task_note::TaskNote,
    },
    volumes::first_start::{
        FirstStart,
        import::{FirstImport, ImportsByVolume},
    },
};
use std::{collections::BTreeMap, sync::Arc};

/// The wait after the first failed attempt to fetch an image.
pub(super) const FETCH_AGAIN_MS: u64 = 500;
/// How often a task whose data is missing tries to start.
const DATA_RETRY_MS: u64 = 10_000;
pub const BACKOFF_MS_MAX: u64 = 60_000;
/// After a task stays up for this long, its consecutive restarts are counted from zero again.
pub const STEADY_AFTER_MS: u64 = 60_000;
/// A task that has stayed up for this long is a server or a worker, and not a job.
const LONG_RUNNING_AFTER_MS: u64 = 10 * 60_000;

/// An update that rolls back automatically fails once a task that was never ready has exited this
/// often, and `SLOW_FAILURE_MS` have passed.
pub(super) const SLOW_EXITS: u32 = 2;
pub(super) const SLOW_FAILURE_MS: u64 = 20_000;

/// The progress of a process's first start on a new volume. `first_start.rs` decides when it ends.
#[derive(Clone, Copy)]
pub(super) struct FirstStartClock {
    pub stage: FirstStart,
    pub start_period_ends_at: u64,
    pub deadline_at: u64,
    pub exposes_port: bool,
}

pub(super) struct SupervisedTask {
    pub order: Arc<TaskOrder>,
    pub phase: TaskPhase,
    pub restarts: u32,
    /// Consecutive restarts, counted since the task last stayed up for `STEADY_AFTER_MS`.
    pub recent_restarts: u32,
    /// Limits the retries if the task is a scheduled run.
    pub attempts: RunAttempts,
    /// The attempts to fetch the image since it was last on the node.
    pub download: Download,
    pub pid: u32,
    /// The program has exited, and the task's end is not reported yet. It must not become ready.
    pub is_exiting: bool,
    /// The task is stopped only temporarily, because too few nodes are alive.
    pub held: bool,
    /// Whether the processes are paused; `None` if that is unknown, because the task was already
    /// running when the daemon started.
    pub paused: Option<bool>,
    pub ports: BTreeMap<u16, u16>,
    pub listening: Option<Vec<u16>>,
    pub exit: Option<ProcessExit>,
    pub error: Option<DetailedNote>,
    pub health: TaskHealth,
    /// Set while the process is in its first start on a new volume.
    pub first_start: Option<FirstStartClock>,
    /// See `TaskEvent::Imports`.
    pub imports: ImportsByVolume,
    /// True if the runtime has asked for the task's secrets, which it needs to run the task's
    /// health check.
    pub lacks_secrets: bool,
    /// The version for which the runtime was last asked for the task's baseline.
    pub probed_for: Option<u64>,
    pub baseline: Option<Baseline>,
    /// The running process has given the first response that an update waits for.
    has_answered: bool,
    /// The ports whose server errors the runtime must be told to accept.
    pub ports_to_accept: Vec<u16>,
    /// The time at which a draining task must be stopped.
    pub drain_ends_at: Option<u64>,
    /// No node sends requests to the draining task any more.
    pub is_released: bool,
    pub withheld_files: Option<Vec<WithheldFiles>>,
    /// See `TaskEvent::FileWritten`.
    pub written_file: Option<String>,
    pub attachment: Option<NetworkAttachment>,
    /// The task has fallen asleep, and nothing has gone wrong since. It counts as running all that
    /// time.
    pub has_slept: bool,
    /// Until this time, the task's first start under this daemon waits for its `after` dependencies
    /// on this node.
    pub dependency_wait_deadline: Option<u64>,
    /// The task was on disk when the daemon started, so no leader has chosen when it starts.
    pub was_found_on_disk: bool,
    /// See `TaskReport::is_long_running`.
    pub is_long_running: bool,
    /// `TaskOrder::device_fingerprint` of the order with which the process was started.
    pub device_fingerprint: Option<u64>,
    /// The task whose network the process has joined.
    pub joined: Option<TaskNumber>,
    pub role: Role,
    pub stability: Stability,
    /// When this daemon first started the task.
    first_started_at: Option<u64>,
    /// How long the task's last process ran.
    exited_after_ms: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TaskPhase {
    /// No process runs. The task starts at `until`, if the orders still allow it. A container's
    /// image is fetched first.
    Waiting { until: u64, has_image: bool },
    /// `Fetch` was called and is not answered yet. `percent`: how much of the image has been
    /// fetched.
    Fetching { percent: u8 },
    /// `Start` was called and is not answered yet.
    Starting,
    /// `ready`: the task counts as running.
    Up { since: u64, ready: bool },
    /// `Stop` was called, and the end is not reported yet. `failed`: the stop counts as a failure,
    /// for example because the task is unhealthy.
    Stopping { failed: bool },
    /// No process runs, because too few nodes are alive.
    Held,
    /// `Stop` was called because the task is idle, and the end is not reported yet.
    FallingAsleep,
    /// No process runs until the task is called. `has_image` is false under a new daemon, because a
    /// crash may have damaged the image.
    Asleep { has_image: bool },
    /// No process runs, and none will be started.
    Ended { failed: bool },
}

impl SupervisedTask {
    /// Creates the record of a task that has not started yet.
    pub(super) fn new(order: Arc<TaskOrder>, now: u64) -> SupervisedTask {
        let phase = TaskPhase::Waiting { until: now, has_image: false };
        SupervisedTask {
            dependency_wait_deadline: dependency_wait_deadline(&order, now),
            was_found_on_disk: false,
            is_long_running: false,
            device_fingerprint: None,
            joined: order.shares_network_with,
            role: Role::default(),
            stability: Stability::default(),
            first_started_at: None,
            exited_after_ms: None,
            order,
            phase,
            restarts: 0,
            recent_restarts: 0,
            attempts: RunAttempts::default(),
            download: Download::default(),
            pid: 0,
            is_exiting: false,
            // Set while the task is being stopped only temporarily.
            held: false,
            // A paused task is frozen, not stopped. `None` would mean that this is unknown.
            paused: Some(false),
            ports: BTreeMap::new(),
            listening: None,
            exit: None,
            error: None,
            health: TaskHealth::default(),
            // This is set only while the task initializes a new volume.
            first_start: None,
            imports: ImportsByVolume::new(),
            lacks_secrets: false,
            probed_for: None,
            baseline: None,
            has_answered: false,
            ports_to_accept: Vec::new(),
            drain_ends_at: None,
            is_released: false,
            // Uploaded files that were not copied into a volume, to protect the data there.
            withheld_files: None,
            written_file: None,
            // How the container is connected to the cluster's network, once it runs.
            attachment: None,
            has_slept: false,
        }
    }

    /// Lets the next start wait for the task's dependencies on this node, as the first one does.
    pub(super) fn await_dependencies(&mut self, now: u64) {
        self.dependency_wait_deadline = dependency_wait_deadline(&self.order, now);
    }

    pub(super) fn spec(&self) -> &ServiceSpec {
        &self.order.spec
    }

    /// Records that an attempt to start the task begins, and returns the order for the runtime. If
    /// the order waits for the task's first response, that deadline is shortened by the time since
    /// the first attempt, so that restarts cannot extend it.
    pub(super) fn begin_attempt(&mut self, order: &TaskOrder, now: u64) -> Box<TaskOrder> {
        self.phase = TaskPhase::Starting;
        self.attempts.handle_start(now);
        self.imports.clear();
        self.device_fingerprint = order.device_fingerprint();

        let used_ms = now.saturating_sub(*self.first_started_at.get_or_insert(now));
        let mut order = Box::new(order.clone());
        self.joined = self.network_owner();
        order.shares_network_with = self.joined;
        if let Some(successor) = self.role.takes_files_from {
            order.inherits_files_from.insert(0, (successor, HandOver::All));
        }
        if let Some(watch) = &mut order.response_watch {
            watch.deadline_ms = watch.deadline_ms.saturating_sub(used_ms);
            watch.exited_after_ms = self.exited_after_ms;
        }
        order
    }

    /// Whether the process must restart, because `disco node set` has changed the name or the labels
    /// in its variables. A job or a first import runs to its end.
    pub(super) fn has_outdated_variables(&self) -> bool {
        self.device_fingerprint.is_some_and(|it| Some(it) != self.order.device_fingerprint())
            && self.spec().restart.policy != RestartPolicy::Never
            && !self.may_be_importing()
    }

    /// Returns the task whose network this one must share now.
    pub(super) fn network_owner(&self) -> Option<TaskNumber> {
        self.role.network_owner.or(self.order.shares_network_with)
    }

    /// Returns the hold in the task's order, or that of its device's turn.
    pub(super) fn hold(&self) -> Option<TaskHold> {
        self.role.is_held.then_some(TaskHold::Stop).or(self.order.hold)
    }

    pub(super) fn is_on_device(&self) -> bool {
        self.order.device_name.is_some()
    }

    /// Returns why the task does not run, or is not healthy.
    pub(super) fn problem(&self) -> Option<String> {
        self.error.as_ref().or(self.health.note(false)).map(DetailedNote::sentence)
    }

    pub(super) fn runs(&self) -> bool {
        matches!(
            self.phase,
            TaskPhase::Starting
                | TaskPhase::Up { .. }
                | TaskPhase::Stopping { .. }
                | TaskPhase::FallingAsleep
        )
    }

    /// Builds the status report about this task for the leader.
    pub(super) fn report(&self) -> TaskReport {
        let state = self.reported_state();
        // Waking from sleep checks the image again, which users should not see as a download.
        let fetched_percent = match self.phase {
            TaskPhase::Fetching { percent } if !self.has_slept => Some(percent),
            _ => None,
        };
        // Each problem has a `sentence` for users, and a machine-readable code (the field `note`).
        // The method `health.note` returns the health check's problem, if there is one.
        let health_problem = self.health.note(state == TaskState::Running);
        let main_problem = self.error.as_ref().or(health_problem);
        TaskReport {
            number: self.order.number,
            state,
            exit: self.exit,
            error: self.error.as_ref().map(DetailedNote::sentence).unwrap_or_default(),
            unhealthy: health_problem.map(DetailedNote::sentence),
            note: main_problem.map(|problem| problem.note),
            ports: self.ports.clone(),
            listening: self.listening.clone(),
            restarts: self.restarts,
            pid: self.pid,
            pull_percent: fetched_percent,
            // The supervisor fills this in once the image of the next version is on the node.
            prefetched_version: None,
            // Uploaded files that were withheld from a volume, because they would overwrite the
            // service's data. This is unrelated to a held task.
            held_files: self.withheld_files.clone(),
            written_file: self.written_file.clone(),
            // How the container is connected to the cluster's network: routed, or through a proxy.
            attachment: self.attachment,
            // Set while the task initializes a new volume, as a database does when it first starts.
            first_start: self.first_start_stage(),
            imports: (!self.imports.is_empty()).then(|| self.imports.clone()),
            baseline: self.baseline.clone(),
            has_answered: (self.has_answered && self.ready_at().is_some()).then_some(true),
            // Only a Compose service gets the policy `auto` unasked, perhaps by a later update.
            is_long_running: (self.is_long_running
                && (self.spec().is_from_compose() || self.spec().restart.is_auto.is_some()))
            .then_some(true),
            turn: None,
            down: self.stability.down.clone(),
            stalled: self.download.stall(self.order.version),
        }
    }

    /// Records whether the running task has shown by now that it is a server or a worker.
    pub(super) fn note_long_running(&mut self, now: u64) {
        if let TaskPhase::Up { since, .. } = self.phase {
            self.is_long_running |= now >= since + LONG_RUNNING_AFTER_MS
                || self.health.has_health_check()
                || self.listening.as_ref().is_some_and(|ports| !ports.is_empty());
        }
    }

    /// Translates the task's phase into the state that the leader sees. A task that sleeps, or is
    /// waking up from sleep, is reported as running, because it is started again on demand.
    fn reported_state(&self) -> TaskState {
        match self.phase {
            TaskPhase::Up { .. } if self.paused == Some(true) => TaskState::Paused,
            TaskPhase::Up { ready: true, .. } => TaskState::Running,
            TaskPhase::FallingAsleep | TaskPhase::Asleep { .. } => TaskState::Running,
            TaskPhase::Waiting { .. }
            | TaskPhase::Fetching { .. }
            | TaskPhase::Starting
            | TaskPhase::Up { ready: false, .. } => {
                if self.has_slept {
                    TaskState::Running
                } else {
                    TaskState::Starting
                }
            }
            TaskPhase::Held => TaskState::Held,
            TaskPhase::Stopping { .. } => TaskState::Stopping,
            TaskPhase::Ended { failed: false } => TaskState::Exited,
            TaskPhase::Ended { failed: true } => TaskState::Failed,
        }
    }

    /// Handles the runtime's report that the task's process runs. `ready` says that the task counts
    /// as running already. A task that is being stopped stays in that phase.
    pub(super) fn handle_up(&mut self, ready: bool, now: u64) {
        // A process that is ready already may have been paused by an earlier daemon.
        self.paused = if ready { None } else { Some(false) };
        self.has_answered = false;
        if !matches!(self.phase, TaskPhase::Stopping { .. } | TaskPhase::FallingAsleep) {
            self.phase = TaskPhase::Up { since: now, ready };
            self.dependency_wait_deadline = None;
        }
        if ready || self.lacks_data() {
            self.error = None;
        }
    }

    /// Records the progress of the image download. Does nothing if the task no longer waits for it.
    pub(super) fn handle_image_progress(&mut self, percent: u8) {
        self.download.handle_progress(percent);
        if let TaskPhase::Fetching { percent: shown_percent } = &mut self.phase {
            // Each change becomes an entry in the replicated log, so round down to steps of 10
            // percent.
            *shown_percent = percent / 10 * 10;
            self.attempts.handle_fetch_progress(percent);
        }
    }

    /// Makes the task due to start, now that its image is on the node. Does nothing if the task no
    /// longer waits for the image, because its order has changed.
    pub(super) fn handle_image_fetched(&mut self, now: u64) {
        if !matches!(self.phase, TaskPhase::Fetching { .. }) {
            return;
        }
        self.phase = TaskPhase::Waiting { until: now, has_image: true };
        self.download = Download::default();
        self.attempts.forget_fetch_failures();
        // Clear the fetch error, or it would hide why the task is not healthy.
        self.error.take_if(|error| error.note == TaskNote::ImageNotFetched);
    }

    /// Handles a failed download of the task's image: the task waits and tries again, with an
    /// exponential backoff.
    ///
    /// The program did not run, so its restart policy does not apply: an unreachable registry must
    /// not end the task for good.
    pub(super) fn handle_image_not_fetched(&mut self, reason: &str, now: u64) {
        // The answer may arrive after the task's order has changed.
        if !matches!(self.phase, TaskPhase::Fetching { .. }) {
            return;
        }
        self.error = Some(DetailedNote::new(TaskNote::ImageNotFetched, reason));
        let deadline_ms = self.is_on_device().then(|| self.spec().update_deadline_ms());
        let retry_at = self.download.handle_failure(reason, deadline_ms, now);
        self.phase = TaskPhase::Waiting { until: retry_at, has_image: false };
        // A cron job gives up if its downloads keep failing for too long, so it tracks the
        // failures. Other tasks retry for ever.
        if self.spec().schedule.is_some() {
            self.attempts.handle_fetch_failure(now);
        }
        // `has_slept` makes a sleeping or waking task count as running, because a connection can
        // start it at any time. Without its image it cannot start, so clear the flag.
        self.has_slept = false;
    }

    /// Handles a start that the runtime has refused because the task's data is missing.
    ///
    /// The program did not run, so its restart policy does not apply: the task starts when the data
    /// is back. Only a migration fails, because an update is waiting for its end.
    pub(super) fn handle_missing_data(&mut self, reason: &str, now: u64) {
        let note = DetailedNote::new(TaskNote::DataMissing, reason);
        if service_of_migration_job(&self.order.service).is_some() {
            return self.handle_failure(None, note, now);
        }
        let had_image = self.phase == TaskPhase::Starting;
        // The wait must not use up the time that the program has for its first response.
        self.first_started_at = None;
        self.handle_interruption(None, now + DATA_RETRY_MS);
        if let TaskPhase::Waiting { has_image, .. } = &mut self.phase {
            // Checking the image again would change the task's report at each attempt.
            *has_image = had_image;
            self.error = Some(note);
        }
    }

    pub(super) fn lacks_data(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.note == TaskNote::DataMissing)
    }

    /// Handles a start or a process that has failed, and applies the restart policy. `exit` is
    /// `None` if no process was started.
    pub(super) fn handle_failure(
        &mut self,
        exit: Option<ProcessExit>,
        note: DetailedNote,
        now: u64,
    ) {
        self.handle_end(exit, note, true, now);
    }

    /// Stops the task. If its processes are paused, resumes them first, because paused processes
    /// would not react to the signal. `failure`: why the task has failed, if it has.
    pub(super) fn stop(
        &mut self,
        number: TaskNumber,
        failure: Option<String>,
        calls: &mut Vec<TaskCall>,
    ) {
        self.pause(number, false, calls);
        self.phase = TaskPhase::Stopping { failed: failure.is_some() };
        let signal = self.spec().stop_signal;
        let timeout_ms = self.order.stop_timeout_ms.unwrap_or(self.spec().stop_timeout_ms);
        // The ingress holds its requests while a turn replaces a public task.
        let makes_visitors_wait =
            self.role.is_held && !self.role.drains && self.spec().public.is_some();
        let is_drain_short = self.order.has_short_drain || makes_visitors_wait;
        calls.push(TaskCall::Stop {
            number,
            signal,
            timeout_ms,
            failure,
            drains: self.drain_ends_at.is_some() || makes_visitors_wait,
            short_drain_ms: is_drain_short.then_some(timeout_ms.min(SHORT_DRAIN_MS)),
        });
    }

    pub(super) fn fall_asleep(&mut self, calls: &mut Vec<TaskCall>) {
        self.stop(self.order.number, Some(ASLEEP.into()), calls);
        self.phase = TaskPhase::FallingAsleep;
    }

    /// Handles the exit of a task that was stopped for being idle. This never counts as a failure,
    /// whatever the exit code.
    pub(super) fn handle_asleep(&mut self) {
        // If this daemon saw the task running, its image is known to work. But a restarted daemon
        // also gets here for a task that it finds asleep. A crash of the machine may have damaged
        // that task's image, so it is checked again on waking.
        let was_seen_running = self.runs();
        self.phase = TaskPhase::Asleep { has_image: was_seen_running };
        // Reports use this flag to show a sleeping task as running.
        self.has_slept = true;
        self.recent_restarts = 0;

        // Forget everything about the ended process.
        self.pid = 0;
        self.paused = Some(false);
        self.exit = None;
        self.error = None;
        self.listening = None;
        self.first_start = None;
        self.ports.clear();
    }

    /// Returns whether the task can take a connection now (`Awake`, with its ports), must be woken
    /// first (`Asleep`), is on its way up (`Waking`), or will not come up by itself (`Down`). The
    /// proxy needs this for services that sleep while idle.
    pub(super) fn wakefulness(&self) -> SleepState {
        match self.phase {
            TaskPhase::FallingAsleep | TaskPhase::Asleep { .. } => SleepState::Asleep,
            TaskPhase::Held | TaskPhase::Ended { .. } | TaskPhase::Stopping { failed: false } => {
                SleepState::Down
            }
            // The task has just been woken, and has yet to pass its health check. Without a health
            // check there is nothing to wait for, so it counts as awake at once.
            TaskPhase::Up { ready: false, .. }
                if self.has_slept && self.health.has_health_check() =>
            {
                SleepState::Waking
            }
            TaskPhase::Up { .. } => {
                // `ports` maps the task's ports to those at which the node reaches them.
                // `listening` lists the ports that the program has really opened so far, which is
                // known only if the task has its own network namespace.
                let listening = self
                    .spec()
                    .has_own_network()
                    .then(|| self.listening.clone().unwrap_or_default());
                SleepState::Awake { ports: self.ports.clone(), listening }
            }
            // A task that is being stopped for a failure, such as a failed health check, is
            // normally restarted afterwards, so it counts as waking too.
            TaskPhase::Waiting { .. }
            | TaskPhase::Fetching { .. }
            | TaskPhase::Starting
            | TaskPhase::Stopping { failed: true } => SleepState::Waking,
        }
    }

    pub(super) fn pause(&mut self, number: TaskNumber, on: bool, calls: &mut Vec<TaskCall>) {
        if self.paused != Some(on) {
            self.paused = Some(on);
            calls.push(TaskCall::Pause { number, on });
        }
    }

    /// Returns the time at which the task's grace period ends. The task then counts as running,
    /// even if the runtime has not reported it as ready. Returns `None` if the task already counts
    /// as running, if it has a health check, if it waits for its ports, or if its program does
    /// not run.
    pub(crate) fn ready_at(&self) -> Option<u64> {
        match self.phase {
            TaskPhase::Up { since, ready: false }
                if !self.is_exiting
                    && !self.health.has_health_check()
                    && !self.health.awaits_ports() =>
            {
                Some(since + self.spec().grace_ms)
            }
            _ => None,
        }
    }

    /// Whether this is a new task of an update that has not answered a request yet. If it exits
    /// now, it has failed even with exit code 0. Otherwise it would count as a finished job, and
    /// replace the old version.
    pub(super) fn awaits_first_response(&self) -> bool {
        self.order.response_watch.is_some() && self.health.awaits_ports()
    }

    /// Handles a server error with which a new task has answered its first request at `port`.
    ///
    /// The runtime has the order from the task's start. If the baseline has shown since that the
    /// old version did no better, or the route has changed, the error is accepted. A task of a
    /// superseded update has no watch any more, and must not become ready for that reason.
    pub(super) fn handle_server_error(&mut self, port: u16, status: u16, now: u64) {
        if !matches!(self.phase, TaskPhase::Up { ready: false, .. }) {
            return;
        }
        let is_failure = match &self.order.response_watch {
            Some(watch) => watch.routes.iter().any(|it| it.port == port && it.counts_errors),
            None => self.order.awaited_ports.is_some(),
        };
        if is_failure {
            // The exit of an earlier process would hide the status.
            self.error = None;
            self.health.handle_server_error(status, now);
        } else if !self.ports_to_accept.contains(&port) {
            self.ports_to_accept.push(port);
        }
    }

    /// The time at which the task is stopped unless it has become healthy by then.
    pub(crate) fn unhealthy_at(&self) -> Option<u64> {
        match self.phase {
            TaskPhase::Up { since, ready } if self.may_be_unhealthy(ready) => {
                self.health.deadline(since, ready)
            }
            _ => None,
        }
    }

    /// Whether failed health checks may stop this task. Paused tasks are exempt. So is a stateful
    /// Compose task that is still starting: Compose would never stop it, and it may be migrating
    /// its data. So is any task that may be importing data into a new volume.
    pub(super) fn may_be_unhealthy(&self, ready: bool) -> bool {
        self.paused != Some(true)
            && !self.may_be_importing()
            && (ready
                || !self.spec().is_from_compose()
                || self.spec().stateful_mounts().next().is_none())
    }

    pub(crate) fn become_ready(&mut self, since: u64) {
        self.phase = TaskPhase::Up { since, ready: true };
        self.error = None;
        self.exit = None;
    }

    /// Handles the result of a health check: `failure` is its error, or `None` if it has passed.
    /// The first passed check makes the task ready.
    ///
    /// For a task without a health check, the result says whether its ports are open yet.
    pub(super) fn handle_health_result(&mut self, failure: Option<&str>, now: u64) {
        // Ignore a late result for a task that has stopped or was paused since the check began.
        let TaskPhase::Up { since, ready } = self.phase else { return };
        let expects_health_result = self.health.has_health_check() && self.paused != Some(true);
        if !expects_health_result && !self.health.awaits_ports() {
            return;
        }
        self.has_answered |= failure.is_none() && self.awaits_first_response();
        self.health.handle(failure, since, now);

        let has_passed_health_check = failure.is_none() && self.health.has_health_check();
        if has_passed_health_check && !ready && !self.is_exiting {
            self.become_ready(since);
        }
    }

    /// Handles a task that was stopped, or not started, because its lease has expired. The task has
    /// not failed, so it starts again like a held task.
    pub(crate) fn handle_lease_expiry(&mut self, now: u64) {
        (self.held, self.phase) = (true, TaskPhase::Stopping { failed: false });
        self.handle_end(None, DetailedNote::new(TaskNote::LeaseLapsed, ""), false, now);
        if self.order.should_run {
            self.error = Some(DetailedNote::new(TaskNote::LeaseLapsed, ""));
        }
    }

    /// Handles a stop that the program did not cause, so the restart policy does not apply. The
    /// task starts again at `at`.
    pub(super) fn handle_interruption(&mut self, exit: Option<ProcessExit>, at: u64) {
        (self.held, self.phase) = (true, TaskPhase::Stopping { failed: false });
        self.handle_end(
            exit,
            DetailedNote::new(TaskNote::of_exit(exit.unwrap_or(ProcessExit::Unknown)), ""),
            false,
            at,
        );
    }

    /// Called when the last task of `service` on this node was stopped and dropped. If this task
    /// depends on that service through its option `after`, delays its start until `due`, so that a
    /// successor can arrive. This applies only to a task that the daemon has found on disk and not
    /// started yet.
    pub(super) fn wait_for_successor(&mut self, service: &str, due: u64) {
        let follows = self.spec().after.as_ref().is_some_and(|after| after.contains_key(service));
        if follows
            && self.was_found_on_disk
            && self.dependency_wait_deadline.is_some()
            && let TaskPhase::Waiting { until, .. } = &mut self.phase
        {
            *until = due.max(*until);
        }
    }

    /// Whether this task can be expected to reach the `milestone` soon, so that it makes sense for
    /// a dependent task to wait for it. A power cut counts as one restart; a task with more
    /// restarts, or whose image could not be fetched, is not waited for.
    pub(super) fn is_on_its_way_to(&self, milestone: WaitCondition) -> bool {
        let is_coming = match (self.phase, milestone) {
            (TaskPhase::Waiting { .. } | TaskPhase::Fetching { .. } | TaskPhase::Starting, _) => {
                true
            }
            (TaskPhase::Up { .. }, WaitCondition::Done | WaitCondition::DoneOrFailed) => true,
            // Not `HealthyOrFailed`: a task that fails its check stays in this phase for minutes.
            (TaskPhase::Up { ready, .. }, WaitCondition::Healthy) => !ready,
            _ => false,
        };
        is_coming && self.restarts <= 1 && self.download.failures == 0 && !self.has_slept
    }

    /// Decides what happens next to a task whose process has ended or could not be started: it
    /// restarts after a backoff, ends for good, sleeps, or waits because it is held.
    ///
    /// `note` explains the end for the status, and `failed` says whether it counts as a failure for
    /// the restart policy.
    pub(crate) fn handle_end(
        &mut self,
        exit: Option<ProcessExit>,
        note: DetailedNote,
        failed: bool,
        now: u64,
    ) {
        // Stop tracking the initialization of a new volume, if one was in progress.
        self.first_start = None;
        self.note_long_running(now);
        if self.phase == TaskPhase::FallingAsleep {
            return self.handle_asleep();
        }
        // This exit was not for sleep, so the task must no longer be reported as running.
        self.has_slept = false;

        // A process that has stayed up for long enough resets the backoff.
        let was_ready = matches!(self.phase, TaskPhase::Up { ready: true, .. });
        let mut uptime_ms = 0;
        if let TaskPhase::Up { since, .. } = self.phase {
            uptime_ms = now.saturating_sub(since);
            self.exited_after_ms = Some(uptime_ms);
            if uptime_ms >= STEADY_AFTER_MS {
                self.recent_restarts = 0;
            }
        }

        // Forget the ended process. It is known not to be paused; `None` would mean unknown.
        self.exit = exit;
        self.pid = 0;
        self.ports.clear();
        self.listening = None;
        self.paused = Some(false);
        self.drain_ends_at = None;

        // The restart policy applies only if nobody asked the task to stop. The phase is `Stopping
        // { failed: true }` if the supervisor stopped it for being unhealthy, for example. That is
        // no such request.
        let was_stopped_for_hold = std::mem::take(&mut self.held);
        let was_asked_to_stop =
            self.phase == TaskPhase::Stopping { failed: false } || !self.order.should_run;
        if !was_asked_to_stop {
            self.error = Some(note);
            self.apply_restart_policy(failed, now);
            // A program that does its work and exits with code 0, again and again, does not crash.
            if failed || (!was_ready && matches!(self.phase, TaskPhase::Waiting { .. })) {
                self.stability.handle_crash(uptime_ms);
            }
            return;
        }
        self.error = None;
        // A task that was stopped only temporarily waits, or restarts if the hold was lifted
        // meanwhile. Any other requested stop is final, and is not a failure.
        self.phase = if was_stopped_for_hold && self.order.should_run {
            self.phase_after_hold_stop(now)
        } else {
            TaskPhase::Ended { failed: false }
        };
    }

    /// Returns the next phase of a task that was stopped only temporarily. It starts again at once
    /// if the leader has lifted the hold while the process was stopping.
    fn phase_after_hold_stop(&self, now: u64) -> TaskPhase {
        if self.hold().is_some() {
            TaskPhase::Held
        } else {
            TaskPhase::Waiting { until: now, has_image: false }
        }
    }

    /// Schedules the restart of a task whose process has ended, with an exponential backoff. Ends
    /// the task for good instead if its restart policy says so, or its restarts are used up. So does
    /// an unfinished import, because the runner would refuse each start.
    fn apply_restart_policy(&mut self, failed: bool, now: u64) {
        let restart = self.spec().restart;
        let should_restart = match restart.policy {
            RestartPolicy::Always => true,
            RestartPolicy::OnFailure => failed && !self.is_failed_job(),
            RestartPolicy::Never => false,
        };
        let has_reached_limit = restart.max.is_some_and(|max| self.recent_restarts >= max);
        let has_partial_data = self.imports.values().any(FirstImport::is_unfinished);
        if !should_restart || has_reached_limit || has_partial_data {
            self.phase = TaskPhase::Ended { failed: failed || has_partial_data };
            return;
        }

        let backoff_ms = exponential_backoff_ms(restart.backoff_ms, self.recent_restarts);
        self.recent_restarts += 1;
        self.restarts += 1;
        // A cron job (a service with a `schedule`) also tracks the retries of its current run.
        if self.spec().schedule.is_some() {
            self.attempts.handle_failure(now);
        }
        // `has_image: false` makes the supervisor check for the image again before the restart.
        self.phase = TaskPhase::Waiting { until: now + backoff_ms, has_image: false };
    }

    /// Whether the policy `auto` leaves this failed task exited: it may be a job, and its program
    /// has ended by itself. A failed start, a kill by the node and a power cut have other notes.
    fn is_failed_job(&self) -> bool {
        let note = self.error.as_ref().map(|error| error.note);
        let has_ended_by_itself =
            matches!(note, Some(TaskNote::Exited { .. } | TaskNote::Killed { .. }));
        self.spec().restart.is_auto.is_some() && !self.is_long_running && has_ended_by_itself
    }

    /// Ends a run of a scheduled service as failed if its next attempt is not allowed, for example
    /// because it would collide with the next scheduled run. `now` is the monotonic time, and
    /// `wall_ms` is the wall-clock time at the same moment.
    pub(super) fn cancel_late_retry(&mut self, now: u64, wall_ms: u64) {
        let TaskPhase::Waiting { until, .. } = self.phase else { return };
        // Convert the time of the next run from the wall clock to the monotonic clock.
        let next_run_at = self.order.retries_until_ms.map(|ms| now + ms.saturating_sub(wall_ms));
        let at = until.max(now);
        let has_waited_too_long = self.lacks_data() && !is_before_next_run(at, next_run_at);
        if !has_waited_too_long && self.attempts.allows_next_step(at, next_run_at) {
            return;
        }
        self.phase = TaskPhase::Ended { failed: true };
        // `handle_end` has already counted the restart that now does not happen.
        self.restarts -= u32::from(self.attempts.is_retry_pending());
        let note = TaskNote::of_exit(self.exit.unwrap_or(ProcessExit::Unknown));
        self.error.get_or_insert_with(|| DetailedNote::new(note, ""));
    }
}

/// Returns until when a task waits for the services in its option `after`, if it has any.
fn dependency_wait_deadline(order: &TaskOrder, now: u64) -> Option<u64> {
    order.spec.after.is_some().then(|| now + order.spec.update.deadline_ms)
}

/// Returns how long a task must stay up to count as stable, after it has crashed within `run_ms`.
pub(super) fn required_uptime_ms(run_ms: u64) -> u64 {
    STEADY_AFTER_MS.min(2 * run_ms + 2_000)
}

/// The wait before the next try: it doubles with each try, up to a minute.
pub(super) fn exponential_backoff_ms(first_ms: u64, tries: u32) -> u64 {
    first_ms.saturating_mul(1 << tries.min(20)).min(BACKOFF_MS_MAX)
}
