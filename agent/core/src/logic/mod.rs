//! Layer 1 of docs/contributors/code-map.md: the decision logic. It has no I/O, clock, randomness,
//! threads, async or `unsafe`: times and random seeds are arguments.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod clock;
pub mod disk_order;
mod first_start;
pub mod formation;
mod health;
pub mod held_images;
mod lease;
pub mod levels;
pub mod load_shedding;
mod migrations;
mod next_images;
mod notices;
pub mod plan;
pub mod raft;
pub mod replica;
mod run_retries;
pub mod seal;
pub mod state;
pub mod supervisor;
mod task;
mod task_note;
pub mod token;
pub mod watchdog;
