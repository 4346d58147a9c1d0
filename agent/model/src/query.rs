//! The read and write requests that a manager's copy of the cluster state answers, and the answers.

use super::{
    base::{
        digest::Digest,
        ids::{ClusterId, MemberId, NodeId, OperationId, RequestId},
    },
    cluster::{
        admin::Admins,
        authority::{NextCaKeys, RotationStage, TrustedCas},
        device_release,
        fleet::{DeviceVolumes, FleetTrust, FleetView},
        node::{NodeRecord, Role, TaskUsers},
        token::{PresentedToken, TokenLabels, TokenRecord},
    },
    command::Command,
    event::Event,
    machines::instance::{InstanceRecord, ProviderView},
    network::{certificate::CertificateView, open_port::OpenPort},
    problem::Problem,
    projects::{
        evaluation::SealedEvaluation,
        hook::HookView,
        permissions::Permissions,
        plan_line::{PlanSummary, PlannedChange},
        project::ProjectName,
        secret::{SecretMask, SecretValue, TaskSecrets},
        variables::{Composition, StoredVariables},
        version::{PlanSubject, VersionDraft, VersionFiles, VersionView},
    },
    refusal::RefusalReason,
    services::{
        image::ImageView,
        runner::OldProcess,
        service_record::ServiceRecord,
        task::{NodeOrders, TaskNumber, TaskRecord},
    },
    topic::CommandTopic,
    volumes::{
        backup_options::PlainBackup,
        copies::RepositoryAccess,
        copy_progress::BackupProgress,
        disk::{DiskRecord, RequiredDisks},
        local_files::RequiredUpload,
        neighbours::MovedStack,
        volume::{OrphanedBackups, TrashedVolume, VolumeView},
    },
};
pub use super::{
    cluster::state_comparison::LogPosition,
    report::{LogFacts, ManagerAddress, NodeReport},
};
use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};

