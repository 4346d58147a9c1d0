//! Links: connections from a task to the services that it names in `links`, on any node.
//!
//! Each node gets a [`LinkTable`] from the leader. The node's `discod links` process forwards the
//! connections according to this table. It never has to ask a manager, so links also work while the
//! cluster has no leader.

use super::table::{Ipv4Address, NetworkTable};
use crate::{
    base::ids::{NodeId, TaskNumber},
    services::{docker::ContainerAddress, sleep::SleepableTask},
};
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use core::net::Ipv4Addr;
use minicbor::{Decode, Encode};

pub use super::published_port::{PortInUse, PublishedPort};

/// What a node must know to forward connections from and to its tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LinkTable {
    /// The links of this node's tasks.
    #[n(0)]
    pub links: Vec<Link>,
    /// The target services of `links`, `callers`, `ingress` and the public ports, and the members
    /// of `network`, by full name.
    #[n(1)]
    pub targets: BTreeMap<String, LinkDestination>,
    /// The services that may connect to this node's tasks, and the nodes that run them.
    #[n(2)]
    pub callers: Vec<AllowedCaller>,
    /// The public TCP ports that this node must open, because no task of the service runs here.
    #[n(3)]
    pub published: Vec<PublishedPort>,
    /// The public services for which this node accepts visitors. The `discod ingress` process
    /// requests connections to these services.
    #[n(4)]
    #[cbor(default)]
    pub ingress: Vec<String>,
    /// Set only if other nodes cannot connect to this node. Lists the nodes that need to reach its
    /// tasks, with their addresses, so that this node can open the connections itself.
    #[n(5)]
    #[cbor(default)]
    pub calls: BTreeMap<NodeId, String>,
    /// Set only if other nodes cannot connect to this node. Names the relay through which this node
    /// reaches other nodes that cannot accept connections either.
    #[n(6)]
    #[cbor(default)]
    pub relay: Option<RelayNode>,
    /// The nodes that use this node as their relay, because they cannot accept connections
    /// themselves. Empty for most nodes.
    #[n(7)]
    #[cbor(default)]
    pub relayed_nodes: Vec<NodeId>,
    /// The node's part of the cluster's network. `None`: the cluster has no addresses yet, or this
    /// node neither runs a task with an address nor passes visitors to such a task.
    #[n(8)]
    pub network: Option<NetworkTable>,
    /// Like `published`, for the ports that a `discod links` of feature level 7 would open in the
    /// wrong way: UDP, or at one address only.
    #[n(9)]
    #[cbor(default)]
    pub published_extra: Vec<PublishedPort>,
    /// This node's tasks of services with `sleep`.
    #[n(12)]
    #[cbor(default)]
    pub sleepable_tasks: BTreeMap<TaskNumber, SleepableTask>,
    /// The IP addresses to which public ports are bound (`PortSpec::at`).
    #[n(10)]
    #[cbor(default)]
    pub port_addresses: Vec<String>,
    /// The containers that this node must look for in its Docker. The node itself fills in their
    /// addresses.
    #[n(15)]
    #[cbor(default)]
    pub containers: BTreeMap<String, Option<ContainerAddress>>,
    /// The public ports that this node passes on from IPv6, wherever their tasks run. Most
    /// containers listen only for IPv4.
    #[n(16)]
    #[cbor(default)]
    pub published_6: Vec<PublishedPort>,
    /// The public ports of this node's tasks that fail to start. The node checks whether another
    /// program holds one of these ports, so that the status can name that program.
    #[n(17)]
    #[cbor(default)]
    pub ports_to_check: Vec<PublishedPort>,
    /// The closed ports of each container on this node that has ports which are not public. See
    /// `ServiceSpec::closed_ports`.
    #[n(18)]
    #[cbor(default)]
    pub closed_ports: BTreeMap<TaskNumber, Vec<u16>>,
    /// The hosts of the other nodes that may call ports which are not public. Nodes with a private
    /// address are left out, because such addresses are admitted anyway.
    #[n(19)]
    #[cbor(default)]
    pub node_hosts: Vec<String>,
    /// The draining tasks, on any node, that get no new requests by this table and the ingress's.
    /// This node must confirm for each that it has stopped sending requests to it.
    #[n(20)]
    #[cbor(default)]
    pub leaving_tasks: Vec<TaskNumber>,
    /// This node is a device, so its idle connections must cause little traffic.
    #[n(21)]
    #[cbor(default)]
    pub is_device: bool,
    /// The nodes that may forward visitors to this node's tasks: all servers. `None` if no task
    /// here takes visitors, or if the cluster cannot have devices yet; any node may then.
    #[n(23)]
    pub visitor_nodes: Option<Vec<NodeId>>,
    /// The devices that use this node as their relay to and from `relayed_nodes`, sorted.
    #[n(24)]
    #[cbor(default)]
    pub relayed_devices: Vec<NodeId>,
    /// All servers, while `DEVICE_PORT` is open. Their connections are refused at that port.
    #[n(43)]
    pub servers: Option<Vec<NodeId>>,
}

