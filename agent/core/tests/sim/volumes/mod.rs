//! Volumes: their data, disks, backups, restores and moves.

pub mod content;
pub mod drbd;
pub mod ebs;
pub mod ebs_ending;
pub mod imports;
pub mod leases;
pub mod mirrors;
