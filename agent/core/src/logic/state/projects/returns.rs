//! Decides which version of a project a rollback restores, and which services it changes.
//!
//! Each `disco apply` stores a *version* (a `ModuleSet`) in the project's record (`ScriptRecord`).
//! For each service, the version records a *fingerprint*: a hash of its spec and secrets. Rollbacks
//! skip the versions that are marked as failed.

use super::{compose_secrets::SecretChanges, version_diff::has_other_content};
use crate::logic::{levels, state::State};
use disco_model::{
    base::{codec::fingerprint_of, cow_arc::CowArc},
    projects::{
        project::ProjectName,
        rollback::{PriorService, PriorServices, UpdateOrigin, VersionEffect},
        scope::VersionScope,
        script::{Declaration, ModuleSet, ScriptRecord},
    },
    services::{
        condition::Reason,
        halt::ManualStop,
        service::ServiceSpec,
        service_record::{Rollout, ServiceRecord},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records the effect of the project's current version: which services it changes, and their
    /// new fingerprints. A rollback uses this to undo exactly those changes.
    ///
    /// Call it just before the version's `declaration` and `secrets` are applied.
    pub(super) fn record_effect(
        &mut self,
        project: &ProjectName,
        declaration: &Declaration,
        secrets: &SecretChanges,
    ) {
        let Some(script) = self.script_of(project) else { return };
        let Some(version) = script.current() else { return };
        let mut effect = match &version.effect {
            Some(recorded) => VersionEffect::clone(recorded),
            None => self.effect_of(project, version, declaration, secrets),
        };
        let was_deployed_before = version.was_deployed.is_some();
        if was_deployed_before {
            // The user has applied this version again. If no update from its first apply is still
            // under way, this apply only undoes manual changes. Flag that, because a failure is
            // then no reason to roll the version back.
            if !self.is_apply_rolling_out(project) {
                effect.is_applied_again = true;
            }
        } else {
            // Replacing a service's spec erases the evidence that the old spec has failed. So first
            // mark the project versions that contain a failed spec.
            for name in effect.changed.keys() {
                self.mark_versions_failed_for(name);
            }
        }
        let Some(script) = self.script_mut(project) else { return };
        // Store the effect in the current version, whose id is `script.version`.
        if let Some(current) =
            script.versions.iter_mut().find(|stored| stored.version == script.version)
        {
            current.effect = Some(Box::new(effect));
        }
    }

    /// Updates the fingerprints in the version that a rollback restores, for the services whose
    /// volumes have other names now. Otherwise those services would count as not restored.
    /// `volume_names` maps the names in the version to those in `declaration`.
    pub(super) fn record_renames_in_effect(
        &mut self,
        project: &ProjectName,
        declaration: &Declaration,
        secrets: &SecretChanges,
        volume_names: &BTreeMap<String, String>,
    ) {
        let is_renamed = |volume: &str| volume_names.values().any(|new| new == volume);
        for (name, spec) in &declaration.services {
            if !spec.stateful_mounts().any(is_renamed) {
                continue;
            }
            let fingerprint = self.service_fingerprint(project, spec, secrets);
            let Some(script) = self.script_mut(project) else { return };
            let current = script.versions.iter_mut().find(|it| it.version == script.version);
            if let Some(recorded) =
                current.and_then(|it| it.effect.as_mut()?.services.get_mut(name))
            {
                *recorded = fingerprint;
            }
        }
    }

    /// Whether a service of the project is in the middle of a rollout that an apply has started.
    fn is_apply_rolling_out(&self, project: &ProjectName) -> bool {
        self.services_of(project).any(|service| {
            service.rollout == Rollout::InProgress
                && matches!(service.origin, Some(UpdateOrigin::Apply { .. }))
        })
    }

    /// Computes the effect of `version`: which services it changes, and the fingerprint of each
    /// service afterwards. Rollbacks use it to find a version that differs, and to touch only the
    /// changed services.
    fn effect_of(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        declaration: &Declaration,
        secrets: &SecretChanges,
    ) -> VersionEffect {
        // This says which services the deploy command has selected, like `web` in `disco up web`.
        let selection = version.scope();
        // The effect of the version that has been running so far.
        let previous_effect =
            self.script_of(project).and_then(|script| script.deployed()?.effect.as_ref());
        let fingerprints = self.fingerprints_after_deploy(
            project,
            &selection,
            previous_effect.map(Box::as_ref),
            declaration,
            secrets,
        );
        // Hash all that the script declares besides services: entries for the cluster's key-value
        // store, settings, and the options for backups and builds.
        let Declaration { keys, settings, backups, builds, .. } = declaration;
        let options_fingerprint = fingerprint_of(&(keys, settings, backups, builds));
        let changed = self.services_changed_by(project, declaration, secrets);

        // Recognize a deploy of selected services that declares nothing new.
        let is_partial = !selection.only.is_empty();
        let declares_nothing_new = match previous_effect {
            Some(previous) => {
                previous.services == fingerprints && previous.rest == options_fingerprint
            }
            // There are no earlier fingerprints, so check that no service changes. That proves
            // nothing if this version was deployed before: it may have made its changes then.
            None => changed.is_empty() && version.was_deployed.is_none(),
        };
        VersionEffect {
            changed,
            services: fingerprints,
            // The hash of everything except the services.
            rest: options_fingerprint,
            // A partial deploy with nothing new merely starts the selected services.
            only_starts: is_partial && declares_nothing_new,
            // This is set later if a user applies the same version a second time.
            is_applied_again: false,
        }
    }

    /// Returns the fingerprint of each of the project's services after a deploy of `declaration`.
    ///
    /// Suppose that the project has `web` and `db`, and the user runs `disco up web`. Then `web`
    /// gets a new fingerprint, and `db` keeps the one in `previous_effect`, the record of the
    /// previous deploy. `selection` holds the command's choice of services.
    fn fingerprints_after_deploy(
        &self,
        project: &ProjectName,
        selection: &VersionScope,
        previous_effect: Option<&VersionEffect>,
        declaration: &Declaration,
        secrets: &SecretChanges,
    ) -> BTreeMap<String, u64> {
        // Start with the old fingerprints of the services that the command has not selected, like
        // `db`. A deploy of the whole project normally keeps none.
        let mut fingerprints =
            previous_effect.map(|effect| effect.services.clone()).unwrap_or_default();
        fingerprints.retain(|name, _| selection.keeps_undeclared(&project.short_name(name)));

        // Then hash the selected services. An earlier step has copied the others into the
        // declaration as "untouched". Hash those only if they have no fingerprint yet.
        for (name, spec) in &declaration.services {
            let is_skipped = declaration.is_untouched(name);
            let keeps_fingerprint = is_skipped && fingerprints.contains_key(name);
            if !keeps_fingerprint {
                fingerprints.insert(name.clone(), self.service_fingerprint(project, spec, secrets));
            }
        }
        fingerprints
    }

    /// Returns a fingerprint of a service's spec and of the values of the Compose secrets that it
    /// uses. A new value in `changes` takes the place of the stored one.
    pub(in crate::logic::state) fn service_fingerprint(
        &self,
        project: &ProjectName,
        spec: &ServiceSpec,
        changes: &SecretChanges,
    ) -> u64 {
        let mut encrypted_values: Vec<&[u8]> = Vec::new();
        for name in spec.secrets() {
            if let Some(new) = changes.set.get(name) {
                encrypted_values.push(&new.value[..]);
            } else if let Some(stored) = self.secret(project, name)
                && stored.stack().is_some()
            {
                encrypted_values.push(&stored.sealed);
            }
        }
        // Omit the dependencies on other services, because `--no-deps` drops them from the spec.
        let without_dependencies = ServiceSpec { after: None, restart_with: None, ..spec.clone() };
        fingerprint_of(&(without_dependencies, encrypted_values))
    }

    /// Returns the services that this declaration adds, changes or removes, each with what a
    /// rollback needs in order to restore it.
    fn services_changed_by(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        secrets: &SecretChanges,
    ) -> PriorServices {
        let added = declaration.services.keys().filter(|name| !self.services.contains_key(*name));
        let mut changed: PriorServices =
            added.map(|name| (name.clone(), PriorService::default())).collect();

        let gets_new_value = |secret: &str| {
            secrets.set.get(secret).is_some_and(|new| self.changes_secret(project, secret, new))
        };
        for (name, service) in &self.services {
            if !self.is_declared_by(project, name) {
                continue;
            }
            // A partial deploy, like `disco up web`, skips the other services.
            let is_skipped = declaration.is_untouched(name);
            let spec_changes =
                !is_skipped && declaration.services.get(name) != Some(service.spec());
            // A deploy resets a number of replicas that a user has set by hand.
            let loses_manual_replicas = !is_skipped && service.manual_replicas.is_some();
            let is_changed = spec_changes
                || loses_manual_replicas
                || service.spec().secrets().any(gets_new_value);
            if !is_changed {
                continue;
            }
            // Each service numbers the revisions of its own spec, independently of the project's
            // versions. A rollback restores the current revision or, if its rollout is unfinished,
            // the last one that was rolled out completely.
            let has_unfinished_rollout = spec_changes && service.rollout != Rollout::Done;
            let revision_to_restore =
                if has_unfinished_rollout { service.last_completed } else { Some(service.version) };
            let prior = PriorService {
                version: revision_to_restore,
                manual_replicas: service.manual_replicas,
                was_stopped: service.is_stopped(),
                is_removed: !declaration.services.contains_key(name),
            };
            changed.insert(name.clone(), prior);
        }
        changed
    }

    /// If the latest update of the service `name` has failed or is failing, marks the project
    /// versions with that spec as failed, so that rollbacks skip them. Call it before the service
    /// is changed or removed.
    pub(super) fn mark_versions_failed_for(&mut self, name: &str) {
        self.record_failed_task(name, self.failing_task(name));
        let project = &ProjectName::from_full_name(name);
        let Some(service) = self.services.get(name) else { return };
        if !self.has_failed_update(service) {
            return;
        }

        let Some(script) = self.script_of(project) else { return };
        let Some(deployed) = script.deployed() else { return };
        let Some(fingerprint) = recorded_fingerprint(deployed, name) else { return };
        // Several versions in a row may have the failed spec. `lineage` yields the deployed version
        // and then its predecessors. Follow it for as long as the service's fingerprint is the
        // same.
        let same_spec_versions: Vec<_> = script
            .lineage(deployed)
            .take_while(|version| recorded_fingerprint(version, name) == Some(fingerprint))
            .collect();
        let Some(oldest) = same_spec_versions.last() else { return };

        let failed_numbers: Vec<_> = if adds_service(script, oldest, name) {
            // The service is new, and has never worked. Mark only the version that added it,
            // because later versions may have updated other services successfully.
            vec![oldest.number]
        } else {
            // An update has broken the service. Mark every version with the broken spec.
            same_spec_versions.iter().map(|version| version.number).collect()
        };

        // Mark nothing if the failure has another cause, such as a change that a user made by hand.
        let Some(reason) = self.failure_caused_by(script, oldest, service, fingerprint) else {
            return;
        };
        let Some(script) = self.script_mut(project) else { return };
        for version in
            script.versions.iter_mut().filter(|version| failed_numbers.contains(&version.number))
        {
            version.failure.get_or_insert_with(|| reason.clone());
        }
    }

    /// If an apply has begun the newest update of `service`, returns the number of the project's
    /// version whose spec the update rolls out.
    pub(super) fn version_being_rolled_out(&self, service: &ServiceRecord) -> Option<u32> {
        let Some(UpdateOrigin::Apply { number, .. }) = service.origin else { return None };
        // The origin stays the same if a further apply changes a service during its update.
        let deployed = self.script_of(&ProjectName::from_full_name(&service.name))?.deployed()?;
        let is_changed_again =
            deployed.effect.as_ref().is_some_and(|it| it.changed.contains_key(&service.name));
        if is_changed_again { deployed.number } else { Some(number) }
    }

    /// If the newest update of the service `name` has failed or is failing, returns a task whose
    /// log may say why.
    pub(in crate::logic::state) fn failing_task(&self, name: &str) -> Option<String> {
        let service = self.services.get(name)?;
        if self.has_failed_update(service) { self.attempt_of(name).task() } else { None }
    }

    /// Stores the failed `task` of the service `name` in the version that the service is rolling
    /// out, unless that has one already. Call it before the service is changed or removed.
    pub(in crate::logic::state) fn record_failed_task(&mut self, name: &str, task: Option<String>) {
        if self.allows(levels::DEPLOY_RECORDS)
            && let Some(task) = task
            && let Some(service) = self.services.get(name)
            && let Some(number) = self.version_being_rolled_out(service)
        {
            self.edit_project_version(&ProjectName::from_full_name(name), number, |version| {
                if !is_applied_again(version) {
                    let tasks = version.failed_tasks.get_or_insert_default();
                    tasks.entry(name.to_owned()).or_insert(task);
                }
            });
        }
    }

    /// Decides whether `version` is to blame for the failed update of `service`, and if so, returns
    /// the message to store with the version. `fingerprint` is the version's hash of that service's
    /// spec.
    ///
    /// Returns `None` if the failure has another cause, such as a change that a user has made by
    /// hand.
    fn failure_caused_by(
        &self,
        script: &ScriptRecord,
        version: &ModuleSet,
        service: &ServiceRecord,
        fingerprint: u64,
    ) -> Option<String> {
        if let Some(recorded) = &version.failure {
            return Some(recorded.clone());
        }
        // The version is to blame if it began the failed update. It is also to blame if an earlier
        // update broke the service, and this version declares the same broken spec again.
        let is_to_blame = started_update(version, service)
            || self.redeclares_failing_spec(script, version, service, fingerprint);
        if !is_to_blame {
            return None;
        }
        let project = ProjectName::from_full_name(&service.name);
        // No specific error was recorded, so use a general message.
        Some(format!("service {}: it was never ready", project.short_name(&service.name)))
    }

    /// Given a failing `service`, returns whether `version` has kept the failing spec from an
    /// earlier version. `fingerprint` is the hash of the service's spec in `version`.
    ///
    /// For example, version 2 gives a database a broken image, and version 3 changes only other
    /// services. Version 3 then counts as failed too.
    fn redeclares_failing_spec(
        &self,
        script: &ScriptRecord,
        version: &ModuleSet,
        service: &ServiceRecord,
        fingerprint: u64,
    ) -> bool {
        // A new service that has never worked does not count. Only the version that added it is to
        // blame.
        if !got_spec_from_update(script, version, service, fingerprint) {
            return false;
        }
        // `effect` records which services `version` has changed. If it changed this one, the spec
        // is not from an earlier version. The caller handles that case.
        let Some(effect) = &version.effect else { return false };
        let is_changed_by_version = effect.changed.contains_key(&service.name);
        if is_changed_by_version {
            return false;
        }
        // The service must still have that spec.
        let project = ProjectName::from_full_name(&service.name);
        self.service_fingerprint(&project, service.spec(), &SecretChanges::default()) == fingerprint
    }

    /// Whether the service's latest update is failing with a spec that has never worked, or was
    /// rolled back automatically.
    fn has_failed_update(&self, service: &ServiceRecord) -> bool {
        let is_failing = match service.rollout {
            Rollout::Done => false,
            Rollout::Stopped(_) => true,
            Rollout::InProgress => self.is_running_rollout_failing(service),
        };
        let has_never_worked = is_failing && service.completed_spec() != Some(service.spec());
        let was_rolled_back = service.origin == Some(UpdateOrigin::AutomaticRollback);
        has_never_worked || was_rolled_back
    }

    /// Whether the service's update, which is still in progress, shows signs of failure: it is
    /// stuck, or one of its new tasks has crashed or cannot start.
    fn is_running_rollout_failing(&self, service: &ServiceRecord) -> bool {
        if service.is_suspended() {
            return false;
        }
        // An obstacle is a reason for waiting that the cluster cannot remove by itself.
        let is_stuck = self.condition(service).cause().is_some_and(|cause| {
            cause.reason.is_obstacle() || cause.reason == Reason::NotListening
        });
        if is_stuck {
            return true;
        }
        let mut new_tasks =
            self.tasks_of(&service.name).filter(|task| task.version == service.version);
        new_tasks.any(|task| {
            let has_crashed = task.last_report.restarts > 0;
            let cannot_start = !task.is_up() && task.problem().is_some();
            has_crashed || cannot_start
        })
    }

    /// Returns the version that a rollback without a number restores: normally the last one that
    /// differs from the current version and has not failed.
    pub(in crate::logic::state) fn default_rollback_target<'a>(
        &self,
        script: &'a ScriptRecord,
    ) -> Option<&'a ModuleSet> {
        let current = script.current()?;

        // The previous version is the deployed one if the current version has not taken effect, or
        // if an automatic rollback has already restored it.
        let previous_is_deployed = script.previous_of(current) == script.deployed_number;
        // Earlier releases always go back by one version. All managers must agree, so that rule
        // applies to the unnumbered versions of those releases, and until the whole cluster is
        // upgraded.
        let uses_old_rule = current.number.is_none() || !self.allows(levels::NAMED_CHANGES);
        if previous_is_deployed || uses_old_rule {
            return script.previous_version();
        }
        last_working_version(script, current)
    }

    /// Returns the services that a user's rollback to the version number `target` may change. For
    /// example, a rollback of `disco up web` covers `web`, and any other service that this command
    /// has changed.
    ///
    /// Returns `None` if the rollback covers all services, which is also the default when a record
    /// is missing. `target` is `None` for a version from an old Disco release.
    pub(crate) fn rollback_scope(
        &self,
        project: &ProjectName,
        target: Option<u32>,
    ) -> Option<PriorServices> {
        let supports_partial_rollbacks = self.allows(levels::NAMED_CHANGES);
        if !supports_partial_rollbacks {
            return None;
        }
        let script = self.script_of(project)?;
        // Suppose that version 5 has failed, and the cluster has gone back to 4 on its own, except
        // for a database that was unsafe to roll back. `script.failed` then describes the failure,
        // and the stored `script.rollback_scope` lists that database.
        let was_rolled_back_automatically = script.failed.is_some();
        if was_rolled_back_automatically {
            // If the user now asks for version 4, only the database remains to be rolled back.
            let is_same_target = script.current()?.number == target;
            return if is_same_target { script.rollback_scope.clone() } else { None };
        }

        // Collect the services that the deploys after `target` have selected or changed. If one of
        // them deployed the whole project, return `None`.
        let names = services_of_reverted_applies(project, script, target)?;
        // The result maps each name to a saved state, which only automatic rollbacks use. Leave it
        // empty.
        Some(names.into_iter().map(|name| (name, PriorService::default())).collect())
    }

    /// Returns the services that an automatic rollback to the version `target` changes, each with
    /// its earlier state; `None` means all. These are the services changed by the applies that
    /// updated the service `failing`. An empty `failing` means that a git commit has failed as a
    /// whole.
    pub(in crate::logic::state) fn automatic_rollback_scope(
        &self,
        project: &ProjectName,
        target: Option<u32>,
        failing: &str,
    ) -> Option<PriorServices> {
        // Rollbacks are not limited until the whole cluster is upgraded to a release that can do
        // so.
        if !self.allows(levels::NAMED_CHANGES) {
            return None;
        }
        let mut scope = PriorServices::new();
        for version in reverted_versions(self.script_of(project)?, target)? {
            let changed = &version.effect.as_ref()?.changed;

            // The oldest apply has begun the failed update. Skip a later one that concerns only
            // other services.
            let is_oldest = version.previous == target;
            let concerns_failure = failing.is_empty() || changed.contains_key(failing);
            if !is_oldest && !concerns_failure {
                continue;
            }

            // The versions come newest first, so the oldest prior state wins. But the newest
            // version decides whether the service is removed.
            for (name, prior) in changed {
                let is_removed = scope.get(name).unwrap_or(prior).is_removed;
                scope.insert(name.clone(), PriorService { is_removed, ..*prior });
            }
        }
        Some(scope)
    }

    /// Edits the `declaration` and the `secrets` of the version that a rollback restores, so that
    /// only the services in `scope` change. The project's other services keep their current specs.
    ///
    /// The keys of `scope` are the services to roll back. Each value is the state that the service
    /// had before the failed apply. `None` means all services.
    pub(crate) fn limit_to_rollback_scope(
        &self,
        project: &ProjectName,
        scope: Option<&PriorServices>,
        declaration: &mut Declaration,
        secrets: &mut SecretChanges,
    ) {
        // `untouched` lists the services to leave as they are. Discard the list from the version's
        // original deploy, because only the rollback's scope decides that now.
        declaration.untouched = None;
        let Some(scope) = scope else { return };
        declaration.services.retain(|name, _| scope.contains_key(name));
        let mut outside_scope = Vec::new();
        for (name, service) in
            self.services.iter().filter(|(name, _)| self.is_declared_by(project, name))
        {
            let Some(prior) = scope.get(name) else {
                outside_scope.push(service);
                continue;
            };
            // A user may have changed the service by hand after the old version was deployed. So
            // prefer the spec that it really ran to the one that the version declares.
            if let Some(spec) = prior_spec(service, prior) {
                declaration.services.insert(name.clone(), self.with_renamed_volumes(spec));
            }
        }

        // Do not roll back secrets that only the other services use.
        let needed: BTreeSet<&str> =
            declaration.services.values().flat_map(ServiceSpec::secrets).collect();
        for secret in outside_scope.iter().flat_map(|service| service.spec().secrets()) {
            if !needed.contains(secret) {
                secrets.set.remove(secret);
            }
        }
        // Declare the other services with their current specs, so that they are neither changed nor
        // removed.
        for service in outside_scope {
            declaration.services.insert(service.name.clone(), service.spec().clone());
            declaration.untouched.get_or_insert_default().insert(service.name.clone());
        }
    }

    /// Rolls the service `name` back to `spec`. `prior` says how the service was scaled before the
    /// reverted apply, and whether it was stopped.
    ///
    /// If the service was stopped and the rollback changes its image, it is stopped again. The user
    /// may have migrated its data during the stop, and the old image could damage that data.
    pub(super) fn restore_service_for_rollback(
        &mut self,
        name: &str,
        spec: ServiceSpec,
        prior: PriorService,
    ) {
        let keeps_image = |service: &ServiceRecord| {
            service.spec().image_fingerprint() == spec.image_fingerprint()
        };
        let stays_stopped = prior.was_stopped && !self.services.get(name).is_some_and(keeps_image);
        self.return_to_spec(name.to_owned(), spec);
        if let Some(replicas) = prior.manual_replicas {
            self.service_scale(name, replicas);
        }
        if stays_stopped && let Some(service) = self.services.get_mut(name) {
            service.manual_stop = Some(ManualStop::Stopped);
            self.event("service.updated", name, "stopped, as before the update");
        }
    }
}

