//! Decides for each task (replica) of a service whether to keep it, to replace it, or to stop it at
//! once. A task is *up* if it is running and healthy, has finished successfully, or is paused.

use super::{ANY_NODE, ServicePlan};
use crate::logic::{
    plan::{
        PlanInput,
        services::{
            placement::FreeCapacity,
            rebalance,
            task_status::{has_failed, has_finished_for_good, reason_pinned_to_node},
        },
    },
    state::is_out_of_tries,
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeState,
    services::{
        service::Replicas,
        task::{TaskRecord, TaskState},
    },
    volumes::ties::ConstraintKind,
};

impl<'a> ServicePlan<'a> {
    /// Sorts `tasks` into three groups. A task that is fine goes to `tasks_to_keep`. One that has
    /// an old version or must change its node goes to `tasks_to_replace`, and counts as a replica
    /// until its turn comes. One that is of no use any more is stopped at once.
    ///
    /// `is_update_stalled` means that the update has failed or must wait, so old versions are kept.
    pub(super) fn classify_tasks(
        &mut self,
        tasks: Vec<&'a TaskRecord>,
        is_update_stalled: bool,
        capacity: &FreeCapacity<'a>,
    ) {
        let mut capacity_after_moves = None;
        for task in tasks {
            if self.try_leave_to_turn(task) {
                continue;
            }
            // A pinned task needs something on its node, such as a volume. So it never moves, and
            // it waits for a lost node to return.
            let pin_reason = reason_pinned_to_node(self.input.state, task);
            let is_pinned = pin_reason.is_some();
            let must_vacate_node = self.must_vacate_node(task, is_pinned);
            // If a pinned task holds up a drain, tell the user why.
            if must_vacate_node {
                self.wait_reasons.extend(pin_reason);
            }
            let needs_update = !is_update_stalled && task.version != self.service.version;
            if self.try_set_aside(task, is_pinned, needs_update) {
                continue;
            }

            let must_move =
                !is_pinned && (must_vacate_node || self.should_relocate(task, capacity));
            // A task stops without waiting for its turn in three cases:
            // - It has failed, and another version will take its place.
            // - It keeps failing to start here, and can try a better node.
            // - It must move, is down anyway, and its replacement fits elsewhere. That room is then
            //   reserved in `capacity_after_moves`, so that two tasks do not count on the same
            //   room.
            let stops_now = self.is_failed_and_superseded(task, is_update_stalled)
                || (!is_pinned && self.should_retry_on_another_node(task, capacity))
                || (must_move && self.try_move_at_once(task, capacity, &mut capacity_after_moves));
            if stops_now {
                self.stop_at_once(task, capacity);
            } else if must_move || needs_update {
                self.tasks_to_replace.push(task);
            } else {
                self.tasks_to_keep.push(task);
            }
        }
    }

    /// Returns whether `task`, which must move, can stop without waiting for its turn. It can if it
    /// is not up anyway, and there is room for its replacement.
    ///
    /// Reserves that room in `capacity_after_moves`, so that two tasks do not count on the same
    /// space. That is a copy of `capacity`, made on first use.
    fn try_move_at_once(
        &self,
        task: &TaskRecord,
        capacity: &FreeCapacity<'a>,
        capacity_after_moves: &mut Option<FreeCapacity<'a>>,
    ) -> bool {
        if task.is_up() {
            return false;
        }
        self.try_reserve_replica(capacity_after_moves.get_or_insert_with(|| capacity.clone()))
    }

    /// Stops `task`. If its node lacks the memory for two tasks, makes the replacement wait until
    /// `task` has exited.
    fn stop_at_once(&mut self, task: &'a TaskRecord, capacity: &FreeCapacity<'a>) {
        self.stop(task);
        if self.input.state.is_alive(task) && self.holds_needed_memory(task, capacity) {
            self.stopping_predecessors.push(task);
        }
    }

