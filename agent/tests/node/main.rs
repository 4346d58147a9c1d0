//! Tests of `discod` and its parts, with real processes. A few need root or fetched tools.

mod admins;
mod artifact;
mod authority;
mod callers;
mod cluster_script;
mod forming;
mod hostile_certificates;
mod hostile_disk;
mod hostile_port;
mod hostile_tokens;
mod ingress;
mod install;
mod links;
mod log_file;
mod membership;
mod network;
mod one_node;
mod process_runtime;
mod providers;
mod reach;
mod recovery;
mod script;
mod store_crash;
mod who_may;
