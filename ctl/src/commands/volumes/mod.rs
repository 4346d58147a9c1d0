//! Volumes: their data, disks, backups, restores and moves.

pub(super) mod backup;
pub(super) mod failover;
pub(super) mod import;
mod listing;
pub(super) mod lookup;
mod mirror;
mod names;
pub(super) mod replacement;
pub(super) mod retire;
mod source_writers;
pub(super) mod ties;
pub(super) mod unlisted;
mod users;
pub mod volume;
