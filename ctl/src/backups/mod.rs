//! Reads a backup location without a cluster, for `disco restore`.

pub mod images;
pub mod storage;
