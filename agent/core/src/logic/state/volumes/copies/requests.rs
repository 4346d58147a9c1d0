//! Requests backups of volumes, by marking a repository (restic's store of backups) as due.
//!
//! The volumes of services that call each other form a *group*, and are backed up in order.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

use super::{BackupCause, name_for_device};
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{codec::fingerprint, ids::NodeId, limits::NAME_BYTES_MAX},
    refusal::RefusalReason,
    volumes::{
        copies::{Repository, RepositoryLocation},
        volume::VolumeRecord,
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Requests a backup of the volume `name` and of the other volumes in its group, so that a
    /// database and the files that it refers to are saved at about the same time. The leader then
    /// tells the volumes' nodes to make the backups.
    ///
    /// `node` is the node that should store this volume's backup; with `None`, the cluster chooses
    /// the location. Refuses if the volume cannot be backed up, or if no location is available.
    pub(in crate::logic::state::volumes) fn request_backup(
        &mut self,
        name: &str,
        node: Option<NodeId>,
        cause: BackupCause,
    ) -> CommandOutcome {
        let short_name = bounded(name, NAME_BYTES_MAX);
        let is_bind_mount = name.starts_with('/');
        // Backups of bind mounts came in the same release as the backup history.
        let supports_bind_mounts = self.allows(levels::HISTORY);
        if is_bind_mount && !supports_bind_mounts {
            return CommandOutcome::refused(
                "invalid",
                format!("{short_name} is a bind mount: the cluster backs up only volumes"),
            );
        }
        let Some(volume) = self.volume(name).cloned() else {
            return CommandOutcome::because(RefusalReason::NoVolume {
                volume: short_name.to_owned(),
            });
        };
        // While a user migrates a project between Docker and Disco, the current data may be in
        // Docker. A backup of Disco's volume would then look recent, but hold old data.
        let outdated_volumes = self.volumes_outdated_by_docker();
        if outdated_volumes.contains(name) {
            let reason =
                format!("Docker has newer data than volume {short_name}, so it gets no backup");
            return CommandOutcome::refused("invalid", reason);
        }
        let location = match self.location_for_request(name, &volume, node) {
            Ok(location) => location,
            Err(refusal) => return refusal,
        };

        // If this backup may be thinned out later, `round_ms` is the time of the schedule's run.
        // The whole group gets the same value, so that thinning keeps or deletes its backups
        // together.
        let round_ms = if cause == BackupCause::Schedule { self.new_round(name) } else { None };
        let mut group = self.backup_group_of(name);
        group.retain(|(member, _)| !outdated_volumes.contains(member));
        group.retain(|(member, record)| member == name || !record.is_partly_imported());
        let first_volume = group.first().map_or(volume.number, |(_, first)| first.number);

        // Each request names its group, by the group's first volume, and its position in the group.
        // These determine the order in which the backups run.
        let position = group.iter().position(|(member, _)| member == name).unwrap_or(0);
        let group_position = (first_volume, position as u32);
        self.mark_backup_due(name, &volume, location, cause, group_position, round_ms);
        // A user has asked for only one volume, so the limits of automatic backups apply to the rest.
        let cause = if cause == BackupCause::User { BackupCause::Change } else { cause };
        for (position, (member, record)) in (0..).zip(&group) {
            if member != name {
                let group_position = (first_volume, position);
                self.request_backup_of_member(member, record, cause, group_position, round_ms);
            }
        }
        CommandOutcome::Done
    }

    /// Returns where a requested backup of the volume `name` is stored: on `requested_node` if the
    /// user has named one, or else where the cluster chooses.
    ///
    /// # Errors
    /// The requested node is unsuitable, no location is available, or there are too many
    /// repositories.
    fn location_for_request(
        &self,
        name: &str,
        volume: &VolumeRecord,
        requested_node: Option<NodeId>,
    ) -> Result<RepositoryLocation, CommandOutcome> {
        let short_name = bounded(name, NAME_BYTES_MAX);
        if let Some(device) = &volume.removed_device {
            let reason =
                format!("volume {short_name} was on the device {device}, which was removed");
            return Err(CommandOutcome::refused("invalid", reason));
        }
        let location = if let Some(node) = requested_node {
            if let Some(device) = self.nodes.get(&node).filter(|node| node.is_device()) {
                let reason =
                    format!("{} is a device, and stores no backups; choose a server", device.name);
                return Err(CommandOutcome::refused("invalid", reason));
            }
            if node == volume.node {
                let reason = format!(
                    "volume {short_name} itself is on this node: a backup must be on another one"
                );
                return Err(CommandOutcome::refused("invalid", reason));
            }
            // The code `stale` means that the request does not fit the cluster's current state.
            let is_ready = self.nodes.get(&node).is_some_and(|node| self.takes_tasks(node));
            if !is_ready {
                return Err(CommandOutcome::refused("stale", format!("node {node} is not ready")));
            }
            RepositoryLocation::Node(node)
        } else {
            // Use the project's bucket or folder, or else another node. Where it is allowed, the
            // last resort is the volume's own node, which still protects against a bad update.
            let configured_location = self.configured_backup_location(name);
            let Some(location) = self.backup_location_or_own_node(configured_location, volume)
            else {
                let reason =
                    format!("no other node is ready to get a backup of volume {short_name}");
                return Err(CommandOutcome::refused("no_place", reason));
            };
            location
        };

        if !self.has_or_can_create_repository(volume, &location) {
            let repositories_max = self.capacity().repositories;
            let reason =
                format!("there are backups in {repositories_max} places, the most a cluster keeps");
            return Err(CommandOutcome::refused("limit", reason));
        }
        Ok(location)
    }

    /// Requests a backup of the volume `name` because another volume of its group is being backed
    /// up. Does nothing if a user has already requested one, or if there is nowhere to store it.
    ///
    /// `group_position` is a pair: the number of the group's first volume, which identifies the
    /// group, and this volume's index in the order of backups.
    ///
    /// `round_ms` is the time of the scheduled run, if the schedule is so frequent that most of its
    /// backups are deleted early. The whole group gets the same time, so that its backups are kept
    /// or deleted together.
    fn request_backup_of_member(
        &mut self,
        name: &str,
        volume: &VolumeRecord,
        cause: BackupCause,
        group_position: (u64, u32),
        round_ms: Option<u64>,
    ) {
        let has_manual_request = self
            .repositories_of(volume.number)
            .any(|(_, repository)| repository.is_due && !repository.is_automatic);
        let configured_location = self.configured_backup_location(name);
        let Some(location) = self.backup_location_or_own_node(configured_location, volume) else {
            return;
        };
        if !has_manual_request && self.has_or_can_create_repository(volume, &location) {
            self.mark_backup_due(name, volume, location, cause, group_position, round_ms);
        }
    }

    /// Returns the number of the repository at `location` that still accepts backups of the volume,
    /// if there is one.
    pub(in crate::logic::state::volumes) fn writable_repository(
        &self,
        volume: &VolumeRecord,
        location: &RepositoryLocation,
    ) -> Option<u64> {
        self.repositories_of(volume.number)
            .filter(|(_, repository)| {
                repository.location == *location
                    && self.accepts_more_backups(repository)
                    && self.may_add_to(volume, repository)
            })
            .map(|(number, _)| number)
            .last()
    }

    /// Whether new backups may be added to this repository. If not, the next backup begins a new
    /// one.
    fn accepts_more_backups(&self, repository: &Repository) -> bool {
        let is_from_before_cluster_restore = repository.origin.is_some();
        let is_damaged = repository.damaged_ms.is_some();
        let is_of_earlier_volume_with_same_name = repository.is_displaced.is_some();
        if is_from_before_cluster_restore || is_damaged || is_of_earlier_volume_with_same_name {
            return false;
        }
        if self.allows(levels::PRUNING) {
            return true;
        }

        // Without pruning, old backups can be deleted only with their whole repository. So a new
        // repository begins after each retention period.
        let retention_ms = self.backup_retention_ms(&repository.name);
        self.stamp_ms < repository.created_ms.saturating_add(retention_ms)
    }

    /// Whether `location` has a repository for the volume's next backup, or the limit allows
    /// creating one.
    pub(crate) fn has_or_can_create_repository(
        &self,
        volume: &VolumeRecord,
        location: &RepositoryLocation,
    ) -> bool {
        let repositories_max = self.capacity().repositories;
        self.writable_repository(volume, location).is_some()
            || self.volumes.as_ref().map_or(0, |it| it.repositories.len()) < repositories_max
    }

    /// Marks a backup of the volume as due in its repository at `location`, which is created if
    /// necessary.
    ///
    /// `group_position` is a pair: the number of the group's first volume, and this volume's index
    /// in the group.
    ///
    /// If a schedule runs more often than hourly, most of its backups are deleted early ("thinned
    /// out"). Only such a schedule passes `round_ms`, the time of its run.
    pub(in crate::logic::state::volumes) fn mark_backup_due(
        &mut self,
        name: &str,
        volume: &VolumeRecord,
        location: RepositoryLocation,
        cause: BackupCause,
        group_position: (u64, u32),
        round_ms: Option<u64>,
    ) {
        // The backup must not be deleted early if, for example, a user or an update waits for it
        // too.
        let may_be_thinned = round_ms.is_some() && self.may_thin_next_backup(volume.number);
        let now = self.stamp_ms;
        let existing_number = self.writable_repository(volume, &location);
        // Failures are counted for the volume, so the count carries over to another repository.
        let failures = self.last_attempted_repository(volume).map_or(0, |last| last.failures);
        let is_scheduled_on_own_disk =
            matches!(cause, BackupCause::Schedule | BackupCause::Migration)
                && location == RepositoryLocation::Node(volume.node)
                && self.allows(levels::OWN_DISK_BACKUPS);
        let new = self.new_repository(name, volume, location);

        // A new repository gets the next number from the counter `last`.
        let volumes = self.volumes.get_or_insert_default();
        let number = existing_number.unwrap_or_else(|| {
            volumes.last += 1;
            volumes.last
        });

        // Cancel pending backups into the volume's other repositories, because their nodes may be
        // lost or full. Delete any of these repositories that is still empty.
        for (_, other) in volumes.repositories.iter_mut().filter(|(other_number, other)| {
            other.volume == volume.number && **other_number != number
        }) {
            other.is_due = false;
            other.is_obsolete |= other.newest.is_none();
        }

        let repository = volumes.repositories.entry(number).or_insert(new);
        let has_other_request = repository.is_due && repository.is_scheduled_on_own_disk.is_none();
        repository.is_scheduled_on_own_disk =
            (is_scheduled_on_own_disk && !has_other_request).then_some(true);
        repository.is_due = true;
        repository.changed_ms = now;
        repository.is_automatic = cause != BackupCause::User;
        repository.failures = failures;
        // Forget whether the last attempt ran out of disk space.
        repository.is_full = false;
        repository.group_position = group_position;
        repository.due_round_ms = if may_be_thinned { round_ms } else { None };
        repository.problem.clear();
    }

    /// Returns the record for a new, empty repository of a volume at `location`.
    ///
    /// A repository has a name of its own, from which its password is derived. Usually that is the
    /// volume's name.
    fn new_repository(
        &self,
        volume_name: &str,
        volume: &VolumeRecord,
        location: RepositoryLocation,
    ) -> Repository {
        let device = self.device_of(volume);
        let mut repository_name = self.name_for_new_repository(volume_name, volume.number);
        if let Some(device) = device {
            repository_name = name_for_device(&repository_name, device);
        }

        // Repositories with the same name have the same password. If the user has confirmed saving
        // the password of any of them, copy that flag.
        let is_password_saved = self
            .repositories()
            .filter(|(_, repository)| repository.name == repository_name)
            .find_map(|(_, repository)| repository.is_password_saved);

        // The two names differ for a renamed volume, on a device, and for a bind mount's path.
        // Only then is the volume's name stored, in `owner`.
        let owner =
            if repository_name == volume_name { None } else { Some(volume_name.to_owned()) };
        Repository {
            is_password_saved,
            owner,
            device,
            ..Repository::new(volume.number, &repository_name, location, self.stamp_ms)
        }
    }

    /// Returns the name for a new repository of a volume. Usually that is the volume's own name.
    fn name_for_new_repository(&self, volume_name: &str, volume_number: u64) -> String {
        // A bind mount is named by its path. A path does not include the project, and may have
        // characters that S3 object names cannot. So use the project and a hash of the path.
        if volume_name.starts_with('/') {
            let hashed_name = format!("folder.{:x}", fingerprint(volume_name.as_bytes()));
            return self.project_of_volume(volume_name).full_name(&hashed_name);
        }

        // Each repository is encrypted with a password that is derived from its name. A renamed
        // volume reuses its current repository's name, so that the password stays the same.
        if let Some((number, _)) = self.current_backup(volume_number)
            && let Some(current) = self.repository(number)
        {
            // `owner` is set only if the volume's name differs from the repository's.
            let was_volume_renamed = current.owner.is_some();
            if was_volume_renamed && current.device.is_none() {
                return current.name.clone();
            }
        }
        volume_name.to_owned()
    }
}