/// The client's identity, as its certificate (or the local socket) proved it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// An administrator's certificate, or root/owner over control.sock.
    Admin,
    Node(NodeId),
    /// No certificate: may only join.
    Joiner,
    /// A client whose certificate allows it only to deploy this project, with these permissions.
    Deploy(ProjectName, Option<Permissions>),
    /// A client whose certificate allows it only to watch the cluster.
    Reader,
    /// A node that asks on behalf of one of its tasks (`model::projects::key_socket`).
    Task(NodeId, TaskNumber),
    /// A project's script on the leader of this term: the script's writes take effect only in that
    /// term.
    Script {
        term: u64,
        project: ProjectName,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Write {
        id: RequestId,
        op: WriteOp,
        /// The key of the client's certificate, if the client is not a node. Events name its owner.
        /// It grants no rights.
        sender: Option<crate::cluster::admin::PublicKey>,
    },
    /// Linearizable unless `stale`.
    Read { stale: bool, query: Query },
    /// A node asks to join, with a token.
    Join { token: PresentedToken, node: super::command::JoiningNode },
    /// Whether a `Join` by this node with this token would succeed. Changes nothing and is never
    /// forwarded.
    Invited { token: PresentedToken, node: NodeId },
    /// A device that has missed a change of the CA or of the cluster asks for a new certificate.
    /// The caller has proved that it holds `public_key`.
    Readmit { node: NodeId, public_key: Vec<u8>, volumes: DeviceVolumes },
    /// Whether the holder of this token may fetch a program. Never forwarded, and does not use up
    /// the token.
    Fetch { token: PresentedToken },
    /// A node's report about itself.
    Report(NodeReport),
    /// What would change in a project with another version. The leader runs `configure` and records
    /// its calls without carrying them out.
    Plan { project: ProjectName, subject: PlanSubject },
    /// Evaluates an expression against the live cluster, on the leader, as a project's script.
    Eval { project: ProjectName, expression: String },
    /// Lists the hooks that a project's script has registered.
    Hooks(ProjectName),
    /// Calls a hook now. A hook for an event gets an event with this `subject`. The answer is
    /// `Evaluated`, when the call has finished.
    RunHook { project: ProjectName, name: String, subject: String },
    /// Recover the cluster on this node, without the managers in `lost`, which are gone for good.
    /// If the list is empty, the answer only names the managers that this node cannot reach. Never
    /// forwarded.
    Recover { lost: Vec<NodeId> },
    /// Asks for the cluster's own backup, made from this manager's copy of the state. That copy
    /// must include the log entry `index`. Never forwarded.
    Backup { index: u64 },
    /// Restores a backup into this new cluster, which will have `nodes` nodes. Never forwarded.
    Restore { content: SecretValue, nodes: u32 },
    /// Whether a deploy certificate may run programs in this task and connect to it, according to
    /// this manager's copy of the state. The answer is `Allowed` or a refusal. Never forwarded.
    TaskAccess(TaskNumber),
    /// The secrets used by one of this node's tasks. Only the daemon itself may ask; no network
    /// request is translated into this variant.
    TaskSecrets(TaskNumber),
    /// The login that a project uses for a registry (`Image::registry`), from this manager's copy
    /// of the state. Only the daemon itself may ask.
    RegistryLogin { project: ProjectName, host: String },
    /// The values that the logs of a project's failed deploy must not show, from this manager's
    /// copy of the state. Only the daemon itself may ask.
    SecretMask(ProjectName),
    /// A secret of a script's own project, for a header of `fetch`. Only scripts may ask.
    ScriptSecret(String),
    /// The secret of the repository with this number. Only the daemon itself may ask.
    RepositorySecret(u64),
    /// Like `RepositorySecret`, and also how to reach the repository's files.
    RepositoryAccess(u64),
    /// The nodes from which this node can fetch the image with this digest. Only the daemon itself
    /// may ask.
    ImageSources(Digest),
    /// The images with this digest that the tasks of a device need, from this manager's copy of the
    /// state. Only the daemon itself may ask.
    DeviceImages { device: NodeId, digest: Digest },
    /// The stored uploads of a project, and the name of the certificate with the key `sender`, from
    /// this manager's copy of the state. Only the daemon itself may ask.
    Uploads { project: ProjectName, sender: Option<crate::cluster::admin::PublicKey> },
    /// The processor architectures of the devices. Only the daemon itself may ask.
    DeviceArchitectures,
    /// The stacks that were moved here from this node's Docker. Only the daemon itself may ask.
    MovedStacks,
    /// A device asks which program it must run. `server_program` is the SHA-256 of the program of
    /// the node that is asked.
    DeviceProgram { report: Box<device_release::ProgramReport>, server_program: String },
    /// The programs that this node must store for devices. Only the daemon itself may ask.
    ProgramStock,
    /// The fingerprints of the cluster's projects. Only the daemon itself may ask.
    ProjectFingerprints,
    /// The images that this node stores only for old versions. Only the daemon itself may ask.
    SpareImages,
}

