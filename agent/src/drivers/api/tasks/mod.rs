//! Requests about running tasks: logs, `disco exec`, `disco forward` and resource usage.

pub(super) mod exec;
mod key_requests;
pub(super) mod key_sockets;
pub(crate) mod load;
pub(crate) mod logs;
mod requests;
pub(super) mod tunnel;
pub(crate) mod usage;
