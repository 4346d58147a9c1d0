//! Mirrors: a volume whose blocks the kernel's DRBD replicates to a second node. The *writer* is
//! the volume's node, and the *mirror* is the second node. `docs/decisions/0033` has the reasons.
//!
//! The nodes decide nothing. The leader asks both nodes for their [`MirrorStatus`] every second. It
//! answers with a [`MirrorStep`] for one node, or with a [`MirrorChange`] in the log. Steps and
//! changes may arrive late, so each names the `MirrorRecord::generation` that the leader saw, and
//! a step also names the status.

use crate::{
    base::{codec, ids::NodeId, secret::SecretValue},
    services::container::Image,
};
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

pub use crate::cluster::share::MirrorSupport;

/// The lease of a task with a mirrored volume: the mirror takes over after this long.
pub const MIRROR_LEASE_MS: u64 = 30_000;
/// How long the mirror's end of the tunnel waits for the writer to connect.
pub const MIRROR_LISTENS_MS: u64 = 20_000;
/// The unit in which a volume is written, and compared.
pub const MIRROR_BLOCK_BYTES: u64 = 4096;
/// How much a node reads for one order of a comparison. It gets about one order a second.
pub const MIRROR_RANGE_BYTES: u64 = 8 << 20;

/// The mirror of a volume, in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MirrorRecord {
    /// A full name that the volume has or had. Nodes find the volume's files by this name and the
    /// volume's number.
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub stage: MirrorStage,
    /// Rises with each change of this record.
    #[n(2)]
    pub generation: u64,
    #[n(3)]
    pub bytes: u64,
    #[n(4)]
    pub mirror: Option<NodeId>,
    /// The `generation` at which the two nodes became a pair. DRBD's earlier record of the
    /// differences between two disks is not valid for this pair.
    #[n(5)]
    pub pairing: u64,
    /// Set while the mirror is in sync, which means that it has every acknowledged write. The value
    /// is the mirror's [`MirrorStatus::attachment`].
    #[n(6)]
    pub synced_attachment: Option<u64>,
    /// Allows the writer to continue without the mirror, but only while its status has this
    /// [`MirrorStatus::stamp`]. Any change of the record withdraws the permission.
    #[n(7)]
    pub released: Option<u64>,
    /// When the mirror fell behind. `None`: the mirror is in sync, or has never been.
    #[n(8)]
    pub behind_since_ms: Option<u64>,
    /// The user wants the mirror to become the writer.
    #[n(9)]
    pub is_moving: bool,
    /// The services stop, so that the two nodes can change roles.
    #[n(10)]
    pub is_switching_roles: bool,
    /// The writer may lack acknowledged writes, so it does not continue until a user decides.
    #[n(11)]
    pub may_lack_writes: bool,
    /// Nodes that may have files of an earlier mirror.
    #[n(12)]
    pub former_mirrors: Vec<NodeId>,
    /// Set for a pair of release 88f832cc, until both files have proved to be the same.
    #[n(13)]
    pub comparison: Option<MirrorComparison>,
}

/// The progress and the findings of a comparison of the writer's file with the mirror's file. All
/// fields are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MirrorComparison {
    /// Everything before this offset has been compared.
    #[n(0)]
    pub offset: u64,
    #[n(1)]
    pub differing: u64,
    /// The bytes where the writer has zeros and the mirror has data. `mirror_zeros` counts the
    /// reverse.
    #[n(2)]
    pub writer_zeros: u64,
    #[n(3)]
    pub mirror_zeros: u64,
}

impl MirrorRecord {
    /// Whether the two files differ. Either file may be the damaged one, so only a user may let one
    /// file replace the other.
    pub fn differs(&self) -> bool {
        self.stage == MirrorStage::Active && self.comparison.is_some_and(|it| it.differing > 0)
    }

