//! The configuration of a node's decision logic: the node's identity, its timeouts, and the
//! versions of Raft log commands that its binary can apply.

use crate::logic::{
    plan::ProviderPolling,
    state::{CommandOutcome, State},
};
use disco_model::{
    base::{
        codec,
        codec::DecodeError,
        ids::{ClusterId, NodeId},
        limits::{
            ALONE_AFTER_MS, ANSWERS_KEPT_MS, JOIN_EXPIRES_AFTER_MS, LOST_AFTER_MS, NOTICE_AFTER_MS,
            OLD_DATE_WAIT_MS_MAX, OLDER_PROGRAMS_MS, ORDER_WAITS_MS, SET_BACK_AFTER_MS,
            SWAP_AFTER_MS,
        },
    },
    cluster::{
        node::{OnStop, TaskUsers},
        token::TokenRecord,
    },
    command::{FEATURE_LEVEL_MAX, Proposal},
    io::Keyring,
    network::certificate::CertificateAuthority,
    projects::deploy::DeploySource,
    query::ManagerAddress,
    services::task::NodeOrders,
};
use std::collections::BTreeMap;

/// This node's identity and settings.
#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeId,
    /// Whether the cluster has admitted this node as a device.
    pub is_device: bool,
    /// A random number that changes with each start of the process.
    pub boot: u64,
    pub name: String,
    /// `host:port` where other nodes reach this node.
    pub address: String,
    pub cpus: u32,
    /// In bytes.
    pub memory: u64,
    pub labels: BTreeMap<String, String>,
    pub instance: Option<String>,
    /// Raw ed25519 public key, 32 bytes.
    pub public_key: Vec<u8>,
    /// The cluster's private keys. Only voters and learners have them.
    pub keyring: Option<Keyring>,
    /// Set on a node that starts a new cluster; ignored once the node is a member.
    pub originate: Option<Genesis>,
    /// The addresses to which this node sends reports while it knows no manager.
    pub seeds: Vec<ManagerAddress>,
    /// The last orders (the tasks to run) that the node got from a leader, as stored in the data
    /// directory.
    pub assignment: Option<NodeOrders>,
    /// Whether this node's provider can launch machines.
    pub has_provider: bool,
    /// How often that provider may be asked for its machines.
    pub pace: ProviderPolling,
    /// Where the cluster orders certificates if cluster.js names no authority. `None` means that no
    /// authority can reach this cluster, so no certificates are ordered by default.
    pub authority: Option<CertificateAuthority>,
    pub on_stop: OnStop,
    /// Maximum number of clients whose answers the leader remembers. Requests from any further
    /// clients get `Busy`.
    pub clients_max: usize,
    /// A larger version or declaration is cut into pieces of this size.
    pub piece_bytes: usize,
    pub timings: Timings,
    pub build: BuildFeatures,
    /// Set after an upgrade, until the new program is confirmed (`Input::Confirmed`). An
    /// unconfirmed program may compute a wrong state. So this node leads only if no other node can.
    /// It also writes no snapshot, because a wrong snapshot would survive a rollback to the
    /// previous program.
    ///
    /// The value is the newest feature level that the previous program understands. This node does
    /// not claim to understand any newer level, because the previous program may run again.
    pub rollback_feature_level: Option<u32>,
    pub task_users: TaskUsers,
    /// The kernel's memory controller is off.
    pub lacks_memory_controller: bool,
    pub offer: disco_model::cluster::share::ShareOffer,
    /// The rule of the machine's time zone (see `ZoneRules::parse`). An empty rule means UTC.
    pub time_zone: String,
    /// See `NodeRecord::architecture`.
    pub architecture: String,
    pub hostname: String,
    /// `None` if the machine has no boot id.
    pub machine_boot: Option<disco_model::cluster::node::MachineBoot>,
    pub sign_deploy: SignDeploy,
    /// Bytes that nobody can predict, for generated secrets.
    pub random: fn() -> [u8; 32],
}

/// Makes a deploy certificate. The same arguments give the same bytes. `None`: the key is not that
/// of the CA.
type SignDeploy = fn(
    ca_key: &[u8],
    ca: &[u8],
    public_key: &[u8],
    source: &DeploySource,
    stamp_ms: u64,
) -> Option<Vec<u8>>;

/// Which log commands this build of the program understands, and how it applies them. `discod`
/// always uses the default. Tests also simulate older builds, and builds that apply commands
/// wrongly.
#[derive(Clone, Copy, Debug)]
pub struct BuildFeatures {
    /// The newest feature level that this build understands.
    pub feature_level: u32,
    /// Like `State::apply`. The numbers are the log entry's index and term.
    pub apply: fn(&mut State, u64, u64, Proposal) -> (u64, CommandOutcome),
}

