//! An in-memory copy of the log since the last compaction. raft-rs reads its entries from here.
//!
//! The on-disk store is read only at startup, so the log must also be in memory. Compaction limits
//! its size (`AppliedLog::compact`). A peer that needs older entries gets the snapshot instead.

use disco_model::{base::limits::LOG_ENTRIES_KEPT, query::LogPosition};
use raft::{
    GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata},
};
use std::{cell::Cell, collections::VecDeque, sync::Arc};

/// The maximum total size of the entries that are kept although the snapshot already covers them.
const KEPT_BYTES_MAX: usize = 64 * 1024;

pub(super) struct MemoryLog {
    /// The entries after `last_dropped`, without gaps.
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The last entry that is no longer in memory.
    last_dropped: LogPosition,
    /// The last entry that the newest snapshot covers.
    snapshot: LogPosition,
    /// The membership at the newest snapshot.
    snapshot_conf: ConfState,
    /// The state that the newest snapshot contains.
    data: Arc<Vec<u8>>,
    /// True if a peer needs a snapshot and cannot use the current one.
    needs_newer_snapshot: Cell<bool>,
    pub(super) hard_state: HardState,
    /// The applied membership.
    pub(super) conf: ConfState,
}

impl MemoryLog {
    /// The log of a member that has no data yet. The member waits for a snapshot from the leader.
    pub(super) fn empty() -> MemoryLog {
        MemoryLog {
            entries: VecDeque::new(),
            bytes: 0,
            last_dropped: LogPosition::default(),
            snapshot: LogPosition::default(),
            snapshot_conf: ConfState::default(),
            data: Arc::new(Vec::new()),
            needs_newer_snapshot: Cell::new(false),
            hard_state: HardState::default(),
            conf: ConfState::default(),
        }
    }

    /// Replaces the whole log with a snapshot at `index` and `term`, which has the membership
    /// `conf` and the encoded state `data`. Raises the commit index and the term to the snapshot's
    /// if they are lower.
    pub(super) fn restore(&mut self, index: u64, term: u64, conf: ConfState, data: Arc<Vec<u8>>) {
        self.entries.clear();
        self.bytes = 0;
        self.last_dropped = LogPosition { index, term };
        self.conf = conf.clone();
        self.snapshot = LogPosition { index, term };
        self.snapshot_conf = conf;
        self.data = data;
        if self.hard_state.commit < index {
            self.hard_state.commit = index;
        }
        if self.hard_state.term < term {
            self.hard_state.term = term;
        }
    }

    /// Appends `new_entries`, first dropping any existing entries at or after their first index,
    /// because a new leader may overwrite uncommitted entries. Panics if that would leave a gap.
    pub(super) fn append(&mut self, new_entries: &[Entry]) {
        let Some(first) = new_entries.first() else { return };
        while self.entries.back().is_some_and(|last| last.index >= first.index) {
            let dropped = self.entries.pop_back().expect("just seen");
            self.bytes -= dropped.data.len() + dropped.context.len();
        }
        assert!(
            self.last() + 1 == first.index,
            "a gap in the log: {} then {}",
            self.last(),
            first.index
        );
        for entry in new_entries {
            self.bytes += entry.data.len() + entry.context.len();
            self.entries.push_back(entry.clone());
        }
    }

    /// Makes `data`, the state at `index`, the newest snapshot, and drops most of the entries that
    /// it covers. The last few stay, so that a follower that is slightly behind does not need the
    /// whole snapshot.
    pub(super) fn compact(&mut self, index: u64, data: Arc<Vec<u8>>) {
        let term = self.term(index).expect("compaction stays within the log");
        self.snapshot = LogPosition { index, term };
        self.snapshot_conf = self.conf.clone();
        self.data = data;
        let mut covered_bytes: usize = self
            .entries
            .iter()
            .take_while(|entry| entry.index <= index)
            .map(|entry| entry.data.len())
            .sum();
        while let Some(first) = self.entries.front() {
            let is_after_snapshot = first.index > index;
            let are_few_left =
                first.index + LOG_ENTRIES_KEPT > index && covered_bytes <= KEPT_BYTES_MAX;
            if is_after_snapshot || are_few_left {
                break;
            }
            let dropped = self.entries.pop_front().expect("just seen");
            covered_bytes -= dropped.data.len();
            self.bytes -= dropped.data.len() + dropped.context.len();
            self.last_dropped = LogPosition { index: dropped.index, term: dropped.term };
        }
        self.entries.shrink_to(self.entries.len() * 2);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn last(&self) -> u64 {
        self.entries.back().map_or(self.last_dropped.index, |e| e.index)
    }

    /// Whether a peer has needed a newer snapshot since the last call of this function.
    pub(super) fn take_wants_newer(&self) -> bool {
        self.needs_newer_snapshot.take()
    }

    pub(super) fn snapshot_index(&self) -> u64 {
        self.snapshot.index
    }

    pub(super) fn snapshot_meta(&self) -> SnapshotMetadata {
        let LogPosition { index, term } = self.snapshot;
        SnapshotMetadata { index, term, conf_state: Some(self.snapshot_conf.clone()) }
    }

    pub(super) fn snapshot_data(&self) -> Arc<Vec<u8>> {
        self.data.clone()
    }
}

impl Storage for MemoryLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.last_dropped.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        let from = (low - self.last_dropped.index - 1) as usize;
        let to = (high - self.last_dropped.index - 1) as usize;
        let mut entries: Vec<Entry> = self.entries.range(from..to).cloned().collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        // The last dropped entry and the snapshot's entry may be gone, but Raft needs their terms.
        if index == self.last_dropped.index {
            return Ok(self.last_dropped.term);
        }
        if index == self.snapshot.index {
            return Ok(self.snapshot.term);
        }
        if index < self.last_dropped.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        let offset = (index - self.last_dropped.index - 1) as usize;
        self.entries
            .get(offset)
            .map(|entry| entry.term)
            .ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.last_dropped.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns the position and membership of the newest snapshot, for the member `to`. If that
    /// member cannot use the snapshot, reports it as temporarily unavailable, and notes that a
    /// newer one is needed.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        // A new member ignores a snapshot that does not list it as a member. If it were sent such a
        // snapshot, it would wait for ever.
        let conf = &self.snapshot_conf;
        let contains_peer =
            [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next]
                .iter()
                .any(|set| set.contains(&to));
        if !contains_peer || self.snapshot.index < request_index {
            self.needs_newer_snapshot.set(true);
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        // The data is sent separately from the message, which contains only the snapshot's
        // position.
        let mut snapshot = Snapshot::default();
        *snapshot.mut_metadata() = self.snapshot_meta();
        Ok(snapshot)
    }
}
