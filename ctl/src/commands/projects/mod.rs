//! Projects: what a folder applies, with its versions, scripts, keys, secrets, builds and deploys.

pub mod add;
pub mod apply;
pub mod deploy;
pub(super) mod destroy_projects;
pub mod eval;
pub(super) mod everyday;
pub(super) mod fetch;
pub mod from_docker;
pub mod history;
pub mod hook;
pub mod init;
pub mod init_host;
pub mod kv;
pub mod plan;
pub mod project;
pub mod repl;
pub mod secret;
mod secret_delivery;
pub mod selection;
