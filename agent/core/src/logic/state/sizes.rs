//! The sizes of volumes. A node gives a volume its size before a task starts, so a change of the size replaces the volume's tasks.

use super::State;
use crate::model::task::TaskState;
use std::collections::{BTreeMap, BTreeSet};

impl State {
    /// The most bytes that a volume of this full name may take; `None`: it has no limit.
    pub fn size_of(&self, volume: &str) -> Option<u64> {
        self.backups_of(volume)?.sizes.get(volume).copied()
    }

    /// `size_of` the volumes that exist, also of those that were given up or are arriving.
    pub fn volume_sizes(&self) -> BTreeMap<String, u64> {
        let names = self.volumes().map(|(name, _)| name).chain(self.given_up_volumes().map(|volume| volume.name.as_str()));
        names.filter_map(|name| Some((name.to_owned(), self.size_of(name)?))).collect()
    }

    /// Replaces the tasks whose volumes have another size now. Finished jobs do not run again. `before`: an earlier `volume_sizes`.
    pub(super) fn replace_resized(&mut self, before: &BTreeMap<String, u64>) {
        let (now, mut services) = (self.volume_sizes(), BTreeSet::new());
        for task in self.tasks.values_mut().filter(|task| task.wanted && task.seen.state != TaskState::Exited) {
            let spec = self.services.get(&task.service).and_then(|service| service.specs.get(&task.version));
            if spec.is_some_and(|spec| spec.data().any(|name| before.get(name) != now.get(name))) {
                // All stop at once: the size changes only when no task has the volume, and updates may wait for each other.
                task.wanted = false;
                services.insert(task.service.clone());
            }
        }
        // An update shows whether the new tasks start.
        services.iter().for_each(|service| self.replace_tasks(service, "the size of its volume has changed"));
    }
}
