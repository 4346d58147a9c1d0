//! The ways in which a cluster differs from its desired state, as `disco status` lists them. Nodes
//! are given by their names.

use super::{
    base::{
        codes::coded,
        units::{rough, size, utc},
    },
    volumes::copy_record::restore_command,
};
use alloc::{format, string::String, vec::Vec};
use core::fmt;

coded! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Problem {
        NoLeader = "no_leader" { why: String },
        /// `copied_volume` is on the node, and has a backup elsewhere. `kept_because`: why its
        /// machine is not replaced.
        NodeLost = "node_lost" { node: String, why: String, copied_volume: Option<String>, copy_age_ms: Option<u64>, kept_because: Option<String> },
        NodeUnreachable = "node_unreachable" { node: String, leader: String, address: String },
        NodeAddressWrong = "node_address_wrong" { node: String, leader: String, address: String },
        NodeLosesLargePackets = "node_loses_large_packets" { node: String, leader: String, address: String },
        LeaderUnreachable = "leader_unreachable" { node: String, leader: String, address: String },
        NodeCutOff = "node_cut_off" { node: String, address: String, peers: Vec<String> },
        NodeOutdated = "node_outdated" { node: String },
        NodeRunsTwice = "node_runs_twice" { node: String, addresses: Vec<String> },
        NodeHasOldData = "node_has_old_data" { node: String },
        NodeLabelsRefused = "node_labels_refused" { node: String, why: String },
        NodeClockWrong = "node_clock_wrong" { node: String, ahead_ms: i64 },
        /// `disk`: a folder on it, or a volume. An earlier release does not say.
        NodeDiskFull = "node_disk_full" { node: String, free: u64, disk: Option<String> },
        NodeInodesFull = "node_inodes_full" { node: String, disk: String },
        /// `killed`: the tasks that have lately lost processes. `largest`: tasks with their sizes.
        /// `is_share`: the tasks have used up what the node lends them. `by_others`: programs
        /// outside of the cluster have most of the memory.
        NodeOutOfMemory = "node_out_of_memory" { node: String, available: u64, is_stalling: bool, is_share: bool, by_others: bool, killed: Vec<String>, largest: Vec<String> },
        /// The task has reached its own limit.
        TaskOutOfMemory = "task_out_of_memory" { service: String, task: String, node: String, limit: Option<u64> },
        NodeDiskFails = "node_disk_fails" { node: String, disk: String, why: String },
        NodeProcessFails = "node_process_fails" { node: String, process: String, why: String },
        NodePortClosed = "node_port_closed" { node: String, why: String },
        PortInUse = "public_port_in_use" { node: String, service: String, port: u64, udp: bool, only_ipv6: bool, holder: String, has_task: bool },
        NodeStoreDamaged = "node_store_damaged" { node: String, why: String },
        StartFails = "start_fails" { node: String, service: String, why: String },
        NodeShareFull = "node_share_full" { node: String, disk: u64 },
        NodeDiskSlow = "node_disk_slow" { node: String, took_ms: u64, max_ms: u64 },
        NodeNetworkFails = "node_network_fails" { node: String, why: String },
        SecondWriter = "second_writer" { node: String, service: String, path: String, other: String },
        /// The stack moves from or to Docker, or that command was interrupted.
        MoveUnfinished = "move_unfinished" { stack: String },
        DockerRunsStack = "docker_runs_stack" { node: String, stack: String },
        DockerSilent = "docker_silent" { node: String, socket: String, why: String },
        DockerContainerUnreachable = "docker_container_unreachable" { service: String, container: String, why: String },
        ConnectionTableFull = "connection_table_full" { node: String, max: u64 },
        ProxyFull = "proxy_full" { node: String, max: u64 },
        LogsNotSent = "logs_not_sent" { node: String, service: String, why: String },
        LogsDropped = "logs_dropped" { node: String, service: String, bytes: u64 },
        /// Without `service`, the callers are visitors.
        LinkFull = "link_full" { node: String, service: Option<String>, target: String, max: u64 },
        VisitorMemoryFull = "visitor_memory_full" { node: String },
        VisitorFilesFull = "visitor_files_full" { node: String },
        VisitorShareFull = "visitor_share_full" { node: String, service: String },
        VisitorAddressFull = "visitor_address_full" { node: String, address: String },
        NodeInNetworkRange = "node_in_network_range" { node: String, address: String, range: String },
        NetworkRangeFull = "network_range_full" { range: String },
        PortAddressMissing = "port_address_missing" { service: String, port: u64, address: String },
        WritesLost = "writes_lost" { node: String, index: u64 },
        StateDiffers = "state_differs" { node: String, leader: String },
        StateSetAside = "state_set_aside" { node: String, folder: String },
        WritesSetAside = "writes_set_aside" { node: String, folder: String },
        SecondLeader = "second_leader" { node: String },
        TooFewNodes = "too_few_nodes" { alive: u32, min_nodes: u32, below_min: String },
        InstancesFail = "instances_fail" { instances: Vec<String>, why: String },
        MachinesKeepData = "machines_keep_data" { wanted: u32, reasons: Vec<String> },
        MachinesKeepZones = "machines_keep_zones" { wanted: u32 },
        MachineNotJoined = "machine_not_joined" { instance: String },
        NodesAtMax = "nodes_at_max" { service: String, max: u32 },
        ReplicasAtMax = "replicas_at_max" { service: String, max: u32 },
        LoadUnknown = "load_unknown" { service: String, node: String },
        LaunchHeldBack = "launch_held_back" { missing: usize, wanted: u32, why: String },
        LaunchRefused = "launch_refused" { missing: usize, wanted: u32, why: String },
        PublicAddressFails = "public_address_fails" { why: String },
        CaRotating = "ca_rotating" { stage: String, waits_for: Vec<String> },
        UpdateStopped = "update_stopped" { service: String, version: u64, why: String },
        UpdateWentBack = "update_went_back" { service: String, why: String },
        /// `version` and `in_force` are numbers of `disco history`. `is_whole`: no service has
        /// stayed on its new image.
        VersionFailed = "version_failed" { project: String, version: u32, in_force: u32, why: String, is_whole: bool },
        /// `snapshots`: the backup from before the update for each of `volumes`, if all have one.
        /// `version`: the one to return to.
        RollbackWaits = "rollback_waits" { service: String, volumes: Vec<String>, snapshots: Vec<String>, version: Option<u32> },
        UpdateWaits = "update_waits" { service: String, version: u64, why: String },
        /// `is_final`: a task has failed, and is not started again.
        TasksMissing = "tasks_missing" { service: String, up: usize, desired: u32, why: Option<String>, is_final: bool },
        /// `reason`: that of its condition.
        ServiceNotReady = "service_not_ready" { service: String, reason: String, why: String },
        ServiceWaitsForVolume = "service_waits_for_volume" { service: String, why: String },
        FolderSplit = "folder_split" { service: String, path: String, nodes: Vec<String> },
        FolderIncomplete = "folder_incomplete" { service: String, path: String, node: String },
        FilesHeldBack = "files_held_back" { service: String, path: String, files: String },
        TaskTroubled = "task_troubled" { service: String, task: String, why: String },
        RunWaits = "run_waits" { service: String, due_ms: u64, why: String },
        RunFailed = "run_failed" { service: String, why: String },
        DiskOnLostNode = "disk_on_lost_node" { volume: String, node: String },
        DisksInTwoZones = "disks_in_two_zones" { volume: String, volumes: Vec<String>, zones: Vec<String> },
        DiskHasNoNode = "disk_has_no_node" { volume: String, why: String, nodes: u32 },
        DiskNotDeleted = "disk_not_deleted" { volume: String, why: String },
        DiskNotCreated = "disk_not_created" { volume: String, took_ms: u64, why: Option<String> },
        DiskNotAttached = "disk_not_attached" { volume: String, name: String, node: String, took_ms: u64, why: Option<String> },
        DiskNotDetached = "disk_not_detached" { volume: String, node: String, took_ms: u64, why: Option<String>, is_off: bool },
        DiskStray = "disk_stray" { disk: String },
        /// Without `age_ms`, the volume has no backup.
        CopyOverdue = "copy_overdue" { volume: String, age_ms: Option<u64>, why: Option<String> },
        /// `snapshot` is the last backup that has the data.
        VolumeShrunk = "volume_shrunk" { volume: String, bytes: u64, had_bytes: u64, snapshot: String },
        /// `on_loss` has replaced the volume with a backup. `newer`: the given-up volume with the
        /// later writes, while its node is a member.
        VolumeWritesDropped = "volume_writes_dropped" { volume: String, copy_age_ms: u64, newer: Option<String> },
        /// A volume with `mirrors` is whole on one node only.
        VolumeAlone = "volume_alone" { volume: String, why: String },
        /// A volume and its mirror differ, or cannot be compared.
        VolumeDiffers = "volume_differs" { volume: String, why: String },
        /// No node may write to a volume with `mirrors`.
        VolumeWaits = "volume_waits" { volume: String, why: String },
        VolumeLacksFailover = "volume_lacks_failover" { volume: String, why: String },
        BucketKeyMissing = "bucket_key_missing" { bucket: String, why: String },
        BackupFails = "backup_fails" { bucket: String, why: String },
        BackupToFolderFails = "backup_to_folder_fails" { folder: String, node: String, why: String },
        /// `needs_file`: no place gets the cluster backup.
        BackupKeysNotSaved = "backup_keys_not_saved" { volumes: String, needs_file: bool },
        CertificateFails = "certificate_fails" { name: String, why: String },
        DnsFails = "dns_fails" { name: String, why: String },
        DnsNeedsAddress = "dns_needs_address" { node: String },
        /// `project` is `/` for the first one.
        ScriptFailed = "script_failed" { project: String, why: String },
        /// An earlier release has put `[object Object]` into this option, like `env.URL`.
        SecretNotFilled = "secret_not_filled" { service: String, option: String },
        GitFails = "git_fails" { project: String, git: String, why: String },
        DeployFailed = "deploy_failed" { project: String, commit: String, why: String },
        PreviewsRefused = "previews_refused" { project: String, branches: String, why: String },
        NoticesFail = "notices_fail" { url: String, why: String },
        HeartbeatFails = "heartbeat_fails" { url: String, why: String },
        /// An item that a restored cluster lacks. `reason`: that of the `services` that wait for it.
        Restoring = "restoring" { reason: String, name: String, services: Vec<String>, why: String },
    }
}

