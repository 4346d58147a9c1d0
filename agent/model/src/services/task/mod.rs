//! Tasks: a task is one replica of a service, on one node.

pub mod turn;

use self::turn::{RestartCause, TurnOrder, TurnPart, TurnProgress};
use super::{
    container::Image,
    health::{Baseline, BaselineRequest, HealthLimits, ResponseWatch},
    service::ServiceSpec,
};
use crate::{
    base::{
        cow_arc::CowArc,
        ids::NodeId,
        secret::{NodeSecrets, SecretValue, TaskSecrets},
    },
    cluster::node::NodeState,
    network::{
        ingress::IngressTable,
        link::LinkTable,
        table::{Ipv4Address, NetworkAttachment},
    },
    volumes::{
        first_start::{NewVolumeUse, import::ImportsByVolume},
        local_part::NewerUpload,
        local_volumes::VolumeMerge,
        presence::FolderOrder,
    },
};
use alloc::{boxed::Box, collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

pub use super::{
    image::ImageFetchEvent,
    task_report::{TaskReport, TaskState, WithheldFiles},
};
pub use crate::base::{exit::ProcessExit, ids::TaskNumber};

/// A task in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskRecord {
    #[n(0)]
    pub number: TaskNumber,
    #[n(1)]
    pub service: String,
    #[n(2)]
    pub version: u64,
    #[n(3)]
    pub node: NodeId,
    /// False: the task must stop. The record is deleted when the task's node reports that the task
    /// has ended, or when the node is removed.
    #[n(4)]
    pub should_run: bool,
    #[n(5)]
    pub last_report: TaskReport,
    #[n(6)]
    pub placed_ms: u64,
    /// True once the task has been running. From then on, restarts do not count as a failure of the
    /// update that created the task.
    #[n(7)]
    pub started: bool,
    /// Set while the task's own files wait for its successor on the same node.
    #[n(8)]
    pub files_for_successor: Option<HandOver>,
    /// The task whose files this task gets when it starts.
    #[n(9)]
    pub inherits_files_from: Option<TaskNumber>,
    /// The number at the end of the container's host name; 0: the name has none. `None`: the task's
    /// own number.
    #[n(10)]
    pub hostname_suffix: Option<u64>,
    /// Set once the task's service is removed.
    #[n(11)]
    pub removed: Option<Box<RemovedTask>>,
    /// Set if volumes were waiting to be merged into the task's volumes when the task was placed.
    /// It is cleared once the task has run.
    #[n(12)]
    pub has_pending_merges: Option<bool>,
    /// See `TaskOrder::address` (feature level 8). The address passes to a successor once the task
    /// is unwanted and has ended.
    #[n(13)]
    pub address: Option<Ipv4Address>,
    /// See `TaskOrder::shares_network_with` (feature level 8).
    #[n(14)]
    pub shares_network_with: Option<TaskNumber>,
    /// The `--timeout` of the command that stops the task. It replaces the declared timeout
    /// (feature level 10).
    #[n(17)]
    pub stop_timeout_ms: Option<u64>,
    /// When the task's node first reported the task's latest process (feature level 10).
    #[n(18)]
    pub started_ms: Option<u64>,
    /// A hash of the encrypted secrets with which all of the task's processes have started. `None`:
    /// it has none, or they have differed (feature level 14).
    #[n(24)]
    pub secrets_fingerprint: Option<u64>,
    /// The task's part in its device's turn, for as long as the device keeps the way back (feature
    /// level 15).
    #[n(25)]
    pub turn: Option<Box<TurnPart>>,
    /// Set once the task's turn has worked (feature level 15).
    #[n(26)]
    pub has_passed_turn: Option<bool>,
    /// Since when the task's device has reported it as down (feature level 15).
    #[n(27)]
    pub down_since_ms: Option<u64>,
    /// Set while the task waits for a turn that only restarts it (feature level 15).
    #[n(28)]
    pub restart_cause: Option<RestartCause>,
}

/// Which files of a container its successor gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum HandOver {
    /// The service is restarted: the successor continues with all files.
    #[n(0)]
    All,
    /// The service is updated, and some of the files go into new volumes
    /// (`ContainerSpec::mounts_needing_old_files`).
    #[n(1)]
    Volumes,
}

