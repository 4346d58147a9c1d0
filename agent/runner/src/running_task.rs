//! The in-memory state of a running task (one replica of a service) in the runner, the process that
//! starts and stops this node's tasks. The runner reports this state to Disco's daemon.

use super::{
    cgroups::pause,
    health::check::Checks,
    record::{StopRequest, TaskFile},
    setup::first_start::NewVolumeWatch,
    setup::ports::ReservedPorts,
};
use async_channel::Sender;
use disco_model::{
    base::cow_arc::CowArc,
    network::table::NetworkAttachment,
    services::task::{TaskEvent, TaskNumber},
};
use disco_os::helpers;
use std::{collections::BTreeMap, path::Path};

/// How to report a task that has no health check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WithoutHealthCheck {
    Ready,
    NotReadyYet,
}

pub(super) struct RunningTask {
    /// The record with which this runner has started or found the task, shared with its watcher.
    /// Only the record on disk shows a later stop or exit.
    pub record: CowArc<TaskFile>,
    pub ports: BTreeMap<u16, u16>,
    /// The TCP ports on which the task listens in its own network, once they are known.
    pub listening: Option<Vec<u16>>,
    /// See `TaskEvent::FileWritten`.
    pub written_file: Option<String>,
    pub pid: u32,
    /// Kept here, because reading the records at each test of the disks would take much more
    /// memory.
    pub written_mounts: Option<crate::storage::disk_report::WritableMounts>,
    pub cgroup: Option<String>,
    pub stop: Sender<StopRequest>,
    /// A message on this channel reports that the task's links (its connections to other services)
    /// are open. The task's program waits for that message before it starts. `None`: it was sent.
    network_ready: Option<Sender<()>>,
    /// `None`: the task has no health check.
    pub checks: Option<Checks>,
    /// Carries out the last `TaskCall::Probe`. Dropping it closes its connections.
    pub probe: Option<smol::Task<()>>,
    /// Set while the task is in its first start on a new volume.
    pub first_start: Option<NewVolumeWatch>,
    /// Forget the task as soon as it has ended.
    pub delete_record_on_exit: bool,
    pub is_stopping: bool,
    /// The numbers of its volumes.
    volumes: Vec<u64>,
    /// The daemon has paused the task.
    is_paused: bool,
    /// The volumes whose backups keep the task paused.
    paused_for_backups: Vec<u64>,
    /// Whether `disco exec` or `disco run` has asked to run a program in the task's environment.
    pub has_exec_request: bool,
    /// The task's program has started. Until then, a container still has the node's root file
    /// system.
    pub has_begun: bool,
    /// It was found without a process, as after a power cut, and its end is still to be reported.
    pub is_found_dead: bool,
    /// See `TaskOrder::inherits_data`.
    copies_predecessor_files: bool,
    network_attachment: Option<NetworkAttachment>,
    /// The task whose network it shares, and how it is stopped when that one has ended.
    network_owner: Option<(TaskNumber, StopRequest)>,
    _reserved: ReservedPorts,
}

impl RunningTask {
    /// Creates the runner's in-memory state for a task from `task`, its record on disk.
    ///
    /// A message on `stop` stops the task. A message on `network_ready` lets its program start.
    /// `reserved` keeps its ports on the node bound. `has_begun` says whether its program has
    /// started already.
    pub(crate) fn new(
        task: &CowArc<TaskFile>,
        stop: Sender<StopRequest>,
        network_ready: Sender<()>,
        reserved: ReservedPorts,
        has_begun: bool,
    ) -> RunningTask {
        RunningTask {
            record: task.clone(),
            network_owner: network_owner_of(task),
            network_attachment: task.attachment(),
            ports: task.ports.clone(),
            listening: None,
            written_file: None,
            written_mounts: crate::storage::disk_report::WritableMounts::of(task),
            pid: task.pid,
            cgroup: task.cgroup.clone(),
            stop,
            network_ready: Some(network_ready),
            checks: None,
            probe: None,
            first_start: None,
            delete_record_on_exit: false,
            is_stopping: task.stopping.is_some(),
            volumes: task.order.volumes.clone(),
            is_paused: false,
            paused_for_backups: Vec::new(),
            has_exec_request: false,
            has_begun,
            is_found_dead: false,
            // A new container may have to copy files from the container that it replaces.
            copies_predecessor_files: task.order.inherits_data(),
            _reserved: reserved,
        }
    }

    /// Builds the event that reports the task's current state to the daemon. The task is ready once
    /// its program has started and its health check has passed. For a task without a health check,
    /// `default` says whether to report it as ready.
    pub(crate) fn status_event(&self, default: WithoutHealthCheck) -> TaskEvent {
        // The task's process was lost, as in a power cut, and the runner is still cleaning up.
        // Report `Building`, the only event that means "neither up nor ended". After `Up`, the
        // daemon would restart the task without waiting for the services that it depends on.
        if self.is_found_dead {
            return TaskEvent::Building;
        }
        // Nor is a container up while it still copies the files of the container that it replaces.
        if self.copies_predecessor_files && !self.has_begun {
            return TaskEvent::Building;
        }
        let is_healthy = match &self.checks {
            Some(checks) => checks.passed,
            None => default == WithoutHealthCheck::Ready,
        };
        TaskEvent::Up {
            pid: self.pid,
            ports: self.ports.clone(),
            ready: self.has_begun && is_healthy,
            // The settings by which the daemon judges the results of the health check, if there is
            // one.
            limits: self.checks.as_ref().map(Checks::limits),
            // How the task is connected to the network.
            attachment: self.network_attachment,
        }
    }

