//! The sizes of volumes. A node applies a volume's size limit before a task starts. So if the size
//! changes, the tasks that use the volume must be replaced.

use crate::logic::state::{State, services::declarations::VersionCause};
use disco_model::{
    base::per_node,
    services::{service_record::Rollout, task::TaskState},
};
use std::collections::{BTreeMap, BTreeSet};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the size limit in bytes of the volume with this full name, or `None` if it has no
    /// limit or is on a cloud disk.
    pub fn size_of(&self, volume: &str) -> Option<u64> {
        let sizes = &self.project_backup_options(volume)?.sizes;
        let size = *sizes.get(per_node::declared_name(volume))?;
        if self.disk_of(volume).is_some() { None } else { Some(size) }
    }

    /// The size limits (`size_of`) of all volumes, including volumes that were removed but still
    /// have their data, and volumes that are still being restored.
    pub fn volume_sizes(&self) -> BTreeMap<String, u64> {
        let names = self
            .volumes()
            .map(|(name, _)| name)
            .chain(self.trashed_volumes().map(|volume| volume.name.as_str()));
        names.filter_map(|name| Some((name.to_owned(), self.size_of(name)?))).collect()
    }

    /// Replaces the tasks whose volumes were resized. Finished jobs do not run again. `before` is
    /// the result of `volume_sizes` from before the change.
    pub(in crate::logic::state) fn replace_resized(&mut self, before: &BTreeMap<String, u64>) {
        let current = self.volume_sizes();
        let resized: BTreeSet<&String> = (before.keys().chain(current.keys()))
            .filter(|name| before.get(*name) != current.get(*name))
            .collect();
        let mut services = BTreeSet::new();
        for task in self
            .tasks
            .values_mut()
            .filter(|task| task.should_run && task.last_report.state != TaskState::Exited)
        {
            let spec = self
                .services
                .get(&task.service)
                .and_then(|service| service.specs.get(&task.version));
            if spec.is_some_and(|spec| {
                spec.stateful_mounts()
                    .any(|mount| resized.iter().any(|it| per_node::covers(mount, it)))
            }) {
                // The size can change only while no task uses the volume. So stop all these tasks
                // at once. Leaving this to each service's update would not work, because the
                // updates could end up waiting for each other.
                task.should_run = false;
                services.insert(task.service.clone());
            }
        }
        for name in &services {
            // If the update has to wait or is stopped, the plan starts tasks of the last completed
            // version. Mark the current version as completed, so that these tasks do not get an
            // older image.
            if let Some(service) =
                self.services.get_mut(name).filter(|service| service.rollout == Rollout::Done)
            {
                service.last_completed = Some(service.version);
            }
            // Replace the tasks through an update, because an update reports whether the new tasks
            // start.
            self.replace_tasks(name, "the size of its volume has changed", VersionCause::Restart);
        }
    }
}
