//! The daemon's gRPC services: `disco` serves users, `peer` serves other nodes, and `join` serves
//! nodes that want to join.

mod admins;
pub(crate) mod before_join;
pub(super) mod device_upgrade;
pub(super) mod disco;
pub(crate) mod health;
pub(super) mod join;
pub(super) mod peer;
