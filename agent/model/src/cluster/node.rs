//! A node in the replicated state.

use super::{
    authority::CertificateStatus,
    host::{DockerObservation, HostRecord},
    share::ShareOffer,
};
use crate::{
    base::{
        ids::{MemberId, NodeId},
        limits::ADDRESS_BYTES_MAX,
    },
    machines::node_image::{LABEL, VOLUNTEER},
};
use alloc::{boxed::Box, collections::BTreeMap, format, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The port for all connections to a node, unless the node's configuration sets another. Machines
/// that a provider creates always use it.
pub const PORT: u16 = 5080;
/// The second port at which servers can admit devices, for networks that let out only HTTPS.
pub const DEVICE_PORT: u16 = 443;
/// The feature level from which a token can open [`DEVICE_PORT`].
pub const DEVICE_PORT_LEVEL: u32 = 15;

/// The label that each device has, with the value `device`.
pub const ROLE_LABEL: &str = "disco.role";

/// Marks the `labels` of a join request as those of a device. The cluster then refuses a token for
/// servers, with which a computer in a shop could get the cluster's keys.
pub fn request_device_role(labels: &mut BTreeMap<String, String>) {
    labels.insert(ROLE_LABEL.into(), Role::Device.as_str().into());
}

/// Returns `address`, which is `host` or `host:port`, with the port [`DEVICE_PORT`].
pub fn at_device_port(address: &str) -> String {
    let host_and_port = address.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let host = host_and_port.map_or(address, |(host, _)| host);
    format!("{host}:{DEVICE_PORT}")
}

/// What the cluster knows about a machine that runs `discod`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeRecord {
    #[n(0)]
    pub id: NodeId,
    #[n(1)]
    pub name: String,
    /// `host:port` where other nodes reach it.
    #[n(2)]
    pub address: String,
    /// Raw ed25519 public key. Other nodes identify this node by its key.
    #[cbor(n(3), with = "minicbor::bytes")]
    pub public_key: Vec<u8>,
    #[n(4)]
    pub state: NodeState,
    /// The node's seat in the Raft group, if it has one or is getting one.
    #[n(5)]
    pub member: Option<MemberId>,
    #[n(6)]
    pub cpus: u32,
    /// In bytes.
    #[n(7)]
    pub memory: u64,
    #[n(8)]
    pub labels: BTreeMap<String, String>,
    /// The provider's id of the machine, if a provider created it.
    #[n(9)]
    pub instance: Option<String>,
    #[n(10)]
    pub joined_ms: u64,
    /// Why the node is lost, as text for the user.
    #[n(11)]
    pub lost_reason: String,
    /// The newest feature level that the node's build understands.
    #[n(12)]
    pub feature_level: u32,
    /// The role that the node was admitted with.
    #[n(13)]
    pub admitted_role: Role,
    /// When `state` last changed.
    #[n(14)]
    pub since_ms: u64,
    /// True if the seat `member` has been in the Raft group. After such a seat has left the group,
    /// it must not be used again: the node must give it up and get a new one.
    #[n(15)]
    pub has_joined_raft: bool,
    /// An administrator removed the node: it leaves the Raft group first, then the cluster.
    #[n(16)]
    pub leaving: bool,
    /// An administrator drained the node. Whenever the node is alive, its state is `Draining`.
    #[n(17)]
    #[cbor(default)]
    pub drained: bool,
    /// The role that an administrator chose for the node; `None`: the cluster decides.
    #[n(18)]
    pub preference: Option<Role>,
    /// Reported only while the CA is being replaced.
    #[n(19)]
    #[cbor(default)]
    pub certificate_status: CertificateStatus,
    /// The labels that the node's token allows, as in `TokenLabels`. `None` allows any labels.
    /// Recorded only once command feature level 7 is allowed.
    #[n(20)]
    pub label_limits: Option<BTreeMap<String, Option<String>>>,
    /// Set if the node watches a Docker (feature level 8).
    #[n(24)]
    pub docker: Option<Box<DockerObservation>>,
    /// The node's processor architecture, as Rust names it (feature level 8).
    #[n(21)]
    pub architecture: Option<String>,
    /// How much of its machine the node gives to the cluster (feature level 8).
    #[n(23)]
    pub offer: Option<Box<ShareOffer>>,
    /// `MemoryKill::at_ms` of the node's newest kill that has an event (feature level 11).
    #[n(25)]
    pub last_memory_kill: Option<u64>,
    /// What the cluster knows of the node's machine (feature level 11).
    #[n(27)]
    pub host: Option<Box<HostRecord>>,
    /// Set from a planned stop of the node's daemon until the daemon runs again (feature level 12).
    #[n(30)]
    pub shutdown: Option<PlannedShutdown>,
    /// The last `MachineBoot::id` that the node has reported (feature level 13).
    #[n(31)]
    pub machine_boot: Option<u64>,
    /// The id of the token with which a device has joined (feature level 14).
    #[n(50)]
    pub token: Option<String>,
    /// The program that a device runs (feature level 14).
    #[n(51)]
    pub program: Option<Box<super::device_release::DeviceProgram>>,
    /// Set for a device that calls the servers at [`DEVICE_PORT`], which they then keep open
    /// (feature level 15).
    #[n(52)]
    pub uses_device_port: Option<bool>,
}

/// One boot of a node's machine. It stays the same when only the daemon restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MachineBoot {
    /// A hash of the kernel's boot id.
    #[n(0)]
    pub id: u64,
    /// Whether the daemon was asked to stop before the previous boot ended. `None` if the node has
    /// no record of that boot.
    #[n(1)]
    pub follows_shutdown: Option<bool>,
}