/// What the state still knows about a task of a removed service.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RemovedTask {
    #[n(0)]
    pub spec: ServiceSpec,
    /// The tasks that were removed together with this task and depend on it. This task keeps
    /// running until they have stopped.
    #[n(1)]
    pub dependent_tasks: Vec<TaskNumber>,
}

/// Defines when a task is *healthy*. All other code uses these functions.
///
/// There are three definitions for three purposes: `is_up`, `is_up_on` and `is_healthy`. They
/// differ for tasks on lost nodes, and for tasks that are paused or held (not running) because
/// fewer than `min_nodes` nodes are alive. All three use `does_its_job`, which depends on the
/// task's state. `logic/supervisor/` decides that state on the task's node. The argument `node` is
/// the state of the task's node, or `None` if the node was removed.
impl TaskRecord {
    /// The task runs and is healthy, or it ended as intended.
    fn does_its_job(&self) -> bool {
        matches!(self.last_report.state, TaskState::Running | TaskState::Exited)
    }

    /// Whether the task's program has certainly started. An exit code other than 0 does not prove
    /// that, because it may come from the process that was building the container.
    pub fn has_run(&self) -> bool {
        self.started
            || self.last_report.pid != 0
            || self.last_report.exit == Some(ProcessExit::Code(0))
    }

    /// Whether processes of the task may still be at work, as far as its node can tell us.
    pub fn is_alive(&self, node: Option<NodeState>) -> bool {
        !self.last_report.state.ended() && is_present(node)
    }

    /// Whether the task needs no replacement. Updates and placement use this. Paused and held tasks
    /// count as up, because a replacement could not run either. For a task on a lost node, the
    /// node's last report is used until the leader stops the tasks of that node.
    pub fn is_up(&self) -> bool {
        self.does_its_job() || matches!(self.last_report.state, TaskState::Paused | TaskState::Held)
    }

    /// Like `is_up`, but false for a task on a lost node, because the node's last report may be
    /// outdated. Used for the events `service.healthy` and `service.degraded`.
    pub fn is_up_on(&self, node: Option<NodeState>) -> bool {
        self.is_up() && is_present(node)
    }

    /// Whether the task is starting for the first time and has not failed yet. Such a task does not
    /// cause the event `service.degraded`.
    pub fn is_starting_on(&self, node: Option<NodeState>) -> bool {
        let waits = matches!(self.last_report.state, TaskState::Pending | TaskState::Starting);
        waits
            && !self.started
            && self.last_report.restarts == 0
            && self.last_report.error.is_empty()
            && is_present(node)
    }

    /// Whether new connections may be sent to the task. An unhealthy task gets no new connections,
    /// even while its processes still run.
    pub fn takes_connections(&self, node: Option<NodeState>) -> bool {
        self.should_run && self.last_report.state == TaskState::Running && is_present(node)
    }

    /// The value of `healthy` in the status, and what a ready service needs. Paused and held
    /// tasks are not healthy, because they serve no requests. A task that has ended as intended
    /// stays healthy even if its node is lost.
    pub fn is_healthy(&self, node: Option<NodeState>) -> bool {
        self.last_report.state == TaskState::Exited || (self.does_its_job() && is_present(node))
    }
}

impl TaskRecord {
    /// Returns the task's part in a turn whose outcome the leader does not know yet.
    pub fn open_part(&self) -> Option<&TurnPart> {
        if self.should_run && self.has_passed_turn.is_none() { self.turn.as_deref() } else { None }
    }

    /// Why the task does not run, or is not healthy.
    pub fn problem(&self) -> Option<&str> {
        let error = Some(self.last_report.error.as_str()).filter(|error| !error.is_empty());
        error.or(self.last_report.unhealthy.as_deref())
    }

    /// Whether packets reach the task's address. Until the task has run, that is assumed.
    pub fn is_routed(&self) -> bool {
        self.address.is_some()
            && self
                .last_report
                .attachment
                .map_or(!self.has_run(), |attachment| attachment == NetworkAttachment::Routed)
    }

    /// Returns whether the task can keep running when its service's spec changes from `current` to
    /// `next`.
    ///
    /// A change of links needs no restart if the task finds other services by DNS. That is certain
    /// only once it has reported how it is attached to the network. Until then, it may be starting
    /// with a fixed hosts file.
    pub fn can_keep_running(&self, current: &ServiceSpec, next: &ServiceSpec) -> bool {
        if self.last_report.attachment.is_some() {
            current.runs_same_process_ignoring_links(next)
        } else {
            current.runs_same_process(next)
        }
    }
}

