//! Keeps each volume's first import (`model::volumes::first_start::import`) with the volume's record.
//!
//! The node that has run an import guards its volume by itself. The record tells the user about an
//! unfinished import, and guards the data on any other node to which it gets.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::ids::NodeId,
    problem::Problem,
    services::{
        service::{ServiceSpec, service_of_one_off},
        task::{TaskReport, TaskState},
    },
    volumes::{
        first_start::import::{FirstImport, ImportStage, ImportsByVolume},
        volume::VolumeRecord,
    },
};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the value of `TaskOrder::notes_imports`. The tasks of `disco run`, of migrations and
    /// of schedules are meant to end, so their end says nothing about an import.
    pub(in crate::logic::state) fn notes_imports(&self, service: &str, spec: &ServiceSpec) -> bool {
        service_of_one_off(service).is_none()
            && spec.schedule.is_none()
            && !spec.writable_mounts().is_empty()
            && self.all_members_support(levels::FIRST_IMPORTS)
    }

    /// Returns the value of `TaskOrder::ended_imports`.
    pub(in crate::logic::state) fn ended_imports(&self, spec: &ServiceSpec) -> ImportsByVolume {
        let ended = |name| {
            let volume = self.volume(name)?;
            let import = volume.first_import.as_deref()?;
            (import.stage != ImportStage::Running).then(|| (volume.number, import.clone()))
        };
        spec.stateful_mounts().filter_map(ended).collect()
    }

    /// Returns a problem for each volume with an unfinished import.
    pub(crate) fn unfinished_imports(&self) -> impl Iterator<Item = Problem> {
        self.volumes().filter_map(|(name, volume)| {
            let import = volume.first_import.as_ref().filter(|import| import.is_unfinished())?;
            let node = self.nodes.get(&volume.node);
            Some(Problem::ImportUnfinished {
                volume: name.into(),
                node: node.map_or("its node", |node| node.name.as_str()).into(),
                service: import.service.clone(),
                task: format!("{}.{}", import.service, import.task.0),
                is_deployed: self.services.contains_key(&import.service),
            })
        })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records how the imports of a task on `node` have changed between two of its reports.
    ///
    /// An ended task repeats its last report, also after another task has imported into the same
    /// folder. So only the changes count.
    pub(in crate::logic::state) fn record_imports(
        &mut self,
        node: NodeId,
        before: &TaskReport,
        current: &TaskReport,
    ) {
        if before.imports == current.imports {
            return;
        }
        let Some(volumes) = &mut self.volumes else { return };
        // A user may remove a volume in the middle of its import, and restore it from the trash.
        let trashed = volumes.trashed.values_mut().map(|old| &mut old.record);
        for volume in volumes.by_name.values_mut().chain(trashed) {
            let [was, now] = [before, current].map(|it| it.imports.as_ref()?.get(&volume.number));
            if volume.node == node && was != now {
                let recorded = volume.first_import.take().map(|import| *import);
                volume.first_import = after_report(recorded, was, now).map(Box::new);
            }
        }
    }

    /// Lets tasks start on the partial data of the volume `name`. Returns `None` if the volume has
    /// no unfinished import.
    pub(in crate::logic::state) fn accept_unfinished_import(
        &mut self,
        name: &str,
    ) -> Option<CommandOutcome> {
        let import = self.volumes.as_mut()?.by_name.get_mut(name)?.first_import.as_mut()?;
        if !import.is_unfinished() {
            return None;
        }
        import.stage = ImportStage::Dismissed;
        // The tasks that have met the import have failed for good, so let new ones replace them.
        self.stop_users_if(name, |task| task.last_report.state == TaskState::Failed);
        Some(CommandOutcome::Done)
    }
}

/// Returns the import to record for the data of `volume` on another node, or in a backup. A running
/// import does not go on there, so it is unfinished.
pub(in crate::logic::state) fn import_of_copy(volume: &VolumeRecord) -> Option<Box<FirstImport>> {
    Some(Box::new(volume.first_import.as_ref()?.advanced_to(ImportStage::Unfinished)))
}

/// Returns what a volume's `recorded` import becomes when a task's report about that volume changes
/// from `was` to `now`.
fn after_report(
    recorded: Option<FirstImport>,
    was: Option<&FirstImport>,
    now: Option<&FirstImport>,
) -> Option<FirstImport> {
    match (recorded, now) {
        (Some(recorded), Some(now)) if recorded.id == now.id => {
            Some(recorded.advanced_to(now.stage))
        }
        (_, Some(now)) if now.stage != ImportStage::Dismissed => Some(now.clone()),
        // A running import that the task no longer reports has finished.
        (Some(recorded), None) if recorded.stage == ImportStage::Running => {
            (was != Some(&recorded)).then_some(recorded)
        }
        (recorded, _) => recorded,
    }
}
