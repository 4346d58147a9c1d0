//! Records which container images have run on a volume, so that the cluster never starts old code
//! on data that new code may have migrated.
//!
//! Each volume has a list of writers, oldest first. A writer is a service and the fingerprint of an
//! image that it has run on the volume. An image is newer than another if its first run came later.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

use crate::logic::{levels, state::State};
use disco_model::{
    base::{ids::NodeId, per_node},
    projects::rollback::VolumeWriter,
    services::{
        migration::migration_name,
        service::{ServiceSpec, service_of_one_off},
        task::{TaskNumber, TaskRecord, TaskReport},
    },
    volumes::{copies::BackupRef, update_copy::LastPass, volume::VolumeRecord},
};

/// How many images are remembered for each volume. A service needs two, and one more for each
/// consecutive failed update.
const WRITERS_MAX: usize = 32;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records a task's image in the history of its writable volumes, when the task `number` first
    /// runs. That history prevents a rollback to old code on data that new code may have changed.
    /// The state already has the node's new report on the task.
    pub(in crate::logic::state) fn record_image_run(
        &mut self,
        number: TaskNumber,
        previous_report: &TaskReport,
    ) {
        let Some(task) = self.tasks.get(&number) else { return };

        // A program that exits at once may never be reported with a process ID.
        let has_run = |report: &TaskReport| report.pid != 0 || report.exit.is_some();
        let is_first_run = has_run(&task.last_report) && !has_run(previous_report);
        if !is_first_run || !self.allows(levels::FAILED_UPDATES) {
            return;
        }
        let Some(spec) = self.spec_on_node_of(task) else { return };

        // A one-off task, such as a migration, counts for the service from which it was derived.
        let service = service_of_one_off(&task.service).unwrap_or(&task.service);
        let Some(image) = spec.image_fingerprint() else { return };
        let writer = VolumeWriter { service: service.into(), image, since_ms: self.stamp_ms };
        let previous_writer = self.writer_of_completed_version(service);

        // If the task was told to stop, a restored volume may have taken over the name of its
        // volume.
        let is_same_volume = |name: &&str| {
            self.volume(name)
                .is_some_and(|volume| task.should_run || volume.created_ms <= task.placed_ms)
        };
        let volumes: Vec<String> =
            spec.writable_mounts().into_iter().filter(is_same_volume).map(str::to_owned).collect();
        for volume in volumes {
            if let Some(history) = self.writers_mut(&volume) {
                append_writer(history, &writer, previous_writer.as_ref());
            }
        }
    }

    /// Removes the image of the `failed` task from the history of its volumes, because its device has
    /// returned to the task `former`, which works on that data.
    pub(in crate::logic::state) fn forget_image_run(
        &mut self,
        failed: &TaskRecord,
        former: TaskNumber,
    ) {
        let Some(spec) = self.spec_on_node_of(failed) else { return };
        let image = spec.image_fingerprint();
        if image == self.spec_of(&self.tasks[&former]).and_then(ServiceSpec::image_fingerprint) {
            return;
        }
        let volumes = spec.writable_mounts().into_iter().filter(|name| per_node::is_per_node(name));
        for volume in Vec::from_iter(volumes.map(str::to_owned)) {
            if let Some(history) = self.writers_mut(&volume) {
                history.retain(|it| it.service != failed.service || Some(it.image) != image);
            }
        }
    }

    /// Returns a history entry for the image of the service's last completed version. The time of
    /// its first run is unknown, and is given as 0.
    fn writer_of_completed_version(&self, service: &str) -> Option<VolumeWriter> {
        let image = self.services.get(service)?.completed_spec()?.image_fingerprint()?;
        Some(VolumeWriter { service: service.into(), image, since_ms: 0 })
    }

    /// Trims the list of images that have run on the volumes of the service `name`, after a
    /// completed update. The new image works on the data, so only it and the image that a rollback
    /// would restore still matter. The entries of other services stay.
    pub(in crate::logic::state) fn forget_other_writers(&mut self, name: &str) {
        if !self.allows(levels::FAILED_UPDATES) {
            return;
        }
        let Some(service) = self.services.get(name) else {
            return;
        };
        let Some(image) = service.spec().image_fingerprint() else { return };
        let rollback_image = service
            .rollback_target()
            .and_then(|version| service.specs[&version].image_fingerprint());
        let mounts = service.spec().writable_mounts().into_iter();
        let volumes = mounts.flat_map(|mount| self.volumes_for(mount));
        for volume in Vec::from_iter(volumes.map(|(name, _)| name.to_owned())) {
            let Some(writers) = self.writers_mut(&volume) else { continue };
            let Some(current_index) = position_of_writer(writers, name, image) else { continue };
            let stays = |(index, writer): &(usize, VolumeWriter)| {
                writer.service != name
                    || *index == current_index
                    || (*index < current_index && Some(writer.image) == rollback_image)
            };
            *writers = std::mem::take(writers)
                .into_iter()
                .enumerate()
                .filter(stays)
                .map(|(_, writer)| writer)
                .collect();
        }
    }

    fn writers_mut(&mut self, volume: &str) -> Option<&mut Vec<VolumeWriter>> {
        Some(self.volumes.as_mut()?.by_name.get_mut(volume)?.writers.get_or_insert_default())
    }

    /// Returns the volumes that a newer image may have changed since `old_spec`, an earlier spec of
    /// the service `name`. They prevent an automatic rollback to that spec, because old code may
    /// not work on migrated data. The result is empty if the user has explicitly enabled
    /// `update.rollback`.
    pub(crate) fn changed_volumes(&self, name: &str, old_spec: &ServiceSpec) -> Vec<String> {
        // `written_rollback` is the option as the user has given it, without the default.
        let user_allows_rollback = self
            .services
            .get(name)
            .is_some_and(|service| service.spec().update.written_rollback == Some(true));
        if !self.allows(levels::FAILED_UPDATES) || user_allows_rollback {
            return Vec::new();
        }

        // A volume's list of writers lags behind, because a task is added only when its node
        // reports that it has run. So also suspect the volumes of tasks that have another image and
        // may have started without a report. That includes the migration job, which may write until
        // it ends, even after it was told to stop.
        let migration_job = migration_name(name);
        let other_specs: Vec<_> = self
            .tasks_of(name)
            .chain(self.tasks_of(&migration_job))
            .filter(|task| self.may_run_unreported(task, &migration_job))
            .filter_map(|task| self.spec_on_node_of(task))
            .filter(|spec| spec.image_fingerprint() != old_spec.image_fingerprint())
            .collect();
        let possibly_changed: Vec<&str> = other_specs
            .iter()
            .flat_map(|spec| spec.writable_mounts())
            .map(|volume| self.name_in_rollback(volume))
            .collect();

        // Check all volumes of the old spec, including those that it only reads.
        let is_changed = |volume: &&str| {
            possibly_changed.contains(volume)
                || self.first_newer_writer(name, old_spec, volume).is_some()
        };
        let mut volumes = Vec::new();
        for mount in old_spec.stateful_mounts() {
            if per_node::is_pattern(mount) {
                // A device must get back to a working version without a visit or a restore.
                let on_servers = self.volumes_for(mount).filter(|(_, it)| !self.is_on_device(it));
                volumes.extend(on_servers.map(|(name, _)| name));
            } else {
                volumes.push(self.name_in_rollback(mount));
            }
        }
        volumes.into_iter().filter(is_changed).map(str::to_owned).collect()
    }

    /// Whether the task may write to its volumes although its node has not reported that it runs. A
    /// task of the service `migration_job` always may, because a migration is allowed to finish.
    fn may_run_unreported(&self, task: &TaskRecord, migration_job: &str) -> bool {
        if task.last_report.state.ended() {
            return false;
        }
        let may_have_started_offline = !self.is_present(task.node) && !task.started;
        is_about_to_run(task) || task.service == migration_job || may_have_started_offline
    }

    /// Whether the image of this spec is known to have run on one of its volumes.
    pub(crate) fn has_run_before(&self, name: &str, spec: &ServiceSpec) -> bool {
        let volumes = spec.stateful_mounts().flat_map(|mount| self.volumes_for(mount));
        let mut lists = volumes.filter_map(|(_, volume)| volume.writers.as_ref());
        lists.any(|writers| {
            spec.image_fingerprint()
                .is_some_and(|image| position_of_writer(writers, name, image).is_some())
        })
    }

    /// Whether the image of `spec` is the newest one that this service has run on the volume. The
    /// volume remembers that after the service is removed.
    pub(crate) fn is_newest_writer(&self, name: &str, spec: &ServiceSpec, volume: &str) -> bool {
        let Some(volume) = self.volume(volume) else { return false };
        let newest = volume.writers.iter().flatten().rfind(|writer| writer.service == name);
        newest.is_some_and(|writer| Some(writer.image) == spec.image_fingerprint())
    }

    /// Returns the first of the `volume`'s writers whose image is newer than the one in `old_spec`,
    /// an earlier spec of the service `name`. That writer may have migrated the data, which makes
    /// it unsafe to go back to `old_spec`.
    fn first_newer_writer(
        &self,
        name: &str,
        old_spec: &ServiceSpec,
        volume: &str,
    ) -> Option<&VolumeWriter> {
        let writers = self.volume(volume)?.writers.as_ref()?;
        let old_image = old_spec.image_fingerprint()?;
        // If the old image is not among the writers, all writers count as later.
        let old_index = position_of_writer(writers, name, old_image).unwrap_or(0);
        let mut later = writers.iter().skip(old_index);
        // A writer from another service counts only if it ran the current image of the service
        // `name`, as a migration job does. If the service `name` was removed, every writer counts.
        let may_be_same_program = |writer: &VolumeWriter| match self.services.get(name) {
            Some(service) => service.spec().image_fingerprint() == Some(writer.image),
            None => true,
        };
        later.find(|writer| {
            writer.image != old_image && (writer.service == name || may_be_same_program(writer))
        })
    }

    /// Returns a volume on `node` that an image newer than that of `spec` has used.
    pub(crate) fn volume_with_newer_data(
        &self,
        name: &str,
        spec: &ServiceSpec,
        node: NodeId,
    ) -> Option<String> {
        let spec = self.spec_on(spec, node);
        let mut volumes = spec.stateful_mounts();
        volumes
            .find(|volume| self.first_newer_writer(name, &spec, volume).is_some())
            .map(str::to_owned)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the newest backup from before an image newer than that of `old` first ran on the
    /// volume.
    pub(in crate::logic::state) fn backup_before_change(
        &self,
        name: &str,
        old: &ServiceSpec,
        volume: &str,
    ) -> Option<BackupRef> {
        let mut changed_ms =
            self.first_newer_writer(name, old, volume).map_or(u64::MAX, |writer| writer.since_ms);
        // A late last pass has gone on while the new image was starting, so its time proves nothing.
        if let Some(update) = self.services.get(name)?.backups_before_update().of_volume(volume)
            && update.last_pass == Some(LastPass::Late)
            && let Some(first_backup) = update.before_update
        {
            changed_ms = changed_ms.min(first_backup.at_ms);
        }
        let backups = self
            .repositories_of(self.volume(volume)?.number)
            .flat_map(|(_, repository)| repository.listed());
        backups.filter(|backup| backup.at_ms <= changed_ms).max_by_key(|backup| backup.at_ms)
    }
}

