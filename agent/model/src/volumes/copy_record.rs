//! What the state knows about one backup of a volume. `copies.rs` has the repositories.

use crate::base::shell;
use alloc::{format, string::String};
use minicbor::{Decode, Encode};

/// One backup of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackupRecord {
    /// The id of the snapshot, as `restic` shows it.
    #[n(0)]
    pub snapshot: String,
    /// The point in time that the backup captures, in milliseconds since 1970.
    #[n(1)]
    pub at_ms: u64,
    /// The size of all files.
    #[n(2)]
    pub bytes: u64,
    /// True if the whole backup was read back from the other node, and the data matched its
    /// digests.
    #[n(3)]
    pub is_verified: bool,
    /// `None`: a node or a leader of an earlier release has made the backup (feature level 8).
    #[n(4)]
    pub details: Option<BackupDetails>,
}

impl BackupRecord {
    /// Returns whether this backup is so much smaller than the backup `earlier` that data may have
    /// been lost: it has less than half of the bytes, or less than a tenth of at least 100 files.
    /// The size of a volume below 64 KiB varies too much, so its bytes count as lost only if none
    /// are left.
    pub fn has_lost_most_of(&self, earlier: &BackupRecord) -> bool {
        let lacks_bytes = if earlier.bytes >= 64 << 10 {
            self.bytes < earlier.bytes / 2
        } else {
            self.bytes == 0 && earlier.bytes > 0
        };
        lacks_bytes
            || self.details.zip(earlier.details).is_some_and(|(current, earlier)| {
                earlier.files >= 100 && current.files < earlier.files / 10
            })
    }
}

/// What a node has noticed while it made a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackupDetails {
    /// The number of files, not counting folders.
    #[n(0)]
    pub files: u64,
    /// How long the services were paused.
    #[n(1)]
    pub paused_ms: u64,
    /// The volume's file system can clone files, so the pause does not grow with their size.
    #[n(2)]
    pub is_cloned: bool,
    /// The node has read back `BackupOrder::packs_to_verify`, and all that this backup has stored.
    #[n(3)]
    pub has_verified_packs: bool,
    /// The time for which the leader had ordered that share. The leader sets this field. See
    /// `Repository::read_until_ms`.
    #[n(4)]
    pub read_until_ms: Option<u64>,
    /// Set if the backup is stored, but could not be read back from its bucket (feature level 10).
    #[n(5)]
    pub is_unverified: Option<bool>,
    /// Set if the bind mount is a single file. The backup has the file under the file's name
    /// (feature level 11).
    #[n(6)]
    pub is_file: Option<bool>,
    /// Set if the volume has device files that the backup leaves out (feature level 13).
    #[n(7)]
    pub lacks_devices: Option<bool>,
}

/// A compact record of a backup. It must be small, because the state lists many backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackupRef {
    /// See [`BackupRecord::at_ms`].
    #[n(0)]
    pub at_ms: u64,
    /// The first 16 hexadecimal digits of the snapshot's id.
    #[n(1)]
    id: u64,
    /// Set if thinning may delete the backup: the time at which the schedule asked for the backup.
    /// Volumes that are backed up together have the same value (feature level 12).
    #[n(2)]
    pub round_ms: Option<u64>,
    /// Set if only the schedule has asked for this backup on the volume's own disk (feature level
    /// 14).
    #[n(3)]
    pub is_unasked: Option<bool>,
}

impl BackupRef {
    /// Returns the compact form of a backup's record. `None`: the snapshot's id is not hexadecimal.
    pub fn from_record(backup: &BackupRecord) -> Option<BackupRef> {
        Some(BackupRef {
            at_ms: backup.at_ms,
            id: u64::from_str_radix(backup.snapshot.get(..16)?, 16).ok()?,
            round_ms: None,
            is_unasked: None,
        })
    }

    /// The beginning of the snapshot's id.
    pub fn snapshot(&self) -> String {
        format!("{:016x}", self.id)
    }
}

/// Returns the command that restores a snapshot, for use in a message. A bind mount is restored as
/// a volume, so its command asks for a name.
pub fn restore_command(volume: &str, snapshot: &str) -> String {
    let other = if volume.starts_with('/') { " --as NAME" } else { "" };
    format!("`disco volume restore {} --snapshot {snapshot:.8}{other}`", shell::word(&volume))
}
