//! Finds the machines whose tasks would all fit on the other nodes, and remembers how many machines
//! were needed lately.

use crate::logic::{
    plan::{
        peak::RecentPeak,
        services::{placement::FreeCapacity, task_status::is_over},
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
    pub(in crate::logic::plan) known: Option<LastLook>,
}

/// What the state had when [`MachinesNeeded::watch`] last searched it for spare machines.
#[derive(Clone, Copy, Debug)]
pub(in crate::logic::plan) struct LastLook {
    pub(in crate::logic::plan) at: u64,
    range: NodeRange,
    /// The number of machines that took tasks.
    pub(in crate::logic::plan) open_machines: u32,
}

impl MachinesNeeded {
    pub(in crate::logic::plan) fn watch(&mut self, state: &State, now: u64) {
        let Some(range) = state.settings.nodes else { return *self = MachinesNeeded::default() };
        let count = open_machines(state).count() as u32;
        let before = self.known.filter(|look| look.range == range && look.open_machines >= count);
        // The search places all tasks once more.
        if before.is_some_and(|look| {
            look.open_machines == count && now < look.at + (range.down_after_ms / 10).min(10_000)
        }) {
            return;
        }
        let may_shrink = before.is_some() && state.nodes.len() > range.min as usize;
        let spare = if may_shrink { spare_nodes(state, |_| true).len() as u32 } else { 0 };
        self.peak.record(count - spare, now, range.down_after_ms);
        self.known = Some(LastLook { at: now, range, open_machines: count });
    }
}

/// The nodes of the cluster's machines that take tasks.
pub(super) fn open_machines(state: &State) -> impl Iterator<Item = &NodeRecord> {
    let running = state.machines().filter(|machine| machine.desired == InstanceDesired::Running);
    running
        .filter_map(|machine| state.nodes.get(&machine.node?))
        .filter(|node| state.takes_tasks(node))
}

pub(super) fn tasks_on(state: &State, node: NodeId) -> impl Iterator<Item = &TaskRecord> {
    state.tasks.on(node).filter(move |task| {
        if task.wanted { !is_over(state, task) } else { !task.seen.state.ended() }
    })
}

/// The machines without data, in the order in which they should end.
pub(in crate::logic::plan) fn candidates(state: &State) -> Vec<&NodeRecord> {
    let mut nodes: Vec<_> =
        open_machines(state).filter(|node| state.anchor(node.id).is_none()).collect();
    nodes.sort_by_cached_key(|node| {
        (node.member.is_some(), tasks_on(state, node.id).count(), u64::MAX - node.joined_ms)
    });
    nodes
}

/// Returns nodes that could all be removed together.
pub(super) fn spare_nodes(state: &State, may_go: impl Fn(&NodeRecord) -> bool) -> Vec<NodeId> {
    let mut room = FreeCapacity::new(state).after_ends();
    let mut spare = Vec::new();
    let mut takers = BTreeSet::new();
    for node in candidates(state).into_iter().filter(|node| may_go(node)) {
        let mut then = room.clone();
        if !takers.contains(&node.id)
            && let Some(targets) = move_tasks(state, node.id, &mut then)
        {
            takers.extend(targets);
            spare.push(node.id);
            room = then;
        }
    }
    spare
}

/// Where the tasks of this node would go. `None`: one has no other place, or is a job, whose work
/// would be lost.
fn move_tasks<'a>(
    state: &'a State,
    node: NodeId,
    room: &mut FreeCapacity<'a>,
) -> Option<Vec<NodeId>> {
    room.close(node);
    let mut targets = Vec::new();
    for task in tasks_on(state, node).filter(|task| task.wanted) {
        let spec = state.spec_of(task)?;
        let follows_its_owner =
            spec.network_owner().is_some() && spec.reserved() == Reservation::default();
        if spec.replicas != Replicas::EveryNode
            && (spec.schedule.is_some() || spec.restart.policy == RestartPolicy::Never)
        {
            return None;
        }
        if spec.replicas != Replicas::EveryNode && !follows_its_owner {
            targets.push(room.place(&task.service, task.version, spec, None).ok()?);
        }
    }
    Some(targets)
}