fn is_present(node: Option<NodeState>) -> bool {
    node.is_some_and(|state| state != NodeState::Lost)
}

/// A task that a node must run (or stop, if `should_run` is false).
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TaskOrder {
    #[n(0)]
    pub number: TaskNumber,
    #[n(1)]
    pub service: String,
    #[n(2)]
    pub version: u64,
    #[n(3)]
    pub should_run: bool,
    #[n(4)]
    pub spec: CowArc<ServiceSpec>,
    /// If set, the task is wanted but must not run now, because too few nodes are alive.
    #[n(5)]
    pub hold: Option<TaskHold>,
    /// The Unix user id of the service. If the spec names no user and the node can switch users,
    /// the task runs as this user.
    #[n(6)]
    pub user: Option<u32>,
    /// The identifying number of each volume in `ServiceSpec::stateful_mounts`, in the same order.
    /// A volume that was removed and created again has a new number, and begins empty.
    #[n(7)]
    #[cbor(default)]
    pub volumes: Vec<u64>,
    /// Maps the name of each link to the first port that its target declares. Links whose target
    /// has no port are left out.
    #[n(8)]
    #[cbor(default)]
    pub link_ports: BTreeMap<String, u16>,
    /// The task must stop, but keeps running for up to `DRAIN_MS` first. Meanwhile, new callers go
    /// to other tasks, and visitors may wait for one.
    #[n(9)]
    #[cbor(default)]
    pub drains_connections: bool,
    /// No other task takes the requests while this one drains, so its drain must be short.
    #[n(65)]
    #[cbor(default)]
    pub has_short_drain: bool,
    /// The size limit of each volume in bytes, by the volume's number. Volumes without a limit are
    /// missing here.
    #[n(18)]
    #[cbor(default)]
    pub sizes: BTreeMap<u64, u64>,
    /// The numbers of the volumes that have a disk.
    #[n(19)]
    #[cbor(default)]
    pub disks: Vec<u64>,
    /// The task must stop, but not yet: tasks that depend on it are still stopping.
    #[n(20)]
    #[cbor(default)]
    pub waits_for_dependents: bool,
    /// The ended tasks on this node whose files the task takes over, the newest first.
    #[n(21)]
    #[cbor(default)]
    pub inherits_files_from: Vec<(TaskNumber, HandOver)>,
    /// See `TaskRecord::hostname_suffix`.
    #[n(22)]
    pub hostname_suffix: Option<u64>,
    /// The volumes that must be copied into volumes of the task before it starts.
    #[n(23)]
    #[cbor(default)]
    pub merges: Vec<VolumeMerge>,
    /// The uploads of other services that take precedence over those in `spec`.
    #[n(80)]
    #[cbor(default)]
    pub newer_uploads: Vec<NewerUpload>,
    /// The numbers of the volumes that already have content. The task must not start if the node
    /// lacks one of them.
    #[n(30)]
    #[cbor(default)]
    pub filled_volumes: Vec<u64>,
    /// The numbers of the volumes whose last backup had data. The value is true if an emptied
    /// folder means lost data: see `State::volumes_with_data`.
    #[n(31)]
    #[cbor(default)]
    pub had_data: BTreeMap<u64, bool>,
    /// The task's `data_folders`, and those of other services that overlap them. `None` for a task
    /// without data, and before feature level 14.
    #[n(29)]
    pub folders: Option<BTreeMap<String, FolderOrder>>,
    /// One of the task's volumes was renamed. A runner of feature level 7 would not find the
    /// folder, and would create an empty folder.
    #[n(32)]
    #[cbor(default)]
    pub has_renamed_volume: bool,
    /// The container's address in the cluster's network.
    #[n(33)]
    pub address: Option<Ipv4Address>,
    /// The task on this node whose network the container shares (`NetworkMode::Service`).
    #[n(34)]
    pub shares_network_with: Option<TaskNumber>,
    /// The image of the version before the deployed version. A node that has this image keeps it
    /// for a rollback.
    #[n(35)]
    pub earlier_image: Option<crate::base::digest::Digest>,
    /// This port is in use, so a start must fail without trying it.
    #[n(36)]
    pub port_in_use: Option<Box<crate::network::link::PortInUse>>,
    /// A task without a health check counts as running only once these ports accept connections.
    #[n(37)]
    pub awaited_ports: Option<AwaitedPorts>,
    /// The task of `cluster.deploy` has work to do, which it may not know yet.
    #[n(38)]
    #[cbor(default)]
    pub awaits_poll: bool,
    /// The `--timeout` of the command that stops the task. It replaces the declared timeout.
    #[n(41)]
    pub stop_timeout_ms: Option<u64>,
    /// A start must fail if an instance of the same service outside of the cluster has one of the
    /// task's bind mounts.
    #[n(45)]
    #[cbor(default)]
    pub is_only_writer: bool,
    /// For a scheduled run: the time from which a failed attempt is not retried, in milliseconds
    /// since 1970. This is the next scheduled time, or 0 once the run has ended.
    #[n(48)]
    pub retries_until_ms: Option<u64>,
    /// Set for a new task of an update that has a route. An older runner ignores it, and waits only
    /// for `awaited_ports`.
    #[n(49)]
    pub response_watch: Option<Box<ResponseWatch>>,
    /// Set for one old task of such an update, until its answers are recorded (feature level 14).
    #[n(66)]
    pub baseline_request: Option<Box<BaselineRequest>>,
    /// The numbers of the writable volumes on which no task has finished a first start. The runner
    /// reports `TaskEvent::NewVolume` if one of them has no data when the program starts.
    #[n(60)]
    #[cbor(default)]
    pub new_volumes: Vec<u64>,
    /// The `start_period` of the service's Compose file. Set only together with `new_volumes`.
    #[n(61)]
    pub start_period_ms: Option<u64>,
    /// Another service waits for this one to be healthy, so a first start gets a `FirstCheckDelay`.
    /// Set only together with `new_volumes`.
    #[n(62)]
    #[cbor(default)]
    pub delays_first_check: bool,
    /// The runner must note a first import of this task (`volumes::first_start::import`).
    #[n(63)]
    #[cbor(default)]
    pub notes_imports: bool,
    /// The imports into the task's volumes that have ended too early, on any node.
    #[n(64)]
    #[cbor(default)]
    pub ended_imports: ImportsByVolume,
    /// The node's labels, which the program gets as variables when it starts.
    #[n(72)]
    #[cbor(default)]
    pub node_labels: BTreeMap<String, String>,
    /// The name that the cluster has given a device, which may differ from its configured name.
    #[n(73)]
    pub device_name: Option<String>,
    /// Set for a new task of a device's turn.
    #[n(81)]
    pub turn: Option<Box<TurnOrder>>,
    /// The task is due to be replaced, or is a way back. So its device keeps the secrets' values and
    /// the uploads that earlier orders have given it.
    #[n(82)]
    #[cbor(default)]
    pub keeps_inputs: bool,
}

