//! Rolls back failed updates automatically, by undoing the change that began the update (its
//! *origin*). That is usually a `disco apply`, which adds a *version* (`ModuleSet`) to a project.
//!
//! An old image may be unable to read data that a newer one has written. So if a new image may have
//! changed a volume, the service's field `changed_data` is set, and it waits for the user's choice.

mod data_safety;
mod newer_options;
mod problems;

use super::declarations::InitializingDependents;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded, projects::returns::is_applied_again},
};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    projects::{
        permissions::Permissions,
        project::ProjectName,
        rollback::{ChangedData, FailedVersion, UpdateOrigin},
        script::{ModuleSet, ScriptRecord},
    },
    services::{
        migration::{Migration, migration_name},
        service::service_of_one_off,
        service_record::{Rollout, ServiceRecord},
        task::{TaskNumber, TaskRecord, WithheldFiles},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// How far an update has got when it stops.
pub(in crate::logic::state) enum Attempt {
    /// The update was still waiting, for example for free resources or a secret.
    Waited,
    /// The new version has failed. `task` names a task whose log may say why.
    Failed { task: Option<String> },
}

impl Attempt {
    pub(in crate::logic::state) fn task(self) -> Option<String> {
        match self {
            Attempt::Waited => None,
            Attempt::Failed { task } => task,
        }
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Classifies an update of the service `name` that is being given up, for example at its
    /// deadline.
    ///
    /// Returns `Failed` if the new version is to blame: its migration (the command `update.before`)
    /// has not finished, or one of its tasks is not up. Otherwise, returns `Waited`: the update was
    /// only waiting for something else, such as free memory or a secret.
    pub(in crate::logic::state) fn attempt_of(&self, name: &str) -> Attempt {
        let task_name = |task: &TaskRecord| format!("{}.{}", task.service, task.number.0);
        let Some(service) = self.services.get(name) else { return Attempt::Waited };
        if service.migration == Some(Migration::Running) {
            return Attempt::Failed {
                task: self.tasks_of(&migration_name(name)).next().map(task_name),
            };
        }
        let failing = self
            .tasks_of(name)
            .filter(|task| task.should_run && task.version == service.version && !task.is_up());
        // Name the task with the most restarts, because its log most likely shows the cause.
        match failing.max_by_key(|task| task.last_report.restarts) {
            Some(task) => Attempt::Failed { task: Some(task_name(task)) },
            None => Attempt::Waited,
        }
    }

    /// Reacts to the failed update of the service `name` by rolling back the change that began it:
    /// the project's version, or the new values of secrets. If that is not possible, rolls back
    /// only this service, provided that its options allow that and its data is safe.
    ///
    /// `reason` says why the update stopped, and `attempt` whether the new version was tried at
    /// all.
    pub(super) fn roll_back_failed_update(&mut self, name: &str, reason: &str, attempt: Attempt) {
        let is_one_off = service_of_one_off(name).is_some();
        if !self.allows(levels::FAILED_UPDATES) || is_one_off {
            return;
        }
        let Some(service) = self.services.get(name) else {
            return;
        };
        let spec = service.spec();
        let project = ProjectName::from_full_name(name);

        // Determine what the service's options ask for.
        let (mut rolls_back_service, rolls_back_origin, failed_task) = match attempt {
            Attempt::Failed { task } => {
                (spec.rolls_back_on_failure(), spec.failure_reverts_apply(), task)
            }
            Attempt::Waited => (spec.update.rollback, spec.update.rollback, None),
        };

        // Determine whether there is an earlier spec, and whether it is safe for the volumes.
        let changed_volumes =
            service.completed_spec().map(|old| self.changed_volumes(name, old)).unwrap_or_default();
        let has_worked_before = service.last_completed.is_some();
        let has_same_spec = service.completed_spec() == Some(spec);
        let can_roll_back_service = !has_same_spec
            && changed_volumes.is_empty()
            && !self.restart_interrupts_first_start(name)
            && service.rollback_target().is_some_and(|version| service.may_start(version));
        let has_failed_on_late_node = service.node_failures().next().is_some();
        // Each device has data of its own, so no choice about the whole service is left to make.
        if !(has_failed_on_late_node && self.is_fleet(service)) {
            self.keep_new_image(name, changed_volumes);
        }

        // A late node returns to its old version by itself, and no other node is rolled back for it.
        if has_failed_on_late_node {
            return;
        }

        match self.services.get(name).and_then(|service| service.origin.clone()) {
            // A new service that all its dependents can do without does not fail the version.
            Some(UpdateOrigin::Apply { is_new: true, .. }) if self.is_optional(name) => {}
            Some(UpdateOrigin::Apply { number, is_new }) => {
                self.record_failure_in_version(&project, number, name, reason);
                self.record_failed_task(name, failed_task.clone());
                // A new service that fails harms nobody, unless others were changed to use it.
                let is_harmful = has_worked_before
                    || (is_new && self.apply_changed_existing_service(&project, number));
                if self.is_unrelated_to_deployed_version(&project, number, name) {
                    rolls_back_service |= rolls_back_origin;
                } else if rolls_back_origin
                    && is_harmful
                    && let Some(target) = self.version_to_restore(&project, number)
                {
                    let permissions =
                        self.script_of(&project).and_then(|script| script.permissions());
                    let failure = (name, reason, failed_task);
                    return self.roll_back_project_version(
                        &project,
                        Some(target),
                        permissions,
                        failure,
                    );
                }
            }
            Some(origin) if has_same_spec => {
                let failed_migration = self.services[name]
                    .failed_migration
                    .filter(|_| self.allows(levels::SECRET_MIGRATIONS));
                if let Some(secrets) = self.undo_secret_change(&project, &origin, rolls_back_origin)
                {
                    // Keep the evidence, which the restart with the previous values has cleared.
                    self.services
                        .entry(name.to_owned())
                        .and_modify(|service| service.failed_migration = failed_migration);
                    let names = secrets.join("`, `");
                    let text =
                        format!("{reason}; the secret `{names}` has its previous value again");
                    return self.record_automatic_rollback(name, text);
                }
            }
            _ => {}
        }

        // The origin stays in place, so roll back only this service.
        if rolls_back_service
            && can_roll_back_service
            && self.service_rollback(name, InitializingDependents::LeaveRunning)
                == CommandOutcome::Done
        {
            self.record_automatic_rollback(name, reason.into());
        }
    }

    /// If the `origin` of a failed update in `project` is a change of secrets, tries to restore
    /// their previous values. Returns the secrets' names if it has done so.
    ///
    /// `is_requested` says whether the failed service's options ask for a rollback.
    fn undo_secret_change<'a>(
        &mut self,
        project: &ProjectName,
        origin: &'a UpdateOrigin,
        is_requested: bool,
    ) -> Option<&'a [String]> {
        let (owner, secrets) = match origin {
            UpdateOrigin::Secrets(secrets) => (project.clone(), secrets),
            // A project that is deployed from git inherits these secrets from the default project,
            // `FIRST`.
            UpdateOrigin::DeploySecrets(secrets) => (ProjectName::FIRST, secrets),
            _ => return None,
        };
        // Inherited secrets are rolled back after any failure, as a failed git commit is. A
        // project's own secrets are rolled back only on request.
        let are_inherited = owner != *project;
        if !is_requested && !are_inherited {
            return None;
        }
        // A service may still be initializing a new volume with these secrets, as a database does
        // with its password. Do not change them meanwhile.
        if self.first_start_uses(&owner, secrets) {
            return None;
        }
        self.undo_secrets(&owner, secrets).then_some(secrets.as_slice())
    }

    /// Stores in the project's version `number` that `service` has failed for this `reason`. An
    /// earlier failure is not overwritten.
    fn record_failure_in_version(
        &mut self,
        project: &ProjectName,
        number: u32,
        service: &str,
        reason: &str,
    ) {
        let failure = format!("service {}: {reason}", project.short_name(service));
        let failure = bounded(&failure, EVENT_TEXT_BYTES_MAX * 2);
        self.edit_project_version(project, number, |version| {
            // A user can apply an already deployed version a second time, which only undoes manual
            // changes such as scaling. If that fails, the version itself is not to blame.
            if !is_applied_again(version) {
                version.failure.get_or_insert(failure);
            }
        });
    }

    /// Whether the project's version `number` began the update of a service that existed before.
    fn apply_changed_existing_service(&self, project: &ProjectName, number: u32) -> bool {
        self.services_of(project)
            .any(|service| service.origin == Some(UpdateOrigin::Apply { number, is_new: false }))
    }

    /// Whether the project's deployed version is not the cause of the update of `service`, which
    /// began with the version `origin_number`. Rolling the whole project back would not help then.
    fn is_unrelated_to_deployed_version(
        &self,
        project: &ProjectName,
        origin_number: u32,
        service: &str,
    ) -> bool {
        let Some(deployed) = self.script_of(project).and_then(ScriptRecord::deployed) else {
            return false;
        };
        let Some(effect) = &deployed.effect else { return false };
        let began_update = deployed.number == Some(origin_number);
        let changed_service = effect.changed.contains_key(service);
        effect.is_applied_again || !(began_update || changed_service)
    }

    /// Returns the number of the version that came before the project's version `failed_number`, if
    /// it is still stored. Returns `None` while a newer version is pending, which may have a fix.
    fn version_to_restore(&self, project: &ProjectName, failed_number: u32) -> Option<u32> {
        let script = self.script_of(project)?;
        let has_pending_version = script.applied != script.version && script.failed.is_none();
        if has_pending_version {
            return None;
        }
        let previous_number = script.with_number(failed_number)?.previous?;
        script.with_number(previous_number)?.number
    }

    /// Whether the service has dependents, and all of them declare it with `required: false`.
    fn is_optional(&self, name: &str) -> bool {
        let waits =
            || self.services.values().filter_map(|other| other.spec().after.as_ref()?.get(name));
        self.allows(levels::NAMED_CHANGES)
            && waits().next().is_some()
            && waits().all(|until| until.accepts_failure())
    }

    /// Records that the service's newest version is an automatic rollback, and the `reason` for it.
    pub(super) fn record_automatic_rollback(&mut self, name: &str, reason: String) {
        if let Some(service) = self.services.get_mut(name) {
            (service.origin, service.rollback_reason) =
                (Some(UpdateOrigin::AutomaticRollback), Some(reason));
        }
    }

    /// Records that the service must stay on its new image, because that image may have changed the
    /// data in `volumes`. Does nothing if `volumes` is empty.
    fn keep_new_image(&mut self, name: &str, volumes: Vec<String>) {
        if !volumes.is_empty()
            && let Some(service) = self.services.get_mut(name)
        {
            service.changed_data =
                Some(Box::new(ChangedData { volumes, is_being_restored: false }));
        }
    }

    /// Applies `change` to the project's stored version with this `number`, if it is still stored.
    pub(in crate::logic::state) fn edit_project_version(
        &mut self,
        project: &ProjectName,
        number: u32,
        change: impl FnOnce(&mut ModuleSet),
    ) {
        self.script_mut(project)
            .and_then(|script| script.versions.iter_mut().find(|set| set.number == Some(number)))
            .map(change);
    }

    /// Records in the project's deployed version which services now run another image than that
    /// version pinned, for example after `disco service update`. An automatic rollback to this
    /// version then restores the images that really ran. Call it before a new version takes effect.
    pub(in crate::logic::state) fn note_updated_images(&mut self, project: &ProjectName) {
        if !self.allows(levels::FAILED_UPDATES) {
            return;
        }
        let Some(deployed) = self.script_of(project).and_then(ScriptRecord::deployed) else {
            return;
        };
        let (Some(number), Some(pinned_digests)) = (deployed.number, &deployed.images) else {
            return;
        };

        let mut updated = BTreeMap::new();
        for service in self.services_of(project) {
            // An image whose update has not succeeded is not worth restoring.
            let has_succeeded = service.changed_data.is_none() && service.rollout == Rollout::Done;
            if has_succeeded
                && let Some(container) = &service.spec().container
                && let Some(running) = container.image.digest
                && let Some(pinned) = pinned_digests.get(&container.image.name)
                && running != *pinned
            {
                updated.insert(service.name.clone(), running);
            }
        }
        let updated = if updated.is_empty() { None } else { Some(updated) };
        self.edit_project_version(project, number, |version| version.updated_images = updated);
    }

    /// Marks the project's current version as failed, and rolls the project back to the version
    /// `target`. Does nothing if the current version is itself the result of such a rollback.
    ///
    /// The last parameter describes the failure: the service, the reason, and a task whose log may
    /// say more. `permissions` prevents a deploy certificate from gaining permissions through the
    /// rollback.
    pub(in crate::logic::state) fn roll_back_project_version(
        &mut self,
        project: &ProjectName,
        target: Option<u32>,
        permissions: Option<Permissions>,
        (service, reason, task): (&str, &str, Option<String>),
    ) {
        let Some(script) = self.script_of(project).filter(|script| script.failed.is_none()) else {
            return;
        };
        let Some(current) = script.current() else { return };
        let Some(number) = current.number else { return };
        let version = current.version;
        let is_of_commit = current.commit.is_some();
        let failed = FailedVersion {
            version,
            number,
            service: service.into(),
            reason: reason.into(),
            task,
            is_git_deploy: is_of_commit,
        };
        self.edit_project_version(project, number, |set| {
            _ = set.failure.get_or_insert_with(|| bounded(reason, EVENT_TEXT_BYTES_MAX * 2))
        });
        self.event("version.failed", project.name(), &format!("version {number}: {reason}"));

        // The rollback also ends the tasks of other services that were about to fail.
        let names: Vec<String> = self.services_of(project).map(|it| it.name.clone()).collect();
        for name in &names {
            self.record_failed_task(name, self.failing_task(name));
        }

        // Limit the rollback to the services that the failed applies have changed.
        let scope = self.automatic_rollback_scope(project, target, service);
        self.switch_to_earlier_version(project, target, permissions);
        if let Some(script) = self.script_mut(project) {
            script.failed = Some(Box::new(failed));
            script.rollback_scope = scope;
        }
    }

    /// Whether the project's services must wait because their new version is being rolled back.
    pub(super) fn is_project_rollback_pending(&self, service: &ServiceRecord) -> bool {
        let is_pending =
            |script: &&ScriptRecord| script.failed.is_some() && script.applied != script.version;
        matches!(service.origin, Some(UpdateOrigin::Apply { .. }))
            && self
                .script_of(&ProjectName::from_full_name(&service.name))
                .filter(is_pending)
                .is_some()
    }

    /// Records what began each service's update, so that a failure can roll that change back.
    /// Called when a new version of `project` has taken effect.
    ///
    /// `before` describes the project's services until then. `untouched` names the services that
    /// the new version was not meant to change.
    pub(in crate::logic::state) fn record_update_origins(
        &mut self,
        project: &ProjectName,
        before: &BTreeMap<String, ServiceBeforeApply>,
        untouched: &BTreeSet<String>,
    ) {
        if !self.allows(levels::FAILED_UPDATES) {
            return;
        }
        let Some(script) = self.script_of(project) else {
            return;
        };

        // A version that a rollback has restored is never rolled back itself, so it is no origin.
        let applied_number =
            if script.is_rollback.is_none() { script.deployed_number } else { None };
        let failed = script.failed.clone();
        let has_partial_applies = self.allows(levels::NAMED_CHANGES);

        for service in self.services.values_mut().filter(|service| {
            project.owns(&service.name) && service_of_one_off(&service.name).is_none()
        }) {
            let before = before.get(&service.name);
            let is_changed = before.is_none_or(|before| before.version != service.version);
            if has_partial_applies && !is_changed && untouched.contains(&service.name) {
                // Forget the reason for the previous project rollback. If this version is a
                // rollback, also forget the apply that it has undone.
                if service.origin.is_none() {
                    service.rollback_reason = None;
                }
                service.origin.take_if(|origin| {
                    applied_number.is_none() && matches!(origin, UpdateOrigin::Apply { .. })
                });
                continue;
            }

            // If a new secret began this deploy, it must remain possible to roll that secret back.
            let tries_secret = service.rollout == Rollout::InProgress
                && matches!(
                    service.origin,
                    Some(UpdateOrigin::Secrets(_) | UpdateOrigin::DeploySecrets(_))
                );
            if has_partial_applies && !is_changed && tries_secret {
                continue;
            }

            // If an earlier apply's update is unfinished, that apply remains the origin, so that a
            // failure never rolls back to a version whose update did not complete.
            let unfinished = before.and_then(|before| before.origin_of_unfinished_update.clone());
            service.origin = match applied_number {
                Some(_) if unfinished.is_some() => unfinished,
                Some(number) if is_changed => {
                    Some(UpdateOrigin::Apply { number, is_new: before.is_none() })
                }
                _ => None,
            };
            update_failure_records(service, before, failed.as_deref());
        }
    }

    /// Captures the project's services before a new version takes effect, for
    /// `record_update_origins`.
    pub(in crate::logic::state) fn services_before(
        &self,
        project: &ProjectName,
    ) -> BTreeMap<String, ServiceBeforeApply> {
        let before = |service: &ServiceRecord| ServiceBeforeApply {
            version: service.version,
            origin_of_unfinished_update: service.origin.clone().filter(|origin| {
                matches!(origin, UpdateOrigin::Apply { .. })
                    && service.rollout == Rollout::InProgress
            }),
            failed_migration: service.failed_migration,
            held_files: service.withheld_files.clone(),
        };
        self.services_of(project).map(|service| (service.name.clone(), before(service))).collect()
    }

    /// Clears the records of an earlier failure when the update of the service `name` completes. An
    /// update that was declared failed can still complete later, for example if a slow task becomes
    /// healthy after the deadline.
    pub(super) fn forget_failure(&mut self, name: &str) {
        let project = ProjectName::from_full_name(name);
        let Some(project_record) = self.script_of(&project) else { return };
        // After an automatic rollback, the update that has now completed is that rollback. The
        // failed version has not recovered, so keep its records.
        let was_rolled_back = project_record.failed.is_some();
        if was_rolled_back {
            return;
        }

        // There was no rollback, so the version that was marked as failed is still deployed. Remove
        // that mark once all its services work, unless a hook in the user's script has rejected the
        // version.
        if let Some(deployed) = project_record.deployed()
            && deployed.failure.is_some()
            && let Some(number) = deployed.number
            && !self.is_rejected(&project, number)
            && self.have_all_services_succeeded(&project, deployed)
        {
            self.edit_project_version(&project, number, |version| {
                (version.failure, version.failed_tasks) = (None, None);
            });
        }
        // The new image works, so the user no longer has to choose how to roll it back.
        if let Some(service) = self.services.get_mut(name) {
            service.changed_data = None;
        }
    }

    /// Whether all services of this `version` of the project have completed their updates, and no
    /// update in the project has stopped. A service that was removed, or was rolled back on its
    /// own, does not show that the version works.
    fn have_all_services_succeeded(&self, project: &ProjectName, version: &ModuleSet) -> bool {
        let has_succeeded = |name: &String| {
            self.services.get(name).is_some_and(|service| {
                service.rollout == Rollout::Done && service.rollback_reason.is_none()
            })
        };
        if let Some(effect) = &version.effect
            && !effect.services.keys().all(has_succeeded)
        {
            return false;
        }
        self.services_of(project).all(|service| !matches!(service.rollout, Rollout::Stopped(_)))
    }

    /// Returns the number of the project version that the service follows, as `disco history` shows
    /// it. If a rollback has left the service on its new image, this is the number of the failed
    /// version.
    pub(crate) fn version_number(&self, service: &str) -> Option<u32> {
        let script = self.script_of(&ProjectName::from_full_name(service))?;
        let stays_on_new_image =
            self.services.get(service).is_some_and(|service| service.changed_data.is_some());
        match &script.failed {
            Some(failed) if stays_on_new_image => Some(failed.number),
            _ => script.shown_number(),
        }
    }
}

