//! Scale to zero: a task with the `sleep` option is stopped while idle, and woken by the next
//! connection. This module tracks the use of such tasks, and does no I/O.
//!
//! A *demand* is a numbered message that asks the daemon to stop some tasks and to wake others. The
//! daemon replies with the tasks' states.

use disco_model::services::{
    sleep::{SleepState, SleepStatus, SleepableTask, WakeDemand},
    task::TaskNumber,
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The longest time that a task stays awake after maintenance, such as `disco exec`. Nightly
/// backups must not leave all services awake at once.
const IDLE_TIMEOUT_AFTER_MAINTENANCE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub(super) enum ConnectionPurpose {
    Request,
    /// `disco exec`, `disco forward`, or the command before a backup.
    Maintenance,
}

#[derive(Default)]
pub(super) struct DemandTracker {
    usage_by_task: BTreeMap<TaskNumber, TaskUsage>,
    /// The latest demand.
    last_demand: WakeDemand,
}

struct TaskUsage {
    /// The number of connections and maintenance commands that use the task now.
    uses: usize,
    /// How long the task must be unused to count as idle.
    idle_timeout: Option<Duration>,
    last_request: Instant,
    last_maintenance: Instant,
    /// The state that the daemon last reported, and since when the task is in that kind of state.
    reported_state: Option<(SleepState, Instant)>,
    /// The number of the last demand that named the task as idle. While this is set, the daemon may
    /// stop the task at any moment. Cleared when the daemon answers a later demand.
    listed_idle_in_demand: Option<u64>,
}

impl TaskUsage {
    /// Returns when the task becomes idle, or `None` if it is in use, is not awake, or has no idle
    /// timeout because it must stay awake.
    fn idle_at(&self) -> Option<Instant> {
        let after = self.idle_timeout?;
        if self.uses != 0 || !matches!(self.reported_state, Some((SleepState::Awake { .. }, _))) {
            return None;
        }
        Some(
            self.last_request
                .checked_add(after)?
                .max(self.last_maintenance + after.min(IDLE_TIMEOUT_AFTER_MAINTENANCE)),
        )
    }

    fn is_asleep(&self) -> bool {
        matches!(self.reported_state, Some((SleepState::Asleep, _)))
    }
}

impl DemandTracker {
    /// Creates a tracker whose demand numbers start from the process id, so that an answer meant
    /// for a predecessor is not mistaken for our own.
    pub(super) fn new(pid: u32) -> DemandTracker {
        DemandTracker {
            last_demand: WakeDemand { number: u64::from(pid) << 32, ..WakeDemand::default() },
            ..DemandTracker::default()
        }
    }

    /// Applies a new configuration, in which `sleepers` are the local tasks that can scale to zero.
    /// Starts tracking the new tasks, and forgets the removed ones.
    ///
    /// A task's idle timeout (`after_ms`) is `None` while the task must stay awake. Its idle time
    /// starts counting when it gets a timeout.
    pub(super) fn handle_table(
        &mut self,
        sleepers: &BTreeMap<TaskNumber, SleepableTask>,
        now: Instant,
    ) {
        self.usage_by_task.retain(|task, _| sleepers.contains_key(task));
        for (task, sleeper) in sleepers {
            let new_usage = TaskUsage {
                // How many connections and other activities are using the task now.
                uses: 0,
                idle_timeout: None,
                last_request: now,
                last_maintenance: now,
                reported_state: None,
                // The number of the last message that asked the daemon to stop the task.
                listed_idle_in_demand: None,
            };
            let usage = self.usage_by_task.entry(*task).or_insert(new_usage);
            if usage.idle_timeout.is_none() {
                usage.last_request = now;
            }
            usage.idle_timeout = sleeper.after_ms.map(Duration::from_millis);
        }
    }

    /// Records the sleep state that the daemon reports for each task, and since when the task has
    /// been in that state.
    pub(super) fn handle_status(&mut self, status: &SleepStatus, now: Instant) {
        // This process sends the daemon numbered requests (demands) to stop and wake tasks. The
        // status names the newest one that the daemon has acted on.
        let answered_demand = status.handled_demand;
        // A number that this process has not sent yet is left over from the previous proxy process.
        let answers_this_process = answered_demand <= self.last_demand.number;
        for (task, usage) in &mut self.usage_by_task {
            // Suppose demand 5 was the last to list the task as idle. While the daemon acts on
            // demand 5, it may stop the task at any moment. That risk ends when it has acted on
            // demand 6.
            if answers_this_process
                && let Some(idle_demand) = usage.listed_idle_in_demand
                && answered_demand > idle_demand
            {
                usage.listed_idle_in_demand = None;
            }

            let Some(state) = status.tasks.get(task) else {
                usage.reported_state = None;
                continue;
            };
            // Keep the earlier timestamp if only the details of the state have changed.
            let since = match &usage.reported_state {
                Some((previous, since))
                    if std::mem::discriminant(previous) == std::mem::discriminant(state) =>
                {
                    *since
                }
                _ => now,
            };
            usage.reported_state = Some((state.clone(), since));
        }
    }

    /// Counts a new use of the task. Returns false if the task has no `sleep` option.
    pub(super) fn begin_use(&mut self, task: TaskNumber) -> bool {
        self.usage_by_task.get_mut(&task).map(|usage| usage.uses += 1).is_some()
    }

    pub(super) fn end_use(&mut self, task: TaskNumber, purpose: ConnectionPurpose, now: Instant) {
        let Some(usage) = self.usage_by_task.get_mut(&task) else { return };
        usage.uses = usage.uses.saturating_sub(1);
        match purpose {
            ConnectionPurpose::Request => usage.last_request = now,
            ConnectionPurpose::Maintenance => usage.last_maintenance = now,
        }
    }

    /// Returns the state that the daemon last reported for the task, and since when the task has
    /// been in it. Returns `None` if there is no report, or if the task was listed as idle, so that
    /// the daemon may be stopping it now.
    pub(super) fn state_of(&self, task: TaskNumber) -> Option<&(SleepState, Instant)> {
        self.usage_by_task
            .get(&task)
            .filter(|usage| usage.listed_idle_in_demand.is_none())?
            .reported_state
            .as_ref()
    }

    pub(super) fn is_asleep(&self, task: TaskNumber) -> bool {
        self.usage_by_task.get(&task).is_some_and(TaskUsage::is_asleep)
    }

    /// Returns whether the task is in use, waking or awake, so that the services it needs must be
    /// awake.
    pub(super) fn is_active(&self, task: TaskNumber) -> bool {
        let runs = |usage: &TaskUsage| {
            matches!(usage.reported_state, Some((SleepState::Waking | SleepState::Awake { .. }, _)))
        };
        self.usage_by_task.get(&task).is_some_and(|usage| usage.uses > 0 || runs(usage))
    }

    /// Returns the current demand: the `idle` tasks to stop, and the `called` tasks to wake because
    /// a connection waits for them. The demand's number grows with each change.
    ///
    /// A task is woken only once `is_prepared` says that the wait for its dependencies is over.
    pub(super) fn poll_demand(
        &mut self,
        now: Instant,
        is_prepared: impl Fn(TaskNumber) -> bool,
    ) -> &WakeDemand {
        let mut demand = WakeDemand { number: self.last_demand.number, ..WakeDemand::default() };
        for (task, usage) in &self.usage_by_task {
            if usage.idle_at().is_some_and(|idle_at| idle_at <= now) {
                demand.idle.insert(*task);
            }
            let must_wake = usage.uses > 0 && usage.is_asleep();
            if must_wake && is_prepared(*task) {
                demand.called.insert(*task);
            }
        }

        // The daemon may now stop the idle tasks. Mark them, so that new connections wait for the
        // daemon's next answer instead of reaching a task that is stopping.
        if demand != self.last_demand {
            demand.number += 1;
            for (task, usage) in &mut self.usage_by_task {
                if demand.idle.contains(task) {
                    usage.listed_idle_in_demand = Some(demand.number);
                }
            }
            self.last_demand = demand;
        }
        &self.last_demand
    }

    /// When the next task becomes idle.
    pub(super) fn poll_deadline(&self) -> Option<Instant> {
        self.usage_by_task
            .iter()
            .filter(|(task, _)| !self.last_demand.idle.contains(task))
            .filter_map(|(_, usage)| usage.idle_at())
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: TaskNumber = TaskNumber(1);
    const AWAKE: SleepState = SleepState::Awake { ports: BTreeMap::new(), listening: None };

    /// A task that sleeps after 900 s, and a clock in seconds.
    fn awake() -> (DemandTracker, impl Fn(u64) -> Instant) {
        let mut book = DemandTracker::new(7);
        let start = Instant::now();
        book.handle_table(
            &[(WEB, SleepableTask { after_ms: Some(900_000), ..SleepableTask::default() })].into(),
            start,
        );
        book.handle_status(&supply(0, AWAKE), start);
        (book, move |seconds| start + Duration::from_secs(seconds))
    }

    fn supply(follows: u64, state: SleepState) -> SleepStatus {
        SleepStatus { handled_demand: follows, tasks: [(WEB, state)].into() }
    }

    #[test]
    fn the_time_until_sleep_counts_from_the_end_of_the_last_use() {
        let (mut book, at) = awake();
        assert_eq!(book.poll_deadline(), Some(at(900)));
        assert!(book.begin_use(WEB) && book.begin_use(WEB) && !book.begin_use(TaskNumber(2)));
        book.end_use(WEB, ConnectionPurpose::Request, at(10));
        assert!(
            book.poll_demand(at(5_000), |_| true).idle.is_empty() && book.poll_deadline().is_none()
        );
        book.end_use(WEB, ConnectionPurpose::Request, at(5_000));
        for (errand, idle) in [(5_001, 5_900), (5_890, 5_950)] {
            book.begin_use(WEB);
            book.end_use(WEB, ConnectionPurpose::Maintenance, at(errand));
            assert_eq!(book.poll_deadline(), Some(at(idle)));
        }
        assert!(
            book.poll_demand(at(5_950), |_| true).idle.contains(&WEB)
                && book.poll_deadline().is_none()
        );
    }

    #[test]
    fn no_connection_passes_to_a_task_that_may_be_falling_asleep() {
        let (mut book, at) = awake();
        let idle = book.poll_demand(at(900), |_| true).number;
        book.begin_use(WEB);
        let used = book.poll_demand(at(900), |_| true).number;
        for stale in [0, idle, used + (1 << 32)] {
            book.handle_status(&supply(stale, AWAKE), at(900));
            assert_eq!(book.state_of(WEB), None);
        }
        book.handle_status(&supply(used, SleepState::Asleep), at(900));
        assert!(
            book.is_active(WEB) && book.poll_demand(at(900), |_| false).called.is_empty(),
            "its database comes first"
        );
        assert!(book.poll_demand(at(901), |_| true).called.contains(&WEB));
        book.handle_status(&supply(used + 1, AWAKE), at(902));
        assert_eq!(book.state_of(WEB), Some(&(AWAKE, at(902))));
    }
}
