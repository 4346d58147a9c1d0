//! What `discod links` and the runner tell each other about the switch: the network namespace in
//! which a node routes and checks the packets of its containers.

use super::table::{Ipv4Address, NetworkTable, ServicePort};
use crate::base::{
    address_range::AddressRange,
    ids::{NodeId, TaskNumber},
};
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// What the switch must do from now on. The switch closes connections to and from addresses that
/// belong to no task in the order.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SwitchOrder {
    #[n(0)]
    pub node: NodeId,
    #[n(1)]
    pub table: NetworkTable,
    /// The TCP ports at which the proxy takes a member's connections, or [`EVERY_PORT`], by the
    /// member's full name.
    #[n(2)]
    pub proxied: BTreeMap<String, Vec<u16>>,
    #[n(3)]
    pub forwarded: Vec<ForwardedPort>,
    /// See `LinkTable::closed_ports`. For any other task, the spec that it has started with
    /// decides.
    #[n(4)]
    #[cbor(default)]
    pub closed_ports: BTreeMap<TaskNumber, Vec<u16>>,
    /// The addresses of `LinkTable::node_hosts`.
    #[n(5)]
    #[cbor(default)]
    pub nodes: Vec<AddressRange>,
}

pub const EVERY_PORT: u16 = 0;
/// The TTL of the ingress's connections, which is the highest possible. A packet that a node has
/// only forwarded never has this TTL, so a visitor cannot forge it (as in RFC 5082).
pub const INGRESS_HOPS: u8 = 255;

/// A public port of this node that leads to tasks on other nodes. The sender of the order has bound
/// the port, so the forwarding takes no visitors away from another program.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ForwardedPort {
    /// 0.0.0.0: all addresses of the machine.
    #[n(0)]
    pub at: Ipv4Address,
    #[n(1)]
    pub public: ServicePort,
    /// The full name of a member.
    #[n(2)]
    pub target: String,
    #[n(3)]
    pub port: u16,
}

/// What the switch has seen of the TCP connections from this node to a block. The proxy counts its
/// own connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ConnectionCounts {
    /// The caller's block. `None`: visitors of forwarded ports; `open` also counts the sockets that
    /// the ingress was handed.
    #[n(0)]
    pub from: Option<Ipv4Address>,
    #[n(1)]
    pub to: Ipv4Address,
    #[n(2)]
    pub open: u64,
    #[n(3)]
    pub opened: u64,
    #[n(4)]
    pub refused: u64,
    /// The port of the newest refusal, and how many milliseconds ago that was.
    #[n(5)]
    pub last_refusal: Option<(u16, u64)>,
    /// For how many milliseconds all connections have been refused.
    #[n(6)]
    pub refused_for_ms: Option<u64>,
}
