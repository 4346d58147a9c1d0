//! Detects crash loops. A task reports only its total number of restarts, and counts as running
//! between two crashes, so the leader counts the consecutive exits itself.

use crate::logic::{
    state::{State, TRIES},
    task::{STEADY_AFTER_MS, required_uptime_ms},
};
use disco_model::{
    base::codec::fingerprint_of,
    services::{
        condition::{Cause, Condition, Reason},
        service::Replicas,
        service_record::{Rollout, ServiceRecord},
        task::{ProcessExit, TaskNumber, TaskRecord, TaskState},
    },
};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub(in crate::logic::plan) struct CrashLoops {
    tasks: BTreeMap<TaskNumber, RunHistory>,
    /// The services with a task that has crashed after two short runs in a row: the fingerprint of
    /// the spec, and `RunHistory::required_uptime_ms`. Such a service stays a suspect until its
    /// tasks have run for that long, or until it has another spec.
    suspects: BTreeMap<String, (u64, u64)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct RunHistory {
    restarts: u32,
    consecutive_exits: u32,
    running_since: Option<u64>,
    /// How long the task must stay up to leave the crash loop. This is well over the length of its
    /// last run.
    required_uptime_ms: u64,
}

impl RunHistory {
    /// Counts the exits that the node has reported for `task` since the last call. Returns whether
    /// there are any.
    fn count_new_exits(&mut self, task: &TaskRecord) -> bool {
        let new_exits = task.last_report.restarts.saturating_sub(self.restarts);
        self.restarts = task.last_report.restarts;
        self.consecutive_exits = self.consecutive_exits.saturating_add(new_exits);
        new_exits > 0
    }

    /// Records that the current run of `task` has ended. Returns true if this run and the one
    /// before it both ended in an early crash.
    fn end_run(&mut self, task: &TaskRecord, now: u64) -> bool {
        let Some(started_at) = self.running_since.take() else { return false };

        let run_ms = now.saturating_sub(started_at);
        let crashed_early =
            run_ms < STEADY_AFTER_MS && task.last_report.exit != Some(ProcessExit::Code(0));
        let crashed_early_before = self.has_yet_to_prove_stable();

        // After a crash, the task must stay up well beyond its last run to count as stable.
        self.required_uptime_ms = if crashed_early { required_uptime_ms(run_ms) } else { 0 };
        crashed_early && crashed_early_before
    }

    /// Returns whether the task has crashed early, and has not stayed up for long enough since.
    fn has_yet_to_prove_stable(&self) -> bool {
        self.required_uptime_ms > 0
    }

    /// Tracks since when `task` has been running, and resets the count of consecutive exits once
    /// the task is stable.
    fn record_state(&mut self, task: &TaskRecord, now: u64) {
        match task.last_report.state {
            TaskState::Running => _ = self.running_since.get_or_insert(now),
            // Keep the start time, to measure the length of this run when it ends.
            TaskState::Stopping => {}
            _ => self.running_since = None,
        }

        // After a crash soon after its start, the task must run for `required_uptime_ms` to count
        // as stable. Without such a crash, that time is 0.
        let is_finished_or_paused = task.is_up() && self.running_since.is_none();
        if self.has_been_running_for(self.required_uptime_ms, now) || is_finished_or_paused {
            self.consecutive_exits = 0;
            self.required_uptime_ms = 0;
        }
    }

    fn has_been_running_for(&self, ms: u64, now: u64) -> bool {
        self.running_since.is_some_and(|since| now >= since + ms)
    }
}

impl CrashLoops {
    /// Counts each task's consecutive exits, and updates the list of services that are suspected of
    /// a crash loop. The leader calls this each time before it decides what to do next.
    ///
    /// A service becomes a suspect when one of its tasks fails after two short runs in a row.
    pub(in crate::logic::plan) fn watch(&mut self, state: &State, now: u64) {
        self.tasks
            .retain(|number, _| state.tasks.get(number).is_some_and(|it| is_watched(state, it)));
        for task in state.tasks.values().filter(|task| is_watched(state, task)) {
            let history = self.tasks.entry(task.number).or_default();
            let has_exited = history.count_new_exits(task);
            let crashed_twice = has_exited && history.end_run(task, now);
            if crashed_twice && let Some(spec) = state.spec_of(task) {
                self.suspects.insert(
                    task.service.clone(),
                    (fingerprint_of(spec), history.required_uptime_ms),
                );
            }
            history.record_state(task, now);
        }
        self.clear_recovered_suspects(state, now);
    }

    /// Stops suspecting a service of a crash loop once all its tasks have stayed up for long
    /// enough, or once it has a different spec.
    fn clear_recovered_suspects(&mut self, state: &State, now: u64) {
        self.suspects.retain(|name, (spec_fingerprint, required_uptime_ms)| {
            let Some(service) = state.services.get(name) else { return false };
            let is_stable = |task: &TaskRecord| {
                let history = self.tasks.get(&task.number);
                task.last_report.state.ended()
                    || state.is_absent_device(task.node)
                    || !is_watched(state, task)
                    || history.is_some_and(|it| it.has_been_running_for(*required_uptime_ms, now))
            };
            let has_recovered = service.rollout == Rollout::Done
                && state.judged_tasks(service).filter(|task| task.should_run).all(is_stable);
            !has_recovered && fingerprint_of(service.spec()) == *spec_fingerprint
        });
    }

    /// Returns the service's `condition`, corrected for crash loops: a crashing service can look
    /// ready between two crashes.
    ///
    /// A service in `suspects` has crashed repeatedly, and is shown as progressing, not ready.
    /// Once a task has exited `TRIES` times in a row, the service has failed.
    /// Services that are being updated are skipped, because updates have their own failure rules.
    pub(super) fn refine(
        &self,
        state: &State,
        service: &ServiceRecord,
        condition: Condition,
    ) -> Condition {
        let is_stopped = service.manual_stop.is_some();
        let already_shows_trouble = condition.blocking_cause().is_some();
        if service.rollout != Rollout::Done || is_stopped || already_shows_trouble {
            return condition;
        }
        let name = &service.name;
        let cause = |message| Cause { service: name.clone(), reason: Reason::Crashing, message };
        let keeps_ending = |task: &&TaskRecord| {
            self.tasks.get(&task.number).is_some_and(|runs| runs.consecutive_exits >= TRIES)
        };
        // A task that is restarted after each crash still counts as alive.
        if let Some(task) =
            state.judged_tasks(service).filter(|task| state.is_alive(task)).find(keeps_ending)
        {
            let detail = task.problem().map(|detail| format!(": {detail}")).unwrap_or_default();
            Condition::Failed(cause(format!(
                "task {name}.{} keeps crashing{detail}",
                task.number.0
            )))
        } else if condition == Condition::Ready && self.suspects.contains_key(name) {
            Condition::Progressing(cause(
                "it has crashed repeatedly, and is not considered ready until it stays up".into(),
            ))
        } else {
            condition
        }
    }
}

/// Whether the leader counts the exits of `task`. The devices of a fleet count their own, and a crash
/// loop there is no failure of the service.
fn is_watched(state: &State, task: &TaskRecord) -> bool {
    let is_global = || state.spec_of(task).is_some_and(|it| it.replicas == Replicas::EveryNode);
    let counts_itself =
        || state.nodes.get(&task.node).is_some_and(|it| !state.is_too_old_for_turns(it));
    task.should_run && !(state.needs_turns(task.node) && is_global() && counts_itself())
}
