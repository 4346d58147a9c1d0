//! Instances: machines from a provider, both before and after they join the cluster as nodes.

use crate::base::ids::{NodeId, OperationId};
use alloc::{collections::BTreeMap, format, string::String};
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct InstanceRecord {
    /// Identifies the decision to launch the instance.
    #[n(0)]
    pub operation: OperationId,
    /// Ascending, never reused; names and addresses are derived from it. The bootstrap instance
    /// is 1.
    #[n(1)]
    pub ordinal: u32,
    /// The provider's id; `None` until the provider has answered the launch.
    #[n(2)]
    pub id: Option<String>,
    #[n(3)]
    pub address: String,
    #[n(4)]
    pub state: InstanceState,
    #[n(5)]
    pub desired: InstanceDesired,
    /// The node that runs on the instance, once the node has joined.
    #[n(6)]
    pub node: Option<NodeId>,
    #[n(7)]
    pub launched_ms: u64,
    /// The most recent error from launching, starting or terminating the instance, as text for the
    /// user.
    #[n(8)]
    pub problem: String,
    /// When `state` last changed.
    #[n(9)]
    pub since_ms: u64,
    /// The launch parameters. They are fixed when the launch is decided, so that any leader that
    /// repeats the launch sends the same request.
    #[n(10)]
    #[cbor(default)]
    pub parameters: BTreeMap<String, String>,
    /// `None` as long as the cluster needs no disks (feature level 7).
    #[n(11)]
    pub site: Option<DiskSite>,
}

/// What the provider last reported: EC2's states (DescribeInstances, `instanceState`), plus
/// `Failed` for a refused launch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum InstanceState {
    #[n(0)]
    Pending,
    #[n(1)]
    Running,
    #[n(2)]
    Stopping,
    #[n(3)]
    Stopped,
    #[n(4)]
    Terminated,
    #[n(5)]
    Failed,
}

impl InstanceState {
    pub fn as_str(self) -> &'static str {
        match self {
            InstanceState::Pending => "pending",
            InstanceState::Running => "running",
            InstanceState::Stopping => "stopping",
            InstanceState::Stopped => "stopped",
            InstanceState::Terminated => "terminated",
            InstanceState::Failed => "failed",
        }
    }
}

/// The state that an administrator or the leader wants for the machine. If it is `Stopped`, the
/// plan does not start the machine again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum InstanceDesired {
    #[n(0)]
    Running,
    #[n(1)]
    Stopped,
    #[n(2)]
    Terminated,
}

impl InstanceDesired {
    pub fn as_str(self) -> &'static str {
        match self {
            InstanceDesired::Running => "running",
            InstanceDesired::Stopped => "stopped",
            InstanceDesired::Terminated => "terminated",
        }
    }
}

/// Why the plan terminates a machine automatically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum EndReason {
    /// There are more machines than the number of nodes that a user or a script asked for.
    #[n(0)]
    TooMany,
    /// Its node was lost for longer than `replace_after`.
    #[n(1)]
    Lost,
    /// The machine did not join the cluster within `SETUP_MS_MAX` plus `replace_after`.
    #[n(2)]
    NeverJoined,
}

/// One instance as the provider describes it now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceObservation {
    pub id: String,
    pub operation: Option<OperationId>,
    pub address: String,
    pub state: InstanceState,
    /// The address for clients outside of the provider's network, `host:port`; empty if the machine
    /// has no address other than `address`.
    pub public_address: String,
    /// The machine's memory in bytes; `None` if the provider does not report it.
    pub memory: Option<u64>,
    /// The provider's zone; `None` if the provider has no disks.
    pub zone: Option<String>,
    /// Set if the provider has terminated the instance although nobody asked for that.
    pub aborted: Option<InstanceAbort>,
}

/// Why a provider has terminated an instance by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceAbort {
    /// The provider's reason, as text for the user.
    pub reason: String,
    /// Whether a machine in any other zone would meet the same fate.
    pub affects_all_zones: bool,
}

/// The result of asking the provider whether it would accept a launch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LaunchCheck {
    Passed,
    /// Nothing was refused, but the node lacks the permission for a part of the check. The text
    /// names that part.
    Incomplete(String),
    /// A launch would fail. The text has the reason and the remedy.
    Refused(String),
}

/// Where the cluster's public address is attached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressLocation {
    /// The instance that has the address.
    pub id: String,
    /// The public address together with the port that nodes listen on, as `host:port`.
    pub address: String,
}

/// The part of the status that is about the provider. Only the leader fills it in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProviderView {
    /// The parameters of future launches.
    pub launch: BTreeMap<String, String>,
    /// See [`AddressLocation::address`].
    pub cluster_address: Option<String>,
    /// See [`InstanceObservation::public_address`].
    pub node_addresses: BTreeMap<NodeId, String>,
}

/// The names of the launch parameters that the logic interprets. All other parameters are used only
/// by the provider's driver.
pub mod parameter {
    /// Comma-separated addresses of the managers that the new node contacts to join the cluster.
    /// The leader sets them when it decides on the launch.
    pub const SEEDS: &str = "seeds";
    /// `true`: a spot machine. It is cheaper because it uses spare capacity, but the provider may
    /// take it back at any time.
    pub const SPOT: &str = "spot";
    /// The user's script, which the machine runs before its node is installed (feature level 8).
    pub const SETUP: &str = "setup";
    /// The provider's identifier for the cluster's public address.
    pub const ADDRESS: &str = "address";
    /// The zone to launch the machine in. Only the leader sets it, for a disk or from `ZONES`. By
    /// default, the provider chooses.
    pub const ZONE: &str = "zone";
    /// Comma-separated zones over which the leader spreads the machines.
    pub const ZONES: &str = "zones";
}

impl InstanceRecord {
    pub fn ended(&self) -> bool {
        matches!(self.state, InstanceState::Terminated | InstanceState::Failed)
    }

    /// The instance's name until the provider has given it an id.
    pub fn pending_name(&self) -> String {
        format!("launch-{}", self.ordinal)
    }
}

/// What the state knows about a machine that can take disks.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DiskSite {
    /// The provider's zone.
    #[n(0)]
    pub zone: String,
    /// How many of the machine's `disk::DEVICES_MAX` device names are used up.
    #[n(1)]
    pub devices_used: u32,
}