/// The declared TCP ports that a task must listen on: all of them, or any of them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AwaitedPorts {
    #[n(0)]
    All(#[n(0)] Vec<u16>),
    #[n(1)]
    Any(#[n(0)] Vec<u16>),
}

/// The reason of `TaskEvent::Failed` for a task that was running when its machine began to shut
/// down. Such a task starts again.
pub const SHUT_DOWN: &str = "its machine was shut down";

impl TaskOrder {
    /// On a device: a fingerprint of its name and labels, which the task's program has as variables.
    pub fn device_fingerprint(&self) -> Option<u64> {
        let name = self.device_name.as_ref()?;
        Some(crate::base::codec::fingerprint_of(&(name, &self.node_labels)))
    }

    /// Whether files must be copied for the task before it starts, from a predecessor's container
    /// or from merged volumes. Those files would be lost if an interrupted copy counted as
    /// finished.
    pub fn inherits_data(&self) -> bool {
        !self.inherits_files_from.is_empty() || !self.merges.is_empty()
    }
}

/// The image of a service's next version. The node of the current task downloads the image before
/// an update stops that task.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NextImage {
    /// The current task.
    #[n(0)]
    pub task: TaskNumber,
    #[n(1)]
    pub version: u64,
    #[n(2)]
    pub image: Image,
    /// The next version needs a runner of feature level 8 (`ServiceSpec::needs_newer_runner`).
    /// Without such a runner, the current task must keep running.
    #[n(3)]
    #[cbor(default)]
    pub needs_newer_runner: bool,
    /// The images of the uploaded files that the current task lacks. A node of 0.3.0 skips this
    /// field, and fetches them for the new task.
    #[n(4)]
    #[cbor(default)]
    pub files: Vec<Image>,
    /// On a device: the images of the services that the same turn adds.
    #[n(5)]
    #[cbor(default)]
    pub added: Vec<Image>,
    /// On a device: after this time without progress, the download counts as stalled.
    #[n(6)]
    pub deadline_ms: Option<u64>,
}

