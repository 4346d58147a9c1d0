//! Projects: what a folder applies, with its versions, scripts, keys, secrets, builds and deploys.

pub mod builds;
pub mod deploy_operations;
pub mod deploy_permissions;
pub mod deploys;
pub mod environments;
mod held_images;
mod hooks;
mod isolation;
mod options;
pub mod previews;
mod protection;
mod saved_plans;
pub mod scopes;
pub mod scripts;
pub mod secrets;
mod sequences;
pub mod task_keys;
mod variables;
pub mod versions;
mod wanted_uploads;
