//! The cluster itself: its nodes and managers, who may join and administer it, upgrades and
//! recovery.

pub(super) mod admins;
pub(super) mod authority;
mod boots;
pub(super) mod clients;
pub(super) mod command_pieces;
mod conversions;
pub(super) mod drill;
pub(super) mod fingerprint;
pub(super) mod join;
pub(super) mod leader_history;
mod memory;
pub(super) mod missing;
pub(super) mod node_description;
pub(super) mod node_table;
pub(super) mod recovery;
pub(super) mod relocation;
pub(super) mod restore;
pub(super) mod restoring;
pub(super) mod shares;
mod shutdowns;
pub(super) mod stranded_nodes;
pub(super) mod time;
