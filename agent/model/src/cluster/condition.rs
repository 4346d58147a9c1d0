//! The conditions that a node finds when it tests itself, such as a full disk, and reports to the
//! leader. The leader keeps them in memory, and not in the replicated log: a full disk may prevent
//! writes to that log, and must still show in the status.

use super::disk_space::ShortageReport;
use crate::{
    base::{digest::Digest, ids::NodeId, names::ProjectName},
    problem::Problem,
};
use alloc::{string::String, vec, vec::Vec};
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NodeCondition {
    /// The disk is almost out of bytes or inodes (`limits::DISK_FULL_PERCENT`).
    #[n(0)]
    DiskFull {
        #[n(0)]
        disk: NodeDisk,
        #[n(1)]
        free: u64,
        #[n(2)]
        lacks_inodes: bool,
    },
    /// The disk is read-only, or does not answer.
    #[n(1)]
    DiskFails {
        #[n(0)]
        disk: NodeDisk,
        #[n(1)]
        reason: String,
    },
    /// The process hangs, or cannot be started.
    #[n(2)]
    ProcessFails {
        #[n(0)]
        role: ResidentProcess,
        #[n(1)]
        reason: String,
    },
    /// A port for visitors cannot be opened.
    #[n(3)]
    PortClosed(#[n(0)] String),
    /// The daemon runs without its Raft data.
    #[n(4)]
    StoreDamaged(#[n(0)] String),
    /// Like `DiskShort`, from a node of release 0.4.0, which sends only `ShortageReport::round`.
    #[n(5)]
    SpaceNeeded(#[n(0)] u64),
    /// The node has deleted what it may delete by itself, and needs more disk space.
    #[n(52)]
    DiskShort(#[n(0)] ShortageReport),
    /// The node has just deleted this many bytes of unused images, layers and build caches.
    #[n(6)]
    SpaceFreed(#[n(0)] u64),
    /// Something on the machine blocks the network traffic of containers. The text has the command
    /// that fixes this.
    #[n(7)]
    NetworkBlocked(#[n(0)] String),
    /// `other`, a container outside of the cluster, seems to run the same service, and writes to
    /// the service's bind mount `path` too. See `SharedFolder`.
    #[n(20)]
    SecondWriter {
        #[n(0)]
        service: String,
        #[n(1)]
        path: String,
        #[n(2)]
        other: String,
    },
    /// The machine's Docker still runs this stack, although the stack was moved to Disco. See
    /// `MovedStack` (feature level 11).
    #[n(21)]
    DockerRunsStack(#[n(0)] String),
    /// The node needs this other node, and cannot connect to it.
    #[n(30)]
    CannotReach(#[n(0)] NodeId),
    /// The pushed images that this manager has still to copy.
    #[n(31)]
    LacksImages(#[n(0)] Vec<Digest>),
    /// This manager's calls to the provider keep failing, with this error.
    #[n(49)]
    ProviderUnreachable(#[n(0)] String),
    /// Writes to the node's disk have been slow for `limits::DISK_SLOW_MS_MAX`. The number is the
    /// duration of the last write, in milliseconds.
    #[n(47)]
    DiskStaysSlow(#[n(0)] u64),
}

/// A file system that the node or its tasks write to.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeDisk {
    /// A folder on the file system, or the full name of the volume that the file system holds.
    #[n(0)]
    pub name: String,
    /// The file system holds the data dir or the files of tasks.
    #[n(1)]
    pub is_system: bool,
}

/// The result of testing one file system.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DiskState {
    #[n(0)]
    pub disk: NodeDisk,
    /// The same for all folders of one file system.
    #[n(1)]
    pub device: u64,
    /// Bytes that an ordinary user can still write.
    #[n(2)]
    pub free: u64,
    /// As in `df`, for bytes or for inodes.
    #[n(3)]
    pub used_percent: u8,
    /// Why the file system cannot be written to.
    #[n(4)]
    pub failure: Option<String>,
    /// The file system has used a greater part of its inodes than of its bytes.
    #[n(5)]
    pub lacks_inodes: bool,
}

/// The steps by which the cluster frees space on a node's disk, in this order.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DiskCleanupStep {
    /// Only an event: see [`NodeCondition::SpaceFreed`].
    #[n(0)]
    Freed(#[n(0)] u64),
    /// Deletes the oldest stored version of a project that has an image which nothing else needs.
    #[n(1)]
    Version,
    /// Deletes the oldest backups of a volume that the node keeps.
    #[n(2)]
    Backups,
    /// Deletes this version of a project (feature level 15, as are the next steps).
    #[n(3)]
    VersionOf {
        #[n(0)]
        project: ProjectName,
        #[n(1)]
        number: u32,
    },
    /// Deletes the backups with these times from a repository.
    #[n(4)]
    BackupsOf {
        #[n(0)]
        repository: u64,
        #[n(1)]
        times_ms: Vec<u64>,
    },
    /// Deletes the repository with this number, which has only scheduled backups on their volume's
    /// own disk.
    #[n(5)]
    Repository(#[n(0)] u64),
}

impl DiskCleanupStep {
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::Freed(_) | Self::Version | Self::Backups => 9,
            Self::VersionOf { .. } | Self::BackupsOf { .. } | Self::Repository(_) => 15,
        }
    }
}

impl NodeCondition {
    /// Whether no task can start on the node.
    pub fn stops_tasks(&self) -> bool {
        matches!(
            self,
            NodeCondition::DiskFails { disk: NodeDisk { is_system: true, .. }, .. }
                | NodeCondition::ProcessFails { role: ResidentProcess::Runner, .. }
        )
    }

    /// Whether new tasks should prefer other nodes.
    pub fn is_system_disk_full(&self) -> bool {
        matches!(self, NodeCondition::DiskFull { disk: NodeDisk { is_system: true, .. }, .. })
    }

    /// Returns the condition's texts, so that a leader can limit their lengths.
    pub fn texts(&mut self) -> impl Iterator<Item = &mut String> {
        let texts = match self {
            NodeCondition::DiskFull { disk, .. } => vec![&mut disk.name],
            NodeCondition::DiskFails { disk, reason: why } => vec![&mut disk.name, why],
            NodeCondition::ProcessFails { reason: why, .. }
            | NodeCondition::PortClosed(why)
            | NodeCondition::StoreDamaged(why)
            | NodeCondition::ProviderUnreachable(why)
            | NodeCondition::NetworkBlocked(why) => vec![why],
            NodeCondition::DockerRunsStack(stack) => vec![stack],
            NodeCondition::SecondWriter { service, path, other } => vec![service, path, other],
            NodeCondition::SpaceNeeded(_)
            | NodeCondition::DiskShort(_)
            | NodeCondition::SpaceFreed(_)
            | NodeCondition::LacksImages(_)
            | NodeCondition::DiskStaysSlow(_)
            | NodeCondition::CannotReach(_) => vec![],
        };
        texts.into_iter()
    }

    /// Returns the problem that the status shows for this condition. `node` is the node's name.
    /// `None`: the condition is not a problem by itself.
    pub fn problem(self, node: String) -> Option<Problem> {
        Some(match self {
            NodeCondition::DiskFull { disk, lacks_inodes: true, .. } => {
                Problem::NodeInodesFull { node, disk: disk.name }
            }
            NodeCondition::DiskFull { disk, free, .. } => {
                Problem::NodeDiskFull { node, free, disk: Some(disk.name) }
            }
            NodeCondition::DiskFails { disk, reason: why } => {
                Problem::NodeDiskFails { node, disk: disk.name, why }
            }
            NodeCondition::ProcessFails { role, reason: why } => {
                Problem::NodeProcessFails { node, process: role.name().into(), why }
            }
            NodeCondition::DiskStaysSlow(took_ms) => Problem::NodeDiskStaysSlow { node, took_ms },
            NodeCondition::PortClosed(why) => Problem::NodePortClosed { node, why },
            NodeCondition::StoreDamaged(why) => Problem::NodeStoreDamaged { node, why },
            NodeCondition::NetworkBlocked(why) => Problem::NodeNetworkFails { node, why },
            NodeCondition::ProviderUnreachable(why) => Problem::ProviderUnreachable { node, why },
            NodeCondition::SecondWriter { service, path, other } => {
                Problem::SecondWriter { node, service, path, other }
            }
            NodeCondition::DockerRunsStack(stack) => Problem::DockerRunsStack { node, stack },
            NodeCondition::SpaceNeeded(_)
            | NodeCondition::DiskShort(_)
            | NodeCondition::SpaceFreed(_) => return None,
            // Whenever a user pushes an image, the other managers lack it until they have copied
            // it. That is normal.
            NodeCondition::LacksImages(_) => return None,
            // Only the leader knows whether the other node should answer.
            NodeCondition::CannotReach(_) => return None,
        })
    }
}

/// A process of a node that keeps running while the daemon restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ResidentProcess {
    #[n(0)]
    Runner,
    #[n(1)]
    Links,
    #[n(2)]
    Ingress,
}

impl ResidentProcess {
    /// The word after `discod` in its command line.
    pub fn name(self) -> &'static str {
        match self {
            ResidentProcess::Runner => "runner",
            ResidentProcess::Links => "links",
            ResidentProcess::Ingress => "ingress",
        }
    }
}
