//! The history of a volume: which backups it has, and how long they stay.
//!
//! Backups belong to a name. Whatever data gets the name, by a restore, an undo, an import or as a
//! new volume, gets its repositories too. While no volume has the name, its repositories are
//! *left*: they stay for `keep`, and can be listed and restored.

use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{
            COPIES_KEPT_MS, EARLIER_COPIES_MAX, EARLIER_COPIES_PER_REPOSITORY_MAX, NAME_BYTES_MAX,
            REPOSITORIES_PER_VOLUME_MAX,
        },
    },
    refusal::RefusalReason,
    volumes::{
        backup_options::BackupOptions,
        copies::{CopyRecord, EarlierCopy, Repository},
        shrinkage::Shrinkage,
    },
};
use std::collections::BTreeSet;

impl State {
    /// Returns how long this volume's backups are kept (the option `keep`).
    pub(crate) fn kept_ms(&self, volume: &str) -> u64 {
        self.backups_of(volume).map_or(COPIES_KEPT_MS, BackupOptions::kept_ms)
    }

    /// Returns the repositories that removed volumes have left behind. Their retention period
    /// (`keep`) counts from `changed_ms`.
    pub fn left_repositories(&self) -> impl Iterator<Item = (u64, &Repository)> {
        let all = self.repositories().filter(|(_, repository)| {
            self.allows(kinds::HISTORY) && !repository.is_over && repository.newest.is_some()
        });
        all.filter(|(_, repository)| self.volume(repository.volume_name()).is_none())
    }

    /// Attaches the backups under this name to the volume that has just received the name.
    /// `restored_ms` is the time of the backup from which the volume was restored, if any.
    pub(super) fn gather_backups(&mut self, name: &str, restored_ms: Option<u64>) {
        if !self.allows(kinds::HISTORY) {
            return;
        }
        let Some(volume) = self.volume(name).cloned() else {
            return;
        };
        let of_move: Vec<u64> =
            self.moving().iter().flat_map(|moving| &moving.parts).map(|part| part.new).collect();
        for repository in self.change_repositories().filter(|repository| {
            repository.volume_name() == name && !of_move.contains(&repository.volume)
        }) {
            let is_source = restored_ms.is_some() && restored_ms == repository.at_ms();
            repository.former = Some(repository.former.unwrap_or(repository.volume))
                .filter(|copied| *copied != volume.number && !is_source);
            repository.volume = volume.number;
            repository.is_due &= repository.node() != Some(volume.node);
        }
    }

    /// Starts the retention period for the backups of a volume that a user has removed.
    pub(super) fn leave_backups(&mut self, volume: u64) {
        let now = self.stamp_ms;
        let has_history = self.allows(kinds::HISTORY);
        for repository in self
            .change_repositories()
            .filter(|repository| has_history && repository.volume == volume)
        {
            (repository.is_due, repository.is_over, repository.changed_ms, repository.held) =
                (false, repository.newest.is_none(), now, None);
            repository.waited_ms = None;
        }
    }

    /// Attaches all backups to their volumes' names, after an upgrade or a cluster restore. Before
    /// [`kinds::HISTORY`], backups stayed with the data from which they were made.
    pub(in crate::logic::state) fn begin_history(&mut self) {
        let names: Vec<String> = self.volumes().map(|(name, _)| name.to_owned()).collect();
        names.iter().for_each(|name| self.gather_backups(name, None));
        let left = self
            .repositories()
            .filter(|(_, repository)| self.volume(repository.volume_name()).is_none());
        let left: BTreeSet<u64> = left.map(|(_, repository)| repository.volume).collect();
        left.into_iter().for_each(|volume| self.leave_backups(volume));
    }

    /// The last backup before this volume lost most of its data.
    pub(crate) fn held_backup(&self, volume: u64) -> Option<&CopyRecord> {
        self.repositories_of(volume).find_map(|(_, repository)| repository.held.as_ref())
    }

    /// The repositories on this node with data that no volume has any more: it has vanished, or its
    /// volume was removed. The backups of a removed volume do not keep a lost machine from being
    /// replaced.
    pub(super) fn last_data_on(&self, node: NodeId) -> impl Iterator<Item = &Repository> {
        let held = self
            .repositories()
            .filter(|(_, repository)| repository.held.is_some() && !repository.is_over);
        let stays = self.is_present(node)
            && self.nodes.get(&node).is_some_and(|node| !self.is_leaving(node));
        let left = self.left_repositories().filter(move |_| stays);
        held.chain(left)
            .map(|(_, repository)| repository)
            .filter(move |repository| repository.node() == Some(node))
    }

