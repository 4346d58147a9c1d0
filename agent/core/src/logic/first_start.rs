//! Decides, on a task's node, when the task has finished its *first start*: the time in which it
//! initializes a new volume, as a database does when it imports a dump
//! (`model::volumes::first_start`).
//!
//! A passing health check alone does not prove that this is over. For example, the Postgres image
//! imports its data through a temporary server that listens only on a Unix socket, and `pg_isready`
//! passes all that time. Other databases pass at first, and fail again during the import. So the
//! node also waits for the health check's start period (Docker's `start_period`), and for the task
//! to listen on a TCP port.

use super::task::{FirstStartClock, SupervisedTask, TaskPhase};
use disco_model::{
    services::task::TaskCall,
    volumes::first_start::{FirstStart, NewVolumeUse},
};

impl SupervisedTask {
    /// Handles the runner's report that the process has started on a new volume. The report has the
    /// age of the process, so a restarted daemon computes the same times as the daemon before it.
    pub(super) fn handle_new_volume(&mut self, used: NewVolumeUse, now: u64) {
        let at_age = |age_ms: u64| now.saturating_add(age_ms.saturating_sub(used.age_ms));
        self.first_start = Some(FirstStartClock {
            stage: if self.may_be_importing() { FirstStart::Written } else { used.stage },
            start_period_ends_at: at_age(used.start_period_ms),
            deadline_at: at_age(self.spec().update_deadline_ms()),
            exposes_port: used.exposes_port,
        });
    }

    /// Returns the value of `TaskReport::first_start`.
    pub(super) fn first_start_stage(&self) -> Option<FirstStart> {
        match self.phase {
            TaskPhase::Up { .. } => Some(self.first_start?.stage),
            _ => None,
        }
    }

    /// Whether the task is in its first start, and has written to a new volume.
    pub(super) fn may_be_importing(&self) -> bool {
        self.first_start.is_some_and(|clock| clock.stage == FirstStart::Written)
    }

    /// Returns when the task will count as having initialized its new volume, judging by its
    /// current health and ports. The time may be in the past. Returns `None` if the task is not
    /// initializing a volume, is not running, or has yet to pass its health check.
    pub(super) fn first_start_ends_at(&self) -> Option<u64> {
        // A time in the past, which stands for "no need to wait".
        const ALREADY_OVER: u64 = 0;
        // `clock` holds the deadlines of this first start, and whether the image exposes a port.
        let clock = self.first_start?;
        let TaskPhase::Up { ready, .. } = self.phase else { return None };

        // Wait for an open TCP port if the image exposes one, or if there is no health check to go
        // by. The task may never open one, so give up when the time allowed for its deployment is
        // over.
        let listens = self.listening.as_ref().is_some_and(|ports| !ports.is_empty());
        let awaits_port = !listens && (clock.exposes_port || !self.health.has_health_check());
        let port_wait_ends_at = if awaits_port { clock.deadline_at } else { ALREADY_OVER };
        if !self.health.has_health_check() {
            return Some(port_wait_ends_at);
        }

        // With a health check, the latest check must also have passed, and its start period be
        // over.
        let passes_check = ready && !self.health.is_failing();
        if !passes_check {
            return None;
        }
        Some(clock.start_period_ends_at.max(port_wait_ends_at))
    }

    /// Ends the task's first start on a new volume when that is due, and tells the runner. Until
    /// then, a task that may be importing data is not restarted for failed health checks. It counts
    /// as starting again instead, so that the status does not call it healthy.
    pub(super) fn poll_first_start(&mut self, now: u64, calls: &mut Vec<TaskCall>) {
        if self.first_start_ends_at().is_some_and(|at| at <= now) {
            self.first_start = None;
            calls.push(TaskCall::EndFirstStart { number: self.order.number });
        } else if let TaskPhase::Up { since, ready: true } = self.phase
            && self.may_be_importing()
            && self.health.reason_to_stop(since, true, now).is_some()
        {
            self.phase = TaskPhase::Up { since, ready: false };
        }
    }
}
