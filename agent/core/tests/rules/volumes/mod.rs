//! Volumes: their data, disks, backups, restores and moves.

pub mod content;
pub mod copies;
pub mod copy_history;
pub mod copy_history_property;
pub mod copy_places;
mod disks;
mod failover;
mod failover_restarts;
mod first_starts;
mod first_starts_on_a_node;
pub mod folders;
mod mirrors;
pub mod moves;
pub mod on_loss;
pub mod placement;
mod places;
pub mod retention;
pub mod sizes;
mod thinning;
mod ties;
pub mod update_copies;
