//! How `disco` talks to a cluster: it shows a certificate, sends requests, and waits until the
//! cluster has carried them out.

pub mod access;
pub mod archive;
mod build_input;
mod build_site;
mod builder;
mod builder_image;
pub mod certificate;
pub mod client;
pub mod docker;
pub mod docker_logins;
pub mod drain;
pub mod identity;
pub mod local_files;
pub mod local_images;
pub mod mirrors;
pub mod neighbours;
mod node_builder;
pub mod node_count;
pub mod rollout;
pub mod status_watch;
pub mod taken_over;
pub mod variables;
pub mod version;
pub mod watcher;