/// What happens to a task while fewer than `min_nodes` nodes are alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum TaskHold {
    /// Its processes are stopped. The task is started again when enough nodes are alive.
    #[n(0)]
    Stop,
    /// Its processes are paused and keep their memory.
    #[n(1)]
    Pause,
}

/// Everything that a node must run or stop, according to the leader's state at one log index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeOrders {
    /// Log index up to which the leader had applied the log when it gave these orders.
    #[n(0)]
    pub index: u64,
    #[n(1)]
    pub tasks: Vec<TaskOrder>,
    /// The secrets that these tasks need, and no others. They are in plain text, so a node encrypts
    /// them before it writes its orders to the disk.
    #[n(2)]
    #[cbor(default)]
    pub secrets: NodeSecrets,
    #[n(4)]
    #[cbor(default)]
    pub next_images: Vec<NextImage>,
    /// The link connections that the node forwards for its tasks.
    #[n(5)]
    #[cbor(default)]
    pub links: CowArc<LinkTable>,
    /// The public names that the node serves. The table has keys and passwords in plain text, so
    /// the node also encrypts it on the disk.
    #[n(6)]
    #[cbor(default)]
    pub ingress: Box<IngressTable>,
    /// If set, the node gets a lease (`model::volumes::lease`). The value is `wall_ms` of the
    /// node's report, and the lease begins when the node sent that report. This field is never
    /// stored.
    #[n(11)]
    pub lease: Option<u64>,
    /// The edition of `links` and `ingress`. Never stored. `None`: the orders are not from a
    /// leader, or from a leader of an earlier release.
    #[n(13)]
    pub tables: Option<TableEditions>,
    /// The images of services that wait for their turn or that would fail over to this node, each
    /// with the login for its registry. Never stored.
    #[n(14)]
    pub upcoming_images: Option<Vec<(Image, Option<SecretValue>)>>,
    /// The fingerprints of images and uploads that the node must not delete, although no task may
    /// need them now.
    #[n(21)]
    pub held_images: Option<Vec<u64>>,
    /// The memory that each service's next task needs. Only managers get this, because the next
    /// leader must place the current leader's tasks if that leader is lost. Never stored.
    #[n(15)]
    pub memory_needs: Option<crate::cluster::node_memory::MemoryNeeds>,
    /// `DeviceRelease::number`, for a device. When it changes, the device asks for its program.
    #[n(40)]
    pub release: Option<u64>,
    /// The fingerprints of all projects. They are left out together with the tables, and never
    /// stored.
    #[n(16)]
    pub projects: Option<Vec<u64>>,
    /// `None`: the node may stop without an announcement. Never stored.
    #[n(18)]
    pub shutdown: Option<crate::cluster::node::ShutdownOrder>,
    /// The node's draining tasks to which no node sends requests any more, so that they need not
    /// wait for `DRAIN_MS`. Never stored.
    #[n(19)]
    pub released_tasks: Option<Vec<TaskNumber>>,
    /// The node must report again after this time, because visitors may wait for its next orders.
    /// Never stored.
    #[n(20)]
    pub report_again_ms: Option<u64>,
    /// On a device: all secrets of each task that must not get the values in `secrets`. They are
    /// encrypted on the disk too.
    #[n(41)]
    #[cbor(default)]
    pub task_secrets: BTreeMap<TaskNumber, NodeSecrets>,
    /// How far the device has got with each new task of its turns. Only the device fills this in.
    #[n(42)]
    #[cbor(default)]
    pub turns: BTreeMap<TaskNumber, TurnProgress>,
}

/// The edition of `links` and `ingress` in a leader's orders. These tables grow with the cluster,
/// so a node gets each edition once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TableEditions {
    #[n(0)]
    pub edition: u64,
    /// The orders leave the tables out, because the node has reported that it has this edition.
    #[n(1)]
    pub are_left_out: bool,
}

