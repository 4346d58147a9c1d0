//! Handles failed updates. The cluster rolls back whatever began the update: a project version, a
//! secret, or a change to one service.
//!
//! A service whose new image has run on a volume stays as it is (`volumes/image_history.rs`), until
//! a person chooses how it goes back. So does a service in its first start on a new volume
//! (`volumes/first_starts.rs`).

use super::declarations::FirstStarts;
use crate::logic::{
    kinds,
    state::{
        State,
        events::bounded,
        projects::{compose_secrets::SecretChanges, returns::is_applied_again},
    },
};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    problem::Problem,
    projects::{
        permissions::Permissions,
        project::ProjectName,
        rollback::{ChangedData, FailedVersion, UpdateOrigin},
        script::{Declaration, ModuleSet, ScriptRecord},
    },
    services::{
        migration::{Migration, migration_name},
        service::{ServiceSpec, single_of},
        service_record::{Rollout, ServiceRecord},
        task::{HeldFiles, TaskNumber, TaskRecord},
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

impl State {
    /// Clears the options that did not exist yet when `set` was applied, so that running its script
    /// again after an upgrade yields the same spec.
    pub fn keep_update_rules(&self, set: Option<&ModuleSet>, spec: &mut ServiceSpec) {
        if !self.allows(kinds::FAILED_UPDATES) || set.is_some_and(|set| set.kind.is_none()) {
            (spec.update.shares_data, spec.update.written_rollback) = (None, None);
        }
        let kind = set.map_or(Some(self.kinds_allowed()), |set| set.kind);
        if kind < Some(kinds::DECLARED_SIGTERM) {
            spec.declares_sigterm = None;
        }
        if let Some(container) = &mut spec.container {
            container.clear_options_added_after(kind.unwrap_or(0));
        }
        if kind < Some(kinds::MEASURED_MEMORY) || spec.data().next().is_some() {
            spec.update.written_start_first = None;
        }
        // Earlier releases have ignored Compose's `node.hostname`.
        if kind < Some(kinds::TIES) && spec.is_of_compose() {
            spec.placement.take_if(|it| !it.at_most_one && it.on_each_node.is_empty());
        }
        if spec.data().next().is_none() {
            spec.update.shares_data = None;
        }
    }

    /// How far the update of this service has got.
    pub(super) fn attempt_of(&self, name: &str) -> Attempt {
        let id = |task: &TaskRecord| format!("{}.{}", task.service, task.number.0);
        let Some(service) = self.services.get(name) else { return Attempt::Waited };
        if service.migration == Some(Migration::Running) {
            return Attempt::Failed { task: self.tasks_of(&migration_name(name)).next().map(id) };
        }
        let failing = self
            .tasks_of(name)
            .filter(|task| task.wanted && task.version == service.version && !task.is_up());
        failing
            .max_by_key(|task| task.seen.restarts)
            .map_or(Attempt::Waited, |task| Attempt::Failed { task: Some(id(task)) })
    }

    /// Rolls back the change that began a failed update, as far as the service's options and data
    /// allow.
    pub(super) fn take_back(&mut self, name: &str, why: &str, attempt: Attempt) {
        if !self.allows(kinds::FAILED_UPDATES) || single_of(name).is_some() {
            return;
        }
        let Some(service) = self.services.get(name) else {
            return;
        };
        let spec = service.spec();
        let project = ProjectName::of(name);

        // Determine whether a rollback is wanted, and whether it is safe for the service's volumes.
        let (mut goes_back, takes_change_back, task) = match attempt {
            Attempt::Failed { task } => (spec.goes_back(), spec.takes_change_back(), task),
            Attempt::Waited => (spec.update.rollback, spec.update.rollback, None),
        };
        let changed =
            service.completed_spec().map(|old| self.changed_volumes(name, old)).unwrap_or_default();
        let has_worked = service.last_completed.is_some();
        let is_same = service.completed_spec() == Some(spec);
        let can_return = !is_same
            && changed.is_empty()
            && !self.carries_first_start(name)
            && service.rollback_target().is_some_and(|version| service.may_start(version));
        self.keep_new_image(name, changed);

        // Try to roll back the project version or the secrets that began the update.
        let origin = self.services.get(name).and_then(|service| service.origin.clone());
        let owner = match origin {
            Some(UpdateOrigin::DeploySecrets(_)) => ProjectName::FIRST,
            _ => project.clone(),
        };
        // A project from git goes back after any failure, as it does from a commit.
        let takes_secret_back = takes_change_back || owner != project;
        match origin {
            Some(UpdateOrigin::Apply { is_new: true, .. }) if self.is_optional(name) => {}
            Some(UpdateOrigin::Apply { number, is_new }) => {
                let failure = bounded(
                    &format!("service {}: {why}", project.short_name(name)),
                    EVENT_TEXT_BYTES_MAX * 2,
                );
                self.change_version(&project, number, |set| {
                    if !is_applied_again(set) {
                        set.failure.get_or_insert(failure);
                    }
                });

                // A new service that fails harms nobody, unless others were changed to use it.
                let changes_others = self.services_of(&project).any(|other| {
                    other.origin == Some(UpdateOrigin::Apply { number, is_new: false })
                });
                let script = self.script_of(&project);
                let target = script.and_then(|script| {
                    script.with_number(script.with_number(number)?.previous?)?.number
                });

                // A newer version with a fix may be pending. In that case, roll back only this
                // service.
                let is_newest = script.is_some_and(|script| {
                    script.applied == script.version || script.failed.is_some()
                });

                // Also roll back only this service if the deployed version did not cause this
                // update.
                let is_unrelated = script.and_then(ScriptRecord::in_force).is_some_and(|set| {
                    set.effect.as_ref().is_some_and(|effect| {
                        effect.is_applied_again
                            || set.number != Some(number) && !effect.changed.contains_key(name)
                    })
                });
                goes_back |= is_unrelated && takes_change_back;
                if takes_change_back
                    && !is_unrelated
                    && (has_worked || (is_new && changes_others))
                    && target.is_some()
                    && is_newest
                {
                    let permissions = script.and_then(|script| script.permissions());
                    return self.undo_version(&project, target, permissions, (name, why, task));
                }
            }
            Some(UpdateOrigin::Secrets(names) | UpdateOrigin::DeploySecrets(names))
                if takes_secret_back
                    && is_same
                    && !self.first_start_uses(&owner, &names)
                    && self.undo_secrets(&owner, &names) =>
            {
                return self.note_return(
                    name,
                    format!(
                        "{why}; the secret `{}` has its previous value again",
                        names.join("`, `")
                    ),
                );
            }
            _ => {}
        }

        // Otherwise, roll back only this service.
        if goes_back && can_return {
            self.service_rollback(name, FirstStarts::Spare);
            self.note_return(name, why.into());
        }
    }

    /// Whether the service has dependents, and all of them declare it with `required: false`.
    fn is_optional(&self, name: &str) -> bool {
        let waits =
            || self.services.values().filter_map(|other| other.spec().after.as_ref()?.get(name));
        self.allows(kinds::NAMED_CHANGES)
            && waits().next().is_some()
            && waits().all(|until| until.accepts_failure())
    }

    pub(super) fn note_return(&mut self, name: &str, why: String) {
        if let Some(service) = self.services.get_mut(name) {
            (service.origin, service.went_back) = (Some(UpdateOrigin::WentBack), Some(why));
        }
    }

    fn keep_new_image(&mut self, name: &str, volumes: Vec<String>) {
        if !volumes.is_empty()
            && let Some(service) = self.services.get_mut(name)
        {
            service.changed_data =
                Some(Box::new(ChangedData { volumes, is_being_restored: false }));
        }
    }

    pub(super) fn change_version(
        &mut self,
        project: &ProjectName,
        number: u32,
        change: impl FnOnce(&mut ModuleSet),
    ) {
        self.script_mut(project)
            .and_then(|script| script.sets.iter_mut().find(|set| set.number == Some(number)))
            .map(change);
    }

    /// Records in the deployed version which services run a different image than it pinned. Call it
    /// before a new version takes effect. See `ModuleSet::updated_images`.
    pub(in crate::logic::state) fn note_updated_images(&mut self, project: &ProjectName) {
        if !self.allows(kinds::FAILED_UPDATES) {
            return;
        }
        let in_force = self.script_of(project).and_then(|script| script.in_force());
        let Some((number, pinned)) = in_force.and_then(|set| set.number.zip(set.images.as_ref()))
        else {
            return;
        };
        let updated = |service: &ServiceRecord| {
            if service.changed_data.is_some() || service.roll != Rollout::Done {
                return None;
            }
            let image = &service.spec().container.as_ref()?.image;
            Some((
                service.name.clone(),
                image
                    .digest
                    .filter(|digest| pinned.get(&image.name).is_some_and(|own| own != digest))?,
            ))
        };
        let images =
            Some(self.services_of(project).filter_map(updated).collect::<BTreeMap<_, _>>())
                .filter(|images| !images.is_empty());
        self.change_version(project, number, |set| set.updated_images = images);
    }

    /// Rolls the project back to the version `target`, because the current version has failed.
    /// `permissions` prevents a deploy certificate from gaining permissions through the rollback.
    pub(in crate::logic::state) fn undo_version(
        &mut self,
        project: &ProjectName,
        target: Option<u32>,
        permissions: Option<Permissions>,
        (service, why, task): (&str, &str, Option<String>),
    ) {
        let Some(script) = self.script_of(project).filter(|script| script.failed.is_none()) else {
            return;
        };
        let Some((set, number)) = script.current().and_then(|set| Some((set, set.number?))) else {
            return;
        };
        let version = set.version;
        let is_of_commit = set.commit.is_some();
        let failed = FailedVersion {
            version,
            number,
            service: service.into(),
            why: why.into(),
            task,
            is_of_commit,
        };
        self.change_version(project, number, |set| {
            _ = set.failure.get_or_insert_with(|| bounded(why, EVENT_TEXT_BYTES_MAX * 2))
        });
        self.event("version.failed", project.name(), &format!("version {number}: {why}"));
        let scope = self.undo_scope(project, target, service);
        self.return_to(project, target, permissions);
        if let Some(script) = self.script_mut(project) {
            script.failed = Some(Box::new(failed));
            script.return_scope = scope;
        }
    }

    /// Whether the project's services must wait because their new version is being rolled back.
    pub(super) fn is_being_undone(&self, service: &ServiceRecord) -> bool {
        let is_pending =
            |script: &&ScriptRecord| script.failed.is_some() && script.applied != script.version;
        matches!(service.origin, Some(UpdateOrigin::Apply { .. }))
            && self.script_of(&ProjectName::of(&service.name)).filter(is_pending).is_some()
    }

    /// Adjusts the declaration of the version that an automatic rollback restores. Removes the
    /// services that must stay as they are from it, and returns their names.
    pub(in crate::logic::state) fn limit_undo(
        &mut self,
        project: &ProjectName,
        declaration: &mut Declaration,
        secrets: &mut SecretChanges,
    ) -> BTreeSet<String> {
        let mut changed = BTreeMap::new();
        let mut left_out = Vec::new();
        let updated_images =
            self.script_of(project).and_then(|script| script.current()?.updated_images.as_ref());
        let untouched = match &declaration.untouched {
            Some(names) if self.allows(kinds::NAMED_CHANGES) => names.clone(),
            _ => BTreeSet::new(),
        };

        // Find the services whose volumes have changed since the restored version.
        for (name, spec) in
            declaration.services.iter_mut().filter(|(name, _)| !untouched.contains(*name))
        {
            if let Some((container, digest)) =
                spec.container.as_mut().zip(updated_images.and_then(|images| images.get(name)))
            {
                container.image.digest = Some(*digest);
            }
            let service = self.services.get(name);
            let mut volumes = self.changed_volumes(name, spec);
            // Its files have moved into new volumes (`forget_earlier_versions`).
            let moved = service
                .filter(|service| service.last_completed.is_none())
                .into_iter()
                .flat_map(|service| service.spec().data());
            volumes.extend(
                moved
                    .filter(|new| spec.data().all(|old| old != *new) && self.volume(new).is_some())
                    .map(str::to_owned),
            );
            match service {
                _ if volumes.is_empty() => {}
                Some(_) => _ = changed.insert(name.clone(), volumes),
                None => {
                    let users = volumes
                        .iter()
                        .flat_map(|volume| self.users_of_volume(volume))
                        .filter(|user| project.owns(user));
                    changed.extend(users.map(|user| (user.to_owned(), volumes.clone())));
                    left_out.push(name.clone());
                }
            }
        }

        // Find the services that are in their first start on a new volume. The failed version may
        // not have changed them, because an earlier rollback may have left them running.
        let starting: Vec<String> = self
            .services_of(project)
            .map(|service| service.name.clone())
            .filter(|name| self.carries_first_start(name))
            .collect();
        for name in &starting {
            self.keep_volume_options(name, declaration);
        }

        // Keep those services, their secrets, and the dependencies that the restored version lacks.
        let kept = || changed.keys().chain(&starting);
        let needed = kept()
            .flat_map(|name| self.needed_services(name))
            .filter(|name| !declaration.services.contains_key(*name));
        let stay: BTreeSet<String> = needed.map(str::to_owned).chain(kept().cloned()).collect();
        declaration.services.retain(|name, _| !stay.contains(name) && !left_out.contains(name));
        for service in stay.iter().filter_map(|name| self.services.get(name)) {
            service.spec().secrets().for_each(|name| drop(secrets.set.remove(name)));
        }
        self.services
            .values_mut()
            .filter(|service| project.owns(&service.name) && !untouched.contains(&service.name))
            .for_each(|service| service.changed_data = None);

        // From now on, the scope lists what is left for a manual rollback.
        if let Some(scope) =
            self.script_mut(project).and_then(|script| script.return_scope.as_mut())
        {
            scope.retain(|name, _| stay.contains(name) || left_out.contains(name));
            for name in starting {
                scope.entry(name).or_default();
            }
        }
        changed.into_iter().for_each(|(name, volumes)| self.keep_new_image(&name, volumes));
        stay
    }

    /// Records what began each service's update, so that a failure can roll it back. Called when a
    /// new version has taken effect. `before` describes the project's services until then.
    pub(in crate::logic::state) fn note_origins(
        &mut self,
        project: &ProjectName,
        before: &BTreeMap<String, Before>,
        untouched: &BTreeSet<String>,
    ) {
        if !self.allows(kinds::FAILED_UPDATES) {
            return;
        }
        let Some(script) = self.script_of(project) else {
            return;
        };
        let number = if script.is_return.is_none() { script.number_in_force } else { None };
        let failed = script.failed.clone();
        let spares_others = self.allows(kinds::NAMED_CHANGES);

        for service in self
            .services
            .values_mut()
            .filter(|service| project.owns(&service.name) && single_of(&service.name).is_none())
        {
            let before = before.get(&service.name);
            let is_changed = before.is_none_or(|before| before.version != service.version);
            if spares_others && !is_changed && untouched.contains(&service.name) {
                // The last undo is over, and after a return no apply is left to take back.
                if service.origin.is_none() {
                    service.went_back = None;
                }
                service.origin.take_if(|origin| {
                    number.is_none() && matches!(origin, UpdateOrigin::Apply { .. })
                });
                continue;
            }

            // If a new secret began this deploy, it must remain possible to roll that secret back.
            let tries_secret = service.roll == Rollout::InProgress
                && matches!(
                    service.origin,
                    Some(UpdateOrigin::Secrets(_) | UpdateOrigin::DeploySecrets(_))
                );
            if spares_others && !is_changed && tries_secret {
                continue;
            }

            // Never roll back to a version whose update did not complete.
            let unfinished = before.and_then(|before| before.unfinished.clone());
            service.origin = number.and_then(|number| {
                unfinished
                    .or(is_changed
                        .then_some(UpdateOrigin::Apply { number, is_new: before.is_none() }))
            });
            match failed.as_ref().zip(before) {
                Some((failed, before)) if failed.service == service.name && is_changed => {
                    service.went_back = Some(failed.why.clone());
                    (service.failed_migration, service.held_files) =
                        (before.failed_migration, before.held_files.clone());
                }
                // A person has accepted its new image.
                _ if failed.is_none() && !matches!(service.roll, Rollout::Stopped(_)) => {
                    service.changed_data = None
                }
                _ => {}
            }
        }
    }

    /// Captures the project's services before a new version takes effect, for `note_origins`.
    pub(in crate::logic::state) fn services_before(
        &self,
        project: &ProjectName,
    ) -> BTreeMap<String, Before> {
        let before = |service: &ServiceRecord| Before {
            version: service.version,
            unfinished: service.origin.clone().filter(|origin| {
                matches!(origin, UpdateOrigin::Apply { .. }) && service.roll == Rollout::InProgress
            }),
            failed_migration: service.failed_migration,
            held_files: service.held_files.clone(),
        };
        self.services_of(project).map(|service| (service.name.clone(), before(service))).collect()
    }

    /// Clears the recorded failure when an update completes, including an update that had stopped.
    pub(super) fn forget_failure(&mut self, name: &str) {
        let project = ProjectName::of(name);
        let Some(script) = self.script_of(&project).filter(|script| script.failed.is_none()) else {
            return;
        };
        // A service that was removed, or has gone back by itself, has proved nothing.
        let is_proved = |name: &String| {
            self.services
                .get(name)
                .is_some_and(|service| service.roll == Rollout::Done && service.went_back.is_none())
        };
        let effect = script.in_force().and_then(|set| set.effect.as_ref());
        if let Some(number) = script.in_force().and_then(|set| set.failure.as_ref().and(set.number))
            && !self.is_rejected(&project, number)
            && effect.is_none_or(|effect| effect.services.keys().all(is_proved))
            && self
                .services_of(&project)
                .all(|service| !matches!(service.roll, Rollout::Stopped(_)))
        {
            self.change_version(&project, number, |set| set.failure = None);
        }
        if let Some(service) = self.services.get_mut(name) {
            service.changed_data = None;
        }
    }

    /// Called when a volume's data has been replaced. Rolls back the services that were waiting for
    /// the data from before their update.
    pub(in crate::logic::state) fn return_with_data(&mut self, volume: &str) {
        let waits = |service: &&ServiceRecord| {
            service
                .changed_data
                .as_ref()
                .is_some_and(|data| data.volumes.iter().any(|own| own == volume))
        };
        for name in self
            .services
            .values()
            .filter(waits)
            .map(|service| service.name.clone())
            .collect::<Vec<_>>()
        {
            let service = &self.services[&name];
            let left = service
                .rollback_target()
                .map(|version| self.changed_volumes(&name, &service.specs[&version]));
            match (
                left,
                self.services.get_mut(&name).and_then(|service| service.changed_data.as_mut()),
            ) {
                (Some(left), _) if left.is_empty() => {
                    _ = self.service_rollback(&name, FirstStarts::Restart)
                }
                (Some(left), _) if left.iter().any(|own| own == volume) => {}
                (Some(volumes), Some(data)) => {
                    **data = ChangedData { volumes, is_being_restored: true }
                }
                (_, Some(data)) => data.is_being_restored = true,
                (_, None) => {}
            }
        }
    }

    /// The number of its project's version that the service follows.
    pub(crate) fn version_number(&self, service: &str) -> Option<u32> {
        let script = self.script_of(&ProjectName::of(service))?;
        let stays =
            self.services.get(service).is_some_and(|service| service.changed_data.is_some());
        match &script.failed {
            Some(failed) if stays => Some(failed.number),
            _ => script.shown_number(),
        }
    }

    pub(crate) fn rollback_problems(&self) -> impl Iterator<Item = Problem> {
        let return_of = |project: &ProjectName| {
            let script = self.script_of(project)?;
            Some((script.failed.as_ref()?, script.current()?.number?))
        };

        let versions = self.projects().filter_map(move |project| {
            // A commit that fails is a problem of its own.
            let (failed, in_force) =
                return_of(project).filter(|(failed, _)| !failed.is_of_commit)?;
            let why = format!("service {}: {}", failed.service, failed.why);
            // Accepting the rollback would change or remove the services that it has left out.
            let scope = self.script_of(project)?.return_scope.as_ref();
            let is_left_out = |name: &String| scope.is_none_or(|scope| scope.contains_key(name));
            let is_whole = self.services_of(project).all(|service| service.changed_data.is_none())
                && !self.not_restored(project).iter().any(is_left_out);
            Some(Problem::VersionFailed {
                project: project.to_string(),
                version: failed.number,
                in_force,
                why,
                is_whole,
            })
        });

        let went_back =
            self.services.values().filter(|service| service.origin == Some(UpdateOrigin::WentBack));
        let went_back = went_back.filter_map(|service| {
            Some(Problem::UpdateWentBack {
                service: service.name.clone(),
                why: service.went_back.clone()?,
            })
        });

        let waiting = self.services.values().filter_map(move |service| {
            let name = &service.name;
            let volumes = service.changed_data.as_ref()?.volumes.clone();
            let old = service.rollback_target().map(|version| &service.specs[&version]);
            let snapshot_of =
                |volume: &String| Some(self.backup_before_change(name, old?, volume)?.snapshot());
            let snapshots =
                volumes.iter().map(snapshot_of).collect::<Option<_>>().unwrap_or_default();
            let version = return_of(&ProjectName::of(name)).map(|(_, number)| number);
            Some(Problem::RollbackWaits { service: name.clone(), volumes, snapshots, version })
        });

        versions.chain(went_back).chain(waiting)
    }
}

/// The parts of a service's record that a new version overwrites.
pub(in crate::logic::state) struct Before {
    version: u64,
    unfinished: Option<UpdateOrigin>,
    failed_migration: Option<TaskNumber>,
    held_files: Option<Vec<HeldFiles>>,
}
