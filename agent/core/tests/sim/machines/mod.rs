//! Machines from a provider, and how many there are.

pub mod load;
pub mod terminations;
