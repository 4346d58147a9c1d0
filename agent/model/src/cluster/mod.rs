//! The cluster itself: its nodes and managers, who may join and administer it, upgrades and
//! recovery.

pub(super) mod acme_authority;
pub mod admin;
pub mod authority;
pub mod condition;
pub mod device_release;
pub mod disk_space;
pub mod fleet;
pub(super) mod host;
pub mod joiner;
pub mod loss;
pub mod memory;
pub mod node;
pub mod node_memory;
pub mod notice;
pub(super) mod permissions;
pub mod program;
pub mod recovery;
pub mod seeds;
pub mod settings;
pub mod share;
pub mod state_comparison;
pub mod token;
