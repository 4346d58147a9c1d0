//! Messages to the kernel about interfaces, routes, sockets and nftables.

pub(super) mod expressions;
pub(super) mod features;
pub(super) mod namespace;
pub(super) mod routes;
pub(super) mod sets;
pub(crate) mod socket;
