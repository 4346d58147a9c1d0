//! The messages between the daemon and its runner, a separate process that runs the tasks and
//! outlives the daemon. Also describes such long-lived (*resident*) processes after an upgrade.
//!
//! Each message on their Unix socket follows a four-byte length. The daemon sends `Hello`, gets the
//! state of all tasks, and then makes calls, which the runner confirms with `Done`. After a broken
//! connection it repeats unconfirmed calls with the same ids, and no task may start twice for one
//! id.

use crate::{
    base::{
        digest::Digest,
        ids::{ClusterId, NodeId},
        limits::LARGE_MESSAGE_BYTES_MAX,
        names::ProjectName,
        secret::TaskSecrets,
    },
    cluster::share::{ResourceShare, ShareProblem},
    network::{switch::ConnectionCounts, table::Ipv4Address},
    services::{
        container::ImageConfig,
        docker::DockerQuery,
        task::{ProcessExit, TaskCall, TaskEvent, TaskNumber, TaskOrder},
    },
    volumes::files::{FilesTarget, FilesWork},
};
use alloc::{boxed::Box, string::String, vec::Vec};
use minicbor::{Decode, Encode};

pub use crate::cluster::condition::ResidentProcess;

/// The socket's name in the runner's folder.
pub const SOCKET: &str = "runner.sock";
/// The name of the runner's pid file, which is stored next to the task records. The file exists
/// only if the daemon, and not the service manager, started the runner.
pub const RUNNER_PID: &str = "runner.pid";
/// The folder of the volumes, in the runner's folder.
pub const VOLUMES: &str = "volumes";
/// The largest messages contain a part of the node's orders: a task with its secrets, or the public
/// names with their certificates.
pub const MESSAGE_BYTES_MAX: usize = LARGE_MESSAGE_BYTES_MAX;

/// The facts about the node that each task gets in its environment.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeInfo {
    #[n(0)]
    pub node: NodeId,
    #[n(1)]
    pub name: String,
    /// The host name or address at which other machines reach this node.
    #[n(2)]
    pub host: String,
    /// The cluster's id is part of each volume's path, because an earlier cluster on this machine
    /// may have had volumes with the same names.
    #[n(3)]
    pub cluster: ClusterId,
    /// The path of the device that holds all volumes of this node. `None`: they are on the disk of
    /// the runner's folder.
    #[n(12)]
    pub volumes_device: Option<String>,
    /// The resources that all tasks together may use.
    #[n(14)]
    #[cbor(default)]
    pub share: ResourceShare,
    /// The setting `memory_guard`.
    #[n(15)]
    #[cbor(default)]
    pub has_memory_guard: bool,
    /// Always true. Without it, a runner of 0.4.0 sends no `TaskEvent::Exiting`.
    #[n(16)]
    #[cbor(default)]
    pub knows_exiting: bool,
    /// Always true. Without it, a runner of 0.4.0 sends no `TaskEvent::FileWritten`.
    #[n(45)]
    #[cbor(default)]
    pub knows_written_files: bool,
}

/// A program to run in the environment of a task.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ExecOrder {
    #[n(0)]
    pub task: TaskNumber,
    #[n(1)]
    pub command: Vec<String>,
    /// The size of the program's terminal; `None`: the program gets pipes.
    #[n(2)]
    pub terminal: Option<TerminalSize>,
    /// The value of the program's environment variable TERM.
    #[n(3)]
    pub terminal_kind: String,
    /// The secrets that the task uses. They are needed because the program gets the task's whole
    /// environment.
    #[n(4)]
    pub secrets: TaskSecrets,
    /// If set, the task's process gets this signal, and no program runs.
    #[n(5)]
    pub signal: Option<u8>,
    /// If the program fails, the last part of its error output goes to the task's log, under this
    /// name.
    #[n(6)]
    pub logged_as: Option<String>,
}

/// The parts of an exec request that an older node or runner must refuse rather than ignore. They
/// are sent as separate kinds of request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecOptions {
    /// The program runs as this user, and not as the task's.
    pub user: Option<String>,
    /// See [`Request::ExecDetached`].
    pub is_detached: bool,
}

