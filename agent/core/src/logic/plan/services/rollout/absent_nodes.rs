//! Plans around absent nodes. Such a node keeps the tasks (replicas) that no other node can take
//! over, and its update is postponed until it returns (`state/services/declarations/late_updates.rs`).

use super::{ANY_NODE, ServicePlan, devices, late_command};
use crate::logic::{
    levels,
    plan::{
        PlanInput,
        services::{
            placement::FreeCapacity,
            task_status::{has_finished_for_good, is_pinned_by_sidecar},
        },
    },
    state::Fleet,
};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    services::{
        condition::WaitOwner,
        service::{Replicas, service_of_one_off},
        service_record::{LateStep, Rollout, ServiceRecord},
        task::TaskRecord,
    },
};

/// A wanted task on an absent node.
pub(super) struct AbsentTask<'a> {
    task: &'a TaskRecord,
    /// Whether a task on another node could replace it, if there is room.
    can_move: bool,
}

/// Returns the command that resumes the service's update, if a late node has returned or the update
/// no longer waits for an absent node. Nothing else may be planned for the service before it.
pub(super) fn resume_command(
    input: &PlanInput,
    service: &ServiceRecord,
    fleet: Option<&Fleet>,
) -> Option<Command> {
    let state = input.state;
    let is_due = match service.rollout {
        // A stopped service gets its backup too, because `disco run` may start its new image.
        Rollout::InProgress if state.can_resume_backup(service) => true,
        _ if service.manual_stop.is_some() => false,
        Rollout::Done | Rollout::Stopped(_) if let Some(fleet) = fleet => {
            devices::must_resume(input, service, fleet)
        }
        Rollout::Done => service.late_nodes().any(|(id, late)| {
            late.failure.is_none()
                && state.nodes.get(&id).is_some_and(|node| state.takes_tasks(node))
        }),
        Rollout::InProgress if service.is_suspended() => {
            let clock = input.observed.progress.of(state, service);
            clock.is_some_and(|clock| clock.owner != WaitOwner::AbsentNode)
        }
        Rollout::InProgress | Rollout::Stopped(_) => false,
    };
    is_due.then(|| late_command(service, LateStep::Resume))
}

impl<'a> ServicePlan<'a> {
    /// Returns true if `task` takes no part in the ordinary plan, because its node is absent or gone,
    /// or because the update has failed on that node.
    pub(super) fn try_set_aside(
        &mut self,
        task: &'a TaskRecord,
        is_pinned: bool,
        needs_update: bool,
    ) -> bool {
        let state = self.input.state;
        if has_finished_for_good(state, task) {
            return false;
        }
        // `cleanup_command` deals with the tasks of a node that was removed or is not expected back.
        let Some(node) = state.nodes.get(&task.node) else { return true };
        let is_overdue = self.input.is_lost_too_long(node);
        if is_overdue && !is_pinned && !state.is_expected_back(node) {
            return true;
        }
        if state.is_present(node.id) {
            return self.failed_nodes.contains(&node.id);
        }

        let can_move = if self.runs_on_every_node() {
            false
        } else if is_pinned {
            // The new version may do without the volume.
            needs_update && !is_pinned_by_sidecar(state, task)
        } else if is_overdue {
            true
        } else {
            return false;
        };
        self.absent_tasks.push(AbsentTask { task, can_move });
        true
    }

    /// Reduces `desired` to the number of tasks that the ordinary plan must provide. If the service
    /// has too many replicas, stops those on absent nodes first.
    pub(super) fn discount_tasks_set_aside(&mut self) {
        if self.runs_on_every_node() {
            self.desired = self.desired.saturating_sub(self.failed_nodes.len());
            return;
        }
        // During an update, a replica may have both an old and a new task.
        let present = self.tasks_to_keep.len().max(self.tasks_to_replace.len());
        let needed = self.desired.saturating_sub(present).min(self.absent_tasks.len());
        for surplus in self.absent_tasks.split_off(needed) {
            self.stop(surplus.task);
        }
        self.desired -= needed;
    }

