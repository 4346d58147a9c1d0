//! The report that a node sends to the leader about itself and its tasks. Also defines the
//! addresses to which the report goes, and what the answers say about the Raft log.

use super::{
    base::ids::{MemberId, NodeId},
    cluster::{
        authority::CertificateStatus,
        condition::NodeCondition,
        node::{MachineBoot, TaskUsers},
        node_memory::NodeMemory,
        share::ShareOffer,
        state_comparison::{LogPosition, StateFacts},
    },
    services::{
        docker::DockerObservation,
        runner::OldProcess,
        task::{TaskNumber, TaskReport},
    },
    trouble::NodeTrouble,
};
use alloc::{boxed::Box, collections::BTreeMap, string::String, vec::Vec};
use core::net::IpAddr;
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeReport {
    pub node: NodeId,
    /// A random number that changes with each start of the process.
    pub boot: u64,
    pub address: String,
    pub cpus: u32,
    pub memory: u64,
    pub feature_level: u32,
    /// The Raft seat that the node has.
    pub member: Option<MemberId>,
    /// Every task on the node, in its current state.
    pub tasks: Vec<TaskReport>,
    /// A moving average of how long the node waited for its reports to be answered, in
    /// milliseconds; `None` before the first answer.
    pub round_trip_ms: Option<u32>,
    pub certificate_status: CertificateStatus,
    /// What the node's wall clock shows. Older builds do not send this field, in which case it
    /// is 0.
    pub wall_ms: u64,
    pub task_users: TaskUsers,
    /// The rule of the machine's time zone (see `ZoneRules::parse`). An empty string means UTC.
    pub time_zone: String,
    /// The node's processor architecture. Empty: an earlier release does not report it.
    pub architecture: String,
    /// The machine's host name. Empty: an earlier release does not report it.
    pub hostname: String,
    /// `None`: the node cannot tell, or has an earlier release.
    pub machine_boot: Option<MachineBoot>,
    /// The name in the node's configuration. Older builds do not send this field, in which case it
    /// is empty.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Addresses of managers to which the node has just failed to send this report. The driver
    /// fills this in.
    pub unreachable_managers: Vec<String>,
    /// The highest log index that the node has applied, or for which it has received orders. Older
    /// builds do not send this field, in which case it is 0.
    pub applied: u64,
    /// True if the sender is a leader. It sends the report only to find out whether the cluster has
    /// continued without it.
    pub is_leader: bool,
    /// The node is about to stop, and asks to be relieved of its vote.
    pub is_departing: bool,
    /// The daemon was asked to stop, as it is before a reboot.
    pub is_shutting_down: bool,
    /// Another node has just refused this report with the code `DOUBLED`. The driver sets this.
    pub is_duplicate: bool,
    /// The report has arrived at `DEVICE_PORT`. The receiver's driver sets this.
    pub is_at_device_port: bool,
    /// The IP address from which the report has arrived. The receiver's driver sets this.
    pub source: Option<IpAddr>,
    /// The kernel's memory controller is off, so the node cannot limit the memory of tasks.
    pub lacks_memory_controller: bool,
    /// The edition of the tables that the node has (`TableEditions`).
    pub tables_edition: Option<u64>,
    /// Those `LinkTable::leaving_tasks` to which the node has stopped sending requests.
    pub released_tasks: Vec<TaskNumber>,
    pub offer: Box<ShareOffer>,
    pub old_processes: Vec<OldProcess>,
    pub troubles: Vec<NodeTrouble>,
    pub conditions: Vec<NodeCondition>,
    /// `None`: the memory is not measured yet, or the node has an earlier release.
    pub memory_use: Option<Box<NodeMemory>>,
    /// `None`: the node does not know yet.
    pub docker: Option<Box<DockerObservation>>,
    /// Only members have a state.
    pub state: Option<Box<StateFacts>>,
}

/// A report is refused with this code if a second process may be running with the same node id.
pub const DOUBLED: &str = "doubled";

/// What a member says about its log when it answers a report. An older build sends nothing, in
/// which case the default is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LogFacts {
    /// How many times the cluster has been recovered after losing a majority of its managers.
    #[n(0)]
    pub epoch: u32,
    #[n(1)]
    pub term: u64,
    #[n(2)]
    pub last: LogPosition,
    #[n(3)]
    pub committed: LogPosition,
    #[n(4)]
    pub is_leader: bool,
    /// The reported seat has left the group, and its log has entries that the cluster lacks. The
    /// node must set its data aside.
    #[n(5)]
    pub diverged_member: Option<MemberId>,
    /// The member has stepped down because most voters have a different state. So a leader need not
    /// have this member's entries.
    #[n(6)]
    #[cbor(default)]
    pub is_outvoted: bool,
}

/// The address of a manager, and the id of that node if it is known. Every node has a certificate
/// from the cluster's CA, so a certificate alone does not prove that a node is the intended
/// manager. The node that answers at the address is trusted only if it has this id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagerAddress {
    pub node: Option<NodeId>,
    /// `host:port`.
    pub address: String,
}

impl ManagerAddress {
    pub fn to(node: NodeId, address: String) -> ManagerAddress {
        ManagerAddress { node: Some(node), address }
    }

    /// An address without a node id: any node of the cluster that answers there is accepted.
    pub fn unknown(address: String) -> ManagerAddress {
        ManagerAddress { node: None, address }
    }
}
