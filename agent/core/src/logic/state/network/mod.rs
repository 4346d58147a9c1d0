//! The network: addresses, links, ports, public names and certificates.

pub(super) mod address_book;
pub(super) mod addresses;
pub(super) mod certificates;
pub(super) mod ingress;
pub(super) mod links;
pub(super) mod ports;
pub(super) mod revisions;
pub(super) mod routes;
pub(super) mod shared_networks;
pub(super) mod table;
