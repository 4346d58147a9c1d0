//! Volumes: folders with data, each on one node.

use super::{
    copies::{CopyRecord, CopySource, MoveStep, Repository},
    disk::DiskChange,
    ids::{NodeId, OperationId},
    limits::{IMPORT_MS_MAX, VOLUME_KEPT_MS},
    topic::Topic,
};
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// A volume in the replicated state. The state stores it under its full name, like `data` or `blog/data`. A folder of the node that a
/// single task writes to is stored in the same way, under its path, like `/mnt/photos`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VolumeRecord {
    /// The node that has the data. This changes only if the volume has a disk (`model::disk`).
    #[n(0)]
    pub node: NodeId,
    #[n(1)]
    pub made_ms: u64,
    /// Ascending, never reused: a new volume of the same name begins empty, in a folder of its own.
    #[n(2)]
    pub number: u64,
}

/// A volume that a person gave up, or one whose data is still arriving. Its data is on the node until it is deleted.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct GivenUpVolume {
    /// The full name that it had, or will get.
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub record: VolumeRecord,
    /// When it was given up, or its import began.
    #[n(2)]
    pub since_ms: u64,
    /// The data is no longer kept, and its node must delete it.
    #[n(3)]
    pub is_over: bool,
    /// The number of the import that fills it.
    #[n(4)]
    pub import: Option<u64>,
    /// Its data comes from this copy.
    #[n(5)]
    pub copy: Option<CopySource>,
    /// This volume was replaced by one restored from a copy, so it may have newer data than its replacement. Only a person may delete it.
    #[n(6)]
    #[cbor(default)]
    pub stays: bool,
    /// A move or an import has replaced this volume, so a person can bring it back only by its number, not by its name.
    #[n(7)]
    #[cbor(default)]
    pub is_replaced: bool,
}

impl GivenUpVolume {
    pub fn new(name: String, record: VolumeRecord, since_ms: u64) -> GivenUpVolume {
        GivenUpVolume { name, record, since_ms, is_over: false, import: None, copy: None, stays: false, is_replaced: false }
    }

    /// How long its data stays after `since_ms`. `None`: until a person deletes it.
    pub fn kept_ms(&self) -> Option<u64> {
        match self.import {
            _ if self.stays => None,
            Some(_) => Some(IMPORT_MS_MAX),
            None => Some(VOLUME_KEPT_MS),
        }
    }

    /// When its data is deleted, unless a person decides otherwise.
    pub fn deleted_ms(&self) -> Option<u64> {
        if self.is_over { Some(self.since_ms) } else { Some(self.since_ms.saturating_add(self.kept_ms()?)) }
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
    /// Its copies, by the numbers of their repositories.
    pub copies: Vec<(u64, Repository)>,
    /// The node to which it moves.
    pub moves: Option<(NodeId, MoveStep)>,
}

/// A change of the volumes, in the log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum VolumeChange {
    /// A person gives up a volume. Its data stays for a while.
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
        /// Bring it back even if there is another volume with the same name. That volume is then given up.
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
        /// A random number, which the client that sent this change uses to find the new volume.
        #[n(2)]
        import: u64,
        /// Allow the import even if a volume with this name exists.
        #[n(3)]
        replace: bool,
    },
    /// The data of a given-up volume must be deleted. Refused before its time is over, unless `early` is set.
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
    /// A copy of the volume is due now.
    #[n(5)]
    Copy {
        /// Its full name.
        #[n(0)]
        name: String,
        /// The node that gets the copy; `None`: the cluster chooses.
        #[n(1)]
        node: Option<NodeId>,
        /// The plan, not a person, asks for the copy. See [`Repository::is_planned`].
        #[n(2)]
        is_planned: bool,
    },
    /// The repository with this number has a new copy.
    #[n(6)]
    Copied {
        #[n(0)]
        repository: u64,
        #[n(1)]
        copy: CopyRecord,
    },
    /// Prepares a new volume on `node`. The volume gets its data from a copy in `repository`.
    #[n(7)]
    FromCopy {
        /// Its full name. If the copied volume has this name, the new one takes its place.
        #[n(0)]
        name: String,
        #[n(1)]
        node: NodeId,
        #[n(2)]
        repository: u64,
        /// A random number, which the client that sent this change uses to find the new volume.
        #[n(3)]
        import: u64,
        /// The time of the copy; `None`: the newest one.
        #[n(8)]
        at_ms: Option<u64>,
    },
    /// The new volume with this number has the data of its copy.
    #[n(8)]
    Filled(#[n(0)] u64),
    /// Copying has failed: either into this repository, or from this repository into the new volume `volume`.
    #[n(9)]
    CopyFailed {
        #[n(0)]
        repository: u64,
        /// `None`: the copy into the repository has failed.
        #[n(1)]
        volume: Option<u64>,
        /// Text for people.
        #[n(2)]
        why: String,
        /// The keeper has too little room.
        #[n(3)]
        is_full: bool,
    },
    /// Moves a volume to this node, with all volumes that services use together with it. If `node` is the volume's current node, this
    /// cancels a move in progress.
    #[n(10)]
    Move {
        /// Its full name.
        #[n(0)]
        name: String,
        #[n(1)]
        node: NodeId,
    },
    /// The part of the move with this repository has completed a step.
    #[n(11)]
    Moved {
        #[n(0)]
        repository: u64,
        #[n(1)]
        step: MoveStep,
        /// The copy that the step has made; empty after [`MoveStep::Fill`].
        #[n(2)]
        snapshot: String,
    },
    /// The part of the move with this repository has failed.
    #[n(12)]
    MoveFailed {
        #[n(0)]
        repository: u64,
        /// Text for people.
        #[n(1)]
        why: String,
        /// Another attempt would not help.
        #[n(2)]
        is_final: bool,
    },
    /// Records the time zone of a node with volumes, so that they can be copied during the node's night.
    #[n(13)]
    Zone {
        #[n(0)]
        node: NodeId,
        /// See `Zone::parse`; empty: UTC.
        #[n(1)]
        rule: String,
    },
    /// Carries out `on_loss`: prepares new volumes for this one, and for all volumes that services use together with it.
    #[n(18)]
    Lost {
        /// Its full name.
        #[n(0)]
        name: String,
        /// The node that gets the new volumes.
        #[n(1)]
        node: NodeId,
        /// How long the leader has not heard from the volume's node.
        #[n(2)]
        silent_ms: u64,
    },
    /// Changes the disk of the volume with this number.
    #[n(19)]
    Disk {
        #[n(0)]
        number: u64,
        /// The change is refused if the disk has another turn by now.
        #[n(1)]
        turn: u64,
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
}

impl VolumeChange {
    /// Who may ask for this change.
    pub fn topic(&self) -> Topic {
        use self::VolumeChange::*;
        match self {
            Remove { .. } | Restore { .. } | Import { .. } | Delete { .. } | Copy { .. } | FromCopy { .. } | Move { .. } => Topic::Cluster,
            // The leader asks for these when a node has done its work.
            Forget(_) | Copied { .. } | Filled(_) | CopyFailed { .. } | Moved { .. } | MoveFailed { .. } | Zone { .. } => Topic::Leader,
            Lost { .. } | Disk { .. } | Located { .. } => Topic::Leader,
        }
    }
}
