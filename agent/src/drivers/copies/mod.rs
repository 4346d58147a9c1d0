//! Stores the files of the repositories that hold backups of volumes.

pub(crate) mod browsing;
pub mod bucket;
pub(crate) mod keeper;
pub(crate) mod place;
pub(crate) mod pruning;