/// What the runtime driver reports about a process.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TaskEvent {
    /// The process runs. `ready` is true if the process was already running before this report, for
    /// example because the daemon has restarted. The task then counts as running at once, without
    /// waiting for `grace`.
    #[n(0)]
    Up {
        #[n(0)]
        pid: u32,
        #[n(1)]
        ports: BTreeMap<u16, u16>,
        #[n(2)]
        ready: bool,
        /// Set if the runtime checks the task's health; `Checked` follows. In that case, `ready`
        /// says whether a check has passed already. `None`: no check.
        #[n(3)]
        limits: Option<HealthLimits>,
        #[n(4)]
        attachment: Option<NetworkAttachment>,
    },
    /// The process ended, and nothing of the task runs any more.
    #[n(1)]
    Ended(#[n(0)] ProcessExit),
    /// The process could not be started.
    #[n(2)]
    NotStarted {
        #[n(0)]
        reason: String,
    },
    /// Like `NotStarted`, because the data of a volume or a folder is missing. It answers only an
    /// order with `folders`, which an older daemon does not send.
    #[n(24)]
    DataMissing {
        #[n(0)]
        reason: String,
    },
    /// The task has failed, whatever its exit code is: the kernel or the runtime has stopped it,
    /// for this reason. Nothing of the task runs any more.
    #[n(3)]
    Failed {
        #[n(0)]
        exit: ProcessExit,
        #[n(1)]
        reason: String,
    },
    /// Part of the running task's output is missing from its log, because writing to the disk
    /// failed. The numbers are lower bounds.
    #[n(4)]
    OutputLost {
        #[n(0)]
        lines: u64,
        #[n(1)]
        bytes: u64,
    },
    /// The progress of the download of the task's image, in percent.
    #[n(5)]
    Fetching(#[n(0)] u8),
    /// The task's image is on the node.
    #[n(6)]
    Fetched,
    /// The task's image cannot be fetched. `reason` is a message for the user.
    #[n(7)]
    NotFetched {
        #[n(0)]
        reason: String,
    },
    /// News about the image of the service's next version.
    #[n(8)]
    Next {
        #[n(0)]
        version: u64,
        #[n(1)]
        image: ImageFetchEvent,
    },
    /// A health check's result. Every failure is reported. A pass is reported only if it is the
    /// first since the start or the last failure.
    #[n(9)]
    Checked {
        /// Why the check failed, as a message for the user. `None`: the check passed.
        #[n(0)]
        failure: Option<String>,
    },
    /// A new task has answered a request with a server error (`RouteProbe::counts_errors`). Every
    /// such answer is reported.
    #[n(33)]
    ServerError {
        #[n(0)]
        port: u16,
        #[n(1)]
        status: u16,
    },
    /// A new task has passed its health check, and must now answer its first request. `Checked`
    /// follows when it has. This is sent only if a route of the order has `counts_errors`.
    #[n(36)]
    AwaitsResponse,
    /// The answer to `TaskCall::Probe`.
    #[n(34)]
    Probed(#[n(0)] Baseline),
    /// The task's health check needs the task's secrets. This runtime does not have them, because
    /// an earlier runtime started the task. The daemon must answer with `TaskCall::Secrets`.
    #[n(10)]
    LacksSecrets,
    /// The TCP ports on which the running task listens in its own network. The runtime reports them
    /// when they have changed.
    #[n(20)]
    Listening(#[n(0)] Vec<u16>),
    /// The file changes that the task has started without. The runtime reports them before `Up` or
    /// `NotStarted`.
    #[n(21)]
    HeldFiles(#[n(0)] Vec<WithheldFiles>),
    /// A service has written to this shared file of the task (`Mount::shared_file`). The path
    /// includes the project's name.
    #[n(25)]
    FileWritten(#[n(0)] String),
    /// Sent in place of `Up` while the task is still taking over the files of its predecessor or of
    /// merged volumes. Also sent for a task that was found dead; its end is reported when the
    /// runner has cleaned up.
    #[n(22)]
    Building,
    /// The task's first process has exited. `Ended` or `Failed` follows after the cleanup, which
    /// can take seconds on a busy disk. If the program exits at once, this may come before `Up`.
    /// Only the connection that has started the task gets this event.
    #[n(23)]
    Exiting,
    /// The process has started on a new volume. The runtime reports this before `Up`, also to each
    /// new daemon, and again when the process has written to the volume. `TaskCall::EndFirstStart`
    /// ends these reports.
    #[n(30)]
    NewVolume(#[n(0)] NewVolumeUse),
    /// The imports that the task's last process has begun, or has found in its volumes at its
    /// start. The runtime reports them before `Up` and before the task's end, whenever they change,
    /// and to each new daemon.
    #[n(31)]
    Imports(#[n(0)] ImportsByVolume),
    /// The task's image exposes a port. The daemon's driver reports this before it starts a task
    /// whose restart policy is `auto`.
    #[n(32)]
    ExposesPort,
}

/// Requests to the runtime driver. Except for `Pause`, `Forget`, `Secrets`, `Lease`,
/// `AcceptErrors` and `EndFirstStart`, the driver answers each request with at least one `TaskEvent`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TaskCall {
    /// Start the task. Any earlier process has ended. Answered by `NotStarted`, or by `Up` and
    /// eventually `Ended` or `Failed`.
    #[n(0)]
    Start {
        #[n(0)]
        order: Box<TaskOrder>,
        #[n(1)]
        restarts: u32,
        /// All secrets that `order.spec` names. They are not part of the order, because the runtime
        /// writes the order to the disk.
        #[n(2)]
        secrets: TaskSecrets,
    },
    /// Send `signal` to the task and wait until all its processes have ended. Kill any that remain
    /// after `timeout_ms`. `Ended` follows.
    #[n(1)]
    Stop {
        #[n(0)]
        number: TaskNumber,
        #[n(1)]
        signal: u32,
        #[n(2)]
        timeout_ms: u64,
        /// If set, the task is stopped because it has failed for this reason, and `Failed` follows
        /// instead of `Ended`.
        #[n(3)]
        failure: Option<String>,
        /// Before sending the signal, wait until the task's callers have closed their connections.
        /// This wait lasts at most `timeout_ms`, which is counted separately from the wait after
        /// the signal.
        #[n(4)]
        #[cbor(default)]
        drains: bool,
        /// Makes the drain short: it lasts at most this long, and ignores idle connections.
        #[n(5)]
        short_drain_ms: Option<u64>,
    },
    /// Pause the task's processes, or let them continue.
    #[n(2)]
    Pause {
        #[n(0)]
        number: TaskNumber,
        #[n(1)]
        on: bool,
    },
    /// The task has ended and is not wanted: delete its record and, later, its log.
    #[n(3)]
    Forget {
        #[n(0)]
        number: TaskNumber,
    },
    /// Fetch the task's images, unless the node has them. `Fetched` or `NotFetched` follows.
    #[n(4)]
    Fetch {
        #[n(0)]
        number: TaskNumber,
        #[n(1)]
        image: Image,
        /// The login for the image's registry (`SecretValue::as_login`), if there is one.
        #[n(2)]
        login: Option<SecretValue>,
        /// The images that hold the task's local files, which come from the folder of cluster.js.
        #[n(3)]
        files: Vec<Image>,
    },
    /// Fetch an image that the next version of the task's service needs. `Next` follows.
    #[n(5)]
    FetchNext {
        #[n(0)]
        next: NextImage,
        /// See `Fetch`.
        #[n(1)]
        login: Option<SecretValue>,
    },
    /// The secrets of a running task: see `TaskEvent::LacksSecrets`.
    #[n(6)]
    Secrets {
        #[n(0)]
        number: TaskNumber,
        #[n(1)]
        secrets: TaskSecrets,
    },
    /// Send these requests to a running task, once each. `Probed` follows, unless the task is
    /// stopped or the runtime restarts first.
    #[n(31)]
    Probe {
        #[n(0)]
        number: TaskNumber,
        #[n(1)]
        request: Box<BaselineRequest>,
    },
    /// From now on, a server error at this port counts as the task's first response. Only a runtime
    /// that has reported `TaskEvent::ServerError` gets this call.
    #[n(32)]
    AcceptErrors {
        #[n(0)]
        number: TaskNumber,
        #[n(1)]
        port: u16,
    },
    /// Renew the leases of all tasks (`model::volumes::lease`). The new leases begin at `since_ms`.
    /// If a task's lease has expired, the runtime kills the task and refuses to start it.
    #[n(11)]
    Lease {
        /// On the daemon's monotonic clock. The daemon converts it to CLOCK_BOOTTIME for the
        /// runner.
        #[n(0)]
        since_ms: u64,
    },
    /// The task's first start is over. Only a runtime that has reported `TaskEvent::NewVolume` gets
    /// this call.
    #[n(30)]
    EndFirstStart {
        #[n(0)]
        number: TaskNumber,
    },
}
