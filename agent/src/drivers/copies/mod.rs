//! Stores the files of the repositories that hold backups of volumes.

#![allow(clippy::disallowed_methods, reason = "runs on helper threads, or in child processes")]

pub(crate) mod browsing;
pub mod bucket;
pub(crate) mod keeper;
pub(crate) mod place;
pub(crate) mod pruning;
pub(crate) mod rate_limit;
pub mod shared_pause;
