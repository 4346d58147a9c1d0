//! Backups of volumes. As in restic, backups are stored in a repository, which is on another node,
//! in an S3 bucket, or in a folder. A volume has one repository for each location that it has used.
//! Each volume and each repository has a number as its ID.

// The manual has the rules for users: docs/reference/backups.md.
//
// Each backup first checks that the repository's files exist and have the right length. Afterwards
// it verifies the new data and a part of the older data. If `verify` is a week or less, a volume of
// up to 64 MiB is verified in full every day, and a volume of up to 512 MiB at each `disco volume
// backup`.

mod devices;
mod locations;
mod requests;
mod results;
pub(super) mod table;

pub(super) use devices::name_for_device;

use crate::logic::state::State;
use disco_model::volumes::{
    copies::{BackupRecord, Repository},
    volume::VolumeRecord,
};

/// Why a backup is made.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BackupCause {
    User,
    Schedule,
    /// Another service's migration can reach the volume. On the volume's own disk, such a backup
    /// counts as a scheduled one.
    Migration,
    /// An update is about to change the data, the volume has got other data, or it must fit the
    /// backup of another volume.
    Change,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// All repositories, by their numbers.
    pub fn repositories(&self) -> impl Iterator<Item = (u64, &Repository)> {
        self.volumes
            .iter()
            .flat_map(|volumes| &volumes.repositories)
            .map(|(number, repository)| (*number, repository))
    }

    pub fn repository(&self, number: u64) -> Option<&Repository> {
        self.volumes.as_ref()?.repositories.get(&number)
    }

    /// The repositories with backups of this volume.
    pub fn repositories_of(&self, volume: u64) -> impl Iterator<Item = (u64, &Repository)> {
        self.volumes
            .iter()
            .flat_map(move |volumes| volumes.repositories.of_volume(volume))
            .filter(|(_, repository)| !repository.is_obsolete)
            .map(|(number, repository)| (*number, repository))
    }

    pub fn volume_by_number(&self, number: u64) -> Option<(&str, &VolumeRecord)> {
        let (name, volume) = self.volumes.as_ref()?.by_name.of_volume(number).next()?;
        Some((name, volume))
    }

    /// The newest backup of the data that the volume has now, and the number of its repository.
    pub(crate) fn current_backup(&self, volume: u64) -> Option<(u64, &BackupRecord)> {
        self.repositories_of(volume)
            .filter_map(|(number, repository)| Some((number, repository.current()?)))
            .max_by_key(|(_, backup)| backup.at_ms)
    }

    /// Returns how much data the volume should have, judging by its backups, or `None` if it has no
    /// backup. If it has shrunk suspiciously, the backup from before that counts.
    ///
    /// The scheduled backups on a server's own disk can only lower the result. They are made
    /// unasked, so they must never be the reason why a task does not start.
    pub(crate) fn backed_up_bytes(&self, volume: u64) -> Option<u64> {
        let (number, newest) = self.current_backup(volume)?;
        let bytes = self.backup_before_shrinkage(volume).unwrap_or(newest).bytes;
        Some(bytes.min(self.repository(number)?.unscheduled_bytes.unwrap_or(bytes)))
    }

    /// The repositories that are not being deleted.
    pub(super) fn active_repositories_mut(&mut self) -> impl Iterator<Item = &mut Repository> {
        self.volumes
            .iter_mut()
            .flat_map(|volumes| volumes.repositories.values_mut())
            .filter(|repository| !repository.is_obsolete)
    }

    pub(in crate::logic) fn repository_mut(&mut self, number: u64) -> Option<&mut Repository> {
        self.volumes.as_mut()?.repositories.get_mut(&number)
    }

    /// Marks a volume's repositories for deletion.
    pub(super) fn delete_repositories_of(&mut self, volume: u64) {
        self.active_repositories_mut()
            .filter(|repository| repository.volume == volume)
            .for_each(|repository| repository.is_obsolete = true);
    }
}
