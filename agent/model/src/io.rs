//! The contract between logic and drivers: what happened (`Input`), and what to do (`Effect`).
//!
//! Each effect that takes time has an id and gets exactly one input as its answer (done, failed,
//! timed out). A Raft message that depends on durable data is emitted only after the `Persisted`
//! input for that data.

use super::{
    base::ids::{MemberId, NodeId, OperationId, RequestTicket},
    cluster::{
        authority::{CertificateStatus, NextCaKeys, TrustedCas},
        condition::NodeCondition,
        disk_space::{MeasurementId, RepositorySizes},
        notice::Notice,
        state_comparison::StateFacts,
    },
    machines::{
        instance::{AddressLocation, InstanceObservation, LaunchCheck},
        load::LoadCounters,
    },
    network::{
        certificate::{CertificateCall, CertificateResult},
        dns::DnsCall,
        ingress::IngressTable,
        link::LinkTable,
    },
    projects::{
        project::ProjectName,
        script::{ScriptCall, ScriptReport},
        secret::SecretValue,
    },
    query::{
        Answer, LaunchRequest, LogFacts, ManagerAddress, ManagerContact, NodeReport, Principal,
        Request,
    },
    services::{
        container::Image,
        docker::DockerObservation,
        drain_order::DrainOrders,
        runner::OldProcess,
        sleep::{SleepStatus, WakeDemand},
        task::{NodeOrders, TaskCall, TaskEvent, TaskNumber, TaskOrder},
    },
    trouble::{NodeTrouble, TroubleSource},
    volumes::{
        backup_options::PlainBackup,
        copies::{
            BackupOrder, BackupOutcome, BucketAccess, MoveStep, PruneError, PruneOrder,
            RepositoryAccess, TransferOrder,
        },
        copy_progress::BackupProgress,
        disk::{DiskAnswer, DiskCall, DiskOrder},
        mirror::{MirrorAnswer, MirrorOrder, MirrorSupport},
    },
};
use crate::base::cow_arc::CowArc;
use alloc::{boxed::Box, collections::BTreeMap, string::String, sync::Arc, vec::Vec};
use core::net::IpAddr;
use minicbor::{Decode, Encode};

/// What a node's clocks show when it sends a message. 0 means that the value is unknown, or that
/// the sender is an older build that omits it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockReadings {
    /// The node's wall clock.
    pub wall_ms: u64,
    /// The cluster's time, if the node leads.
    pub cluster_ms: u64,
    /// How long the slowest write of the last minute to the sender's store took.
    pub disk_slowest_ms: u64,
    /// Identifies the sending process, as in `NodeReport`.
    pub boot: u64,
    /// See `NodeReport::is_departing`. It is repeated here so that a new leader knows it at once.
    pub is_departing: bool,
    pub state: Option<StateFacts>,
}

/// Why other nodes cannot connect to a node that is able to connect to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnreachableCause {
    /// No connection to the node's address can be made.
    NoConnection,
    /// Another node, or another program, answers at the node's address.
    OtherNode,
    /// Small requests get through, but large requests do not.
    LargePackets,
}

