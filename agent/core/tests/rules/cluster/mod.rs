//! The cluster itself: its nodes and managers, who may join and administer it, upgrades and
//! recovery.

pub mod admins;
pub mod backup;
pub mod departures;
mod elections;
pub mod feature_levels;
pub mod formation;
pub mod heartbeat;
pub mod joins;
pub mod large_cluster;
pub mod liveness;
mod losses;
mod memory;
pub mod nodes;
pub mod permissions;
pub mod reachability;
pub mod restore;
pub mod restoring;
pub mod shares;
pub mod single_node;
pub mod time;
pub mod tokens;
pub mod upgrade;
pub mod voters;
