//! The network: addresses, links, ports, public names and certificates.

pub mod certificate;
pub mod dns;
mod fixed_addresses;
pub mod ingress;
pub mod link;
pub mod network_options;
pub mod open_port;
pub mod public;
pub(super) mod published_port;
pub mod route_options;
pub mod service_network;
pub mod switch;
pub mod table;
pub(super) mod visitor_load;
