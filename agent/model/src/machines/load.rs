//! Autoscaling of tasks and nodes (feature level 8): what users declare, what nodes measure, and
//! what the leader decides.
//!
//! The CPU time of a task that is still starting does not count. A stopped service keeps its
//! replica count, and causes no machine to be launched.

use crate::base::{
    ids::{NodeId, TaskNumber},
    units::duration,
};
use alloc::{collections::BTreeMap, string::String};
use core::fmt;
use minicbor::{Decode, Encode};

/// The option `replicas: { min, max, … }`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReplicaRange {
    #[n(0)]
    pub min: u32,
    #[n(1)]
    pub max: u32,
    /// The average processor load that a task may have, in percent. The base is the cores that the
    /// task reserves, or else its limit, or else one core.
    #[n(2)]
    pub cpu_percent: Option<u8>,
    /// How many requests of visitors a task may get in a second, on average.
    #[n(3)]
    pub requests: Option<u32>,
    /// How long a task must have been unneeded before it is stopped.
    #[n(4)]
    pub down_after_ms: u64,
}

/// The option `nodes: { min, max }`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeRange {
    #[n(0)]
    pub min: u32,
    #[n(1)]
    pub max: u32,
    /// How long a machine must have been unneeded before it is terminated.
    #[n(2)]
    pub down_after_ms: u64,
}

/// A new value of `Settings::nodes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeRangeChange(#[n(0)] pub Option<NodeRange>);

/// The running totals of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadCounters {
    /// When the totals have arrived, by any monotonic clock of the leader's process.
    pub at_ms: u64,
    pub busy_us: BTreeMap<TaskNumber, u64>,
    /// The requests by service. A service is missing until its first request.
    pub requests: BTreeMap<String, u64>,
}

/// A decision of the leader's autoscaler. The event shows its `reason`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LoadChange {
    #[n(0)]
    Replicas {
        #[n(0)]
        service: String,
        #[n(1)]
        count: u32,
        #[n(2)]
        reason: String,
    },
    /// Sets the wanted number of nodes, unless that number is no longer `from`. This change alone
    /// causes no machine to be terminated.
    #[n(1)]
    Nodes {
        #[n(0)]
        from: u32,
        #[n(1)]
        to: u32,
        #[n(2)]
        reason: String,
    },
    /// Drains a node that is no longer needed.
    #[n(2)]
    Retire(#[n(0)] NodeId),
    /// Lets the retiring node take tasks again.
    #[n(3)]
    Keep,
    /// Terminates the machine of the retiring node, and lowers the wanted number of nodes to this
    /// value.
    #[n(4)]
    End(#[n(0)] u32),
}

impl fmt::Display for ReplicaRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {} (", self.min, self.max)?;
        self.cpu_percent.iter().try_for_each(|percent| write!(f, "cpu {percent}%, "))?;
        self.requests.iter().try_for_each(|requests| write!(f, "{requests} requests/s, "))?;
        write!(f, "down after {})", duration(self.down_after_ms))
    }
}

impl fmt::Display for NodeRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {} (down after {})", self.min, self.max, duration(self.down_after_ms))
    }
}
