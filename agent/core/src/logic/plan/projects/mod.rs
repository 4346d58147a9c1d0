//! Checks a project's new declaration before it is applied, and writes the changes, notes and
//! warnings that `disco plan` shows.

pub(super) mod bypasses;
pub(super) mod changes;
pub(super) mod data_notes;
pub(super) mod exposure;
pub(super) mod first_project;
pub(super) mod ignored_failover;
pub(super) mod interruptions;
pub(super) mod open_environments;
mod summary;
pub(super) mod users;
