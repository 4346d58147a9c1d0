//! Carries connections and packets from a task or a public port to the task that they are for.

pub(super) mod entry;
pub(super) mod exit;
pub(super) mod join;
pub(super) mod listeners;
pub(super) mod offers;
pub(super) mod public_ports;
pub(super) mod routing;
pub(super) mod visits;
