//! The cluster itself: its nodes and managers, who may join and administer it, upgrades and
//! recovery.

mod abandon;
pub mod admins;
pub(super) mod backup_file;
pub mod bootstrap;
pub mod ca;
pub mod connect;
pub mod destroy;
pub(super) mod doctor;
pub(super) mod doctor_ports;
pub mod events;
pub(super) mod health;
mod losses;
pub mod metrics;
pub mod node;
pub(super) mod node_df;
pub mod recover;
pub(super) mod restore;
mod restore_source;
pub(super) mod restoring;
pub mod status;
pub mod token;
pub mod top;
pub mod ui;
pub mod upgrade;
