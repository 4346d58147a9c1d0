//! Automatic deploys from git, which `cluster.deploy()` sets up: the command `disco deploy`, and
//! the deploy task, which runs in the cluster, polls the repository and deploys its commits.

mod attempt;
pub mod command;
mod failure_log;
mod programs;
mod refs;
pub mod requests;
pub mod task;
mod unchanged;
pub mod wait;
mod webhook;
