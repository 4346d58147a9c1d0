//! The commands in the log. Only `logic/state/apply.rs` applies them.
//!
//! A *feature level* is a number that rises with the releases. Everything that one release adds,
//! whether a new command or a new field of an old command, gets the same new level, and that
//! release raises `FEATURE_LEVEL_MAX`. A command may enter the log only once the cluster
//! (`State::feature_level`) has reached its level. `agent/core/tests/rules/commands` records the
//! bytes and the feature level of every command.

use super::{
    base::{
        digest::Digest,
        ids::{NodeId, OperationId, RequestId},
    },
    cluster::{
        admin::{AdminScope, CertificateRequester, PublicKey},
        authority::{CertificateStatus, RotationStage},
        node::{MachineBoot, NodeState, Role},
        notice::PostedProblems,
        settings::SettingsChange,
        token::{JoinCredential, TokenKey, TokenLabels},
    },
    machines::instance::{EndReason, InstanceDesired, InstanceState},
    network::{certificate::CertificateChange, ingress::VisitorProblem},
    projects::{
        builds::{Architectures, BuildOrder},
        project::ProjectName,
        script::Declaration,
    },
    services::{
        container::Image,
        docker::DockerObservation,
        service::ServiceSpec,
        service_record::{LateStep, Rollout},
        task::{TaskNumber, TaskReport},
    },
    topic::{CommandTopic, Properties},
    volumes::volume::VolumeChange,
};
pub use super::{cluster::joiner::JoiningNode, projects::change::ProjectChange};
use alloc::{boxed::Box, collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The feature level of this build.
pub const FEATURE_LEVEL_MAX: u32 = 15;
/// The feature level of clusters that were created before the state recorded it.
pub const FEATURE_LEVEL_IMPLICIT: u32 = 5;

/// One log entry, as the leader proposed it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Proposal {
    /// The cluster's time: the only time that the replicated state knows.
    #[n(0)]
    pub stamp_ms: u64,
    /// Term of the leader that proposed it.
    #[n(1)]
    pub term: u64,
    /// The id of the client's request, if the client may retry it.
    #[n(2)]
    pub request: Option<RequestId>,
    #[n(3)]
    pub command: Command,
    /// Set on a script's command. Such a command is *fenced*: `apply` refuses it unless the entry
    /// has this term.
    #[n(4)]
    pub fence: Option<u64>,
    /// The name of the certificate that asked for the command (feature level 13).
    #[n(5)]
    pub author: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[expect(clippy::large_enum_variant, reason = "the log holds its commands as bytes")]
pub enum Command {
    // Number 0 is not used: no command creates a cluster, because its first state is its first
    // snapshot (`State::genesis`).
    //
    // ---- what users ask for
    #[n(1)]
    Scale(#[n(0)] u32),
    /// Sets the desired number of nodes, like `Scale`. It also names the node that will be removed
    /// afterwards, so that the new machine can be launched in that node's zone (feature level 13).
    #[n(289)]
    ScaleToReplace {
        #[n(0)]
        nodes: u32,
        #[n(1)]
        node: NodeId,
    },
    #[n(2)]
    Configure(#[n(0)] SettingsChange),
    #[n(3)]
    KvSet {
        #[n(0)]
        key: String,
        #[cbor(n(1), with = "minicbor::bytes")]
        value: Vec<u8>,
    },
    #[n(4)]
    KvDelete(#[n(0)] String),
    #[n(5)]
    TokenCreate {
        #[n(0)]
        id: String,
        #[cbor(n(1), with = "minicbor::bytes")]
        hash: Vec<u8>,
        #[n(2)]
        role: Role,
        #[n(3)]
        ttl_ms: u64,
        #[n(4)]
        uses: u32,
        /// See `TokenRecord::labels` (feature level 6).
        #[n(5)]
        labels: Option<TokenLabels>,
        /// Replaces `hash` since feature level 6.
        #[n(6)]
        key: Option<TokenKey>,
        /// See `TokenRecord::opens_device_port`.
        #[n(7)]
        opens_device_port: Option<bool>,
    },
    #[n(6)]
    TokenRevoke(#[n(0)] String),
    /// An administrator or the plan removes a node. From this entry on, the node is revoked. If it
    /// has an instance, the instance will be terminated.
    #[n(7)]
    NodeRemove(#[n(0)] NodeId),
    /// Desired state of an instance, by the provider's id.
    #[n(8)]
    InstanceSet {
        #[n(0)]
        id: String,
        #[n(1)]
        desired: InstanceDesired,
    },
    /// From this entry on, no instance is launched or repaired, and all instances must be
    /// terminated.
    #[n(9)]
    Destroy,
    // ---- what nodes cause
    #[n(10)]
    Join {
        #[n(0)]
        credential: JoinCredential,
        #[n(1)]
        node: Box<JoiningNode>,
    },
    /// A node has reported a new address, size or build.
    #[n(11)]
    NodeUpdate {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        address: String,
        #[n(2)]
        cpus: u32,
        #[n(3)]
        memory: u64,
        #[n(4)]
        feature_level: u32,
    },
    // ---- what the leader's plan decides
    #[n(20)]
    NodeState {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        state: NodeState,
        #[n(2)]
        reason: String,
    },
    /// Gives a node the next member id.
    #[n(21)]
    MemberAssign(#[n(0)] NodeId),
    /// The node has left the Raft group and deleted its Raft data (or the node is gone).
    #[n(22)]
    MemberClear(#[n(0)] NodeId),
    /// Launches one instance. `apply` refuses it if it would exceed the launch limits. The
    /// operation id contains this entry's index.
    #[n(23)]
    Launch {
        #[n(0)]
        ordinal: u32,
        /// Resolved parameters, identical for every leader that repeats the launch.
        #[n(1)]
        parameters: BTreeMap<String, String>,
    },
    #[n(24)]
    InstanceSeen {
        #[n(0)]
        operation: OperationId,
        /// The provider's id; `None` while it is unknown.
        #[n(1)]
        id: Option<String>,
        #[n(2)]
        address: String,
        #[n(3)]
        state: InstanceState,
        #[n(4)]
        problem: String,
    },
    /// A new leader announces itself. This is the first command of its term.
    #[n(25)]
    Leading(#[n(0)] NodeId),
    // ---- scripts and services (feature level 2)
    /// A new version of the script's modules, which is active from this entry on.
    #[n(30)]
    ModulesPut(#[n(0)] BTreeMap<String, String>),
    /// Rolls the modules back to the version before the active version.
    #[n(31)]
    ModulesRollback,
    /// What the script's `configure` hook declared in this version of the modules (fenced, see
    /// `Proposal::fence`). If it equals the last declaration, nothing changes.
    #[n(32)]
    Declare {
        #[n(0)]
        version: u64,
        #[n(1)]
        declaration: Box<Declaration>,
    },
    /// The error of a failed script run; empty if the run succeeded.
    #[n(33)]
    ScriptError(#[n(0)] String),
    /// The script's `leader()` hook has completed in this Raft term.
    #[n(34)]
    ScriptLed(#[n(0)] u64),
    /// Creates or changes one service, on behalf of a script's hook (fenced, see
    /// `Proposal::fence`). Users cannot request this command.
    #[n(35)]
    ServiceSet {
        #[n(0)]
        name: String,
        #[n(1)]
        spec: Box<ServiceSpec>,
    },
    #[n(36)]
    ServiceScale {
        #[n(0)]
        name: String,
        #[n(1)]
        replicas: u32,
    },
    #[n(37)]
    ServiceRestart(#[n(0)] String),
    #[n(38)]
    ServiceRollback(#[n(0)] String),
    #[n(39)]
    ServiceRemove(#[n(0)] String),
    /// An administrator drains a node (true), or lets it take tasks again (false).
    #[n(40)]
    NodeDrain {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        drain: bool,
    },
    /// The plan places one task, and `apply` gives it a number. Refused if the version is no longer
    /// current.
    #[n(41)]
    TaskPlace {
        #[n(0)]
        service: String,
        #[n(1)]
        version: u64,
        #[n(2)]
        node: NodeId,
    },
    #[n(42)]
    TaskStop(#[n(0)] TaskNumber),
    /// Forgets a task that is not wanted and has ended (or whose node is gone for good).
    #[n(43)]
    TaskForget(#[n(0)] TaskNumber),
    #[n(44)]
    TaskSeen {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        tasks: Vec<TaskReport>,
    },
    /// The rollout of this version has finished or stopped.
    #[n(45)]
    RolloutEnded {
        #[n(0)]
        service: String,
        #[n(1)]
        version: u64,
        #[n(2)]
        roll: Rollout,
    },
    // ---- membership by hand (feature level 3)
    /// An administrator promotes or demotes this node. The plan carries this out as soon as it
    /// finds another node that can swap roles with this node.
    #[n(46)]
    NodePrefer {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        role: Role,
    },
    /// The number of live nodes fell below `min_nodes`, or reached it again.
    #[n(47)]
    MinNodes {
        #[n(0)]
        below: bool,
        /// Number of live nodes, for the text of the event.
        #[n(1)]
        live: u32,
    },
    // ---- replacing the CA (feature level 5)
    /// This CA (certificate, DER) will replace the active CA. Every member of the group already has
    /// its key.
    #[n(48)]
    CaIntroduce(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    /// Ends this stage of the replacement. Refused while a node is not ready for the next stage,
    /// unless `force` is set.
    #[n(49)]
    CaAdvance {
        #[n(0)]
        from: RotationStage,
        #[n(1)]
        force: bool,
    },
    /// The status of a node's certificates changed.
    #[n(50)]
    NodeCertificateStatus {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        certificate_status: CertificateStatus,
    },
    // ---- the fleet key (feature level 14)
    #[n(370)]
    Fleet(#[n(0)] super::cluster::fleet::FleetChange),
    /// A device of the restored backup joins this cluster.
    #[n(371)]
    DeviceReturn {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        volumes: super::cluster::fleet::DeviceVolumes,
    },
    /// Sets `NodeRecord::uses_device_port` (feature level 15).
    #[n(443)]
    DevicePort {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        is_used: bool,
    },
    // ---- upgrades (feature level 6)
    /// Raises the cluster's feature level. From this entry on, no older build can read the log.
    #[n(51)]
    FeatureLevelRaise(#[n(0)] u32),
    /// Changes nothing. Each member records the digest of its state at this entry, so that members
    /// can be compared.
    #[n(52)]
    StateCheck,
    /// The plan terminates a machine. Refused if the reason no longer holds, for example because a
    /// user has asked for more nodes, or the node has returned, since the command was proposed.
    #[n(55)]
    InstanceEnd {
        #[n(0)]
        operation: OperationId,
        #[n(1)]
        why: EndReason,
    },
    /// `disco upgrade` records the programs that devices must run (feature level 14).
    #[n(340)]
    DeviceRelease {
        #[n(0)]
        programs: super::cluster::device_release::Programs,
        #[n(1)]
        within_s: u32,
        /// Set by `--back`. Architectures that `programs` lacks get their previous programs.
        #[n(2)]
        returns: bool,
    },
    /// Records the program that a device has reported (feature level 14).
    #[n(341)]
    DeviceProgram {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        program: Box<super::cluster::device_release::DeviceProgram>,
    },
    // ---- the cluster's time (feature level 6)
    /// Sets the cluster's time back to this earlier time, on which most voters' clocks agree.
    #[n(60)]
    ClockSetBack(#[n(0)] u64),
    /// Makes room for new clients by forgetting the clients whose newest answer is at or before
    /// this log index. No client retries a request that old.
    #[n(61)]
    ClientsForget(#[n(0)] u64),
    // ---- volumes (feature level 7)
    #[n(90)]
    Volume(#[n(0)] VolumeChange),
    // ---- pushed images (feature level 7)
    /// From now on, `name` refers to the image with this digest. All managers already have the
    /// image.
    #[n(95)]
    ImageSet {
        /// As `image::full_name` returns it.
        #[n(0)]
        name: String,
        #[n(1)]
        digest: Digest,
        #[n(2)]
        bytes: u64,
        /// The processor architectures that can run the image (feature level 8). `None`: any, or
        /// not known.
        #[n(3)]
        architectures: Option<Architectures>,
    },
    /// Adds the service of a build (feature level 8).
    #[n(190)]
    BuildStart(#[n(0)] Box<BuildOrder>),
    /// Records a node's processor architecture (feature level 8).
    #[n(191)]
    NodeArchitecture {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        architecture: String,
    },
    /// Records the host name of a node's machine (feature level 11).
    #[n(192)]
    NodeHostname {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        name: String,
    },
    /// A node's daemon is about to stop on purpose, or runs again (feature level 12).
    #[n(270)]
    NodeShutdown {
        #[n(0)]
        node: NodeId,
        /// `NodeReport::boot` of the daemon that stops. `None`: the node runs again.
        #[n(1)]
        boot: Option<u64>,
    },
    /// Records the current boot of a node's machine (feature level 13).
    #[n(285)]
    NodeBoot {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        boot: MachineBoot,
    },
    /// Repeats the migration or the job of this service after a failover (feature level 12).
    #[n(271)]
    ServiceRerun(#[n(0)] String),
    /// Records what a node has at the paths that services mount (feature level 11).
    #[n(193)]
    NodePaths {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        paths: BTreeMap<String, crate::volumes::host_paths::PathContent>,
    },
    /// A user abandons the node's files at this path, so that a later command in the same `Batch`
    /// can remove the node (feature level 11).
    #[n(194)]
    PathAbandon {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        path: String,
    },
    /// Records the size of a read-only folder on each node (feature level 11).
    #[n(195)]
    FolderSizes {
        #[n(0)]
        path: String,
        #[n(1)]
        sizes: BTreeMap<NodeId, crate::volumes::host_paths::FolderCopy>,
    },
    /// Records how much of its machine a node gives to the cluster (feature level 8).
    #[n(210)]
    NodeOffer {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        offer: Box<crate::cluster::share::ShareOffer>,
    },
    /// Removes a pushed image by its full name.
    #[n(96)]
    ImageRemove(#[n(0)] String),
    /// A user updates the image of one service. Refused if the service has since switched to an
    /// image with another name.
    #[n(97)]
    ServiceImage {
        #[n(0)]
        service: String,
        #[n(1)]
        image: Image,
    },
    // ---- schedules (feature level 7)
    /// The plan starts or skips a scheduled run that is due, and sets the time of the next run.
    /// Refused if `due_ms` is no longer the stored next time, so that no run starts twice.
    #[n(98)]
    ServiceDue {
        #[n(0)]
        service: String,
        /// `None`: the next time is not known yet.
        #[n(1)]
        due_ms: Option<u64>,
        #[n(2)]
        next_ms: u64,
        /// `None`: no run begins.
        #[n(3)]
        node: Option<NodeId>,
    },
    #[n(100)]
    Certificate(#[n(0)] CertificateChange),
    /// Records that the cluster now manages the DNS records of this public name (`is_set`), or that
    /// it has removed them (feature level 7).
    #[n(101)]
    DnsName {
        #[n(0)]
        name: String,
        #[n(1)]
        is_set: bool,
    },
    /// The name or the labels in a node's configuration have changed (feature level 7).
    #[n(110)]
    NodeDescribe {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        name: String,
        #[n(2)]
        labels: BTreeMap<String, String>,
    },
    /// An administrator renames a device, or changes these of its labels. An empty value removes a
    /// label (feature level 14).
    #[n(310)]
    NodeSet {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        name: Option<String>,
        #[n(2)]
        labels: BTreeMap<String, String>,
    },
    /// The leader has posted a notice. The value is the new list of the problems that were posted
    /// and have not ended (feature level 7).
    #[n(111)]
    Noticed(#[n(0)] PostedProblems),
    /// Creates a single-task service with the same environment as the named service. `disco run`
    /// then runs a program in that task (feature level 7).
    #[n(99)]
    ServiceRun(#[n(0)] String),
    /// A part of the encoding of a command that is too large for one log entry (feature level 8).
    /// The parts follow each other in the log, and the command takes effect with the last part. If
    /// the leader is lost before that, the next entry discards the parts.
    #[n(120)]
    Piece {
        /// The number of bytes in the earlier parts.
        #[n(0)]
        at: u64,
        #[cbor(n(1), with = "minicbor::bytes")]
        bytes: Vec<u8>,
        #[n(2)]
        is_last: bool,
    },
    /// Starts this service's migration, the command in its option `update.before` (feature level
    /// 8).
    #[n(140)]
    ServiceMigrate(#[n(0)] String),
    /// The autoscaler changes the number of tasks or nodes (feature level 8).
    #[n(230)]
    Load(#[n(0)] super::machines::load::LoadChange),
    /// Records what a node sees of its Docker (feature level 8).
    #[n(220)]
    NodeDocker {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        docker: Option<Box<DockerObservation>>,
    },
    /// A node's ingress has refused or dropped clients of public services. This command only adds
    /// an event (feature level 8).
    #[n(136)]
    NodeVisitors {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        trouble: VisitorProblem,
    },
    /// The state of this manager differs from the majority's, so it must set its data aside
    /// (feature level 8).
    #[n(135)]
    NodeDiffered {
        #[n(0)]
        node: NodeId,
        /// The manager's log has committed entries that the cluster lacks.
        #[n(1)]
        had_writes: bool,
    },
    // ---- several projects on one cluster (feature level 6)
    #[n(75)]
    Project {
        #[n(0)]
        project: ProjectName,
        #[n(1)]
        change: ProjectChange,
    },
    // ---- administrators (feature level 6)
    /// A certificate for this key will be signed. The first such command adds the key to the list;
    /// later commands record a renewed certificate.
    #[n(70)]
    AdminIssue {
        /// The name of a new administrator; if empty, the name comes from the key.
        #[n(0)]
        name: String,
        #[n(1)]
        key: PublicKey,
        #[n(2)]
        by: CertificateRequester,
        /// What the certificate allows (feature level 8).
        #[n(3)]
        scope: Option<AdminScope>,
    },
    /// Revokes either a listed administrator (by name) or a certificate that was never listed (by
    /// id).
    #[n(71)]
    AdminRevoke {
        #[n(0)]
        name: String,
        /// Allows the command to revoke even the last administrator.
        #[n(1)]
        last: bool,
    },
    /// Frees space on the disk of this node.
    #[n(240)]
    NodeRoom {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        step: super::cluster::condition::DiskCleanupStep,
    },
    #[n(241)]
    NodePortInUse {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        found: super::network::link::PortInUse,
    },
    /// Adds an event for each of these out-of-memory kills that has no event yet.
    #[n(242)]
    NodeMemoryKills {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        kills: Vec<super::cluster::memory::MemoryKill>,
    },
    /// The update to this version stops each old task first, because there is not enough memory for
    /// both the old and the new task.
    #[n(243)]
    ServiceStopFirst {
        #[n(0)]
        service: String,
        #[n(1)]
        version: u64,
    },
    /// Advances the part of a service's update that absent nodes have postponed (feature level 14).
    #[n(290)]
    ServiceLateUpdate {
        #[n(0)]
        service: String,
        #[n(1)]
        version: u64,
        #[n(2)]
        step: LateStep,
    },
    /// Restarts the service's tasks on one node (feature level 14).
    #[n(295)]
    ServiceRestartOn {
        #[n(0)]
        name: String,
        #[n(1)]
        node: NodeId,
    },
    /// Begins or ends a device's turn in an update (feature level 15).
    #[n(444)]
    DeviceTurn {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        change: crate::services::task::turn::TurnChange,
    },
    /// Gives the device `to` the versions of the lost or removed device `from`, and those of its
    /// labels that it lacks (feature level 15).
    #[n(445)]
    DeviceInherit {
        /// A name or an id.
        #[n(0)]
        from: String,
        #[n(1)]
        to: NodeId,
    },
    /// Carries out these commands in order, or none of them if one is refused (feature level 10).
    #[n(250)]
    Batch(#[n(0)] Vec<Command>),
}

impl Command {
    /// The command's topic, which decides who may request the command.
    pub fn topic(&self) -> CommandTopic {
        self.properties().topic
    }

    /// Returns whether the command can add data from users or scripts, such as keys or services, to
    /// the replicated state. The leader checks that there is space left before it proposes such a
    /// command.
    pub fn adds(&self) -> bool {
        self.properties().adds
    }

    /// Returns the feature level that a build must have to apply the command. During an upgrade,
    /// this keeps commands that older nodes cannot read out of the log.
    pub fn feature_level(&self) -> u32 {
        self.properties().level
    }

    /// The table of all commands. It has no catch-all arm, so that a new command does not compile
    /// until it is listed.
    ///
    /// A command that uses a field from a later release has that release's feature level, so the
    /// arms for such fields come before the command's general arm.
    fn properties(&self) -> Properties {
        use self::Command::*;
        let (new, admin, leader) = (Properties::new, Properties::admin, Properties::leader);
        let first = || ProjectName::FIRST;
        let operation = |name: &str, level| new(CommandTopic::ServiceOperation(owner(name)), level);
        match self {
            Project { project, change } => change.properties(project.clone()),
            Volume(change) => change.properties(),
            Batch(commands) => {
                let mut batch = leader(10);
                for part in commands.iter().map(Command::properties) {
                    batch.level = batch.level.max(part.level);
                    batch.adds |= part.adds;
                }
                batch
            }

            // The first project.
            KvSet { .. } => new(CommandTopic::Keys(first()), 1).adding(),
            KvDelete(_) => new(CommandTopic::Keys(first()), 1),
            ModulesPut(_) => new(CommandTopic::Modules(first()), 2).adding(),
            ModulesRollback => new(CommandTopic::Modules(first()), 2),
            Declare { declaration, .. } => {
                new(CommandTopic::Declaration(first()), declaration.feature_level()).adding()
            }

            // The services of any project.
            ServiceSet { name, spec } => {
                new(CommandTopic::Service(owner(name)), spec.feature_level()).adding()
            }
            ServiceScale { name, .. }
            | ServiceRestart(name)
            | ServiceRollback(name)
            | ServiceRemove(name) => operation(name, 2),
            ServiceImage { service: name, .. } | ServiceRun(name) => operation(name, 7),
            ServiceRestartOn { name, .. } => operation(name, 14),

            // The whole cluster.
            Scale(_) => new(CommandTopic::NodeCount, 1),
            Configure(change) if change.launch.is_some() => admin(change.feature_level()).adding(),
            Configure(change) => admin(change.feature_level()),
            TokenRevoke(_) | InstanceSet { .. } | Destroy => admin(1),
            CaAdvance { .. } => admin(5),
            AdminIssue { scope: Some(_), .. } => admin(AdminScope::FEATURE_LEVEL),
            AdminIssue { .. } | AdminRevoke { .. } | StateCheck => admin(6),
            ImageSet { architectures: Some(_), .. } => admin(8),
            ImageSet { .. } | ImageRemove(_) => admin(7),
            BuildStart(order) => admin(order.options.as_ref().map_or(8, |it| it.feature_level())),
            PathAbandon { .. } => admin(11),
            ScaleToReplace { .. } => admin(13),
            NodeSet { .. } | DeviceRelease { .. } | Fleet(_) => admin(14),
            DeviceInherit { .. } => admin(15),

            // Clients cannot request these commands directly. They send another `WriteOp`, from
            // which the leader makes the command.
            TokenCreate { opens_device_port: Some(_), .. } => leader(15),
            TokenCreate { role: Role::Device, .. } => leader(14),
            TokenCreate { labels: Some(_), .. } | TokenCreate { key: Some(_), .. } => leader(6),
            TokenCreate { .. } | NodeRemove(_) => leader(1),
            NodeDrain { .. } => leader(2),
            NodePrefer { .. } => leader(3),
            CaIntroduce(_) => leader(5),
            FeatureLevelRaise(_) => leader(6),

            // What nodes report.
            Join { .. } | NodeUpdate { .. } => leader(1),
            TaskSeen { tasks, .. } => leader(tasks.iter().map(level_of_report).fold(2, u32::max)),
            NodeCertificateStatus { .. } => leader(5),
            NodeDescribe { .. } => leader(7),
            NodeOffer { offer, .. } if offer.mirrors.is_some() => leader(9),
            NodeOffer { .. } | NodeArchitecture { .. } | NodeDocker { .. } => leader(8),
            NodeDiffered { .. } | NodeVisitors { .. } => leader(8),
            NodeRoom { step, .. } => leader(step.feature_level()),
            NodePortInUse { .. } => leader(9),
            NodeHostname { .. } | NodeMemoryKills { .. } => leader(11),
            NodePaths { .. } | FolderSizes { .. } => leader(11),
            NodeShutdown { .. } => leader(12),
            NodeBoot { .. } => leader(13),
            DeviceProgram { .. } | DeviceReturn { .. } => leader(14),
            DevicePort { .. } => leader(15),

            // What the leader decides or finds.
            NodeState { .. } | MemberAssign(_) | MemberClear(_) | Leading(_) => leader(1),
            Launch { parameters, .. } if !parameters.is_empty() => leader(4),
            Launch { .. } | InstanceSeen { .. } => leader(1),
            ScriptError(_) | ScriptLed(_) => leader(2),
            TaskPlace { .. } | TaskStop(_) | TaskForget(_) | RolloutEnded { .. } => leader(2),
            MinNodes { .. } => leader(3),
            InstanceEnd { .. } | ClockSetBack(_) | ClientsForget(_) => leader(6),
            Certificate(CertificateChange::Failed { demanded_ms: Some(_), .. }) => leader(14),
            Certificate(_) | DnsName { .. } | ServiceDue { .. } | Noticed(_) => leader(7),
            ServiceMigrate(_) | Load(_) => leader(8),
            ServiceStopFirst { .. } => leader(11),
            ServiceRerun(_) => leader(12),
            ServiceLateUpdate { .. } => leader(14),
            DeviceTurn { .. } => leader(15),
            // A piece is a part of a large command, whose size the leader has checked as a whole.
            Piece { .. } => leader(8),
        }
    }
}

/// Returns the feature level of the newest field that a task's report uses.
fn level_of_report(task: &TaskReport) -> u32 {
    if task.has_device_fields() {
        return 15;
    }
    if task.lacks_data()
        || task.has_server_error()
        || task.baseline.is_some()
        || task.has_answered.is_some()
        || task.imports.is_some()
        || task.written_file.is_some()
        || task.is_long_running.is_some()
    {
        14
    } else if task.first_start.is_some()
        || task.held_files.iter().flatten().any(|files| files.restart_limit.is_some())
    {
        13
    } else if task.held_files.is_some() || task.note.is_some() || task.attachment.is_some() {
        8
    } else if task.has_new_fields() {
        7
    } else {
        2
    }
}

/// The project of a service.
fn owner(full_name: &str) -> ProjectName {
    ProjectName::from_full_name(full_name)
}
