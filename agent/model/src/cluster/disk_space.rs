//! What a node tells the leader when its disk is short of space, and what the leader measures
//! before it deletes anything for that.

use crate::base::ids::NodeId;
use alloc::{collections::BTreeMap, vec::Vec};
use minicbor::{Decode, Encode};

/// What is still missing after a node has deleted its caches and trimmed its logs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ShortageReport {
    /// Counts the node's measurements, so that the leader can tell a new one from an old one.
    #[n(0)]
    pub round: u64,
    #[n(1)]
    pub shortages: Vec<Shortage>,
    /// How much the node would gain if all old versions were deleted.
    #[n(2)]
    pub version_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Shortage {
    #[n(0)]
    pub cause: ShortageCause,
    /// How much must be freed.
    #[n(1)]
    pub bytes: u64,
}

/// What the space is needed for. That decides what may be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum ShortageCause {
    /// The disk of the data dir has reached `limits::DISK_SHORT_PERCENT`.
    #[n(0)]
    FullDisk,
    /// A push or a pull waits.
    #[n(1)]
    Image,
    /// A server's backup into the data dir waits.
    #[n(2)]
    Backup {
        #[n(0)]
        repository: u64,
        /// False if the backup has reached a limit towards which the backups of devices do not
        /// count, so that deleting them would not help.
        #[n(1)]
        counts_devices: bool,
    },
    /// A device's backup into this repository in the data dir waits.
    #[n(3)]
    DeviceBackup(#[n(0)] u64),
    /// A backup waits whose repository is in a folder that cluster.js names, on another disk.
    #[n(4)]
    BackupInFolder(#[n(0)] u64),
}

impl ShortageCause {
    /// The number of the repository, if a backup waits.
    pub fn repository(self) -> Option<u64> {
        match self {
            ShortageCause::FullDisk | ShortageCause::Image => None,
            ShortageCause::Backup { repository, .. }
            | ShortageCause::DeviceBackup(repository)
            | ShortageCause::BackupInFolder(repository) => Some(repository),
        }
    }
}

/// Says for which shortage backups are measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MeasurementId {
    pub node: NodeId,
    pub cause: ShortageCause,
    /// A fingerprint of the backups that may be deleted.
    pub backups: u64,
}

/// How much deleting backups would free in one repository. Backups share their unchanged data, so
/// their own sizes say nothing about that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RepositorySize {
    /// The data that only the deletable backups need.
    #[n(0)]
    pub deletable: u64,
    #[n(1)]
    pub total: u64,
}

/// The measured repositories, by their numbers.
pub type RepositorySizes = BTreeMap<u64, RepositorySize>;
