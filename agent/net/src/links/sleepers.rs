//! Scale to zero: a task with the `sleep` option is stopped while idle. A connection to such a task
//! waits here until the daemon reports that the task is awake.

use super::{
    demand::{ConnectionPurpose, DemandTracker},
    transport::carrier::with_timeout,
};
use async_channel::Sender;
use async_io::Timer;
use disco_model::services::{
    sleep::{SleepState, SleepStatus, SleepableTask},
    task::TaskNumber,
};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, ErrorKind},
    rc::Rc,
    time::{Duration, Instant},
};

/// How long a connection waits for a task to wake, and how long after its start a closed port
/// counts as not yet open.
pub(super) const WAKE_TIMEOUT: Duration = Duration::from_secs(120);
/// The limits of the pause between two tries at a port that is not open yet.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(200);

pub(super) struct SleepableTasks {
    pub demand_tracker: RefCell<DemandTracker>,
    /// Wakes `sleep::serve`.
    pub demand_notifier: RefCell<Option<Sender<()>>>,
    /// The daemon's latest report. It is kept because it may mention a task before the table does.
    last_status: RefCell<SleepStatus>,
    /// Dropping these wakes the waiting connections.
    waiting: RefCell<Vec<Sender<()>>>,
}

/// Keeps a task awake until it is dropped.
pub(crate) struct AwakeGuard {
    sleepers: Rc<SleepableTasks>,
    task: TaskNumber,
    purpose: ConnectionPurpose,
}

impl SleepableTasks {
    pub(super) fn new() -> Rc<SleepableTasks> {
        let book = RefCell::new(DemandTracker::new(std::process::id()));
        Rc::new(SleepableTasks {
            demand_tracker: book,
            demand_notifier: RefCell::default(),
            last_status: RefCell::default(),
            waiting: RefCell::default(),
        })
    }

    pub(super) fn handle_table(&self, sleepers: &BTreeMap<TaskNumber, SleepableTask>) {
        self.demand_tracker.borrow_mut().handle_table(sleepers, Instant::now());
        self.handle_status(self.last_status.take());
    }

    /// Records the task states that the daemon has reported, and wakes the waiting connections.
    pub(super) fn handle_status(&self, supply: SleepStatus) {
        self.demand_tracker.borrow_mut().handle_status(&supply, Instant::now());
        self.last_status.replace(supply);
        self.waiting.take();
        self.request_demand_update();
    }

    /// Wakes `sleep::serve`, so that it recomputes the demand.
    pub(super) fn request_demand_update(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.demand_notifier.borrow().as_ref().map(|look| look.try_send(()));
    }

    /// Returns a guard that wakes the task and keeps it awake, or `None` if the task never sleeps.
    pub(super) fn begin_use(
        self: &Rc<Self>,
        task: TaskNumber,
        purpose: ConnectionPurpose,
    ) -> Option<AwakeGuard> {
        self.demand_tracker.borrow_mut().begin_use(task).then(|| {
            self.request_demand_update();
            AwakeGuard { sleepers: self.clone(), task, purpose }
        })
    }

    /// Returns the node's port for one of the task's declared ports. It may differ after each
    /// sleep.
    pub(super) fn port_on_node(&self, task: TaskNumber, declared: u16) -> Option<u16> {
        if let SleepState::Awake { ports, .. } = self.last_status.borrow().tasks.get(&task)? {
            ports.get(&declared).copied()
        } else {
            None
        }
    }
}

impl AwakeGuard {
    /// Waits until the task is awake, and returns the time at which it woke. If the daemon reports
    /// the task's open ports, also waits for `port` to open, unless the task has been awake for
    /// `WAKE_TIMEOUT`. There is no timer here: the state is checked again at each report.
    ///
    /// # Errors
    /// The task is down, or no longer scales to zero.
    pub(super) async fn until_awake(&self, port: Option<u16>) -> io::Result<Instant> {
        loop {
            // The state that the daemon last reported, and since when the task has been in it.
            let state = self.sleepers.demand_tracker.borrow().state_of(self.task).cloned();
            let is_closed =
                |open_ports: &Vec<u16>| port.is_some_and(|port| !open_ports.contains(&port));
            match state {
                // The task runs, but its port is not open yet, so keep waiting. A rootless
                // container's port forwarder would accept the connection, and then break it.
                Some((SleepState::Awake { listening: Some(open_ports), .. }, since))
                    if is_closed(&open_ports) && since.elapsed() < WAKE_TIMEOUT => {}
                Some((SleepState::Awake { .. }, since)) => return Ok(since),
                Some((SleepState::Down, _)) => break,
                // The daemon has reported no state. Wait for one, unless the task is no longer
                // tracked.
                None if !self.sleepers.demand_tracker.borrow().is_active(self.task) => break,
                _ => {}
            }

            // Wait for the daemon's next report.
            let (waiter, next_report) = async_channel::bounded(1);
            self.sleepers.waiting.borrow_mut().push(waiter);
            let _ = next_report.recv().await;
        }
        Err(io::Error::new(
            ErrorKind::ConnectionRefused,
            "the task cannot wake, because it has exited or is kept from starting",
        ))
    }

    /// Calls `dial` once the task is awake, and again while its program may still be starting.
    pub(super) async fn connect<T>(
        &self,
        port: u16,
        dial: impl AsyncFn() -> io::Result<T>,
    ) -> io::Result<T> {
        let connect = async {
            loop {
                let woke_at = self.until_awake(Some(port)).await?;
                match dial().await {
                    // The program may not be listening yet. `NotFound` means that its first start
                    // failed, and the daemon has not announced the restarted task yet.
                    Err(error)
                        if matches!(
                            error.kind(),
                            ErrorKind::ConnectionRefused | ErrorKind::NotFound
                        ) && woke_at.elapsed() < WAKE_TIMEOUT =>
                    {
                        // Poll less often the longer the task takes to start.
                        let delay =
                            (woke_at.elapsed() / 10).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
                        Timer::after(delay).await;
                    }
                    dialed => return dialed,
                }
            }
        };
        with_timeout(WAKE_TIMEOUT, connect).await
    }
}

impl Drop for AwakeGuard {
    fn drop(&mut self) {
        self.sleepers.demand_tracker.borrow_mut().end_use(self.task, self.purpose, Instant::now());
        // Remove the waiters that have given up. While the daemon is away, nothing else does.
        let mut waiting = self.sleepers.waiting.borrow_mut();
        if waiting.first().is_some_and(Sender::is_closed) {
            waiting.retain(|waiting| !waiting.is_closed());
        }
        self.sleepers.request_demand_update();
    }
}
