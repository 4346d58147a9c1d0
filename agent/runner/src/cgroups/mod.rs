//! Control groups: one for each task, in a scope of systemd where the machine has it.

pub mod groups;
pub(super) mod pause;
pub(super) mod scope;
