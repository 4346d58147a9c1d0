//! The data types that all other crates use. They need no operating system.
//!
//! The folders form four levels, and none imports from a higher level:
//!
//! 1. `base`
//! 2. `cluster` and `machines`
//! 3. `services`, `volumes` and `network`
//! 4. `projects`
//!
//! So a type is defined on the lowest level that needs it. The module of its subject re-exports it:
//! other crates find `ProjectName` in `projects::project`, although `base` defines it.
//!
//! "(feature level N)" in a comment marks a field or variant that came with that level. [`command`]
//! explains feature levels.

#![warn(unreachable_pub)]
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod base;
pub mod cluster;
pub mod command;
pub mod event;
mod first_project;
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
pub mod trouble;
pub mod volumes;
