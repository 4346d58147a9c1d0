//! Requests about running tasks: logs, `disco exec`, `disco forward` and resource usage.

mod docker;
pub(crate) mod exec;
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