/// Returns the newest version before `from` that differs from it, and has not failed.
pub(in crate::logic::state) fn last_working_version<'a>(
    script: &'a ScriptRecord,
    from: &'a ModuleSet,
) -> Option<&'a ModuleSet> {
    // Skip a version that has only started some services, as `disco run` does, because it may lack
    // the others. Its predecessor stands for it, if that is still stored.
    let can_be_skipped = |version: &ModuleSet| {
        let only_started_services =
            version.effect.as_ref().is_some_and(|effect| effect.only_starts);
        let predecessor = version.previous.and_then(|number| script.with_number(number));
        only_started_services && predecessor.is_some()
    };
    let mut newest_first = script.lineage(from).filter(|version| !can_be_skipped(version));
    let newest = newest_first.next()?;
    newest_first.find(|older| older.failure.is_none() && differs(older, newest))
}

/// Returns the services that a rollback to the version number `target` must cover. These are the
/// services that a later apply has changed, or has selected as in `disco up web`.
///
/// Returns `None` if a rollback to `target` must cover all services. That is so if one of these
/// applies deployed the whole project, or if it is not known what they changed.
fn services_of_reverted_applies(
    project: &ProjectName,
    script: &ScriptRecord,
    target: Option<u32>,
) -> Option<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for version in reverted_versions(script, target)? {
        let selected_services = version.scope().only;
        let deployed_whole_project = selected_services.is_empty();
        if deployed_whole_project {
            return None;
        }
        names.extend(selected_services.iter().map(|name| project.full_name(name)));
        names.extend(version.effect.as_ref()?.changed.keys().cloned());
    }
    // If there is no later apply, `target` is the deployed version. Such a rollback serves to undo
    // manual changes, which any service may have.
    if names.is_empty() {
        return None;
    }
    Some(names)
}

