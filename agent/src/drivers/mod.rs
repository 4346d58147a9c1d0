//! Drivers do the daemon's I/O. The cluster logic decides on actions, called effects. The drivers
//! perform these effects and report the results. Drivers make no decisions for the cluster, and do
//! not depend on the crate `disco_core`, which has that logic.

pub mod acme;
pub mod api;
pub(crate) mod artifacts;
pub mod copies;
pub mod disk_space;
pub mod dns;
pub mod docker;
pub(crate) mod drains;
pub(crate) mod file_access;
pub mod images;
pub mod inbox;
pub(crate) mod memory_limit;
pub(crate) mod migrations;
pub(crate) mod moved_folder;
pub mod notify;
pub mod peers;
pub mod programs;
pub(crate) mod provider_script;
pub(crate) mod request_store;
pub mod runtime;
pub mod store;
