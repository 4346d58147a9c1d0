//! The options of a service that have types of their own: replicas, ports, restarts, updates and
//! reservations.

use crate::machines::load::ReplicaRange;
use alloc::{string::String, vec::Vec};
use core::{fmt, net::IpAddr};
use minicbor::{Decode, Encode};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Replicas {
    #[n(0)]
    Count(#[n(0)] u32),
    #[n(1)]
    EveryNode,
    /// Autoscaling: the number follows the load (feature level 8).
    #[n(230)]
    Range(#[n(0)] ReplicaRange),
}

impl Replicas {
    /// Returns the highest number of replicas. `None`: it depends on the number of nodes.
    pub fn max_count(self) -> Option<u32> {
        match self {
            Replicas::Count(count) => Some(count),
            Replicas::Range(range) => Some(range.max),
            Replicas::EveryNode => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PortSpec {
    /// The declared port number: 1 to 65535. The process gets the real port in
    /// `DISCO_PORT_<declared>`.
    #[n(0)]
    pub port: u16,
    /// A fixed port on the node. Two replicas with such a port cannot share a node. So an update
    /// either starts the new replica on another node, or stops the old replica first (see
    /// `ServiceSpec::may_start_first`).
    #[n(1)]
    pub public: Option<u16>,
    #[n(2)]
    pub udp: bool,
    /// The only IP address at which `public` is open. From feature level 10 on, `0.0.0.0` means all
    /// IPv4 addresses, and `::` all addresses of both families, even on a node whose own address is
    /// a loopback address.
    #[n(3)]
    pub at: Option<String>,
    /// Further limits who reaches the port (feature level 9).
    #[n(4)]
    pub scope: Option<PortScope>,
}

/// Narrows who reaches a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum PortScope {
    /// `private: false`, without `public`: no other machine reaches the port at the node.
    #[n(0)]
    Closed,
    /// `mode: "host"`, with `public`: only nodes with a task open the port.
    #[n(1)]
    Host,
}

impl PortSpec {
    pub fn is_host_mode(&self) -> bool {
        self.scope == Some(PortScope::Host)
    }

    pub fn address(&self) -> Option<IpAddr> {
        self.at.as_ref()?.parse().ok()
    }

    /// Whether `public` is open over IPv4 and IPv6.
    pub fn has_both_families(&self) -> bool {
        self.at.as_ref().is_none_or(|at| at == "::")
    }

    /// Whether only the node itself can reach `public`.
    pub fn is_local(&self) -> bool {
        self.address().is_some_and(|address| address.to_canonical().is_loopback())
    }

    /// Whether the two public ports conflict, so that one node cannot open both.
    pub fn collides_with(&self, other: &PortSpec) -> bool {
        let single = |port: &PortSpec| port.address().filter(|address| !address.is_unspecified());
        self.public.is_some()
            && (self.public, self.udp) == (other.public, other.udp)
            && single(self).zip(single(other)).is_none_or(|(one, other)| one == other)
    }
}

impl fmt::Display for PortSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.port)?;
        match (self.public, &self.at) {
            (Some(public), Some(at)) => write!(f, "={at}:{public}")?,
            (Some(public), None) => write!(f, "={public}")?,
            (None, _) => {}
        }
        f.write_str(if self.udp { "/udp" } else { "" })?;
        f.write_str(match self.scope {
            None => "",
            Some(PortScope::Closed) => " (closed)",
            Some(PortScope::Host) => " (host)",
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RestartSpec {
    #[n(0)]
    pub policy: RestartPolicy,
    /// The wait before the first restart. The wait doubles with each restart, up to a minute. After
    /// the task has stayed up for a minute, the wait is this value again.
    #[n(1)]
    pub backoff_ms: u64,
    /// The maximum number of consecutive restarts, after which the task is not restarted again.
    /// `None`: no limit.
    #[n(2)]
    pub max: Option<u32>,
    /// `Some(true)`: the policy is written as `auto` (feature level 14). That is `OnFailure`,
    /// except that a job which fails by itself stays exited
    /// (`logic/state/services/auto_restart.rs`).
    #[n(3)]
    pub is_auto: Option<bool>,
}

impl RestartSpec {
    /// The name of the policy with `is_auto`, which a Compose service without `restart` gets.
    pub const AUTO: &'static str = "auto";

    /// The policy's name in cluster.js.
    pub fn policy_name(self) -> &'static str {
        if self.is_auto.is_some() { Self::AUTO } else { self.policy.as_str() }
    }
}

impl Default for RestartSpec {
    fn default() -> RestartSpec {
        RestartSpec { policy: RestartPolicy::Always, backoff_ms: 500, max: None, is_auto: None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum RestartPolicy {
    #[n(0)]
    Always,
    #[n(1)]
    OnFailure,
    #[n(2)]
    Never,
}

impl RestartPolicy {
    /// The policy's name in cluster.js.
    pub fn as_str(self) -> &'static str {
        match self {
            RestartPolicy::Always => "always",
            RestartPolicy::OnFailure => "on-failure",
            RestartPolicy::Never => "never",
        }
    }
}

/// The migration that the newest version of a service still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Migration {
    /// The migration has not begun, or has failed.
    #[n(0)]
    Due,
    #[n(1)]
    Running,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UpdateSpec {
    /// Whether the new replica starts before the old replica stops.
    #[n(0)]
    pub start_first: bool,
    /// Number of replicas that are replaced at a time.
    #[n(1)]
    pub parallel: u32,
    /// The option `rollback`. If the user has not written it: whether the service declares a health
    /// check. See `ServiceSpec::rolls_back_on_failure`.
    #[n(2)]
    pub rollback: bool,
    /// See `ServiceSpec::update_deadline_ms`.
    #[n(3)]
    pub deadline_ms: u64,
    /// `Some(true)`: the user has written `order: "start-first"` for a stateful service, so two
    /// tasks may write to its data (feature level 9). `start_first` cannot express that, because it
    /// is true by default.
    #[n(4)]
    pub shares_data: Option<bool>,
    /// `rollback`, if the user has written it (feature level 9).
    #[n(5)]
    pub written_rollback: Option<bool>,
    /// Like `shares_data`, for a stateless service (feature level 11).
    #[n(6)]
    pub written_start_first: Option<bool>,
    /// `Some(true)`: the service has a migration, and the user has written a `deadline` that equals
    /// the default (feature level 14).
    #[n(7)]
    pub written_default_deadline: Option<bool>,
    /// A label like `ring=test`. Only the devices that have it get this version (feature level 14).
    #[n(8)]
    pub only: Option<String>,
    /// For how long the first device watches a new task, if not `DEVICE_WATCH_MS` (feature level 15).
    #[n(9)]
    pub monitor_ms: Option<u64>,
}

impl UpdateSpec {
    /// Returns the key and the value of the label in `only`.
    pub fn only_label(&self) -> Option<(&str, &str)> {
        self.only.as_ref()?.split_once('=')
    }

    /// Whether the user has written `deadline`. Only such a deadline ends a running migration.
    pub fn has_explicit_deadline(&self) -> bool {
        self.written_default_deadline.is_some()
            || self.deadline_ms != UpdateSpec::default().deadline_ms
    }

    /// Whether the user has written `start-first`. That order then holds even if memory is short.
    pub fn insists_on_start_first(&self) -> bool {
        self.shares_data.or(self.written_start_first).is_some()
    }
}

impl Default for UpdateSpec {
    fn default() -> UpdateSpec {
        UpdateSpec {
            start_first: true,
            parallel: 1,
            rollback: false,
            deadline_ms: 300_000,
            shares_data: None,
            written_start_first: None,
            written_rollback: None,
            written_default_deadline: None,
            only: None,
            monitor_ms: None,
        }
    }
}

/// What placement sets aside for each task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Reservation {
    /// Bytes.
    #[n(0)]
    pub memory: Option<u64>,
    #[n(1)]
    pub cpus_milli: Option<u32>,
}

/// The options of `place` that came with feature level 11.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Placement {
    /// The name of a node, or the host name of its machine.
    #[n(0)]
    pub node: Option<String>,
    /// The paths and words, like `network`, that the user declares to be available on every node.
    /// They then do not restrict where the service runs (see `volumes::ties`).
    #[n(1)]
    pub on_each_node: Vec<String>,
    #[n(2)]
    pub at_most_one: bool,
}
