//! The network of containers: interfaces, firewall rules, the switch that routes between them, and
//! the relay that connects a rootless node's switch to the machine.

pub(super) mod attachment;
pub(super) mod cleanup;
pub(super) mod firewall;
pub(super) mod legacy_iptables;
pub(crate) mod link_rules;
pub(crate) mod relay;
pub(crate) mod switch;
pub(super) mod tables;
pub(super) mod veth;