/// Returns the fingerprint that `version` has recorded for the spec of `service`, if it has one.
fn recorded_fingerprint(version: &ModuleSet, service: &str) -> Option<u64> {
    version.effect.as_ref()?.services.get(service).copied()
}

/// Whether `version` has added `service`, which its direct predecessor does not record.
fn adds_service(script: &ScriptRecord, version: &ModuleSet, service: &str) -> bool {
    let predecessor = script.lineage(version).nth(1);
    predecessor.is_none_or(|predecessor| recorded_fingerprint(predecessor, service).is_none())
}

/// Whether the failing `service` got its spec from an update, as opposed to being a new service
/// that has never worked. `fingerprint` is the hash of that spec in `version`.
fn got_spec_from_update(
    script: &ScriptRecord,
    version: &ModuleSet,
    service: &ServiceRecord,
    fingerprint: u64,
) -> bool {
    let has_worked_before = service.last_completed.is_some();
    if has_worked_before {
        return true;
    }
    // `disco down` deletes the service's record, and `last_completed` with it. The project's
    // history may still show a failed update: `version` did not add the service, and a version with
    // this spec is marked as failed.
    let name = &service.name;
    let has_failed_with_spec = |stored: &ModuleSet| {
        stored.failure.is_some() && recorded_fingerprint(stored, name) == Some(fingerprint)
    };
    let existed_before = !adds_service(script, version, name);
    existed_before && script.versions.iter().any(has_failed_with_spec)
}