    /// Returns whether the node of an unfinished task should be emptied: it is being drained, is
    /// leaving the cluster, or has long been unable to start tasks. The last reason does not count
    /// for a task that `is_pinned` to the node, or whose service runs on every node.
    fn must_vacate_node(&self, task: &TaskRecord, is_pinned: bool) -> bool {
        let PlanInput { state, observed, now, .. } = *self.input;
        let Some(node) = state.nodes.get(&task.node) else { return false };
        if has_finished_for_good(state, task) {
            return false;
        }
        let can_run_elsewhere = !is_pinned && self.spec().replicas != Replicas::EveryNode;
        let is_node_broken =
            can_run_elsewhere && observed.conditions.must_evacuate(task.node, now.mono);
        node.state == NodeState::Draining || state.is_leaving(node) || is_node_broken
    }

    /// Returns whether an unfinished task belongs on another node, although its present node works.
    fn should_relocate(&self, task: &TaskRecord, capacity: &FreeCapacity<'a>) -> bool {
        if has_finished_for_good(self.input.state, task) {
            return false;
        }

        // Services that join this task's network namespace may have their volumes on another node.
        let node_with_volumes =
            capacity.node_of_sidecar_volumes(&self.service.name, self.target_version, self.spec());
        node_with_volumes.is_some_and(|node| node != task.node)
            || self.belongs_elsewhere(task, capacity)
            || self.should_return_to_current_files(task, capacity)
    }

    /// Returns whether `task` has failed, and should be stopped at once because a task of another
    /// version will take its place. `is_update_stalled` means that the update has failed or must
    /// wait.
    fn is_failed_and_superseded(&self, task: &TaskRecord, is_update_stalled: bool) -> bool {
        let has_newest_version = task.version == self.service.version;
        if is_update_stalled {
            has_newest_version && self.gives_way_to_old_version(task)
        } else {
            !has_newest_version && self.gives_way_to_new_version(task)
        }
    }

    /// Returns whether `new_task` has failed, and can be replaced with the previous version.
    fn gives_way_to_old_version(&self, new_task: &TaskRecord) -> bool {
        let is_falling_back = self.target_version != self.service.version;
        // A task may be filling a new volume, as a database does when it loads a dump. An
        // interruption could leave the data half written.
        let is_importing = || self.input.state.importing_task(&self.service.name).is_some();
        is_falling_back && has_failed(new_task) && !is_importing()
    }

    /// Returns whether `old_task` should stop without waiting for its turn in the update.
    ///
    /// An old task is normally kept in case the new version is worse. That is pointless if the old
    /// task has failed or keeps crashing, and the update does not change its process, as in a
    /// restart.
    fn gives_way_to_new_version(&self, old_task: &TaskRecord) -> bool {
        if !is_out_of_tries(old_task) {
            return false;
        }
        let Some(old_spec) = self.input.state.spec_of(old_task) else { return false };
        // This is true if both specs describe the same process.
        old_task.can_keep_running(old_spec, self.service.spec())
    }

    /// Returns whether `task` keeps failing to start on its node, and can try a better node without
    /// leaving data behind.
    fn should_retry_on_another_node(&self, task: &TaskRecord, capacity: &FreeCapacity<'a>) -> bool {
        let PlanInput { state, observed, now, .. } = *self.input;
        if self.spec().replicas == Replicas::EveryNode || has_finished_for_good(state, task) {
            return false;
        }
        let has_data_on_node = task.started && rebalance::has_node_local_data(state, self.spec());
        !has_data_on_node
            && observed.failed_starts.should_move(task, now.mono)
            && self.has_better_node(capacity)
    }

    /// Returns whether a new task could be placed on a node where it is not likely to fail.
    fn has_better_node(&self, capacity: &FreeCapacity<'a>) -> bool {
        self.node_for_new_task(capacity)
            .is_ok_and(|node| !capacity.is_likely_to_fail_on(&self.service.name, node))
    }