/// A change that a client asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a write exists only while it is requested")]
pub enum WriteOp {
    /// A command that enters the log unchanged. `Command::topic` decides which clients may request
    /// it. Most commands may be proposed only by the leader.
    Command(Command),
    /// Creates a join token. The leader generates it.
    TokenCreate {
        role: Role,
        ttl_ms: u64,
        uses: u32,
        /// See `TokenRecord::labels`.
        labels: Option<TokenLabels>,
        /// See `TokenRecord::opens_device_port`.
        opens_device_port: bool,
    },
    /// Removes the node with this id or name. The leader looks the node up.
    NodeRemove(String),
    /// Carries out all of these writes, or none. Only some writes can be part of a batch.
    Batch(Vec<WriteOp>),
    /// Changes nothing, but is refused if the state would refuse this batch.
    DryRun(Vec<WriteOp>),
    /// Drains the node with this id or name, or lets it take tasks again.
    NodeDrain { node: String, drain: bool },
    /// Promotes the node with this id or name to a manager, or demotes it.
    NodePrefer { node: String, role: Role },
    /// Replace the active CA with a new one. The value holds the new CA's keys, which were made for
    /// this request. The leader first sends the keys to all managers.
    CaRotate(Box<NextCaKeys>),
    /// The programs from before the upgrade are no longer needed, so newer commands may enter the
    /// log. The leader decides on the new feature level.
    UpgradeFinish,
    /// Sets a secret. The leader encrypts the value.
    SecretSet { project: ProjectName, name: String, value: SecretValue },
    SecretsSet {
        project: ProjectName,
        values: BTreeMap<String, SecretValue>,
        /// The new values do not wait for `update.before`.
        skips_migrations: bool,
    },
    /// Stores a version. The leader encrypts its secrets.
    Apply { project: ProjectName, draft: Box<VersionDraft> },
    /// Starts a `disco run` with a declaration of its own. The leader encrypts `secrets` into
    /// `run`.
    Run {
        project: ProjectName,
        run: Box<super::projects::change::RunRequest>,
        secrets: BTreeMap<String, SecretValue>,
        compositions: BTreeMap<String, Composition>,
    },
}

