//! Handles a new connection from Disco's daemon to the runner, the process that starts and stops
//! this node's tasks. The runner applies the daemon's settings, and tells it about every task.

use super::{Daemon, Supervisor};
use crate::{
    record::{StopRequest, TaskFile},
    share,
};
use disco_model::{
    cluster::share::ResourceShare,
    services::{runner::Reply, task::TaskEvent},
};
use disco_os::helpers;

impl Supervisor {
    /// Accepts a newly connected daemon: applies its settings, and reports the state of every task.
    /// If the daemon has a different node id than the tasks, kills and forgets them instead, so
    /// that a new runner can take over.
    pub(super) async fn accept_daemon(&mut self, daemon: Daemon) {
        let recorded_tasks = self.read_task_records().await;
        if self.node.is_none() {
            self.node = Some(recorded_tasks.first().map_or(daemon.node.node, |task| task.node));
        }
        if self.node != Some(daemon.node.node) {
            // This machine used to be a node of another cluster. In the new cluster, the same task
            // numbers belong to other tasks.
            self.has_node_id_changed = true;
            for task in recorded_tasks {
                self.forget(task.number()).await;
            }
            // Dropping `daemon` ends the connection. The daemon keeps reconnecting until this
            // runner has ended and a new one can start.
            return;
        }

        // The share of the machine's memory, CPU and disk that this node may use.
        let node_limits = daemon.node.share;
        let connection = daemon.connection;
        self.daemon = Some(daemon);
        self.apply_node_limits(node_limits, connection);
        self.configure_memory_guard();

        // If the machine is not shutting down, delete the marker files that would attribute the end
        // of these tasks to a shutdown.
        if self.shutdown.is_none() {
            self.clear_shutdown_marks(&recorded_tasks).await;
        }
        // The new daemon has missed all earlier reports. Send it each task's state, listening ports
        // and health, and then the user's uploaded files that could not be copied into the tasks'
        // volumes.
        self.report_all_tasks(recorded_tasks);
        self.repeat_ports_and_health();
        for number in Vec::from_iter(self.running.keys().copied()) {
            self.report_withheld_files(number).await;
        }
    }

    /// Deletes the marker files that say that a shutdown of the machine may have ended these tasks.
    /// Call this once it is clear that the machine is not shutting down.
    async fn clear_shutdown_marks(&self, tasks: &[TaskFile]) {
        let records = self.context.tasks.clone();
        let numbers = Vec::from_iter(tasks.iter().map(TaskFile::number));
        helpers::unblock(move || {
            for number in numbers {
                records.set_maybe_shut_down(number, false);
            }
        })
        .await;
    }

    /// Tells a newly connected daemon whether each task is running or how it has ended. The last
    /// reply marks the end of the list, and says which features this runner supports.
    fn report_all_tasks(&self, recorded_tasks: Vec<TaskFile>) {
        // A task that was running before the daemon connected, and has no health check, counts as
        // ready at once.
        let is_ready_without_check = true;
        for task in recorded_tasks {
            // Say first whether the task is still initializing new volumes, as a database does on
            // its first start. The daemon must never report the task without knowing that.
            self.report_first_start(task.number());
            let event = match self.running.get(&task.number()) {
                Some(running) => running.status_event(is_ready_without_check),
                None => task.exit_event(),
            };
            self.reply(Reply::Found { order: Box::new(task.order), event });
        }
        self.reply(Reply::AllFound {
            // This runner understands leases, the time-limited permissions for tasks to run.
            has_leases: true,
            // Despite its name, this is a general feature flag: the runner supports the container
            // options that the earliest releases lacked.
            keeps_files: true,
            // The newest version of the cluster's commands that it understands.
            kinds_known: disco_model::command::KINDS_KNOWN,
        });
    }

    /// Sends a newly connected daemon the listening ports and the health check results of the
    /// running tasks, because it has missed the earlier reports.
    fn repeat_ports_and_health(&self) {
        for (number, running) in &self.running {
            if let Some(ports) = &running.listening {
                self.report_event(*number, TaskEvent::Listening(ports.clone()));
            }
            if let Some(checks) = &running.checks {
                for event in checks.events_for_new_daemon() {
                    self.report_event(*number, event);
                }
            }
        }
    }

    /// Turns the memory guard, which stops tasks when memory runs out, on or off as the daemon's
    /// settings say.
    pub(crate) fn configure_memory_guard(&self) {
        if let Some(daemon) = &self.daemon {
            self.context.guard.switch(daemon.node.has_memory_guard);
        }
    }

    /// Applies the limits on how much of the machine all tasks together may use, and tells the
    /// daemon about problems with them. `connection` identifies the daemon that has set these
    /// limits.
    fn apply_node_limits(&mut self, limits: ResourceShare, connection: u64) {
        // A cgroup enforces all limits except that on disk space.
        let needs_cgroup = ResourceShare { disk: None, ..limits }.is_set();
        let is_enforced = match &self.context.cgroups {
            Some(cgroups) => cgroups.set_total_limits(limits),
            None => false,
        };
        self.limit_problems.is_uncapped = needs_cgroup && !is_enforced;

        // Disk usage is polled instead. Replacing the watcher cancels the previous one.
        if let Some(bytes_max) = limits.disk {
            let folder = self.context.tasks.runner_folder().to_owned();
            let logs = self.output.logs.to_path_buf();
            let watcher = share::watch(folder, logs, bytes_max, connection, self.messages.clone());
            self.disk_usage_watcher = Some(self.spawner.spawn(watcher));
        } else {
            self.limit_problems.is_full = false;
            self.disk_usage_watcher = None;
        }

        if limits.is_set() {
            self.reply(Reply::Share(self.limit_problems));
        }
    }

    /// Records whether the node's files exceed its configured disk limit, and reports a change to
    /// the daemon. When the limit is first exceeded, stops all running tasks.
    pub(super) async fn set_disk_limit_exceeded(&mut self, is_full: bool) {
        if self.limit_problems.is_full == is_full {
            return;
        }
        self.limit_problems.is_full = is_full;
        // The limits are called the node's "share" of the machine, so this reply reports on them.
        self.reply(Reply::Share(self.limit_problems));
        for task in self.read_task_records().await {
            if is_full && self.running.contains_key(&task.number()) {
                let request = StopRequest {
                    failure: Some(share::DISK_LIMIT_EXCEEDED.into()),
                    ..task.declared_stop()
                };
                self.stop(task.number(), request).await;
            }
        }
        // A runner may be set to exit when it has nothing to do, which may now be the case.
        self.schedule_exit_if_idle();
    }
}
