//! The messages between the process that backs up a volume and the node that keeps the files of its
//! repository.

use disco_model::{
    projects::secret::SecretValue,
    volumes::{
        copies::{BackupOrder, BackupOutcome},
        copy_progress::BackupProgress,
    },
};
use minicbor::{Decode, Encode};
use std::time::Duration;

/// The maximum amount of file content in one message, in bytes.
pub const PIECE_BYTES: usize = 128 * 1024;
/// The maximum number of file names in one message.
pub const NAMES_MAX: usize = 1024;
pub const PROGRESS_EVERY: Duration = Duration::from_millis(500);

/// The first message to the backup process.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackupProcessRequest {
    /// The volume's full name.
    #[n(0)]
    pub name: String,
    /// The repository's password is derived from these 32 bytes.
    #[n(1)]
    pub secret: SecretValue,
    /// The current time, in milliseconds since 1970. The leader sends it because the node's own
    /// clock may be wrong.
    #[n(2)]
    pub at_ms: u64,
    /// Fill the volume from this snapshot. `None`: back up the volume.
    #[n(3)]
    pub snapshot_to_restore: Option<String>,
    /// The backup is scheduled, not requested by a user. If it is the first backup in its
    /// repository, it may use at most half of the free disk space on the node that stores the
    /// repository.
    #[n(4)]
    pub is_scheduled: bool,
    /// Verify the finished backup by reading it back.
    #[n(5)]
    pub verifies_whole_snapshot: bool,
    /// The volume has no backup yet in any repository.
    #[n(6)]
    pub is_first: bool,
    /// This work is a step in moving the volume to another node.
    #[n(7)]
    pub is_move: bool,
    /// How long the backup may pause the volume's services, as in `VolumeBackupOptions::pause_ms`.
    #[n(8)]
    pub pause_ms: u64,
    #[n(9)]
    pub skip: Vec<String>,
    /// When a volume is filled from a snapshot: the size limit of the new volume, in bytes.
    #[n(18)]
    pub size: Option<u64>,
    /// See [`BackupOrder::reports_damage`].
    #[n(19)]
    #[cbor(default)]
    pub reports_damage: bool,
    /// See [`BackupOrder::may_lack_files`].
    #[n(20)]
    #[cbor(default)]
    pub may_lack_files: bool,
    /// See [`BackupOrder::packs_to_verify`].
    #[n(21)]
    pub sample_to_verify: Option<(u16, u32)>,
    /// See [`BackupOrder::parent`].
    #[n(22)]
    pub parent_snapshot: Option<String>,
    /// See [`BackupOrder::is_standby`].
    #[n(23)]
    #[cbor(default)]
    pub is_standby: bool,
    /// Whether to send `FromChild::Progress`. A leader of an earlier release would pass that
    /// message on to the node that stores the repository.
    #[n(24)]
    #[cbor(default)]
    pub reports_progress: bool,
    /// See [`BackupOrder::may_stay_unverified`].
    #[n(25)]
    #[cbor(default)]
    pub may_stay_unverified: bool,
    /// See [`BackupOrder::is_thinnable`].
    #[n(26)]
    #[cbor(default)]
    pub is_thinnable: bool,
    /// See [`BackupOrder::reports_large`].
    #[n(30)]
    #[cbor(default)]
    pub reports_large: bool,
    /// See [`BackupOrder::spares_disk`].
    #[n(31)]
    #[cbor(default)]
    pub spares_disk: bool,
    /// Whether to send `FromChild::Meet`. See [`BackupOrder::shares_pause`].
    #[n(32)]
    #[cbor(default)]
    pub shares_pause: bool,
}

