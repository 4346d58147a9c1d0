//! Health checks of tasks.

pub(super) mod check;
mod first_response;
pub(super) mod probe;
