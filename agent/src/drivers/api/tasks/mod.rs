//! Requests about running tasks: their logs, programs beside them, connections to them, and what they use.

pub mod exec;
pub mod logs;
mod requests;
pub mod tunnel;
pub mod usage;