impl WriteOp {
    /// Returns the category of this write, which decides who may request it.
    pub fn topic(&self) -> CommandTopic {
        match self {
            WriteOp::Command(command) => command.topic(),
            // A deploy needs the right to change the project's script files (its modules).
            WriteOp::Apply { project, .. } => CommandTopic::Modules(project.clone()),
            // All other writes are reserved for administrators.
            WriteOp::TokenCreate { .. }
            | WriteOp::NodeRemove(_)
            | WriteOp::Batch(_)
            | WriteOp::DryRun(_)
            | WriteOp::NodeDrain { .. }
            | WriteOp::NodePrefer { .. }
            | WriteOp::CaRotate(_)
            | WriteOp::UpgradeFinish
            | WriteOp::SecretSet { .. }
            | WriteOp::SecretsSet { .. }
            | WriteOp::Run { .. } => CommandTopic::Cluster,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    Status,
    /// The status without `problems`, `notes` and `unplaced`, which the leader can compute only by
    /// making a plan.
    Facts,
    KvGet(String),
    KvList {
        prefix: String,
        after: String,
        limit: u32,
    },
    Tokens,
    Fleet,
    Events {
        after: u64,
        limit: u32,
    },
    /// This node's own Raft status; never forwarded, always stale.
    Member,
    /// `ProjectKey` and `ProjectKeys` read the keys of any project. `KvGet` and `KvList` read only
    /// the keys of the first project.
    ProjectKey {
        project: ProjectName,
        key: String,
    },
    ProjectKeys {
        project: ProjectName,
        prefix: String,
        after: String,
        limit: u32,
    },
    Admins,
    /// The status without the data of other projects.
    ProjectStatus(ProjectName),
    /// The secrets of a project, without their values.
    Secrets(ProjectName),
    Variables(ProjectName),
    /// The stored versions of a project, oldest first.
    History(ProjectName),
    /// The files of the version with this number.
    VersionFiles(ProjectName, u32),
    /// The declaration of the service with this full name.
    ServiceSpec(String),
    Deploy(ProjectName),
    /// The tasks with images, for Docker's API.
    Containers,
    /// The forecast for the loss of this node, or for the loss of each node. Only the leader can
    /// answer.
    Losses(Option<NodeId>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Written {
        index: u64,
        result: WriteResult,
    },
    Read {
        index: u64,
        view: QueryResult,
    },
    /// The client must send its request to `leader`. `leader` may be the node that sent this
    /// answer, if it has only just begun to lead. The client must then ask it again.
    AskLeader {
        leader: NodeId,
        address: String,
    },
    /// The node was admitted: sign a certificate for its key, using the time stamp in the
    /// `JoinAdmission`.
    Joined(JoinAdmission),
    Reported {
        leader: NodeId,
        leader_address: String,
        managers: Vec<ManagerContact>,
        removed: Vec<NodeId>,
        /// The tasks that the reporting node must run or stop.
        orders: Box<NodeOrders>,
        authorities: TrustedCas,
        /// The Raft seat that the node reported, if that seat is no longer in the group. The node
        /// must then give the seat up.
        leave_seat: Option<MemberId>,
        /// The leader cannot connect to the node. The node must therefore connect to the managers,
        /// which then send their requests over these connections.
        calls_back: bool,
        log: LogFacts,
    },
    /// A member that knows no leader sends this in reply to a node's report. It contains the newest
    /// known address of each member. If the reporting node is itself a leader, it always gets this
    /// answer, but without addresses.
    Leaderless {
        members: Vec<ManagerContact>,
        log: LogFacts,
    },
    Planned(Box<ApplyPlan>),
    /// The printed value of an expression, or the script's error.
    Evaluated {
        value: String,
        error: String,
        /// What the script has printed.
        output: String,
    },
    Hooks(Vec<HookView>),
    /// The data from which this node would continue after the loss of the majority.
    Recover(Box<RecoverView>),
    Backup(Box<PlainBackup>),
    /// See `Request::TaskAccess`.
    Allowed,
    TaskSecrets(TaskSecrets),
    RegistryLogin(Option<SecretValue>),
    /// `None`: this node has no key for secrets.
    SecretMask(Option<SecretMask>),
    /// `None`: the secret is not set.
    ScriptSecret(Option<SecretValue>),
    /// `None`: there is no such repository.
    RepositorySecret(Option<SecretValue>),
    /// The error says why the repository cannot be reached.
    RepositoryAccess(Result<Box<(SecretValue, RepositoryAccess)>, String>),
    ImageSources(ImageSources),
    /// One entry for each name under which the device needs the image.
    DeviceImages(Vec<DeviceImage>),
    /// The digests of the uploads' images, and the name of the certificate.
    Uploads {
        images: Vec<Digest>,
        reader: Option<String>,
    },
    DeviceArchitectures(Vec<String>),
    MovedStacks(Vec<MovedStack>),
    DeviceProgram(Box<device_release::ProgramAnswer>),
    ProgramStock(device_release::StockList),
    /// `None`: no leader has sent the list.
    ProjectFingerprints(Option<Vec<u64>>),
    SpareImages(Vec<crate::base::digest::Digest>),
    /// Queues are full; nothing was changed. Try again.
    Busy,
    /// There is no leader or no quorum now; `reason` names the missing members, as far as they are
    /// known.
    /// For a write, the outcome may be unknown; retrying with the same request id is safe.
    Unavailable {
        reason: String,
    },
    /// The request was refused; nothing was changed. `code` is stable (`not_found`, `invalid`,
    /// `denied`, `limit`, `token_expired` …).
    Refused {
        code: &'static str,
        why: String,
        reason: Option<Box<RefusalReason>>,
    },
}

impl From<RefusalReason> for Answer {
    fn from(reason: RefusalReason) -> Answer {
        Answer::Refused {
            code: reason.refusal_code(),
            why: alloc::format!("{reason}"),
            reason: Some(Box::new(reason)),
        }
    }
}

/// An existing volume that a new service will mount, as after `disco down`. Both names are full
/// names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReusedVolume {
    pub volume: String,
    pub service: String,
    /// The service will write to the volume with another image than last time.
    pub has_new_image: bool,
}

/// What applying the version in `Request::Plan` would change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyPlan {
    pub changes: Vec<PlannedChange>,
    pub summary: PlanSummary,
    pub users: Vec<UserChange>,
    /// A fingerprint of the project as the plan has found it. A write that names this fingerprint
    /// is refused if the project has changed since.
    pub base: Option<u64>,
    /// What the script has declared for this plan.
    pub evaluation: Option<Box<SealedEvaluation>>,
    /// The deployed version, if an apply would do nothing but load that version again.
    pub same_as_version: Option<u64>,
    /// Why the script has failed, or why the cluster would refuse what it declares.
    pub error: String,
    /// Whether `error` is the cluster's refusal, after the script has run without an error.
    pub is_refused: bool,
    pub warnings: Vec<String>,
    /// What the script has printed.
    pub output: String,
    /// See `ScriptReport::unresolved`.
    pub registry_without_login: String,
    /// The tags without a pull policy that are not looked up, each with the service for whose data
    /// it is held.
    pub held_images: BTreeMap<String, String>,
    /// The image names that keep their digest because they cannot be looked up in their registry.
    pub unchecked_images: Vec<String>,
    pub reused_volumes: Vec<ReusedVolume>,
    /// See `Declaration::local_images`.
    pub local_images: Vec<String>,
    /// See `ScriptReport::builds`.
    pub builds: BTreeMap<String, String>,
    /// `None`: the upgrade is not finished, so no node builds.
    pub node_builds: Option<super::projects::builds::PlannedBuilds>,
    /// See `Declaration::missing_files`.
    pub local_files: Vec<RequiredUpload>,
    /// The writable bind mounts of the services that the version concerns.
    pub written_folders: Vec<crate::volumes::neighbours::WrittenFolder>,
    /// The ports that the services of all projects need open after the change. A deploy
    /// certificate gets only the ports of its own project, as in its status.
    pub open_ports: BTreeSet<OpenPort>,
    /// The part of `open_ports` that this project needs.
    pub project_ports: BTreeSet<OpenPort>,
    /// `nodes.max` after the change.
    pub nodes_max: Option<u32>,
    pub disks: RequiredDisks,
    /// The images for `VersionDraft::images`. `None`: the upgrade is not finished, so the cluster
    /// takes no `WriteOp::Apply`.
    pub images: Option<BTreeMap<String, Digest>>,
    /// The services of `VersionScope::only`, by their full names. `None`: the upgrade is not
    /// finished, so a `VersionScope` has no effect.
    pub chosen: Option<BTreeMap<String, super::services::service::ServiceSpec>>,
}

/// What a manager needs in order to pass an image on to a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceImage {
    pub image: crate::services::container::Image,
    /// The project's login for the image's registry. The device never gets it.
    pub login: Option<SecretValue>,
    /// A user has pushed or built the image, so no registry has it.
    pub is_pushed: bool,
    /// The device's processor architecture, as Rust names it.
    pub architecture: Option<String>,
}

