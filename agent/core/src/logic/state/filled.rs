//! Records which volumes have content, so that such a volume never starts empty.
//!
//! A node cannot tell a new volume from one whose folder is gone, for example because a disk is not mounted. So the state marks a volume
//! when a task has run with it, or when its data comes from elsewhere, and the orders of tasks name the marked volumes.

use super::State;
use disco_model::{
    service::ServiceSpec,
    task::{Exit, TaskNumber, TaskRecord},
    volume::VolumeRecord,
};
use std::collections::BTreeSet;

/// The kind that introduced `VolumeRecord::is_filled`.
const KIND: u32 = 8;

impl State {
    /// The numbers of the spec's volumes that have content.
    pub(super) fn filled_volumes(&self, spec: &ServiceSpec) -> Vec<u64> {
        let volumes = spec.data().filter_map(|name| Some((name, self.volume(name)?)));
        // The state has no marks until the upgrade is finished.
        let is_filled =
            |(name, volume): &(&str, &VolumeRecord)| volume.is_filled.unwrap_or_else(|| !self.allows(KIND) && self.was_used(name, volume));
        volumes.filter(is_filled).map(|(_, volume)| volume.number).collect()
    }

    /// The value of `is_filled` for a volume that gets its name only after its data has arrived.
    pub(super) fn filled_mark(&self) -> Option<bool> {
        self.allows(KIND).then_some(true)
    }

    /// Marks the volumes of this task, if its program has run. An unwanted task does not count, because the names of its volumes may
    /// belong to new volumes by now.
    pub(super) fn mark_volumes_of(&mut self, task: TaskNumber) {
        let task = self.tasks.get(&task).filter(|task| self.allows(KIND) && task.wanted && may_have_written(task));
        let spec = task.and_then(|task| self.services.get(&task.service)?.specs.get(&task.version));
        let (Some(spec), Some(volumes)) = (spec, &mut self.volumes) else { return };
        for name in spec.data() {
            if let Some(volume) = volumes.by_name.get_mut(name) {
                volume.is_filled = Some(true);
            }
        }
    }

    /// Marks the volumes that earlier releases made, if the ceiling is about to rise to `kinds`. In doubt a volume counts as filled, because
    /// a service that waits does less harm than one that starts empty. Only a volume whose tasks all still wait for their first start is new.
    pub(super) fn mark_older_volumes(&mut self, kinds: u32) {
        if self.allows(KIND) || kinds < KIND {
            return;
        }
        let new = self.volumes().filter(|(name, volume)| self.tasks_with(name).next().is_some() && !self.was_used(name, volume));
        let new: BTreeSet<u64> = new.map(|(_, volume)| volume.number).collect();
        let Some(volumes) = &mut self.volumes else { return };
        let all = volumes.by_name.values_mut().chain(volumes.given_up.values_mut().map(|old| &mut old.record));
        all.filter(|volume| !new.contains(&volume.number)).for_each(|volume| volume.is_filled = Some(true));
    }

    /// Whether a copy or a present task shows that the volume has content.
    fn was_used(&self, name: &str, volume: &VolumeRecord) -> bool {
        self.repositories_of(volume.number).any(|(_, copies)| copies.newest.is_some()) || self.tasks_with(name).any(may_have_written)
    }

    /// The wanted tasks that use this volume.
    fn tasks_with<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = &'a TaskRecord> {
        self.tasks.values().filter(move |task| {
            let spec = self.services.get(&task.service).and_then(|service| service.specs.get(&task.version));
            task.wanted && spec.is_some_and(|spec| spec.data().any(|name| name == volume))
        })
    }
}

/// A node fills a task's volumes before it reports the task's process. A short job may end before that report is sent.
fn may_have_written(task: &TaskRecord) -> bool {
    task.started || task.seen.pid != 0 || task.seen.exit == Some(Exit::Code(0))
}
