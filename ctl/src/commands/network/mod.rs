//! The network: addresses, links, ports, public names and certificates.

pub mod forward;
pub mod link;
pub(super) mod link_start;
