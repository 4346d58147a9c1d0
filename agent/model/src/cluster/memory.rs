//! What a node's runner measures of the machine's memory. All sizes are bytes.

use crate::base::ids::TaskNumber;
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The runner reports a kill for this long, and only the newest [`KILLS_MAX`].
pub const KILL_KEPT_MS: u64 = 15 * 60_000;
pub const KILLS_MAX: usize = 16;

/// What should stay available on a machine with this much memory, for the code of its programs.
/// Neither a build nor a second version of a task can count on it.
pub fn reserve(total: u64) -> u64 {
    (total / 16).clamp(40 << 20, 256 << 20)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MachineMemory {
    #[n(0)]
    pub total: u64,
    /// Free, or cache that can be dropped (also that of ZFS).
    #[n(1)]
    pub available: u64,
    #[n(2)]
    pub swap_total: u64,
    #[n(3)]
    pub swap_free: u64,
}

impl MachineMemory {
    /// What new work can take without swapping.
    pub fn room(&self) -> u64 {
        self.available.saturating_sub(reserve(self.total))
    }
}

/// The answer to `Request::Memory`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MemoryReport {
    /// What each running task uses, with its workers, its tmpfs and what it has in swap, and
    /// without cache.
    #[n(0)]
    pub tasks: Vec<(TaskNumber, u64)>,
    /// Within the last half minute, programs kept waiting because memory was short.
    #[n(1)]
    pub is_stalling: bool,
    /// The oldest comes first.
    #[n(2)]
    pub kills: Vec<MemoryKill>,
}

/// A task, or some of its processes, ended for lack of memory.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MemoryKill {
    /// Unix time by the node's clock. It identifies the kill: each has a later time than the one
    /// before.
    #[n(0)]
    pub at_ms: u64,
    #[n(1)]
    pub task: TaskNumber,
    /// The full name. The task may be gone by now.
    #[n(2)]
    pub service: String,
    #[n(3)]
    pub cause: KillCause,
    /// How many processes died while the task ran on. 0: the task itself has ended, which
    /// `TaskEvent::Failed` reports too.
    #[n(4)]
    pub workers: u32,
    /// What the task used when it was last measured.
    #[n(5)]
    pub used: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum KillCause {
    /// The kernel, at the task's own limit.
    #[n(0)]
    Limit,
    /// The kernel, because all tasks together reached the node's share.
    #[n(1)]
    Share,
    /// The kernel, because the machine had no memory left.
    #[n(2)]
    Machine,
    /// The runner's memory guard, before the machine froze.
    #[n(3)]
    Guard,
}
