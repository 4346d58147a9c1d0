//! Backups of volumes. On a node or in a bucket, the backups of one volume are stored in a folder
//! that is a `restic` repository.
//!
//! The *keeper* is the node or bucket that stores a repository, and the *holder* is the node that
//! has the volume. In the names of modules and limits, "copy" means a backup.

use super::backup_options::{BackupDestination, Bucket, VolumeBackupOptions};
pub use super::copy_record::{BackupDetails, BackupRecord, BackupRef, restore_command};
use crate::{
    base::{
        ids::{ClusterId, NodeId},
        secret::SecretValue,
    },
    services::container::Image,
};
use alloc::{boxed::Box, format, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The name that `restic` accepts instead of a snapshot's id. It means the newest snapshot in the
/// repository.
pub const LATEST: &str = "latest";

/// A repository in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Repository {
    /// The number of the volume.
    #[n(0)]
    pub volume: u64,
    #[n(1)]
    pub location: RepositoryLocation,
    /// The full name that the volume had at its first backup. The password is derived from this
    /// name, so all repositories of a volume have the same password. See
    /// [`Repository::volume_name`].
    #[n(10)]
    pub name: String,
    /// How many backups of the volume have failed since the last good one.
    #[n(11)]
    pub failures: u32,
    /// True if the last backup failed because the keeper has too little free space.
    #[n(12)]
    pub is_full: bool,
    /// The volumes of linked services are backed up as a group, one after the other. This holds the
    /// number of the group's first volume, and this volume's position in the group.
    #[n(13)]
    pub group_position: (u64, u32),
    /// The newest backup; `None`: the first one is not ready yet.
    #[n(2)]
    pub newest: Option<BackupRecord>,
    /// A user or the plan has asked for a backup, and that backup is not ready yet.
    #[n(3)]
    pub is_due: bool,
    /// Why the last operation on this repository failed; empty if it did not fail.
    #[n(4)]
    pub problem: String,
    /// When an operation on this repository was last requested, completed or failed.
    #[n(5)]
    pub changed_ms: u64,
    /// True if the pending backup was requested by the plan rather than by a user. If such a backup
    /// is the first in this repository, it is made only if it stays within size limits.
    #[n(7)]
    pub is_automatic: bool,
    /// The time of the newest backup that was read back to verify it.
    #[n(8)]
    pub verified_ms: Option<u64>,
    /// When the first backup was asked for.
    #[n(9)]
    pub created_ms: u64,
    /// The repository is no longer needed, and its node will delete it.
    #[n(6)]
    pub is_obsolete: bool,
    /// Set if the repository came with a restored backup: the id of the cluster that created the
    /// repository. That cluster may still be running, so this cluster only reads the repository,
    /// and never deletes its files.
    #[n(14)]
    pub origin: Option<ClusterId>,
    /// The backups before the newest one, oldest first. If there are too many, not all of them are
    /// listed.
    #[n(18)]
    #[cbor(default)]
    pub older_backups: Vec<BackupRef>,
    /// When a file of the repository was first found missing or changed (feature level 8). Such a
    /// repository gets no more backups, because they would refer to the damaged data instead of
    /// storing it again.
    #[n(19)]
    pub damaged_ms: Option<u64>,
    /// The volume's name, if it is not `name`: after a rename, and for a folder of a node (feature
    /// level 8, as are the next fields).
    #[n(20)]
    pub owner: Option<String>,
    /// Set if the volume's data was replaced after the newest backup: the number of the volume that
    /// was backed up.
    #[n(21)]
    pub replaced_volume: Option<u64>,
    /// The last backup before the volume lost most of its data. This backup and all older backups
    /// are kept until the data is back, or until a user accepts the loss.
    #[n(22)]
    pub last_before_data_loss: Option<BackupRecord>,
    /// The progress of reading back the whole repository. Each backup also reads back a share of
    /// the repository's pack files, which is selected by the time. All shares up to the one for
    /// this time have been read, without a gap.
    #[n(23)]
    pub read_until_ms: Option<u64>,
    /// `Some(true)`: another volume, which has backups of its own, was renamed to this repository's
    /// volume name. This repository gets no backups of that volume, and does not follow a further
    /// rename.
    #[n(24)]
    pub is_displaced: Option<bool>,
    /// Set while the repository has data that no backup needs any more (feature level 9, as is the
    /// next field).
    #[n(25)]
    pub pruning: Option<PruneState>,
    /// For how long leaders have seen that no volume has this repository's volume name. See
    /// `VolumeChange::Waited`.
    #[n(26)]
    pub waited_ms: Option<u64>,
    /// Set while the repository's files move to another node: the number of the new repository
    /// there (feature level 9). The new repository has neither a name nor a volume until it
    /// replaces this repository.
    #[n(27)]
    pub moves_to: Option<u64>,
    /// The times of the first and the last backup that could not be read back. Later backups may
    /// share data with these, so no backup from the first time on counts as verified (feature level
    /// 10, as are the next fields).
    #[n(28)]
    pub unverified_ms: Option<(u64, u64)>,
    /// The path at which `disco restore` has found the repository, relative to its bucket or
    /// folder.
    #[n(29)]
    pub found_at: Option<String>,
    /// Set if a person has said that the password is kept outside of the cluster.
    #[n(30)]
    pub is_password_saved: Option<bool>,
    /// [`BackupRef::round_ms`] of the backup that is due (feature level 12, as are the next
    /// fields).
    #[n(31)]
    pub due_round_ms: Option<u64>,
    /// [`BackupRef::round_ms`] of the newest backup.
    #[n(32)]
    pub newest_round_ms: Option<u64>,
    /// The snapshots that thinning has taken off the list, until a pruning has deleted them.
    #[n(33)]
    pub thinned_snapshots: Option<Vec<String>>,
    /// When backups were last deleted early, to free disk space.
    #[n(34)]
    pub deleted_for_space_ms: Option<u64>,
    /// Set once the volume's node has found that the first backup in this repository is large,
    /// until that backup is made. No update and no other backup waits for it (feature level 14, as
    /// are the next fields).
    #[n(40)]
    pub is_large: Option<bool>,
    /// Set if only the schedule has asked for the last requested backup, and the repository is on
    /// the volume's own disk. Nobody has chosen to spend that disk on it, so it must do no harm.
    #[n(41)]
    pub is_scheduled_on_own_disk: Option<bool>,
    /// Set if the newest backup was such a backup, or lacks data that only such backups have seen:
    /// how much data the other kinds of backup have seen in the volume. 0 if there were none. See
    /// `State::backed_up_bytes`.
    #[n(42)]
    pub unscheduled_bytes: Option<u64>,
    /// The device whose backups these are. `name`, and so the password, then has the device's id,
    /// and no other node adds to the repository.
    #[n(43)]
    pub device: Option<NodeId>,
}

