//! Runs on the leader: records the result of a backup, a restore or a move in the Raft log.
//!
//! All of this work copies data between a volume and a restic-style backup repository. Volumes and
//! repositories are identified by numbers.

use super::PendingCopyOrder;
use crate::logic::{
    levels,
    plan::{self, CallKey},
    replica::Replica,
    state::{State, bounded},
};
use disco_model::{
    base::{
        digest::Digest,
        limits::{EVENT_TEXT_BYTES_MAX, REPORT_INTERVAL_MS},
    },
    command::Command,
    volumes::{
        copies::{BackupDetails, BackupOutcome, BackupRecord, MoveStep},
        volume::VolumeChange,
    },
};

/// How often a backup is tried while the node that stores it frees disk space. That takes up to
/// five minutes.
const TRIES_DURING_DISK_CLEANUP: u32 = 14;

const INVALID_SNAPSHOT: &str = "the volume's node reported an invalid snapshot id";
const UNEXPECTED_ANSWER: &str = "the node's answer does not match the request";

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
        let order_number = step.map_or(volume, |(new_volume, _)| new_volume);
        let key = CallKey::CopyVolume(order_number);
        let Some(pending) = self.end_copy_call(order_number, &outcome) else { return };

        // A standby is a backup that is kept unpacked on another node, ready for a failover.
        let change = if self.state.standby_by_number(volume).is_some() {
            let images =
                self.state.all_members_support(levels::STACK_FAILOVER).then_some(pending.images);
            let snapshot = pending.standby_snapshot.unwrap_or_default();
            standby_outcome_change(repository, volume, snapshot, images, outcome)
        } else if pending.standby_snapshot.is_some() {
            // The standby has taken over or ended meanwhile, so the outcome means nothing.
            None
        } else if let Some((_, stage)) = step {
            move_outcome_change(repository, stage, outcome)
        } else if matches!(outcome, BackupOutcome::Failed(_)) && self.is_retried(volume, &pending) {
            None
        } else {
            self.backup_outcome_change(repository, volume, pending.reads_until_ms, outcome)
        };
        let Some(change) = change else { return };

        // After a backup has failed for lack of space, the next backup gets all its tries again.
        if matches!(change, VolumeChange::CopyFailed { is_full: true, .. })
            && let Some(leading) = &mut self.leading
        {
            leading.observed.succeeded(key);
            leading.observed.back_off(key, self.now.mono);
        }
        let is_finished = matches!(
            change,
            VolumeChange::Copied { .. } | VolumeChange::Filled(_) | VolumeChange::Moved { .. }
        );
        let command = Command::Volume(change);
        if is_finished && let Some(leading) = &mut self.leading {
            leading.finished_copies.push((command.clone(), key));
        }
        self.propose_soon(command);
    }

    /// Marks the backup, restore or move order for `volume` as finished, and delays the next one.
    /// The leader tracks such an order as a call with the key `CopyVolume`. Returns what the leader
    /// has remembered about the order, or `None` if none is in progress.
    fn end_copy_call(&mut self, volume: u64, outcome: &BackupOutcome) -> Option<PendingCopyOrder> {
        let key = CallKey::CopyVolume(volume);
        let leading = self.leading.as_mut()?;
        if !leading.observed.is_in_progress(key) {
            return None;
        }
        leading.observed.end_call(key);
        let pending = leading.backup_orders.remove(&volume).unwrap_or_default();

        // The delay grows with each failure, and any other outcome resets it. Damaged data is no
        // failure here, because the next attempt uses another repository or snapshot.
        let has_failed = matches!(
            outcome,
            BackupOutcome::Failed(_) | BackupOutcome::Full(_) | BackupOutcome::Busy
        );
        if !has_failed {
            leading.observed.succeeded(key);
        }
        // Always wait at least the shortest delay, so that the same work does not start again
        // before its outcome is applied to the state.
        leading.observed.back_off(key, self.now.mono);
        Some(pending)
    }

    /// Returns the state change that records the `outcome` of backing up or restoring `volume`, or
    /// `None` if there is nothing to record. `verified_until_ms` is passed to `facts_to_record`.
    fn backup_outcome_change(
        &self,
        repository: u64,
        volume: u64,
        verified_until_ms: Option<u64>,
        outcome: BackupOutcome,
    ) -> Option<VolumeChange> {
        // A volume that is being restored is listed in the trash until its data is complete.
        let is_restore = self
            .state
            .trashed_volumes()
            .any(|arriving| arriving.record.number == volume && arriving.import.is_some());
        let restored_volume = is_restore.then_some(volume);
        let failure = |reason: &str, is_full: bool| VolumeChange::CopyFailed {
            repository,
            volume: restored_volume,
            reason: bounded(reason, EVENT_TEXT_BYTES_MAX),
            is_full,
        };
        let failed = |reason: &str| failure(reason, false);

        Some(match outcome {
            BackupOutcome::BackedUp(backup) if !is_snapshot_id(&backup.snapshot) => {
                failed(INVALID_SNAPSHOT)
            }
            BackupOutcome::BackedUp(backup) => {
                // Another volume may have taken over this volume's name and repository meanwhile.
                // Then this backup must not become the repository's newest one.
                if self.state.repository(repository).is_some_and(|record| record.volume != volume) {
                    return None;
                }
                let details = backup
                    .details
                    .and_then(|facts| facts_to_record(facts, verified_until_ms, &self.state));
                let at_ms = backup.at_ms.min(self.time.reading(self.now.mono));
                VolumeChange::Copied {
                    repository,
                    backup: BackupRecord { at_ms, details, ..backup },
                }
            }
            BackupOutcome::Restored => VolumeChange::Filled(volume),
            // Older builds can record damage only as an ordinary failure.
            BackupOutcome::Damaged { reason, is_filled }
                if self.state.allows(levels::DAMAGED_COPIES) =>
            {
                let reason = bounded(&reason, EVENT_TEXT_BYTES_MAX);
                VolumeChange::Damaged { repository, volume: restored_volume, reason, is_filled }
            }
            BackupOutcome::Damaged { reason, .. } | BackupOutcome::Failed(reason) => {
                failed(&reason)
            }
            BackupOutcome::Full(reason) => {
                // Record no failure while the repository's node frees space. The backup is retried.
                if !is_restore && self.should_wait_for_disk_cleanup(repository, volume) {
                    return None;
                }
                failure(&reason, true)
            }
            BackupOutcome::Large if self.state.allows(levels::LARGE_BACKUPS) => {
                VolumeChange::CopyIsLarge(repository)
            }
            BackupOutcome::Ready | BackupOutcome::Large => failed(UNEXPECTED_ANSWER),
            BackupOutcome::Busy => return None,
        })
    }

    /// Whether a failed backup of `volume` is tried again, because its failure would stop an update,
    /// and the cause may be a node that is restarting, or is about to count as lost. Right after a
    /// node has failed, nothing shows that yet, so the first failure never counts.
    fn is_retried(&self, volume: u64, order: &PendingCopyOrder) -> bool {
        let Some(leading) = &self.leading else { return false };
        let Some((name, _)) = self.state.volume_by_number(volume) else { return false };
        let mut backups = self.state.update_backups();
        backups.any(|it| it.volume == name && it.is_required && it.is_awaited())
            && (leading.observed.tries_of(CallKey::CopyVolume(volume)) <= 1
                || order.was_node_silent
                || self.is_backup_node_silent(volume))
    }

    /// Whether a node that the backup of `volume` needs has missed a report.
    pub(super) fn is_backup_node_silent(&self, volume: u64) -> bool {
        let Some(leading) = &self.leading else { return false };
        let Some((name, _)) = self.state.volume_by_number(volume) else { return false };
        let mut others = self.state.nodes_for_backup(name).filter(|it| *it != self.config.node);
        let silent_since = |node| leading.observed.silent_since(node, &self.state);
        others.any(|node| {
            silent_since(node).is_some_and(|at| at + REPORT_INTERVAL_MS <= self.now.mono)
        })
    }

    /// Whether a backup of `volume` that ran out of disk space should wait for the repository's node
    /// to get more room, instead of failing.
    fn should_wait_for_disk_cleanup(&self, repository: u64, volume: u64) -> bool {
        let Some(leading) = &self.leading else { return false };
        let tries = leading.observed.tries_of(CallKey::CopyVolume(volume));
        tries <= TRIES_DURING_DISK_CLEANUP
            && plan::may_get_room(&self.state, &leading.observed, repository, tries, self.now.mono)
    }
}

