//! Volumes: folders with data, each on one node.
//!
//! To *give up* a volume means to remove it from use, for example with `disco volume rm`. Its data
//! is kept for a while afterwards. The backups of a volume are stored in a *repository*, on another
//! node or in a bucket (`copies.rs`). In names like `Copy` and `FromCopy`, "copy" means a backup.

use super::{
    copies::{BackupRecord, MoveStep, Repository, SourceBackup},
    disk::DiskChange,
    first_start::import::{FirstImport, ImportStage},
    mirror::{MirrorChange, MirrorView},
};
use crate::{
    base::{
        ids::{NodeId, OperationId},
        limits::{COPY_MS_MAX, IMPORT_MS_MAX, VOLUME_KEPT_MS},
    },
    topic::Properties,
};
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// A volume in the replicated state. The state stores it under its full name, like `data` or
/// `blog/data`. If a service with one task writes to a folder of its node, the state records that
/// folder as a volume too, under its path, like `/mnt/photos`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VolumeRecord {
    /// The node that has the data. This changes only if the volume has a disk
    /// (`model::volumes::disk`) or a mirror (`model::volumes::mirror`).
    #[n(0)]
    pub node: NodeId,
    #[n(1)]
    pub created_ms: u64,
    /// Identifies the volume. Numbers are never reused, so a new volume with the same name gets its
    /// own folder and begins empty.
    #[n(2)]
    pub number: u64,
    /// `Some(true)` once the volume has got its first content (feature level 8). From then on, a
    /// missing folder is an error, and not a new volume.
    #[n(3)]
    pub is_filled: Option<bool>,
    /// If the volume was restored, or is being restored: the time of the backup (feature level 8).
    #[n(4)]
    pub restored_ms: Option<u64>,
    /// The names that the volume had before it was renamed (feature level 8), and the name with a
    /// stack's prefix that stands for it (feature level 14). A service that still asks for one of
    /// these names waits, instead of starting with an empty volume.
    #[n(5)]
    pub former_names: Option<Vec<String>>,
    /// Set from a restore by `on_loss` until a user acknowledges the lost writes (feature level 9).
    #[n(6)]
    pub dropped: Option<DroppedWrites>,
    /// The last images that have run on the volume, in the order of their first runs (feature level
    /// 9).
    #[n(7)]
    pub writers: Option<Vec<VolumeWriter>>,
    /// Set once a backup has lacked most of the data of the previous backup (feature level 12).
    #[n(8)]
    pub shrinkage: Option<super::shrinkage::Shrinkage>,
    /// `Some(true)` from the volume's creation until a task has finished its first start on it
    /// (feature level 13). A restored, imported or moved volume is never new.
    #[n(9)]
    pub is_new: Option<bool>,
    /// The last import into the volume, unless it has finished (feature level 14).
    #[n(15)]
    pub first_import: Option<alloc::boxed::Box<FirstImport>>,
    /// For each service whose migration can reach the volume without mounting it: the fingerprint
    /// of the image with which that migration last finished (feature level 14).
    #[n(20)]
    pub migrated_by: Option<BTreeMap<String, u64>>,
    /// `Some(true)` if a user has given the volume its name, as with an import or a rename, and no
    /// Compose stack has taken it under that name yet (feature level 14).
    #[n(12)]
    pub is_named_by_user: Option<bool>,
    /// For how long the volume's single server has been running while a scheduled backup was due
    /// (feature level 15).
    #[n(18)]
    pub backup_due_ms: Option<u64>,
    /// How long the volume's device has been absent since the volume's newest backup, not counting
    /// a current absence (feature level 14, as is the next field).
    #[n(40)]
    pub absent_ms: Option<u64>,
    /// For a per-node volume: the last backup that each service has requested before its update.
    #[n(41)]
    pub backups_in_turn: Option<Vec<BackupInTurn>>,
    /// Set if `node` is a device that was removed: its last name. The record stays, so that the
    /// volume's backups can be restored onto the device's replacement (feature level 14).
    #[n(30)]
    pub removed_device: Option<String>,
}

/// The backup of a per-node volume that was requested when its node's turn in an update had come.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackupInTurn {
    #[n(0)]
    pub service: String,
    /// The version that the node is to get, and the fingerprint of its image. A service that is
    /// removed and declared again uses its version numbers again.
    #[n(1)]
    pub update: (u64, u64),
    #[n(2)]
    pub since_ms: u64,
}

