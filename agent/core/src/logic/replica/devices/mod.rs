//! What a node does for devices, or as a device.

mod upgrades;
