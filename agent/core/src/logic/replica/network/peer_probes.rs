//! Finds the nodes that this node must be able to connect to, but cannot.
//!
//! The leader tests only its own connections. So each node probes its other peers, one per round:
//! its fellow managers, and the nodes to which it forwards service traffic. A failure only becomes
//! a problem in the status: no node is declared lost because of it, and no task moves.

use crate::logic::{
    replica::{Replica, reported_list::ReportedList},
    state::State,
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{PEER_PROBE_EVERY_MS, UNREACHED_PEERS_MAX},
    },
    cluster::{condition::NodeCondition, node::NodeState},
    io::Effect,
};
use std::collections::BTreeMap;

/// The time between rounds while a failure is not certain yet. Each probe has ended by then.
const RETRY_MS: u64 = 4_000;
/// How many probes must fail before a peer is reported. A peer that has stopped is marked as lost
/// sooner, and is then no longer probed.
const FAILURES_MIN: u32 = 4;

#[derive(Debug, Default)]
pub(in crate::logic::replica) struct PeerProbes {
    round_at: u64,
    /// The peer whose turn it was in that round.
    last_in_rotation: Option<NodeId>,
    /// The peers whose last probes have failed, and how many. The oldest failure comes first.
    failing: Vec<(NodeId, u32)>,
    pub(in crate::logic::replica) unreached: ReportedList<NodeCondition>,
}

impl PeerProbes {
    fn is_due(&self, now: u64) -> bool {
        let is_in_doubt = self.failing.iter().any(|(_, count)| *count < FAILURES_MIN);
        now >= self.round_at + if is_in_doubt { RETRY_MS } else { PEER_PROBE_EVERY_MS }
    }

    /// Returns the connection probes for one round: for all `peers` whose last probe has failed,
    /// and for one more peer in rotation. So a node's work does not grow with the cluster.
    fn begin_round(&mut self, mut peers: BTreeMap<NodeId, String>, now: u64) -> Vec<Effect> {
        self.round_at = now;
        self.failing.retain(|(node, _)| peers.contains_key(node));
        self.update_report();
        let mut chosen: Vec<_> =
            self.failing.iter().filter_map(|(node, _)| peers.remove_entry(node)).collect();
        let next = peers.keys().find(|node| Some(**node) > self.last_in_rotation);
        self.last_in_rotation = next.or(peers.keys().next()).copied();
        chosen.extend(self.last_in_rotation.and_then(|node| peers.remove_entry(&node)));
        chosen.into_iter().map(|(node, address)| Effect::Probe { node, address }).collect()
    }

    /// Records whether this node could connect to the peer `node`. A peer is reported to the leader
    /// after several failures in a row.
    pub(in crate::logic::replica) fn handle_probed(
        &mut self,
        node: NodeId,
        is_reachable: bool,
        state: &State,
    ) {
        if is_reachable {
            self.failing.retain(|(peer, _)| *peer != node);
        } else if let Some((_, count)) = self.failing.iter_mut().find(|(peer, _)| *peer == node) {
            *count = count.saturating_add(1);
        } else {
            // If the list is full, drop a worker first. Workers behind routers always fail, and
            // must not crowd out the managers.
            if self.failing.len() == UNREACHED_PEERS_MAX {
                let is_worker =
                    |id: &NodeId| state.nodes.get(id).is_none_or(|it| it.member.is_none());
                let oldest = self.failing.iter().position(|(peer, _)| is_worker(peer));
                self.failing.remove(oldest.unwrap_or(0));
            }
            self.failing.push((node, 1));
        }
        self.update_report();
    }

    fn update_report(&mut self) {
        let certain = self.failing.iter().filter(|(_, count)| *count >= FAILURES_MIN);
        let list: Vec<_> = certain.map(|(node, _)| NodeCondition::CannotReach(*node)).collect();
        if list != self.unreached.list() {
            self.unreached.set(list);
        }
    }
}

impl Replica {
    /// Starts a round of probes if one is due. This needs no deadline, because Raft's ticks or the
    /// reports wake a node often enough. A device saves that traffic.
    pub(in crate::logic::replica) fn probe_peers_if_due(&mut self) {
        let is_due = !self.config.is_device && self.contact.probes.is_due(self.now.mono);
        if !is_due || self.outbox.has_stopped() {
            return;
        }
        let peers = match self.followed_leader() {
            Some(leader) => self.needed_peers(leader),
            // A leader tests its connections by other means, so it only clears its earlier results.
            None if self.leading.is_some() => BTreeMap::new(),
            // Only a leader says which peers are lost.
            None => return,
        };
        for probe in self.contact.probes.begin_round(peers, self.now.mono) {
            self.outbox.push(probe);
        }
    }

    /// Returns the nodes that this node must be able to connect to, with their addresses. The
    /// `leader` is left out, because this node is in contact with it anyway.
    fn needed_peers(&self, leader: NodeId) -> BTreeMap<NodeId, String> {
        let mut peers = BTreeMap::new();

        // A Raft member needs the other members to hold an election if the leader fails.
        if self.raft.is_member() {
            for node in self.state.servers() {
                if node.member.is_some() && node.state != NodeState::Lost {
                    peers.insert(node.id, node.address.clone());
                }
            }
        }

        // `links` is this node's routing table for service traffic. Its `targets` are the services
        // to whose tasks this node forwards connections.
        if let Some(links) = self.tasks.links() {
            let tasks = links.targets.values().flat_map(|target| &target.endpoints);
            // Nobody connects to a device.
            for task in tasks.filter(|task| !task.address.is_empty()) {
                peers.entry(task.node).or_insert_with(|| task.address.clone());
            }

            // If this node cannot accept connections, as behind NAT, it must itself dial the nodes
            // that want to reach its tasks. `calls` maps those nodes to their addresses.
            peers.extend(links.calls.clone());
        }
        peers.remove(&leader);
        peers.remove(&self.config.node);
        peers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the probed ones of 100 peers.
    fn round(probes: &mut PeerProbes, are_open: bool) -> Vec<NodeId> {
        let peers = (1..=100).map(|id| (NodeId(id), String::new())).collect();
        let mut probed = Vec::new();
        for effect in probes.begin_round(peers, 0) {
            let Effect::Probe { node, .. } = effect else { panic!("a round only probes") };
            probes.handle_probed(node, are_open, &State::default());
            probed.push(node);
        }
        probed
    }

    #[test]
    fn each_peer_gets_its_turn_and_the_work_of_a_round_is_bounded() {
        let mut probes = PeerProbes::default();
        for id in (1..=100).chain([1]) {
            assert_eq!(round(&mut probes, true), [NodeId(id)]);
        }
        for rounds in 1..200 {
            assert!(round(&mut probes, false).len() <= UNREACHED_PEERS_MAX + 1);
            assert_eq!(probes.unreached.list().is_empty(), rounds < FAILURES_MIN);
        }
        round(&mut probes, true);
        assert!(probes.unreached.list().is_empty());
    }
}