use Problem::*;

const MOVE_AWAY: &str = "`disco node drain NODE --volumes` moves a node's volumes and backups away";

/// The way out for a node whose store or keys are damaged.
pub const JOIN_AGAIN: &str = "move the data dir aside and keep it, because it may have volumes. \
                              Then remove this node with `disco node rm`, and let it join again \
                              with an empty data dir. If it was the only manager, the cluster \
                              needs `disco restore`";

impl Problem {
    pub fn set_aside(node: String, had_writes: bool) -> Problem {
        let folder = super::cluster::state_comparison::SET_ASIDE.into();
        if had_writes {
            Problem::WritesSetAside { node, folder }
        } else {
            Problem::StateSetAside { node, folder }
        }
    }

    /// The volume whose disk cannot be used. A given-up or arriving volume is `NAME.NUMBER`.
    pub fn volume_of_disk(&self) -> Option<&str> {
        match self {
            DiskOnLostNode { volume, .. }
            | DisksInTwoZones { volume, .. }
            | DiskHasNoNode { volume, .. }
            | DiskNotDeleted { volume, .. }
            | DiskNotCreated { volume, .. }
            | DiskNotAttached { volume, .. }
            | DiskNotDetached { volume, .. } => Some(volume),
            _ => None,
        }
    }

