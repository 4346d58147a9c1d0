//! Tests of `disco` with machines that are made of namespaces, and with the test cloud. They need
//! root.

mod hosts;
mod on_aws;
mod on_hetzner;