/// The prefix of the line in a task's log that has the output of a failed health check,
/// `post_start` or `backup.before`.
pub const FAILURE_PREFIX: &str = "disco: failed ";
/// Replaces the output of such a failed command in an error message. The output may contain
/// secrets, and errors reach the cluster's state, notifications and read-only logins.
pub const SEE_LOG: &str = "(`disco logs` has its output)";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TerminalSize {
    #[n(0)]
    pub rows: u16,
    #[n(1)]
    pub columns: u16,
}

/// The answer to [`Request::Usage`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeUsage {
    #[n(0)]
    pub tasks: Vec<TaskUsage>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskUsage {
    /// `service.number`
    #[n(0)]
    pub task: String,
    /// Bytes.
    #[n(1)]
    pub memory: u64,
    /// Processor time since the task's start, in microseconds.
    #[n(2)]
    pub busy_us: u64,
}

/// One thing that takes space on a node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DiskUse {
    /// `volume`, `container`, `folder`, `images`, `copies` or `logs`; or `disk` for all of another
    /// file system that tasks write to.
    #[n(0)]
    pub kind: String,
    #[n(1)]
    pub name: String,
    #[n(2)]
    pub bytes: u64,
    #[n(3)]
    pub files: u64,
}

/// A message to the program of an [`ExecOrder`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExecInput {
    #[n(0)]
    Data(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    /// Closes the program's standard input.
    #[n(1)]
    End,
    #[n(2)]
    Resize(#[n(0)] TerminalSize),
}

/// A message from the program of an [`ExecOrder`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExecOutput {
    #[n(0)]
    Started,
    /// The reason why the program was not started, as a message for the user.
    #[n(1)]
    Refused(#[n(0)] String),
    #[n(2)]
    Out(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    #[n(3)]
    Err(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    /// Always the last message.
    #[n(4)]
    Ended(#[n(0)] ProcessExit),
}

/// A request from the daemon to the runner.
///
/// `Hello` and `Call` share one lasting connection. Every other request is the first and only
/// request on a connection of its own.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Request {
    #[n(0)]
    Hello(#[n(0)] NodeInfo),
    #[n(1)]
    Call {
        #[n(0)]
        id: u64,
        #[n(1)]
        call: TaskCall,
        /// The configuration of the image. Set only if `call` is the `Start` of a container.
        #[n(2)]
        image: Option<Box<ImageConfig>>,
    },
    /// Run a program in a task. [`ExecInput`] and [`ExecOutput`] messages follow.
    #[n(2)]
    Exec(#[n(0)] ExecOrder),
    /// Like `Exec`, but the program runs as `user`. This is a separate request, because an older
    /// runner would skip an unknown field and run the program as the task's user. An unknown
    /// request makes that runner close the connection.
    #[n(7)]
    ExecAs {
        #[n(0)]
        order: ExecOrder,
        /// `user` or `user:group`.
        #[n(1)]
        user: String,
    },
    /// Like `ExecAs`, but the program outlives the connection, and its output is discarded.
    /// `ExecOutput::Ended` follows as soon as it has started.
    #[n(8)]
    ExecDetached {
        #[n(0)]
        order: ExecOrder,
        /// `None`: the task's user.
        #[n(1)]
        user: Option<String>,
    },
    /// Measure the memory and the processor time of the tasks. [`NodeUsage`] follows.
    #[n(3)]
    Usage,
    /// Identify the runner's program. Its SHA-256 follows, in hex.
    #[n(4)]
    Program,
    /// Replace the runner's program. [`RenewResult`] follows. Only a process that already has the
    /// runner's privileges may ask for this.
    #[n(5)]
    Renew {
        /// The program's absolute path.
        #[n(0)]
        program: String,
    },
    /// Replace the runner's program by a copy of the daemon's stored program with this SHA-256.
    /// [`RenewResult`] follows. Only the runner of an installed device agrees.
    #[n(340)]
    Adopt {
        #[n(0)]
        sha256: String,
    },
    /// Perform a privileged operation for the process `discod links`. [`LinkAnswer`] follows.
    #[n(6)]
    Link(#[n(0)] LinkRequest),
    /// Send a query to Docker's socket. `Done` or `Refused` of [`LinkAnswer`] follows, and then
    /// Docker's bytes.
    #[n(220)]
    Docker {
        #[n(0)]
        socket: String,
        #[n(1)]
        query: DockerQuery,
    },
    /// Look for other containers that write to bind mounts. A `NeighbourReport` follows.
    #[n(221)]
    Neighbours {
        #[n(0)]
        cluster: ClusterId,
        #[n(1)]
        query: Box<crate::volumes::neighbours::NeighbourQuery>,
    },
    /// Unpack a layer of an image. The daemon then sends the layer in the form in which the
    /// registry stores it, and the runner answers with [`LayerAnswer`].
    #[n(10)]
    Layer {
        /// The digest of the unpacked layer (`diff_id`).
        #[n(0)]
        digest: Digest,
        /// The number of bytes of layer data that follow this request.
        #[n(1)]
        bytes: u64,
        /// The image's layers below this one; the lowest comes first. A layer may contain a file
        /// without an entry for the file's parent folder. Such a folder gets its owner and mode
        /// from these lower layers.
        #[n(2)]
        below: Vec<Digest>,
    },
    /// Find missing layers. The answer is a list of digests: the layers in `wanted` that are not
    /// unpacked yet.
    #[n(11)]
    Layers {
        #[n(0)]
        wanted: Vec<Digest>,
        /// Delete all other layers, except those of running tasks. `None`: delete nothing.
        #[n(1)]
        keep: Option<Vec<Digest>>,
        /// `Some(true)`: answer only when all unpacked layers are on the disk.
        #[n(2)]
        syncs: Option<bool>,
    },
    /// Test the runner's own disk, and the disks that running tasks write to. A list of `DiskState`
    /// follows.
    #[n(13)]
    Disks,
    /// Measure what takes space on the node. A list of [`DiskUse`] follows.
    #[n(14)]
    DiskUse,
    /// Check whether this path exists and is not an empty folder, or whether the node has the CDI
    /// device of this name.
    #[n(15)]
    IsFilled(#[n(0)] String),
    /// Check what keeps containers from the network. The answer is the cause, or `None`.
    #[n(16)]
    NetworkTrouble,
    /// Check whether the node can mirror volumes. A `MirrorSupport` follows.
    #[n(17)]
    MirrorSupport,
    /// Carry out an order for a mirrored volume. A `Result<MirrorAnswer, String>` follows.
    #[n(18)]
    Mirror {
        #[n(0)]
        node: NodeInfo,
        /// The daemon's data dir, which has the keys for the tunnel.
        #[n(1)]
        folder: String,
        #[n(2)]
        order: crate::volumes::mirror::MirrorOrder,
    },
    /// Measure the memory of the tasks (feature level 11). A `MemoryReport` follows.
    #[n(19)]
    Memory,
    /// List the files at this path (feature level 11). The answer has their sums and their size, or
    /// is `None` if the files cannot be listed.
    #[n(20)]
    FolderSums(#[n(0)] String),
    /// Delete parts of the build cache (feature level 12). A `CacheCleanupResult` follows.
    #[n(25)]
    CleanBuildCache {
        #[n(0)]
        cluster: ClusterId,
        #[n(1)]
        order: CacheCleanup,
    },
    /// Delete these unpacked layers, unless a running task has them (feature level 15). An empty
    /// list of digests follows.
    #[n(26)]
    DeleteLayers(#[n(0)] Vec<Digest>),
    /// Measure the build caches that no build uses, and the unpacked layers that are neither in
    /// `keep` nor a running task's (feature level 15). Their bytes follow.
    #[n(27)]
    MeasureCaches {
        #[n(0)]
        cluster: ClusterId,
        #[n(1)]
        keep: Vec<Digest>,
    },
    /// Try what containers need from the machine (feature level 15). A list of sentences follows,
    /// one for each obstacle.
    #[n(28)]
    TryContainers,
    /// Read or write files for `disco cp`. `FilesOutput` messages follow.
    #[n(40)]
    Files {
        #[n(0)]
        node: NodeInfo,
        #[n(1)]
        place: FilesTarget,
        #[n(2)]
        work: FilesWork,
    },
    /// Work on the data of a volume. [`VolumeAnswer`] follows.
    #[n(12)]
    Volume {
        #[n(0)]
        cluster: ClusterId,
        /// The volume's full name.
        #[n(1)]
        name: String,
        #[n(2)]
        number: u64,
        #[n(3)]
        work: VolumeWork,
        /// For [`VolumeWork::Fill`]: the maximum size of the new volume, in bytes.
        #[n(12)]
        size: Option<u64>,
        /// See [`NodeInfo::volumes_device`].
        #[n(13)]
        device: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum VolumeWork {
    #[n(0)]
    Inspect,
    #[n(1)]
    Delete,
    /// The daemon then sends a tar archive with the data, and shuts down its side of the connection
    /// to mark the end.
    #[n(2)]
    Fill,
    /// Back up the volume, or restore it from a backup. The daemon then sends a
    /// `copies::message::BackupProcessRequest`, and receives `FromChild` messages as answers.
    #[n(3)]
    BackUpOrRestore,
    /// Open or close the volume's disk. A `DiskOrder` follows.
    #[n(4)]
    Disk,
}

/// The answer to [`Request::Volume`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum VolumeAnswer {
    #[n(0)]
    Data(#[n(0)] VolumeData),
    /// The reason for the failure, as a message for the user.
    #[n(1)]
    Refused(#[n(0)] String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct VolumeData {
    #[n(0)]
    pub path: String,
    /// Whether the volume's data folder exists. The folder is not created until the volume is first
    /// used.
    #[n(1)]
    pub exists: bool,
    /// How much disk space the files use.
    #[n(2)]
    pub bytes: u64,
    #[n(3)]
    pub files: u64,
    /// Counting stopped early, so the volume holds more than `bytes` and `files` say.
    #[n(4)]
    pub is_partial: bool,
}

/// Privileged operations that the runner performs for the processes `discod links` and
/// `discod ingress`, which have no privileges themselves.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LinkRequest {
    /// Start `discod links` with the privileges of the daemon, unless it is running already.
    #[n(0)]
    Begin {
        /// The daemon's data dir.
        #[n(0)]
        folder: String,
        /// The runner's socket.
        #[n(1)]
        runner: String,
    },
    /// Let a task connect to these links and ports, and to no others. A new task's program does not
    /// start until the task's links are open. If the answer is [`LinkAnswer::NodeNetwork`], the
    /// process that sent the request opens the links itself, and then closes the connection.
    #[n(1)]
    Open {
        #[n(0)]
        task: TaskNumber,
        /// The index of each link, and the port.
        #[n(1)]
        ports: Vec<(u8, u16)>,
        /// Whether the runner should send back the listening socket that accepts the task's
        /// connections.
        #[n(2)]
        listen: bool,
    },
    /// Return the address at which the node reaches a task that has a network of its own.
    #[n(2)]
    Find {
        #[n(0)]
        task: TaskNumber,
    },
    /// Listen on a port of the node, and send back the socket. The requesting process is not
    /// allowed to bind ports below 1024 itself.
    #[n(3)]
    Listen {
        /// An IP address and a port.
        #[n(0)]
        address: String,
        /// With the address `::`, leave the same port of IPv4 free. An earlier release ignores
        /// this.
        #[n(1)]
        #[cbor(default)]
        only_ipv6: bool,
    },
    /// Connect to a port of a task from inside its network, and send back the socket.
    #[n(4)]
    Connect {
        #[n(0)]
        task: TaskNumber,
        #[n(1)]
        port: u16,
    },
    /// Start the process `discod ingress`, under a dedicated Unix user.
    #[n(5)]
    BeginIngress {
        /// The daemon's data dir.
        #[n(0)]
        folder: String,
    },
    /// Like `Begin` or `BeginIngress`, but the new process replaces the current process.
    #[n(6)]
    BeginSuccessor {
        #[n(0)]
        role: ResidentProcess,
        #[n(1)]
        folder: String,
        #[n(2)]
        runner: String,
    },
    /// Create the switch, unless it exists, and keep it while this connection is open. The answer
    /// is [`LinkAnswer::Switch`], or `Done` on a node that may not create namespaces. Then any
    /// number of `SwitchOrder`s follow, each answered with `Done` or `Refused`. The program of a
    /// task with an address starts once an order has named that address.
    #[n(9)]
    Switch {
        /// See `NetworkTable::node_address`.
        #[n(0)]
        own: Ipv4Address,
        /// See [`NodeInfo::host`].
        #[n(1)]
        host: String,
    },
    /// Create unconnected, non-blocking TCP sockets in the switch. The sockets follow
    /// [`LinkAnswer::Count`].
    #[n(10)]
    Sockets {
        #[n(0)]
        count: u8,
        /// True: the sockets reach public ports, on any node. False: they reach all ports of this
        /// node's tasks.
        #[n(1)]
        for_visitors: bool,
    },
    /// Count the connections in the switch. The answer is [`LinkAnswer::Traffic`].
    #[n(11)]
    Traffic,
    /// Like `Listen`, for UDP.
    #[n(12)]
    BindUdp {
        #[n(0)]
        address: String,
        #[n(1)]
        #[cbor(default)]
        only_ipv6: bool,
    },
    /// Find the program that listens at this address. The answer is [`LinkAnswer::Holder`], or
    /// `Done` if there is none besides the node's own processes and tasks.
    #[n(13)]
    Holder {
        #[n(0)]
        address: String,
        #[n(1)]
        udp: bool,
    },
    /// Make an unconnected, non-blocking IPv4 socket in the network of a task in the switch. It
    /// follows [`LinkAnswer::Socket`].
    #[n(14)]
    SocketOfTask {
        #[n(0)]
        task: TaskNumber,
        #[n(1)]
        udp: bool,
    },
}

/// A resident process that runs a different program than its node's daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldProcess {
    pub role: ResidentProcess,
    /// 0: not known.
    pub pid: u32,
    pub reason: OldProcessCause,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OldProcessCause {
    /// The daemon will renew the process shortly, or when the daemon's own program is confirmed.
    Pending,
    /// The process accepts no new connections, and exits when its open connections have closed.
    HasConnections,
    /// The process is a runner that only root may renew.
    NeedsRoot,
    /// The process gets its program from a runner that only root may renew.
    FollowsRunner,
    /// The renewal has failed, and will be tried again. Contains the reason, as a message for the
    /// user.
    Failed(String),
}

impl OldProcess {
    /// Parses a node's report that one of Disco's helper processes still runs the old executable
    /// after an upgrade.
    ///
    /// `role` names the process, `code` says why it has not been replaced, and `failure` is the
    /// message for the code `failed`. Returns `None` for an unknown role or code.
    pub fn parse(role: &str, pid: u32, code: &str, failure: &str) -> Option<OldProcess> {
        let role = [ResidentProcess::Runner, ResidentProcess::Links, ResidentProcess::Ingress]
            .into_iter()
            .find(|candidate| candidate.name() == role)?;
        let causes = [
            OldProcessCause::Pending,
            OldProcessCause::HasConnections,
            OldProcessCause::NeedsRoot,
            // It gets its executable from the runner, which only root may replace.
            OldProcessCause::FollowsRunner,
            OldProcessCause::Failed(failure.into()),
        ];
        Some(OldProcess {
            role,
            pid,
            reason: causes.into_iter().find(|candidate| candidate.code() == code)?,
        })
    }
}

impl OldProcessCause {
    pub fn code(&self) -> &'static str {
        match self {
            OldProcessCause::Pending => "pending",
            OldProcessCause::HasConnections => "has_connections",
            OldProcessCause::NeedsRoot => "needs_root",
            OldProcessCause::FollowsRunner => "follows_runner",
            OldProcessCause::Failed(_) => "failed",
        }
    }
}

/// The answer to [`Request::Link`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LinkAnswer {
    #[n(0)]
    Done,
    /// The runner sends the socket's file descriptor after this message (see
    /// `disco_os::descriptor`). In an answer to `Open`, the socket belongs to a container, and
    /// `pid` is the process whose exit ends that container.
    #[n(1)]
    Socket {
        #[n(0)]
        pid: u32,
        /// When the process started, in clock ticks after boot.
        #[n(1)]
        started: u64,
    },
    /// The task uses the node's network, and lasts until the process `pid` exits.
    #[n(2)]
    NodeNetwork {
        #[n(0)]
        pid: u32,
        #[n(1)]
        started: u64,
    },
    /// An IP address.
    #[n(3)]
    Address(#[n(0)] String),
    /// The reason for the failure, as a message for the user.
    #[n(4)]
    Refused(#[n(0)] String),
    #[n(6)]
    Count(#[n(0)] usize),
    /// Descriptors follow: the name server's UDP socket and its TCP listener, the proxy's listener,
    /// the switch's file `nf_conntrack_count`, and, if `has_tun`, a new queue of the TUN device
    /// that leads to other nodes.
    #[n(7)]
    Switch {
        #[n(0)]
        has_tun: bool,
    },
    /// The address of a task in the switch.
    #[n(8)]
    InSwitch(#[n(0)] Ipv4Address),
    #[n(9)]
    Traffic(#[n(0)] Vec<ConnectionCounts>),
    /// The program that has the address, like `sshd (process 12)`.
    #[n(10)]
    Holder(#[n(0)] String),
}

/// The answer to [`Request::Renew`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RenewResult {
    /// The new program sends this when it has found all tasks.
    #[n(0)]
    Done,
    /// The reason why the runner's program was not replaced, as a message for the user.
    #[n(1)]
    Refused(#[n(0)] String),
}

/// The answer to [`Request::Layer`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LayerAnswer {
    #[n(0)]
    Unpacked,
    /// The reason for the failure, as a message for the user.
    #[n(1)]
    Refused(#[n(0)] String),
    /// The disk has too little free space for the layer. `reason` is a message for the user.
    #[n(2)]
    Full {
        #[n(0)]
        reason: String,
    },
}

/// From the runner to the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Reply {
    /// A task that the runner knew before this connection, and its state.
    #[n(0)]
    Found {
        #[n(0)]
        order: Box<TaskOrder>,
        #[n(1)]
        event: TaskEvent,
    },
    /// All known tasks have now been reported.
    #[n(1)]
    AllFound {
        /// Always true. Without it, a daemon of 0.4.0 sends no `TaskCall::Lease`.
        #[n(0)]
        #[cbor(default)]
        has_leases: bool,
        /// The runner's `FEATURE_LEVEL_MAX`; 0 before feature level 10.
        #[n(2)]
        #[cbor(default)]
        feature_level: u32,
    },
    #[n(2)]
    Task {
        #[n(0)]
        number: TaskNumber,
        #[n(1)]
        event: TaskEvent,
    },
    /// The call with this id was carried out. All events that the call caused were sent before this
    /// message.
    #[n(3)]
    Done(#[n(0)] u64),
    /// What the runner has found while enforcing the node's share. Only sent to a daemon that has
    /// set a share.
    #[n(210)]
    Share(#[n(0)] ShareProblem),
}

/// Tells the runner what to delete from its node's build cache.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CacheCleanup {
    /// The fingerprints of the projects that exist. `None`: they are unknown.
    #[n(0)]
    pub projects: Option<Vec<u64>>,
    /// The file systems that are short of space. On these file systems, the caches of existing
    /// projects are deleted too.
    #[n(1)]
    pub short_devices: Vec<u64>,
}

impl CacheCleanup {
    pub fn is_removed(&self, project: &ProjectName) -> bool {
        self.projects.as_ref().is_some_and(|all| !all.contains(&project.fingerprint()))
    }
}
