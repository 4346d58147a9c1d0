//! Tracks the measured free memory of each node while a plan places and stops tasks. Unlike a
//! reservation, measured memory only ranks nodes and excludes none. Sizes are in bytes.

use crate::logic::{plan::MemoryObservations, state::State};
use disco_model::{
    base::ids::NodeId,
    services::{service::ServiceSpec, task::TaskRecord},
};
use std::collections::BTreeMap;

/// The assumed memory use of a service that was never measured.
const GUESSED_NEED: u64 = 128 << 20;
/// A smaller task fits into the reserve, and is not worth an interruption.
const NEED_MIN: u64 = 4 << 20;

/// The measured free memory of each node. The default value treats all nodes as having enough.
#[derive(Clone, Default)]
pub(in crate::logic::plan) struct MeasuredFreeMemory<'a> {
    observed: Option<&'a MemoryObservations>,
    nodes: BTreeMap<NodeId, NodeRoom>,
}

#[derive(Clone, Copy)]
struct NodeRoom {
    left: i128,
    /// The guessed memory use of the unmeasured tasks that this plan has placed. A guess never
    /// switches an update to stop-first.
    guessed: i128,
}

impl<'a> MeasuredFreeMemory<'a> {
    pub(in crate::logic::plan) fn new(state: &State, observed: &'a MemoryObservations) -> Self {
        let nodes = state.nodes.servers_and_devices().filter_map(|node| {
            Some((node.id, NodeRoom { left: observed.free_bytes(state, node)?, guessed: 0 }))
        });
        MeasuredFreeMemory { observed: Some(observed), nodes: nodes.collect() }
    }

    pub(in crate::logic::plan) fn bytes_per_task(
        &self,
        service: &str,
        spec: &ServiceSpec,
    ) -> Option<u64> {
        self.observed?.need(service, spec)
    }

    /// Returns whether `node` is known to have too little free memory for one more task of the
    /// service. Returns false if the node has not been measured, or if the task needs very little.
    pub(in crate::logic::plan) fn lacks_memory_for_task(
        &self,
        service: &str,
        spec: &ServiceSpec,
        node: NodeId,
    ) -> bool {
        let need = self.bytes_per_task(service, spec).unwrap_or(NEED_MIN);
        need >= NEED_MIN
            && self.nodes.get(&node).is_some_and(|memory| memory.left < i128::from(need))
    }

    /// Estimates how many bytes of memory the node lacks for one more task.
    pub(super) fn shortfall(&self, service: &str, spec: &ServiceSpec, node: NodeId) -> i128 {
        let need = i128::from(self.bytes_per_task(service, spec).unwrap_or_else(|| guess(spec)));
        self.nodes.get(&node).map_or(0, |memory| (need + memory.guessed - memory.left).max(0))
    }

    /// Subtracts the memory of a newly placed task from `node`. If the service was never measured,
    /// a guess is recorded separately.
    pub(in crate::logic::plan) fn take(&mut self, service: &str, spec: &ServiceSpec, node: NodeId) {
        let need = self.bytes_per_task(service, spec);
        let Some(memory) = self.nodes.get_mut(&node) else { return };
        match need {
            Some(bytes) => memory.left -= i128::from(bytes),
            None => memory.guessed += i128::from(guess(spec)),
        }
    }

    pub(super) fn give_back(&mut self, task: &TaskRecord) {
        if let Some((observed, memory)) = self.observed.zip(self.nodes.get_mut(&task.node)) {
            memory.left += i128::from(observed.footprint(task));
        }
    }
}

fn guess(spec: &ServiceSpec) -> u64 {
    spec.memory.map_or(GUESSED_NEED, |limit| limit.min(GUESSED_NEED))
}
