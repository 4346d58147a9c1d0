//! Tasks that run in a container: a program with the files of its image, and with namespaces of its
//! own.
//!
//! The runner computes the container's configuration (`plan`) and forks a child into new
//! namespaces. The child runs this same program, as `discod __container`. The child builds the
//! container's file system (`rootfs`), drops its privileges (`confinement`) and executes the
//! image's program. While the child works, the runner connects the container's `network` and
//! writes the task's record. The image's program starts only after the record has reached the disk.
//! Normally, no Disco process remains for a running container. The exceptions are an init process
//! and the reader of a terminal, if the declaration asks for them.
//!
//! The kernel removes mounts, namespaces and interfaces together with the container's last process.
//! `network::cleanup` removes the rest.

pub(crate) mod cdi;
mod channel;
mod child;
mod confinement;
mod enter;
pub(crate) mod files;
mod files_order;
mod helper;
mod line_ends;
pub(crate) mod netlink;
pub(crate) mod network;
mod plan;
mod planned_mounts;
mod rootfs;
mod rootless;
mod security;
mod sentinel;
mod signals;
mod start;
mod terminal;
#[cfg(test)]
mod tests;
mod trial;
mod users;
pub mod volumes;

pub use child::main;
pub(crate) use enter::{open_terminal, start_exec};
pub(crate) use netlink::namespace::{
    has_connection, inside, listening, network_of, outward_listeners,
};
pub use network::cleanup::clean;
pub(crate) use network::{
    attachment::{
        add_ipv6_outside_switch, adopt, has_containers_outside_switch, reconnect, reserve,
    },
    veth::{has_ipv4_route, has_only_ipv6_route, is_forwarding_ipv6, stop_forwarding_ipv6},
};
pub(crate) use rootfs::{mounts::protected_folders, resolv_conf};
pub(crate) use rootless::id_map::map_of_bind_mount;
pub use rootless::{
    check::{NoContainers, check},
    differences::differences,
};
pub(crate) use sentinel::Sentinel;
pub(crate) use signals::{handles_signal, stop_signal_of};
pub(crate) use start::{PendingContainer, start};
pub use trial::obstacles;
