//! What the daemon needs only for earlier releases. Each module names the newest release that needs
//! it.

pub(crate) mod config;
pub(crate) mod former_tasks;
pub(crate) mod log_targets;
pub(crate) mod old_logs;
