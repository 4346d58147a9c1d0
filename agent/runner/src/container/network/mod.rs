//! The network of containers on a node that runs as root: interfaces, firewall rules and the
//! switch.

pub(super) mod attachment;
pub(super) mod cleanup;
pub(super) mod firewall;
pub(super) mod legacy_iptables;
pub(crate) mod link_rules;
pub(crate) mod relay;
pub(crate) mod switch;
pub(super) mod tables;
pub(super) mod veth;
