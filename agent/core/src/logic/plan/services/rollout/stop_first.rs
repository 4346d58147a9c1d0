//! Stops a service's old tasks (replicas) when their replacements cannot start beside them.
//! A task is *up* if it is running and healthy, has finished successfully, or is paused.

use super::{ANY_NODE, ServicePlan};
use crate::logic::{
    plan::{PlanInput, services::placement::FreeCapacity},
    state::{Assessor, TurnBackup},
};
use disco_model::{
    base::{ids::NodeId, limits::DEVICE_BACKUP_WAIT_MS},
    cluster::node::NodeState,
    command::Command,
    services::{service_record::ServiceRecord, task::TaskRecord},
    volumes::volume::VolumeChange,
};

/// How many old tasks may be stopped now.
#[derive(Clone, Copy)]
pub(super) enum StopLimit {
    AtMost(usize),
    /// Only one task, and only if it is not up. Stopping such a task costs no availability.
    OneIfDown,
}

impl StopLimit {
    /// Returns whether `task` may stop, after `stopped` other tasks have.
    fn allows(self, task: &TaskRecord, stopped: usize) -> bool {
        match self {
            StopLimit::AtMost(stops_max) => stopped < stops_max,
            StopLimit::OneIfDown => stopped == 0 && !task.is_up(),
        }
    }
}

impl<'a> ServicePlan<'a> {
    /// Whether a new replica will fit beside the old replicas once all stopping tasks have exited.
    /// If so, no old replica needs to stop first.
    pub(super) fn fits_once_stopping_tasks_exit(
        &self,
        capacity: &FreeCapacity<'a>,
        only_node: Option<NodeId>,
    ) -> bool {
        self.start_first
            && capacity
                .after_stopping_tasks_exit()
                .place(&self.service.name, self.target_version, self.spec(), only_node)
                .is_ok()
    }

    /// Stops old `tasks`, in order and up to `limit`, to make room for replacements that cannot
    /// start beside them. If a task has to keep running, records the reason for the user.
    pub(super) fn stop_before_replacing(
        &mut self,
        tasks: &[&'a TaskRecord],
        limit: StopLimit,
        capacity: &FreeCapacity<'a>,
    ) {
        // Avoid the expensive clone below in the usual case.
        if tasks.is_empty() {
            return;
        }

        let mut capacity = capacity.clone();
        let mut stopped = 0;
        for task in tasks {
            if !limit.allows(task, stopped) {
                break;
            }
            match self.capacity_after_replacing(task, &capacity) {
                Ok(remaining) => {
                    if self.try_stop(task) {
                        capacity = remaining;
                        stopped += 1;
                    }
                }
                // The replacement does not fit, but an outdated task that is down is of no use.
                Err(_) if !task.is_up() && task.version != self.target_version => {
                    self.stop(task);
                    stopped += 1;
                }
                Err(reason) => self.explain_why_not_replaced(task, &reason),
            }
        }
    }

    /// Returns what would be left of `capacity` if `task` stopped and its replacement were placed.
    ///
    /// # Errors
    /// Why the replacement would not fit even then.
    fn capacity_after_replacing(
        &self,
        task: &'a TaskRecord,
        capacity: &FreeCapacity<'a>,
    ) -> Result<FreeCapacity<'a>, String> {
        let mut remaining = capacity.clone();
        remaining.release_replaced_task(task);
        // Also treat as free the ports that other services are about to give up in their updates.
        // Otherwise two services that swap ports would wait for each other.
        remaining.release_outgoing_ports(task.node, &self.service.name);

        let only_node = if self.runs_on_every_node() { Some(task.node) } else { ANY_NODE };
        remaining.place(&self.service.name, self.target_version, self.spec(), only_node)?;
        Ok(remaining)
    }

    /// Stops an old `task` and returns true, unless it must keep running for now. In that case,
    /// records the reason for the user.
    fn try_stop(&mut self, task: &TaskRecord) -> bool {
        // Services such as `etcd1`, `etcd2` and `etcd3` need a quorum among themselves. Keep a
        // working task while one of the others is down for its update.
        if task.is_up()
            && let Some(reason) = &self.quorum_wait_reason
        {
            self.wait_reasons.push(reason.clone());
            return false;
        }
        if self.input.state.lacks_next_image(task) {
            self.explain_why_not_replaced(task, "its node does not have the new image yet");
            return false;
        }
        if self.waits_for_backup_in_turn(task.node, Some(task)) {
            return false;
        }
        self.stop(task);
        true
    }

    /// Whether `node` must wait with its update until its own volumes are backed up. Requests these
    /// backups if necessary. `old_task` is the task that would be replaced.
    pub(super) fn waits_for_backup_in_turn(
        &mut self,
        node: NodeId,
        old_task: Option<&TaskRecord>,
    ) -> bool {
        let (service, version) = (self.service, self.target_version);
        let reason = backups_in_turn(
            self.input,
            self.assessor,
            service,
            version,
            node,
            old_task,
            &mut self.commands,
        );
        self.wait_reasons.extend(reason.clone());
        reason.is_some()
    }

    /// Records in `self.wait_reasons` the `reason` why an old task is not being replaced now. On a
    /// draining node, each such task gets its own message.
    fn explain_why_not_replaced(&mut self, task: &TaskRecord, reason: &str) {
        let node =
            self.input.state.nodes.get(&task.node).filter(|node| node.state == NodeState::Draining);
        match node {
            Some(node) => self.wait_reasons.push(format!(
                "node {} is draining, but task {}.{} cannot move to another node: {reason}",
                node.name, task.service, task.number.0
            )),
            // Record only the first reason, because the reasons for the other tasks are similar.
            None if self.wait_reasons.is_empty() => self.wait_reasons.push(reason.to_owned()),
            None => {}
        }
    }
}

/// Returns a message if `node` must wait for the backups of its own volumes before it gets `version` of
/// `service`, and adds the requests for these backups to `commands`.
pub(super) fn backups_in_turn(
    input: &PlanInput,
    assessor: &Assessor,
    service: &ServiceRecord,
    version: u64,
    node: NodeId,
    old_task: Option<&TaskRecord>,
    commands: &mut Vec<Command>,
) -> Option<String> {
    // A node that returns to an older version after a failure must not wait.
    if version != service.version {
        return None;
    }
    // The wait counts towards the update's deadline, so it must not use that up.
    let limit_ms = DEVICE_BACKUP_WAIT_MS.min(assessor.deadline_ms(service) / 2);
    let mut reason = None;
    for (name, backup) in input.state.backups_in_turn(service, version, node, old_task) {
        if let TurnBackup::Running(since_ms) = backup
            && input.waited_ms(since_ms) >= limit_ms
        {
            continue;
        }
        reason.get_or_insert_with(|| format!("volume {name} is being backed up first"));
        if matches!(backup, TurnBackup::Needed) {
            let change =
                VolumeChange::BackUpInTurn { name, service: service.name.clone(), version };
            commands.push(Command::Volume(change));
        }
    }
    reason
}