/// Returns the state change that records the `outcome` of one `step` in moving a volume to another
/// node, or `None` if the node was busy. A move backs the volume up into `repository`, and then
/// restores it on the other node.
fn move_outcome_change(
    repository: u64,
    step: MoveStep,
    outcome: BackupOutcome,
) -> Option<VolumeChange> {
    let failure = |reason: &str, is_final: bool| VolumeChange::MoveFailed {
        repository,
        reason: bounded(reason, EVENT_TEXT_BYTES_MAX),
        is_final,
    };
    let retry = |reason: &str| failure(reason, false);
    let give_up = |reason: &str| failure(reason, true);
    Some(match outcome {
        BackupOutcome::BackedUp(backup) if !is_snapshot_id(&backup.snapshot) => {
            retry(INVALID_SNAPSHOT)
        }
        // `Moved` records that one step is done, not the whole move.
        BackupOutcome::BackedUp(backup) => {
            VolumeChange::Moved { repository, step, snapshot: backup.snapshot }
        }
        BackupOutcome::Restored => {
            VolumeChange::Moved { repository, step, snapshot: String::new() }
        }
        // A move always uses the same repository. If that is damaged or full, a retry cannot help.
        BackupOutcome::Damaged { reason, .. } | BackupOutcome::Full(reason) => give_up(&reason),
        BackupOutcome::Failed(reason) => retry(&reason),
        // These answer only orders for standbys and for first backups.
        BackupOutcome::Ready | BackupOutcome::Large => retry(UNEXPECTED_ANSWER),
        BackupOutcome::Busy => return None,
    })
}

