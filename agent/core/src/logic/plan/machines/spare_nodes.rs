//! Finds the machines whose tasks would all fit on the other nodes, and remembers how many machines
//! were needed lately.

use crate::logic::{
    plan::{
        peak::RecentPeak,
        services::{placement::FreeCapacity, task_status::has_finished_for_good},
    },
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeRecord,
    machines::{instance::InstanceDesired, load::NodeRange},
    services::{
        service::{Replicas, Reservation, RestartPolicy},
        task::TaskRecord,
    },
};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default)]
pub(in crate::logic::plan) struct MachinesNeeded {
    pub(in crate::logic::plan) peak: RecentPeak,
    pub(in crate::logic::plan) last_estimate: Option<LastEstimate>,
}

/// What the state had when [`MachinesNeeded::watch`] last searched it for spare machines.
#[derive(Clone, Copy, Debug)]
pub(in crate::logic::plan) struct LastEstimate {
    pub(in crate::logic::plan) at: u64,
    range: NodeRange,
    /// The number of machines that took tasks.
    pub(in crate::logic::plan) schedulable_machines: u32,
}

impl MachinesNeeded {
    /// Estimates how many machines the tasks need, and records that number in `peak`. Autoscaling
    /// removes a machine only if all recent estimates were below the current number of machines.
    pub(in crate::logic::plan) fn watch(&mut self, state: &State, now: u64) {
        let Some(range) = state.settings.nodes else {
            // Autoscaling is off.
            *self = MachinesNeeded::default();
            return;
        };
        let count = schedulable_machines(state).count() as u32;

        // Discard the last estimate if the range has changed or the cluster has grown. All machines
        // then count as needed, which restarts the wait before scaling down.
        let last_estimate = self
            .last_estimate
            .filter(|last| last.range == range && last.schedulable_machines >= count);

        // An estimate simulates placing all tasks again, so make one only now and then.
        let interval_ms = (range.down_after_ms / 10).min(10_000);
        if let Some(last) = last_estimate
            && last.schedulable_machines == count
            && now < last.at + interval_ms
        {
            return;
        }

        let may_shrink = last_estimate.is_some() && state.servers().count() > range.min as usize;
        let spare = if may_shrink { spare_nodes(state, |_| true).len() as u32 } else { 0 };
        self.peak.record(count - spare, now, range.down_after_ms);
        self.last_estimate = Some(LastEstimate { at: now, range, schedulable_machines: count });
    }
}

/// The nodes of the cluster's machines that take tasks.
pub(super) fn schedulable_machines(state: &State) -> impl Iterator<Item = &NodeRecord> {
    let running = state.machines().filter(|machine| machine.desired == InstanceDesired::Running);
    running
        .filter_map(|machine| state.nodes.get(&machine.node?))
        .filter(|node| state.takes_tasks(node))
}

/// Returns the tasks that still occupy `node`: those that should run and have not finished, and
/// those that are stopping.
pub(super) fn tasks_on(state: &State, node: NodeId) -> impl Iterator<Item = &TaskRecord> {
    state.tasks.on(node).filter(move |task| {
        if task.should_run {
            !has_finished_for_good(state, task)
        } else {
            !task.last_report.state.ended()
        }
    })
}

/// The machines without data, in the order in which they should end.
pub(in crate::logic::plan) fn candidates(state: &State) -> Vec<&NodeRecord> {
    let mut nodes: Vec<_> = schedulable_machines(state)
        .filter(|node| state.data_preventing_scale_down(node.id).is_none())
        .collect();
    nodes.sort_by_cached_key(|node| {
        (node.member.is_some(), tasks_on(state, node.id).count(), u64::MAX - node.joined_ms)
    });
    nodes
}

/// Returns nodes that could all be removed together, because their tasks would fit on the remaining
/// nodes. Considers only machines without data that `may_go` accepts. A node that would receive
/// tasks from a removed node must stay.
pub(super) fn spare_nodes(state: &State, may_go: impl Fn(&NodeRecord) -> bool) -> Vec<NodeId> {
    let mut capacity = FreeCapacity::new(state).after_stopping_tasks_exit();
    let mut spare = Vec::new();
    let mut receiving_nodes = BTreeSet::new();
    for node in candidates(state).into_iter().filter(|node| may_go(node)) {
        let mut capacity_without_node = capacity.clone();
        if !receiving_nodes.contains(&node.id)
            && let Some(targets) = move_tasks(state, node.id, &mut capacity_without_node)
        {
            receiving_nodes.extend(targets);
            spare.push(node.id);
            capacity = capacity_without_node;
        }
    }
    spare
}

/// Simulates the removal of `node`, by placing its tasks on the other nodes in `capacity`.
/// Returns the nodes that would get them, or `None` if the node cannot be removed.
fn move_tasks<'a>(
    state: &'a State,
    node: NodeId,
    capacity: &mut FreeCapacity<'a>,
) -> Option<Vec<NodeId>> {
    // Let no task be placed on the node itself.
    capacity.exclude_node(node);
    let mut targets = Vec::new();
    for task in tasks_on(state, node).filter(|task| task.should_run) {
        let spec = state.spec_of(task)?;
        // A task that runs on every node needs no replacement.
        if spec.replicas == Replicas::EveryNode {
            continue;
        }
        // A job would lose its work.
        if spec.schedule.is_some() || spec.restart.policy == RestartPolicy::Never {
            return None;
        }
        // A task that joins another's network namespace and reserves nothing just moves with that
        // task.
        if spec.network_owner().is_some() && spec.reserved() == Reservation::default() {
            continue;
        }
        let on_any_node = None;
        targets.push(capacity.place(&task.service, task.version, spec, on_any_node).ok()?);
    }
    Some(targets)
}