/// A pending request to delete unneeded data from a repository.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PruneState {
    /// Counts the requests, so that the answer to an earlier request does not complete a later
    /// request.
    #[n(0)]
    pub round: u64,
    /// The newest backup that was taken off the list. Older backups that are not listed are deleted
    /// with it.
    #[n(1)]
    pub up_to: Option<BackupRef>,
}

/// An order to delete backups from a repository, and the data that only they need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PruneOrder {
    pub repository: u64,
    pub round: u64,
    pub storage: RepositoryAccess,
    pub secret: SecretValue,
    pub retention: Retention,
}

/// An order to copy the files of a repository into an empty repository. Each tuple has a
/// repository's number and the way to reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferOrder {
    pub from: (u64, RepositoryAccess),
    pub to: (u64, RepositoryAccess),
}

/// Which snapshots a pruning deletes: `up_to` and all older snapshots, unless they are in
/// `protected` or not newer than `last_before_data_loss`. Each string is a snapshot's id, or its
/// first digits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Retention {
    #[n(0)]
    pub up_to: Option<String>,
    #[n(1)]
    pub last_before_data_loss: Option<String>,
    #[n(2)]
    pub protected: Vec<String>,
    /// These snapshots are deleted too, unless they are in `protected` or lack the tag for
    /// thinning.
    #[n(3)]
    pub thinned: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PruneError {
    /// A message for the user.
    #[n(0)]
    pub reason: String,
    /// A file of the repository is missing or was changed.
    #[n(1)]
    pub is_damage: bool,
}