/// Something that happened, as a driver reports it to the logic.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time passed: the caller waited until `poll_deadline()`.
    Tick,
    /// The store made `Effect::Persist { number }` durable.
    Persisted {
        number: u64,
    },
    /// The oldest unanswered write of this file has ended.
    Saved(SavedFile),
    /// `Effect::SaveOrders` has failed.
    OrdersNotSaved(OrdersFailure),
    /// The result of this node's test of itself. Sent after the start, and after each change.
    Conditions(Vec<NodeCondition>),
    /// Sent with each test of this node, and more often while its tasks start.
    Memory(Box<crate::cluster::node_memory::NodeMemory>),
    /// The store failed. The node must stop, because otherwise it would confirm data that is not
    /// durable.
    StoreFailed {
        reason: String,
    },
    /// Raft messages from a peer. The driver has checked that the certificate belongs to `from`.
    Raft {
        from: NodeId,
        to: MemberId,
        messages: Vec<Vec<u8>>,
        clocks: ClockReadings,
    },
    /// A whole snapshot from a peer: the Raft message without data, and the data.
    Snapshot {
        from: NodeId,
        to: MemberId,
        message: Vec<u8>,
        data: Vec<u8>,
    },
    /// The result of sending a snapshot.
    SnapshotSent {
        to: MemberId,
        ok: bool,
    },
    /// Connecting or sending to a node failed.
    Unreachable {
        node: NodeId,
    },
    /// A client's request; answered by one `Effect::Reply`.
    Request {
        ticket: RequestTicket,
        principal: Principal,
        request: Request,
    },
    /// The client no longer waits for its answer.
    Cancelled {
        ticket: RequestTicket,
    },
    /// The leader orders this node to take this Raft seat and to keep this keyring. `Reply`
    /// (Written) answers it once both are durable.
    AddMember {
        ticket: RequestTicket,
        from: NodeId,
        member: MemberId,
        keyring: Keyring,
    },
    /// The leader orders this node to leave its seat and to delete the keyring. `Reply` (Written)
    /// answers it once both are durable.
    RemoveMember {
        ticket: RequestTicket,
        from: NodeId,
        member: MemberId,
    },
    /// Answer to `Effect::AddMember` / `Effect::RemoveMember`.
    MemberAdded {
        node: NodeId,
        member: MemberId,
        ok: bool,
    },
    MemberRemoved {
        node: NodeId,
        member: MemberId,
        ok: bool,
    },
    /// Answer to `Effect::DeleteVolume`.
    VolumeDeleted {
        number: u64,
        ok: bool,
    },
    /// The progress of a running `Effect::BackUpOrRestore`.
    BackupProgressed {
        /// The volume's number; in a move, the number of the new volume.
        volume: u64,
        progress: BackupProgress,
    },
    /// Answer to `Effect::BackUpOrRestore`.
    BackupFinished {
        repository: u64,
        /// The volume's number.
        volume: u64,
        step: Option<(u64, MoveStep)>,
        outcome: BackupOutcome,
    },
    /// Answer to `Effect::Transfer`, with the numbers of its repositories.
    Transferred {
        from: u64,
        to: u64,
        /// A message for the user.
        problem: Option<String>,
    },
    /// Answer to `Effect::Prune`.
    Pruned {
        repository: u64,
        /// See `PruneState::round`.
        round: u64,
        outcome: Result<(), PruneError>,
    },
    /// Answer to `Effect::InspectPaths`. `None`: the node has not answered.
    PathsInspected {
        node: NodeId,
        asked: Vec<String>,
        found: Option<BTreeMap<String, crate::volumes::host_paths::PathContent>>,
    },
    /// Answer to `Effect::MeasureBackups`, without the repositories that could not be read.
    BackupsMeasured {
        id: MeasurementId,
        sizes: RepositorySizes,
    },
    /// Answer to `Effect::MeasureFolder`, without the nodes that cannot tell.
    FolderMeasured {
        path: String,
        sizes: BTreeMap<NodeId, crate::volumes::host_paths::FolderSize>,
    },
    /// Answer to `Effect::OrderMirror`. The error says why the node has not reported its status.
    MirrorAnswered {
        id: u64,
        answer: Result<MirrorAnswer, String>,
    },
    /// Whether this node can mirror volumes. Sent soon after the start, and after each change.
    MirrorSupport(MirrorSupport),
    /// Answer to `Effect::UploadBackup`. The error is a message for the user.
    BackupUploaded {
        id: u64,
        outcome: Result<(), String>,
    },
    /// Answer to `Effect::TestReachability`. `obstacle`: why this node cannot connect to the tested
    /// node.
    ReachabilityTested {
        node: NodeId,
        address: String,
        obstacle: Option<UnreachableCause>,
    },
    /// Answer to `Effect::Probe`.
    Probed {
        node: NodeId,
        is_open: bool,
    },
    /// Answer to `Effect::Measure`, without the nodes that have not answered.
    Measured {
        id: u64,
        nodes: BTreeMap<NodeId, LoadCounters>,
    },
    /// Answer to a provider effect.
    ProviderAnswered {
        id: u64,
        outcome: ProviderResult,
    },
    /// Answer to `Effect::Certify`. `name`: the host name in the call; empty if it has none.
    Certified {
        id: u64,
        name: String,
        outcome: CertificateResult,
    },
    /// Answer to `Effect::SetDns`. The error is a message for the user.
    DnsSet {
        id: u64,
        name: String,
        addresses: Vec<IpAddr>,
        outcome: Result<(), String>,
    },
    /// Answer to `Effect::Report`. `leader` is `None` if no node answered or no node leads.
    ReportAnswered {
        leader: Option<(NodeId, String)>,
        managers: Vec<ManagerContact>,
        removed: Vec<NodeId>,
        orders: NodeOrders,
        authorities: TrustedCas,
        /// This node's Raft seat has left the group, so the node must give it up.
        leave_seat: Option<MemberId>,
    },
    /// A member that knows no leader has answered this node's report with a list of all members,
    /// and the facts of its log.
    MembersNamed(Vec<ManagerContact>, LogFacts),
    /// A member has answered this node's report. This input comes before `ReportAnswered`.
    LogSeen(NodeId, LogFacts),
    /// The given node has refused this node's report with the code `DOUBLED`. `None`: a seed with
    /// an unknown id refused it. This input comes before `ReportAnswered`.
    DuplicateDetected(Option<NodeId>),
    /// A node with a certificate of the cluster claims that it leads, at this address.
    Invited {
        from: NodeId,
        address: String,
    },
    /// On a device: the leader has new orders, or the standby line to the leader has ended.
    Woken,
    /// On the leader: this device has opened its standby line, or sent a heartbeat on it.
    DeviceHeartbeat(NodeId),
    /// The status of this node's certificates. Sent when the process starts, and after each change.
    CertificateStatus(CertificateStatus),
    /// The processes of this node that run a different program than the daemon. Sent soon after the
    /// start, and after each change.
    OldProcesses(Vec<OldProcess>),
    /// All troubles that one part of this node has now. Sent after each change.
    Troubles(TroubleSource, Vec<NodeTrouble>),
    ShareTrouble(crate::cluster::share::ShareProblem),
    /// The answer to `Effect::AwaitRelease`.
    Released(TaskNumber),
    /// What this node sees of its Docker.
    Docker(Box<DockerObservation>),
    /// Which tasks of this node must sleep or wake.
    WakeDemand(WakeDemand),
    /// The answer to a report said that this node was permanently removed from the cluster.
    Removed,
    /// The runtime reports what happened to a task's process. When the daemon starts, the runtime
    /// sends one `Up { ready: true }` or `Ended` for each task found on disk, then `TasksFound`.
    Task {
        number: TaskNumber,
        event: TaskEvent,
    },
    /// The runtime has reported all tasks on disk. `orders` are the orders that the tasks were
    /// started with.
    TasksFound {
        orders: Vec<TaskOrder>,
    },
    /// Answer to `Effect::Script`. An error in it comes from the script itself, and names the file
    /// and the line.
    ScriptFinished {
        id: u64,
        outcome: Result<Box<ScriptReport>, String>,
    },
    /// Answer to `Effect::Notify`. The error is a message for the user, without the secret parts of
    /// the URL.
    Notified {
        id: u64,
        outcome: Result<(), String>,
    },
    /// The answer to `Effect::Heartbeat`.
    HeartbeatSent {
        url: String,
        outcome: Result<(), String>,
    },
    /// SIGHUP: run the script's `configure` again.
    ReloadScript,
    /// Whether other managers still need pushed images that only this node has. A departing node
    /// stays until they have the images.
    ImagesAwaited(bool),
    /// SIGTERM: transfer leadership, then `Effect::Stop`.
    Shutdown,
    /// Like `Shutdown`, but this process then executes another version of the program. The tasks
    /// always keep running in this case.
    Restart,
    /// The program that ran on trial was confirmed (`agent/model/src/cluster/program.rs`).
    Confirmed,
}

