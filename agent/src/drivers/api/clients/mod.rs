//! Clients of the API: those that call this node's control socket, as `disco` would, and those
//! with which devices get their programs.

pub(crate) mod devices;
pub(crate) mod first_apply;
pub(crate) mod transfer;
