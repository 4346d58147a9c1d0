//! Makes links (connections between services) work for hidden nodes. A node is hidden if the leader
//! cannot connect to it, for example because it is behind a NAT router.
//!
//! A hidden node opens connections to the nodes that may call its tasks, and those nodes send their
//! calls through these connections. Two hidden nodes cannot connect to each other. So both connect
//! to the leader, which every node can reach, and the leader's link process relays between the two
//! connections.

use crate::logic::{
    plan::{CallKey, ConnectAttempt},
    replica::{Config, Replica, leader::LeaderState},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    io::UnreachableCause,
    network::link::{LinkTable, RelayNode},
};
use std::collections::BTreeSet;

/// A node counts as new for this long after it has joined.
const NEW_NODE_MS: u64 = 10_000;

impl Replica {
    /// Handles the result of this leader's attempt to connect to a node. `obstacle` says why it
    /// failed. A node that cannot be connected to, for example behind a NAT router, counts as
    /// hidden, and must open its connections itself.
    pub(in crate::logic::replica) fn handle_connection_test(
        &mut self,
        node: NodeId,
        address: String,
        obstacle: Option<UnreachableCause>,
    ) {
        let was_hidden = self.is_hidden(node);
        let stamp_ms = self.time.reading(self.now.mono);
        let is_new =
            self.state.nodes.get(&node).is_some_and(|node| {
                node.member.is_none() && stamp_ms < node.joined_ms + NEW_NODE_MS
            });
        let Some(leading) = &mut self.leading else { return };
        if leading.observed.end_call(CallKey::TestConnection(node)) {
            leading.observed.tested(
                node,
                ConnectAttempt { address, obstacle, is_new },
                self.now.mono,
            );
            self.plan_soon();
            if self.is_hidden(node) != was_hidden {
                // This node may have to start or stop relaying between hidden nodes.
                self.tasks.orders_changed();
            }
        }
    }

    /// Whether this node is the leader and cannot connect to `node`.
    pub(in crate::logic::replica) fn is_hidden(&self, node: NodeId) -> bool {
        self.leading
            .as_ref()
            .zip(self.state.nodes.get(&node))
            .is_some_and(|(leading, node)| leading.cannot_call(node))
    }
}

/// Adds to the link table of `node` what is needed for hidden nodes: those to which the leader
/// cannot connect, for example because they are behind a NAT router. Only the leader knows them, so
/// on any other node this does nothing.
///
/// A hidden node itself opens connections to the nodes that may call its tasks. Two hidden nodes
/// cannot connect to each other, so the leader relays between them. Every device counts as hidden,
/// but nobody relays between two devices.
pub(in crate::logic::replica) fn add_hidden_nodes(
    node: NodeId,
    links: &mut LinkTable,
    state: &State,
    config: &Config,
    leading: Option<&LeaderState>,
) {
    let Some(leading) = leading else { return };
    let hidden_servers = state.indexed_servers().filter(|node| leading.cannot_call(node));
    let hidden: BTreeSet<NodeId> = hidden_servers.map(|node| node.id).collect();
    let leader = config.node;
    let address = &config.address;
    let is_device = state.is_device(node);
    if is_device || hidden.contains(&node) {
        let devices = if is_device { BTreeSet::new() } else { devices_in(links, state) };
        links.calls = state.nodes_calling(node, links);
        if !devices.is_empty() || links.calls.keys().any(|caller| hidden.contains(caller)) {
            links.calls.insert(leader, address.clone());
        }
        // Vain attempts to connect would cost a device traffic.
        links.calls.retain(|caller, _| !(is_device && hidden.contains(caller)));
        let leads_to = Vec::from_iter(hidden.into_iter().chain(devices).filter(|it| *it != node));
        links.relay = (!leads_to.is_empty()).then(|| RelayNode {
            node: leader,
            address: address.clone(),
            leads_to,
        });
    } else if node == leader && !hidden.is_empty() {
        links.relayed_devices = state.devices().map(|device| device.id).collect();
        let is_called_by_hidden = |node: &NodeId| {
            let callers = state.nodes_calling(*node, &state.link_table_for(*node));
            callers.keys().any(|caller| hidden.contains(caller))
        };
        // Without devices, the leader needs a relay process only if one hidden node has a link to
        // another.
        if !links.relayed_devices.is_empty()
            || (hidden.len() > 1 && hidden.iter().any(is_called_by_hidden))
        {
            links.relayed_nodes = hidden.into_iter().collect();
        }
    }
}

/// Returns the devices whose tasks call or are called according to a server's table.
fn devices_in(links: &LinkTable, state: &State) -> BTreeSet<NodeId> {
    let peers = links.network.iter().flat_map(|network| network.peers.keys());
    let callers = links.callers.iter().flat_map(|caller| &caller.nodes);
    let called = links.targets.values().flat_map(|target| &target.endpoints).map(|it| &it.node);
    peers.chain(callers).chain(called).copied().filter(|node| state.is_device(*node)).collect()
}
