//! Volumes: their data, disks, backups, restores and moves.

pub(super) mod backup_problems;
pub(super) mod backup_schedule;
pub(super) mod copies;
pub(super) mod disk_calls;
pub(super) mod disk_cleanups;
pub(super) mod disk_space;
pub(super) mod disks;
pub(super) mod due_backups;
mod folder_sizes;
pub(super) mod host_paths;
pub(super) mod mirror_answers;
mod mirror_comparison;
pub(super) mod mirrors;
pub(super) mod moves;
pub(super) mod on_loss;
pub(super) mod prune;
pub(super) mod standbys;
pub(super) mod successors;
pub(super) mod trash;
