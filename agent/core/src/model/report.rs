//! What a node tells the leader about itself and its tasks.

use super::{
    authority::CertificateStatus,
    ids::{MemberId, NodeId},
    node::TaskUsers,
    task::TaskSeen,
};
use alloc::{collections::BTreeMap, string::String, vec::Vec};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub node: NodeId,
    /// A random number that changes with each start of the process.
    pub boot: u64,
    pub address: String,
    pub cpus: u32,
    pub memory: u64,
    pub commands_known: u32,
    /// The Raft seat that the node has.
    pub member: Option<MemberId>,
    /// Every task on the node, in its current state.
    pub tasks: Vec<TaskSeen>,
    /// How long the node waited for the answers to its last reports, in milliseconds; `None` before the first answer.
    pub round_trip_ms: Option<u32>,
    pub certificate_status: CertificateStatus,
    /// What the node's wall clock shows; 0: an older build does not send it.
    pub wall_ms: u64,
    pub task_users: TaskUsers,
    /// The rule of the machine's time zone (see `Zone::parse`); empty: UTC.
    pub time_zone: String,
    /// The name in the node's configuration; empty: an older build does not send it.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Addresses of managers at which the node has just tried in vain to send this report. The driver fills this.
    pub unreached: Vec<String>,
}
