//! What differs for the backups of devices. A device is often off, so only its time online makes a
//! backup late. It may be stolen, so it has repositories and passwords of its own, and its backups
//! yield to those of servers.
//!
//! No state of an earlier release has a device, so these rules need no check of the feature level.

use crate::logic::state::State;
use disco_model::{
    base::{ids::NodeId, limits::DEVICE_BACKUPS_SAFE_MS, per_node},
    volumes::{
        copies::{Repository, RepositoryLocation},
        volume::VolumeRecord,
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the device that has the volume, or had it until it was removed.
    pub(crate) fn device_of(&self, volume: &VolumeRecord) -> Option<NodeId> {
        self.is_on_device(volume).then_some(volume.node)
    }

    /// Whether the volume's node may add to `repository`. A volume keeps its repositories when it
    /// comes to another node, but a device shares none with another node.
    pub(crate) fn may_add_to(&self, volume: &VolumeRecord, repository: &Repository) -> bool {
        repository.device == self.device_of(volume)
    }

    fn without_backup_since_ms(&self, volume: &VolumeRecord) -> u64 {
        let newest_ms = self.current_backup(volume.number).map_or(0, |(_, backup)| backup.at_ms);
        newest_ms.max(volume.created_ms)
    }

    /// Records for the volumes of `device` that it has been absent from `since_ms` until now.
    pub(in crate::logic::state) fn add_absence_to_volumes(
        &mut self,
        device: NodeId,
        since_ms: u64,
    ) {
        let own = self.volumes().filter(|(_, volume)| volume.node == device);
        let absences = Vec::from_iter(own.map(|(name, volume)| {
            let from_ms = since_ms.max(self.without_backup_since_ms(volume));
            (name.to_owned(), self.stamp_ms.saturating_sub(from_ms))
        }));
        for (name, absent_ms) in absences {
            if let Some(volume) = self.volumes.as_mut().and_then(|it| it.by_name.get_mut(&name)) {
                *volume.absent_ms.get_or_insert(0) += absent_ms;
            }
        }
    }

    /// Forgets the absences before the newest backup of the volume `number`.
    pub(super) fn forget_absences(&mut self, number: u64) {
        let found = self.volume_by_number(number).filter(|(_, volume)| volume.absent_ms.is_some());
        let Some(name) = found.map(|(name, _)| name.to_owned()) else { return };
        if let Some(volume) = self.volumes.as_mut().and_then(|it| it.by_name.get_mut(&name)) {
            volume.absent_ms = None;
        }
    }

    /// Frees space after a device's backup into the repository `number` has not fitted. That costs
    /// only the oldest backups of the same repository. The recent ones stay, because a thief could
    /// otherwise delete them by filling the disk.
    pub(super) fn delete_own_backups_of_device(&mut self, number: u64) {
        let Some(repository) = self.repository(number) else { return };
        let mut oldest = self.next_cleanup_step(number, repository, false);
        oldest.retain(|backup| backup.at_ms + DEVICE_BACKUPS_SAFE_MS <= self.stamp_ms);
        if !oldest.is_empty() {
            self.delete_for_room(number, &oldest);
        }
    }

    /// Whether [`State::try_delete_device_backups`] would find something, with `even_newest`.
    pub(crate) fn has_device_backups_to_delete(&self, location: &RepositoryLocation) -> bool {
        self.device_repositories(location).any(|(number, repository)| {
            !self.next_cleanup_step(number, repository, false).is_empty()
                || self.is_expendable_with_newest(number, repository)
        })
    }

    /// Frees space at `location` for a server: deletes the oldest backups of each device. If none
    /// has older backups and `even_newest` is set, deletes the largest repository of a present
    /// device. Returns whether anything is deleted.
    pub(in crate::logic::state::volumes) fn try_delete_device_backups(
        &mut self,
        location: &RepositoryLocation,
        even_newest: bool,
    ) -> bool {
        let steps = self.device_repositories(location).map(|(number, repository)| {
            (number, self.next_cleanup_step(number, repository, false))
        });
        let steps = Vec::from_iter(steps.filter(|(_, backups)| !backups.is_empty()));
        if let Some(((first, oldest), others)) = steps.split_first() {
            // An event for each of a thousand volumes would displace all other events.
            let text = format!("the oldest ones of {} volumes of devices", steps.len());
            if others.is_empty() {
                self.delete_for_room(*first, oldest);
            } else {
                steps.iter().for_each(|(number, backups)| self.unlist_for_room(*number, backups));
                self.event("volume.copies_deleted", "", &format!("{text}, to free disk space"));
            }
            return true;
        }

        let largest = self
            .device_repositories(location)
            .filter(|(number, it)| even_newest && self.is_expendable_with_newest(*number, it))
            .max_by_key(|(_, repository)| repository.newest.as_ref().map(|backup| backup.bytes));
        let Some((number, _)) = largest else { return false };
        self.end_repository(number, "a server needs the disk space");
        true
    }

    fn device_repositories<'a>(
        &'a self,
        location: &'a RepositoryLocation,
    ) -> impl Iterator<Item = (u64, &'a Repository)> {
        self.repositories().filter(move |(_, it)| it.device.is_some() && it.location == *location)
    }

    /// Whether a device's repository may be deleted as a whole. That of an absent or removed device
    /// may be all that is left of its data.
    pub(in crate::logic::state::volumes) fn is_expendable_with_newest(
        &self,
        number: u64,
        repository: &Repository,
    ) -> bool {
        repository.newest.is_some()
            && repository.device.is_some_and(|device| self.is_present(device))
            && !self.must_stay_untouched(number, repository)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns since when the volume's current data has had no backup, as far as its node is to
    /// blame: each absence of a device moves that time forward.
    pub(crate) fn online_without_backup_since_ms(&self, volume: &VolumeRecord) -> u64 {
        self.without_backup_since_ms(volume) + volume.absent_ms.unwrap_or(0)
    }
}

/// Returns the name of a repository that `device` may use. The password is derived from that name,
/// so it differs from that of any other node, also of a later device with the same name.
pub(in crate::logic::state::volumes) fn name_for_device(name: &str, device: NodeId) -> String {
    format!("{}@{device}", per_node::declared_name(name))
}
