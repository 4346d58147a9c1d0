//! Tests each provider: the guarantees that all providers must give, and the features that are
//! specific to each provider.

mod aws;
mod cloud;
mod conformance;
mod disks;
mod dns;
mod hetzner;
mod hosts;
mod local;
