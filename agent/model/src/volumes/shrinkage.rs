//! The sizes to which a volume may shrink without an alarm.
//!
//! A compaction looks like a loss of data, and only a person can tell the two apart. But a program
//! compacts to about the same size each time, so a size that the user has accepted once also covers
//! later compactions.
//!
//! The alarm is raised if a backup has lost more than half of its bytes (from at least 64 KiB),
//! more than nine tenths of its files (from at least 100), or all of its bytes.
//!
//! A later drop to between half and twice an accepted size is not reported, unless the volume is
//! then empty (1 KiB or less). Eight accepted sizes are recorded per volume. The last drop can be
//! accepted even if the volume has grown again, unless it was restored since.

use super::copy_record::BackupRecord;
use crate::base::limits::ACCEPTED_SIZES_MAX;
use alloc::vec::Vec;
use minicbor::{Decode, Encode};

/// A volume of at most this size counts as empty: it may have only pid files and locks.
pub const EMPTY_BYTES_MAX: u64 = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Shrinkage {
    /// The size after the last drop that raised an alarm. It is stored because the volume may have
    /// grown again by the time that a user accepts the drop.
    #[n(0)]
    unaccepted: Option<BackupSize>,
    /// The sizes that a user has accepted, oldest first.
    #[n(1)]
    accepted: Vec<BackupSize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
struct BackupSize {
    #[n(0)]
    bytes: u64,
    #[n(1)]
    files: u64,
}

impl BackupSize {
    fn of(backup: &BackupRecord) -> BackupSize {
        BackupSize { bytes: backup.bytes, files: backup.details.map_or(0, |facts| facts.files) }
    }
}

impl Shrinkage {
    /// Whether a drop to this backup's size needs no alarm, because the user has accepted a similar
    /// size before. The backup must have between half and twice the bytes of that size, and at
    /// least half of its files. An empty backup never passes.
    pub fn allows(&self, backup: &BackupRecord) -> bool {
        let new = BackupSize::of(backup);
        let is_similar = |size: &BackupSize| {
            (size.bytes / 2..=size.bytes.saturating_mul(2)).contains(&new.bytes)
                && new.files >= size.files / 2
        };
        new.bytes > EMPTY_BYTES_MAX && self.accepted.iter().any(is_similar)
    }

    /// Remembers the size of a backup that has raised the alarm, so that a user can accept it.
    pub fn record_fall(&mut self, backup: &BackupRecord) {
        self.unaccepted = Some(BackupSize::of(backup));
    }

    /// Adds the size from the last alarm to the accepted sizes, and forgets the oldest beyond the
    /// limit.
    pub fn accept_last_fall(&mut self) {
        self.accepted.extend(self.unaccepted.take());
        self.accepted.drain(..self.accepted.len().saturating_sub(ACCEPTED_SIZES_MAX));
    }

    /// Returns the record for a volume that is restored from a backup. The restore undoes the last
    /// drop in size, so only the accepted sizes remain.
    pub fn after_restore(&self) -> Shrinkage {
        Shrinkage { unaccepted: None, accepted: self.accepted.clone() }
    }
}
