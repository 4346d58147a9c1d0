//! Decides whether the measured memory lets an update run a new task beside the old ones.

use super::ServicePlan;
use crate::logic::{
    kinds,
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

impl<'a> ServicePlan<'a> {
    /// Returns true if an update must not start a task beside the old ones now, for lack of memory.
    /// Unless memory is about to become free, it also changes the order of the update.
    pub(super) fn hold_back_for_memory(
        &mut self,
        room: &FreeCapacity<'a>,
        among: Option<NodeId>,
    ) -> bool {
        let PlanInput { state, observed, now, .. } = *self.input;
        let name = &self.service.name;
        let spec = self.spec();
        let frees_memory = |task: &&TaskRecord| {
            task.version != self.target
                && state.is_alive(task)
                && state.nodes.get(&task.node).is_some_and(|node| state.takes_tasks(node))
        };
        // A version of an earlier release does not say whether its `start-first` was written.
        let in_force = state.script_of(&ProjectName::of(name)).and_then(|script| script.in_force());
        if !state.allows(kinds::MEASURED_MEMORY)
            || in_force.is_some_and(|set| set.kind < Some(kinds::MEASURED_MEMORY))
            || spec.update.insists_on_start_first()
            || self.target != self.service.version
            || self.service.roll != Rollout::InProgress
            || !self.leaves.iter().any(frees_memory)
        {
            return false;
        }

        let is_short = |room: &FreeCapacity<'a>| {
            let node = room.clone().place(name, self.target, spec, among);
            node.is_ok_and(|node| room.measured.is_short(name, spec, node))
        };
        let is_unreported =
            |node: &NodeRecord| state.takes_tasks(node) && observed.memory.of(node.id).is_none();
        if observed.memory.knows_anything()
            && now.mono < observed.since + MEMORY_REPORTED_WITHIN_MS
            && state.nodes.values().any(is_unreported)
        {
            return true;
        }

        if room.measured.need(name, spec).is_none() || !is_short(room) {
            return false;
        }

        // A replacement in progress will free memory when its old task stops.
        let is_replacing = !self.commands.is_empty() || self.stays.iter().any(|task| !task.is_up());
        if !is_replacing && is_short(&room.after_ends()) {
            self.commands
                .push(Command::ServiceStopFirst { service: name.clone(), version: self.target });
        }
        true
    }
}
