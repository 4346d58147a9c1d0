//! Machines from a provider, and how many there are.

pub(super) mod instance_table;
pub(super) mod instances;
pub(super) mod load;
