//! The cluster's network: the addresses of nodes, services and tasks, and what one node must know
//! about them.
//!
//! All addresses lie in one /16, the *range*. Its first 1,024 addresses are for servers, and its
//! last 1,024 for the connection between a switch and its machine. Services get the rest in *blocks*
//! of 16, and each task has an address in a block of its service.

use crate::base::ids::{NodeId, TaskNumber};
pub use crate::base::ipv4_address::Ipv4Address;
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use core::{fmt, net::Ipv4Addr, ops::Range};
use minicbor::{Decode, Encode};

pub const RANGE_MASK: u32 = 0xffff_0000;
/// Under this mask, the address of a node equals the range.
pub const NODES_MASK: u32 = 0xffff_fc00;
pub const BLOCK_MASK: u32 = 0xffff_fff0;
/// The offsets in the range that belong to blocks.
pub const BLOCKS: Range<u32> = 0x0400..0xfc00;
/// The address of a container's name server. It is the address that Docker uses, because images and
/// their configurations name it.
pub const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

pub const RANGE_RULE: &str =
    "`network_range` is a private IPv4 network of 16 bits, like \"10.88.0.0/16\"";

/// This text is not a range for the cluster's network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkRangeError(String);

impl fmt::Display for NetworkRangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{RANGE_RULE}, not \"{:.40}\"", self.0)
    }
}

impl core::error::Error for NetworkRangeError {}

impl Ipv4Address {
    /// Reads a range like `10.88.0.0/16`.
    ///
    /// # Errors
    /// The text breaks [`RANGE_RULE`].
    pub fn parse_range(text: &str) -> Result<Ipv4Address, NetworkRangeError> {
        let range = text
            .strip_suffix("/16")
            .and_then(|first| first.parse::<Ipv4Addr>().ok())
            .map(Ipv4Address::from);
        range.filter(|range| range.is_range()).ok_or_else(|| NetworkRangeError(text.into()))
    }

    /// Parses the fixed address of a service. Returns `None` for text that is not an IPv4 address,
    /// and for addresses with a special meaning, such as loopback and multicast addresses.
    pub fn parse_fixed(text: &str) -> Option<Ipv4Address> {
        let ip: Ipv4Addr = text.parse().ok()?;
        let is_special = matches!(ip.octets(), [0 | 127 | 224.., ..]) || ip.is_link_local();
        (!is_special).then(|| ip.into())
    }

    /// Whether a range may begin at this address. A range must not hide any host of the internet
    /// (RFC 1918, RFC 6598, RFC 2544).
    pub fn is_range(self) -> bool {
        self == self.range()
            && (self.ip().is_private()
                || matches!(self.ip().octets(), [100, 64..128, ..] | [198, 18 | 19, ..]))
    }

    /// Returns the first address of this address's block.
    pub const fn block(self) -> Ipv4Address {
        Ipv4Address(self.0 & BLOCK_MASK)
    }

    /// Returns the first address of this address's range.
    pub const fn range(self) -> Ipv4Address {
        Ipv4Address(self.0 & RANGE_MASK)
    }
}

/// How a container that finds services by DNS is connected. A task without an attachment keeps the
/// links that it was started with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum NetworkAttachment {
    /// Packets from all nodes reach the container's address.
    #[n(0)]
    Routed,
    /// The container is not in a switch with a TUN device. The proxy carries its TCP connections,
    /// in both directions.
    #[n(1)]
    Proxied,
}

/// The part of the network that concerns one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NetworkTable {
    /// This node's address. Visitors that the node passes on appear to come from this address.
    #[n(0)]
    pub node_address: Ipv4Address,
    /// The other nodes that this node may exchange packets with.
    #[n(1)]
    pub peers: BTreeMap<NodeId, NetworkPeer>,
    /// The services that concern this node, by full name: services with tasks here, services that
    /// may call those or be called by them, and services that this node passes visitors to.
    #[n(2)]
    pub services: BTreeMap<String, NetworkService>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NetworkPeer {
    /// 0.0.0.0 for a device, which sends packets only from the addresses of its tasks.
    #[n(0)]
    pub address: Ipv4Address,
    /// `host:port` of the peer's daemon. Empty for a device, which makes all its connections
    /// itself.
    #[n(1)]
    pub at: String,
    /// The leader does not hear from the peer's daemon. The peer's tasks may still run.
    #[n(2)]
    pub is_lost: bool,
}

