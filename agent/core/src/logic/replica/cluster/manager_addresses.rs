//! Finds the other managers again if their addresses have changed and there is no leader.
//!
//! Normally the leader records a node's new address in the replicated state. But if most managers
//! have moved, they cannot reach each other to elect a leader. So each one remembers in memory the
//! new addresses that it hears of, and sends its Raft messages there.

use super::own_seat::LocalRaft;
use crate::logic::{
    raft::RaftNode,
    replica::{Config, Replica},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, is_address},
    query::{LogFacts, ManagerContact},
};
use std::collections::BTreeMap;

/// The new addresses of members, as far as this node knows.
///
/// A member without a leader sends reports to all addresses that it knows, including the configured
/// seeds. The recipient remembers the sender's address, and answers with all that it knows itself.
#[derive(Debug, Default)]
pub(in crate::logic::replica) struct MovedManagers {
    new_addresses: BTreeMap<NodeId, NewAddress>,
}

#[derive(Debug)]
struct NewAddress {
    /// The address that was recorded in the state when this node learned the new address. If the
    /// recorded address has changed since then, it takes precedence over `address`.
    replaces: String,
    address: String,
    /// True if the node itself reported this address. Such an address is never replaced by
    /// second-hand information from another node.
    is_first_hand: bool,
}

impl MovedManagers {
    /// All members with their newest addresses, for another member that knows no leader.
    pub(in crate::logic::replica) fn members_with_addresses(
        &self,
        state: &State,
        config: &Config,
    ) -> Vec<ManagerContact> {
        let members = state.servers().filter(|node| node.member.is_some());
        let address = |node: &NodeRecord| {
            if node.id == config.node { config.address.clone() } else { self.newest_address(node) }
        };
        members
            .map(|node| ManagerContact {
                node: node.id,
                address: address(node),
                public_key: node.public_key.clone(),
            })
            .collect()
    }

    /// Remembers the address from a member's report to this node, while there is no leader.
    pub(in crate::logic::replica) fn hear_address(
        &mut self,
        node: NodeId,
        address: &str,
        state: &State,
        config: &Config,
        raft: &LocalRaft,
        has_leader: bool,
    ) {
        if !has_leader {
            self.learn_address(node, address, true, state, config, raft);
        }
    }

    /// Remembers a new address of another Raft member, so that Raft messages reach it although the
    /// state has its old address. Call it only while this member has no leader, because a leader
    /// keeps the state up to date. `is_first_hand` says that `node` itself has reported the
    /// address.
    fn learn_address(
        &mut self,
        node: NodeId,
        address: &str,
        is_first_hand: bool,
        state: &State,
        config: &Config,
        raft: &LocalRaft,
    ) {
        let Some(record) =
            state.nodes.get(&node).filter(|record| record.member.is_some() && node != config.node)
        else {
            return;
        };
        if !raft.is_member() || !is_address(address) {
            return;
        }

        if !is_first_hand {
            // Hearsay never replaces what the node itself has reported.
            if self.new_address_of(record).is_some_and(|known| known.is_first_hand) {
                return;
            }
            // The informant may just be repeating the old address from its own state.
            if address == record.address {
                return;
            }
        }
        self.new_addresses.retain(|node, _| state.nodes.contains_key(node));
        let new = NewAddress {
            replaces: record.address.clone(),
            address: address.to_owned(),
            is_first_hand,
        };
        self.new_addresses.insert(node, new);
    }

    /// Returns the remembered address of `node`, unless the state has got another one since.
    fn new_address_of(&self, node: &NodeRecord) -> Option<&NewAddress> {
        self.new_addresses.get(&node.id).filter(|new| new.replaces == node.address)
    }

    /// Remembers the address at which the leader has answered a report. Otherwise a member whose
    /// log is behind would send its Raft answers to the leader's former address, and would never
    /// get the entries that contain the new address.
    pub(super) fn hear_leaders_address(
        &mut self,
        leader: NodeId,
        address: &str,
        state: &State,
        raft: &LocalRaft,
    ) {
        if !raft.is_member() {
            return;
        }
        let Some(record) = state.nodes.get(&leader) else { return };
        if record.address == address {
            self.new_addresses.remove(&leader);
        } else {
            let new = NewAddress {
                replaces: record.address.clone(),
                address: address.to_owned(),
                is_first_hand: true,
            };
            self.new_addresses.insert(leader, new);
        }
    }

    /// Called when a node has reported the same address that the state contains. Any other
    /// remembered address of that node is then outdated. It may have come from a member whose log
    /// was behind.
    pub(in crate::logic::replica) fn confirm_address(&mut self, node: NodeId) {
        self.new_addresses.remove(&node);
    }

    /// The node's newest known address, even if the state does not contain it yet.
    pub(super) fn newest_address(&self, node: &NodeRecord) -> String {
        self.new_address_of(node).map_or(&node.address, |new| &new.address).clone()
    }
}

impl Replica {
    /// Handles a list of members from another member that also knows no leader.
    ///
    /// If the other member's state is newer than this node's state, the list may contain members
    /// that this node does not know yet. This node must accept their Raft messages, because such a
    /// member may have the longest log and need this node's vote. An older list grants no rights,
    /// because it may contain nodes that are no longer managers.
    pub(in crate::logic::replica) fn handle_members_named(
        &mut self,
        mut members: Vec<ManagerContact>,
        log: LogFacts,
    ) {
        if self.leader_address().is_none() {
            for member in &members {
                self.monitors.moved_managers.learn_address(
                    member.node,
                    &member.address,
                    false,
                    &self.state,
                    &self.config,
                    &self.raft,
                );
            }
        }
        let is_newer = |consensus: &RaftNode| {
            log.epoch >= self.state.epoch && log.committed.index > consensus.commit_index()
        };
        if self.raft.consensus().is_some_and(is_newer) && self.leader_address().is_none() {
            members.retain(|member| member.node != self.config.node);
            self.contact.learn_newer_members(log.committed.index, members);
        }
    }
}