/// How the cluster knows that a node was stopped on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PlannedShutdown {
    /// The daemon with this `NodeReport::boot` has announced the shutdown.
    #[n(0)]
    Announced(#[n(0)] u64),
    /// Most managers were shut down, so the node had no leader to announce its shutdown to.
    #[n(1)]
    Presumed,
}

/// Tells a node that it must announce its shutdown before it stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ShutdownOrder {
    /// What the cluster has recorded so far.
    #[n(0)]
    pub recorded: Option<PlannedShutdown>,
}

impl NodeRecord {
    /// Whether the node has joined with a token for devices. All other nodes are *servers*.
    pub fn is_device(&self) -> bool {
        self.admitted_role == Role::Device
    }

    /// Whether the node is a volunteer's. The node's token decides this, not the labels that the node
    /// reports.
    pub fn is_volunteer(&self) -> bool {
        self.label_limits.as_ref().and_then(|limits| limits.get(LABEL)?.as_deref())
            == Some(VOLUNTEER)
    }

    /// Whether the node may hold what is not its own work, such as a site's key, a login or another
    /// node's backups. Strangers may get at the disks of devices and of volunteers' nodes.
    pub fn is_trusted(&self) -> bool {
        !self.is_device() && !self.is_volunteer()
    }

    /// Refuses to promote or demote a device, and to make a device of a server.
    pub fn check_role_change(&self, role: Role) -> Result<(), String> {
        if self.is_device() {
            return Err(format!(
                "node {} is a device, which may be stolen and so keeps its role; to make it a \
                 server, remove it and let it join again with another token",
                self.name
            ));
        }
        if role == Role::Device {
            return Err("a node becomes a device only by joining with a token for devices".into());
        }
        Ok(())
    }

    /// Whether the provider `local` has created the node on the user's own computer. Only its
    /// machines have loopback addresses.
    pub fn is_on_own_computer(&self) -> bool {
        let address = self.address.parse::<core::net::SocketAddr>();
        self.instance.is_some() && address.is_ok_and(|address| address.ip().is_loopback())
    }

    pub fn offer(&self) -> ShareOffer {
        self.offer.as_deref().copied().unwrap_or_default()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum NodeState {
    /// Admitted, but has not reported yet.
    #[n(0)]
    Joining,
    #[n(1)]
    Ready,
    #[n(2)]
    Draining,
    #[n(3)]
    Lost,
}

impl NodeState {
    pub fn as_str(self) -> &'static str {
        match self {
            NodeState::Joining => "joining",
            NodeState::Ready => "ready",
            NodeState::Draining => "draining",
            NodeState::Lost => "lost",
        }
    }
}

/// The state shown to users for a node that is ready, but that the leader cannot connect to. It is
/// not a `NodeState` and is not replicated, because each leader tests its own connections.
pub const UNREACHABLE: &str = "unreachable";

/// The role that a node is allowed to have. A node that joined with a `Worker` token becomes a
/// voter only if an administrator promotes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Role {
    /// A node that is often off and may be stolen, so it is trusted with its own work only. It
    /// keeps this role for good (feature level 14).
    #[n(2)]
    Device,
    #[n(0)]
    Worker,
    #[n(1)]
    Manager,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Device => "device",
            Role::Worker => "worker",
            Role::Manager => "manager",
        }
    }
}

/// What a node does at SIGTERM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnStop {
    /// The node's tasks keep running.
    #[default]
    Keep,
    /// The node's tasks stop.
    Stop,
    /// The node's tasks stop, and the node hands its vote to the nodes that stay.
    Leave,
}

/// Which Unix users a node's tasks run as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TaskUsers {
    /// The node has not reported this to the current leader yet.
    #[default]
    Unknown,
    /// Each service has a user of its own.
    Own,
    /// All tasks run as the daemon's user.
    Daemon,
    /// Like `Daemon`, but only because the machine was set up by an earlier release.
    Former,
}

/// What to do about a kernel whose memory controller is off.
pub const ENABLE_MEMORY: &str = "add `cgroup_enable=memory` to the kernel's command line (on \
                                 Raspberry Pi OS in /boot/firmware/cmdline.txt), and reboot";

impl TaskUsers {
    const ALL: [TaskUsers; 4] =
        [TaskUsers::Unknown, TaskUsers::Own, TaskUsers::Daemon, TaskUsers::Former];

    pub fn as_str(self) -> &'static str {
        match self {
            TaskUsers::Unknown => "",
            TaskUsers::Own => "own",
            TaskUsers::Daemon => "daemon",
            TaskUsers::Former => "former",
        }
    }

    /// Returns `Unknown` for any word that this build does not know. A newer build may send such
    /// words.
    pub fn parse(text: &str) -> TaskUsers {
        TaskUsers::ALL.into_iter().find(|users| users.as_str() == text).unwrap_or_default()
    }
}

/// Whether `text` can be a node's address: `host:port`, without characters that a terminal or a log
/// would interpret.
pub fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let plain = text.len() <= ADDRESS_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic());
    plain && !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_device_port_replaces_a_port_or_is_added() {
        for host in ["a.org", "10.0.0.1", "[fd00::1]"] {
            assert_eq!(at_device_port(host), format!("{host}:443"));
            assert_eq!(at_device_port(&format!("{host}:5080")), format!("{host}:443"));
        }
    }
}