    /// Holds the backups before `new` if it lacks most of their data, unless a person has accepted
    /// a fall to about this size before.
    pub(super) fn hold_if_shrunk(&mut self, volume: u64, new: &CopyRecord) {
        let sizes = self.volume_by_number(volume).and_then(|(_, it)| it.shrinkage.as_ref());
        let is_accepted = sizes.is_some_and(|sizes| sizes.allows(new));
        let fuller = match self.current_backup(volume) {
            Some((number, before)) if new.has_lost_most_of(before) && !is_accepted => Some(number),
            _ => None,
        };
        if fuller.is_some()
            && let Some(sizes) = self.change_shrinkage(volume)
        {
            sizes.record_fall(new);
        }

        match self.held_backup(volume) {
            Some(held) if new.has_lost_most_of(held) => return,
            _ => self.release_backups(volume),
        }
        if let Some(repository) = fuller.and_then(|number| self.change_repository(number)) {
            repository.held.clone_from(&repository.newest);
        }
    }

    fn change_shrinkage(&mut self, volume: u64) -> Option<&mut Shrinkage> {
        if !self.allows(kinds::ACCEPTED_SIZES) {
            return None;
        }
        let record = self.volumes.as_mut()?.by_name.values_mut().find(|it| it.number == volume)?;
        Some(record.shrinkage.get_or_insert_default())
    }

    pub(super) fn accept_loss(&mut self, name: &str) -> CommandOutcome {
        let Some(volume) = self.volume(name) else {
            return CommandOutcome::because(RefusalReason::NoVolume {
                volume: bounded(name, NAME_BYTES_MAX),
            });
        };
        let number = volume.number;

        if let Some(sizes) = self.change_shrinkage(number) {
            sizes.accept_last_fall();
        }
        self.release_backups(number);
        self.forget_dropped_writes(|volume, _| volume == name);
        CommandOutcome::Done
    }

    fn release_backups(&mut self, volume: u64) {
        self.change_repositories()
            .filter(|repository| repository.volume == volume)
            .for_each(|repository| repository.held = None);
    }

    /// Marks a volume's expired or surplus repositories for deletion, after the repository `newest`
    /// has received a backup. Only a new backup triggers this, so a volume never loses its last
    /// backup.
    pub(super) fn end_old_repositories(&mut self, volume: u64, newest: u64) {
        let held_ms = self.held_backup(volume).map(|held| held.at_ms);
        let mut others: Vec<(u64, &Repository)> = self
            .repositories_of(volume)
            .filter(|(number, repository)| *number != newest && repository.newest.is_some())
            .collect();
        let count = others.len() + 1;

        // The last sound repository before the new one stays in any case: after a long time without
        // backups, it is the whole history.
        let previous = others
            .iter()
            .filter(|(_, repository)| repository.damaged_ms.is_none())
            .max_by_key(|(_, repository)| repository.at_ms());
        let previous = previous.map(|(number, _)| *number);
        others.retain(|(number, repository)| {
            Some(*number) != previous
                && Some(repository.made_ms) > held_ms
                && !self.is_read(*number)
        });

        let at_ms = |repository: &Repository| repository.at_ms().unwrap_or_default();
        // `expire_backups` ends the cluster's own repositories, because it knows which backups must
        // stay.
        let whole = others
            .iter()
            .filter(|(_, repository)| !self.allows(kinds::PRUNING) || repository.origin.is_some());
        let expired = whole.filter(|(_, repository)| {
            self.stamp_ms >= at_ms(repository).saturating_add(self.kept_ms(&repository.name))
        });
        let expired: Vec<u64> = expired.map(|(number, _)| *number).collect();

        let shortest = others
            .iter()
            .min_by_key(|(_, repository)| at_ms(repository).saturating_sub(repository.made_ms))
            .map(|(number, _)| *number);
        if expired.is_empty()
            && count > REPOSITORIES_PER_VOLUME_MAX
            && let Some(number) = shortest
        {
            self.end_repository(
                number,
                &format!("a volume has at most {REPOSITORIES_PER_VOLUME_MAX} repositories"),
            );
        }
        for number in expired {
            if let Some(repository) = self.change_repository(number) {
                repository.is_over = true;
            }
        }
    }

    /// Whether a restore needs this repository.
    pub(crate) fn is_read(&self, repository: u64) -> bool {
        self.arriving().any(|(_, source)| {
            source.repository == repository || source.began_with == Some(repository)
        })
    }

