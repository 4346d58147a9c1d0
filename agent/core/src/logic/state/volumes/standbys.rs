//! Standbys: for `on_loss`, the newest backup of a volume lies unpacked on the node that would take
//! over. So the time until the service is back does not grow with the data.
//!
//! A standby has the number of a volume, but only an unfinished folder. When the volume's node is
//! lost, the restore fills that number.

use crate::logic::state::{State, apply::CommandOutcome, events::bounded};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{EVENT_TEXT_BYTES_MAX, NAME_BYTES_MAX},
    },
    refusal::RefusalReason,
    volumes::{
        copies::{CopyRecord, StandbyCopy},
        volume::{TrashedVolume, VolumeRecord},
    },
};

impl State {
    /// Each standby, with the number of the volume for which it stands by.
    pub fn standbys(&self) -> impl Iterator<Item = (u64, &StandbyCopy)> {
        self.volumes
            .iter()
            .flat_map(|volumes| volumes.standbys.iter().flatten())
            .map(|(volume, standby)| (*volume, standby))
    }

    pub fn standby_of(&self, volume: u64) -> Option<&StandbyCopy> {
        self.volumes.as_ref()?.standbys.as_ref()?.get(&volume)
    }

    pub fn standby_by_number(&self, number: u64) -> Option<(u64, &StandbyCopy)> {
        self.standbys().find(|(_, standby)| standby.number == number)
    }

    /// The backup that `on_loss` would restore, and the number of its repository.
    pub(crate) fn backup_for_loss(&self, volume: &VolumeRecord) -> Option<(u64, &CopyRecord)> {
        let elsewhere = self
            .repositories_of(volume.number)
            .filter(|(_, repository)| repository.node() != Some(volume.node));
        elsewhere
            .filter_map(|(number, repository)| Some((number, repository.current()?)))
            .max_by_key(|(_, backup)| backup.at_ms)
    }

    /// Like `backup_for_loss`, but only if the standby has not unpacked that backup yet.
    pub fn standby_lacks(&self, standby: &StandbyCopy) -> Option<(u64, &CopyRecord)> {
        self.backup_for_loss(self.volume(&standby.name)?)
            .filter(|(_, backup)| standby.snapshot.as_ref() != Some(&backup.snapshot))
    }

    pub(super) fn set_standby(&mut self, name: &str, node: Option<NodeId>) -> CommandOutcome {
        let Some(volume) = self.volume(name) else {
            return CommandOutcome::because(RefusalReason::NoVolume {
                volume: bounded(name, NAME_BYTES_MAX),
            });
        };
        let Some(node) = node else {
            self.end_standby(volume.number);
            return CommandOutcome::Done;
        };
        if node == volume.node || !self.nodes.get(&node).is_some_and(|node| self.takes_tasks(node))
        {
            return CommandOutcome::refused("stale", format!("node {node} cannot stand by"));
        }
        let parts = self
            .used_with(name, volume.node)
            .into_iter()
            .map(|(name, volume)| (name.to_owned(), volume.number));
        let parts: Vec<_> = parts
            .filter(|(_, volume)| {
                self.standby_of(*volume).is_none_or(|standby| standby.node != node)
            })
            .collect();
        for (name, volume) in parts {
            let failures = self.standby_of(volume).map_or(0, |before| before.failures);
            self.end_standby(volume);
            let volumes = self.volumes.get_or_insert_default();
            volumes.last += 1;
            let number = volumes.last;
            let changed_ms = self.stamp_ms;
            let standby = StandbyCopy {
                number,
                node,
                name,
                snapshot: None,
                failures,
                problem: String::new(),
                changed_ms,
            };
            volumes.standbys.get_or_insert_default().insert(volume, standby);
        }
        CommandOutcome::Done
    }

    pub(super) fn standby_unpacked(
        &mut self,
        number: u64,
        snapshot: String,
        problem: &str,
    ) -> CommandOutcome {
        let mut all =
            self.volumes.iter_mut().flat_map(|volumes| volumes.standbys.iter_mut().flatten());
        if let Some((_, standby)) = all.find(|(_, standby)| standby.number == number) {
            (standby.problem, standby.changed_ms) =
                (bounded(problem, EVENT_TEXT_BYTES_MAX), self.stamp_ms);
            if problem.is_empty() {
                (standby.snapshot, standby.failures) = (Some(snapshot), 0);
            } else {
                standby.failures = standby.failures.saturating_add(1);
            }
        }
        CommandOutcome::Done
    }

    /// Lets the restore that was just prepared with this number fill the standby's folder instead,
    /// if that is on the same node. Returns the number of the new volume.
    pub(super) fn use_standby(&mut self, number: u64) -> Option<u64> {
        let new = self.trashed_volume(number).ok()?;
        let lost = new.copy.as_ref()?.replaces;
        // Without a snapshot, the node may have an old runner, which has finished the folder with
        // an older backup.
        self.standby_of(lost)
            .filter(|standby| standby.node == new.record.node && standby.snapshot.is_some())?;
        let standby = self.take_standby(lost)?;
        let trashed = &mut self.volumes.as_mut()?.trashed;
        let mut new = trashed.remove(&number)?;
        new.record.number = standby.record.number;
        trashed.insert(standby.record.number, new);
        Some(standby.record.number)
    }

    /// Ends the standbys whose volume was removed, replaced or renamed, and those of removed nodes.
    pub(super) fn check_standbys(&mut self) {
        let is_needed = |(volume, standby): &(u64, &StandbyCopy)| {
            self.volume(&standby.name).is_some_and(|named| named.number == *volume)
                && self.nodes.contains_key(&standby.node)
        };
        let needless: Vec<u64> =
            self.standbys().filter(|one| !is_needed(one)).map(|(volume, _)| volume).collect();
        needless.into_iter().for_each(|volume| self.end_standby(volume));
    }

    /// After a recovery, a standby may have taken over by log entries that only the lost managers
    /// had. So its folder stays.
    pub(in crate::logic::state) fn recover_standbys(&mut self) {
        for volume in self.standbys().map(|(volume, _)| volume).collect::<Vec<_>>() {
            let Some(folder) = self.take_standby(volume) else { continue };
            let why = format!(
                "the cluster was recovered; if {}.{} had taken over, it has newer data",
                folder.name, folder.record.number
            );
            self.event("volume.not_restored", &folder.name, &why);
            self.volumes
                .get_or_insert_default()
                .trashed
                .insert(folder.record.number, TrashedVolume { stays: true, ..folder });
        }
    }

    /// The folder is deleted like that of an interrupted import.
    fn end_standby(&mut self, volume: u64) {
        if let Some(folder) =
            self.take_standby(volume).filter(|folder| self.nodes.contains_key(&folder.record.node))
        {
            let number = folder.record.number;
            self.volumes
                .get_or_insert_default()
                .trashed
                .insert(number, TrashedVolume { is_over: true, import: Some(number), ..folder });
        }
    }

    fn take_standby(&mut self, volume: u64) -> Option<TrashedVolume> {
        let StandbyCopy { number, node, name, .. } =
            self.volumes.as_mut()?.standbys.as_mut()?.remove(&volume)?;
        let record = VolumeRecord {
            is_filled: Some(true),
            ..VolumeRecord::new(node, self.stamp_ms, number)
        };
        Some(TrashedVolume::new(name, record, self.stamp_ms))
    }
}
