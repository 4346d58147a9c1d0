//! Passes the results of the nodes' self-checks to the leader. Each finding, such as a full or slow
//! disk, is a `NodeCondition`, as in Kubernetes.

use crate::logic::{levels, replica::Replica};
use disco_model::{
    base::ids::NodeId,
    cluster::{
        condition::{DiskCleanupStep, NodeCondition},
        node_memory::{MemoryNeeds, NodeMemory},
    },
    command::Command,
    io::Effect,
    problem::Problem,
};

impl Replica {
    /// Replaces this node's conditions with the results of the daemon's self-test, plus the
    /// condition of a slow or hanging disk, which the replica detects itself.
    pub(in crate::logic::replica) fn handle_conditions(
        &mut self,
        mut conditions: Vec<NodeCondition>,
    ) {
        conditions.splice(..0, self.monitors.disks.reported.clone());
        self.set_own_conditions(conditions);
    }

    /// Tests a slow disk again when that is due, and reports whether the disk stays slow or hangs.
    pub(in crate::logic::replica) fn watch_disk(&mut self) {
        let disks = &mut self.monitors.disks;
        if disks.take_due_test(self.now.mono) {
            self.outbox.push(Effect::TestDisk);
        }

        // The disk also counts as faulty if the node keeps failing to save its list of tasks.
        let condition = disks.condition(self.now.mono).or_else(|| self.tasks.orders_condition());
        if condition != disks.reported {
            // Remove the previous disk condition from the list. `handle_conditions` adds the new
            // one.
            let former = std::mem::replace(&mut disks.reported, condition);
            let others = self.contact.conditions.list().iter();
            let others =
                others.filter(|existing| Some(*existing) != former.as_ref()).cloned().collect();
            self.handle_conditions(others);
        }
    }

    /// Stores this node's conditions for its next report. If the node has recovered from a full
    /// system disk or a condition that stops tasks, saves its list of tasks to disk again, because
    /// the last write may have failed.
    fn set_own_conditions(&mut self, conditions: Vec<NodeCondition>) {
        let blocks_work = |conditions: &[NodeCondition]| {
            conditions
                .iter()
                .any(|condition| condition.stops_tasks() || condition.is_system_disk_full())
        };
        if blocks_work(self.contact.conditions.list()) && !blocks_work(&conditions) {
            self.tasks.store_orders_again();
        }
        self.record_conditions(self.config.node, conditions.clone());
        self.contact.conditions.set(conditions);
    }

    /// On the leader, records the self-test results of `node`, and reacts to the new ones: records
    /// disk space that the node has freed, and reconciles the cluster soon if the node needs more
    /// space.
    pub(in crate::logic::replica) fn record_conditions(
        &mut self,
        node: NodeId,
        conditions: Vec<NodeCondition>,
    ) {
        let Some(leading) = &mut self.leading else { return };
        let previous = leading.observed.conditions.set(node, conditions.clone(), self.now.mono);
        for new_condition in conditions.iter().filter(|condition| !previous.contains(condition)) {
            match new_condition {
                // This command may be used only once the whole cluster runs a release that knows
                // it.
                NodeCondition::SpaceFreed(bytes) if self.state.allows(levels::PRUNING) => {
                    self.propose_soon(Command::NodeRoom {
                        node,
                        step: DiskCleanupStep::Freed(*bytes),
                    });
                }
                NodeCondition::SpaceNeeded(_) | NodeCondition::DiskShort(_) => self.plan_soon(),
                _ => {}
            }
        }
    }

    /// Handles a measurement of this node's memory. Queues it for the next report if it differs
    /// from the last one, lists killed tasks, or this node's copy of the state has tasks.
    pub(in crate::logic::replica) fn handle_memory(&mut self, memory: NodeMemory) {
        self.record_memory(self.config.node, memory.clone());
        // While the cluster has tasks, a manager reports each measurement, because the answer tells
        // it what they need.
        let is_unchanged =
            self.contact.memory.list().iter().any(|last_sent| last_sent.is_like(&memory));
        if !is_unchanged || !memory.runner.kills.is_empty() || !self.state.tasks.is_empty() {
            self.contact.memory.set(vec![memory]);
        }
    }

    /// On the leader, stores the memory measurement of `node`, and proposes to record any new kills
    /// of tasks for lack of memory.
    pub(in crate::logic::replica) fn record_memory(&mut self, node: NodeId, memory: NodeMemory) {
        // A new leader may not have applied the entry of an earlier kill yet.
        if self.is_caught_up_leader()
            && let Some(command) = self.state.memory_kills_change(node, &memory.runner.kills)
        {
            self.propose_soon(command);
        }
        if let Some(leading) = &mut self.leading {
            leading.observed.memory.set(node, memory);
        }
    }

    /// See `NodeOrders::memory_needs`.
    pub(in crate::logic::replica) fn memory_needs_for(&self, node: NodeId) -> Option<MemoryNeeds> {
        let needs = self.leading.as_ref()?.observed.memory.needs();
        let is_manager = self.state.nodes.get(&node)?.member.is_some();
        (is_manager && !needs.is_empty()).then(|| needs.clone())
    }

    /// Returns the problems that this node's self-test has found. Returns none on the leader, whose
    /// plan reports the conditions of all nodes.
    pub(in crate::logic::replica) fn own_problems(&self) -> impl Iterator<Item = Problem> {
        let conditions = if self.leading.is_none() { self.contact.conditions.list() } else { &[] };
        conditions
            .iter()
            .filter_map(|condition| condition.clone().problem(self.config.name.clone()))
    }

    /// Returns the problem if this node's store is damaged. Such a node must not join the Raft
    /// group, because it cannot store a vote.
    pub(in crate::logic::replica) fn damaged_store(&self) -> Option<Problem> {
        self.own_problems().find(|problem| matches!(problem, Problem::NodeStoreDamaged { .. }))
    }
}