/// Returns the images that had run on the volume before `at_ms`, which is the history of a backup
/// from that time.
pub(super) fn writers_until(volume: &VolumeRecord, at_ms: u64) -> Option<Vec<VolumeWriter>> {
    Some(
        volume.writers.as_ref()?.iter().filter(|writer| writer.since_ms < at_ms).cloned().collect(),
    )
}

/// Adds `writer` to a volume's `history`, unless it is listed already, and drops the oldest entries
/// beyond the limit. `previous` is the last completed version of the same service.
fn append_writer(
    history: &mut Vec<VolumeWriter>,
    writer: &VolumeWriter,
    previous: Option<&VolumeWriter>,
) {
    // If the history has nothing on this service, its previous version ran before recording began.
    let is_service_listed = history.iter().any(|entry| entry.service == writer.service);
    if !is_service_listed && let Some(previous) = previous {
        history.insert(0, previous.clone());
    }
    if position_of_writer(history, &writer.service, writer.image).is_none() {
        history.push(writer.clone());
    }
    let surplus = history.len().saturating_sub(WRITERS_MAX);
    history.drain(..surplus);
}

/// Whether the task should run and has not started yet, but reports neither an error nor a download
/// in progress. Its node may start it at any moment.
fn is_about_to_run(task: &TaskRecord) -> bool {
    task.should_run
        && task.last_report.pid == 0
        && !task.started
        && task.last_report.error.is_empty()
        && task.last_report.pull_percent.is_none()
}

fn position_of_writer(writers: &[VolumeWriter], service: &str, image: u64) -> Option<usize> {
    writers.iter().position(|writer| writer.service == service && writer.image == image)
}