impl BackupProcessRequest {
    /// Builds the request for the backup process from the leader's `order` to back up or restore a
    /// volume. It leaves out the fields that the process does not need.
    pub fn of(order: &BackupOrder) -> BackupProcessRequest {
        BackupProcessRequest {
            name: order.name.clone(),
            secret: order.secret.clone(),
            at_ms: order.at_ms,
            snapshot_to_restore: order.restore_from.clone(),
            is_scheduled: order.is_automatic,
            verifies_whole_snapshot: order.verifies,
            is_first: order.is_first,
            reports_large: order.reports_large,
            spares_disk: order.spares_disk,
            shares_pause: order.shares_pause,
            // An order has a `step` only if it is part of moving the volume to another node.
            is_move: order.step.is_some(),
            pause_ms: order.options.pause_ms,
            skip: order.options.skip.clone(),
            size: order.size,
            // Whether the process may report a damaged repository as such. Old releases lack that.
            reports_damage: order.reports_damage,
            // Whether a restore may skip files that cannot be read.
            may_lack_files: order.may_lack_files,
            // Whether a backup counts even if the storage refuses to let us read it back.
            may_stay_unverified: order.may_stay_unverified,
            // Whether the snapshot may be deleted before it expires, to thin out frequent backups.
            is_thinnable: order.is_thinnable,
            // Which of the repository's data files (restic's "packs") to read back as a spot check.
            sample_to_verify: order.packs_to_verify,
            parent_snapshot: order.parent.clone(),
            // Whether a restore only updates a spare copy of the volume, a "standby replica".
            is_standby: order.is_standby,
            // Progress costs one more walk through the volume, so report it only if a user may be
            // waiting. Nobody waits for a scheduled backup, or for the update of a standby replica.
            reports_progress: !order.is_automatic && !order.is_standby,
        }
    }
}

/// A message from the backup process.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FromChild {
    #[n(0)]
    Request(#[n(0)] FileRequest),
    /// The work has ended. This is the last message.
    #[n(1)]
    Finished(#[n(0)] BackupOutcome),
    /// For the leader. It gets no answer.
    #[n(2)]
    Progress(#[n(0)] BackupProgress),
    /// For the leader, which answers with `FileAnswer::Done` once each backup that shares the pause
    /// has sent this as often, or has ended.
    #[n(3)]
    Meet,
}

/// A request about a repository's files. The operations are named after the methods of
/// `disco_copies::RepositoryStorage`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FileRequest {
    /// Store a file. Its content follows in `Data` messages. The answer is `Done`.
    #[n(0)]
    Put {
        #[n(0)]
        name: String,
        #[n(1)]
        length: u64,
    },
    /// A piece of the file. An empty piece aborts the upload, and the answer is `Failed`.
    #[n(1)]
    Data(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    /// Read a part of a file. The answer is `Data`, any number of times, and then `Done`.
    #[n(2)]
    Get {
        #[n(0)]
        name: String,
        #[n(1)]
        from: u64,
        /// 0: up to the end.
        #[n(2)]
        length: u64,
    },
    /// List the files in a folder. The answer is `Files`, any number of times, and then `Done`.
    #[n(3)]
    List(#[n(0)] String),
    #[n(4)]
    Delete(#[n(0)] String),
    /// Ask how many more bytes can be stored in the repository. The answer is `FreeBytes`, and then
    /// `Done`.
    #[n(5)]
    FreeBytes,
    /// Ask the node to free disk space until the repository can store this many more bytes. The
    /// answer is `Done` if it can then.
    #[n(6)]
    MakeRoom(#[n(0)] u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FileAnswer {
    #[n(0)]
    Done,
    #[n(1)]
    Data(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    /// In bytes.
    #[n(4)]
    FreeBytes(#[n(0)] u64),
    /// Names and lengths.
    #[n(2)]
    Files(#[n(0)] Vec<(String, u64)>),
    #[n(3)]
    Failed {
        /// There is no such file.
        #[n(0)]
        is_missing: bool,
        /// The error message for the user.
        #[n(1)]
        why: String,
        /// The disk is full.
        #[n(2)]
        is_full: bool,
    },
}
