//! Tracks how far this node has applied its Raft log to the cluster's state, and compacts the log
//! by replacing the applied entries with a snapshot of that state.

use super::{Config, cluster::own_seat::LocalRaft, outbox::Outbox};
use crate::logic::state::State;
use disco_model::base::limits::LOG_BYTES_MAX;
use std::sync::Arc;

/// Take a snapshot after this many applied entries.
const ENTRIES_PER_SNAPSHOT: u64 = 4096;
/// While this node runs a new program on trial, it does not compact its log, because a wrong
/// snapshot would still exist after a return to the previous program. If the log exceeds this size,
/// the node stops, and the previous program starts again.
const UNCONFIRMED_LOG_BYTES_MAX: usize = 8 * 1024 * 1024;
/// After this long without a new entry, also compact a log of more than `IDLE_ENTRIES` entries.
const IDLE_MS: u64 = 5_000;
const IDLE_ENTRIES: u64 = 256;

#[derive(Default)]
pub(super) struct AppliedLog {
    index: u64,
    /// When the newest entry was applied.
    last_applied_at: u64,
    /// The newest `Command::StateCheck` applied: its log index, and the digest of the state at that
    /// index.
    checked: Option<(u64, u64)>,
}

impl AppliedLog {
    pub(super) fn index(&self) -> u64 {
        self.index
    }

    pub(super) fn set_index(&mut self, index: u64) {
        self.index = index;
    }

    pub(super) fn record_change(&mut self, now: u64) {
        self.last_applied_at = now;
    }

    pub(super) fn changed_at(&self) -> u64 {
        self.last_applied_at
    }

    pub(super) fn checked(&self) -> Option<(u64, u64)> {
        self.checked
    }

    pub(super) fn record_check(&mut self, index: u64, state: &State) {
        self.checked = Some((index, state.digest()));
    }

    /// Replaces the applied log entries with a snapshot of the `state` if the log has grown long,
    /// or if Raft asks for one. An idle node compacts earlier.
    pub(super) fn compact(
        &mut self,
        state: &State,
        config: &Config,
        raft: &mut LocalRaft,
        now: u64,
        outbox: &mut Outbox,
    ) {
        let Some(consensus) = raft.consensus_mut() else { return };

        // After an upgrade, the new binary must not write a snapshot until the upgrade is
        // confirmed: a wrong snapshot would survive a rollback. If the log grows too long, the node
        // stops instead.
        let is_upgrade_unconfirmed = config.rollback_feature_level.is_some();
        if is_upgrade_unconfirmed {
            if consensus.log_bytes() > UNCONFIRMED_LOG_BYTES_MAX {
                outbox.stop_with_error(
                    "the Raft log reached its size limit before the upgrade to this release was \
                     confirmed"
                        .into(),
                );
            }
            return;
        }

        let entries = consensus.entries_since_snapshot();
        let log_bytes = consensus.log_bytes();
        let log_exceeds = |limit: usize| log_bytes > limit && entries > 0;
        let has_many_entries = entries >= ENTRIES_PER_SNAPSHOT;

        // Large snapshots are expensive to write, so let the log grow to half the size of the last
        // one. (`state_bytes` is the size of that snapshot plus the log.)
        let snapshot_bytes = consensus.state_bytes() - log_bytes;
        let base_limit = LOG_BYTES_MAX / 2;
        let has_many_bytes = log_exceeds(base_limit.max(snapshot_bytes / 2));

        // Compact the log of an idle node. Otherwise the entries of its last busy period would stay
        // in memory until it is busy again.
        let is_idle = now >= self.last_applied_at + IDLE_MS;
        let is_due_when_idle = is_idle && (entries > IDLE_ENTRIES || log_exceeds(base_limit));
        if consensus.take_wants_snapshot() || has_many_entries || has_many_bytes || is_due_when_idle
        {
            consensus.compact(Arc::new(state.encode()));
        }
    }
}
