//! The results of the nodes' self-checks, as reported to this leader.

use crate::logic::state::State;
use disco_model::{
    base::{ids::NodeId, limits::WATCHDOG_MS},
    cluster::{
        condition::NodeCondition,
        node::{NodeRecord, NodeState},
    },
    problem::Problem,
};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub struct Conditions {
    /// The conditions that each node has reported. No list is empty.
    lists: BTreeMap<NodeId, Vec<NodeCondition>>,
    /// Since when each node has been unable to start tasks.
    broken_since: BTreeMap<NodeId, u64>,
}

/// Converts a `condition` that `node` has reported into a problem, if it counts as one.
fn problem_of(node: &NodeRecord, condition: &NodeCondition) -> Option<Problem> {
    let is_about_disk =
        matches!(condition, NodeCondition::DiskFull { .. } | NodeCondition::DiskFails { .. });
    if node.state == NodeState::Lost && !is_about_disk {
        return None;
    }
    condition.clone().problem(node.name.clone())
}

impl Conditions {
    /// Replaces a node's conditions, and returns the previous list.
    pub fn set(&mut self, node: NodeId, list: Vec<NodeCondition>, now: u64) -> Vec<NodeCondition> {
        if list.iter().any(NodeCondition::stops_tasks) {
            self.broken_since.entry(node).or_insert(now);
        } else {
            self.broken_since.remove(&node);
        }
        if list.is_empty() { self.lists.remove(&node) } else { self.lists.insert(node, list) }
            .unwrap_or_default()
    }

    pub(in crate::logic::plan) fn watch(&mut self, state: &State) {
        self.lists.retain(|node, _| state.nodes.contains_key(node));
        self.broken_since.retain(|node, _| state.nodes.contains_key(node));
    }

    pub(in crate::logic::plan) fn of(&self, node: NodeId) -> &[NodeCondition] {
        self.lists.get(&node).map_or(&[], Vec::as_slice)
    }

    pub(in crate::logic::plan) fn is_broken(&self, node: NodeId) -> bool {
        self.broken_since.contains_key(&node)
    }

    /// Returns whether the node has been unable to start tasks for so long that its tasks must
    /// move. The wait gives the watchdog time to replace a hung runner first.
    pub(in crate::logic::plan) fn must_evacuate(&self, node: NodeId, now: u64) -> bool {
        self.broken_since.get(&node).is_some_and(|since| since + WATCHDOG_MS <= now)
    }

    /// Returns a status note for each node that has not yet copied some images from the other
    /// nodes. The note names the services that could not start there if those other nodes were
    /// lost.
    pub fn image_notes(&self, state: &State) -> Vec<String> {
        let mut notes = Vec::new();
        for node in state.servers().filter(|node| node.state != NodeState::Lost) {
            for condition in self.of(node.id) {
                let NodeCondition::LacksImages(missing_images) = condition else { continue };
                let mut names: Vec<&str> = Vec::new();
                for service in state.services.values() {
                    if let Some(container) = &service.spec().container
                        && container.digests().any(|image| missing_images.contains(&image))
                    {
                        names.push(&service.name);
                    }
                }
                if !names.is_empty() && !state.has_one_server() {
                    notes.push(format!(
                        "{} has not yet copied the images or files of {}, which cannot start there \
                         if the nodes that have them are lost; if this persists, see that node's \
                         log",
                        node.name,
                        names.join(", ")
                    ));
                }
            }
        }
        notes
    }

    /// Returns the problems that the nodes have reported. For a lost node only disk problems count,
    /// because they may be why the node is silent.
    pub(in crate::logic::plan) fn problems<'a>(
        &'a self,
        state: &'a State,
    ) -> impl Iterator<Item = Problem> + 'a {
        state.nodes.servers_and_devices().flat_map(|node| {
            self.of(node.id).iter().filter_map(|condition| problem_of(node, condition))
        })
    }
}
