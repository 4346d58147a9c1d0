//! A container's file system, built in its own namespaces: the root, devices and mounts.

mod cdi;
pub(super) mod cover;
pub(super) mod declared_files;
pub(super) mod devices;
pub(super) mod etc_files;
pub(super) mod hand_over;
mod keep_id;
mod kernel_mounts;
pub(super) mod local_parts;
mod missing_files;
pub(super) mod mounts;
pub(crate) mod resolv_conf;
pub(super) mod root;
