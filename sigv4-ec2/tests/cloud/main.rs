//! Tests the client against moto, an external EC2 simulator that checks every signature. A proxy in
//! front of moto can delay, lose and refuse requests, as EC2 sometimes does. boto3 reads back what
//! the client created, and signs the same requests for comparison.
//!
//! `scripts/cloud/up` installs and starts these programs. All tests share one cloud, so only one
//! test runs at a time.

mod dns;
mod errors;
mod faults;
mod identity;
mod operations;
mod readback;
mod s3;
mod setup;
mod volumes;
