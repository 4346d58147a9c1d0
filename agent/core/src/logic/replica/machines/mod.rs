//! Machines from a provider, and how many there are.

pub(super) mod launch;
