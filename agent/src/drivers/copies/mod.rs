//! Stores the files of the repositories that hold backups ("copies") of volumes.

pub mod bucket;
pub(crate) mod keeper;
pub(crate) mod pruning;