impl NetworkPeer {
    pub fn is_device(&self) -> bool {
        self.address == Ipv4Address(0)
    }
}

/// A service in the network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NetworkService {
    /// Every address in these blocks leads to the service, unless it leads directly to one task
    /// (`TaskAddress::is_direct`). So an address that a caller remembers stays valid when its task
    /// is replaced.
    #[n(0)]
    pub blocks: Vec<Ipv4Address>,
    #[n(1)]
    pub task_addresses: Vec<TaskAddress>,
    /// The routed tasks that get the service's new connections: the healthy tasks, or else the
    /// running tasks.
    #[n(2)]
    pub backends: Vec<Ipv4Address>,
    /// What DNS answers for the service's names. Empty: [`NetworkService::address`].
    #[n(3)]
    pub dns_answers: Vec<Ipv4Address>,
    /// The service's TCP connections go through the proxy, because the service is external, or has
    /// tasks that are not routed or may sleep.
    #[n(4)]
    pub is_proxied: bool,
    /// Maps a host name to the full name of a service that this service may call.
    #[n(5)]
    pub links: BTreeMap<String, String>,
    /// See `ServiceSpec::networks`.
    #[n(6)]
    pub networks: BTreeMap<String, Vec<String>>,
    /// The ports of the service's tasks that any node may pass visitors to.
    #[n(7)]
    pub public_ports: Vec<ServicePort>,
    /// The servers that answer the service's DNS queries for outside names. Empty: the node's name
    /// servers.
    #[n(8)]
    pub name_servers: Vec<String>,
    /// The service has no route out of the cluster, so its DNS queries for outside names are not
    /// forwarded.
    #[n(9)]
    pub is_internal: bool,
    /// The service's names resolve to the task's own address for the task itself, even while a
    /// predecessor runs. So the task can bind to these names.
    #[n(10)]
    pub has_one_task: bool,
    /// See `ContainerOptions::ipv4_addresses`.
    #[n(11)]
    #[cbor(default)]
    pub fixed_addresses: BTreeMap<String, Ipv4Address>,
}

impl NetworkService {
    /// Whether the service is proxied although it has routed tasks. That is the case for tasks that
    /// may sleep.
    pub fn may_sleep(&self) -> bool {
        self.is_proxied && !self.backends.is_empty()
    }

    /// The address of the service itself, which no task ever has.
    pub fn address(&self) -> Option<Ipv4Address> {
        self.blocks.first().map(|block| Ipv4Address(block.0 + 1))
    }
}

/// A task that holds an address, from its placement until it has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TaskAddress {
    #[n(0)]
    pub task: TaskNumber,
    #[n(1)]
    pub node: NodeId,
    #[n(2)]
    pub address: Ipv4Address,
    /// New connections to the address go to this task. False if the task is not routed, if it may
    /// sleep, or if it is lost or leaving and other tasks take over.
    #[n(3)]
    pub is_direct: bool,
    /// Whether `tasks.NAME` lists the task.
    #[n(4)]
    pub runs: bool,
    /// The names of this task alone. The first name is the task's host name.
    #[n(5)]
    pub names: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ServicePort {
    #[n(0)]
    pub number: u16,
    #[n(1)]
    pub udp: bool,
}

impl NetworkTable {
    /// Whether `caller` may connect to `target`. A service may call itself, the targets of its
    /// links, and the members of its networks.
    pub fn allows(&self, caller: &str, target: &str) -> bool {
        let (Some(caller_service), Some(target_service)) =
            (self.services.get(caller), self.services.get(target))
        else {
            return false;
        };
        caller == target
            || caller_service.links.values().any(|linked| linked == target)
            || caller_service
                .networks
                .keys()
                .any(|network| target_service.networks.contains_key(network))
    }
}