    /// Replaces the tasks of absent nodes, as far as they fit on other nodes. Returns whether it has
    /// replaced any.
    pub(super) fn take_over_absent_tasks(&mut self, capacity: &mut FreeCapacity<'a>) -> bool {
        let count_before = self.absent_tasks.len();
        while let Some(index) = self.absent_tasks.iter().position(|absent| absent.can_move) {
            // With `place.at_most_one`, the task is stopped now, and replaced once its lease is over.
            let first_command = self.commands.len();
            let fits = self.place(capacity, ANY_NODE)
                || (self.spec().is_at_most_one()
                    && self.try_reserve_replica(&mut capacity.clone()));
            if !fits {
                break;
            }
            let task = self.absent_tasks.remove(index).task;
            self.commands.insert(first_command, Command::TaskStop(task.number));
            self.desired += 1;
        }
        self.absent_tasks.len() < count_before
    }

    /// Gives each node on which the update has failed its old version back, once the failed task has
    /// exited.
    pub(super) fn restore_failed_nodes(&mut self, capacity: &mut FreeCapacity<'a>) {
        let state = self.input.state;
        let usual_version = self.target_version;
        for node in self.failed_nodes.clone() {
            let mut tasks = state.tasks.on(node).filter(|task| task.service == self.service.name);
            if !tasks.any(|task| task.should_run || state.is_alive(task)) {
                let old_version = state.version_to_return_to(self.service, node);
                self.target_version = old_version.unwrap_or(self.service.version);
                self.place(capacity, Some(node));
            }
        }
        self.target_version = usual_version;
    }

    /// Records the absent nodes that lack the newest version as late. Returns whether the version
    /// has yet to run anywhere, because of those nodes or of failures on late nodes.
    pub(super) fn postpone_absent_nodes(&mut self) -> bool {
        let state = self.input.state;
        let service = self.service;
        let mut nodes: Vec<NodeId> = if self.runs_on_every_node() {
            state.absent_nodes(service).map(|node| node.id).collect()
        } else {
            self.absent_tasks.iter().map(|absent| absent.task.node).collect()
        };
        if nodes.is_empty() && self.failed_nodes.is_empty() {
            return false;
        }

        let updated = state.updated_nodes(service);
        nodes.retain(|node| !updated.contains(node) && service.late_node(*node).is_none());
        if !nodes.is_empty() && state.allows(levels::LATE_UPDATES) {
            self.commands.push(late_command(service, LateStep::Postpone(nodes)));
        }
        updated.is_empty()
    }

    /// Suspends the update if it only waits for an absent node.
    pub(super) fn suspend_if_idle(&mut self) {
        let PlanInput { state, observed, .. } = *self.input;
        let service = self.service;
        let clock = observed.progress.of(state, service);
        if clock.is_some_and(|clock| clock.owner == WaitOwner::AbsentNode)
            && !service.is_suspended()
            && service_of_one_off(&service.name).is_none()
            && state.allows(levels::LATE_UPDATES)
        {
            self.commands.push(late_command(service, LateStep::Suspend));
        }
    }

    /// Returns the command that records the failure of the update for one node only, if that node is
    /// late or the version is in force elsewhere. `failed_task` is the task to blame, if one is known.
    ///
    /// A service with a single task has no other nodes to protect, and fails as usual.
    pub(super) fn failure_on_late_node(
        &self,
        failed_task: Option<&TaskRecord>,
        reason: &str,
    ) -> Option<Command> {
        let service = self.service;
        service.late_update.as_ref()?;
        let node = failed_task.map(|task| task.node).or_else(|| self.node_in_turn())?;
        let is_late = service.late_node(node).is_some() && !service.spec().has_one_task();
        (is_late || service.has_resumed_rollout())
            .then(|| late_command(service, LateStep::Fail(node, reason.into())))
    }

    /// Returns the node for which the update has been waiting: one whose new task is not up, or else
    /// the next to be updated.
    fn node_in_turn(&self) -> Option<NodeId> {
        let state = self.input.state;
        let service = self.service;
        let not_up = self.tasks_of_newest_version().find(|task| !task.is_up());
        let next = self.tasks_to_replace.iter().copied().min_by_key(|task| self.turn_of(task.node));
        let mut untried = service.late_nodes().filter(|(_, late)| late.failure.is_none());
        let returned = untried.find(|(id, _)| state.is_present(*id)).map(|(id, _)| id);
        not_up.or(next).map(|task| task.node).or(returned)
    }

    /// Returns the key by which nodes take turns in an update. Late nodes go last, so that a bad
    /// version fails on another node, and is rolled back as usual.
    pub(super) fn turn_of(&self, node: NodeId) -> (bool, NodeId) {
        (self.service.late_node(node).is_some(), node)
    }

    pub(super) fn runs_on_every_node(&self) -> bool {
        self.service.spec().replicas == Replicas::EveryNode
    }
}