    /// Starts or resumes the task's health checks, if it has any.
    pub(crate) fn resume_health_checks(&mut self) {
        if let Some(checks) = &mut self.checks {
            checks.start_or_resume();
        }
    }

    fn suspend_health_checks(&mut self) {
        if let Some(checks) = &mut self.checks {
            checks.suspend();
        }
    }

    /// Asks the task to stop. If the channel is full, the request is dropped, because several stop
    /// requests are already waiting.
    pub(crate) fn stop(&mut self, request: StopRequest) {
        self.network_owner = None;
        self.is_stopping = true;
        // An unanswered probe must not prolong the drain.
        self.probe = None;
        self.suspend_health_checks();
        let _ = self.stop.try_send(request);
        // The task may still be waiting for its network. The stop request is handled only
        // after the program has started, so let the program start now.
        self.let_program_start();
    }

    /// Stops the task if it shares the network of `ended`, because the next run of that task gets a
    /// new network.
    pub(crate) fn stop_if_sharing_network_of(&mut self, ended: TaskNumber) {
        if let Some((_, request)) = self.network_owner.take_if(|(owner, _)| *owner == ended) {
            self.stop(request);
        }
    }

    /// Lets the task's program start. Normally called when the task's links are open.
    pub(crate) fn let_program_start(&mut self) {
        if let Some(network_ready) = self.network_ready.take() {
            // If the channel is closed, the message is no longer needed.
            let _ = network_ready.try_send(());
        }
    }

    /// Pauses (`on`) or resumes the task at the daemon's request. While one of the task's volumes
    /// is being backed up, the task stays paused until the backup no longer needs the pause.
    pub(crate) async fn pause(&mut self, number: TaskNumber, on: bool) {
        self.is_paused = on;
        if self.paused_for_backups.is_empty() {
            self.freeze(number, on).await;
        }
    }

    /// Ends any pause before the task is signalled, because a paused task would not handle the
    /// signal.
    pub(crate) async fn resume(&mut self, number: TaskNumber) {
        if self.is_paused || !self.paused_for_backups.is_empty() {
            self.freeze(number, false).await;
        }
    }

    /// Pauses or resumes the task's processes, and returns whether that succeeded. The work is done
    /// on a helper thread, because the kernel must visit every process of the task, and a task may
    /// have very many.
    async fn freeze(&mut self, number: TaskNumber, should_pause: bool) -> bool {
        // Suspend the health checks, because a paused task cannot answer them.
        if should_pause {
            self.suspend_health_checks();
        }
        let pid = self.pid;
        let cgroup = self.cgroup.clone();
        let result = helpers::unblock(move || {
            pause::pause(pid, cgroup.as_deref().map(Path::new), should_pause)
        })
        .await;
        if let Err(error) = &result {
            let action = if should_pause { "pause" } else { "resume" };
            log::warn!("cannot {action} task {}: {error}", number.0);
        }
        if !should_pause {
            self.resume_health_checks();
        }
        result.is_ok()
    }
}

/// Pauses the `tasks` that use `volume`, so that a backup can read files that do not change.
/// Returns whether all of their processes have stopped.
pub(super) async fn pause_for_backup(
    tasks: &mut BTreeMap<TaskNumber, Box<RunningTask>>,
    volume: u64,
) -> bool {
    let mut have_all_stopped = true;
    for (number, task) in tasks.iter_mut().filter(|(_, task)| task.volumes.contains(&volume)) {
        task.paused_for_backups.push(volume);
        // The daemon may have paused the task already, for another reason.
        if !task.is_paused {
            have_all_stopped &= task.freeze(*number, true).await;
        }
        // Programs of `disco exec` are outside the task's cgroup, but can write to the volume too.
        if let Some(group) = task.cgroup.clone() {
            have_all_stopped &=
                helpers::unblock(move || pause::freeze_exec_programs_and_wait(Path::new(&group)))
                    .await;
        }
    }
    have_all_stopped
}

/// Resumes the `tasks` that use `volume`, after a backup has read its files. Returns whether all of
/// them had been paused for the backup, and could be resumed.
pub(super) async fn resume_after_backup(
    tasks: &mut BTreeMap<TaskNumber, Box<RunningTask>>,
    volume: u64,
) -> bool {
    let mut is_success = true;
    for (number, task) in tasks.iter_mut().filter(|(_, task)| task.volumes.contains(&volume)) {
        // A task that started during the backup was never paused, and may have changed the files.
        is_success &= task.paused_for_backups.contains(&volume);
        task.paused_for_backups.retain(|other| *other != volume);
        // The backup of another volume may still need the pause.
        if !task.paused_for_backups.is_empty() {
            continue;
        }

        // Thaw the task (`freeze` with `false`), unless the daemon has paused it for another
        // reason.
        if !task.is_paused {
            is_success &= task.freeze(*number, false).await;
        }
        // Programs of `disco exec` have their own cgroups, which the backup has frozen too. Thaw
        // them in any case.
        if let Some(group) = task.cgroup.clone() {
            helpers::unblock(move || pause::thaw_exec_programs(Path::new(&group))).await;
        }
    }
    is_success
}

/// If `task` shares the network namespace of another task, it must stop when that task exits.
/// Returns the other task's number, and the stop request to send then. Returns `None` if `task`
/// shares no network, or is stopping already.
fn network_owner_of(task: &TaskFile) -> Option<(TaskNumber, StopRequest)> {
    let owner = task.order.shares_network_with?;
    if task.stopping.is_some() {
        return None;
    }
    let failure = Some("the task whose network it shares has exited".into());
    Some((owner, StopRequest { failure, ..task.declared_stop() }))
}
