//! Converts between protobuf and `model`, in both directions, writes the status as JSON, and
//! defines how refusals are reported.
//!
//! In the daemon, both the gRPC services (its module `api`) and the connections to other nodes
//! (`peers`) use protobuf. Their shared code lives here, so that neither has to import the other.

pub mod admins;
pub mod coded;
mod deploys;
pub mod device_upgrade;
pub mod from_proto;
pub mod history;
pub mod json;
pub mod projects;
pub mod refusal;
pub mod to_proto;
pub mod tokens;
pub mod traffic;
pub mod unchanged_replies;
pub mod usage;
