//! Checks Disco's memory budget: measures real programs, and fails if they take more memory than
//! the budget.
//!
//! A node must take less than 10 MB (1 MB = 1,000,000 bytes here, the stricter definition).
//! `scenarios` brings real programs into each state that has a budget. `sampler` reads the memory
//! of a process tree from the kernel ten times a second. `verdict` compares the result with
//! `budgets.toml`. Other tests use [`Watch`] to measure the processes that they start, so that a
//! leak makes the test fail.

#![warn(missing_docs)]

pub mod cluster;
pub mod ec2;
pub mod load;
mod node;
pub mod puts;
mod registry;
pub mod sampler;
pub mod scenarios;
pub mod starts;
pub mod streams;
pub mod trend;
pub mod verdict;
mod watch;

pub use sampler::{Measured, Sampler};
pub use verdict::{Breach, Budget, Budgets};
pub use watch::{Watch, addresses, tasks_of};
