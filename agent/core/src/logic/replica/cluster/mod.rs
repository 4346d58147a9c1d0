//! The cluster itself: its nodes and managers, who may join and administer it, upgrades and
//! recovery.

pub(super) mod access;
pub(super) mod backup;
pub(super) mod ca_rotation;
pub(super) mod conditions;
pub(super) mod contact;
pub(super) mod digests;
pub(super) mod duplicate_nodes;
pub(super) mod join;
pub(super) mod manager_addresses;
pub(super) mod node_description;
pub(super) mod old_data;
pub(super) mod own_seat;
pub(super) mod recovery;
pub(super) mod seat;
pub(super) mod shutdown;
pub(super) mod slow_storage;
pub(super) mod stale_members;
pub(super) mod state_comparison;
pub(super) mod state_mismatches;
pub(super) mod stranded_nodes;
pub(super) mod time;
