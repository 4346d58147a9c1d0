//! Records which volumes have content, so that a service never starts with such a volume empty.
//!
//! A node cannot tell a new volume from one whose folder is gone, for example because a disk is not
//! mounted. So the cluster sets `is_filled` on a volume once a task has run with it, or once its
//! data has been copied from elsewhere, and tells the node which of a task's volumes are filled.

use crate::logic::{kinds, state::State};
use disco_model::{
    services::{
        service::ServiceSpec,
        task::{ProcessExit, TaskNumber, TaskRecord},
    },
    volumes::{shrinkage::EMPTY_BYTES_MAX, volume::VolumeRecord},
};
use std::collections::BTreeMap;

impl State {
    /// Returns the numbers of the spec's volumes that have content. A node must treat a missing
    /// folder of such a volume as an error, instead of starting the task with an empty one.
    pub(in crate::logic::state) fn filled_volumes(&self, spec: &ServiceSpec) -> Vec<u64> {
        let volumes = spec.stateful_mounts().filter_map(|name| Some((name, self.volume(name)?)));

        // Until the upgrade that introduced the mark is finished, infer it from backups and tasks.
        let is_filled = |(name, volume): &(&str, &VolumeRecord)| {
            volume.is_filled.unwrap_or_else(|| {
                !self.allows(kinds::FILLED_VOLUMES) && self.was_used(name, volume)
            })
        };
        volumes.filter(is_filled).map(|(_, volume)| volume.number).collect()
    }

    /// Returns, by number, the spec's volumes whose last backup had data, so that a node can notice
    /// if one is empty now. The value says whether that was more data than programs delete by
    /// themselves.
    ///
    /// A volume with `backup: false` may be emptied at any time, and is left out.
    pub(in crate::logic::state) fn volumes_with_data(
        &self,
        spec: &ServiceSpec,
    ) -> BTreeMap<u64, bool> {
        let had_data = |name: &str| {
            let number = self.volume(name)?.number;
            // Only volumes with regular backups count.
            self.volume_backup_options(name).every_ms?;
            let newest = self.current_backup(number)?.1;

            // If the volume has shrunk suspiciously, use the backup from before that.
            let bytes = self.backup_before_shrinkage(number).unwrap_or(newest).bytes;
            (bytes > 0).then_some((number, bytes > EMPTY_BYTES_MAX))
        };
        spec.stateful_mounts().filter_map(had_data).collect()
    }

    /// The value of `is_filled` for a volume that gets its name only after its data has arrived.
    pub(super) fn filled_flag_if_supported(&self) -> Option<bool> {
        self.allows(kinds::FILLED_VOLUMES).then_some(true)
    }

    /// Records that the volumes of this task have content, if its program has run.
    pub(in crate::logic::state) fn mark_task_volumes_filled(&mut self, task: TaskNumber) {
        // All managers must compute the same state, so wait until the cluster is upgraded.
        if !self.allows(kinds::FILLED_VOLUMES) {
            return;
        }
        let Some(task) = self.tasks.get(&task) else { return };

        // A task that was told to stop does not count, because the names of its volumes may belong
        // to new volumes by now.
        if !task.should_run || !may_have_written(task) {
            return;
        }
        let Some(service) = self.services.get(&task.service) else { return };
        let Some(spec) = service.specs.get(&task.version) else { return };
        let Some(volumes) = &mut self.volumes else { return };
        for name in spec.stateful_mounts() {
            if let Some(volume) = volumes.by_name.get_mut(name) {
                volume.is_filled = Some(true);
            }
        }
    }

    /// Whether a backup or a present task shows that the volume has content.
    pub(in crate::logic) fn was_used(&self, name: &str, volume: &VolumeRecord) -> bool {
        self.repositories_of(volume.number).any(|(_, repository)| repository.newest.is_some())
            || self.tasks_with(name).any(may_have_written)
    }

    /// The wanted tasks that use this volume.
    pub(in crate::logic) fn tasks_with<'a>(
        &'a self,
        volume: &'a str,
    ) -> impl Iterator<Item = &'a TaskRecord> {
        self.tasks.values().filter(move |task| {
            let spec = self
                .services
                .get(&task.service)
                .and_then(|service| service.specs.get(&task.version));
            task.should_run
                && spec.is_some_and(|spec| spec.stateful_mounts().any(|name| name == volume))
        })
    }
}

/// Whether the task may have written to its volumes. A node fills a task's volumes before it
/// reports the task's process. A short job may end before that report is sent.
fn may_have_written(task: &TaskRecord) -> bool {
    task.started || task.last_report.pid != 0 || task.last_report.exit == Some(ProcessExit::Code(0))
}