/// Where the files of a repository are stored.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RepositoryLocation {
    #[n(0)]
    Node(#[n(0)] NodeId),
    #[n(1)]
    Bucket(#[n(0)] Box<Bucket>),
    /// A folder of this node that cluster.js has named (feature level 9).
    #[n(2)]
    Folder(#[n(0)] NodeId, #[n(1)] String),
    /// The folder of an earlier cluster, which is read on whichever node has it (feature level 10).
    #[n(3)]
    Mounted(#[n(0)] String),
}

impl Repository {
    /// Creates the record of an empty backup repository at `location`, for the volume with the
    /// number `volume` and the full name `name`. `made_ms` is the current time.
    pub fn new(volume: u64, name: &str, location: RepositoryLocation, made_ms: u64) -> Repository {
        Repository {
            volume,
            location,
            name: name.into(),
            failures: 0,
            is_full: false,
            // Related volumes are backed up together, as a group. This is the number of the group's
            // first volume, and our index in the group. For now, the volume is alone.
            group_position: (volume, 0),
            newest: None,
            is_due: false,
            problem: String::new(),
            changed_ms: made_ms,
            is_automatic: false,
            verified_ms: None,
            created_ms: made_ms,
            is_obsolete: false,
            origin: None,
            older_backups: Vec::new(),
            // The remaining fields record later events in a repository's life, such as damage, a
            // rename of its volume, pruning, or a move to another node. None has happened yet.
            damaged_ms: None,
            owner: None,
            replaced_volume: None,
            last_before_data_loss: None,
            read_until_ms: None,
            is_displaced: None,
            pruning: None,
            waited_ms: None,
            moves_to: None,
            unverified_ms: None,
            found_at: None,
            is_password_saved: None,
            due_round_ms: None,
            newest_round_ms: None,
            thinned_snapshots: None,
            deleted_for_space_ms: None,
            is_large: None,
            is_scheduled_on_own_disk: None,
            unscheduled_bytes: None,
            device: None,
        }
    }

    /// The full name to which these backups belong.
    pub fn volume_name(&self) -> &str {
        self.owner.as_ref().unwrap_or(&self.name)
    }

    /// Returns the newest backup, unless the volume's data was replaced after that backup.
    pub fn current(&self) -> Option<&BackupRecord> {
        if self.replaced_volume.is_none() { self.newest.as_ref() } else { None }
    }

    /// The listed backups, the oldest first.
    pub fn listed(&self) -> impl Iterator<Item = BackupRef> {
        self.older_backups.iter().copied().chain(self.newest_listed())
    }

    /// The newest backup as an entry of the list.
    pub fn newest_listed(&self) -> Option<BackupRef> {
        let mut backup = BackupRef::from_record(self.newest.as_ref()?)?;
        backup.round_ms = self.newest_round_ms;
        backup.is_unasked = self.unscheduled_bytes.map(|_| true);
        Some(backup)
    }

    /// The node that has the repository; `None`: it depends on no particular node.
    pub fn node(&self) -> Option<NodeId> {
        match self.location {
            RepositoryLocation::Node(node) | RepositoryLocation::Folder(node, _) => Some(node),
            RepositoryLocation::Bucket(_) | RepositoryLocation::Mounted(_) => None,
        }
    }

    /// Returns the bucket or folder that holds the repository. `None`: the repository is in a
    /// node's data folder, so it does not outlive the cluster.
    pub fn external_storage(&self) -> Option<BackupDestination> {
        match &self.location {
            RepositoryLocation::Node(_) => None,
            RepositoryLocation::Bucket(bucket) => {
                Some(BackupDestination::Bucket((**bucket).clone()))
            }
            RepositoryLocation::Folder(_, path) | RepositoryLocation::Mounted(path) => {
                Some(BackupDestination::Folder(path.clone()))
            }
        }
    }

    /// Returns the path of the repository with this `number`, relative to the bucket or folder that
    /// holds it. A repository that was inherited from another cluster stays below that cluster's
    /// id, or wherever `disco restore` has found it.
    fn path_in_place(&self, cluster: ClusterId, number: u64) -> String {
        let cluster = self.origin.unwrap_or(cluster);
        match &self.found_at {
            Some(path) => path.clone(),
            None if self.is_in_bucket() => format!("{cluster}/{}.{number}", self.name),
            None => format!("{cluster}/{number}"),
        }
    }

    /// Returns the repository's absolute path. `None`: its place is not a folder.
    pub fn path_on_node(&self, cluster: ClusterId, number: u64) -> Option<String> {
        let BackupDestination::Folder(place) = self.external_storage()? else { return None };
        Some(format!("{place}/{}", self.path_in_place(cluster, number)))
    }

    pub fn is_in_bucket(&self) -> bool {
        matches!(self.location, RepositoryLocation::Bucket(_))
    }

    pub fn is_in_folder(&self) -> bool {
        matches!(self.location, RepositoryLocation::Folder(..))
    }

    /// Returns the folder with this cluster's repositories, if cluster.js has named a folder for
    /// backups. The path ends with the cluster's id, because a disk may serve several clusters.
    pub fn path(&self, cluster: ClusterId) -> Option<String> {
        let RepositoryLocation::Folder(_, folder) = &self.location else { return None };
        Some(format!("{folder}/{cluster}"))
    }

    /// Returns the repository's own folder in its bucket, which several clusters may share. `None`:
    /// the repository is on a node.
    pub fn folder(&self, cluster: ClusterId, number: u64) -> Option<Bucket> {
        let RepositoryLocation::Bucket(bucket) = &self.location else { return None };
        let path = format!("{}/{}", bucket.path, self.path_in_place(cluster, number));
        Some(Bucket { path, ..(**bucket).clone() })
    }

    /// Returns the restic snapshot id of the backup that was made at `at_ms`, or of the newest
    /// backup if no time is given. Returns `None` if no such backup is listed. For an older backup,
    /// only the beginning of the id is known.
    pub fn snapshot(&self, at_ms: Option<u64>) -> Option<String> {
        let newest =
            self.newest.as_ref().filter(|backup| at_ms.is_none_or(|at_ms| backup.at_ms == at_ms));
        let earlier = self
            .older_backups
            .iter()
            .rfind(|backup| Some(backup.at_ms) == at_ms)
            .map(BackupRef::snapshot);
        earlier.or_else(|| newest.map(|backup| backup.snapshot.clone()))
    }

    /// The time of the newest backup.
    pub fn at_ms(&self) -> Option<u64> {
        self.newest.as_ref().map(|backup| backup.at_ms)
    }
}

/// The newest backup of a volume with `on_loss`, unpacked on the node that would take over.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StandbyVolume {
    /// The number that the volume gets if this standby takes over.
    #[n(0)]
    pub number: u64,
    #[n(1)]
    pub node: NodeId,
    /// The volume's full name, which is part of the folder's name.
    #[n(2)]
    pub name: String,
    /// The snapshot that the node has unpacked. `None`: nothing yet.
    #[n(3)]
    pub snapshot: Option<String>,
    /// How many attempts have failed in a row, also on earlier nodes.
    #[n(4)]
    pub failures: u32,
    /// Why the last attempt on this node has failed, or empty.
    #[n(5)]
    pub problem: String,
    #[n(6)]
    pub changed_ms: u64,
    /// The images that the node had when it last unpacked a backup (feature level 12).
    #[n(7)]
    pub images: Option<Vec<crate::base::digest::Digest>>,
    /// The standby on another node that this standby replaces. The previous standby is kept until
    /// this standby has unpacked a backup (feature level 12).
    #[n(8)]
    pub previous: Option<Box<StandbyVolume>>,
    /// Set if the standby has moved to this node because it failed on another node. A pinned
    /// standby does not follow the standbys of other volumes, which could lead it back to that node
    /// (feature level 12).
    #[n(9)]
    pub is_pinned: Option<bool>,
}

impl StandbyVolume {
    /// Returns the standby that would take over now: the previous standby while it exists, or else
    /// `self`.
    pub fn active(&self) -> &StandbyVolume {
        self.previous.as_deref().unwrap_or(self)
    }
}

/// Volumes on their way to another node. They move together because services use them together.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VolumeMove {
    #[n(0)]
    pub from: NodeId,
    #[n(1)]
    pub to: NodeId,
    #[n(2)]
    pub step: MoveStep,
    /// In the order of their names.
    #[n(3)]
    pub volumes: Vec<MovingVolume>,
    /// How many of `volumes` have completed the current step.
    #[n(4)]
    pub done: u32,
    /// How many times this step has failed for the next volume.
    #[n(5)]
    pub failures: u32,
}

impl VolumeMove {
    pub fn next_volume(&self) -> Option<&MovingVolume> {
        self.volumes.get(self.done as usize)
    }

    pub fn has(&self, volume: &str) -> bool {
        self.volumes.iter().any(|part| part.name == volume)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MoveStep {
    /// Most of the data is copied while the services run.
    #[n(0)]
    Early,
    /// The services are stopped, and then the rest is copied.
    #[n(1)]
    Last,
    /// The new volumes are filled from the backups made in the step `Last`.
    #[n(2)]
    Fill,
}

/// One volume of a [`VolumeMove`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MovingVolume {
    /// Its full name.
    #[n(0)]
    pub name: String,
    /// The volume's number before the move (`old`) and after it (`new`).
    #[n(1)]
    pub old: u64,
    #[n(2)]
    pub new: u64,
    /// The number of a repository on the new node. It exists only for this move.
    #[n(3)]
    pub repository: u64,
    /// The newest backup in the repository.
    #[n(4)]
    pub snapshot: String,
}

/// How the leader reaches the files of a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepositoryAccess {
    /// A node and its address, and [`Repository::path`].
    Node((NodeId, String), Option<String>),
    Bucket(BucketAccess),
    /// The nodes that may have [`Repository::path_on_node`].
    Mounted(Vec<(NodeId, String)>, String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketAccess {
    /// See [`Repository::folder`].
    pub folder: Bucket,
    /// The value of the secret [`Bucket::key`].
    pub key: SecretValue,
}

/// The backup that fills a new volume.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SourceBackup {
    /// The repository's number.
    #[n(0)]
    pub repository: u64,
    #[n(1)]
    pub snapshot: String,
    /// The number of the volume that the new volume replaces. 0: none.
    #[n(2)]
    pub replaces: u64,
    /// If `on_loss` began the restore: the numbers of all new volumes in that restore. These
    /// volumes get their names at the same time. Empty if a user began the restore.
    #[n(7)]
    #[cbor(default)]
    pub together: Vec<u64>,
    /// True once the volume has received all its data. It then waits for the other volumes in
    /// `together`.
    #[n(8)]
    #[cbor(default)]
    pub is_filled: bool,
    /// Set while the restore may fall back from a damaged backup to an older backup: the repository
    /// with which the restore began (feature level 8).
    #[n(9)]
    pub began_with: Option<u64>,
    /// Set if `on_loss` or `disco node restore` began the restore (feature level 12).
    #[n(10)]
    pub is_failover: Option<bool>,
}

/// An order to copy data between a volume and a repository. The two may be on different nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupOrder {
    pub repository: u64,
    pub storage: RepositoryAccess,
    /// The repository's password is derived from this.
    pub secret: SecretValue,
    /// The volume's full name.
    pub name: String,
    pub volume: u64,
    /// The id and address of the node that holds the volume.
    pub volume_node: (NodeId, String),
    /// The time stamp for the new backup, in milliseconds since 1970.
    pub at_ms: u64,
    /// Fill the volume from this snapshot. `None`: back up the volume into the repository.
    pub restore_from: Option<String>,
    /// True if this backup was requested by the plan rather than by a user.
    pub is_automatic: bool,
    /// Tag the snapshot as one that thinning may delete.
    pub is_thinnable: bool,
    /// Verify the finished backup by reading it back.
    pub verifies: bool,
    /// Also read back a share of the repository's packs, selected by the first 16 bits of their
    /// ids. The tuple has the first value of these bits, and the number of consecutive values. The
    /// range wraps around.
    pub packs_to_verify: Option<(u16, u32)>,
    /// The repository's newest snapshot, on which the backup builds.
    pub parent: Option<String>,
    /// With `restore_from`: leave the volume unfinished, so that a later order can update it to
    /// another snapshot.
    pub is_standby: bool,
    /// The log may record damage, so the node may answer with [`BackupOutcome::Damaged`].
    pub reports_damage: bool,
    /// If the snapshot is damaged, fill the volume with the files that are readable.
    pub may_lack_files: bool,
    /// A stored backup counts even if it cannot be read back: see [`BackupDetails::is_unverified`].
    pub may_stay_unverified: bool,
    /// The volume has no backup yet in any repository. If it is large, an automatic backup fails.
    pub is_first: bool,
    /// If the volume is large, make no backup, and answer with [`BackupOutcome::Large`].
    pub reports_large: bool,
    /// Keep the disk below `OWN_DISK_PERCENT_MAX`: see [`Repository::is_scheduled_on_own_disk`].
    pub spares_disk: bool,
    /// The volume is on a device. During a restore, a device can only read the repository. Its
    /// backups keep a server's disk below `OWN_DISK_PERCENT_MAX`, and cost it only its caches.
    pub is_on_device: bool,
    /// Other volumes are backed up in the same pause. `options` has the limit of that whole pause.
    pub shares_pause: bool,
    /// The volume's size limit in bytes.
    pub size: Option<u64>,
    pub options: VolumeBackupOptions,
    /// The task in which `options.pre_backup_command` runs; `None`: there is no such command, or no
    /// task runs.
    pub task: Option<String>,
    /// Bytes per second; `None`: no limit.
    pub rate: Option<u64>,
    /// If the work belongs to a move: [`MovingVolume::new`], and the step.
    pub step: Option<(u64, MoveStep)>,
    /// The images that the services' next node fetches first, each with the login for its registry.
    /// With `restore_from`, that node is the holder. In a move, it is the node of the keeper.
    pub images: Vec<(Image, Option<SecretValue>)>,
}

/// The result of a [`BackupOrder`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum BackupOutcome {
    #[n(0)]
    BackedUp(#[n(0)] BackupRecord),
    #[n(1)]
    Restored,
    /// The reason, as text for the user.
    #[n(2)]
    Failed(#[n(0)] String),
    /// Another process is working on the volume, for example on behalf of an earlier leader. The
    /// leader tries again.
    #[n(3)]
    Busy,
    /// Like `Failed`, but the reason is that the keeper has too little free space.
    #[n(4)]
    Full(#[n(0)] String),
    /// A file of the repository is missing or was changed.
    #[n(5)]
    Damaged {
        /// A message for the user.
        #[n(0)]
        reason: String,
        /// The new volume has all files that are readable: see [`BackupOrder::may_lack_files`].
        #[n(1)]
        is_filled: bool,
    },
    /// The unfinished volume has the snapshot: see [`BackupOrder::is_standby`].
    #[n(6)]
    Ready,
    /// The volume is large, and its backup has not begun: see [`BackupOrder::reports_large`].
    #[n(8)]
    Large,
}
