//! Tasks that run in a container: a program with the files of its image, and with namespaces of its own.
//!
//! The runner computes the container's configuration (`plan`) and forks a child into new namespaces. The child runs this same program, as
//! `discod __container`. The child builds the container's file system (`root`), drops its privileges (`confine`) and executes the image's
//! program. While the child works, the runner connects the container's network (`wiring`) and writes the task's record. The image's
//! program starts only after the record has reached the disk. Normally, no Disco process remains for a running container. There are two
//! exceptions: the `relay` on a node that does not run as root, and an init process if the declaration asks for one.
//!
//! The kernel removes mounts, namespaces and interfaces together with the container's last process. `end` removes the rest.

mod apparmor;
mod capabilities;
mod channel;
mod child;
mod confine;
mod copy;
mod cover;
mod deliver;
mod devices;
mod end;
mod enter;
mod expressions;
mod files;
mod firewall;
mod given;
mod hand_over;
mod helper;
mod host_folders;
mod legacy;
pub(crate) mod link_rules;
mod mounts;
mod namespace;
mod netlink;
mod nfs;
mod parts;
mod plan;
mod planned_mounts;
mod relay;
mod root;
mod rootless;
mod routes;
mod seccomp;
mod sets;
mod signals;
mod start;
pub(crate) mod switch;
mod tables;
mod terminal;
#[cfg(test)]
mod tests;
mod trouble;
mod users;
mod veth;
pub mod volumes;
mod wiring;

pub use child::main;
pub use end::clean;
pub(crate) use enter::{open_terminal, start_beside};
pub(crate) use mounts::own_folders;
pub(crate) use namespace::listening;
pub use rootless::{NoContainers, check};
pub(crate) use signals::{hears, to_end};
pub(crate) use start::{Building, start};
pub(crate) use wiring::{adopt, reconnect, reserve};
