//! Converts between protobuf and `model`, in both directions, writes the status as JSON, and defines how refusals are reported.
//!
//! The gRPC services (`api`) and the connections to other nodes (`peers`) both use protobuf. This module has the code that both need, so
//! that they do not import each other.

pub mod admins;
pub mod from_proto;
pub mod json;
pub mod projects;
pub mod refusal;
pub mod to_proto;
pub mod tokens;
