//! Places and updates the tasks of a service that runs one replica on every node.
//! A task is *up* if it is running and healthy, has finished successfully, or is paused.

use super::{PREDECESSOR_STILL_RUNS, ServicePlan, stop_first::StopLimit};
use crate::logic::plan::services::placement::FreeCapacity;
use disco_model::{
    base::ids::NodeId, cluster::node::NodeRecord, command::Command, services::task::TaskRecord,
};

impl<'a> ServicePlan<'a> {
    /// Plans a service that runs one replica on each eligible node. Nodes without a task get one at
    /// once. Old tasks are replaced on at most `update.parallel` nodes at a time.
    pub(super) fn plan_every_node(&mut self, capacity: &mut FreeCapacity<'a>) {
        let state = self.input.state;
        let spec = self.service.spec();
        let mut eligible: Vec<&NodeRecord> = state
            .nodes
            .servers_and_devices()
            .filter(|node| state.takes_tasks(node) && state.may_run(node, &self.service.name, spec))
            .collect();
        self.stop_tasks_outside(&eligible);
        self.restore_failed_nodes(capacity);
        eligible.retain(|node| !self.failed_nodes.contains(&node.id));
        eligible.sort_by_key(|node| self.turn_of(node.id));

        // "Current" tasks are those that stay. "Old" tasks still run, but are due for replacement.
        let mut current_tasks = self.tasks_to_keep.clone();
        let mut old_tasks = self.tasks_to_replace.clone();
        current_tasks.sort_by_key(|task| task.node);
        old_tasks.sort_by_key(|task| task.node);

        // Count the replacements in progress. Each is in one of three stages:
        // - The old task has been told to stop (`stopping_predecessors`).
        // - It has exited, and its files await the new task (`ended_predecessors`).
        // - The new task is placed, but is not up yet (`not_up`).
        let not_up = current_tasks.iter().filter(|task| !task.is_up()).count();
        let mut in_progress =
            not_up + self.stopping_predecessors.len() + self.ended_predecessors.len();
        for node in &eligible {
            let current = tasks_on_node(&current_tasks, node.id);
            let old = tasks_on_node(&old_tasks, node.id);
            for surplus in current.iter().skip(1) {
                self.stop(surplus);
            }
            if let Some(task) = current.first() {
                // The node has its new task. Once that is up, the old ones can go.
                if task.is_up() {
                    old.iter().for_each(|old_task| self.stop(old_task));
                }
            } else if let Some(old_task) = old.first() {
                // The node has only an old task. Replace it if `update.parallel` allows.
                if in_progress < self.max_parallel_replacements() {
                    in_progress += 1;
                    self.replace_on_same_node(old_task, capacity);
                }
            } else if self.stopping_predecessors.iter().any(|task| task.node == node.id) {
                // The node's old task must exit before the new one may start.
                self.wait_reasons.push(PREDECESSOR_STILL_RUNS.into());
            } else {
                in_progress += 1;

                // The node has no task, so it gets one regardless of `update.parallel`.
                self.place(capacity, Some(node.id));
            }
        }
    }

    /// Stops the tasks that are not on one of the `eligible` nodes, which are sorted by id.
    fn stop_tasks_outside(&mut self, eligible: &[&NodeRecord]) {
        for task in self.tasks_to_keep.iter().chain(&self.tasks_to_replace) {
            if eligible.binary_search_by_key(&task.node, |node| node.id).is_err() {
                self.commands.push(Command::TaskStop(task.number));
            }
        }
    }

    /// Begins to replace `old_task` on its own node. With the update order `start-first`, starts
    /// the new task beside the old one if it fits, and waits if it may fit soon. Otherwise stops
    /// the old task, and a later plan places the new one.
    pub(super) fn replace_on_same_node(
        &mut self,
        old_task: &'a TaskRecord,
        capacity: &mut FreeCapacity<'a>,
    ) {
        let only_node = Some(old_task.node);
        // Wait if the node's measured free memory is too little for both tasks, or not known yet.
        if self.start_first && self.must_wait_for_memory(capacity, only_node) {
            return;
        }
        let fits_beside_old = self.start_first
            && capacity
                .clone()
                .place(&self.service.name, self.target_version, self.spec(), only_node)
                .is_ok();
        if fits_beside_old {
            self.place(capacity, only_node);
            return;
        }

        // Wait if other tasks are already stopping, and will release enough of their reservations
        // and ports.
        if self.fits_once_stopping_tasks_exit(capacity, only_node) {
            return;
        }

        self.stop_before_replacing(&[old_task], StopLimit::AtMost(1), capacity);
    }
}

/// Returns those of `tasks`, which must be sorted by node, that are on `node`.
fn tasks_on_node<'s, 'a>(tasks: &'s [&'a TaskRecord], node: NodeId) -> &'s [&'a TaskRecord] {
    let start = tasks.partition_point(|task| task.node < node);
    let end = tasks.partition_point(|task| task.node <= node);
    &tasks[start..end]
}
