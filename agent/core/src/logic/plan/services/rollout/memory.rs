//! Decides whether the nodes have enough free memory for an update to run a new task beside the old
//! ones (the order `start-first`). If not, the update switches to stopping the old tasks first.

use super::ServicePlan;
use crate::logic::{
    levels,
    plan::{PlanInput, services::placement::FreeCapacity},
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeRecord,
    command::Command,
    projects::project::ProjectName,
    services::{service_record::Rollout, task::TaskRecord},
};

/// How long a new leader's updates wait for the nodes to report their memory.
const MEMORY_REPORTED_WITHIN_MS: u64 = 3_000;

/// Returns whether this leader has only just been elected, and some nodes have yet to report their
/// memory to it.
fn awaits_memory_reports(input: &PlanInput) -> bool {
    let PlanInput { state, observed, now, .. } = *input;
    let is_new_leader = now.mono < observed.since + MEMORY_REPORTED_WITHIN_MS;
    let is_unreported =
        |node: &NodeRecord| state.takes_tasks(node) && observed.memory.of(node.id).is_none();
    observed.memory.knows_anything() && is_new_leader && state.servers().any(is_unreported)
}

impl<'a> ServicePlan<'a> {
    /// Returns true if an update must not start a new task beside the old ones now, because the
    /// measured free memory is too little, or the nodes have yet to report it. `only_node` limits
    /// the check to one node.
    ///
    /// If no memory is about to become free, this also adds a command that switches the update to
    /// stopping old tasks first.
    pub(super) fn must_wait_for_memory(
        &mut self,
        capacity: &FreeCapacity<'a>,
        only_node: Option<NodeId>,
    ) -> bool {
        // The check applies only to updates that could switch to stopping first. Any other goes
        // ahead regardless of memory, for example if the user has explicitly chosen `start-first`.
        if !self.may_switch_to_stop_first() {
            return false;
        }
        if awaits_memory_reports(self.input) {
            return true;
        }

        let name = &self.service.name;
        let spec = self.spec();

        // Place the new task on a scratch copy of `capacity`, and check the chosen node's memory.
        let lacks_memory = |capacity: &FreeCapacity<'a>| {
            let chosen = capacity.clone().place(name, self.target_version, spec, only_node);
            chosen
                .is_ok_and(|node| capacity.measured_memory.lacks_memory_for_task(name, spec, node))
        };
        // If it is not known how much memory a task needs, assume that it fits.
        let is_need_known = capacity.measured_memory.bytes_per_task(name, spec).is_some();
        if !is_need_known || !lacks_memory(capacity) {
            return false;
        }

        // Memory is short. A replacement that is under way may free some, and so may the stopping
        // tasks of any service. If neither helps, switch the order.
        if !self.is_replacement_under_way() && lacks_memory(&capacity.after_stopping_tasks_exit()) {
            self.commands.push(Command::ServiceStopFirst {
                service: name.clone(),
                version: self.target_version,
            });
        }
        true
    }

    /// Returns whether one of the service's tasks seems to be in the middle of being replaced:
    /// there is a planned command for the service, or a task that stays is not up yet.
    fn is_replacement_under_way(&self) -> bool {
        !self.commands.is_empty() || self.tasks_to_keep.iter().any(|task| !task.is_up())
    }

    /// Returns whether the user may have explicitly chosen `start-first`. Earlier releases
    /// did not record that, so assume it for a project that such a release has deployed.
    fn user_may_insist_on_start_first(&self) -> bool {
        let script = self.input.state.script_of(&ProjectName::from_full_name(&self.service.name));
        let is_from_earlier_release = match script.and_then(|script| script.deployed()) {
            Some(deployment) => {
                // The oldest deployments have no feature level.
                let level = deployment.feature_level.unwrap_or(0);
                let first_level_with_choice = levels::MEASURED_MEMORY;
                level < first_level_with_choice
            }
            None => false,
        };
        is_from_earlier_release || self.spec().update.insists_on_start_first()
    }

    /// Returns whether the service's update may switch to stopping its old tasks first when memory
    /// is short. The switch must be allowed, and must free memory that a new task can use.
    fn may_switch_to_stop_first(&self) -> bool {
        let state = self.input.state;

        // The switch is off until the whole cluster has been upgraded to a release that has it.
        if !state.allows(levels::MEASURED_MEMORY) {
            return false;
        }

        // Respect a user's explicit choice of `start-first`. Earlier releases did not record that
        // choice, so assume it for the projects that they deployed.
        if self.user_may_insist_on_start_first() {
            return false;
        }

        // `target_version` is the version that new tasks get. It is an older one while the update
        // has failed or must wait.
        let starts_newest_version = self.target_version == self.service.version;
        let is_updating = starts_newest_version && self.service.rollout == Rollout::InProgress;
        // Freed memory is useful only on a node that accepts new tasks, unlike a draining one.
        let would_free_memory = |task: &&TaskRecord| {
            task.version != self.target_version
                && state.is_alive(task)
                && state.nodes.get(&task.node).is_some_and(|node| state.takes_tasks(node))
        };
        is_updating && self.tasks_to_replace.iter().any(would_free_memory)
    }
}
