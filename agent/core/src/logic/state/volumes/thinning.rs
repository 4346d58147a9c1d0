//! Thins out the backups of schedules that run more often than hourly. All recent backups stay,
//! then one for each hour, and then one for each day until the retention period (`keep`) ends.
//!
//! A *round* is one run of the schedule, identified by its time. Volumes that are backed up
//! together share their rounds, and keep the same ones. Backups without a round are not thinned.

// The manual has the rules for users: docs/reference/backups.md#frequent-backups.
//
// Thinning runs every four hours, and reads all snapshots of the repository. Only snapshots that
// the cluster has recorded as scheduled and that have the tag `disco:thinnable` are deleted, and
// never:
//
// - backups made together with a volume that is backed up hourly or less often;
// - the backups that `retention.rs` always retains;
// - a backup that a standby or a restore in this cluster is using (a drill does not count, because
//   the cluster does not know of it);
// - the last backup before a longer gap, or before the volume's data was replaced;
// - backups made by release d30103e3 or earlier, or inherited by a restored cluster.

use super::retention::ask_for_pruning;
use crate::logic::{
    levels,
    state::{HOUR_MS, State},
};
use disco_model::{
    base::{
        duration::DAY_MS,
        limits::{THINNABLE_COPIES_MAX, THINNABLE_COPIES_PER_REPOSITORY_MAX},
    },
    volumes::copies::{BackupRef, Repository},
};
use std::collections::BTreeSet;

/// All rounds stay for at least this long.
const ALL_KEPT_MS: u64 = 2 * HOUR_MS;
/// The first round of each hour stays for at least this long.
const HOURLY_KEPT_MS: u64 = 2 * DAY_MS;
/// Ages advance in steps of this length, because each pruning reads all snapshots.
const BATCH_MS: u64 = 4 * HOUR_MS;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the round for a backup that the volume's schedule asks for now. A round is the time
    /// of the request, and marks the backups that thinning may delete early. Only schedules that
    /// run more often than hourly get one; `None` keeps the backup for all of `keep`.
    pub(super) fn new_round(&self, volume: &str) -> Option<u64> {
        let is_frequent =
            self.volume_backup_options(volume).every_ms.is_some_and(|ms| ms < HOUR_MS);
        (self.allows(levels::THINNING) && is_frequent).then_some(self.stamp_ms)
    }

    /// Whether the volume's next backup may belong to a round of its schedule, which allows
    /// thinning to delete it early. It may not if a user or an update waits for that backup too, or
    /// if too many such backups are listed already.
    pub(super) fn may_thin_next_backup(&self, volume: u64) -> bool {
        let is_open = |repository: &Repository| {
            (!repository.is_due || repository.due_round_ms.is_some())
                && rounds(repository).count() < THINNABLE_COPIES_PER_REPOSITORY_MAX
        };
        // Devices must not use up the servers' limit.
        let is_on_device =
            self.volume_by_number(volume).is_some_and(|(_, it)| self.is_on_device(it));
        let alike = self.repositories().filter(|(_, it)| it.device.is_some() == is_on_device);
        let total = alike.flat_map(|(_, repository)| rounds(repository)).count();

        total < THINNABLE_COPIES_MAX && self.repositories_of(volume).all(|(_, it)| is_open(it))
    }

    /// Thins out the backups in the repository `number`, after it has got a new backup. Takes those
    /// that are no longer needed off its list, and requests their deletion.
    ///
    /// The request names each snapshot by its ID, not by its age. So a wrong clock on a node cannot
    /// cause other snapshots to be deleted.
    pub(super) fn thin_backups(&mut self, number: u64) {
        // Do nothing while the previous deletion is pending (`pruning`). A storage may refuse all
        // deletions, and its backups should then stay on the list, where users can restore them.
        let Some(repository) = self.repository(number).filter(|it| it.pruning.is_none()) else {
            return;
        };
        // Begin with all rounds except the recent, the hourly and the daily ones.
        let mut expendable = {
            let all_rounds: BTreeSet<u64> = rounds(repository).collect();
            &all_rounds - &rounds_to_keep(&all_rounds, self.stamp_ms)
        };

        // One volume may have to keep its backup of a round, for example because it preceded an
        // update. Then the volumes that were backed up with it keep that round too, so that they
        // can be restored together. Ignore repositories that are being deleted (`is_obsolete`).
        for (peer_number, peer) in self.repositories().filter(|(_, peer)| !peer.is_obsolete) {
            if rounds(peer).any(|round| expendable.contains(&round)) {
                expendable = &expendable - &self.needed_rounds(peer_number, peer);
            }
        }
        if expendable.is_empty() {
            return;
        }

        let Some(repository) = self.repository_mut(number) else { return };
        let is_expendable =
            |backup: &mut BackupRef| backup.round_ms.is_some_and(|ms| expendable.contains(&ms));
        let thinned =
            repository.older_backups.extract_if(.., is_expendable).map(|backup| backup.snapshot());
        repository.thinned_snapshots = Some(thinned.collect());
        // Delete only these snapshots, and none for their age.
        let expired_up_to = None;
        ask_for_pruning(repository, expired_up_to);
    }

    /// Returns the rounds (scheduled requests) whose backups this repository must keep: those that
    /// its hourly and daily history needs, those with a protected backup, and the one from which
    /// the volume was restored.
    fn needed_rounds(&self, number: u64, repository: &Repository) -> BTreeSet<u64> {
        let unprotected = self.deletable_backups(number, repository);
        let restored_ms =
            self.volume_by_number(repository.volume).and_then(|(_, it)| it.restored_ms);
        let protected = repository
            .listed()
            .filter(|backup| !unprotected.contains(backup) || Some(backup.at_ms) == restored_ms);

        let mut needed = rounds_to_keep(&rounds(repository).collect(), self.stamp_ms);
        needed.extend(protected.filter_map(|backup| backup.round_ms));
        needed
    }
}

fn rounds(repository: &Repository) -> impl Iterator<Item = u64> {
    repository.listed().filter_map(|backup| backup.round_ms)
}

/// Selects which `rounds`, the times of a frequent schedule's backups, survive thinning.
fn rounds_to_keep(rounds: &BTreeSet<u64>, now_ms: u64) -> BTreeSet<u64> {
    // Round the time down, so that backups are deleted in batches.
    let batch_start_ms = now_ms - now_ms % BATCH_MS;
    let stays = |round: &u64| {
        let age_ms = batch_start_ms.saturating_sub(*round);
        if age_ms < ALL_KEPT_MS {
            return true;
        }
        let period_ms = if age_ms < HOURLY_KEPT_MS { HOUR_MS } else { DAY_MS };

        // Keep the first round of each hour or day, so that a new backup never displaces an older
        // one.
        let period_start_ms = round - round % period_ms;
        let is_first_of_period = rounds.range(period_start_ms..).next() == Some(round);

        // Also keep the last round before a gap, because an outage may have damaged the data.
        let next_round = rounds.range(*round..).nth(1);
        let is_last_before_gap = next_round.is_none_or(|next| next - round > period_ms);
        is_first_of_period || is_last_before_gap
    };
    rounds.iter().copied().filter(stays).collect()
}
