//! Tests of the logic's rules. They need no other process, no clock and no network.

mod cluster;
mod codes;
mod commands;
mod devices;
mod machines;
mod network;
mod projects;
mod services;
mod support;
mod volumes;
