//! Clients that call this node's own API through its control socket, as `disco` would.

pub(crate) mod first_apply;
pub(crate) mod transfer;
