//! The gRPC services that callers see: one for people, one for nodes, and one for joining.

mod admins;
pub mod disco;
pub mod join;
pub mod peer;
pub mod unformed;
