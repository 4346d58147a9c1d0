//! Requests about running tasks: logs, `disco exec`, `disco forward` and resource usage.

pub mod exec;
pub mod logs;
mod requests;
pub mod tunnel;
pub mod usage;