/// The writes that a volume lacks, because the volume was restored from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DroppedWrites {
    /// How old the backup was at the time of the restore.
    #[n(0)]
    pub backup_age_ms: u64,
    /// The number of the replaced volume, which has the later writes.
    #[n(1)]
    pub volume: u64,
}

impl VolumeRecord {
    pub fn new(node: NodeId, made_ms: u64, number: u64) -> VolumeRecord {
        VolumeRecord {
            node,
            created_ms: made_ms,
            number,
            is_filled: None,
            restored_ms: None,
            former_names: None,
            dropped: None,
            writers: None,
            shrinkage: None,
            is_new: None,
            first_import: None,
            migrated_by: None,
            is_named_by_user: None,
            backup_due_ms: None,
            absent_ms: None,
            backups_in_turn: None,
            removed_device: None,
        }
    }

    /// Whether the volume has only a part of its first import, which is not worth a backup.
    pub fn is_partly_imported(&self) -> bool {
        self.first_import.as_ref().is_some_and(|import| import.stage != ImportStage::Dismissed)
    }

    pub fn had_name(&self, name: &str) -> bool {
        self.former_names.iter().flatten().any(|former| former == name)
    }
}

/// A volume that is not in use: either it was given up, or it is new and its data is still
/// arriving. The data stays on the node until it is deleted.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TrashedVolume {
    /// The full name that the volume had before it was given up, or that it will get when all data
    /// has arrived.
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub record: VolumeRecord,
    /// When the volume was given up, or when its import began.
    #[n(2)]
    pub since_ms: u64,
    /// The retention time is over, and the volume's node must delete the data.
    #[n(3)]
    pub is_expired: bool,
    /// If the volume's data is still arriving: the number that identifies this import.
    #[n(4)]
    pub import: Option<u64>,
    /// If the volume is being restored: the backup from which its data comes.
    #[n(5)]
    pub restore_source: Option<SourceBackup>,
    /// This volume was replaced by a volume that was restored from a backup. Its data may be newer
    /// than the backup, so the data is never deleted automatically.
    #[n(6)]
    #[cbor(default)]
    pub never_expires: bool,
    /// A move or an import has replaced this volume. The user can restore it only by number, not by
    /// name.
    #[n(7)]
    #[cbor(default)]
    pub is_replaced: bool,
    /// See `VolumeChange::Waited` (feature level 9).
    #[n(8)]
    pub waited_ms: Option<u64>,
}

impl TrashedVolume {
    pub fn new(name: String, record: VolumeRecord, since_ms: u64) -> TrashedVolume {
        TrashedVolume {
            name,
            record,
            since_ms,
            is_expired: false,
            import: None,
            restore_source: None,
            never_expires: false,
            is_replaced: false,
            waited_ms: None,
        }
    }

    /// Returns how long after `since_ms` the volume's data is deleted, or `None` if it stays until
    /// a user deletes it. For a volume that is still being restored or imported, this is the time
    /// limit of that transfer.
    pub fn retention_ms(&self) -> Option<u64> {
        match self.import {
            _ if self.never_expires => None,
            Some(_) if self.record.restored_ms.is_some() => Some(COPY_MS_MAX),
            Some(_) => Some(IMPORT_MS_MAX),
            None => Some(VOLUME_KEPT_MS),
        }
    }

    /// When the data will be deleted automatically. `None`: never.
    pub fn deleted_ms(&self) -> Option<u64> {
        if self.is_expired {
            Some(self.since_ms)
        } else {
            Some(self.since_ms.saturating_add(self.retention_ms()?))
        }
    }
}

/// A volume in the status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeView {
    /// The full name, or the path for a folder of the node.
    pub name: String,
    pub record: VolumeRecord,
    /// The services whose newest version uses it.
    pub used_by: Vec<String>,
    /// The repositories that hold its backups, each with its number.
    pub repositories: Vec<(u64, Repository)>,
    /// If the volume is being moved: the destination node and the current step.
    pub moves: Option<(NodeId, MoveStep)>,
    /// The volume is backed up only when a user asks.
    pub has_no_backup_schedule: bool,
    /// How long the backups would outlive the volume. 0: they are deleted with its data, as before
    /// feature level 8.
    pub retention_ms: u64,
    /// The node that would take over, and whether it has the newest backup and the images.
    pub standby: Option<(NodeId, bool)>,
    pub mirror: Option<MirrorView>,
}

/// In the status: the backups that a removed volume has left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrphanedBackups {
    pub name: String,
    pub repositories: Vec<(u64, Repository)>,
    /// When the last of these backups will be deleted.
    pub deleted_ms: u64,
}

