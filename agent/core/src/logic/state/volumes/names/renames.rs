//! Implements `disco volume rename`. Only the volume's record changes, because its node finds the
//! folder by the volume's number.
//!
//! The user changes the name in the project's configuration (cluster.js) separately. Until then, a
//! service that still asks for the old name waits, because it would otherwise start with an empty
//! volume. A rollback follows the rename instead, because nobody can edit a stored version.

use super::invalid_name;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{limits::NAME_BYTES_MAX, shell},
    projects::project::ProjectName,
    refusal::RefusalReason,
    services::{service::ServiceSpec, task::TaskRecord},
    volumes::{copies::Repository, volume::VolumeRecord},
};

/// A volume remembers this many of its names.
const FORMER_NAMES_MAX: usize = 8;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Renames the volume `name` to `to`, and stops the tasks that use the old name. If another
    /// volume has the name `to`, `replace` must be set, and that volume goes into the trash.
    ///
    /// The volume remembers its old name, so that a service which still asks for it waits instead
    /// of starting with an empty volume.
    pub(in crate::logic::state) fn volume_rename(
        &mut self,
        name: &str,
        to: String,
        replace: bool,
    ) -> CommandOutcome {
        let Some(mut record) = self.volume(name).cloned() else {
            return CommandOutcome::because(RefusalReason::NoVolume {
                volume: bounded(name, NAME_BYTES_MAX),
            });
        };
        if let Some(reason) = self.why_not_renamed(name, &to) {
            return CommandOutcome::refused("invalid", reason);
        }
        if self.volume(&to).is_some() && !replace {
            return CommandOutcome::because(RefusalReason::VolumeExists { volume: to });
        }

        // Move the volume that has the name `to` into the trash, and start the retention period of
        // its backups, as for any removed volume. `replaced` is its number.
        if let Some(replaced) = self.volume(&to).map(|replaced| replaced.number) {
            if let Err(refused) = self.move_volume_to_trash(&to) {
                return refused;
            }
            self.orphan_backups(replaced);
            self.volumes
                .get_or_insert_default()
                .trashed
                .entry(replaced)
                .and_modify(|replaced| replaced.is_replaced = true);
        }

        // The renamed volume's own backups follow it to the new name.
        self.rename_repositories(record.number, &to);

        record.former_names.get_or_insert_default().retain(|former| *former != to);
        add_former_name(&mut record, name);
        record.is_named_by_user = self.named_flag_if_supported();
        let volumes = &mut self.volumes.get_or_insert_default().by_name;
        volumes.remove(name);
        volumes.insert(to.clone(), record);

        // An earlier volume named `to` may have left backups. Attach those to this volume too.
        // `None` says that this volume was not restored from one of them.
        self.attach_backups_to_volume(&to, None);
        self.stop_users_of(name);
        self.event("volume.renamed", &to, &format!("it was {name}"));
        CommandOutcome::Done
    }

    /// Lets the backup repositories of the volume `number` follow it to its `new_name`.
    ///
    /// Suppose that `db2` is renamed to `db`, and the backups of a deleted volume `db` still exist.
    /// A volume normally inherits the repositories under its name. But if `db2` has backups of its
    /// own, the old ones are marked as *displaced*. They can still be restored, but get no new
    /// backups, and do not follow a further rename.
    fn rename_repositories(&mut self, number: u64, new_name: &str) {
        let is_own = |repository: &Repository| {
            repository.volume == number && repository.is_displaced.is_none()
        };
        let has_own_backups = self
            .repositories_of(number)
            .any(|(_, repository)| is_own(repository) && repository.newest.is_some());

        for repository in self.active_repositories_mut() {
            if is_own(repository) {
                // `owner` holds the name of the repository's volume, and `volume` its number.
                repository.owner = Some(new_name.to_owned());
            } else if repository.volume == number {
                // In the example, `db` is now renamed once more, and this repository holds the
                // backups of the deleted `db`. They stay under the name `db`, which is free again.
                // So give them back to the deleted volume, whose number is in `replaced_volume`.
                let deleted_volume = repository.replaced_volume.take();
                repository.volume = deleted_volume.unwrap_or_default();
                repository.is_displaced = None;
            } else if repository.volume_name() == new_name {
                // An earlier volume has left this repository under the new name.
                repository.is_displaced = has_own_backups.then_some(true);
            }
        }
    }

    /// Returns a message for the user if the volume `name` cannot be renamed to `to`, or `None` if
    /// it can.
    fn why_not_renamed(&self, name: &str, to: &str) -> Option<String> {
        let project = ProjectName::from_full_name(name);
        let advice = format!(
            "`disco volume backup {}` and `disco volume restore {} --as NAME` make a \
             second volume",
            shell::word(&name),
            shell::word(&name)
        );
        if name.starts_with('/') {
            return Some(format!("{name} is a bind mount: {advice}"));
        }
        if to == name {
            return Some("it has this name already".into());
        }
        if !project.owns(to) {
            return Some(format!("a volume stays in its project: {advice}"));
        }
        let node = self.volume(name).map(|volume| volume.node);
        if to.starts_with('/') || !self.is_valid_volume_name(to, node) {
            return Some(invalid_name(to));
        }
        if self.disk_of(name).is_some() || self.declared_disk(to).is_some() {
            return Some(format!("a `disk` is tied to its name: {advice}"));
        }
        let busy = [name, to].into_iter().find(|name| self.is_data_in_transfer(name))?;
        Some(format!("data of volume {busy} is being moved or restored: try again afterwards"))
    }

    /// Whether data for the volume `name` is being imported, restored or moved, or the volume is
    /// being merged with another.
    fn is_data_in_transfer(&self, name: &str) -> bool {
        let is_being_filled = self
            .trashed_volumes()
            .any(|new| new.name == name && new.import.is_some() && !new.is_expired);
        let mut merges = self.volumes.iter().flat_map(|volumes| volumes.merges.iter().flatten());
        is_being_filled || merges.any(|merge| merge.from == name || merge.into == name)
    }

    /// Returns the current name of the volume that used to have this name, unless another volume
    /// has it now.
    pub(crate) fn renamed_to(&self, name: &str) -> Option<&str> {
        if self.volume(name).is_some() {
            return None;
        }
        let (current_name, _) = self.volumes().find(|(_, volume)| volume.had_name(name))?;
        Some(current_name)
    }

    /// Returns the name under which a rollback finds the volume that an earlier spec calls `name`.
    pub(in crate::logic::state) fn name_in_rollback<'a>(&'a self, name: &'a str) -> &'a str {
        if self.allows(levels::VOLUME_NAMES) { self.renamed_to(name).unwrap_or(name) } else { name }
    }

    /// Returns the earlier `spec` with the current names of its volumes, for a rollback.
    pub(in crate::logic::state) fn with_renamed_volumes(&self, spec: &ServiceSpec) -> ServiceSpec {
        let mut spec = spec.clone();
        for volume in spec.volume_names_mut() {
            *volume = self.name_in_rollback(volume).to_owned();
        }
        spec
    }

    /// Gives the earlier specs of the service `name` the current names of their volumes. Call it
    /// before a rollback. The restored spec then equals the earlier one, by which the update is
    /// recognized as a rollback, and is not rolled back in turn.
    pub(in crate::logic::state) fn rename_volumes_in_earlier_specs(&mut self, name: &str) {
        let Some(service) = self.services.get(name) else { return };
        let earlier = service.specs.iter().filter(|(version, _)| **version != service.version);
        let renamed: Vec<_> = earlier
            .map(|(version, spec)| (*version, self.with_renamed_volumes(spec).into()))
            .collect();
        self.services.entry(name.to_owned()).and_modify(|service| service.specs.extend(renamed));
    }

    /// Makes all renamed volumes forget that they had this name, so that a new, empty volume can
    /// get it.
    pub(in crate::logic::state) fn free_name(&mut self, name: &str) {
        let volumes_by_name =
            self.volumes.iter_mut().flat_map(|volumes| volumes.by_name.values_mut());
        volumes_by_name
            .filter_map(|volume| volume.former_names.as_mut())
            .for_each(|names| names.retain(|former| former != name));
    }

    /// Returns a message if no task with this spec may be placed because of a volume's name. Either
    /// the data has another name, so that the task would start with an empty volume, or a stopping
    /// task may still write to the volume under its old name.
    pub(in crate::logic::state) fn waits_for_rename(&self, spec: &ServiceSpec) -> Option<String> {
        for name in spec.stateful_mounts() {
            if let Some(to) = self.renamed_to(name) {
                return Some(format!(
                    "its volume {name} is now {to}: declare that name and apply, undo that with \
                     `disco volume rename {} {}`, or run `disco volume rm {}` to begin \
                     empty",
                    shell::word(&to),
                    shell::word(&name),
                    shell::word(&name)
                ));
            }
            if let Some(reason) = self.waits_for_plain_name(name) {
                return Some(reason);
            }
            if self.volume(name).is_some_and(|volume| self.is_in_use_under_former_name(volume)) {
                return Some(format!(
                    "a task that has volume {name} under its former name has not ended yet"
                ));
            }
        }
        None
    }

    /// Whether a stopping task may still write to the renamed volume under one of its former names.
    /// A task whose spec is gone is assumed to.
    fn is_in_use_under_former_name(&self, volume: &VolumeRecord) -> bool {
        if volume.former_names.is_none() {
            return false;
        }
        let is_stopping_there = |task: &&TaskRecord| {
            task.node == volume.node && !task.should_run && !task.last_report.state.ended()
        };
        let uses_former_name = |spec: &ServiceSpec| {
            let mut names = volume.former_names.iter().flatten();
            names.any(|name| self.mounts_on(spec, volume.node, name))
        };
        self.tasks
            .values()
            .filter(is_stopping_there)
            .any(|task| self.spec_of(task).is_none_or(uses_former_name))
    }
}

/// Records `name` as the newest of the volume's former names, and forgets the oldest if necessary.
pub(super) fn add_former_name(volume: &mut VolumeRecord, name: &str) {
    let names = volume.former_names.get_or_insert_default();
    names.insert(0, name.to_owned());
    names.truncate(FORMER_NAMES_MAX);
}
