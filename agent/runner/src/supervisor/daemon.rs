//! Handles the runner's connection to Disco's daemon. The runner is the process that starts and
//! stops this node's tasks. It applies the daemon's settings, such as the node's resource limits,
//! and tells the daemon about every task.

use super::{Daemon, Supervisor};
use crate::{
    record::{StopRequest, TaskFile},
    running_task::WithoutHealthCheck,
    share,
};
use disco_model::{
    cluster::share::ResourceShare,
    services::{
        runner::{NodeInfo, Reply},
        task::TaskEvent,
    },
};
use disco_os::helpers;

impl Supervisor {
    /// Accepts a newly connected daemon: applies its settings, and reports the state of every task.
    /// If the daemon has a different node id than the tasks, kills and forgets them instead, so
    /// that a new runner can take over.
    pub(super) async fn accept_daemon(&mut self, daemon: Daemon) {
        let recorded_tasks = self.read_task_records().await;
        // `share` is how much of the machine's resources this node may use.
        let NodeInfo { node: daemon_node_id, share: node_limits, .. } = *daemon.node;
        if self.node.is_none() {
            self.node = Some(recorded_tasks.first().map_or(daemon_node_id, |task| task.node));
        }
        if self.node != Some(daemon_node_id) {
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

        // This fails only if the kernel does not report changes of the network.
        let _ = self.node_hosts.force_send(daemon.node.host.clone());
        let connection = daemon.connection;
        self.daemon = Some(daemon);
        self.apply_node_limits(node_limits, connection);
        self.configure_memory_guard();
        // A task may have a marker file that says "maybe ended by a shutdown of the machine". A
        // connecting daemon shows that the machine is still up, so delete these markers.
        self.clear_shutdown_marks_unless_shutting_down(&recorded_tasks).await;

        // The new daemon has missed all earlier reports, so repeat them.
        for task in &recorded_tasks {
            self.report_imports(task.number()).await;
        }
        self.report_all_tasks(recorded_tasks);
        self.repeat_ports_and_health();
        // Some of the user's uploaded files may not have been copied into a volume, for example to
        // protect a service's own changes. Repeat those reports too.
        for number in Vec::from_iter(self.running.keys().copied()) {
            self.report_withheld_files(number).await;
            self.report_written_file(number);
        }
    }

    /// Deletes the marker files that say that a shutdown of the machine may have ended these tasks.
    /// Call this when a daemon has connected, which shows that the machine is still up.
    async fn clear_shutdown_marks_unless_shutting_down(&self, tasks: &[TaskFile]) {
        if self.shutdown.is_some() {
            return;
        }
        let records = self.context.tasks.clone();
        let numbers = Vec::from_iter(tasks.iter().map(TaskFile::number));
        helpers::unblock(move || {
            for number in numbers {
                records.set_maybe_shut_down(number, false);
            }
        })
        .await;
    }

    /// Tells a newly connected daemon whether each task is running or how it has ended.
    fn report_all_tasks(&self, recorded_tasks: Vec<TaskFile>) {
        for task in recorded_tasks {
            // A task such as a database may still be initializing its new volumes. Send that first,
            // so that the daemon's first report about the task is already complete.
            self.report_first_start(task.number());
            let event = match self.running.get(&task.number()) {
                Some(running) => running.status_event(WithoutHealthCheck::Ready),
                None => task.exit_event(),
            };
            self.reply(Reply::Found { order: Box::new(task.order), event });
        }
        self.report_end_of_list();
    }

    /// Tells the daemon that all tasks have been reported. The daemon may be of another release, so
    /// the same reply says which features this runner supports.
    fn report_end_of_list(&self) {
        self.reply(Reply::AllFound {
            // Leases, which are time-limited permissions for tasks to run.
            has_leases: true,
            // The newest version of the cluster's commands that this runner understands.
            feature_level: disco_model::command::FEATURE_LEVEL_MAX,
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

    /// Applies the limits on the memory, CPU and disk space that all tasks together may use, and
    /// tells the daemon about problems with them. These limits are the node's "share" of the
    /// machine. `connection` identifies the daemon that has set them.
    fn apply_node_limits(&mut self, limits: ResourceShare, connection: u64) {
        self.apply_cgroup_limits(limits);
        self.apply_disk_limit(limits.disk, connection);
        if limits.is_set() {
            self.reply(Reply::Share(self.limit_problems));
        }
    }

    /// Applies the memory and CPU limits of all tasks together, and notes if that is impossible.
    fn apply_cgroup_limits(&mut self, limits: ResourceShare) {
        let limits_without_disk = ResourceShare { disk: None, ..limits };
        let is_enforced = match &self.context.cgroups {
            Some(cgroups) => cgroups.set_total_limits(limits),
            None => false,
        };
        self.limit_problems.is_uncapped = limits_without_disk.is_set() && !is_enforced;
    }

    /// Starts to poll whether the node's files exceed `bytes_max`, or stops polling if there is no
    /// limit. `connection` identifies the daemon that has set the limit.
    fn apply_disk_limit(&mut self, bytes_max: Option<u64>, connection: u64) {
        let Some(bytes_max) = bytes_max else {
            self.limit_problems.is_full = false;
            self.disk_usage_watcher = None;
            return;
        };
        let folder = self.context.tasks.runner_folder().to_owned();
        let logs = self.output.logs.to_path_buf();
        let poll_usage = share::watch(folder, logs, bytes_max, connection, self.messages.clone());
        // This drops the previous async task, which cancels it.
        self.disk_usage_watcher = Some(self.spawner.spawn(poll_usage));
    }

    /// Records whether the node's files exceed its configured disk limit, and reports a change to
    /// the daemon. When the limit is first exceeded, stops all running tasks.
    pub(super) async fn set_disk_limit_exceeded(&mut self, is_full: bool) {
        if self.limit_problems.is_full == is_full {
            return;
        }
        self.limit_problems.is_full = is_full;
        // `Reply::Share` tells the daemon about all current problems with the node's resource
        // limits.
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
