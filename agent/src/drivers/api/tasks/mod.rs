//! Requests about running tasks: logs, `disco exec`, `disco forward` and resource usage.

pub(super) mod exec;
pub(super) mod logs;
mod requests;
pub(super) mod tunnel;
pub(super) mod usage;