/// Whether the first apply of `version` has started the service's latest update.
fn started_update(version: &ModuleSet, service: &ServiceRecord) -> bool {
    let Some(UpdateOrigin::Apply { number, .. }) = service.origin else { return false };
    version.number == Some(number) && !is_applied_again(version)
}

/// Whether rolling back from the version `new` to `old` would change anything. Compares what they
/// have declared or, if that is not recorded, their files, images and secrets.
fn differs(old: &ModuleSet, new: &ModuleSet) -> bool {
    let (Some(old_effect), Some(new_effect)) = (&old.effect, &new.effect) else {
        return has_other_content(old, new);
    };
    // `rest` is a fingerprint of all that was declared besides the services.
    if old_effect.services != new_effect.services || old_effect.rest != new_effect.rest {
        return true;
    }
    // A change to the script's callbacks shows only in its files. But ignore the files of a partial
    // deploy, like `disco up web`, because they may have been edited for other services.
    let is_partial = !new.scope().only.is_empty();
    let mut visible_files = new.files.iter().filter(|(name, _)| !name.starts_with('.'));
    !is_partial && visible_files.any(|(name, text)| old.files.get(name) != Some(text))
}

/// Whether the version was applied again after its updates had finished. That apply has only undone
/// manual changes, so its failure is no reason to roll the version back.
pub(in crate::logic::state) fn is_applied_again(set: &ModuleSet) -> bool {
    set.effect.as_ref().is_some_and(|effect| effect.is_applied_again)
}

/// Returns the versions that a rollback to `target` reverts: those that have taken effect since,
/// newest first. Returns `None` if the stored versions do not lead back to `target`.
fn reverted_versions(script: &ScriptRecord, target: Option<u32>) -> Option<Vec<&ModuleSet>> {
    let mut versions = Vec::new();
    let mut set = script.deployed()?;
    while set.number != target {
        versions.push(set);
        set = script.with_number(set.previous?)?;
    }
    Some(versions)
}

/// Returns the spec that the service had before an apply, as recorded in `prior`. Returns `None` if
/// that spec is no longer stored, or must not be restored.
fn prior_spec<'a>(service: &'a ServiceRecord, prior: &PriorService) -> Option<&'a ServiceSpec> {
    let version = prior.version?;
    // An earlier spec may be restored only if its rollout, or a later one, has completed. This
    // also excludes the specs that `forget_earlier_versions` has ruled out.
    let is_proven = service.last_completed.is_some_and(|completed| version <= completed);
    if version != service.version && !is_proven {
        return None;
    }
    service.specs.get(&version).map(CowArc::as_ref)
}
