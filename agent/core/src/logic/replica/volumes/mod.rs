//! Volumes: their data, disks, backups, restores and moves.

pub(super) mod copies;
pub(super) mod disks;
pub(super) mod leases;
pub(super) mod mirrors;
pub(super) mod prune;
