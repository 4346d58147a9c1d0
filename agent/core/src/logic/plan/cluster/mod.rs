//! Plans the cluster itself: which nodes are alive, reachable and healthy, which of them are
//! managers, and when an upgrade is finished.

pub(super) mod absent_devices;
pub(super) mod conditions;
pub(super) mod departures;
pub(super) mod joiners;
pub(super) mod liveness;
pub mod manager_score;
pub(super) mod memory;
pub(super) mod memory_problems;
pub(super) mod min_nodes;
pub(super) mod reachability;
pub(super) mod unreachable_nodes;
pub(super) mod upgrade;
pub(super) mod voters;
