//! The replicated state: identical on all members at the same log index.
//!
//! The state changes one log entry at a time (see `apply.rs`), except in a cluster's recovery or
//! its restore from a backup. The state never reads a clock: its time is the time stamp in the log
//! entry. The encoded state is the snapshot from which new members start.
//!
//! Members of different releases apply the same log, and a restart replays entries of earlier
//! releases. So whatever replay can call is *frozen*: at an existing feature level, its results
//! must never change, and a new rule waits for `State::allows`. All other methods of `State`, such
//! as the queries for the status and the plan, may change freely. The two groups are in separate
//! `impl` blocks, whose doc comments say which is which. The test program `house` checks that.
//! Helpers and other types' methods that a frozen method calls are frozen too, without a label.

mod apply;
mod authors;
mod capacity;
mod cluster;
mod devices;
mod events;
mod machines;
mod network;
mod projects;
mod services;
mod volumes;

pub(crate) use apply::BUSY;
pub use apply::CommandOutcome;
pub(crate) use cluster::command_pieces::into_pieces;
pub use cluster::{
    clients::ClientReplies,
    leader_history::LeaderHistory,
    node_table::NodeTable,
    relocation::{FoundRepositories, LocationReport, NewerContent},
    restore::{ClusterBackup, ClusterBackupError},
    restoring::RestoreOrigin,
    time::ClockSetBack,
};
pub(crate) use devices::{
    differences::Difference,
    fleet::{Device, Fleet, Stage, Tally},
};
pub use devices::{problems::ProblemOwner, records::RemovedDevice};
pub use disco_model::base::units::rough_duration;
pub(super) use events::bounded;
pub(super) use machines::instances::HOUR_MS;
pub use network::address_book::AddressBook;
pub(super) use network::revisions::Revisions;
pub use projects::compose_secrets::SecretChanges;
pub(crate) use projects::environments::{ProductionOf, project_in_message};
pub(super) use projects::kept_tags::has_data;
pub use projects::{
    records::ProjectRecord,
    script::digest,
    secrets::{SecretOrigin, SecretRecord},
    versions::ENTRY,
};
pub(crate) use services::{
    condition::{Assessor, Finding, TRIES, is_out_of_tries},
    declarations::has_labels,
    halts::stop_by_other_login,
    quorum_peers::looks_like_peer,
};
pub use services::{task_table::TaskTable, users::ServiceUsers};
pub use volumes::docker_moves::MovePhase;
pub use volumes::update_copies::FROM_DOCKER_REGISTRY;
pub(crate) use volumes::{
    disk_space::SpareBackups,
    failover::on_loss::LossRecovery,
    update_copies::{TurnBackup, UpdateBackupPlan},
};
pub use volumes::{disks::DiskVolume, records::Volumes};

