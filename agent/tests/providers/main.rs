//! Tests each provider: the promises that all providers keep, and the functions that only one provider has.

mod aws;
mod cloud;
mod conformance;
mod disks;
mod dns;
mod hosts;
mod local;
#[path = "../../../sigv4-ec2/tests/cloud/running.rs"]
mod running;
