//! What the tests run on: the state alone, the plan alone, both together, or a replica on one node.

pub mod cluster;
pub mod log;
pub mod plan;
pub mod single_node;
pub mod turns;