/// Updates what `service` records about failures, after a version of its project has taken effect.
/// `before` is the service's earlier record. `failed` is set if that version is an automatic
/// rollback, and describes the failure that caused it.
fn update_failure_records(
    service: &mut ServiceRecord,
    before: Option<&ServiceBeforeApply>,
    failed: Option<&FailedVersion>,
) {
    let Some(failed) = failed else {
        // This is an ordinary apply. It ends the wait for the user's choice, unless the service's
        // update is still stopped.
        let is_still_failed = matches!(service.rollout, Rollout::Stopped(_));
        if !is_still_failed {
            service.changed_data = None;
        }
        return;
    };
    // Keep the evidence of the failure if this service has caused the rollback, and its own spec
    // was rolled back.
    let caused_rollback = failed.service == service.name;
    let was_spec_rolled_back = before.is_some_and(|before| before.version != service.version);
    if let Some(before) = before
        && caused_rollback
        && was_spec_rolled_back
    {
        service.rollback_reason = Some(failed.reason.clone());
        // The task of a failed migration command, whose log the user may want to read.
        service.failed_migration = before.failed_migration;
        // The uploaded files that were not copied into a volume. Their absence may have caused the
        // failure.
        service.withheld_files = before.held_files.clone();
    }
}

/// The parts of a service's record that a new version overwrites.
pub(in crate::logic::state) struct ServiceBeforeApply {
    pub version: u64,
    origin_of_unfinished_update: Option<UpdateOrigin>,
    failed_migration: Option<TaskNumber>,
    held_files: Option<Vec<WithheldFiles>>,
}
