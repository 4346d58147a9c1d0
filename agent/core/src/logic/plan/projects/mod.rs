//! Projects: what a folder applies, with its versions, scripts, keys, secrets, builds and deploys.

pub(super) mod changes;
pub(super) mod data_notes;
pub(super) mod exposure;
pub(super) mod first_project;
pub(super) mod interruptions;
mod summary;
pub(super) mod users;
