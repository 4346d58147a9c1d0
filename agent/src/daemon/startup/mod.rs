//! How a node gets into a cluster when it starts: it creates one, or joins one.

#![allow(clippy::disallowed_methods, reason = "runs before the node serves")]

pub(super) mod capacity;
pub(super) mod enrolment;
pub(super) mod first_node;
pub(super) mod formation;
pub(super) mod image;
pub(super) mod install;
pub(super) mod join;
pub(super) mod old_processes;
pub(super) mod replica_config;