/// A file that the logic has the drivers write. The keyring and `Effect::Persist` share one queue,
/// so they reach the disk in the order of their effects. The other files share a second queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavedFile {
    /// `Effect::Keyring` is durable. If the write fails, the answer is `StoreFailed` instead.
    Keyring,
    /// `Effect::SaveOrders` is durable. If the write fails, the answer is `OrdersNotSaved` instead.
    Orders,
    /// `Effect::TestDisk` has ended, with or without success.
    DiskTest,
}

/// A failed write of a node's orders.
#[derive(Clone, Debug)]
pub struct OrdersFailure {
    pub why: String,
    /// Whether the file was durably deleted instead. If not, it may still contain older orders.
    pub is_file_deleted: bool,
}

/// The result of a provider call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProviderResult {
    Launched {
        operation: OperationId,
        id: String,
        address: String,
    },
    /// All instances of this cluster that the provider knows.
    Described(Vec<InstanceObservation>),
    Attached(AddressLocation),
    Disk(DiskAnswer),
    LaunchChecked(LaunchCheck),
    /// Like a final `Failed`, for a launch that the provider would refuse in every zone.
    RefusedInAllZones {
        reason: String,
    },
    /// Start, stop or terminate was accepted.
    Done,
    /// The call failed. If `final_` is set, repeating the same call cannot help.
    Failed {
        reason: String,
        final_: bool,
    },
}