    /// Whether this node is the mirror, or a former mirror.
    pub fn has_file_on(&self, node: NodeId) -> bool {
        self.mirror == Some(node) || self.former_mirrors.contains(&node)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MirrorStage {
    /// The writer puts DRBD between its file and its tasks.
    #[n(0)]
    Starting,
    #[n(1)]
    Active,
    /// The writer takes DRBD away again.
    #[n(2)]
    Ending,
    /// The volume is not mirrored. The record is kept for its `generation` and its
    /// `former_mirrors`.
    #[n(3)]
    Off,
    /// The volume stays an ordinary volume until two nodes have loaded the DRBD module.
    #[n(4)]
    Postponed,
}

/// A change of mirrors, in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MirrorChange {
    /// The writer may continue without the mirror, from the status with this stamp.
    #[n(0)]
    Alone(#[n(0)] u64),
    /// The mirror with this attachment has caught up.
    #[n(1)]
    InStep(#[n(0)] u64),
    /// The mirror has cut the writer off, and the two change roles.
    #[n(2)]
    Takeover,
    #[n(3)]
    Started,
    #[n(4)]
    Ended,
    /// This node gets the mirror.
    #[n(5)]
    Assign(#[n(0)] NodeId),
    /// Begins a planned handover: the services stop, so that the two nodes can change roles.
    #[n(6)]
    Yield,
    /// The writer's disk has failed, or its file is missing, so the writer may lack acknowledged
    /// writes (`MirrorRecord::may_lack_writes`).
    #[n(7)]
    Doubt,
    /// This former mirror has deleted its files.
    #[n(8)]
    Deleted(#[n(0)] NodeId),
    /// The module has loaded on two nodes, so the services restart for a postponed mirror.
    #[n(9)]
    Loaded,
    /// The module does not load on the writer.
    #[n(10)]
    Postpone,
    #[n(11)]
    Compared(#[n(0)] MirrorComparison),
}

impl MirrorChange {
    /// See `Command::feature_level`.
    pub(crate) fn feature_level(&self) -> u32 {
        use MirrorChange::*;
        match self {
            Alone(_) | InStep(_) | Takeover | Started | Ended | Assign(_) | Yield | Doubt
            | Deleted(_) => 9,
            Loaded | Postpone | Compared(_) => 10,
        }
    }
}

/// What the leader asks of a node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MirrorOrder {
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub number: u64,
    #[n(2)]
    pub generation: u64,
    #[n(3)]
    pub pairing: u64,
    #[n(4)]
    pub bytes: u64,
    /// The stamp of the status for which the step is meant.
    #[n(5)]
    pub stamp: u64,
    #[n(6)]
    pub step: MirrorStep,
    /// For `Listen` and `Connect`.
    #[n(7)]
    pub peer: Option<MirrorPeer>,
    /// The images that the volume's services would need on the mirror's node, each with the login
    /// for its registry. Only some of the orders for the mirror have them.
    #[n(8)]
    pub images: Vec<(Image, Option<SecretValue>)>,
    /// Asks for the checksums of [`MIRROR_RANGE_BYTES`] from this offset.
    #[n(9)]
    pub checksums_at: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MirrorPeer {
    #[n(0)]
    pub node: NodeId,
    #[n(1)]
    pub address: String,
    /// DRBD's shared secret. Each generation has its own secret, so only nodes that know the same
    /// generation connect.
    #[n(2)]
    pub secret: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MirrorStep {
    /// Only report the status.
    #[n(0)]
    ReportStatus,
    /// Like `Write`, for the first time: the node's file is the volume.
    #[n(1)]
    Adopt,
    /// Like `Adopt`, and the node makes the file if it is missing.
    #[n(2)]
    Create,
    /// Attach the file, become primary, and resume frozen writes.
    #[n(3)]
    Write,
    /// Attach the file, making it if necessary, and accept one connection from the writer.
    #[n(4)]
    Listen,
    /// Connect to the mirror, once.
    #[n(5)]
    Connect,
    #[n(6)]
    Disconnect,
    /// Detach the file, unless it is mounted.
    #[n(7)]
    Demote,
    /// Kill the volume's tasks, fail their writes, and detach the file.
    #[n(8)]
    Detach,
    /// Like `Demote`. Afterwards the file is an ordinary volume.
    #[n(9)]
    Release,
    /// Like `Detach`, and delete the file.
    #[n(10)]
    Delete,
    /// Load the module.
    #[n(11)]
    Load,
}

impl MirrorOrder {
    /// Whether this order is still up to date, so that a node may take its step. `turn` is the
    /// highest generation that the node has seen.
    pub fn is_current(&self, turn: u64, status: &MirrorStatus) -> bool {
        self.generation >= turn && self.stamp == status.stamp
    }
}

/// A node's answer to an order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MirrorAnswer {
    #[n(0)]
    pub status: MirrorStatus,
    /// Why the step has failed, as a message for the user.
    #[n(1)]
    pub failure: Option<String>,
    /// One checksum for each block of the range; 0 stands for a block of zeros. `None`: the order
    /// has not asked for checksums.
    #[n(2)]
    pub checksums: Option<Result<Vec<u32>, String>>,
}

/// What a node's kernel says about a mirrored volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MirrorStatus {
    /// See [`MirrorStatus::stamped`].
    #[n(0)]
    pub stamp: u64,
    /// A random number that stays the same as long as the file is attached to DRBD. `None`: the
    /// file is not attached.
    #[n(1)]
    pub attachment: Option<u64>,
    /// The [`MirrorRecord::pairing`] of the last connection.
    #[n(2)]
    pub pairing: u64,
    #[n(3)]
    pub is_primary: bool,
    /// The link is lost, and writes wait.
    #[n(4)]
    pub is_frozen: bool,
    #[n(5)]
    pub link: MirrorLink,
    #[n(6)]
    pub disk: MirrorDisk,
    /// The other node's disk is `UpToDate`.
    #[n(7)]
    pub is_peer_up_to_date: bool,
    /// How much of the volume is known to be the same on both nodes.
    #[n(8)]
    pub percent: u8,
    /// The node has neither the volume's file nor a folder for it.
    #[n(9)]
    pub lacks_file: bool,
    /// Whether the module is loaded, in a version that the node can drive.
    #[n(10)]
    pub is_loaded: Option<bool>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MirrorLink {
    /// The node makes no connection until it gets an order.
    #[default]
    #[n(0)]
    StandAlone,
    /// The kernel waits for a connection.
    #[n(1)]
    Unconnected,
    #[n(2)]
    Syncing,
    #[n(3)]
    Connected,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MirrorDisk {
    /// The node has no metadata of DRBD for the volume.
    #[default]
    #[n(0)]
    Missing,
    #[n(1)]
    Failed,
    /// A resync has begun, and has not finished or has not reached the disk. So the file has no
    /// usable file system.
    #[n(2)]
    Inconsistent,
    #[n(3)]
    Consistent,
    /// A stale mirror reports this state too, so the state alone does not justify a takeover.
    #[n(4)]
    UpToDate,
}

impl MirrorStatus {
    /// Returns the status with its `stamp` filled in. An order names the stamp of the status that
    /// the leader saw, so that the node can ignore an outdated order. Each freeze of the writes
    /// gets a different stamp.
    ///
    /// `steps` must change with each step that the node takes, and with each boot.
    pub fn stamped(self, steps: u64) -> MirrorStatus {
        let facts = (steps, self.attachment, self.is_frozen, self.link == MirrorLink::StandAlone);
        MirrorStatus { stamp: codec::fingerprint_of(&facts), ..self }
    }

    pub fn may_write(&self) -> bool {
        self.is_primary && !self.is_frozen && self.disk != MirrorDisk::Failed
    }

    /// Whether DRBD's record of the blocks that this mirror lacks can be trusted. DRBD counts a
    /// block as copied before the block is on the disk, so an unfinished resync may continue only
    /// if the file has stayed attached to DRBD. The record must also be from the same pair of
    /// nodes, which `pairing` identifies.
    pub fn knows_missing_blocks(&self, pairing: u64) -> bool {
        self.pairing == pairing && (self.has_usable_data() || self.attachment.is_some())
    }

    /// Whether the node's file has a usable file system, however old.
    pub fn has_usable_data(&self) -> bool {
        matches!(self.disk, MirrorDisk::Consistent | MirrorDisk::UpToDate)
    }
}

/// A volume's mirror in the status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorView {
    pub node: Option<NodeId>,
    pub state: MirrorState,
    /// The progress of the resync. Set while the mirror is catching up.
    pub percent: Option<u8>,
    /// Why the mirror is not in sync, as text for the user.
    pub reason: String,
    pub behind_since_ms: Option<u64>,
    pub is_moving: bool,
    pub is_postponed: bool,
    /// See [`MirrorRecord::differs`]. This is also true while the state is `Waiting`, and for
    /// volumes that are used together with a volume that differs.
    pub differs: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorState {
    InSync,
    CatchingUp,
    Alone,
    /// No node may write.
    Waiting,
    /// See [`MirrorRecord::differs`].
    Differs,
}

impl MirrorState {
    /// The name in JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            MirrorState::InSync => "in_step",
            MirrorState::CatchingUp => "catching_up",
            MirrorState::Alone => "alone",
            MirrorState::Waiting => "waiting",
            MirrorState::Differs => "differs",
        }
    }
}
