//! Services and their tasks: images, placement, health and updates.

pub(super) mod changed_uploads;
pub mod exec;
pub mod image;
pub(super) mod list;
pub(super) mod logs;
pub mod on_node;
pub mod run;
mod run_dependencies;
mod run_edits;
pub mod service;
pub mod update;
