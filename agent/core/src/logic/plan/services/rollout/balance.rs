//! Spreads a service's tasks (replicas) evenly over the nodes, and stops surplus tasks.
//! A task is *up* if it is running and healthy, has finished successfully, or is paused.

use super::{ANY_NODE, COMMANDS_PER_PLAN, ServicePlan};
use crate::logic::plan::{
    PlanInput,
    cluster::manager_score::ZONE,
    services::{placement::FreeCapacity, rebalance},
};
use disco_model::{
    base::ids::NodeId,
    services::{
        service_record::Rollout,
        task::{TaskRecord, TaskState},
    },
};
use std::{cmp::Reverse, collections::BTreeMap};

impl<'a> ServicePlan<'a> {
    /// Rebalances an unevenly spread service by starting an extra task on a node that has too few.
    /// A later plan stops the surplus task on the crowded node. Returns whether it placed a task.
    pub(super) fn try_rebalance(&mut self, capacity: &mut FreeCapacity<'a>) -> bool {
        let PlanInput { state, observed, now, .. } = *self.input;
        let is_idle = self.commands.is_empty()
            && self.tasks_to_replace.is_empty()
            && self.tasks_to_keep.len() == self.desired;
        if !is_idle {
            return false;
        }
        let is_uneven = rebalance::most_crowded_node(state, self.service, None).is_some();
        if !is_uneven || !rebalance::can_move_safely(state, self.service) {
            return false;
        }

        // Choose among the nodes that have been stable for a while.
        let mut stable_capacity = capacity.clone();
        for &node in state.nodes.ids_of_servers_and_devices() {
            if !observed.stability.is_steady(node, now.mono) {
                stable_capacity.exclude_node(node);
            }
        }
        let Ok(node) =
            stable_capacity.place(&self.service.name, self.target_version, self.spec(), ANY_NODE)
        else {
            return false;
        };
        self.improves_balance(node)
            && self.is_safe_to_rebalance_to(node, capacity)
            && self.place(capacity, Some(node))
    }

    /// Returns whether moving a task to `new_node` would even out the service. The node that would
    /// lose a task must have at least two more than `new_node`, so that tasks cannot move back and
    /// forth.
    fn improves_balance(&self, new_node: NodeId) -> bool {
        let tasks = &self.tasks_to_keep;
        let Some(index) = self.index_of_task_to_stop_first(tasks, Some(new_node)) else {
            return false;
        };
        let count_on = |node: NodeId| tasks.iter().filter(|task| task.node == node).count();
        count_on(tasks[index].node) >= count_on(new_node) + 2
    }

    /// Returns whether all of the service's tasks are running, and a new one is likely to work on
    /// `node`. Rebalancing is optional, so it takes no risks.
    fn is_safe_to_rebalance_to(&self, node: NodeId, capacity: &FreeCapacity<'a>) -> bool {
        let input = self.input;
        let name = &self.service.name;
        let is_running = |task: &&TaskRecord| {
            task.last_report.state == TaskState::Running && input.is_node_alive(task.node)
        };
        if !self.tasks_to_keep.iter().all(is_running) || capacity.is_likely_to_fail_on(name, node) {
            return false;
        }

        // The node must meet even those placement constraints that are only preferences.
        let constraints = input.state.ties(name, self.spec());
        constraints.iter().all(|constraint| constraint.nodes.contains(&node))
            && !capacity.measured_memory.lacks_memory_for_task(name, self.spec(), node)
            && input.observed.stability.may_rebalance(name)
    }

    /// Returns the extra task that was started to rebalance the service, as long as it has not come
    /// up. No flag marks such a task, so it is recognized by the circumstances.
    fn pending_rebalance_task(&self) -> Option<&'a TaskRecord> {
        // It is the newest task, and the only one that is not up.
        let tasks = &self.tasks_to_keep;
        let newest = *tasks.iter().max_by_key(|task| task.number)?;
        let is_starting = !newest.started && !newest.is_up();
        let are_others_up = tasks.iter().all(|task| task.number == newest.number || task.is_up());
        if !is_starting || !are_others_up {
            return None;
        }

        // The service has one task too many, although no update is running.
        if tasks.len() != self.desired + 1 || self.service.rollout != Rollout::Done {
            return None;
        }
        let is_uneven_without_it =
            rebalance::most_crowded_node(self.input.state, self.service, Some(newest)).is_some();
        is_uneven_without_it.then_some(newest)
    }

    /// Returns whether the service may have more tasks than desired for now.
    pub(super) fn must_keep_surplus(&self) -> bool {
        // After a failed update, a task that is importing data into a new volume must not be
        // stopped for being unready.
        let has_update_failed = matches!(self.service.rollout, Rollout::Stopped(_));
        if has_update_failed && self.input.state.importing_task(&self.service.name).is_some() {
            return true;
        }

        // An extra task that was started for rebalancing gets time to come up.
        self.pending_rebalance_task().is_some_and(|task| self.may_still_come_up(task))
    }

    /// Stops tasks until no more than the desired number remain.
    pub(super) fn drop_surplus(&mut self) {
        let mut remaining = self.tasks_to_keep.clone();
        while remaining.len() > self.desired && self.commands.len() < COMMANDS_PER_PLAN {
            let Some(index) = self.index_of_task_to_stop_first(&remaining, None) else { return };
            self.stop(remaining.remove(index));
        }
    }

    /// Returns the index of the task to stop first when the service has too many: a task that is
    /// not up, or else the newest task in the fullest zone and node.
    ///
    /// With `extra_task_node`, the choice is made as if one more task already ran on that node.
    fn index_of_task_to_stop_first(
        &self,
        tasks: &[&TaskRecord],
        extra_task_node: Option<NodeId>,
    ) -> Option<usize> {
        let state = self.input.state;
        let spreads_over_zones = self.service.spec().spread_zones == Some(true);
        let zone_of = |node: NodeId| {
            if spreads_over_zones { state.nodes.get(&node)?.labels.get(ZONE) } else { None }
        };
        let mut count_by_node = BTreeMap::new();
        let mut count_by_zone = BTreeMap::new();
        for node in tasks.iter().map(|task| task.node).chain(extra_task_node) {
            *count_by_node.entry(node).or_insert(0) += 1;
            *count_by_zone.entry(zone_of(node)).or_insert(0) += 1;
        }

        // A service with one replica prefers the node on which it first ran, to keep its address.
        let original_nodes = state.homes(&self.service.name, self.spec());
        let keep_priority = |task: &TaskRecord| {
            let is_on_original_node = self.desired == 1 && original_nodes.contains(&task.node);
            (
                task.is_up(),
                Reverse(count_by_zone[&zone_of(task.node)]),
                Reverse(count_by_node[&task.node]),
                is_on_original_node,
                Reverse(task.number),
            )
        };
        (0..tasks.len()).min_by_key(|index| keep_priority(tasks[*index]))
    }
}
