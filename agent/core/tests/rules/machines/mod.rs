//! Machines from a provider, and how many there are.

pub mod instances;
pub mod load;
pub mod node_count;
pub mod termination;
