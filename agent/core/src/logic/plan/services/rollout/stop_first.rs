//! Stops a service's old tasks (replicas) when their replacements cannot start beside them.
//! A task is *up* if it is running and healthy, has finished successfully, or is paused.

use super::{ANY_NODE, ServicePlan};
use crate::logic::plan::services::placement::FreeCapacity;
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeState,
    services::{service::Replicas, task::TaskRecord},
};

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

    /// Stops old `tasks`, in order, to make room for replacements that cannot start beside them. If
    /// a task has to keep running, records the reason for the user.
    ///
    /// At most `stops_max` tasks are stopped. With `allows_one_more_if_down`, a task that is not up
    /// may exceed that limit by one. Stopping it costs no availability, and may free the resources
    /// for which an update is waiting.
    pub(super) fn stop_before_replacing(
        &mut self,
        tasks: &[&'a TaskRecord],
        stops_max: usize,
        allows_one_more_if_down: bool,
        capacity: &FreeCapacity<'a>,
    ) {
        // Most services have nothing to replace, and a copy of `capacity` is as large as the
        // cluster.
        if tasks.is_empty() {
            return;
        }

        let mut capacity = capacity.clone();
        let mut stopped = 0;
        for task in tasks {
            let limit =
                if allows_one_more_if_down && !task.is_up() { stops_max + 1 } else { stops_max };
            if stopped >= limit {
                break;
            }

            // Test whether the replacement would fit once this task has stopped.
            let runs_on_every_node = self.service.spec().replicas == Replicas::EveryNode;
            let only_node = if runs_on_every_node { Some(task.node) } else { ANY_NODE };
            let mut capacity_after_stop = capacity.clone();
            capacity_after_stop.release_task(task);
            // Also treat as free the ports that other services are about to give up in their
            // updates. Otherwise two services that swap ports would wait for each other.
            capacity_after_stop.release_outgoing_ports(task.node, &self.service.name);
            match capacity_after_stop.place(
                &self.service.name,
                self.target_version,
                self.spec(),
                only_node,
            ) {
                // There is no room for the successor, but stopping the task does no harm: the task
                // is not up, and its version is being replaced.
                Err(_) if !task.is_up() && task.version != self.target_version => {
                    self.stop(task);
                    stopped += 1;
                }
                Err(reason) => self.explain_why_not_replaced(task, &reason),
                // Services such as `etcd1`, `etcd2` and `etcd3` need a quorum among themselves.
                // Keep a working task while one of the others is down for its update.
                Ok(_) if task.is_up() && self.quorum_wait_reason.is_some() => {
                    self.wait_reasons.extend(self.quorum_wait_reason.clone())
                }
                Ok(_) if self.input.state.lacks_next_image(task) => {
                    self.explain_why_not_replaced(task, "its node does not have the new image yet")
                }
                Ok(_) => {
                    self.stop(task);
                    capacity = capacity_after_stop;
                    stopped += 1;
                }
            }
        }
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
