//! What a node tells the leader about its memory. It is an observation, and never stored.

use super::memory::{MachineMemory, MemoryReport, reserve};
use alloc::{collections::BTreeMap, string::String};
use minicbor::{Decode, Encode};

/// The bytes that each service's next task is expected to use, by service.
pub type MemoryNeeds = BTreeMap<String, u64>;

/// One measurement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeMemory {
    #[n(0)]
    pub machine: MachineMemory,
    #[n(1)]
    pub runner: MemoryReport,
}

impl NodeMemory {
    /// Whether little more than the reserve is left, in memory and swap together.
    pub fn is_full(&self) -> bool {
        let MachineMemory { total, available, swap_free, .. } = self.machine;
        available.saturating_add(swap_free) < reserve(total) * 3 / 2
    }

    /// Whether two measurements are so similar that the newer one is not worth reporting: the
    /// runner's reports are equal, both or neither are full, and the available memory differs by
    /// less than half of the reserve.
    pub fn is_like(&self, other: &NodeMemory) -> bool {
        let change = self.machine.available.abs_diff(other.machine.available);
        self.runner == other.runner
            && self.is_full() == other.is_full()
            && change < reserve(self.machine.total) / 2
    }
}
