//! Runs on the leader: records the result of a backup, a restore or a move in the Raft log.
//!
//! All of this work copies data between a volume and a restic-style backup repository. Volumes and
//! repositories are identified by numbers.

use crate::logic::{
    kinds,
    plan::{self, CallKey},
    replica::Replica,
    state::{State, bounded},
};
use disco_model::{
    base::{digest::Digest, limits::EVENT_TEXT_BYTES_MAX},
    command::Command,
    volumes::{
        copies::{BackupDetails, BackupOutcome, BackupRecord, MoveStep},
        volume::VolumeChange,
    },
};

/// How often a backup is tried while the node that stores it frees disk space. That takes up to
/// five minutes.
const TRIES_DURING_DISK_CLEANUP: u32 = 14;

impl Replica {
    /// Handles the outcome of copying data between a volume and a backup repository, and proposes
    /// the log command that records it. Outcomes that this leader is not waiting for are ignored.
    ///
    /// `volume` and `step` have the values from the `BackupOrder`. `step` is set only if the work
    /// belongs to a move to another node; it holds the number of the new volume there, and the
    /// stage of the move.
    pub(in crate::logic::replica) fn handle_copied(
        &mut self,
        repository: u64,
        volume: u64,
        step: Option<(u64, MoveStep)>,
        outcome: BackupOutcome,
    ) {
        let number = step.map_or(volume, |(arriving, _)| arriving);
        let key = CallKey::CopyVolume(number);
        let Some(leading) =
            self.leading.as_mut().filter(|leading| leading.observed.is_in_progress(key))
        else {
            return;
        };
        leading.observed.end_call(key);
        let pending = leading.backup_orders.remove(&number).unwrap_or_default();

        // After damage, the next attempt has another repository or another snapshot.
        if !matches!(
            outcome,
            BackupOutcome::Failed(_) | BackupOutcome::Full(_) | BackupOutcome::Busy
        ) {
            leading.observed.succeeded(key);
        }
        // Back off even after a success, so that the plan does not start this work again before the
        // entry below is applied.
        leading.observed.back_off(key, self.now.mono);
        let has_tries_left = leading.observed.tries_of(key) <= TRIES_DURING_DISK_CLEANUP;

        // A standby is a backup that is kept unpacked on another node, ready for a failover.
        let is_standby = self.state.standby_by_number(volume).is_some();
        if is_standby || pending.standby_snapshot.is_some() {
            let images =
                self.state.all_members_support(kinds::STACK_FAILOVER).then_some(pending.images);
            // If the standby has taken over or ended meanwhile, the outcome means nothing.
            if is_standby
                && let Some(change) = standby_outcome_change(
                    repository,
                    volume,
                    pending.standby_snapshot.unwrap_or_default(),
                    images,
                    outcome,
                )
            {
                self.propose_soon(Command::Volume(change));
            }
            return;
        }

        // Translate the outcome into a change of the state.
        let is_restore = self
            .state
            .trashed_volumes()
            .any(|arriving| arriving.record.number == volume && arriving.import.is_some());
        let failed = |reason: &str, is_full: bool| {
            let reason = bounded(reason, EVENT_TEXT_BYTES_MAX);
            match step {
                Some(_) => VolumeChange::MoveFailed { repository, reason, is_final: is_full },
                None => VolumeChange::CopyFailed {
                    repository,
                    volume: is_restore.then_some(volume),
                    reason,
                    is_full,
                },
            }
        };
        let change = match (outcome, step) {
            (BackupOutcome::BackedUp(backup), _) if !is_snapshot_id(&backup.snapshot) => {
                failed("the volume's node reported an invalid snapshot id", false)
            }
            (BackupOutcome::BackedUp(backup), Some((_, step))) => {
                VolumeChange::Moved { repository, step, snapshot: backup.snapshot }
            }
            (BackupOutcome::Restored, Some((_, step))) => {
                VolumeChange::Moved { repository, step, snapshot: String::new() }
            }
            // Other data has got the volume's name meanwhile, so this must not become its newest
            // backup.
            (BackupOutcome::BackedUp(_), None)
                if self
                    .state
                    .repository(repository)
                    .is_some_and(|record| record.volume != volume) =>
            {
                return;
            }
            (BackupOutcome::BackedUp(backup), None) => {
                let facts = backup
                    .details
                    .and_then(|facts| facts_to_record(facts, pending.reads_until_ms, &self.state));
                let at_ms = backup.at_ms.min(self.time.reading(self.now.mono));
                VolumeChange::Copied {
                    repository,
                    backup: BackupRecord { at_ms, details: facts, ..backup },
                }
            }
            (BackupOutcome::Restored, None) => VolumeChange::Filled(volume),
            (BackupOutcome::Damaged { reason, is_filled }, None)
                if self.state.allows(kinds::DAMAGED_COPIES) =>
            {
                VolumeChange::Damaged {
                    repository,
                    volume: is_restore.then_some(volume),
                    reason: bounded(&reason, EVENT_TEXT_BYTES_MAX),
                    is_filled,
                }
            }
            // Another attempt of a move would use the same repository.
            (BackupOutcome::Damaged { reason, .. }, _) => failed(&reason, step.is_some()),
            (BackupOutcome::Failed(reason), _) => failed(&reason, false),
            // Record no failure while the repository's node is freeing space. The backup is
            // retried.
            (BackupOutcome::Full(_), None)
                if !is_restore
                    && has_tries_left
                    && self.should_wait_for_disk_cleanup(repository) =>
            {
                return;
            }
            (BackupOutcome::Full(reason), _) => failed(&reason, true),
            (BackupOutcome::Ready, _) => {
                failed("the node's answer does not match the request", false)
            }
            (BackupOutcome::Busy, _) => return,
        };

        if let (VolumeChange::CopyFailed { is_full: true, .. }, Some(leading)) =
            (&change, &mut self.leading)
        {
            // The next backup gets all tries again.
            leading.observed.succeeded(key);
            leading.observed.back_off(key, self.now.mono);
        }
        self.propose_soon(Command::Volume(change));
    }

