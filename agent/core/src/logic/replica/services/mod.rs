//! Services and their tasks: images, placement, health and updates.

pub(super) mod images;
pub(super) mod tasks;
