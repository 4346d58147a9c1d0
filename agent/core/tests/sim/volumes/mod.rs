//! Volumes: their data, disks, backups, restores and moves.

pub mod content;
pub mod ebs;
pub mod ebs_ending;
pub mod leases;
