//! Services and their tasks: images, placement, health and updates.

pub mod condition;
pub mod container;
pub mod container_options;
pub(super) mod deploy_record;
pub mod docker;
pub mod docker_api;
pub mod drain_order;
pub mod halt;
pub mod health;
pub mod image;
pub mod image_backup;
pub mod log_drain;
pub mod migration;
pub mod privileges;
pub mod runner;
pub mod schedule;
pub mod service;
pub(super) mod service_options;
pub mod service_record;
pub mod sleep;
pub mod task;
pub mod task_note;
pub(super) mod task_report;
pub(super) mod task_secrets;