/// A change to the volumes, as it appears in the log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum VolumeChange {
    /// A user gives up a volume. Its data stays for a while.
    #[n(0)]
    Remove {
        /// Its full name.
        #[n(0)]
        name: String,
        /// Give the volume up even if services use it.
        #[n(1)]
        used: bool,
    },
    /// Brings a given-up volume back.
    #[n(1)]
    Restore {
        #[n(0)]
        number: u64,
        /// Bring the volume back even if another volume has the same name. The other volume is then
        /// given up.
        #[n(1)]
        replace: bool,
        /// Set if this restore ends an import: all data of the import with this number has arrived.
        #[n(2)]
        import: Option<u64>,
    },
    /// Prepares a new volume whose data will arrive at `node`.
    #[n(2)]
    Import {
        /// Its full name.
        #[n(0)]
        name: String,
        #[n(1)]
        node: NodeId,
        /// A random number that lets the requesting client find the new volume.
        #[n(2)]
        import: u64,
        /// Allow the import even if a volume with this name exists.
        #[n(3)]
        replace: bool,
    },
    /// Orders the deletion of a given-up volume's data, or from feature level 8 on also of a
    /// repository. Unless `early` is set, this is refused until the retention time is over.
    #[n(3)]
    Delete {
        #[n(0)]
        number: u64,
        #[n(1)]
        early: bool,
    },
    /// The node has deleted the given-up volume or the repository with this number.
    #[n(4)]
    Forget(#[n(0)] u64),
    /// Requests a new backup of the volume now.
    #[n(5)]
    Copy {
        /// Its full name.
        #[n(0)]
        name: String,
        /// The node that gets the backup; `None`: the cluster chooses.
        #[n(1)]
        node: Option<NodeId>,
        /// True if the leader's plan requested the backup, false if a user did. See
        /// [`Repository::is_automatic`].
        #[n(2)]
        is_automatic: bool,
    },
    /// The repository with this number has a new backup.
    #[n(6)]
    Copied {
        #[n(0)]
        repository: u64,
        #[n(1)]
        backup: BackupRecord,
    },
    /// Prepares a new volume on `node`. The volume gets its data from a backup in `repository`.
    #[n(7)]
    FromCopy {
        /// The new volume's full name. If the original volume has this name, the new volume
        /// replaces the original.
        #[n(0)]
        name: String,
        #[n(1)]
        node: NodeId,
        #[n(2)]
        repository: u64,
        /// A random number that lets the requesting client find the new volume.
        #[n(3)]
        import: u64,
        /// Selects the backup by its time. `None` selects the newest backup.
        #[n(8)]
        at_ms: Option<u64>,
        /// Set by `disco node restore` (feature level 12).
        #[n(9)]
        is_failover: Option<bool>,
    },
    /// The new volume with this number has received all data from the backup.
    #[n(8)]
    Filled(#[n(0)] u64),
    /// Copying has failed, either into this repository, or from this repository into the new volume
    /// with the number `volume`.
    #[n(9)]
    CopyFailed {
        #[n(0)]
        repository: u64,
        /// `None`: the backup into the repository has failed.
        #[n(1)]
        volume: Option<u64>,
        /// A message for the user.
        #[n(2)]
        reason: String,
        /// The node or bucket that stores the repository has too little free space.
        #[n(3)]
        is_full: bool,
    },
    /// Moves a volume to `node`. If a service uses the volume together with other volumes, those
    /// volumes move too. If `node` is the volume's current node, this change cancels a move in
    /// progress.
    #[n(10)]
    Move {
        /// Its full name.
        #[n(0)]
        name: String,
        #[n(1)]
        node: NodeId,
    },
    /// One volume of the current move has completed a step. `repository` identifies the volume,
    /// because each volume has its own.
    #[n(11)]
    Moved {
        #[n(0)]
        repository: u64,
        #[n(1)]
        step: MoveStep,
        /// The backup that the step has made; empty after [`MoveStep::Fill`].
        #[n(2)]
        snapshot: String,
    },
    /// The move of one volume has failed. `repository` identifies the volume, as in `Moved`.
    #[n(12)]
    MoveFailed {
        #[n(0)]
        repository: u64,
        /// A message for the user.
        #[n(1)]
        reason: String,
        /// Another attempt would not help.
        #[n(2)]
        is_final: bool,
    },
    /// Records the time zone of a node with volumes, so that the volumes can be backed up at night
    /// in the node's local time.
    #[n(13)]
    Zone {
        #[n(0)]
        node: NodeId,
        /// See `ZoneRules::parse`. An empty string means UTC.
        #[n(1)]
        rule: String,
    },
    /// Carries out the `on_loss` option after a volume's node was lost: prepares a new volume on
    /// another node, to be filled from a backup. If a service uses the volume together with other
    /// volumes, those volumes are replaced too.
    #[n(18)]
    Lost {
        /// Its full name.
        #[n(0)]
        name: String,
        /// The node that gets the new volumes.
        #[n(1)]
        node: NodeId,
        /// The time since the leader last heard from the volume's node.
        #[n(2)]
        silent_ms: u64,
    },
    /// Changes the disk of the volume with this number.
    #[n(19)]
    Disk {
        #[n(0)]
        number: u64,
        /// The change is refused if this is no longer the disk's `DiskRecord::generation`.
        #[n(1)]
        generation: u64,
        #[n(2)]
        change: DiskChange,
    },
    /// Records the provider's zone of a machine, so that the machine can take disks.
    #[n(20)]
    Located {
        #[n(0)]
        operation: OperationId,
        #[n(1)]
        zone: String,
    },
    /// The first backup in the repository with this number is large, see [`Repository::is_large`]
    /// (feature level 14).
    #[n(68)]
    CopyIsLarge(#[n(0)] u64),
    /// Like `CopyFailed`, but the reason is that a file of the repository is missing or was
    /// changed.
    #[n(21)]
    Damaged {
        #[n(0)]
        repository: u64,
        /// The new volume that was being filled. `None`: a backup was being made.
        #[n(1)]
        volume: Option<u64>,
        /// A message for the user.
        #[n(2)]
        reason: String,
        /// The new volume has all files that are readable, and gets its name.
        #[n(3)]
        is_filled: bool,
    },
    /// Gives a volume and its backups another name in the same project. Both names are full names.
    #[n(22)]
    Rename {
        #[n(0)]
        name: String,
        #[n(1)]
        to: String,
        /// If another volume has the name `to`, give that volume up.
        #[n(2)]
        replace: bool,
    },
    /// Creates an empty volume.
    #[n(67)]
    Create {
        /// Its full name.
        #[n(0)]
        name: String,
        /// `None`: the cluster chooses.
        #[n(1)]
        node: Option<NodeId>,
    },
    /// `disco volume accept`. For a volume, the user acknowledges that it has lost data: see
    /// [`Repository::last_before_data_loss`] and [`VolumeRecord::dropped`]. For a node's path, this
    /// may instead end the wait for its missing files or disk, or mark all nodes' copies as complete.
    #[n(23)]
    Accept(#[n(0)] String),
    /// Chooses the standby node for this volume and for the volumes that are used together with it.
    /// `None`: the volume no longer needs a standby.
    #[n(24)]
    Standby {
        #[n(0)]
        name: String,
        #[n(1)]
        node: Option<NodeId>,
    },
    /// The standby with this number has unpacked `snapshot`, unless there is a `problem`.
    #[n(25)]
    Unpacked {
        #[n(0)]
        number: u64,
        #[n(1)]
        snapshot: String,
        /// A message for the user, or empty.
        #[n(2)]
        problem: String,
        /// The images that the standby has fetched (feature level 12).
        #[n(3)]
        images: Option<Vec<crate::base::digest::Digest>>,
    },
    /// This round of pruning is done. See [`Repository::pruning`].
    #[n(26)]
    Pruned {
        #[n(0)]
        repository: u64,
        #[n(1)]
        round: u64,
    },
    /// The leader has run for this many more milliseconds. Removed volumes and their backups add
    /// these times up, to count down to their deletion. No clock can do that alone: a monotonic
    /// clock does not survive a reboot, and a wall clock may be wrong.
    #[n(27)]
    Waited(#[n(0)] u64),
    /// Sets [`VolumeRecord::backup_due_ms`] of the volumes with these numbers, and clears it for all
    /// others (feature level 15).
    #[n(78)]
    BackupsDue(#[n(0)] BTreeMap<u64, u64>),
    /// The updates that have waited since `since_ms` for a best-effort backup of the volume `name`
    /// continue without it.
    #[n(70)]
    BackupOverdue {
        #[n(0)]
        name: String,
        #[n(1)]
        since_ms: u64,
    },
    /// Requests a backup of the per-node volume `name`, because its node is about to get this
    /// `version` of `service` (feature level 14).
    #[n(75)]
    BackUpInTurn {
        #[n(0)]
        name: String,
        #[n(1)]
        service: String,
        #[n(2)]
        version: u64,
    },
    /// Moves a repository with all its backups to `node`.
    #[n(45)]
    MoveCopies {
        #[n(0)]
        repository: u64,
        #[n(1)]
        node: NodeId,
    },
    /// The repository `to` has received all files of the repository that is being moved, unless
    /// there is a `problem`.
    #[n(46)]
    CopiesMoved {
        #[n(0)]
        to: u64,
        /// A message for the user.
        #[n(1)]
        problem: Option<String>,
    },
    /// Changes the mirrors of all these volumes, or of none.
    #[n(47)]
    Mirror {
        /// The number of each volume, and the `MirrorRecord::generation` for which the change is
        /// meant.
        #[n(0)]
        parts: Vec<(u64, u64)>,
        #[n(1)]
        change: MirrorChange,
    },
    /// Gives the volume's mirror to `node`.
    #[n(48)]
    MoveMirror {
        #[n(0)]
        name: String,
        #[n(1)]
        node: NodeId,
    },
    /// A user chooses the node on which a mirrored volume continues, even if that node lacks
    /// writes.
    #[n(49)]
    Promote {
        #[n(0)]
        name: String,
        #[n(1)]
        node: NodeId,
    },
    /// A person keeps the password of this volume's backups outside of the cluster.
    #[n(55)]
    PasswordSaved(#[n(0)] String),
    /// Like `FromCopy`, but for a backup that is in the repository and not in the state's list.
    #[n(63)]
    FromSnapshot {
        #[n(0)]
        name: String,
        #[n(1)]
        node: NodeId,
        #[n(2)]
        repository: u64,
        #[n(3)]
        import: u64,
        /// The time that the snapshot records.
        #[n(4)]
        at_ms: u64,
        /// The snapshot's whole id.
        #[n(5)]
        snapshot: String,
    },
}

impl VolumeChange {
    /// The part of `Command::properties` for volumes.
    ///
    /// Volumes came with feature level 7, and later releases have added changes and optional
    /// fields. A change needs the level of the newest field that it uses, because an older manager
    /// would ignore that field.
    pub(crate) fn properties(&self) -> Properties {
        use self::VolumeChange::*;
        let (admin, leader) = (Properties::admin, Properties::leader);
        match self {
            // Administrators may request these operations. That includes confirming that they have
            // saved the backups' password (`PasswordSaved`), or that they accept a loss of data
            // (`Accept`).
            Create { .. } => admin(14),
            FromCopy { is_failover: Some(_), .. } | FromSnapshot { .. } => admin(12),
            PasswordSaved(_) => admin(10),
            MoveCopies { .. } | MoveMirror { .. } | Promote { .. } => admin(9),
            Rename { .. } | Accept(_) => admin(8),
            Remove { .. } | Restore { .. } | Import { .. } | Delete { .. } => admin(7),
            Copy { .. } | FromCopy { .. } | Move { .. } => admin(7),

            // No client may request the remaining changes. The leader makes them to record results
            // and its own decisions.
            Copied { backup, .. } => leader(match backup.details {
                // The backup has left out device files.
                Some(details) if details.lacks_devices.is_some() => 13,
                // The backup is of a single file, not of a folder.
                Some(details) if details.is_file.is_some() => 11,
                // The backup could not be read back.
                Some(details) if details.is_unverified.is_some() => 10,
                Some(_) => 8,
                None => 7,
            }),
            Mirror { change, .. } => leader(change.feature_level()),
            BackupsDue(_) => leader(15),
            BackUpInTurn { .. } | BackupOverdue { .. } | CopyIsLarge(_) => leader(14),
            Unpacked { images: Some(_), .. } => leader(12),
            // `Waited` advances the countdown until removed data is deleted.
            Pruned { .. } | Waited(_) | CopiesMoved { .. } => leader(9),
            Damaged { .. } | Standby { .. } | Unpacked { .. } => leader(8),
            // `Filled` ends a restore.
            Forget(_) | Filled(_) | CopyFailed { .. } | Lost { .. } | Disk { .. } => leader(7),
            Moved { .. } | MoveFailed { .. } => leader(7),
            // `Zone` records a node's time zone, and `Located` its cloud zone.
            Zone { .. } | Located { .. } => leader(7),
        }
    }
}

/// An image that has run on a volume.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VolumeWriter {
    #[n(0)]
    pub service: String,
    /// See `ServiceSpec::image_fingerprint`.
    #[n(1)]
    pub image: u64,
    /// When the image first ran on the volume. 0: before the cluster recorded such times.
    #[n(2)]
    pub since_ms: u64,
}