/// Where a node can get an image without a registry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageSources {
    /// Other nodes that may have the image, with their addresses.
    pub nodes: Vec<(NodeId, String)>,
    /// Whether `nodes` lists all nodes that have the image. If not, it lists only managers, which
    /// can name further nodes.
    pub is_complete: bool,
    /// A user has pushed the image, so no registry has it. Only managers know this.
    pub is_pushed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoverView {
    pub node: NodeId,
    pub name: String,
    pub last_index: u64,
    pub last_term: u64,
    /// The other managers that this node cannot reach.
    pub missing: Vec<NodeRecord>,
}

/// A manager, as other nodes need to know it: its address, and the key that proves its identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagerContact {
    pub node: NodeId,
    /// `host:port`.
    pub address: String,
    /// Raw ed25519 public key.
    pub public_key: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteResult {
    Done,
    TokenCreated {
        id: String,
        token: String,
    },
    Existed(bool),
    /// The driver must now sign the administrator's certificate, using `stamp_ms` as the time of
    /// issue.
    AdminIssued {
        name: String,
        stamp_ms: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinAdmission {
    pub node: NodeId,
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub public_key: Vec<u8>,
    /// The time stamp of the log entry that admitted the node. The certificate's times come from
    /// this stamp, so a repeated request gets an identical certificate.
    pub stamp_ms: u64,
    pub ca: Vec<u8>,
    pub managers: Vec<ManagerContact>,
    pub is_device: bool,
    /// Set for a device, if the cluster has a fleet key.
    pub fleet: Option<FleetTrust>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryResult {
    Status(alloc::boxed::Box<StatusView>),
    Kv {
        value: Option<Vec<u8>>,
        version: u64,
    },
    KvPage {
        entries: Vec<(String, Vec<u8>, u64)>,
        more: bool,
    },
    Tokens(Vec<TokenRecord>),
    Fleet(Box<FleetView>),
    Events(Vec<Event>),
    Member(MemberView),
    /// `None`: the cluster keeps no list of administrators yet, because its upgrade is not
    /// finished.
    Admins(Option<Admins>),
    Secrets(Vec<SecretView>),
    /// `None`: the upgrade to feature level 10 is not finished.
    Variables(Option<StoredVariables>),
    History(Vec<VersionView>),
    /// `None`: the project keeps no such version.
    VersionFiles(Option<Box<VersionFiles>>),
    /// `None`: there is no such service.
    ServiceSpec(Option<Box<super::services::service::ServiceSpec>>),
    Containers(Vec<super::services::docker_api::ContainerView>),
    Losses(Vec<super::cluster::loss::LossForecast>),
    /// `None`: no `cluster.deploy` names the project.
    Deploy(Option<alloc::boxed::Box<super::projects::deploy::DeployView>>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretView {
    pub name: String,
    pub changed_ms: u64,
    /// The services that use the secret, by their short names within the project.
    pub used_by: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusView {
    pub cluster: ClusterId,
    /// See `Seeds::at`.
    pub seeds: Option<String>,
    pub cluster_name: String,
    pub leader: Option<NodeId>,
    pub desired_nodes: u32,
    pub node_range: Option<super::machines::load::NodeRange>,
    pub managers: u32,
    pub nodes: Vec<NodeRecord>,
    pub instances: Vec<InstanceRecord>,
    pub provider: ProviderView,
    pub events: Vec<Event>,
    pub term: u64,
    pub problems: Vec<Problem>,
    /// Information for users that is not a problem.
    pub notes: Vec<String>,
    /// There is a bucket for backups, and the leader has not stored all pushed images in it.
    pub bucket_lacks_images: bool,
    pub cluster_backup: crate::volumes::backup_options::UploadState,
    /// The public ports that will also open for IPv6 once the current upgrade is finished, like
    /// `port 22/tcp of git`.
    pub finishing_opens: Vec<String>,
    /// Whether the servers admit devices at `DEVICE_PORT`.
    pub is_device_port_open: bool,
    pub answered_by: NodeId,
    pub voters: Vec<MemberId>,
    pub learners: Vec<MemberId>,
    pub services: Vec<ServiceView>,
    /// The service of each task that has not stopped yet, although that service is removed.
    pub ending_tasks: Vec<String>,
    /// The longest `stop.timeout` of any task.
    pub stop_timeout_ms: u64,
    pub feature_level: u32,
    /// The progress of running backups, restores and moves, each with the volume's full name.
    pub running_backups: Vec<(String, BackupProgress)>,
    /// The first project comes first.
    pub projects: Vec<ProjectView>,
    pub rotation: Option<RotationView>,
    /// The nodes whose clocks are wrong, according to the leader's measurements.
    pub wrong_clocks: Vec<WrongClock>,
    /// For each node, the Unix users that its tasks run as, as far as this leader knows.
    pub task_users: BTreeMap<NodeId, TaskUsers>,
    /// The processes that run another program than their node's daemon, as far as this leader
    /// knows.
    pub old_processes: BTreeMap<NodeId, Vec<OldProcess>>,
    /// The live nodes that this leader cannot connect to, each with the reason.
    pub unreachable: BTreeMap<NodeId, String>,
    pub volumes: Vec<VolumeView>,
    pub trashed_volumes: Vec<TrashedVolume>,
    pub orphaned_backups: Vec<OrphanedBackups>,
    /// The declared sizes of the volumes above, by their names.
    pub volume_sizes: BTreeMap<String, u64>,
    /// The disks of the volumes above, by the volumes' numbers.
    pub disks: BTreeMap<u64, DiskRecord>,
    pub images: Vec<ImageView>,
    pub certificates: Vec<CertificateView>,
}

impl StatusView {
    pub fn problem_texts(&self) -> Vec<String> {
        self.problems.iter().map(|problem| alloc::format!("{problem}")).collect()
    }
}

/// A node whose wall clock does not show the cluster's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongClock {
    pub node: NodeId,
    /// Negative if the clock is behind.
    pub ahead_ms: i64,
}

/// The progress of a CA replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RotationView {
    pub stage: RotationStage,
    /// Names of the nodes and machines that are not ready for the next stage.
    pub waits_for: Vec<String>,
    /// Names of the devices that are not ready. The cluster does not wait for them.
    pub devices_behind: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProjectView {
    pub project: ProjectName,
    /// The version of the active modules. `applied` is the version whose `configure` was last
    /// applied. In both fields, 0 means none.
    pub version: u64,
    pub applied: u64,
    /// Why the script's newest run failed; empty if it did not.
    pub error: String,
    pub keys: usize,
    /// The number of the deployed version in `disco history`.
    pub number: Option<u32>,
    pub failed: Option<Box<super::projects::rollback::FailedVersion>>,
    /// After a rollback: the services that are not as the earlier version declares them.
    pub not_restored: Vec<String>,
    pub preview: Option<super::projects::deploy::PreviewView>,
}

/// A service with its tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceView {
    pub record: ServiceRecord,
    /// The number in `disco history` of the project version that the service follows.
    pub project_version: Option<u32>,
    /// The number of replicas wanted now. A number set by hand overrides the number in the spec.
    /// For `every-node`, this is the number of eligible nodes.
    pub desired: u32,
    /// The service is one of devices, so no cloud's firewall opens the ports that it publishes.
    pub is_on_devices: bool,
    pub tasks: Vec<TaskRecord>,
    /// Why replicas are missing, with one sentence for each reason.
    pub unplaced: Vec<String>,
    pub condition: crate::services::condition::Condition,
    pub ties: Vec<crate::volumes::ties::PlacementConstraint>,
    /// How long the first health check waits in the current start on a new volume, or 0.
    pub first_check_delay_ms: u64,
    /// Whether a pull policy keeps `disco service update --all` from updating the image.
    pub keeps_image: bool,
    /// The image of the service's tag that a rollback has replaced.
    pub rolled_back_image: Option<Digest>,
    /// `None` if the service is not placed on devices.
    pub devices: Option<crate::services::service_record::DeviceProgress>,
}

/// A service whose tasks will run as another Unix user after a later step: the end of an upgrade,
/// or the replacement of a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserChange {
    /// The service's name without the project.
    pub service: String,
    /// What changes, and after which step, as text for the user.
    pub detail: String,
    /// The files mentioned in the service's declaration. The new Unix user may be unable to access
    /// them.
    pub paths: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberView {
    pub member: u64,
    pub term: u64,
    pub commit: u64,
    pub applied: u64,
    pub digest: u64,
    /// leader | follower | candidate | learner | none
    pub role: &'static str,
    pub leader_member: u64,
    /// The newest state check that this member applied: its log index, and the state's digest
    /// there.
    pub checked: Option<(u64, u64)>,
    /// See `State::feature_level`.
    pub feature_level: u32,
}

/// Asks the provider driver to launch a machine. For the same operation the request is always the
/// same, whichever leader repeats it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaunchRequest {
    pub operation: OperationId,
    pub ordinal: u32,
    pub cluster_name: String,
    /// The CA's certificate, DER: the new node trusts this CA.
    pub ca: Vec<u8>,
    /// The launch token `DISCO1-…`. It is derived from the keyring, valid for one join, and never
    /// logged.
    pub token: String,
    /// Addresses of managers that the new node can contact to join.
    pub seeds: Vec<String>,
    pub parameters: alloc::collections::BTreeMap<String, String>,
}