    /// The subject, like `node n2 lost`. It stays the same until the problem ends. The replicated
    /// state remembers posted problems by it, so it must not change.
    pub fn about(&self) -> String {
        match self {
            NoLeader { .. } => "leader".into(),
            NodeLost { node, .. } => format!("node {node} lost"),
            NodeUnreachable { node, .. }
            | NodeAddressWrong { node, .. }
            | NodeLosesLargePackets { node, .. }
            | LeaderUnreachable { node, .. } => {
                format!("node {node} unreachable")
            }
            NodeCutOff { node, .. } => format!("node {node} cut off"),
            NodeOutdated { node } => format!("program of {node}"),
            NodeRunsTwice { node, .. } => format!("node {node} twice"),
            NodeHasOldData { node } => format!("old data of {node}"),
            NodeLabelsRefused { node, .. } => format!("labels of {node}"),
            NodeClockWrong { node, .. } => format!("clock of {node}"),
            NodeDiskFull { node, disk: None, .. } => format!("disk of {node}"),
            NodeDiskFull { node, disk: Some(disk), .. } => format!("disk of {node} with {disk}"),
            NodeInodesFull { node, disk } => format!("inodes of {node} with {disk}"),
            NodeOutOfMemory { node, .. } => format!("memory of {node}"),
            TaskOutOfMemory { service, node, .. } => format!("memory of {service} on {node}"),
            NodeDiskFails { node, disk, .. } => format!("writes to {disk} on {node}"),
            NodeProcessFails { node, process, .. } => format!("{process} of {node}"),
            NodePortClosed { node, why } => format!("port of {node}: {why}"),
            PortInUse { node, service, port, .. } => format!("port {port} of {service} on {node}"),
            NodeStoreDamaged { node, .. } => format!("store of {node}"),
            StartFails { node, service, .. } => format!("service {service} on {node}"),
            NodeShareFull { node, .. } => format!("share of {node}"),
            NodeDiskSlow { node, .. } => format!("slow disk of {node}"),
            NodeNetworkFails { node, .. } => format!("network of {node}"),
            SecondWriter { node, service, path, .. } => format!("{path} of {service} on {node}"),
            MoveUnfinished { stack } => format!("move of {stack}"),
            DockerRunsStack { stack, .. } => format!("{stack} in Docker"),
            DockerSilent { node, .. } => format!("Docker of {node}"),
            DockerContainerUnreachable { service, .. } => format!("container of {service}"),
            ConnectionTableFull { node, .. } => format!("connections of {node}"),
            ProxyFull { node, .. } => format!("proxy of {node}"),
            LogsNotSent { node, service, .. } => format!("logs of {service} on {node}"),
            LogsDropped { node, service, .. } => format!("dropped logs of {service} on {node}"),
            LinkFull { node, service, target, .. } => format!(
                "link {} to {target} on {node}",
                service.as_deref().unwrap_or("of visitors")
            ),
            VisitorMemoryFull { node } => format!("memory for visitors of {node}"),
            VisitorFilesFull { node } => format!("files for visitors of {node}"),
            VisitorShareFull { node, service } => format!("visitors of {service} on {node}"),
            VisitorAddressFull { node, .. } => format!("visitors from one address on {node}"),
            NodeInNetworkRange { node, .. } => format!("address of {node}"),
            NetworkRangeFull { .. } => "network range".into(),
            PortAddressMissing { service, port, address } => {
                format!("port {port} of {service} at {address}")
            }
            WritesLost { .. } => "lost writes".into(),
            StateDiffers { node, .. } => format!("state of {node}"),
            StateSetAside { node, .. } | WritesSetAside { node, .. } => {
                format!("former state of {node}")
            }
            SecondLeader { node } => format!("second leader {node}"),
            TooFewNodes { .. } => "min_nodes".into(),
            InstancesFail { why, .. } => format!("instances: {why}"),
            MachinesKeepData { .. }
            | MachinesKeepZones { .. }
            | LaunchHeldBack { .. }
            | LaunchRefused { .. } => "machines".into(),
            MachineNotJoined { .. } => "new machines".into(),
            NodesAtMax { .. } => "nodes at max".into(),
            ReplicasAtMax { service, .. } => format!("service {service} at max"),
            LoadUnknown { service, .. } => format!("service {service} load"),
            PublicAddressFails { .. } => "public address".into(),
            CaRotating { .. } => "ca".into(),
            UpdateStopped { service, .. } | UpdateWentBack { service, .. } => {
                format!("service {service} update")
            }
            VersionFailed { project, version, .. } => {
                format!("version {version}{}", of_project(project))
            }
            RollbackWaits { service, .. } => format!("service {service} rollback"),
            UpdateWaits { service, .. } | RunWaits { service, .. } => {
                format!("service {service} waits")
            }
            TasksMissing { service, .. } => format!("service {service} tasks"),
            ServiceNotReady { service, .. } => format!("service {service}"),
            ServiceWaitsForVolume { service, .. } => format!("service {service} data"),
            FolderSplit { service, path, .. } => format!("service {service} folder {path}"),
            FolderIncomplete { service, path, node } => {
                format!("service {service} folder {path} on {node}")
            }
            FilesHeldBack { service, .. } => format!("service {service} files"),
            TaskTroubled { service, .. } => format!("service {service} output"),
            RunFailed { service, .. } => format!("service {service} run"),
            DiskOnLostNode { volume, .. }
            | DisksInTwoZones { volume, .. }
            | DiskHasNoNode { volume, .. }
            | DiskNotDeleted { volume, .. }
            | DiskNotCreated { volume, .. }
            | DiskNotAttached { volume, .. }
            | DiskNotDetached { volume, .. } => format!("disk of {volume}"),
            DiskStray { disk } => format!("disk {disk}"),
            CopyOverdue { volume, .. } => format!("copies of {volume}"),
            VolumeShrunk { volume, .. } => format!("data of {volume}"),
            VolumeWritesDropped { volume, .. } => format!("writes to {volume}"),
            VolumeAlone { volume, .. }
            | VolumeDiffers { volume, .. }
            | VolumeWaits { volume, .. }
            | VolumeLacksFailover { volume, .. } => format!("mirror of {volume}"),
            BucketKeyMissing { bucket, .. } => format!("copies to s3://{bucket}"),
            BackupFails { .. } => "backup".into(),
            BackupToFolderFails { folder, node, .. } => format!("backup in {folder} on {node}"),
            BackupKeysNotSaved { .. } => "keys of backups".into(),
            CertificateFails { name, .. } => format!("certificate for {name}"),
            DnsFails { name, .. } => format!("dns of {name}"),
            DnsNeedsAddress { node } => format!("dns of node {node}"),
            ScriptFailed { project, .. } => format!("script{}", of_project(project)),
            SecretNotFilled { service, .. } => format!("secret of {service}"),
            GitFails { project, .. } => format!("git of {project}"),
            DeployFailed { project, commit, .. } => format!("commit {commit:.12} of {project}"),
            PreviewsRefused { project, .. } => format!("previews of {project}"),
            NoticesFail { .. } => "notices".into(),
            HeartbeatFails { .. } => "heartbeat".into(),
            Restoring { reason, name, .. } => format!("restoring {reason} {name}"),
        }
    }
}

