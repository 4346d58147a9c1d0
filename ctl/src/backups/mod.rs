//! Reads a place of backups without a cluster, for `disco restore`.

pub mod images;
pub mod storage;
