//! Brings the results of the nodes' tests of themselves to the leader.

use super::Replica;
use crate::logic::kinds;
use disco_model::{
    command::Command,
    condition::{Condition, RoomStep},
    ids::NodeId,
    problem::Problem,
};

impl Replica {
    pub(super) fn handle_conditions(&mut self, list: Vec<Condition>) {
        let is_stuck = |list: &[Condition]| list.iter().any(|one| one.stops_tasks() || one.is_system_disk_full());
        if is_stuck(self.contact.conditions.list()) && !is_stuck(&list) {
            self.tasks.store_orders_again();
        }
        self.record_conditions(self.config.node, list.clone());
        self.contact.conditions.set(list);
    }

    pub(super) fn record_conditions(&mut self, node: NodeId, list: Vec<Condition>) {
        let Some(leading) = &mut self.leading else { return };
        let before = leading.observed.conditions.set(node, list.clone(), self.now.mono);
        for news in list.iter().filter(|one| !before.contains(one)) {
            match news {
                Condition::RoomFreed(bytes) if self.state.allows(kinds::PRUNING) => {
                    self.propose_soon(Command::NodeRoom { node, step: RoomStep::Freed(*bytes) });
                }
                Condition::RoomWanted(_) => self.plan_soon(),
                _ => {}
            }
        }
    }

    /// What a node that does not lead knows about itself.
    pub(super) fn own_problems(&self) -> impl Iterator<Item = Problem> {
        let own = self.contact.conditions.list().iter().filter(|_| self.leading.is_none());
        own.filter_map(|one| one.clone().problem(self.config.name.clone()))
    }

    /// Such a node must not take a seat, because it cannot store a vote.
    pub(super) fn damaged_store(&self) -> Option<Problem> {
        self.own_problems().find(|problem| matches!(problem, Problem::NodeStoreDamaged { .. }))
    }
}