/// One sentence for people.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(volume) = self.volume_of_disk() {
            write!(f, "the disk of volume {volume} ")?;
        }
        let because =
            |why: &Option<String>| why.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        let after = |ms: &u64, why: &Option<String>| {
            format!("after {}: {}", rough(*ms), why.as_deref().unwrap_or("no answer yet"))
        };
        let terminate = |node: &str| {
            format!("`disco node rm {node}` terminates the machine, which frees the disk")
        };
        let restore = |volume: &str| {
            format!(
                "`disco volume restore {volume} --to NODE` restores the newest backup in another \
                 zone"
            )
        };
        match self {
            NoLeader { why } => f.write_str(why),
            NodeLost { node, why, copied_volume, copy_age_ms, kept_because } => {
                write!(f, "node {node} is lost: {why}")?;
                if let Some((name, age)) = copied_volume.as_ref().zip(copy_age_ms.map(rough)) {
                    write!(
                        f,
                        "; its services may still run and write there. Only if its machine is off \
                         and will not return, `disco node restore {node}` continues with the \
                         newest backups; that of volume {name} is {age} old"
                    )?;
                }
                kept_because
                    .iter()
                    .try_for_each(|why| write!(f, "; its machine is not replaced, because {why}"))
            }
            NodeUnreachable { node: to, leader: from, address }
            | LeaderUnreachable { node: from, leader: to, address } => {
                write!(
                    f,
                    "{from} cannot reach {to} at {address}: is the port open, and is that the \
                     address of {to}?"
                )?;
                let is_node = matches!(self, NodeUnreachable { .. });
                if is_node {
                    write!(
                        f,
                        " Behind a router, `disco node demote {to}` makes it a worker for good"
                    )
                } else {
                    Ok(())
                }
            }
            NodeCutOff { node, address, peers } => write!(
                f,
                "{} cannot reach {node} at {address}, although the leader can: open that TCP port \
                 for all nodes, in the firewalls of the servers and of their provider",
                peers.join(", ")
            ),
            NodeAddressWrong { node, leader, address } => {
                write!(
                    f,
                    "{leader} cannot reach {node} at {address}: something else answers there; set \
                     `advertise` in the disco.toml of {node}"
                )
            }
            NodeLosesLargePackets { node, leader, address } => write!(
                f,
                "large packets do not get through from {leader} to {node} at {address}, but small \
                 ones do: lower the MTU of the network interfaces, or let the firewall pass ICMP"
            ),
            NodeOutdated { node } => {
                write!(
                    f,
                    "node {node} runs an older program than the cluster, so it cannot be a \
                     manager: run `disco upgrade`"
                )
            }
            NodeRunsTwice { node, addresses } => write!(
                f,
                "node {node} runs twice, at {}, because its data folder was copied: stop the \
                 copy, delete its data folder, and let it join with a token",
                addresses.join(" and at ")
            ),
            NodeHasOldData { node } => {
                write!(
                    f,
                    "node {node} came back with an old copy of its data folder: wait until the \
                     leader has sent it the log"
                )
            }
            NodeLabelsRefused { node, why } => {
                write!(f, "node {node} keeps its former labels: {why}")
            }
            NodeShareFull { node, disk } => {
                let remedy =
                    "raise `disk` in its disco.toml, or remove services or volumes from it";
                write!(
                    f,
                    "node {node} runs no tasks, because its files take more than its share of {}: \
                     {remedy}",
                    crate::base::units::size(*disk)
                )
            }
            NodeClockWrong { node, ahead_ms } => {
                let wrong = rough(ahead_ms.unsigned_abs());
                let direction = if *ahead_ms > 0 { "ahead" } else { "behind" };
                write!(
                    f,
                    "the clock of node {node} is {wrong} {direction}: correct it, or let the \
                     machine use a time server"
                )
            }
            NodeDiskFull { node, free, disk: Some(volume) } if !volume.starts_with('/') => {
                write!(
                    f,
                    "volume {volume} on node {node} is almost full ({} free): raise its size, or \
                     let its service delete data",
                    size(*free)
                )
            }
            NodeDiskFull { node, free, disk } => {
                let with = disk.as_ref().map(|path| format!(" with {path}")).unwrap_or_default();
                let free = size(*free);
                write!(
                    f,
                    "the disk of node {node}{with} is almost full ({free} free): `disco node df \
                     {node}` shows what takes the space"
                )
            }
            NodeInodesFull { node, disk } => {
                write!(
                    f,
                    "the disk of node {node} with {disk} has almost no inodes left: `disco node \
                     df {node}` shows what has many files"
                )
            }
            NodeOutOfMemory {
                node,
                available,
                is_stalling,
                is_share,
                by_others,
                killed,
                largest,
            } => {
                let left = size(*available);
                match (is_stalling, is_share) {
                    (true, _) => write!(f, "node {node} stalls for lack of memory ({left} left)")?,
                    (false, true) => write!(f, "node {node} has used up its share of memory")?,
                    (false, false) => write!(f, "node {node} has run out of memory")?,
                }
                if !killed.is_empty() {
                    write!(f, ", which has killed processes of {}", killed.join(", "))?;
                }
                if !largest.is_empty() {
                    write!(f, "; its largest tasks are {}", largest.join(", "))?;
                }
                if *by_others {
                    return write!(f, "; other programs take most of it: `top` there shows them");
                }
                let more = if *is_share {
                    "raise `memory` in its disco.toml"
                } else {
                    "add memory or swap (see `disco doctor`)"
                };
                write!(
                    f,
                    ": limit the largest task with `memory` (Compose: `mem_limit`), run less \
                     there, or {more}"
                )
            }
            TaskOutOfMemory { task, node, limit, .. } => {
                let of = limit.map(|bytes| format!(" of {}", size(bytes))).unwrap_or_default();
                write!(
                    f,
                    "task {task} on {node} has reached its memory limit{of}, which has killed \
                     processes of it: fix the leak if it has one, or else raise `memory` (Compose: \
                     `mem_limit`)"
                )
            }
            NodeDiskFails { node, disk, why } => write!(
                f,
                "node {node} cannot write to the disk with {disk}: {why}; `dmesg` there has the \
                 cause. Repair the file system, and reboot"
            ),
            NodeProcessFails { node, process, why } => {
                write!(
                    f,
                    "`discod {process}` on node {node} {why}: if this lasts, see `journalctl -u \
                     disco -u disco-runner` there"
                )
            }
            NodePortClosed { node, why } => {
                write!(f, "node {node} {why}: free the port there, and the node opens it by itself")
            }
            PortInUse { node, service, port, udp, only_ipv6, holder, has_task } => {
                let udp = if *udp { "/udp" } else { "" };
                let family = if *only_ipv6 { " for IPv6" } else { "" };
                let or_host = if *has_task {
                    ""
                } else {
                    "; `mode: \"host\"` opens it only on the service's nodes"
                };
                write!(
                    f,
                    "node {node} leaves port {port}{udp} of {service} closed{family}, because \
                     {holder} uses it: choose another port, or free it and run `disco \
                     apply`{or_host}"
                )
            }
            NodeStoreDamaged { node, why } => {
                write!(
                    f,
                    "node {node} only keeps its tasks running, because {why}. Do not use an older \
                     copy of the store: {JOIN_AGAIN}"
                )
            }
            StartFails { node, service, why } => {
                write!(
                    f,
                    "node {node} cannot start service {service}: {why}; its tasks prefer other \
                     nodes for ten minutes"
                )
            }
            NodeDiskSlow { node, took_ms, max_ms } => {
                let [took, max] = [took_ms, max_ms].map(|ms| *ms as f64 / 1000.0);
                write!(
                    f,
                    "the disk of node {node} takes {took:.1} s for a write; elections need less \
                     than {max:.1} s"
                )
            }
            NodeNetworkFails { node, why } => {
                write!(f, "node {node} cannot set up the network of its containers: {why}")
            }
            SecondWriter { node, service, path, other } => write!(
                f,
                "service {service} and {other} both write to {path} on {node}, which can destroy \
                 the data: end one of them, or allow it with the option `other_writers`"
            ),
            MoveUnfinished { stack } => write!(
                f,
                "the move of {stack} is not finished, so it may run nowhere: `disco up \
                 --from-docker` runs it here, and `disco down --to-docker` in Docker"
            ),
            DockerRunsStack { node, stack } => write!(
                f,
                "Docker on {node} runs {stack} again, with the volumes of the day of its move: run \
                 `docker compose stop` there, or go back with `disco down --to-docker`"
            ),
            DockerSilent { node, socket, why } => {
                write!(f, "node {node} gets no list of containers from Docker at {socket}: {why}")
            }
            DockerContainerUnreachable { service, container, why } => {
                write!(f, "service {service} does not reach Docker's container {container}: {why}")
            }
            ConnectionTableFull { node, max } => write!(
                f,
                "node {node} drops new connections, because its kernel tracks at most {max}: \
                 raise the sysctl net.netfilter.nf_conntrack_max there, or let programs reuse \
                 their connections"
            ),
            VisitorMemoryFull { node } => {
                write!(
                    f,
                    "node {node} refuses clients, because they take half of its memory: give it \
                     more, or add nodes"
                )
            }
            VisitorFilesFull { node } => {
                write!(
                    f,
                    "node {node} refuses clients, because it may open no more files: raise \
                     `LimitNOFILE` or `ulimit -Hn` there"
                )
            }
            VisitorShareFull { node, service } => {
                write!(
                    f,
                    "node {node} refuses clients of {service}, to keep room for other services: \
                     give it more memory, or add nodes"
                )
            }
            VisitorAddressFull { node, address } => {
                write!(
                    f,
                    "node {node} refuses further connections from {address}: if that is your \
                     proxy, add it to `trusted_proxies`"
                )
            }
            ProxyFull { node, max } => {
                write!(
                    f,
                    "node {node} refuses connections, because its proxy carries at most {max}: \
                     `disco link ls` shows who has them"
                )
            }
            LogsNotSent { node, service, why } => {
                write!(f, "node {node} cannot send the output of {service} to its `logs.to`: {why}")
            }
            LogsDropped { node, service, bytes } => {
                write!(
                    f,
                    "node {node} has dropped {bytes} bytes of the output of {service}, which its \
                     `logs.to` did not take"
                )
            }
            LinkFull { node, service, target, max } => write!(
                f,
                "node {node} refuses connections from {} to {target}, because its proxy carries \
                 at most {max} for one link: close idle connections, or spread the callers over \
                 more nodes",
                service.as_deref().unwrap_or("visitors")
            ),
            NodeInNetworkRange { node, address, range } => write!(
                f,
                "node {node} is at {address}, inside the cluster's own range {range}, so \
                 containers cannot reach the machines of its network: set another `network_range` \
                 in cluster.js, which restarts the containers"
            ),
            NetworkRangeFull { range } => {
                write!(
                    f,
                    "no address is free in {range}: remove services, or lost nodes (`disco node \
                     rm`), whose tasks keep theirs"
                )
            }
            PortAddressMissing { service, port, address } => {
                write!(
                    f,
                    "port {port} of {service} is open nowhere, because no node has the address \
                     {address}: name another one, or none"
                )
            }
            WritesLost { node, index } => write!(
                f,
                "writes are lost: node {node} has seen log entry {index}, but the managers came \
                 back with older data. Remove other managers that have newer data with `disco \
                 node rm`, restart discod on the workers, and apply your changes again"
            ),
            StateDiffers { node, leader } => write!(
                f,
                "the state of node {node} differs from that of the leader {leader}, and the \
                 majority's will count. If this lasts, start the other managers; if they are \
                 gone, stop the one with the wrong data, and run `disco recover`"
            ),
            StateSetAside { node, folder } => write!(
                f,
                "node {node} had another state than the other managers. Its former data is in \
                 `{folder}` in its data folder. If this happens again, replace the machine"
            ),
            WritesSetAside { node, folder } => write!(
                f,
                "node {node} had writes that the cluster lost when managers came back with old \
                 data. Its former data is in `{folder}` in its data folder. Apply your last \
                 changes again"
            ),
            SecondLeader { node } => write!(
                f,
                "node {node} leads a second cluster with the same name, because managers came \
                 back with old data: stop the managers of one of the two, and remove them from \
                 the other with `disco node rm`"
            ),
            TooFewNodes { alive, min_nodes, below_min } => {
                let nodes = if *alive == 1 { "node is" } else { "nodes are" };
                write!(f, "only {alive} {nodes} alive, but `min_nodes` is {min_nodes}: ")?;
                match below_min.as_str() {
                    "stop" => write!(f, "services are stopped until {min_nodes} nodes are alive"),
                    "pause" => write!(f, "services are paused until {min_nodes} nodes are alive"),
                    _ => f.write_str("services keep running"),
                }
            }
            InstancesFail { instances, why } => {
                write!(f, "instance {}: {why}", instances.join(", "))
            }
            MachinesKeepData { wanted, reasons } => {
                write!(
                    f,
                    "{} machines stay, although {wanted} are wanted: {}; {MOVE_AWAY}",
                    reasons.len(),
                    reasons.join("; ")
                )
            }
            NodesAtMax { service, max } => {
                write!(f, "tasks of {service} need a further machine, but `nodes.max` is {max}")
            }
            ReplicasAtMax { service, max } => write!(
                f,
                "the load of service {service} needs more tasks, but `replicas.max` is {max}"
            ),
            LoadUnknown { service, node } => {
                write!(f, "cannot autoscale {service}: node {node} reports no load metrics")
            }
            MachinesKeepZones { wanted } => write!(
                f,
                "more than {wanted} machines stay, because each zone with a disk needs one; \
                 `disco volume restore NAME --to NODE` makes a disk in another zone"
            ),
            MachineNotJoined { instance } => write!(
                f,
                "machine {instance} did not join within {} minutes of its launch: read its boot \
                 log at the provider, and check that new machines can reach the managers",
                crate::base::limits::SETUP_MS_MAX / 60_000
            ),
            LaunchHeldBack { missing, wanted, why } => {
                write!(
                    f,
                    "{missing} of {wanted} nodes are missing, and no machine is launched for \
                     them: {why}"
                )
            }
            LaunchRefused { missing, wanted, why } => {
                write!(
                    f,
                    "{missing} of {wanted} nodes are missing, and the provider refuses to launch \
                     machines: {why}"
                )
            }
            PublicAddressFails { why } => {
                write!(f, "the cluster's public address might not lead to a node: {why}")
            }
            CaRotating { stage, waits_for } if waits_for.is_empty() => {
                write!(f, "the CA is being replaced ({stage}): run `disco ca rotate` to continue")
            }
            CaRotating { stage, waits_for } => write!(
                f,
                "the CA is being replaced ({stage}): waiting for {}",
                waits_for.join(", ")
            ),
            UpdateStopped { service, why, .. } => {
                write!(f, "service {service}: the update stopped: {why}")
            }
            UpdateWaits { service, why, .. } => {
                write!(f, "service {service} is not updated yet: {why}")
            }
            UpdateWentBack { service, why } => {
                write!(
                    f,
                    "service {service} went back: {why}; correct it, or accept this with `disco \
                     service restart {service}`"
                )
            }
            VersionFailed { project, version, in_force, why, is_whole } => {
                let of = of_project(project);
                write!(
                    f,
                    "version {version}{of} failed, so the cluster went back to version \
                     {in_force}: {why}; correct it and run `disco apply`"
                )?;
                if *is_whole {
                    write!(f, ", or accept this with {}", rollback_command(project, *in_force))
                } else {
                    Ok(())
                }
            }
            RollbackWaits { service, volumes, snapshots, version } => {
                write!(
                    f,
                    "service {service} does not go back, because its new image may have changed \
                     the data in {}. ",
                    volumes.join(", ")
                )?;
                let restores: Vec<String> = volumes
                    .iter()
                    .zip(snapshots)
                    .map(|(volume, snapshot)| restore_command(volume, snapshot))
                    .collect();
                if restores.is_empty() {
                    f.write_str("There is no backup from before the update. ")?;
                } else {
                    write!(
                        f,
                        "{} goes back with the backup from before the update, without later \
                         writes. ",
                        restores.join(" and ")
                    )?;
                }
                let project = service.split_once('/').map_or("/", |(project, _)| project);
                let command = version
                    .map_or(format!("`disco service rollback {service}`"), |number| {
                        rollback_command(project, number)
                    });
                write!(
                    f,
                    "{command} goes back on the data as it is, and `disco apply` goes forward"
                )
            }
            TasksMissing { service, up, desired, why, is_final } => {
                let stays = if *is_final {
                    "; it is not started again, because `restart` is \"never\""
                } else {
                    ""
                };
                write!(f, "service {service}: {up} of {desired} tasks run{}{stays}", because(why))
            }
            ServiceNotReady { service, why, .. } => {
                write!(f, "service {service} is not ready: {why}")
            }
            ServiceWaitsForVolume { service, why } => write!(f, "service {service} waits: {why}"),
            FolderSplit { service, path, nodes } => write!(
                f,
                "the replicas of {service} see different files in {path} on {}: stop the service, \
                 copy all files to one of these nodes, rename the folder on the others, and run \
                 `disco up -d --force-recreate`; if that is intended, set \
                 `place: {{ on_each_node: [\"{path}\"] }}`",
                nodes.join(" and ")
            ),
            FolderIncomplete { service, path, node } => write!(
                f,
                "service {service} may lack files: {path} on {node} is not known to match its \
                 original; copy the right folder over the other with its times and deletions, run \
                 `disco volume accept {path}` if this one is right, or set `place.on_each_node` if \
                 they are meant to differ"
            ),
            FilesHeldBack { service, path, files } => {
                write!(
                    f,
                    "service {service} lacks the changes in {path}: they would replace {files}; \
                     `disco apply` asks"
                )
            }
            TaskTroubled { task, why, .. } => write!(f, "task {task}: {why}"),
            RunWaits { service, due_ms, why } => {
                write!(f, "service {service}: the run of {} waits: {why}", utc(*due_ms))
            }
            RunFailed { service, why } => write!(f, "service {service}: {why}"),
            DiskOnLostNode { node, .. } => {
                write!(
                    f,
                    "stays on {node}, which is lost, until AWS reports its machine as stopped or \
                     terminated; {}",
                    terminate(node)
                )
            }
            DisksInTwoZones { volume, volumes, zones } => {
                let places: Vec<String> = volumes
                    .iter()
                    .zip(zones)
                    .map(|(volume, zone)| format!("{volume} in zone {zone}"))
                    .collect();
                write!(
                    f,
                    "has no node to go to: its services use {}; {}",
                    places.join(" together with "),
                    restore(volume)
                )
            }
            DiskHasNoNode { volume, why, nodes } => {
                write!(
                    f,
                    "has no node to go to: {why}; `disco scale {}` adds a machine, and {}",
                    nodes.saturating_add(1),
                    restore(volume)
                )
            }
            DiskNotDeleted { why, .. } => write!(f, "cannot be deleted: {why}"),
            DiskNotCreated { took_ms, why, .. } => {
                write!(f, "is not created {}; the cluster keeps trying", after(took_ms, why))
            }
            DiskNotAttached { name, node, took_ms, why, .. } => {
                write!(
                    f,
                    "is not attached to {node} {}; `disco volume move {name} NODE` tries another \
                     node",
                    after(took_ms, why)
                )
            }
            DiskNotDetached { node, took_ms, why, is_off, .. } => {
                let way_out =
                    if *is_off { "the cluster keeps trying".into() } else { terminate(node) };
                write!(f, "is not detached from {node} {}; {way_out}", after(took_ms, why))
            }
            DiskStray { disk } => write!(
                f,
                "disk {disk} costs money, but belongs to no volume: if you need none of its data, \
                 `aws ec2 delete-volume --volume-id {disk}` deletes it"
            ),
            CopyOverdue { volume, age_ms: Some(ms), why } => {
                write!(
                    f,
                    "the newest backup of volume {volume} is {} old{}",
                    rough(*ms),
                    because(why)
                )
            }
            CopyOverdue { volume, age_ms: None, why } => {
                write!(f, "volume {volume} has no backup{}", because(why))
            }
            VolumeShrunk { volume, bytes, had_bytes, snapshot } => write!(
                f,
                "volume {volume} has lost most of its data or files (its backup has {}, and had \
                 {}), so the older backups stay: if that is intended, as after a compaction, run \
                 `disco volume accept {volume}`; otherwise {} brings the data back",
                size(*bytes),
                size(*had_bytes),
                restore_command(volume, snapshot)
            ),
            VolumeWritesDropped { volume, copy_age_ms, newer } => {
                write!(
                    f,
                    "volume {volume} lacks acknowledged writes: `on_loss` has restored a backup \
                     that was {} old",
                    rough(*copy_age_ms)
                )?;
                if let Some(newer) = newer {
                    write!(f, ". The later writes are in {newer}, which `disco volume ls` shows")?;
                }
                write!(f, "; `disco volume accept --failover` says that you have seen this")
            }
            VolumeAlone { volume, why } => write!(f, "volume {volume} is on one node only: {why}"),
            VolumeDiffers { volume, why } => write!(f, "volume {volume} may be damaged: {why}"),
            VolumeWaits { volume, why } => write!(f, "volume {volume} takes no writes: {why}"),
            VolumeLacksFailover { volume, why } => {
                write!(f, "the mirror of volume {volume} could not take over: {why}")
            }
            BucketKeyMissing { bucket, why } => {
                write!(f, "backups to s3://{bucket} need a key: {why}")
            }
            BackupToFolderFails { folder, node, why } => {
                write!(f, "cannot store the cluster's backup in {folder} on {node}: {why}")
            }
            BackupKeysNotSaved { volumes, needs_file } => write!(
                f,
                "only this cluster has the keys to the backups of {volumes}: `disco backup{}` \
                 saves them under a passphrase",
                if *needs_file { " FILE" } else { "" }
            ),
            BackupFails { bucket, why } => {
                write!(f, "cannot store the cluster's backup in s3://{bucket}: {why}")
            }
            CertificateFails { name, why } => write!(f, "no new certificate for {name}: {why}"),
            DnsFails { name, why } if name.contains(':') => {
                write!(f, "cannot publish the managers at {name}: {why}")
            }
            DnsFails { name, why } => write!(f, "cannot set the DNS records of {name}: {why}"),
            DnsNeedsAddress { node } => write!(
                f,
                "the cluster sets no DNS records for node {node}: other nodes know it by a name, \
                 and a DNS record needs an IP address"
            ),
            ScriptFailed { project, why } => {
                write!(f, "the script{} failed: {why}", of_project(project))
            }
            SecretNotFilled { service, option } => write!(
                f,
                "service `{service}` has the text [object Object] in `{option}`, probably in place \
                 of a secret, so anybody can guess that password; change the password in the \
                 database to the secret's value too, then edit cluster.js and run `disco apply`"
            ),
            GitFails { project, git, why } => {
                write!(f, "project `{project}` gets no commits from {git}: {why}")
            }
            PreviewsRefused { project, branches, why } => {
                write!(f, "project `{project}` has no preview of {branches}: {why}")
            }
            DeployFailed { project, commit, why } => {
                write!(
                    f,
                    "commit {commit:.12} of project `{project}` failed: {why}; see `disco logs \
                     --build --project {project}`"
                )
            }
            Restoring { services, why, .. } if services.is_empty() => write!(f, "restoring: {why}"),
            Restoring { services, why, .. } => {
                write!(f, "restoring {}: {why}", services.join(", "))
            }
            HeartbeatFails { url, why } => write!(
                f,
                "cannot send the heartbeat to {url}: {why}; the URL is set by `heartbeat` in cluster.js"
            ),
            NoticesFail { url, why } => write!(
                f,
                "cannot post problems to {url}: {why}; the URL is set by `notify` in cluster.js"
            ),
        }
    }
}

fn rollback_command(project: &str, version: u32) -> String {
    let project = if project == "/" { String::new() } else { format!(" --project {project}") };
    format!("`disco apply --rollback {version}{project}`")
}

fn of_project(project: &str) -> String {
    if project == "/" { String::new() } else { format!(" of project {project}") }
}
