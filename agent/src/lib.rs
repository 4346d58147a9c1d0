//! `discod`: one node of a Disco cluster.
//!
//! The daemon works in one loop: `Input → Replica (pure) → Effect → drivers → Input`. The crate
//! `disco_model` holds the shared types, and `disco_core::logic` decides. In this crate, `drivers`
//! carry out the decisions, and `daemon` connects the parts.

#![warn(unreachable_pub)]
// The thread that answers peers and clients must not wait for a disk: see `clippy.toml`.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod daemon;
pub mod drivers;

/// Version, commit and target of this build: `0.1.0 (0123456789ab, aarch64-unknown-linux-musl)`.
pub(crate) const VERSION: &str = env!("DISCO_VERSION");

#[cfg(test)]
mod parser_properties;