use crate::logic::levels;
use disco_model::{
    base::{
        codec,
        codec::DecodeError,
        ids::{ClusterId, MemberId, NodeId, OperationId},
        limits::SNAPSHOT_BYTES_MAX,
    },
    cluster::{
        admin::Admins,
        authority::CaRotation,
        node::{NodeRecord, NodeState, Role},
        notice::PostedProblems,
        settings::Settings,
        token::TokenRecord,
    },
    command::{FEATURE_LEVEL_IMPLICIT, FEATURE_LEVEL_MAX, JoiningNode},
    event::Event,
    machines::instance::{InstanceDesired, InstanceRecord, InstanceState},
    network::certificate::Certificates,
    projects::{project::ProjectName, script::ScriptRecord, secret::SecretName},
    services::{image::PushedImage, service_record::ServiceRecord},
};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct State {
    #[n(0)]
    pub cluster: ClusterId,
    #[n(1)]
    pub name: String,
    /// The CA's certificate, DER.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub ca: Vec<u8>,
    /// How many times the cluster has been recovered after losing a majority of its managers. It is
    /// part of each operation id, so that operations from before and after a recovery never have
    /// the same id.
    #[n(3)]
    pub epoch: u32,
    #[n(4)]
    pub settings: Settings,
    /// How many nodes the cluster should have.
    #[n(5)]
    pub desired_nodes: u32,
    /// The node that autoscaling is draining in order to terminate its machine (feature level 8).
    #[n(74)]
    pub retiring: Option<NodeId>,
    #[n(6)]
    pub nodes: NodeTable,
    /// Removed nodes, newest last. The cluster never admits them again.
    #[n(7)]
    pub removed: VecDeque<NodeId>,
    #[n(8)]
    pub next_member: u64,
    #[n(9)]
    pub instances: machines::instance_table::InstanceTable,
    #[n(10)]
    pub next_ordinal: u32,
    /// Time stamps of recent launches, for enforcing the hourly launch limit.
    #[n(11)]
    pub launches: VecDeque<u64>,
    #[n(12)]
    pub tokens: BTreeMap<String, TokenRecord>,
    #[n(13)]
    pub kv: BTreeMap<String, KvRecord>,
    #[n(14)]
    pub kv_bytes: u64,
    #[n(15)]
    pub clients: ClientReplies,
    #[n(16)]
    pub events: VecDeque<Event>,
    #[n(17)]
    pub next_event: u64,
    /// The newest time stamp of all applied entries.
    #[n(18)]
    pub stamp_ms: u64,
    /// The cluster is being destroyed: nothing is launched or repaired any more.
    #[n(19)]
    pub destroying: bool,
    /// The highest feature level of a command in the log: only nodes that understand it may become
    /// members.
    #[n(20)]
    pub feature_level_in_use: u32,
    // Do not use 21: it belonged to a field that was removed.
    #[n(22)]
    #[cbor(default)]
    pub services: BTreeMap<String, ServiceRecord>,
    #[n(23)]
    #[cbor(default)]
    pub tasks: TaskTable,
    /// The number of the newest task; the first one is 1.
    #[n(24)]
    #[cbor(default)]
    pub last_task: u64,
    #[n(25)]
    #[cbor(default)]
    pub script: ScriptRecord,
    /// Fewer than `min_nodes` nodes are alive.
    #[n(26)]
    #[cbor(default)]
    pub has_too_few_nodes: bool,
    /// Set while a new CA replaces the old one.
    #[n(28)]
    pub rotation: Option<CaRotation>,
    /// Counts the steps of all CA rotations.
    #[n(29)]
    #[cbor(default)]
    pub ca_version: u64,
    /// The parameters of the next launches.
    #[n(27)]
    #[cbor(default)]
    pub launch: BTreeMap<String, String>,
    /// The highest feature level of a command that may enter the log; `None` in clusters that were
    /// created before this limit existed. Raising this limit is the last step of an upgrade,
    /// because older builds cannot read the newly allowed commands.
    #[n(30)]
    pub feature_level: Option<u32>,
    /// The administrators; `None` until feature level 6 is allowed.
    #[n(43)]
    pub admins: Option<Admins>,
    /// All projects except the first one (feature level 6); `None` if there are no others.
    #[n(46)]
    pub projects: Option<BTreeMap<ProjectName, ProjectRecord>>,
    /// The Unix users that services run as; `None` until feature level 7 is allowed.
    #[n(47)]
    pub users: Option<ServiceUsers>,
    /// `None` until the first volume is created (feature level 7).
    #[n(60)]
    pub volumes: Option<Volumes>,
    /// The secrets of all projects (feature level 7); `None` if there are none.
    #[n(61)]
    pub secrets: Option<BTreeMap<SecretName, SecretRecord>>,
    /// The images that users have pushed, by their full names (feature level 7); `None` if there
    /// are none.
    #[n(62)]
    pub images: Option<BTreeMap<String, PushedImage>>,
    /// The open problems that were posted to the address in `settings.notify` (feature level 7).
    /// `None`: nothing was posted there yet.
    #[n(63)]
    pub noticed: Option<PostedProblems>,
    /// The certificates of public names (feature level 7); `None` until the first one is needed.
    #[n(64)]
    pub certificates: Option<Certificates>,
    /// The public names whose DNS records the cluster has set (feature level 7); `None` until the
    /// first one.
    #[n(65)]
    pub dns_names: Option<BTreeSet<String>>,
    /// The backup from which the cluster was restored (feature level 7); `None` if it was not
    /// restored.
    #[n(66)]
    pub origin: Option<RestoreOrigin>,
    /// The beginning of a command whose last piece is still to come (feature level 8).
    #[n(67)]
    pub pieces: Option<minicbor::bytes::ByteVec>,
    /// The history of leaders, for detecting a forked log. `None` until the first election at
    /// feature level 8.
    #[n(68)]
    pub lineage: Option<LeaderHistory>,
    /// For each lost node, `next_member` at the time of its loss (feature level 8); `None` if there
    /// is none.
    #[n(69)]
    pub lost_before: Option<BTreeMap<NodeId, u64>>,
    /// The network addresses of nodes, services and tasks. `None` until feature level 8 is allowed.
    #[n(70)]
    pub addresses: Option<Box<AddressBook>>,
    /// `Some(true)`: the cluster is a drill (feature level 10).
    #[n(75)]
    pub drill: Option<bool>,
    /// `Some(true)`: the cluster was made at feature level 11 or later; see
    /// `BuildOptions::user_namespace`.
    #[n(76)]
    pub isolates_builds: Option<bool>,
    /// The last `ModuleSet::variables` of each removed project that still has secrets. It tells the
    /// next apply which values to keep if its folder lacks them (feature level 12).
    #[n(77)]
    pub kept_manifests: Option<BTreeMap<ProjectName, String>>,
    /// The node that a user is replacing, until the number of nodes is set again (feature level
    /// 13).
    #[n(83)]
    pub replaced_node: Option<NodeId>,
    /// The programs that devices must run (feature level 14); `None` until the first `disco
    /// upgrade`.
    #[n(95)]
    pub device_release: Option<Box<disco_model::cluster::device_release::DeviceRelease>>,
    /// The fleet key, with which devices check a new CA or cluster (feature level 14).
    #[n(140)]
    pub fleet: Option<Box<disco_model::cluster::fleet::FleetRecord>>,
    /// The removed devices, newest last (feature level 15).
    #[n(141)]
    pub removed_devices: Option<Vec<RemovedDevice>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct KvRecord {
    #[cbor(n(0), with = "minicbor::bytes")]
    pub value: Vec<u8>,
    /// Log index of the write.
    #[n(1)]
    pub version: u64,
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The first state of a new cluster with one node: `node` is Raft member 1 and, if a provider
    /// created its machine, instance 1.
    pub fn genesis(
        cluster: ClusterId,
        name: String,
        ca: Vec<u8>,
        node: JoiningNode,
        stamp_ms: u64,
    ) -> State {
        // A new cluster has the feature level of its first node.
        let level = node.feature_level;
        let defaults = State::empty_at_level(level);
        let mut state = State { cluster, name, ca, stamp_ms, ..defaults };

        // A machine's record is keyed by the operation that launched the machine. The first one was
        // launched before the log existed, so its operation has zeros as its position in the log.
        if let Some(id) = &node.instance {
            let operation = OperationId { cluster, epoch: 0, index: 0 };
            let record = InstanceRecord {
                operation,
                ordinal: 1,
                id: Some(id.clone()),
                address: node.address.clone(),
                state: InstanceState::Running,
                desired: InstanceDesired::Running,
                node: Some(node.id),
                launched_ms: stamp_ms,
                problem: String::new(),
                since_ms: stamp_ms,
                parameters: BTreeMap::new(),
                site: None,
            };
            state.instances.insert(operation, record);
            state.next_ordinal = 2;
        }

        let mut record = cluster::join::new_node_record(node, Role::Manager, stamp_ms);
        record.member = Some(MemberId(1));
        record.has_joined_raft = true;
        record.state = NodeState::Ready;
        state.event("node.joined", &record.name, "the first node of the cluster");
        state.nodes.insert(record.id, record);
        state.update_addresses();
        state
    }

    /// Returns the initial state of a new cluster with this feature level. Fields that a release
    /// with this level would not know stay unset.
    fn empty_at_level(level: u32) -> State {
        // Early releases stored neither a feature level nor a list of admins.
        let is_newer_than_oldest_releases = level > FEATURE_LEVEL_IMPLICIT;
        State {
            // The first node is Raft member 1.
            next_member: 2,
            // Machines and events are numbered from 1.
            next_ordinal: 1,
            next_event: 1,
            desired_nodes: 1,
            feature_level_in_use: level,
            feature_level: is_newer_than_oldest_releases.then_some(level),
            admins: is_newer_than_oldest_releases.then(Admins::default),
            isolates_builds: (level >= levels::ISOLATED_BUILDS).then_some(true),
            ..State::default()
        }
    }

    /// An empty state with the rules of this release.
    pub(in crate::logic) fn without_nodes() -> State {
        State {
            feature_level_in_use: FEATURE_LEVEL_MAX,
            feature_level: Some(FEATURE_LEVEL_MAX),
            ..State::default()
        }
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// # Errors
    /// The bytes have another version, are malformed, or are larger than `SNAPSHOT_BYTES_MAX`.
    pub fn decode(bytes: &[u8]) -> Result<State, DecodeError> {
        if bytes.len() > SNAPSHOT_BYTES_MAX {
            return Err(DecodeError::Malformed);
        }
        codec::decode(bytes)
    }

    /// Returns a hash of the state, which managers use to compare their states.
    pub fn digest(&self) -> u64 {
        if self.allows(levels::CODES) {
            self.digest_without_messages()
        } else {
            codec::fingerprint(&self.encode())
        }
    }

    /// The cluster's feature level: the highest one whose commands, fields and behaviour may be
    /// used. See `Command::feature_level`.
    pub fn feature_level(&self) -> u32 {
        self.feature_level.unwrap_or(FEATURE_LEVEL_IMPLICIT)
    }

    /// Whether the behaviour that was introduced at the feature level `level` is in force. Members
    /// with different builds must apply an entry identically, so `apply` keeps its earlier
    /// behaviour until an upgrade is finished.
    pub fn allows(&self, level: u32) -> bool {
        level <= self.feature_level()
    }

    pub fn node_of_member(&self, member: MemberId) -> Option<&NodeRecord> {
        self.servers().find(|n| n.member == Some(member))
    }

    /// Finds a node by id or by name.
    pub(crate) fn find_node(&self, text: &str) -> Option<&NodeRecord> {
        text.parse()
            .ok()
            .and_then(|id: NodeId| self.nodes.get(&id))
            .or_else(|| self.nodes.servers_and_devices().find(|n| n.name == text))
    }

    pub fn instance_of(&self, node: NodeId) -> Option<&InstanceRecord> {
        self.instances.of(node)
    }

    /// Whether the node is being removed, or its machine is being terminated or has ended. Such a
    /// node leaves the Raft group first, then the cluster.
    pub fn is_leaving(&self, node: &NodeRecord) -> bool {
        node.leaving
            || self
                .instance_of(node.id)
                .is_some_and(|i| i.desired == InstanceDesired::Terminated || i.ended())
    }

    /// Sets `has_joined_raft` for each node whose seat is in the Raft group. Called after each
    /// applied membership entry.
    pub fn seats_taken(&mut self, is_member: impl Fn(MemberId) -> bool) {
        for node in self.nodes.servers_and_devices_mut() {
            node.has_joined_raft |= node.member.is_some_and(&is_member);
        }
    }
}
