//! The sizes of volumes. A node gives a volume its size before a task starts, so a change of the size replaces the volume's tasks.

use super::State;
use crate::model::{service::Rollout, task::TaskState};
use std::collections::{BTreeMap, BTreeSet};

impl State {
    /// The most bytes that a volume of this full name may take; `None`: it has no limit.
    pub fn size_of(&self, volume: &str) -> Option<u64> {
        self.backups_of(volume)?.sizes.get(volume).copied().filter(|_| self.disk_of(volume).is_none())
    }

    /// The size limits (`size_of`) of all volumes, including those that were given up or are still being filled.
    pub fn volume_sizes(&self) -> BTreeMap<String, u64> {
        let names = self.volumes().map(|(name, _)| name).chain(self.given_up_volumes().map(|volume| volume.name.as_str()));
        names.filter_map(|name| Some((name.to_owned(), self.size_of(name)?))).collect()
    }

    /// Replaces the tasks whose volumes have changed their size. Finished jobs do not run again. `before`: an earlier `volume_sizes`.
    pub(super) fn replace_resized(&mut self, before: &BTreeMap<String, u64>) {
        let (now, mut services) = (self.volume_sizes(), BTreeSet::new());
        for task in self.tasks.values_mut().filter(|task| task.wanted && task.seen.state != TaskState::Exited) {
            let spec = self.services.get(&task.service).and_then(|service| service.specs.get(&task.version));
            if spec.is_some_and(|spec| spec.data().any(|name| before.get(name) != now.get(name))) {
                // Stop all these tasks at once, because the size can change only while no task uses the volume, and the updates of their
                // services may wait for each other.
                task.wanted = false;
                services.insert(task.service.clone());
            }
        }
        for name in &services {
            // If the update waits or stops, the plan starts the last completed version. Record the current version as that one, so that the
            // plan does not start an older image.
            if let Some(service) = self.services.get_mut(name).filter(|service| service.roll == Rollout::Done) {
                service.last_completed = Some(service.version);
            }
            // Replace the tasks through an update, because an update reports whether the new tasks start.
            self.replace_tasks(name, "the size of its volume has changed");
        }
    }
}
