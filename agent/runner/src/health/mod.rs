//! Health checks of tasks.

pub(super) mod check;
pub(super) mod probe;
