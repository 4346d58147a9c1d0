//! Updates this node's tasks with the reports of the runtime, which runs their processes.
//!
//! An *order* is the leader's instruction to run or stop a task.

use super::{HELD, TaskSupervisor};
use crate::logic::{
    task::{FETCH_AGAIN_MS, SupervisedTask, TaskPhase},
    task_note::DetailedNote,
};
use disco_model::{
    projects::secret,
    services::{
        sleep::ASLEEP,
        task::{ProcessExit, SHUT_DOWN, TaskEvent, TaskNumber, TaskOrder},
        task_note::TaskNote,
    },
    volumes::lease::LAPSED,
};
use std::sync::Arc;

impl TaskSupervisor {
    /// Takes over the tasks that the previous daemon process left behind, which the runtime has
    /// found on disk. `saved_orders` are the orders with which those tasks were started. The leader
    /// may already have sent newer ones, which are in `self.orders`.
    pub fn handle_found(&mut self, saved_orders: Vec<TaskOrder>, now: u64) {
        self.has_listed_tasks_on_disk = true;
        for saved_order in saved_orders {
            let number = saved_order.number;
            let current_order = self.orders.get(&number);
            let device_fingerprint = saved_order.device_fingerprint();
            let joined = saved_order.shares_network_with;

            // A current order to run the task replaces the saved order. Only a current order can
            // stop the task, because the saved order may be outdated.
            let order = match current_order {
                Some(current) if current.should_run => Arc::clone(current),
                _ => Arc::new(TaskOrder { should_run: current_order.is_none(), ..saved_order }),
            };
            let mut entry = SupervisedTask::new(order, now);
            entry.was_found_on_disk = true;
            (entry.device_fingerprint, entry.joined) = (device_fingerprint, joined);
            self.tasks.entry(number).or_insert(Box::new(entry));
        }

        // Handle the runtime's events that had to wait until the tasks were known.
        for (number, event) in std::mem::take(&mut self.queued_events) {
            self.handle(number, event, now);
            // If the event shows that the task still runs, the previous daemon may have left its
            // processes paused. So set `paused` to `None`, which means unknown.
            if let Some(entry) = self.tasks.get_mut(&number).filter(|entry| entry.runs()) {
                entry.paused = None;
            }
        }
    }

    /// Updates the task `number` with an event from the runtime, such as a start, an exit or a
    /// health check's result. The next `poll` makes any calls that follow from it. Events are
    /// queued until the runtime has listed the tasks on disk, and ignored for unknown tasks.
    pub fn handle(&mut self, number: TaskNumber, event: TaskEvent, now: u64) {
        if !self.has_listed_tasks_on_disk {
            return self.queued_events.push((number, event));
        }
        let Some(task) = self.tasks.get_mut(&number) else { return };
        if matches!(event, TaskEvent::Ended(_) | TaskEvent::Failed { .. }) {
            task.is_exiting = false;
        }
        match event {
            TaskEvent::Up { pid, ports, ready, limits, attachment } => {
                task.pid = pid;
                task.ports = ports;
                task.attachment = attachment;
                task.health.begin(limits);
                task.handle_up(ready, now);
                // A restarted runtime has forgotten a probe that was under way.
                task.probed_for = task.baseline.as_ref().map(|baseline| baseline.version);
            }
            TaskEvent::Ended(exit) => handle_exit(task, exit, now),

            // The node's lease, a time-limited permission to run the task, has expired.
            TaskEvent::Failed { reason, .. } | TaskEvent::NotStarted { reason }
                if reason == LAPSED =>
            {
                self.lease.mark_rejected_by_runtime();
                task.handle_lease_expiry(now);
            }
            TaskEvent::Failed { exit, reason } => handle_end_with_reason(task, exit, &reason, now),
            TaskEvent::NotStarted { reason } if reason == SHUT_DOWN => {
                // Retry after a delay, because every start is refused during the shutdown.
                task.handle_interruption(None, now + FETCH_AGAIN_MS)
            }
            TaskEvent::NotStarted { mut reason } => {
                if let Some(order) = self.orders.get(&number)
                    && let Ok(secrets) =
                        secret::of_task(&order.service, &order.spec, self.secrets.of(number))
                {
                    reason = secret::with_declared_program(reason, &order.spec, &secrets);
                }
                task.handle_failure(None, DetailedNote::new(TaskNote::NotStarted, &reason), now)
            }
            TaskEvent::DataMissing { reason } => task.handle_missing_data(&reason, now),

            TaskEvent::HeldFiles(files) => {
                task.withheld_files = Some(files).filter(|files| !files.is_empty())
            }
            TaskEvent::NewVolume(used) => task.handle_new_volume(used, now),
            TaskEvent::Imports(imports) => task.imports = imports,
            TaskEvent::FileWritten(path) => task.written_file = Some(path),
            TaskEvent::Building => task.phase = TaskPhase::Starting,
            TaskEvent::ExposesPort => task.is_long_running = true,
            TaskEvent::Exiting => task.is_exiting = true,
            TaskEvent::LacksSecrets => task.lacks_secrets = true,
            TaskEvent::Checked { failure } => task.handle_health_result(failure.as_deref(), now),
            TaskEvent::ServerError { port, status } => task.handle_server_error(port, status, now),
            TaskEvent::AwaitsResponse => task.health.end_grace(),
            TaskEvent::Probed(baseline) => task.baseline = Some(baseline),
            TaskEvent::Fetching(percent) => task.handle_image_progress(percent),
            TaskEvent::Fetched => task.handle_image_fetched(now),
            TaskEvent::NotFetched { reason } => task.handle_image_not_fetched(&reason, now),
            // This is about the image of the service's next version, which is fetched in advance.
            TaskEvent::Next { version, image } => {
                self.next_images.handle(number, version, image, now)
            }
            TaskEvent::Listening(ports) => {
                if task.runs() {
                    task.listening = Some(ports);
                }
            }
            TaskEvent::OutputLost { lines, bytes } => {
                if task.runs() {
                    task.error = Some(DetailedNote::new(TaskNote::OutputLost { lines, bytes }, ""));
                }
            }
        }
    }
}

/// Handles the exit of a task's program, for which the runtime gives no other reason.
fn handle_exit(task: &mut SupervisedTask, exit: ProcessExit, now: u64) {
    let failed = exit != ProcessExit::Code(0) || task.awaits_first_response();
    task.handle_end(Some(exit), DetailedNote::new(TaskNote::of_exit(exit), ""), failed, now);
}

/// Handles the end of a task for which the runtime gives a `reason`.
fn handle_end_with_reason(task: &mut SupervisedTask, exit: ProcessExit, reason: &str, now: u64) {
    match reason {
        // These are not the program's fault, so its restart policy does not apply: the task is
        // stopped temporarily, the machine is shutting down, or the task is idle.
        HELD | SHUT_DOWN => task.handle_interruption(Some(exit), now),
        ASLEEP => task.handle_asleep(),
        _ => {
            let was_stopped_as_unhealthy = task.phase == TaskPhase::Stopping { failed: true };
            let note =
                if was_stopped_as_unhealthy { TaskNote::Unhealthy } else { TaskNote::Failed };
            task.handle_failure(Some(exit), DetailedNote::new(note, reason), now);
        }
    }
}
