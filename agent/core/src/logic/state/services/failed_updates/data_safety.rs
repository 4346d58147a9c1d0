//! Keeps a rollback from running an old image on data that a newer image has changed.
//!
//! The rollback skips such a service, and its field `changed_data` is set until a user chooses how
//! to go on. It also skips a service that is still initializing a new volume.

use crate::logic::{
    levels,
    state::{
        State, projects::compose_secrets::SecretChanges,
        services::declarations::InitializingDependents,
    },
};
use disco_model::{
    projects::{project::ProjectName, script::Declaration},
    services::{
        service::ServiceSpec,
        task::{TaskRecord, turn::TurnStage},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// The services that an automatic rollback must skip, because their volumes have changed.
#[derive(Default)]
struct DataConflicts {
    /// The services that must stay on their new image, each with the changed volumes.
    with_changed_data: BTreeMap<String, Vec<String>>,
    /// The removed services that must not come back.
    left_out: Vec<String>,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Adjusts `declaration`, the earlier version of a project that an automatic rollback restores,
    /// so that the rollback harms no data. A service stays as it is if its new image may have
    /// changed a volume, or if it is still initializing a new volume.
    ///
    /// Removes the services that stay from `declaration`, and their secrets from `secrets`, and
    /// returns their names.
    pub(in crate::logic::state) fn exclude_unsafe_services_from_rollback(
        &mut self,
        project: &ProjectName,
        declaration: &mut Declaration,
        secrets: &mut SecretChanges,
    ) -> BTreeSet<String> {
        // A declaration can name services that it is not meant to change.
        let untouched = match &declaration.untouched {
            Some(names) if self.allows(levels::NAMED_CHANGES) => names.clone(),
            _ => BTreeSet::new(),
        };
        self.restore_updated_images(project, declaration, &untouched);
        let DataConflicts { with_changed_data, left_out } =
            self.find_data_conflicts(project, declaration, &untouched);

        // Find the services that are initializing a new volume. The failed version may not have
        // changed them, because an earlier rollback may have left them running. A service whose
        // earlier files are lost must go on running too.
        let lacks_files = |name: &String| {
            let old_spec = declaration.services.get(name);
            self.allows(levels::VOLUME_NAMES)
                && old_spec.is_some_and(|spec| self.lost_content(name, spec).is_some())
        };
        let left_running: Vec<String> = self
            .services_of(project)
            .map(|service| service.name.clone())
            .filter(|name| self.restart_interrupts_first_start(name) || lacks_files(name))
            .collect();
        for name in &left_running {
            self.keep_volume_options(name, declaration);
        }

        // Keep both groups, their secrets, and their dependencies that the restored version lacks.
        let protected = || with_changed_data.keys().chain(&left_running);
        let missing_dependencies = protected()
            .flat_map(|name| self.needed_services(name))
            .filter(|name| !declaration.services.contains_key(*name));
        let staying: BTreeSet<String> =
            missing_dependencies.map(str::to_owned).chain(protected().cloned()).collect();
        let is_skipped = |name: &String| staying.contains(name) || left_out.contains(name);
        declaration.services.retain(|name, _| !is_skipped(name));
        for service in staying.iter().filter_map(|name| self.services.get(name)) {
            service.spec().secrets().for_each(|name| drop(secrets.set.remove(name)));
        }

        // `rollback_scope` has the services to roll back. Reduce it to those that are left for a
        // user to roll back.
        if let Some(scope) =
            self.script_mut(project).and_then(|script| script.rollback_scope.as_mut())
        {
            scope.retain(|name, _| is_skipped(name));
            for name in left_running {
                scope.entry(name).or_default();
            }
        }

        // Replace the records of which volumes keep each service on its new image.
        for service in self.services.values_mut() {
            if project.owns(&service.name) && !untouched.contains(&service.name) {
                service.changed_data = None;
            }
        }
        for (name, volumes) in with_changed_data {
            self.keep_new_image(&name, volumes);
        }
        staying
    }

    /// Edits the `declaration` of the version that a rollback restores, so that each service gets
    /// the image that it last ran under that version. This differs from the declared image after a
    /// `disco service update`, for example. Services in `untouched` are skipped.
    fn restore_updated_images(
        &self,
        project: &ProjectName,
        declaration: &mut Declaration,
        untouched: &BTreeSet<String>,
    ) {
        // The rollback has already made the restored version the current one.
        let restored_version = self.script_of(project).and_then(|script| script.current());
        let Some(updated_images) = restored_version.and_then(|it| it.updated_images.as_ref())
        else {
            return;
        };
        for (name, spec) in declaration.services.iter_mut() {
            if !untouched.contains(name)
                && let Some(container) = &mut spec.container
                && let Some(digest) = updated_images.get(name)
            {
                container.image.digest = Some(*digest);
            }
        }
    }

    /// Finds the services that a rollback must skip, because a newer image may have changed the
    /// data in their volumes. `declaration` has the service specs of the old version that is to be
    /// restored. `untouched` names services that the rollback leaves alone anyway.
    fn find_data_conflicts(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        untouched: &BTreeSet<String>,
    ) -> DataConflicts {
        let mut conflicts = DataConflicts::default();
        for (name, old_spec) in
            declaration.services.iter().filter(|(name, _)| !untouched.contains(*name))
        {
            let volumes = self.volumes_unsafe_for_old_spec(name, old_spec);
            if volumes.is_empty() {
                continue;
            }
            // The service exists, so it stays on its new image.
            if self.services.contains_key(name) {
                conflicts.with_changed_data.insert(name.clone(), volumes);
                continue;
            }
            // The deploy that is being rolled back has removed this service, for example by
            // renaming it. The services that mount its volumes now stay on their new images. The
            // removed service goes into `left_out`, so that the rollback does not recreate it.
            let users = volumes.iter().flat_map(|volume| self.users_of_volume(volume));
            for user in users.filter(|user| project.owns(user)) {
                conflicts.with_changed_data.insert(user.to_owned(), volumes.clone());
            }
            conflicts.left_out.push(name.clone());
        }
        conflicts
    }

    /// Returns the volumes that make it unsafe to roll the service `name` back to `old_spec`. These
    /// are the volumes whose data a newer image may have changed, and new volumes into which the
    /// update has moved the data, where `old_spec` would not find it.
    fn volumes_unsafe_for_old_spec(&self, name: &str, old_spec: &ServiceSpec) -> Vec<String> {
        let mut volumes = self.changed_volumes(name, old_spec);
        // On a device, only a task that has failed itself gives way to an older image.
        if let Some(service) = self.services.get(name)
            && service.spec().update.written_rollback != Some(true)
            && service.node_failures().next().is_none()
        {
            let stays = |task: &&TaskRecord| match task.last_report.turn.as_deref() {
                Some(turn) if turn.stage == TurnStage::Stayed => turn.failure.is_none(),
                _ => task.has_passed_turn.is_some(),
            };
            let staying = self.tasks_of(name).filter(|task| task.should_run).filter(stays);
            let changed =
                staying.filter_map(|it| self.volume_with_newer_data(name, old_spec, it.node));
            volumes.extend(changed.take(1));
        }
        // An update can move a container's files into a new volume, where `old_spec` would not find
        // them. Such a move clears `last_completed` (the previous working version). So if that
        // field is empty, any new volume may hold moved files.
        if let Some(service) = self.services.get(name)
            && service.last_completed.is_none()
        {
            for volume in service.spec().stateful_mounts() {
                let is_new = old_spec.stateful_mounts().all(|old| old != volume);
                if is_new && self.volume(volume).is_some() {
                    volumes.push(volume.to_owned());
                }
            }
        }
        volumes
    }

    /// Continues the rollbacks that were waiting for `volume`, after its data has been replaced,
    /// for example from a backup. Such a rollback waits because the service's new image may have
    /// changed the data.
    pub(in crate::logic::state) fn continue_rollbacks_waiting_for(&mut self, volume: &str) {
        let mut waiting = Vec::new();
        for service in self.services.values() {
            if let Some(changed) = &service.changed_data
                && changed.volumes.iter().any(|name| name == volume)
            {
                waiting.push(service.name.clone());
            }
        }
        for name in waiting {
            self.continue_rollback_after_restore(&name, volume);
        }
    }

    /// Continues the blocked rollback of the service `name`, after a user has restored
    /// `restored_volume` from a backup. The rollback was blocked because the image of a failed
    /// update may have changed the service's volumes.
    ///
    /// If no changed volume is left, this rolls the service back. If the backup itself has changed
    /// data, nothing happens. Otherwise the service is kept from starting until the remaining
    /// volumes are restored.
    fn continue_rollback_after_restore(&mut self, name: &str, restored_volume: &str) {
        let service = &self.services[name];
        let old_spec = service.rollback_target().map(|version| &service.specs[&version]);
        // The volumes that still have changed data, or `None` if there is no spec to compare with.
        let unrestored_volumes = old_spec.map(|old_spec| self.changed_volumes(name, old_spec));
        if let Some(volumes) = &unrestored_volumes {
            if volumes.is_empty() {
                // The last argument lets dependent services restart even while they initialize a
                // volume.
                self.service_rollback(name, InitializingDependents::Restart);
                return;
            }
            // The backup was made after the failed image had run, so restoring it did not help.
            if volumes.iter().any(|volume| volume == restored_volume) {
                return;
            }
        }

        // The failed image must not start while the other volumes are restored, because it would
        // change the restored data again.
        if let Some(changed) =
            self.services.get_mut(name).and_then(|service| service.changed_data.as_mut())
        {
            changed.is_being_restored = true;
            if let Some(volumes) = unrestored_volumes {
                changed.volumes = volumes;
            }
        }
    }
}
