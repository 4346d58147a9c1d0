//! Drivers do the daemon's I/O. The cluster logic decides on actions, called effects. The drivers perform these effects and report the
//! results. Drivers make no decisions, and depend only on `model`.

pub mod acme;
pub mod api;
pub mod artifacts;
pub mod cap;
pub mod copies;
pub mod descriptor;
pub mod dns;
pub mod file_access;
pub mod helpers;
pub mod images;
pub mod inbox;
pub mod ingress;
pub mod links;
pub mod lock_file;
pub mod machine;
mod mappings;
pub mod notify;
pub mod peers;
pub mod pki;
pub mod plain_file;
mod port_holder;
pub mod probe;
pub mod process;
pub mod programs;
pub mod provider;
pub mod room;
pub mod runner;
pub mod runtime;
pub mod script;
pub mod store;
pub mod syscall;
pub mod task_logs;
pub mod wall_clock;
pub mod wire;
