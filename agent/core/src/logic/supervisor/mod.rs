//! Supervises this node's tasks (replicas of services), following the leader's *orders*.
//!
//! Orders are saved on disk, but may be outdated after a restart. So nothing starts until they are
//! trusted: a leader has sent them, or no manager has answered for a while. A task that must never
//! run twice, as when its volume can fail over, also needs a *lease*: a time-limited permission
//! from the leader.

mod dependencies;
mod events;
mod turns;

use self::{dependencies::must_wait, turns::Turns};
use super::{
    lease::HeldLease,
    next_images::NextImages,
    task::{SupervisedTask, TaskPhase},
    task_note::DetailedNote,
};
use disco_model::{
    base::limits::DRAIN_MS,
    projects::{
        project::ProjectName,
        secret::{self, NodeSecrets, TaskSecrets},
    },
    services::{
        container::{ContainerSpec, Image},
        health::Baseline,
        sleep::{SleepStatus, WakeDemand},
        task::{NextImage, TaskCall, TaskEvent, TaskHold, TaskNumber, TaskOrder, TaskReport},
        task_note::TaskNote,
    },
    volumes::{
        first_start::import::ImportStage,
        lease::{LAPSED, Lease},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The stop reason of a held task. The runner stores it, so that the next daemon does not mistake a
/// held task for a finished task.
pub const HELD: &str = "held";

pub use super::task::{BACKOFF_MS_MAX, STEADY_AFTER_MS};

/// How long the order for a task may take after its predecessor was forgotten.
const SUCCESSOR_MS: u64 = 3_000;

/// The tasks are boxed, because half of the slots in the map's nodes are empty.
type SupervisedTasks = BTreeMap<TaskNumber, Box<SupervisedTask>>;

/// See `NodeOrders::secrets` and `NodeOrders::task_secrets`.
#[derive(Default)]
struct Secrets {
    shared: NodeSecrets,
    by_task: BTreeMap<TaskNumber, NodeSecrets>,
}

impl Secrets {
    fn of(&self, task: TaskNumber) -> &NodeSecrets {
        self.by_task.get(&task).unwrap_or(&self.shared)
    }
}

#[derive(Default)]
pub struct TaskSupervisor {
    orders: BTreeMap<TaskNumber, Arc<TaskOrder>>,
    secrets: Secrets,
    turns: Turns,
    /// The time of the last `poll`.
    polled_at: u64,
    tasks: SupervisedTasks,
    next_images: NextImages,
    lease: HeldLease,
    demand: WakeDemand,
    /// Events that arrived before the runtime finished reporting the tasks on disk.
    queued_events: Vec<(TaskNumber, TaskEvent)>,
    has_listed_tasks_on_disk: bool,
    are_orders_trusted: bool,
    /// See `set_unsaved`.
    unsaved_orders: BTreeSet<TaskNumber>,
    /// The wall-clock time, in milliseconds since 1970.
    wall_ms: u64,
}

impl TaskSupervisor {
    pub fn new() -> TaskSupervisor {
        TaskSupervisor::default()
    }

    /// Sets all orders of this node: the tasks that the leader has assigned to it, each with
    /// whether it should run. Earlier orders that are not among them no longer apply.
    pub fn set_orders(&mut self, orders: impl IntoIterator<Item = TaskOrder>) {
        // An order is large, so keep the copy that its task shares, unless the order has changed.
        let shared = |order: TaskOrder| match self.orders.get(&order.number) {
            Some(known) if **known == order => (order.number, Arc::clone(known)),
            _ => (order.number, Arc::new(order)),
        };
        self.orders = orders.into_iter().map(shared).collect();
        self.adopt_turns();
        // `lease_due` is `None` if no task needs a lease.
        let needed_lease_before = self.lease_due().is_some();
        for (number, order) in &self.orders {
            if let Some(entry) = self.tasks.get_mut(number) {
                // An order to stop changes only the timing of the stop. The task keeps the rest of
                // the order with which it ran, such as its stop signal.
                if order.should_run {
                    // A deploy of another service can change the uploads of a folder that both share.
                    if let TaskPhase::Waiting { has_image, .. } | TaskPhase::Asleep { has_image } =
                        &mut entry.phase
                    {
                        *has_image &= uploads_of(&entry.order).eq(uploads_of(order));
                    }
                    entry.order = Arc::clone(order);
                } else if entry.order != *order {
                    let kept = Arc::make_mut(&mut entry.order);
                    kept.should_run = false;
                    kept.stop_timeout_ms = order.stop_timeout_ms;
                    kept.has_short_drain = order.has_short_drain;
                }
            }
        }

        // A running task begins to need a lease when the user lets its volume fail over to another
        // node. This node may still hold an expired lease from earlier tasks, which would stop the
        // task at once. So forget it.
        let begins_to_need_lease = !needed_lease_before && self.lease_due().is_some();
        if begins_to_need_lease {
            self.lease = HeldLease::default();
        }
    }

    /// Sets the secrets that the orders need. Running tasks keep the values with which they were
    /// started.
    pub fn set_secrets(&mut self, secrets: NodeSecrets) {
        self.secrets.shared = secrets;
    }

    /// Sets the secrets of the tasks that must not get those of `set_secrets`.
    pub(crate) fn set_task_secrets(&mut self, secrets: BTreeMap<TaskNumber, NodeSecrets>) {
        self.secrets.by_task = secrets;
    }

    /// The secrets with which the task would start now; empty if it has no order or cannot start.
    pub(crate) fn secrets_of(&self, number: TaskNumber) -> TaskSecrets {
        let secrets_for = |order: &Arc<TaskOrder>| {
            secret::of_task(&order.service, &order.spec, self.secrets.of(number)).ok()
        };
        self.orders.get(&number).and_then(secrets_for).unwrap_or_default()
    }

    /// Sets the images to fetch for the next versions of running services.
    pub fn set_next_images(&mut self, images: Vec<NextImage>) {
        self.next_images.set(images);
    }

    /// Sets whether the orders are trusted. Until they are, the supervisor starts no task, and does
    /// not stop running tasks that have no order.
    pub fn set_trusted(&mut self, trusted: bool) {
        self.are_orders_trusted = trusted;
    }

    /// Sets the tasks whose newest orders are not on disk yet. Such a task does not start. It is
    /// stopped at once if the orders say so, but its end is not reported: the cluster would start a
    /// successor, while this node could still start the task again from its stored orders.
    pub(crate) fn set_unsaved(&mut self, tasks: BTreeSet<TaskNumber>) {
        self.unsaved_orders = tasks;
    }

    /// Ends the first wait of the task's drain, because no node sends it requests any more.
    pub fn release(&mut self, number: TaskNumber) {
        if let Some(task) = self.tasks.get_mut(&number) {
            task.is_released = true;
        }
    }

    /// Sets the wall-clock time for the next `poll`, which compares it with scheduled times.
    pub fn set_wall_clock(&mut self, wall_ms: u64) {
        self.wall_ms = wall_ms;
    }

    pub fn set_demand(&mut self, demand: WakeDemand) {
        self.demand = demand;
    }

    /// Returns whether each task with `sleep` is awake or asleep. Call `poll` first, which wakes
    /// tasks and puts them to sleep.
    pub fn sleep_status(&self) -> SleepStatus {
        let sleepers = self.tasks.iter().filter(|(_, entry)| entry.spec().sleep_ms.is_some());
        SleepStatus {
            handled_demand: self.demand.number,
            tasks: sleepers.map(|(number, entry)| (*number, entry.wakefulness())).collect(),
        }
    }

    /// Records that the leader has granted a lease. `since` is the time at which this node
    /// requested it.
    pub fn renew_lease(&mut self, since: u64) {
        self.lease.renew(since);
    }

    /// When this node must ask for a lease; `None`: no task needs one.
    ///
    /// A task whose volume can fail over must never run on two nodes at once. So it needs a lease:
    /// a time-limited permission that the leader grants to the node (`model::volumes::lease`).
    pub fn lease_due(&self) -> Option<u64> {
        self.shortest_lease(|entry| !matches!(entry.phase, TaskPhase::Ended { .. }))
            .map(|shortest| self.lease.renewal_at(shortest))
    }

    fn shortest_lease(&self, counts: impl Fn(&SupervisedTask) -> bool) -> Option<Lease> {
        self.tasks
            .values()
            .filter(|entry| counts(entry))
            .filter_map(|entry| Lease::for_spec(entry.spec()))
            .min()
    }

    /// Whether this node has tasks, or orders for tasks. False until the runtime has reported the
    /// tasks on disk.
    pub(crate) fn has_work(&self) -> bool {
        self.has_listed_tasks_on_disk && !(self.orders.is_empty() && self.tasks.is_empty())
    }

    /// Whether the runtime has reported the tasks on disk. Before that, this node's reports about
    /// its tasks may be wrong.
    pub(crate) fn has_found_tasks(&self) -> bool {
        self.has_listed_tasks_on_disk
    }

    /// Whether none of the supervised tasks is running.
    pub fn is_idle(&self) -> bool {
        self.tasks.values().all(|entry| !entry.runs())
    }

    /// Returns the services with a task that should run here but does not have its image yet.
    pub(crate) fn services_awaiting_images(&self) -> BTreeSet<&str> {
        let awaits_image = |order: &TaskOrder| {
            let phase = self.tasks.get(&order.number).map(|entry| &entry.phase);
            let lacks_image = matches!(
                phase,
                None | Some(
                    TaskPhase::Waiting { has_image: false, .. } | TaskPhase::Fetching { .. }
                )
            );
            let needs_image =
                order.should_run && !is_finished_cron_run(order) && order.spec.container.is_some();
            needs_image && lacks_image
        };
        let awaiting = self.orders.values().map(Arc::as_ref).filter(|order| awaits_image(order));
        awaiting.map(|order| order.service.as_str()).collect()
    }

    /// Compares the tasks with their orders, and returns the runtime calls that are due, such as
    /// fetching an image, or starting or stopping a task.
    pub fn poll(&mut self, now: u64) -> Vec<TaskCall> {
        let mut calls = Vec::new();
        // First wait until the runtime has said which tasks the previous daemon left behind.
        if !self.has_listed_tasks_on_disk {
            return calls;
        }

        self.polled_at = now;
        self.forget_unlisted_tasks(now, &mut calls);
        self.stop_unwanted(now, &mut calls);
        self.stop_tasks_with_expired_lease(now, &mut calls);
        if self.are_orders_trusted {
            self.assign_roles();
            // A hold stops or pauses a task for now, for example after `disco stop`.
            self.apply_holds(now, &mut calls);
        }
        self.mark_ready_after_grace_period(now);
        for entry in self.tasks.values_mut() {
            // Check whether the task has finished initializing a new volume.
            entry.poll_first_start(now, &mut calls);
            entry.note_long_running(now);
        }
        if self.are_orders_trusted {
            self.poll_with_trusted_orders(now, &mut calls);
        }

        // Some tasks need a lease, a time-limited permission from the leader. The runtime refuses
        // to start them without it, so this call goes before all others.
        if let Some(call) = self.lease_call() {
            calls.insert(0, call);
        }
        for task in self.tasks.values_mut().filter(|task| task.is_on_device()) {
            task.watch_stability(now);
        }
        self.prefetch_images(now, &mut calls);
        calls
    }

    /// Takes the steps that need trusted orders: starting tasks, and ending those that must start
    /// again later, such as unhealthy or idle ones.
    fn poll_with_trusted_orders(&mut self, now: u64, calls: &mut Vec<TaskCall>) {
        self.send_secrets(calls);
        self.compare_responses(calls);
        self.stop_unhealthy(now, calls);
        self.sleep_and_wake_tasks(now, calls);
        for entry in self.tasks.values_mut() {
            // Give up on a failed cron run if its retry would come too late.
            entry.cancel_late_retry(now, self.wall_ms);
        }
        // Tasks that were moved to another node must end here before any other task starts.
        if !self.has_tasks_without_order() {
            self.start(now, calls);
        }
    }

    /// Returns the call that passes the node's renewed lease to the runtime, if one is due.
    /// Tasks need leases of different durations. The shortest expires first, so it decides how
    /// often to call.
    fn lease_call(&mut self) -> Option<TaskCall> {
        let shortest = self.shortest_lease(SupervisedTask::runs)?;
        self.lease.pass_to_runtime(shortest)
    }

    /// Adds the calls that download the new images of an update while the old tasks still run,
    /// so that their services are not down during the download.
    fn prefetch_images(&mut self, now: u64, calls: &mut Vec<TaskCall>) {
        // The registry's credentials are among the secrets of the task's project.
        let login = |next: &NextImage| {
            let project = ProjectName::from_full_name(&self.orders.get(&next.task)?.service);
            secret::login(&self.secrets.shared, &project, next.image.registry())
                .map(|(_, login)| login.clone())
        };
        calls.extend(self.next_images.poll(
            now,
            |task| may_fetch_next_image(&self.tasks, task),
            login,
        ));
    }

    fn has_tasks_without_order(&self) -> bool {
        self.tasks.keys().any(|number| !self.orders.contains_key(number))
    }

    /// Cleans up after the tasks that the leader no longer lists in `self.orders` and that have no
    /// process: forgets them, and tells the runtime to delete their records. Does nothing while
    /// that list may be outdated.
    fn forget_unlisted_tasks(&mut self, now: u64, calls: &mut Vec<TaskCall>) {
        if !self.are_orders_trusted {
            return;
        }
        let orders = &self.orders;
        let obsolete: Vec<_> = self
            .tasks
            .extract_if(.., |number, entry| !orders.contains_key(number) && !entry.runs())
            .collect();
        for (number, forgotten) in obsolete {
            calls.push(TaskCall::Forget { number });
            let service = &forgotten.order.service;

            // Suppose that an update replaces a database. The leader first orders the old task to
            // stop, then drops it from the list, and only a little later orders the new task.
            // Detect that gap: the task's own copy of its final order says "stop", and the list has
            // no other task of its service.
            let was_ordered_to_stop = !forgotten.order.should_run;
            let replacement_may_follow =
                was_ordered_to_stop && orders.values().all(|order| order.service != *service);
            if replacement_may_follow {
                // Delay the tasks that must start after this service, such as an app after its
                // database, so that they do not start without it. The call does nothing for other
                // tasks.
                for entry in self.tasks.values_mut() {
                    entry.wait_for_successor(service, now + SUCCESSOR_MS);
                }
            }
        }
    }

    /// Stops the tasks that the leader has ordered to stop, or no longer lists at all.
    fn stop_unwanted(&mut self, now: u64, calls: &mut Vec<TaskCall>) {
        for (number, entry) in &mut self.tasks {
            let order = self.orders.get(number);
            let waits_for_dependents = order.is_some_and(|order| order.waits_for_dependents);
            let drains = order.is_some_and(|order| order.drains_connections);
            let should_run = match order {
                Some(order) => order.should_run,
                // The task is not listed. If the list is current (trusted), the task is unwanted.
                // If the list may be outdated, leave the task alone.
                None => !self.are_orders_trusted,
            };
            match entry.phase {
                _ if should_run => {}
                // The order says to keep running until the tasks that depend on this one have
                // stopped.
                TaskPhase::Up { .. } if waits_for_dependents => entry.drain_ends_at = None,
                TaskPhase::Up { .. } => {
                    // The order may give the task `DRAIN_MS` to finish its open requests.
                    if drains {
                        let drain_ends_at = *entry.drain_ends_at.get_or_insert(now + DRAIN_MS);
                        // The new version is judged by this task's answers, so wait for them.
                        let request = order.and_then(|order| order.baseline_request.as_ref());
                        let answered_for = entry.baseline.as_ref().map(|it| it.version);
                        let owes_baseline =
                            request.is_some_and(|it| answered_for != Some(it.version));
                        if now < drain_ends_at && (!entry.is_released || owes_baseline) {
                            continue;
                        }
                    }

                    // This stop is final, so clear the flag that marks a temporary one.
                    entry.held = false;

                    // `None` means that the stop is not due to a failure.
                    entry.stop(*number, None, calls);
                }
                // These tasks have no process, so just mark them as ended.
                TaskPhase::Waiting { .. }
                | TaskPhase::Fetching { .. }
                | TaskPhase::Held
                | TaskPhase::Asleep { .. } => entry.phase = TaskPhase::Ended { failed: false },
                // A task that is starting is stopped once the runtime has answered the `Start`
                // call. The others are already stopping or have ended.
                TaskPhase::Starting
                | TaskPhase::Stopping { .. }
                | TaskPhase::FallingAsleep
                | TaskPhase::Ended { .. } => {}
            }
        }
    }

    /// Stops the running tasks whose lease, the leader's time-limited permission to run, has
    /// expired. The cluster may soon start such a task on another node.
    fn stop_tasks_with_expired_lease(&mut self, now: u64, calls: &mut Vec<TaskCall>) {
        for (number, entry) in &mut self.tasks {
            if matches!(entry.phase, TaskPhase::Up { .. })
                && self.lease.end_of(entry.spec()).is_some_and(|end| end <= now)
            {
                entry.stop(*number, Some(LAPSED.into()), calls);
            }
        }
    }

    /// For services with `sleep`, puts idle tasks to sleep, and wakes sleeping tasks that a client
    /// has called.
    fn sleep_and_wake_tasks(&mut self, now: u64, calls: &mut Vec<TaskCall>) {
        for (number, entry) in self
            .tasks
            .iter_mut()
            .filter(|(_, entry)| entry.order.should_run && entry.spec().sleep_ms.is_some())
        {
            // `demand` lists the tasks that are idle, and those for which a connection has arrived.
            // A task that the leader has put on hold (paused or stopped for now) does not fall
            // asleep, and neither does one in the middle of its first import.
            let is_importing = entry.imports.values().any(|it| it.stage == ImportStage::Running);
            match entry.phase {
                TaskPhase::Up { ready: true, .. }
                    if self.demand.idle.contains(number)
                        && entry.order.hold.is_none()
                        && !is_importing =>
                {
                    entry.fall_asleep(calls)
                }
                TaskPhase::Asleep { has_image } if self.demand.called.contains(number) => {
                    entry.phase = TaskPhase::Waiting { until: now, has_image }
                }
                _ => {}
            }
        }
    }

    /// Stops or pauses the tasks whose orders put them on hold, as when too few nodes are alive,
    /// and resumes them once the hold is lifted. A task with outdated variables or in an outdated
    /// network is stopped in the same way, and so starts again at once.
    fn apply_holds(&mut self, now: u64, calls: &mut Vec<TaskCall>) {
        for (number, _) in self.orders.iter().filter(|(_, order)| order.should_run) {
            let Some(entry) = self.tasks.get_mut(number) else { continue };
            let has_left_network = entry.joined != entry.network_owner();
            if !entry.role.drains {
                entry.drain_ends_at = None;
            }
            match (entry.phase, entry.hold()) {
                (TaskPhase::Up { .. }, _)
                    if entry.role.drains
                        && now < *entry.drain_ends_at.get_or_insert(now + DRAIN_MS) => {}
                // Stop the task. The flag `held` makes it enter the phase `Held` when it exits,
                // instead of ending for good. `HELD` is the reason as a text.
                (TaskPhase::Up { .. }, hold)
                    if hold == Some(TaskHold::Stop)
                        || entry.has_outdated_variables()
                        || has_left_network =>
                {
                    entry.stop(*number, Some(HELD.into()), calls);
                    (entry.held, entry.phase) = (true, TaskPhase::Stopping { failed: false });
                }
                (TaskPhase::Up { since, ready }, hold) => {
                    let is_resuming = entry.paused == Some(true) && hold.is_none();
                    // Pause or unpause the process, to match the order.
                    entry.pause(*number, hold == Some(TaskHold::Pause), calls);
                    if is_resuming && entry.health.has_health_check() {
                        // A paused task cannot answer health checks. So forget its failures, and
                        // restart the grace period if the task is not ready yet.
                        entry.health.reset_failures();
                        entry.phase =
                            TaskPhase::Up { since: if ready { since } else { now }, ready };
                    }
                }
                (TaskPhase::Waiting { .. } | TaskPhase::Fetching { .. }, Some(_)) => {
                    entry.phase = TaskPhase::Held
                }
                (TaskPhase::Held, None) => {
                    entry.attempts.forget_fetch_failures();
                    if entry.is_on_device() {
                        entry.await_dependencies(now);
                    }
                    entry.phase = TaskPhase::Waiting { until: now, has_image: false }
                }
                _ => {}
            }
        }
    }

    /// Marks running tasks without a health check as ready once their grace period has passed.
    fn mark_ready_after_grace_period(&mut self, now: u64) {
        for entry in self.tasks.values_mut() {
            if let TaskPhase::Up { since, .. } = entry.phase
                && entry.ready_at().is_some_and(|at| at <= now)
            {
                entry.become_ready(since);
            }
        }
    }

    /// Sends the secrets of each task for which the runtime has reported that it lacks them.
    fn send_secrets(&mut self, calls: &mut Vec<TaskCall>) {
        let lacking = |(number, entry): (&TaskNumber, &mut Box<SupervisedTask>)| {
            std::mem::take(&mut entry.lacks_secrets).then_some(*number)
        };
        let numbers: Vec<TaskNumber> = self.tasks.iter_mut().filter_map(lacking).collect();
        calls.extend(
            numbers
                .into_iter()
                .map(|number| TaskCall::Secrets { number, secrets: self.secrets_of(number) }),
        );
    }

    /// Asks old tasks for their baselines, and accepts the server errors of new tasks that are no
    /// failures. See `State::response_watch`.
    fn compare_responses(&mut self, calls: &mut Vec<TaskCall>) {
        for (&number, task) in &mut self.tasks {
            for port in std::mem::take(&mut task.ports_to_accept) {
                calls.push(TaskCall::AcceptErrors { number, port });
            }

            let request = self.orders.get(&number).and_then(|it| it.baseline_request.as_ref());
            let Some(request) = request.filter(|it| task.probed_for != Some(it.version)) else {
                continue;
            };
            task.probed_for = Some(request.version);
            if matches!(task.phase, TaskPhase::Up { .. }) {
                calls.push(TaskCall::Probe { number, request: request.clone() });
            } else {
                // A task that sleeps counts as running, but is not woken for this.
                task.baseline = Some(Baseline::unanswered(request.version));
            }
        }
    }

    /// Ends tasks whose health checks have failed too often. The restart policy decides what
    /// follows.
    fn stop_unhealthy(&mut self, now: u64, calls: &mut Vec<TaskCall>) {
        for (number, entry) in &mut self.tasks {
            if let TaskPhase::Up { since, ready } = entry.phase
                && entry.may_be_unhealthy(ready)
                && let Some(reason) = entry.health.reason_to_stop(since, ready, now)
            {
                entry.health.record_restart(&reason);
                if now.saturating_sub(since) >= STEADY_AFTER_MS {
                    entry.recent_restarts = 0;
                }
                entry.stop(*number, Some(reason), calls);
            }
        }
    }

    /// Moves each waiting task one step towards running: fetches its image, or starts it.
    ///
    /// A start waits for the restart delay, for the tasks that it depends on, for a lease if the
    /// task needs one, and until its order is saved on disk.
    fn start(&mut self, now: u64, calls: &mut Vec<TaskCall>) {
        // Begin to track new tasks. A finished run of a cron job keeps its order only as a record,
        // and must not start again.
        for (number, order) in self.orders.iter().filter(|(_, order)| !is_finished_cron_run(order))
        {
            self.tasks
                .entry(*number)
                .or_insert_with(|| Box::new(SupervisedTask::new(order.clone(), now)));
        }
        if self.has_turns() {
            self.assign_roles();
        }

        // The wait for dependencies ends at its deadline, and does not apply to a task that wakes
        // up after it was stopped for being idle.
        for task in self.tasks.values_mut() {
            if task.has_slept
                || task.dependency_wait_deadline.is_some_and(|deadline| deadline <= now)
            {
                task.dependency_wait_deadline = None;
            }
        }

        for (number, order) in &self.orders {
            // `must_wait` searches all tasks, so ask only about those that have yet to start.
            let is_waiting =
                |task: &SupervisedTask| matches!(task.phase, TaskPhase::Waiting { .. });
            let waits_for_dependency = self.tasks.get(number).is_some_and(|task| is_waiting(task))
                && must_wait(&self.tasks, order);
            let Some(task) = self.tasks.get_mut(number) else { continue };
            let TaskPhase::Waiting { until, has_image } = task.phase else { continue };
            if !order.should_run {
                task.phase = TaskPhase::Ended { failed: false };
                continue;
            }
            // A hold keeps the task stopped for now, for example after `disco stop`.
            if task.hold().is_some() {
                task.phase = TaskPhase::Held;
                continue;
            }
            if now < until {
                continue;
            }

            // The image can be fetched while the task still waits for anything else.
            if !has_image && let Some(container) = &order.spec.container {
                task.phase = TaskPhase::Fetching { percent: 0 };
                calls.push(fetch_call(*number, &order.service, container, &self.secrets.shared));
                continue;
            }
            // A plain process has no image, and never needs a lease.
            let lacks_lease = has_image && !self.lease.lets_start(&order.spec, now);
            let is_blocked = waits_for_dependency
                || task.role.must_wait
                || lacks_lease
                || self.unsaved_orders.contains(number);
            if !is_blocked {
                start_with_secrets(task, order, self.secrets.of(*number), now, calls);
            }
        }
    }

    /// Returns a status report for the leader about each task on this node.
    pub fn task_reports(&self) -> Vec<TaskReport> {
        let mut reports = Vec::with_capacity(self.tasks.len());
        for task in self.tasks.values() {
            // A failed run of a cron job may be waiting for a retry (only cron jobs track that). If
            // the orders may be outdated, newer ones could cancel the retry, so do not report yet.
            let retry_may_be_cancelled =
                !self.are_orders_trusted && task.attempts.is_retry_pending();
            if retry_may_be_cancelled {
                continue;
            }
            let mut report = task.report();
            // Before an update replaces a live task, the node downloads the new image. Report how
            // far that is.
            if may_fetch_next_image(&self.tasks, report.number) {
                self.next_images.add_progress_to_report(&mut report);
            }
            self.add_turn_to_report(task, &mut report);
            // Once a task is reported as ended, the leader may start a successor elsewhere. If an
            // older order were still on disk, a restart of this node could revive the task. So hold
            // the report back until the newest order is saved.
            if report.state.ended() && self.unsaved_orders.contains(&report.number) {
                continue;
            }
            reports.push(report);
        }
        reports
    }

    /// Returns the earliest time at which `poll` must be called even without new input, for example
    /// to retry a task, or to stop one whose lease expires.
    pub fn deadline(&self) -> Option<u64> {
        // No task starts until the supervisor knows all tasks that survived the daemon's restart,
        // has trusted orders, and has an order for each of those tasks.
        let may_start = self.has_listed_tasks_on_disk
            && self.are_orders_trusted
            && !self.has_tasks_without_order();
        let tasks = || self.tasks.values().map(Box::as_ref);
        let phase_changes = tasks().filter_map(|task| self.next_phase_change_at(task, may_start));
        let running = tasks().filter(|task| matches!(task.phase, TaskPhase::Up { .. }));
        let lease_ends = running.filter_map(|task| self.lease.end_of(task.spec()));
        // When a task counts as having initialized its new volume.
        let volume_initialization_ends = tasks().filter_map(SupervisedTask::first_start_ends_at);
        // When to download the image of a coming update ahead of time.
        let next_image_fetch =
            self.next_images.deadline(|task| may_fetch_next_image(&self.tasks, task));
        phase_changes
            .chain(lease_ends)
            .chain(volume_initialization_ends)
            .chain(next_image_fetch)
            .chain(tasks().filter_map(SupervisedTask::stability_changes_at))
            .chain(self.turns_change_at(self.polled_at))
            .min()
    }

    /// Returns when the supervisor must wake up for `task`, because it is due to start, to stop, or
    /// to count as ready or unhealthy. Returns `None` if the task waits for a message or an event,
    /// which wakes the supervisor anyway. `may_start` says whether this node may start any tasks
    /// now.
    fn next_phase_change_at(&self, task: &SupervisedTask, may_start: bool) -> Option<u64> {
        match task.phase {
            TaskPhase::Waiting { .. } if !may_start => None,
            TaskPhase::Waiting { until, has_image } => {
                self.next_start_step_at(task, until, has_image)
            }
            // The task is finishing its open requests, and is stopped at `drain_ends_at`.
            TaskPhase::Up { .. } if task.drain_ends_at.is_some() => task.drain_ends_at,
            // Unhealthy tasks are stopped only with trusted orders.
            _ if self.are_orders_trusted => task.ready_at().or_else(|| task.unhealthy_at()),
            _ => task.ready_at(),
        }
    }

    /// Returns when to fetch the image of a waiting `task`, or to start the task. Its retry delay
    /// ends at `retry_at`. Returns `None` if the task waits for an event instead of a time.
    fn next_start_step_at(
        &self,
        task: &SupervisedTask,
        retry_at: u64,
        has_image: bool,
    ) -> Option<u64> {
        // Only the retry delay can hold up a fetch.
        if !has_image && task.spec().container.is_some() {
            return Some(retry_at);
        }
        // A task starts only after its order has been written to disk.
        if self.unsaved_orders.contains(&task.order.number) || task.role.must_wait {
            return None;
        }
        let waits_for_dependency = must_wait(&self.tasks, &task.order);
        if waits_for_dependency {
            return task.dependency_wait_deadline;
        }
        // A task that needs a lease gets no timer, because the lease's arrival wakes the
        // supervisor. A plain process has no image, and never needs a lease.
        let needs_lease = has_image && Lease::for_spec(task.spec()).is_some();
        if needs_lease { None } else { Some(retry_at) }
    }
}

/// Whether the task is a scheduled run that has ended, and is only kept as a record. If its program
/// never started, a new daemon does not find the task on disk, and must not start it now.
fn is_finished_cron_run(order: &TaskOrder) -> bool {
    order.should_run && order.retries_until_ms == Some(0)
}

fn uploads_of(order: &TaskOrder) -> impl Iterator<Item = Image> {
    order.spec.container.iter().flat_map(|container| container.file_images())
}

/// Returns the runtime call that fetches the images for the task `number` of `service`, with the
/// login for the registry if the project has one among its `secrets`.
fn fetch_call(
    number: TaskNumber,
    service: &str,
    container: &ContainerSpec,
    secrets: &NodeSecrets,
) -> TaskCall {
    let image = container.image.clone();
    let login = secret::login(secrets, &ProjectName::from_full_name(service), image.registry());
    let login = login.map(|(_, login)| login.clone());
    let files = container.file_images().collect();
    TaskCall::Fetch { number, image, login, files }
}

/// Adds the runtime call that starts `task` with the secrets that its `order` needs. An unusable
/// secret counts as a failed start.
fn start_with_secrets(
    task: &mut SupervisedTask,
    order: &TaskOrder,
    node_secrets: &NodeSecrets,
    now: u64,
    calls: &mut Vec<TaskCall>,
) {
    match secret::of_task(&order.service, &order.spec, node_secrets) {
        Ok(secrets) => calls.push(TaskCall::Start {
            order: task.begin_attempt(order, now),
            restarts: task.restarts,
            secrets,
        }),
        Err(error) => {
            let note = DetailedNote::new(TaskNote::SecretUnusable, &String::from(error));
            task.handle_failure(None, note, now);
        }
    }
}

/// Whether the node may download the image for the replacement of `task`. The task is up, asleep or
/// waiting for its next attempt. Its own download and start go first, except on a device, whose turn
/// waits for the image whatever the task does.
fn may_fetch_next_image(entries: &SupervisedTasks, task: TaskNumber) -> bool {
    entries.get(&task).is_some_and(|entry| {
        entry.is_on_device()
            || matches!(
                entry.phase,
                TaskPhase::Waiting { .. }
                    | TaskPhase::Up { .. }
                    | TaskPhase::FallingAsleep
                    | TaskPhase::Asleep { .. }
            )
    })
}
