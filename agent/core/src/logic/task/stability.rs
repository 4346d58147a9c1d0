//! Decides on a device whether a task is *down*: in a crash loop, unable to start, or not ready
//! within its deadline.
//!
//! The device judges this itself, because its reports may not reach the leader for weeks.

use super::{STEADY_AFTER_MS, SupervisedTask, TaskPhase, required_uptime_ms};
use crate::logic::state::TRIES;
use disco_model::services::task_note::TaskNote;

#[derive(Clone, Default)]
pub(in crate::logic) struct Stability {
    /// All crashes and failed starts under this daemon.
    pub crashes: u32,
    /// Those since the task was last stable.
    crashes_in_a_row: u32,
    /// When the first process began that has been ready since the last crash.
    pub steady_since: Option<u64>,
    /// For how long the task must stay up to be stable again.
    required_uptime_ms: u64,
    /// Since when the task has been trying to get ready.
    unready_since: Option<u64>,
    /// Why the task is down.
    pub down: Option<String>,
}

impl Stability {
    /// Records a crash after `uptime_ms`, or a start that has failed.
    pub(in crate::logic) fn handle_crash(&mut self, uptime_ms: u64) {
        self.crashes += 1;
        self.crashes_in_a_row =
            if uptime_ms < STEADY_AFTER_MS { self.crashes_in_a_row + 1 } else { 1 };
        self.required_uptime_ms = required_uptime_ms(uptime_ms);
        self.steady_since = None;
    }

    /// Makes a new task count as down, like the `former` one, until it is stable.
    pub(in crate::logic) fn inherit(&mut self, former: &Stability) {
        self.down.clone_from(&former.down);
        self.required_uptime_ms = former.required_uptime_ms;
    }

    fn recovers_at(&self) -> Option<u64> {
        let has_to_recover = self.down.is_some() || self.crashes_in_a_row > 0;
        has_to_recover.then_some(self.steady_since? + self.required_uptime_ms)
    }
}

impl SupervisedTask {
    /// Updates the task's `stability` from its phase.
    pub(in crate::logic) fn watch_stability(&mut self, now: u64) {
        if let TaskPhase::Up { since, ready: true } = self.phase {
            self.stability.steady_since.get_or_insert(since);
        }
        let is_trying = match self.phase {
            TaskPhase::Up { ready, .. } => !ready && !self.may_be_importing(),
            TaskPhase::Starting | TaskPhase::Stopping { failed: true } => true,
            TaskPhase::Waiting { .. } | TaskPhase::Fetching { .. } => {
                self.stability.unready_since.is_some()
            }
            _ => false,
        };
        self.stability.unready_since =
            is_trying.then(|| self.stability.unready_since.unwrap_or(now));

        if self.cannot_start() || self.is_late(now) {
            self.stability.steady_since = None;
        }
        let has_finished =
            matches!(self.phase, TaskPhase::Ended { failed: false } | TaskPhase::Asleep { .. });
        if has_finished || self.stability.recovers_at().is_some_and(|at| at <= now) {
            (self.stability.down, self.stability.crashes_in_a_row) = (None, 0);
        } else if self.is_crash_looping() || self.cannot_start() || self.is_late(now) {
            let reason = self.problem().or(self.stability.down.take());
            self.stability.down = Some(reason.unwrap_or_else(|| "it does not get ready".into()));
        }
    }

    /// Returns when `watch_stability` must look again, even without an event.
    pub(in crate::logic) fn stability_changes_at(&self) -> Option<u64> {
        let late_at = if self.stability.down.is_none() { self.late_at() } else { None };
        self.stability.recovers_at().into_iter().chain(late_at).min()
    }

    pub(in crate::logic) fn is_crash_looping(&self) -> bool {
        self.stability.crashes_in_a_row >= TRIES || self.phase == TaskPhase::Ended { failed: true }
    }

    fn cannot_start(&self) -> bool {
        use TaskNote::{DataMissing, NotStarted, SecretUnusable};
        let note = self.error.as_ref().map(|error| error.note);
        self.pid == 0 && matches!(note, Some(NotStarted | DataMissing | SecretUnusable))
    }

    fn late_at(&self) -> Option<u64> {
        Some(self.stability.unready_since? + self.spec().update_deadline_ms())
    }

    fn is_late(&self, now: u64) -> bool {
        self.late_at().is_some_and(|at| at <= now)
    }
}
