//! The cluster's nodes.
//!
//! Most rules are about servers, and go wrong if a device that is switched off counts as one. So the
//! table cannot be iterated like a map: each caller says whether it means `State::servers`,
//! `State::devices`, or both.

use disco_model::{base::ids::NodeId, cluster::node::NodeRecord};
use minicbor::{Decode, Encode};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::Index,
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct NodeTable(#[n(0)] BTreeMap<NodeId, NodeRecord>);

impl NodeTable {
    pub fn get(&self, id: &NodeId) -> Option<&NodeRecord> {
        self.0.get(id)
    }

    pub fn get_mut(&mut self, id: &NodeId) -> Option<&mut NodeRecord> {
        self.0.get_mut(id)
    }

    pub fn entry(&mut self, id: NodeId) -> Entry<'_, NodeId, NodeRecord> {
        self.0.entry(id)
    }

    pub fn contains_key(&self, id: &NodeId) -> bool {
        self.0.contains_key(id)
    }

    /// Whether this is the state of no cluster, as in a plan that is made without one.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn insert(&mut self, id: NodeId, node: NodeRecord) {
        self.0.insert(id, node);
    }

    pub fn remove(&mut self, id: &NodeId) -> Option<NodeRecord> {
        self.0.remove(id)
    }

    pub fn retain(&mut self, keeps: impl FnMut(&NodeId, &mut NodeRecord) -> bool) {
        self.0.retain(keeps);
    }

    /// All nodes, in the order of their ids.
    pub fn servers_and_devices(
        &self,
    ) -> impl DoubleEndedIterator<Item = &NodeRecord> + ExactSizeIterator + Clone {
        self.0.values()
    }

    pub fn servers_and_devices_mut(&mut self) -> impl Iterator<Item = &mut NodeRecord> {
        self.0.values_mut()
    }

    pub fn ids_of_servers_and_devices(&self) -> impl DoubleEndedIterator<Item = &NodeId> + Clone {
        self.0.keys()
    }
}

impl Index<&NodeId> for NodeTable {
    type Output = NodeRecord;

    fn index(&self, id: &NodeId) -> &NodeRecord {
        &self.0[id]
    }
}
