//! `cluster.deploy`: the command for people, and the program of the task that follows a repository.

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
