//! What a node does for devices, or as a device.

mod addresses;
pub(super) mod kept_inputs;
pub(super) mod report_timing;
mod upgrades;
pub(super) mod waking;