    /// Returns whether `task` should move now to the node that the option `place.node` names, or
    /// back to the node on which its service first ran.
    fn belongs_elsewhere(&self, task: &TaskRecord, capacity: &FreeCapacity<'a>) -> bool {
        let state = self.input.state;
        let spec = self.spec();
        // `ties` computes all placement constraints of the service. Only that of `place.node`
        // matters here.
        let constraints = if spec.named_node().is_some() {
            state.ties(&self.service.name, spec)
        } else {
            Vec::new()
        };
        let named_node =
            constraints.iter().find(|constraint| constraint.kind == ConstraintKind::NamedNode);
        let destination = match named_node {
            // The task is on the named node already.
            Some(named) if named.nodes.contains(&task.node) => None,
            // The named node is mandatory, so the task moves in any case.
            Some(named) if named.is_required => return true,
            // The named node is only preferred. A service with a single replica moves there if that
            // is safe.
            Some(named) if self.desired == 1 => named.nodes.first().copied(),
            // Otherwise, a task that an outage has displaced may return to its first node.
            _ => rebalance::original_node_to_return_to(state, self.service, task),
        };
        destination.is_some_and(|node| self.is_safe_to_move(task, node, capacity))
    }

    /// Returns whether `task` should move to `destination`, a node that its service prefers but
    /// does not require. The task could also stay where it is, so the move must not put the service
    /// at risk.
    fn is_safe_to_move(
        &self,
        task: &TaskRecord,
        destination: NodeId,
        capacity: &FreeCapacity<'a>,
    ) -> bool {
        let PlanInput { state, observed, now, .. } = *self.input;
        let name = &self.service.name;
        if !state.takes_tasks(&state.nodes[&destination]) {
            return false;
        }

        // If the move has begun, go on with it unless the replacement has failed or is late.
        let replacement =
            state.tasks_of(name).find(|other| other.should_run && other.node == destination);
        if let Some(replacement) = replacement {
            return replacement.is_up() || self.may_still_come_up(replacement);
        }
        // Begin a move only for a running task that is not a run-to-completion job. The destination
        // must have been stable for a while, and be the scheduler's choice for a new task.
        task.last_report.state == TaskState::Running
            && !self.assessor.is_job(self.service)
            && observed.stability.is_steady(destination, now.mono)
            && observed.stability.may_rebalance(name)
            && self.node_for_new_task(capacity) == Ok(destination)
    }

    /// Returns the node that a new task would get, or why none fits, without reserving anything.
    fn node_for_new_task(&self, capacity: &FreeCapacity<'a>) -> Result<NodeId, String> {
        capacity.clone().place(&self.service.name, self.target_version, self.spec(), ANY_NODE)
    }

    /// Returns whether `task` should move back to a node that has the current files of its
    /// bind-mounted folder.
    ///
    /// Suppose that the task's node was lost, and the task moved to a node with an incomplete or
    /// outdated copy of the folder. It should return once the first node is back.
    fn should_return_to_current_files(
        &self,
        task: &TaskRecord,
        capacity: &FreeCapacity<'a>,
    ) -> bool {
        let PlanInput { state, observed, now, .. } = *self.input;
        let name = &self.service.name;
        let spec = self.spec();
        let has_current_files = |node: NodeId| state.outdated_folder(spec, node).is_none();
        if has_current_files(task.node) {
            return false;
        }
        let cannot_move = spec.replicas == Replicas::EveryNode
            || self.assessor.is_job(self.service)
            || !rebalance::can_move_safely(state, self.service);
        if cannot_move {
            return false;
        }

        let is_good_destination = |node: NodeId| {
            // The node must have come back after the task was placed (`since_ms` is its last change
            // of state), have stayed up for a while, and have the current files.
            let has_returned_since_placement =
                state.nodes.get(&node).is_some_and(|node| node.since_ms > task.placed_ms);
            has_returned_since_placement
                && observed.stability.is_steady(node, now.mono)
                && has_current_files(node)
        };

        // During a move, the service has one task more than desired. The extra one is the
        // replacement, and is listed last. Go on with the move unless it has failed or is late.
        let mut active_tasks = state.tasks_of(name).filter(|sibling| sibling.should_run);
        if let Some(replacement) = active_tasks.nth(self.desired) {
            return is_good_destination(replacement.node)
                && (replacement.is_up() || self.may_still_come_up(replacement));
        }
        // Begin a move if the scheduler would pick a good node, unless moves are paused because a
        // new task has failed.
        observed.stability.may_rebalance(name)
            && self.node_for_new_task(capacity).is_ok_and(is_good_destination)
    }
}
