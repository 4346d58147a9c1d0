//! The cluster itself: its nodes and managers, who may join and administer it, upgrades and
//! recovery.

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
