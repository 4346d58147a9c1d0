//! Takes over the tasks that are already running when the runner starts. The runner is the process
//! that starts and stops this node's tasks, and tasks outlive its restarts and upgrades.

use super::Supervisor;
use crate::{
    container::{
        self,
        volumes::{replaced, shared_files},
    },
    health::check::Checks,
    record::{COPYING_FILES_MARKER, TaskFile, TaskRecords},
    shutdown,
    storage::presence,
    task_logs::pipe,
};
use disco_model::services::task::TaskNumber;
use disco_os::{helpers, syscall::ProcessHandle};
use std::{
    io::{self, ErrorKind},
    os::fd::OwnedFd,
};

/// What an earlier runner has left in a task's folder, besides the task's record.
struct SavedState {
    /// The reading end of the task's output.
    output_pipe: io::Result<OwnedFd>,
    has_passed_check: bool,
    /// Whether the task's program has started.
    has_begun: bool,
}

impl SavedState {
    fn read(records: &TaskRecords, number: TaskNumber) -> SavedState {
        let folder = records.folder(number);
        let output_pipe = pipe::open(&folder.join(pipe::NAME));
        // A new container may copy files from the container that it replaces. Its program starts
        // only afterwards. A marker file exists during the copy.
        let is_copying_files = folder.join(COPYING_FILES_MARKER).exists();
        SavedState {
            output_pipe,
            has_passed_check: records.has_passed_health_check(number),
            has_begun: !is_copying_files,
        }
    }
}

impl Supervisor {
    /// Takes over the tasks that were started by an earlier runner, or by this process before its
    /// binary was replaced. They are found through their records on disk.
    pub(crate) async fn adopt_existing_tasks(&mut self) {
        let tasks = self.context.tasks.clone();
        helpers::unblock(move || shutdown::record_tasks_ended_by_shutdown(&tasks)).await;
        let tasks = self.context.tasks.clone();
        if helpers::unblock(move || presence::open(&tasks)).await {
            shutdown::refresh_folders(self.context.tasks.runner_folder().to_owned()).await;
        }
        let runner = self.context.tasks.runner_folder().to_owned();
        helpers::unblock(move || replaced::move_out_of_volumes(&runner)).await;
        for task in self.read_task_records().await {
            let (tasks, record) = (self.context.tasks.clone(), task.clone());
            helpers::unblock(move || shared_files::share_private_copies(&tasks, &record)).await;
            if task.exit.is_none() {
                self.adopt_task(task).await;
            } else {
                self.adopt_imports(&task, false).await;
            }
        }
        self.schedule_exit_if_idle();
    }

    /// Takes over one task that an earlier runner has started: reconnects its network and output,
    /// and resumes watching it. A task whose process has gone is watched too, so that its end is
    /// recorded.
    ///
    /// A task can be older than every process of its node. If it was started in a way that the
    /// runner no longer supports, it is restarted.
    async fn adopt_task(&mut self, task: TaskFile) {
        let number = task.number();
        let process = self.find_process_and_reconnect(&task).await;
        let is_dead = process.is_none();
        self.adopt_imports(&task, !is_dead).await;

        // Recover the pipe with the task's output, whether its health check has passed, and whether
        // its program has been started yet (`has_begun`).
        let records = self.context.tasks.clone();
        let SavedState { output_pipe, has_passed_check, has_begun } =
            helpers::unblock(move || SavedState::read(&records, number)).await;

        // The oldest tasks have no pipe, and write to their logs without a size limit.
        let lacks_pipe =
            output_pipe.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let is_outdated = lacks_pipe || task.has_outdated_network();

        let output = output_pipe.ok().map(|reader| self.output.add_pipe(&task.order, reader));
        // After an upgrade, this process is still the task's parent. After a crash, it is not.
        let is_child = task.process().is_child();
        // Bind the container's ports on the node again, so that no other program takes them.
        let reserved_ports = container::reserve(&task);
        let is_stopping = task.stopping.is_some();
        // Set up the health checks without the task's secrets (`None`), which are not stored on
        // disk. Checks that need them wait until the daemon sends them.
        let checks = Checks::of(&task, None, has_passed_check, &self.messages, &self.spawner);

        // `None`: this runner has no setup work to finish for the task.
        self.register_and_watch(task.clone(), process, output, reserved_ports, is_child, None);
        if let Some(running) = self.running.get_mut(&number) {
            running.is_found_dead = is_dead;
            running.checks = checks;
            running.has_begun = has_begun;
        }
        if !is_dead {
            // If the task was started on empty volumes, watch for its first write to them. From
            // then on it may be initializing a database, so the daemon must know before it stops
            // the task.
            self.watch_first_start(number).await;
        }
        if is_stopping {
            return;
        }
        if is_outdated && !is_dead {
            log::info!("restarting task {}, which a release before 0.2.0 has started", task.id());
            self.interrupt(&task).await;
        } else if let Some(running) = self.running.get_mut(&number) {
            running.resume_health_checks();
        }
    }

    /// Takes over the first import that the task's last process has left, if there is one.
    async fn adopt_imports(&self, task: &TaskFile, is_alive: bool) {
        if task.order.notes_imports {
            let (imports, adopted) = (self.context.imports.clone(), task.clone());
            let folder = self.context.tasks.folder(task.number());
            helpers::unblock(move || imports.adopt(adopted, &folder, is_alive)).await;
            self.follow_import(task.number()).await;
        }
    }

    /// Opens a handle to the first process of a task that an earlier runner has started, and
    /// reconnects the task's network. Returns `None` if the process has gone or cannot be looked
    /// up.
    async fn find_process_and_reconnect(&mut self, task: &TaskFile) -> Option<ProcessHandle> {
        let process = match task.process().open_handle() {
            Ok(process) => process?,
            Err(error) => {
                log::warn!("cannot look for the process of task {}: {error}", task.id());
                return None;
            }
        };
        log::info!("task {} still runs as process {}", task.id(), task.pid);
        let adopted = task.clone();
        if let Err(error) = self.switch.with(move |switch| container::adopt(switch, &adopted)).await
        {
            log::error!("cannot connect the network of task {}: {error}", task.id());
        }
        Some(process)
    }
}