    /// Whether a backup that ran out of disk space should wait for the repository's node to delete
    /// old data, instead of failing.
    fn should_wait_for_disk_cleanup(&self, repository: u64) -> bool {
        let Some(record) = self.state.repository(repository) else { return false };
        let Some(node) = record.node() else { return false };

        // A first backup does not wait, because it may never fit.
        if record.newest.is_none() {
            return false;
        }
        // The cleanup frees space on Disco's own disk, but a folder that the user has chosen for
        // backups may be on another one.
        if record.is_in_folder() {
            return false;
        }
        // Nothing is pruned until the whole cluster has been upgraded to a release that can do so.
        if !self.state.allows(kinds::PRUNING) {
            return false;
        }

        let is_pruning = self
            .state
            .repositories()
            .any(|(_, other)| other.node() == Some(node) && other.pruning.is_some());
        let has_more_to_delete = || plan::next_room_step(&self.state, node).is_some();
        is_pruning || has_more_to_delete()
    }
}

/// Whether `text` has the form of a snapshot's id: a SHA-256 in hexadecimal.
fn is_snapshot_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Prepares the details that a node has reported about a finished backup for the Raft log. Every
/// manager must be able to read the entry, so each detail is left out until the whole cluster has
/// been upgraded to a release that knows it.
///
/// The node was also asked to verify a slice of the older data. If it has done so, the repository
/// counts as verified up to the time `verified_until_ms`.
fn facts_to_record(
    facts: BackupDetails,
    verified_until_ms: Option<u64>,
    state: &State,
) -> Option<BackupDetails> {
    if !state.allows(kinds::HISTORY) {
        return None;
    }
    Some(BackupDetails {
        read_until_ms: if facts.has_verified_packs { verified_until_ms } else { None },
        is_file: if state.allows(kinds::FILE_BACKUPS) { facts.is_file } else { None },
        lacks_devices: if state.allows(kinds::SKIPPED_DEVICES) {
            facts.lacks_devices
        } else {
            None
        },
        ..facts
    })
}

/// Returns the state change that records the outcome of unpacking `snapshot` into the standby
/// `number`, or `None` if the node was busy. A standby is a backup that is kept unpacked on another
/// node, ready for a failover.
///
/// `images` are the container images that the node was told to fetch too, so that the volume's
/// services can start there at once.
fn standby_outcome_change(
    repository: u64,
    number: u64,
    snapshot: String,
    images: Option<Vec<Digest>>,
    outcome: BackupOutcome,
) -> Option<VolumeChange> {
    let problem = match outcome {
        // This is the success, which is recorded as an empty problem.
        BackupOutcome::Ready => String::new(),
        BackupOutcome::Busy => return None,
        BackupOutcome::Damaged { reason, .. } => {
            return Some(VolumeChange::Damaged {
                repository,
                volume: Some(number),
                reason: bounded(&reason, EVENT_TEXT_BYTES_MAX),
                // An ordinary restore can fill a volume with the files that are still readable, and
                // then sets this flag. A standby never counts as filled in that way.
                is_filled: false,
            });
        }
        BackupOutcome::Failed(reason) | BackupOutcome::Full(reason) => {
            bounded(&format!("unpacking has failed: {reason}"), EVENT_TEXT_BYTES_MAX)
        }
        // These are the results of an ordinary restore and of a backup. So the node's runner, the
        // process that does the copying, is too old to know standbys, and has misread the request.
        BackupOutcome::Restored | BackupOutcome::BackedUp(_) => {
            "its runner is of an earlier release; see docs/reference/upgrades.md".into()
        }
    };
    Some(VolumeChange::Unpacked { number, snapshot, problem, images })
}
