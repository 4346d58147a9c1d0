//! What the daemon needs only for earlier releases. Each module names the newest release that needs it.

pub mod config;
pub mod former_tasks;
pub mod log_targets;
pub mod old_logs;
