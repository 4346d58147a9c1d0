//! Requests about running tasks: logs, `disco exec`, `disco forward`, resource usage and its history.

mod docker;
pub(crate) mod exec;
pub(super) mod history;
pub(super) mod history_store;
mod key_requests;
pub(super) mod key_sockets;
pub(crate) mod load;
pub(super) mod logs;
pub(crate) mod polls;
mod requests;
pub(crate) mod script_proxy;
pub(crate) mod script_queries;
pub(super) mod tunnel;
pub(super) mod usage;
