//! Reads how a service is reached, and what it may call.

pub(crate) mod address_ranges;
pub(super) mod links;
pub(super) mod ports;
pub(super) mod public;
pub(super) mod route_options;
