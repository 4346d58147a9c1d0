//! Machines from a provider, and how many there are.

pub mod instance;
pub(super) mod instance_replace;
pub(super) mod node_image;
pub mod scale;
