//! Volumes: their data, disks, backups, restores and moves.

pub(super) mod backup;
pub(super) mod import;
pub mod volume;
