//! The main loop of the memory guard, a user-space OOM killer. It measures the memory use of
//! workloads, which are tasks and extra programs such as those of `disco exec`. It stops one, the
//! victim, when the machine runs out of memory or keeps thrashing.

use super::{
    GuardMessage,
    kills::{Killed, Kills},
    measure,
    pressure::{Sample, Stall},
    reserve::{self, HighLimit},
    victim::{self, GRACE_MS, NOISE_BYTES},
    workload::Workload,
};
use crate::cgroups::groups::OomCounts;
use async_channel::{Receiver, Sender};
use async_io::Timer;
use disco_model::{
    base::limits::SELF_TEST_EVERY_MS,
    cluster::memory::{KillCause, MemoryReport},
    services::migration::awaits_program,
};
use disco_os::{helpers, syscall};
use futures_lite::FutureExt;
use std::{
    collections::BTreeMap,
    future::pending,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// The pause between two measurements while the tasks are at their `memory.high` limit, or while a
/// victim exits.
const URGENT_INTERVAL_MS: u64 = 100;
/// The pause during a stall, or while a task grows on a tight machine.
const LOW_MEMORY_INTERVAL_MS: u64 = 500;
/// The pause while a task grows.
const GROWING_INTERVAL_MS: u64 = 2_000;
/// A round of the guard measures the workloads again if their last measurement is this old.
const MEASUREMENT_AGE_MS_MAX: u64 = GROWING_INTERVAL_MS;
/// The pause at other times, if the daemon does not ask for a report sooner.
const IDLE_INTERVAL_MS: u64 = SELF_TEST_EVERY_MS * 3 / 2;
/// The guard looks more often for this long after a task has started or grown.
const FREQUENT_POLLING_MS: u64 = 5_000;
/// A victim that outlives SIGKILL holds up the next decision for no longer than this.
const ENDS_WITHIN_MS: u64 = 10_000;

/// The victim for whose exit the guard is waiting.
struct ExitingVictim {
    /// The first process of the workload.
    pid: u32,
    /// Set if only this child process was killed.
    child: Option<u32>,
    grace_ms: u64,
    /// The machine's state when the victim was chosen.
    sample_at_stop: Sample,
}

/// The guard runs separately from the runner's main loop, which may be waiting for a disk just when
/// memory runs out.
pub(super) struct Guard {
    began: Instant,
    /// Whether the guard may stop workloads. Otherwise it only measures them.
    is_on: bool,
    has_host_counters: bool,
    tasks_group: Option<PathBuf>,
    /// The systemd slice that contains Disco's units, if Disco is installed as a unit.
    systemd_slice: Option<PathBuf>,
    /// The `memory.high` limit on all tasks together. It slows a sudden burst of allocations, and
    /// wakes the guard.
    high_limit: Option<HighLimit>,
    workloads: Vec<Workload>,
    /// Growth of the workloads' total memory use is measured from this value. It follows every
    /// decrease, and is reset whenever growth has been detected.
    growth_baseline_bytes: u64,
    frequent_polling_until_ms: u64,
    sample: Sample,
    workloads_measured_at_ms: u64,
    stall: Stall,
    exiting_victim: Option<ExitingVictim>,
    kills: Kills,
}

impl Guard {
    /// Creates a guard that is switched off and has no workloads yet. `tasks_group` is the cgroup
    /// that contains all tasks.
    pub(super) fn new(tasks_group: Option<PathBuf>) -> Guard {
        Guard {
            began: Instant::now(),
            is_on: false,
            // True if the machine is itself a container, such as LXC, and so sees the paging
            // counters of its host.
            has_host_counters: measure::has_host_counters(Path::new("/")),
            tasks_group,
            systemd_slice: reserve::slice(),
            high_limit: None,
            workloads: Vec::new(),
            growth_baseline_bytes: 0,
            frequent_polling_until_ms: 0,
            sample: Sample::default(),
            workloads_measured_at_ms: 0,
            stall: Stall::default(),
            exiting_victim: None,
            kills: Kills::default(),
        }
    }

    /// Runs the memory guard until the channel `messages` closes. It wakes for each message from
    /// the runner, and whenever a measurement is due.
    pub(super) async fn run(mut self, messages: Receiver<GuardMessage>) {
        // Start switched off, so that nothing is stopped. The daemon switches the guard on later.
        self.set_enabled(false);
        loop {
            let received = async { messages.recv().await.map(Some) };
            let due = async {
                self.until_due().await;
                Ok(None)
            };
            let Ok(message) = received.or(due).await else { return };

            if self.workloads.iter().all(|workload| workload.has_memory_controller) {
                // Reading cgroup files is quick. Do not wait for a helper thread, because all of
                // those threads may be busy when memory runs out.
                self.handle(message);
            } else {
                // Without the cgroup memory controller, measuring reads `/proc` and may block.
                self = helpers::unblock(move || {
                    self.handle(message);
                    self
                })
                .await;
            }
        }
    }

    /// Waits until the next measurement is due: after the regular pause, or sooner if the tasks
    /// reach their shared `memory.high` limit. Never returns if there is nothing to watch.
    async fn until_due(&self) {
        // A stall is a period in which programs wait for memory. Even a disabled guard keeps
        // measuring until a stall is over, so that it can report the stall.
        let is_idle = !self.is_on && self.stall.is_over();
        if self.workloads.is_empty() || is_idle {
            return pending().await;
        }
        // A timer that fires `ms` after the last measurement, whose `at_ms` counts from `began`.
        let after_last_sample =
            |ms| Timer::at(self.began + Duration::from_millis(self.sample.at_ms + ms));
        let limit_reached = async {
            let Some(limit) = &self.high_limit else { return pending().await };
            limit.reached().await;
            after_last_sample(URGENT_INTERVAL_MS).await
        };
        limit_reached.or(after_last_sample(self.pause_ms())).await;
    }

    /// Returns the time between two measurements. It is shortest while a stopped victim is exiting,
    /// and longest while the machine is not thrashing and no task has recently started or grown.
    fn pause_ms(&self) -> u64 {
        let is_changing = self.sample.at_ms < self.frequent_polling_until_ms;
        let is_under_pressure =
            !self.stall.is_over() || (is_changing && self.sample.is_memory_low());
        if self.exiting_victim.is_some() {
            URGENT_INTERVAL_MS
        } else if is_under_pressure {
            LOW_MEMORY_INTERVAL_MS
        } else if is_changing {
            GROWING_INTERVAL_MS
        } else {
            IDLE_INTERVAL_MS
        }
    }

    /// Runs one round of the memory guard: samples the machine's memory, applies the runner's
    /// `message`, records the kernel's out-of-memory kills, and stops a task if memory has run out.
    /// `None` means that only a measurement was due.
    fn handle(&mut self, message: Option<GuardMessage>) {
        self.sample_machine();
        let report_sender = message.and_then(|message| self.apply(message));
        self.kills.detect_kernel_kills(self.sample.kernel_kills, &mut self.workloads);

        // Measure the workloads only when needed. Page cache alone can keep the tasks at their
        // `memory.high` limit, which wakes the guard often, so such rounds must be cheap.
        let is_stale = self.sample.at_ms - self.workloads_measured_at_ms >= MEASUREMENT_AGE_MS_MAX;
        let is_full_round = is_stale || report_sender.is_some();
        if is_full_round || self.sample.is_memory_low() {
            self.measure_workloads();
        }
        if self.is_on {
            self.relieve_pressure();
        }

        // Renew the `memory.low` of Disco's own systemd units, which systemd resets when it
        // reloads.
        if is_full_round && let Some(slice) = &self.systemd_slice {
            reserve::protect_units(slice);
        }
        if let Some(report_sender) = report_sender {
            let _ = report_sender.try_send(self.report());
        }
    }

    /// Applies a `message` from the runner. A request for a report is answered only after the next
    /// measurement, so this returns the channel for that answer.
    fn apply(&mut self, message: GuardMessage) -> Option<Sender<MemoryReport>> {
        match message {
            GuardMessage::SetEnabled(is_on) => self.set_enabled(is_on),
            GuardMessage::Started { workload, is_adopted } => self.add(*workload, is_adopted),
            GuardMessage::Ended { pid, counts, is_killed } => self.remove(pid, counts, is_killed),
            GuardMessage::Report(sender) => return Some(sender),
        }
        None
    }

    /// Takes a new sample of the machine's memory, and updates for how long it has been thrashing.
    fn sample_machine(&mut self) {
        let now_ms = self.began.elapsed().as_millis() as u64;
        self.sample = measure::sample(now_ms, self.has_host_counters);
        // Free swap helps only as far as there is memory that may be swapped out.
        if self.sample.memory.swap_free > 0 {
            let unswappable = self.workloads.iter().filter(|workload| !workload.may_swap());
            self.sample = self.sample.with_usable_swap(unswappable.map(Workload::used).sum());
        }
        self.stall.update(&self.sample);
    }

    fn set_enabled(&mut self, is_on: bool) {
        self.is_on = is_on;
        self.exiting_victim = None;
        if let Some(group) = &self.tasks_group {
            reserve::lift_high_limit(group);
            self.high_limit = if is_on { HighLimit::new(group) } else { None };
        }
    }

    fn add(&mut self, mut workload: Workload, is_adopted: bool) {
        let counts = OomCounts::of(workload.group.as_deref());
        // An earlier runner has reported the kills of an adopted task.
        if !is_adopted {
            self.kills.record_from_counters(&mut workload, counts, false);
        }

        self.frequent_polling_until_ms = self.sample.at_ms + FREQUENT_POLLING_MS;
        workload.reported_oom_counts = counts;
        self.workloads.push(workload);
    }

    fn remove(&mut self, pid: u32, counts: OomCounts, is_killed: bool) {
        let Some(index) = self.workloads.iter().position(|workload| workload.pid == pid) else {
            return;
        };
        self.kills.record_from_counters(&mut self.workloads[index], counts, is_killed);
        self.kills.detect_kernel_kills(self.sample.kernel_kills, &mut self.workloads);
        self.workloads.swap_remove(index);
    }

    /// Measures the memory of each workload. If their total has grown by more than noise since its
    /// last low point, makes the guard measure more often for a while.
    fn measure_workloads(&mut self) {
        self.workloads.iter_mut().for_each(Workload::measure);
        self.workloads_measured_at_ms = self.sample.at_ms;

        let used: u64 = self.workloads.iter().map(Workload::used).sum();
        if used >= self.growth_baseline_bytes + NOISE_BYTES {
            self.frequent_polling_until_ms = self.sample.at_ms + FREQUENT_POLLING_MS;
            self.growth_baseline_bytes = used;
        } else {
            self.growth_baseline_bytes = self.growth_baseline_bytes.min(used);
        }
    }

    /// Stops a victim if the machine is out of memory, or follows up on the previous victim,
    /// because there is only one at a time. Then adjusts the `memory.high` limit that all tasks
    /// share.
    fn relieve_pressure(&mut self) {
        match &self.exiting_victim {
            None => self.exiting_victim = self.stop_victim(),
            Some(victim) if self.is_done_waiting_for(victim) => {
                // Reset the measured thrashing, or it would get a second workload stopped at once.
                self.exiting_victim = None;
                self.stall = Stall::default();
            }
            Some(victim) => self.kill_if_grace_is_over(victim),
        }

        // `adjust` lets the limit rise as the tasks grow. Skip it just after a victim was told to
        // stop, so that the victim cannot allocate much more. That slows all other tasks too, so
        // skip it only for a few seconds, even if the victim has a long stop timeout.
        let was_just_stopped =
            |victim: &ExitingVictim| self.sample.at_ms - victim.sample_at_stop.at_ms < GRACE_MS;
        if let Some(limit) = &self.high_limit
            && !self.exiting_victim.as_ref().is_some_and(was_just_stopped)
        {
            limit.adjust(&self.sample);
        }
    }

    /// Whether the victim has exited, or the guard has waited long enough for that.
    fn is_done_waiting_for(&self, ending: &ExitingVictim) -> bool {
        let has_exited = match ending.child {
            // The last thread of a process may still be freeing its memory.
            Some(child) => syscall::process_started(child).is_none() && !self.sample.is_exhausted(),
            None => self.workloads.iter().all(|workload| workload.pid != ending.pid),
        };
        let waited_ms = self.sample.at_ms - ending.sample_at_stop.at_ms;
        has_exited || waited_ms > ending.grace_ms.saturating_add(ENDS_WITHIN_MS)
    }

    /// Kills a workload that has got its stop signal and can be given no more time.
    fn kill_if_grace_is_over(&self, ending: &ExitingVictim) {
        if ending.child.is_none()
            && victim::is_grace_over(&ending.sample_at_stop, &self.sample, ending.grace_ms)
            && let Some(victim) = self.workloads.iter().find(|workload| workload.pid == ending.pid)
        {
            victim.kill();
        }
    }

    /// Chooses a victim and stops it, if the machine is out of memory. If one child process holds
    /// most of a stateless task's memory, kills only that child.
    ///
    /// Records and logs the kill, and returns what is needed to wait for the victim's exit. Returns
    /// `None` if nothing was stopped.
    fn stop_victim(&mut self) -> Option<ExitingVictim> {
        let candidates: Vec<_> = self.workloads.iter().map(|workload| workload.candidate).collect();
        let stall_ms = self.stall.length_ms();
        let index = victim::choose(&self.sample, stall_ms, &candidates)?;
        let victim = &mut self.workloads[index];

        let killed_child = victim.kill_oversized_child();
        if killed_child.is_none() {
            victim.stop();
        }

        let killed =
            if killed_child.is_some() { Killed::Children(1) } else { Killed::WholeWorkload };
        self.kills.add(victim, KillCause::Guard, killed);
        log::warn!(
            "{} {}.{}, which uses {} MiB: {} MiB of memory are left, after a stall of {stall_ms} ms",
            if killed_child.is_some() { "killing a process of" } else { "stopping" },
            victim.service,
            victim.task.0,
            victim.used() >> 20,
            self.sample.available_with_swap() >> 20
        );
        Some(ExitingVictim {
            pid: victim.pid,
            child: killed_child,
            grace_ms: victim.grace_ms,
            sample_at_stop: self.sample,
        })
    }

    /// Returns the report for the daemon: the bytes that each task uses, whether the machine has
    /// recently stalled for lack of memory, and the recent out-of-memory kills.
    fn report(&mut self) -> MemoryReport {
        let mut used_by_task = BTreeMap::new();
        // Leave out programs of `disco exec`, which say nothing about what the service's next task
        // will need. The exception is `disco run`: it starts an empty container that awaits its
        // program (`awaits_program`), so that extra program is the task's real work.
        let is_from_disco_run = |workload: &Workload| awaits_program(&workload.service);
        let is_counted =
            |workload: &&Workload| !workload.is_extra_program || is_from_disco_run(workload);
        for workload in self.workloads.iter().filter(is_counted) {
            *used_by_task.entry(workload.task).or_default() += workload.used();
        }
        MemoryReport {
            tasks: used_by_task.into_iter().collect(),
            is_stalling: self.stall.was_long_recently(self.sample.at_ms),
            kills: self.kills.recent(),
        }
    }
}
