//! The data types that all other crates use. They need no operating system.

#![warn(unreachable_pub)]
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod base;
pub mod cluster;
pub mod command;
mod compat;
pub mod event;
pub mod io;
pub mod machines;
pub mod network;
pub mod problem;
pub mod projects;
pub mod query;
pub mod refusal;
pub mod report;
pub mod roff;
pub mod services;
pub mod topic;
pub mod volumes;