impl Default for BuildFeatures {
    fn default() -> BuildFeatures {
        BuildFeatures { feature_level: FEATURE_LEVEL_MAX, apply: State::apply }
    }
}

impl Config {
    /// The newest feature level that this node can always read, even after a rollback to the
    /// previous program.
    pub(super) fn reported_feature_level(&self) -> u32 {
        self.rollback_feature_level.unwrap_or(u32::MAX).min(self.build.feature_level)
    }
}

impl BuildFeatures {
    /// # Errors
    /// The bytes are malformed, or the command needs a higher feature level.
    pub(super) fn read(&self, bytes: &[u8]) -> Result<Proposal, DecodeError> {
        let proposal: Proposal = codec::decode(bytes)?;
        if proposal.command.feature_level() > self.feature_level {
            Err(DecodeError::Malformed)
        } else {
            Ok(proposal)
        }
    }
}

/// The data with which a new cluster starts.
#[derive(Clone, Debug)]
pub struct Genesis {
    pub cluster: ClusterId,
    pub name: String,
    /// The CA's certificate, DER.
    pub ca: Vec<u8>,
    /// Tokens that exist before the cluster starts, for example because a machine image contains
    /// one.
    pub tokens: Vec<TokenRecord>,
}

/// All in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Timings {
    pub heartbeat_ms: u64,
    pub election_min_ms: u64,
    pub election_max_ms: u64,
    pub lost_after_ms: u64,
    /// A better node replaces a voter only if, for this long, the node has been ready and the set
    /// of voters has not changed.
    pub swap_after_ms: u64,
    /// If no manager answers a daemon within this time after the daemon starts, the daemon follows
    /// its last stored orders.
    pub alone_after_ms: u64,
    /// A node that joined but has not reported since is removed after this long.
    pub join_expires_ms: u64,
    /// How long nodes can still return to the previous program, once every node runs the newer
    /// build.
    pub older_programs_ms: u64,
    /// The cluster's time is set back once most voters' clocks have been behind it for this long.
    pub set_back_after_ms: u64,
    /// See `limits::OLD_DATE_WAIT_MS_MAX`.
    pub old_date_wait_ms: u64,
    /// A problem is posted to the `notify` URL once it has lasted this long. Its end is posted once
    /// the problem has been absent this long.
    pub notice_after_ms: u64,
    /// Answers to requests are remembered for at least this long.
    pub answers_kept_ms: u64,
    /// How long to wait after the first failed order for a certificate, the second one, and so on.
    pub order_waits_ms: [u64; 5],
}

impl Default for Timings {
    /// Returns the timeouts of a real cluster.
    fn default() -> Timings {
        Timings {
            // Raft's heartbeat interval and the range of its election timeout.
            heartbeat_ms: 200,
            election_min_ms: 1000,
            election_max_ms: 2000,
            // Until a silent node is marked as lost.
            lost_after_ms: LOST_AFTER_MS,
            // Until a Raft voter may be replaced by a node that is better suited.
            swap_after_ms: SWAP_AFTER_MS,
            // Until a daemon that reaches no manager at startup runs its last saved tasks.
            alone_after_ms: ALONE_AFTER_MS,
            // Until a node that joined but never reported is removed.
            join_expires_ms: JOIN_EXPIRES_AFTER_MS,
            // How long a downgrade to the previous release stays possible after all nodes were
            // upgraded.
            older_programs_ms: OLDER_PROGRAMS_MS,
            // The cluster keeps a shared time in its log. If that is ahead of most voters' clocks
            // for this long, it is set back.
            set_back_after_ms: SET_BACK_AFTER_MS,
            // A leader that booted with an old date waits up to this long before it sets the shared
            // time back, because NTP may still correct its clock.
            old_date_wait_ms: OLD_DATE_WAIT_MS_MAX,
            // Until a lasting problem is posted to the user's webhook.
            notice_after_ms: NOTICE_AFTER_MS,
            // How long answers are remembered, so that a repeated request is not applied twice.
            answers_kept_ms: ANSWERS_KEPT_MS,
            // The backoff after failed attempts to get a TLS certificate.
            order_waits_ms: ORDER_WAITS_MS,
        }
    }
}

/// The authority from which certificates are ordered, or `None` if the cluster orders none.
pub(super) fn authority<'a>(
    state: &'a State,
    config: &'a Config,
) -> Option<&'a CertificateAuthority> {
    state.settings.certificates.as_ref().or(config.authority.as_ref())
}