/// Whether `text` has the form of a snapshot's id: a SHA-256 in hexadecimal.
fn is_snapshot_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Prepares the details (`facts`) of a finished backup for the Raft log. Every manager must be able
/// to read the entry, so each detail is left out until the whole cluster runs a release that knows
/// it.
fn facts_to_record(
    facts: BackupDetails,
    new_read_until_ms: Option<u64>,
    state: &State,
) -> Option<BackupDetails> {
    // Releases before `HISTORY` know no details at all.
    if !state.allows(levels::HISTORY) {
        return None;
    }
    Some(BackupDetails {
        // To detect damage, each backup reads back the next share of the repository's older files
        // (packs). `read_until_ms` marks where the next share begins. Advance it only if the node
        // has really read this backup's share.
        read_until_ms: if facts.has_verified_packs { new_read_until_ms } else { None },
        // Whether the backup is of a single mounted file instead of a folder.
        is_file: if state.allows(levels::FILE_BACKUPS) { facts.is_file } else { None },
        // Whether the backup has skipped device files.
        lacks_devices: if state.allows(levels::SKIPPED_DEVICES) {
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
        // Unpacking has succeeded. An empty text means that there is no problem.
        BackupOutcome::Ready => String::new(),
        BackupOutcome::Large => UNEXPECTED_ANSWER.into(),
        BackupOutcome::Busy => return None,
        BackupOutcome::Damaged { reason, .. } => {
            return Some(VolumeChange::Damaged {
                repository,
                // The standby is unpacked into the volume `number`.
                volume: Some(number),
                reason: bounded(&reason, EVENT_TEXT_BYTES_MAX),
                // `true` would put the volume into use with just the readable files. That is never
                // done for a standby.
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
