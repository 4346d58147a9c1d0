//! The data that a node sends about itself when it joins the cluster.

use crate::base::ids::NodeId;
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// A node that wants to join.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JoiningNode {
    /// Derived from `public_key`.
    #[n(0)]
    pub id: NodeId,
    #[n(1)]
    pub name: String,
    #[n(2)]
    pub address: String,
    #[cbor(n(3), with = "minicbor::bytes")]
    pub public_key: Vec<u8>,
    #[n(4)]
    pub cpus: u32,
    #[n(5)]
    pub memory: u64,
    #[n(6)]
    pub labels: BTreeMap<String, String>,
    #[n(7)]
    pub instance: Option<String>,
    #[n(8)]
    pub feature_level: u32,
}
