//! The daemon's gRPC services: `disco` serves users, `peer` serves other nodes, `join` serves
//! nodes that want to join, and `fleet` serves devices that have missed a new CA or cluster.

mod admins;
pub(crate) mod before_join;
pub(super) mod device_upgrade;
pub(super) mod disco;
pub(super) mod fleet;
pub(crate) mod health;
pub(super) mod join;
pub(super) mod peer;