    /// Deletes a repository because a person asks (`early`), or because it was left `keep` ago.
    pub(super) fn delete_repository(&mut self, number: u64, early: bool) -> CommandOutcome {
        let is_due = |repository: &Repository| {
            self.stamp_ms >= repository.changed_ms.saturating_add(self.kept_ms(&repository.name))
        };
        if self.is_read(number)
            || self.repository(number).is_some_and(|repository| repository.newest.is_none())
        {
            return CommandOutcome::refused(
                "in_use",
                "a backup, a restore or a move is using this repository".into(),
            );
        }
        if !early
            && !self
                .left_repositories()
                .any(|(left, repository)| left == number && is_due(repository))
        {
            return CommandOutcome::refused(
                "stale",
                "these backups must stay for some more time".into(),
            );
        }
        self.end_repository(
            number,
            if early {
                "a person has asked for it"
            } else {
                "the volume was removed, and `keep` is over"
            },
        );
        CommandOutcome::Done
    }

    /// Adds `ms` to the elapsed retention time of trashed volumes and left-behind backups. See
    /// `VolumeChange::Waited`.
    pub(super) fn waited(&mut self, ms: u64) -> CommandOutcome {
        let left: Vec<u64> = self.left_repositories().map(|(number, _)| number).collect();
        let Some(volumes) = &mut self.volumes else { return CommandOutcome::Done };
        let waits = volumes
            .repositories
            .iter_mut()
            .filter(|(number, _)| left.contains(number))
            .map(|(_, repository)| &mut repository.waited_ms);
        for waited_ms in
            waits.chain(volumes.trashed.values_mut().map(|volume| &mut volume.waited_ms))
        {
            *waited_ms = Some(waited_ms.unwrap_or(0).saturating_add(ms));
        }
        CommandOutcome::Done
    }

    /// Records the loss of the backups on a removed node, before its repositories are forgotten.
    pub(super) fn end_backups_on(&mut self, node: NodeId) {
        if !self.allows(kinds::HISTORY) {
            return;
        }
        let there = self.repositories().filter(|(_, repository)| {
            repository.node() == Some(node) && repository.newest.is_some()
        });
        let there: Vec<u64> = there.map(|(number, _)| number).collect();
        for number in there {
            self.end_repository(number, "its node was removed");
        }
    }

    fn end_repository(&mut self, number: u64, why: &str) {
        let Some(repository) =
            self.change_repository(number).filter(|repository| !repository.is_over)
        else {
            return;
        };
        repository.is_over = true;
        let name = repository.volume_name().to_owned();
        self.event("volume.copies_deleted", &name, &format!("repository {number}: {why}"));
    }

    /// Bounds the lists of earlier backups. Those that a message names stay listed.
    pub(super) fn thin_out_lists(&mut self) {
        let max = (EARLIER_COPIES_MAX / self.repositories().count().max(1))
            .min(EARLIER_COPIES_PER_REPOSITORY_MAX);
        let held =
            self.repositories().filter_map(|(_, repository)| Some(repository.held.as_ref()?.at_ms));
        let long = self.repositories().filter(|(_, repository)| {
            repository.earlier.len() > max && self.allows(kinds::PRUNING)
        });
        let verified = long.filter_map(|(_, repository)| self.verified_ms(repository.volume));
        let named: BTreeSet<u64> = self.update_backup_times().chain(held).chain(verified).collect();
        for repository in
            self.volumes.iter_mut().flat_map(|volumes| volumes.repositories.values_mut())
        {
            thin_out(&mut repository.earlier, max, self.stamp_ms, &named);
        }
    }
}

/// Drops backups from the list until `max` are left. Each round drops the backup whose removal
/// leaves the smallest gap, relative to the age of that gap. The first and last backups are always
/// kept, and so are those of the times in `named`. Backups that belong to a round stay listed and do
/// not count, because `thinning.rs` deletes them.
fn thin_out(backups: &mut Vec<EarlierCopy>, max: usize, now: u64, named: &BTreeSet<u64>) {
    while backups.iter().filter(|backup| backup.round_ms.is_none()).count() > max {
        let gap = |at: &usize| {
            let before = backups[at - 1].at_ms;
            let after = backups[at + 1].at_ms;
            (u128::from(after.saturating_sub(before)) << 20)
                / u128::from(now.saturating_sub(before).max(1))
        };
        let Some(at) = (1..backups.len() - 1)
            .filter(|at| backups[*at].round_ms.is_none() && !named.contains(&backups[*at].at_ms))
            .min_by_key(gap)
        else {
            return;
        };
        backups.remove(at);
    }
}
