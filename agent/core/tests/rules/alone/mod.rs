//! Tests a cluster of one node, input by input, without a daemon: reads, writes, restarts, services and scripts.

mod backups;
mod basics;
mod certificates;
mod deploy_rights;
mod deploys;
mod dns;
mod images;
mod projects;
mod rights;
mod scripts;
mod secrets;
mod services;
mod task_keys;
mod time;
mod tokens;
mod upgrade;
mod versions;
mod world;
