//! Machines from a provider, and how many there are.

pub mod instance;
pub mod load;
pub mod node_image;