/// A node that relays traffic between two other nodes, each of which can open connections but
/// cannot accept them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RelayNode {
    #[n(0)]
    pub node: NodeId,
    /// `host:port`
    #[n(1)]
    pub address: String,
    /// The nodes that can be reached through this relay.
    #[n(2)]
    pub leads_to: Vec<NodeId>,
}

impl LinkTable {
    /// Replaces the `host:port` at which this node calls `node`.
    pub fn set_address(&mut self, node: NodeId, address: &str) {
        for (_, stored) in self.addresses_mut().filter(|(owner, _)| *owner == node) {
            *stored = address.into();
        }
    }

    /// Returns each `host:port` at which this node calls a node, with that node's id.
    pub fn addresses_mut(&mut self) -> impl Iterator<Item = (NodeId, &mut String)> {
        let endpoints = self.targets.values_mut().flat_map(|target| &mut target.endpoints);
        let peers = self.network.iter_mut().flat_map(|network| &mut network.peers);
        endpoints
            .map(|endpoint| (endpoint.node, &mut endpoint.address))
            .chain(self.relay.iter_mut().map(|relay| (relay.node, &mut relay.address)))
            .chain(peers.map(|(node, peer)| (*node, &mut peer.at)))
            .chain(self.calls.iter_mut().map(|(node, address)| (*node, address)))
    }

    /// Whether `node` may open a connection for links at `DEVICE_PORT`.
    pub fn admits_at_device_port(&self, node: NodeId) -> bool {
        self.servers.as_ref().is_some_and(|servers| !servers.contains(&node))
    }

    /// Returns the ports on which a link can reach the service `target`: those on which its tasks
    /// listen, possibly with repetitions. For a service outside the cluster, returns the port in
    /// its `host:port`.
    pub fn ports_of<'a>(&'a self, target: &str) -> impl Iterator<Item = u16> + use<'a> {
        let target = self.targets.get(target);
        let external_port =
            target.and_then(|target| target.external.as_ref()?.rsplit_once(':')?.1.parse().ok());
        target
            .into_iter()
            .flat_map(|target| &target.endpoints)
            .flat_map(|endpoint| endpoint.ports.keys().copied())
            .chain(external_port)
    }

    /// Whether this node may relay a connection between these two nodes. It never does between two
    /// devices.
    pub fn relays_between(&self, first: NodeId, second: NodeId) -> bool {
        let is_server = |node| self.relayed_nodes.contains(&node);
        let is_known = |node| is_server(node) || self.relayed_devices.binary_search(&node).is_ok();
        is_known(first) && is_known(second) && (is_server(first) || is_server(second))
    }

    pub fn all_published(&self) -> impl Iterator<Item = &PublishedPort> {
        self.published.iter().chain(&self.published_extra)
    }

    /// Adds a public port that this node must open. A UDP port, or a port at a single address, goes
    /// into `published_extra`, because an old `discod links` would open it in the wrong way.
    pub fn publish(&mut self, port: PublishedPort) {
        if port.udp || port.at.is_some() {
            self.published_extra.push(port)
        } else {
            self.published.push(port)
        }
    }

    /// Returns whether the table gives the node nothing to forward or watch, so that the node need
    /// not run the `discod links` process.
    pub fn is_empty(&self) -> bool {
        self.links.is_empty()
            && self.callers.is_empty()
            && self.published.is_empty()
            && self.ingress.is_empty()
            && self.relayed_nodes.is_empty()
            && self.network.is_none()
            && self.published_extra.is_empty()
            && self.sleepable_tasks.is_empty()
            && self.published_6.is_empty()
            && self.ports_to_check.is_empty()
    }
}