/// Something that a driver must do for the logic.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Make this durable in one transaction, then send `Persisted { number }`. Batches come in
    /// order, one at a time.
    Persist {
        number: u64,
        batch: StorageBatch,
    },
    /// Send Raft messages to a member, over the connection to its node. The driver may drop them,
    /// and should then send `Unreachable`.
    Send {
        node: NodeId,
        address: String,
        to: MemberId,
        messages: Vec<Vec<u8>>,
        clocks: ClockReadings,
    },
    /// A snapshot, sent in chunks; answered by `SnapshotSent`.
    SendSnapshot {
        node: NodeId,
        address: String,
        to: MemberId,
        message: Vec<u8>,
        data: Arc<Vec<u8>>,
    },
    Reply {
        ticket: RequestTicket,
        answer: Answer,
    },
    AddMember {
        node: NodeId,
        address: String,
        member: MemberId,
        keyring: Keyring,
    },
    RemoveMember {
        node: NodeId,
        address: String,
        member: MemberId,
    },
    /// Connect to a node, to find out whether it is reachable; answered by `ReachabilityTested`.
    TestReachability {
        node: NodeId,
        address: String,
    },
    /// Open a TCP connection to a node, and close it; answered by `Probed` within 3 s.
    Probe {
        node: NodeId,
        address: String,
    },
    /// Ask the nodes at these addresses for their counters; answered by `Measured`.
    Measure {
        id: u64,
        nodes: Vec<(NodeId, String)>,
    },
    /// Ask a lost node to send its reports to the address `to`. There is no answer.
    Invite {
        node: NodeId,
        address: String,
        to: String,
    },
    /// Tell a device over its standby line to send a report. There is no answer, and a device
    /// without a line gets nothing.
    WakeDevice(NodeId),
    /// Tell a node to delete the data of a removed volume, or a repository with backups; answered
    /// by `VolumeDeleted`.
    DeleteVolume {
        node: NodeId,
        address: String,
        /// The volume's full name. `None`: `number` identifies a repository, not a volume.
        name: Option<String>,
        number: u64,
        /// See `Repository::path`.
        folder: Option<String>,
    },
    /// Back up a volume into its repository, or restore the volume from there. Several orders are
    /// backups that share one pause. Each order is answered by `BackupFinished`.
    BackUpOrRestore(Vec<BackupOrder>),
    /// Let the running backup of the volume with this number ignore its `rate`. There is no answer.
    LiftBackupRate {
        volume: u64,
    },
    /// Delete old backups from a repository; answered by `Pruned`.
    Prune(Box<PruneOrder>),
    /// Find out how much these prunings would free, and delete nothing; answered by
    /// `BackupsMeasured`.
    MeasureBackups {
        id: MeasurementId,
        orders: Vec<PruneOrder>,
    },
    /// Move a repository; answered by `Transferred`. Only one `Transfer` or `Prune` runs at a time,
    /// and the effects that stop a `Prune` stop a `Transfer` too.
    Transfer(Box<TransferOrder>),
    /// Interrupt `Prune`, which then has no answer.
    StopPruning,
    /// This node no longer leads, so it must stop pruning and writing to buckets, which have no
    /// lock. There are no answers.
    LeaveRepositories,
    /// Ask a node what it has at these paths; answered by `PathsInspected`.
    InspectPaths {
        node: NodeId,
        address: String,
        paths: Vec<String>,
    },
    /// Ask the nodes at these addresses for the size of a folder; answered by `FolderMeasured`.
    MeasureFolder {
        path: String,
        nodes: Vec<(NodeId, String)>,
    },
    /// Delete this repository, given by its number, from its bucket; answered by `VolumeDeleted`.
    DeleteFromBucket(u64, Box<BucketAccess>),
    /// Encrypt the cluster's own backup, and store it in this folder of a bucket or node; answered
    /// by `BackupUploaded { id }`.
    UploadBackup {
        id: u64,
        backup: Box<(RepositoryAccess, PlainBackup)>,
    },
    /// Call the provider; answered by one `ProviderAnswered { id }`. This effect is never emitted
    /// for replayed log entries.
    CallProvider {
        id: u64,
        call: ProviderCall,
        /// The value of `secret::PROVIDER`.
        script: Option<super::projects::secret::SecretValue>,
    },
    /// Tell the node with this id and address to open or close a disk; answered by one
    /// `ProviderAnswered { id }`.
    OrderDisk {
        id: u64,
        to: (NodeId, String),
        order: Box<DiskOrder>,
    },
    /// Give the node with this id and address an order about a mirror; answered by
    /// `MirrorAnswered`.
    OrderMirror {
        id: u64,
        to: (NodeId, String),
        order: Box<MirrorOrder>,
    },
    /// One step towards a certificate; answered by one `Certified { id }`.
    Certify {
        id: u64,
        call: CertificateCall,
    },
    /// Set the DNS records of a public name; answered by one `DnsSet { id }`.
    SetDns {
        id: u64,
        call: DnsCall,
    },
    /// Report to the leader that this node is alive. If the leader is unknown, send the report to
    /// the addresses in `try_in_order`, one after the other, until one answers.
    Report {
        report: NodeReport,
        try_in_order: Vec<ManagerAddress>,
        /// Nodes that may have become managers. Try them last, and only if they prove that they are
        /// managers.
        others: Vec<ManagerAddress>,
    },
    /// The replicated state changed up to `index`: wake its watchers, and use the new access list
    /// if there is one.
    Changed {
        index: u64,
        access: Option<Arc<AllowedCallers>>,
    },
    /// Save the keyring file, or delete it (`None`); answered by `Saved`.
    Keyring(Option<Keyring>),
    /// Save this node's orders. Answered by `Saved`, and the next orders come only after that.
    SaveOrders(NodeOrders),
    /// Write a small file durably, to measure how long that takes; answered by `Saved`.
    TestDisk,
    /// A call for the runtime.
    Task(TaskCall),
    /// The connections that this node must forward for its tasks. Replaces the previous table.
    Links(CowArc<LinkTable>),
    /// The states of this node's tasks with `sleep`. Sent after each change.
    SleepStatus(SleepStatus),
    /// The logs that this node must send under its name `node`. Replaces the previous orders.
    Drains {
        node: String,
        orders: DrainOrders,
    },
    /// The tasks of `cluster.deploy` that must be told to poll. Replaces the previous list.
    AskForPolls(Vec<TaskNumber>),
    /// The public names that this node must serve. Replaces the previous table.
    Ingress(IngressTable),
    /// Wait until this node's proxies use tables in which the task is leaving, and have finished
    /// their requests to it. `Input::Released` follows, unless that takes longer than `DRAIN_MS`, or
    /// a proxy is of an earlier release.
    AwaitRelease(TaskNumber),
    /// The pushed images that this node must have. The driver gets missing images from other nodes.
    Images(Vec<Image>),
    /// See `NodeOrders::held_images`. Until the first such effect, the node deletes no image.
    HoldImages(Vec<u64>),
    /// Fetch these images, with these logins. There is no answer: a task tries again by itself.
    Prefetch(Vec<(Image, Option<SecretValue>)>),
    /// Call this URL; answered by `HeartbeatSent`.
    Heartbeat(String),
    /// Post this notice; answered by `Notified { id }`.
    Notify {
        id: u64,
        notice: Notice,
    },
    /// Run a hook of a project's script; answered by `ScriptFinished { id }`. Each project runs one
    /// hook at a time. One interactive call, for which a user is waiting, may run alongside it:
    /// `disco eval`, or the `configure` of `disco plan`.
    Script {
        id: u64,
        call: ScriptCall,
    },
    /// Stop the executors of running script calls, because their answers are no longer needed. If
    /// `project` is set, only that project's calls stop, because its modules changed. If it is
    /// `None`, all calls stop, because this node no longer leads.
    ScriptEnd {
        project: Option<ProjectName>,
    },
    /// A line for the log.
    Log {
        level: LogLevel,
        text: String,
    },
    /// Exit the process for this `reason`. If `failed` is set, the exit code is 2.
    Stop {
        failed: bool,
        reason: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProviderCall {
    Launch(LaunchRequest),
    /// Asks whether a launch with these parameters would be accepted. Creates nothing.
    CheckLaunch(BTreeMap<String, String>),
    /// Tests that the provider answers this node. Succeeds with `Done`.
    CheckAccess,
    /// Lists all machines. `silent` names the machines whose nodes have been silent for a long
    /// time. If such a machine runs but its process does not answer, the machine counts as stopped.
    Describe {
        silent: Vec<String>,
    },
    Start {
        id: String,
    },
    Stop {
        id: String,
    },
    Terminate {
        id: String,
    },
    /// Moves the cluster's public address to the first of these instances, unless one of them
    /// already has the address.
    Attach {
        ids: Vec<String>,
        address: String,
    },
    Disk(DiskCall),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    Info,
    Warn,
    Error,
}

/// One durable transaction. Applied in this order: seat, snapshot, entries, hard state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StorageBatch {
    /// Before the transaction, make a durable copy of the store in the folder `SET_ASIDE`.
    pub backs_up_store: bool,
    /// Take a new Raft seat (this deletes all Raft data of an earlier seat), or leave the current
    /// one.
    pub seat: Option<RaftSeat>,
    /// Replaces the snapshot and drops all entries up to its index (all entries, if `reset_log`).
    pub snapshot: Option<SnapshotRecord>,
    /// Entries to write, ascending and without gaps. Stored entries at or after the first one's
    /// index are dropped first.
    pub entries: Vec<LogRecord>,
    /// Opaque to the store: `logic/raft/codec.rs` encodes it, with a version.
    pub hard_state: Option<Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftSeat {
    Take(MemberId),
    Leave,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRecord {
    /// The log index of the snapshot.
    pub index: u64,
    /// Opaque metadata (term, ConfState).
    pub meta: Vec<u8>,
    pub data: Arc<Vec<u8>>,
    /// True if the snapshot came from a leader. All stored entries are then invalid, whatever their
    /// index.
    pub reset_log: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    pub index: u64,
    /// Opaque entry.
    pub bytes: Vec<u8>,
}

/// What the store contained when the process started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredState {
    pub member: Option<MemberId>,
    pub snapshot: Option<SnapshotRecord>,
    pub entries: Vec<LogRecord>,
    pub hard_state: Option<Vec<u8>>,
}

/// The cluster's private keys, which only voters and learners have. The keys are stored in a file
/// with mode 0600. They never appear in a log or snapshot, and are never printed.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct Keyring {
    /// PKCS#8 DER of the CA's key.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub ca_key: Vec<u8>,
    /// 32 bytes, used to derive launch tokens.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub join_key: Vec<u8>,
    /// 32 bytes, used to encrypt secrets at rest.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub secrets_key: Vec<u8>,
    #[n(3)]
    pub epoch: u32,
    /// The new CA's keys, while the CA is being replaced.
    #[n(4)]
    pub next: Option<NextCaKeys>,
}

impl core::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("Keyring(..)")
    }
}

/// The nodes and administrators that may connect to this node. Drivers check certificates against
/// this list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedCallers {
    /// Each node's id, its raw ed25519 public key, and whether it is a manager now (voter or
    /// learner). A node without Raft data knows only the managers, from the last answer to its
    /// report.
    pub nodes: Vec<(NodeId, Vec<u8>, bool)>,
    /// Those of `nodes` that are devices, sorted.
    pub devices: Vec<NodeId>,
    pub removed: Vec<NodeId>,
    /// The leader, to which a follower forwards requests.
    pub leader: Option<(NodeId, String)>,
    pub authorities: TrustedCas,
}
