//! The daemon's gRPC services: `disco` serves users, `peer` serves other nodes, and `join` serves nodes that want to join.

mod admins;
pub mod disco;
pub mod join;
pub mod peer;
pub mod unformed;