/// One link of one task.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Link {
    #[n(0)]
    pub task: TaskNumber,
    /// The full name of the task's service.
    #[n(1)]
    pub service: String,
    /// The host name that the task uses to connect to the other service.
    #[n(2)]
    pub name: String,
    /// The position of the link among the links of its task, in the order of their names. See
    /// [`link_address`].
    #[n(3)]
    pub index: u8,
    /// The full name of the other service.
    #[n(4)]
    pub target: String,
}

/// Where a link leads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LinkDestination {
    /// The tasks that take connections now: the healthy tasks, or else the running tasks.
    #[n(0)]
    pub endpoints: Vec<TaskEndpoint>,
    /// An address outside the cluster, like `10.0.0.9:5432`. If it is set, there are no endpoints.
    #[n(1)]
    pub external: Option<String>,
    /// The declared ports that visitors may reach.
    #[n(2)]
    pub public_ports: Vec<u16>,
    /// None of the endpoints is healthy yet. Services may call them, but the ingress must wait.
    #[n(3)]
    #[cbor(default)]
    pub is_starting: bool,
    /// If set, the only endpoint is this container of Docker.
    #[n(6)]
    pub container: Option<String>,
}

/// A task that takes connections.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskEndpoint {
    #[n(0)]
    pub task: TaskNumber,
    #[n(1)]
    pub node: NodeId,
    /// The address at which other nodes reach the node: `host:port`. Empty for a device, which
    /// makes all its connections itself.
    #[n(2)]
    pub address: String,
    /// The ports on which the task listens. Maps the port that callers ask for to the port in the
    /// task's network.
    #[n(3)]
    pub ports: BTreeMap<u16, u16>,
    /// Whether the task has a network of its own. Otherwise it listens at the node's address.
    #[n(4)]
    pub own_network: bool,
    /// The task's address, if the task is `NetworkAttachment::Routed` and never sleeps.
    #[n(5)]
    pub routed: Option<Ipv4Address>,
}

/// A service that may connect to tasks of this node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct AllowedCaller {
    /// The full name of the calling service. Empty if the callers are visitors who use a public
    /// port of `target`.
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub target: String,
    /// The nodes with tasks of the calling service. No other node may connect on behalf of that
    /// service. Empty for visitors, whose nodes are `LinkTable::visitor_nodes`.
    #[n(2)]
    pub nodes: Vec<NodeId>,
}

/// The loopback address of the link at position `index` among a task's links. All tasks with their
/// own network use the same addresses, which exist only inside each task's network namespace.
pub const fn link_address(index: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 80, 0, index + 1)
}

/// The loopback address of a link if the task uses the node's network. In that network, the links
/// of different tasks need different addresses. So the address is derived from the task's number.
/// That number is unique in the whole cluster, which keeps the addresses apart even if several
/// nodes share one machine. Two tasks on one machine get the same address only if their numbers are
/// equal in the lowest 13 bits.
pub const fn link_address_on_node(task: TaskNumber, index: u8) -> Ipv4Addr {
    let bits = ((task.0 & 0x1fff) as u32) << 7 | index as u32;
    let [_, second, third, fourth] = bits.to_be_bytes();
    // 127.96.0.0 to 127.111.255.255.
    Ipv4Addr::new(127, 96 | second, third, fourth)
}

/// Whether this is a valid name for a link. The name is written into the task's /etc/hosts.
pub fn is_link_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || ['-', '_', '.'].contains(&c);
    !name.is_empty()
        && name.len() <= crate::base::limits::NAME_BYTES_MAX
        && name.chars().all(plain)
        && name != "localhost"
}

/// Returns the name of a link's environment variable. For example, the link `db` and the suffix
/// `PORT` give `DB_PORT`.
pub fn link_variable(link: &str, suffix: &str) -> String {
    let upper =
        link.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' });
    upper.chain(['_']).chain(suffix.chars()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_link_of_a_node_has_an_address_of_its_own() {
        assert_eq!(link_address(0), Ipv4Addr::new(127, 80, 0, 1));
        let mut all = Vec::new();
        for task in [1, 2, 127, 128, 8191] {
            all.extend((0..128).map(|index| link_address_on_node(TaskNumber(task), index)));
        }
        assert!(
            all.iter()
                .all(|address| address.octets()[0] == 127
                    && (96..112).contains(&address.octets()[1]))
        );
        let count = all.len();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), count);
    }
}
