//! Decides which version a rollback restores, and which services it changes.
//!
//! Each version records its effect. The cluster's own *undo* touches only the services that the
//! failed apply has changed. A person's *rollback* touches those that the reverted applies have
//! named.

use super::{compose_secrets::SecretChanges, version_diff::has_other_content};
use crate::logic::{kinds, state::State};
use disco_model::{
    base::codec::fingerprint_of,
    projects::{
        project::ProjectName,
        rollback::{PriorService, PriorServices, UpdateOrigin, VersionEffect},
        script::{Declaration, ModuleSet, ScriptRecord},
    },
    services::{
        condition::Reason,
        halt::ManualStop,
        service::ServiceSpec,
        service_record::{Rollout, ServiceRecord},
    },
};
use std::collections::BTreeSet;

impl State {
    /// Records which services a new version changes. Call it just before the version takes effect.
    pub(super) fn record_effect(
        &mut self,
        project: &ProjectName,
        declaration: &Declaration,
        secrets: &SecretChanges,
    ) {
        let Some(script) = self.script_of(project) else { return };
        let Some(set) = script.current() else { return };
        let mut effect = match &set.effect {
            Some(known) => VersionEffect::clone(known),
            None => self.effect_of(project, set, declaration, secrets),
        };
        if set.was_in_force.is_some() {
            effect.is_applied_again |= !self.services_of(project).any(|service| {
                service.roll == Rollout::InProgress
                    && matches!(service.origin, Some(UpdateOrigin::Apply { .. }))
            });
        } else {
            for name in effect.changed.keys() {
                self.blame_versions(name);
            }
        }
        let Some(script) = self.script_mut(project) else { return };
        if let Some(set) = script.sets.iter_mut().find(|set| set.version == script.version) {
            set.effect = Some(Box::new(effect));
        }
    }

    fn effect_of(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        declaration: &Declaration,
        secrets: &SecretChanges,
    ) -> VersionEffect {
        let scope = set.scope();
        let before = self.script_of(project).and_then(|script| script.in_force()?.effect.as_ref());
        let mut services = before.map(|effect| effect.services.clone()).unwrap_or_default();
        services.retain(|name, _| scope.leaves(&project.short_name(name)));
        for (name, spec) in &declaration.services {
            if !declaration.leaves(name) || !services.contains_key(name) {
                services.insert(name.clone(), self.service_fingerprint(project, spec, secrets));
            }
        }
        let Declaration { keys, settings, backups, builds, .. } = declaration;
        let rest = fingerprint_of(&(keys, settings, backups, builds));
        let changed = self.changed_by(project, declaration, secrets);
        let is_as_before = match before {
            Some(before) => before.services == services && before.rest == rest,
            None => changed.is_empty() && set.was_in_force.is_none(),
        };
        let only_starts = is_as_before && !scope.only.is_empty();
        VersionEffect { changed, services, rest, only_starts, is_applied_again: false }
    }

    /// Returns a fingerprint of a service's declaration. It omits the start order, which
    /// `--no-deps` drops.
    pub(in crate::logic::state) fn service_fingerprint(
        &self,
        project: &ProjectName,
        spec: &ServiceSpec,
        secrets: &SecretChanges,
    ) -> u64 {
        let value = |name| match secrets.set.get(name) {
            Some(new) => Some(&new.value[..]),
            None => self
                .secret(project, name)
                .filter(|known| known.stack().is_some())
                .map(|known| &known.sealed[..]),
        };
        let values: Vec<&[u8]> = spec.secrets().filter_map(value).collect();
        fingerprint_of(&(ServiceSpec { after: None, restart_with: None, ..spec.clone() }, values))
    }

    fn changed_by(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        secrets: &SecretChanges,
    ) -> PriorServices {
        let added = declaration.services.keys().filter(|name| !self.services.contains_key(*name));
        let mut changed: PriorServices =
            added.map(|name| (name.clone(), PriorService::default())).collect();

        for (name, service) in
            self.services.iter().filter(|(name, _)| self.is_declared_by(project, name))
        {
            let is_named = !declaration.leaves(name);
            let has_other_spec = is_named && declaration.services.get(name) != Some(service.spec());
            if has_other_spec
                || is_named && service.replicas_by_hand.is_some()
                || service.spec().secrets().any(|name| {
                    secrets.set.get(name).is_some_and(|new| self.changes_secret(project, name, new))
                })
            {
                let is_unproved = has_other_spec && service.roll != Rollout::Done;
                let prior = PriorService {
                    version: if is_unproved {
                        service.last_completed
                    } else {
                        Some(service.version)
                    },
                    replicas_by_hand: service.replicas_by_hand,
                    was_stopped: matches!(
                        service.halt,
                        Some(ManualStop::Stopping | ManualStop::Stopped)
                    ),
                    is_removed: !declaration.services.contains_key(name),
                };
                changed.insert(name.clone(), prior);
            }
        }
        changed
    }

    /// If the service's declared spec has never worked, marks the versions with that spec as
    /// failed. This includes a version that was corrected before its update had stopped. Call it
    /// before the service is changed or removed.
    pub(super) fn blame_versions(&mut self, name: &str) {
        let project = &ProjectName::of(name);
        if !self.services.get(name).is_some_and(|service| self.has_only_failed(service)) {
            return;
        }

        let Some(script) = self.script_of(project) else { return };
        let Some(in_force) = script.in_force() else { return };
        let spec_in = |set: &ModuleSet| set.effect.as_ref()?.services.get(name).copied();
        let Some(spec) = spec_in(in_force) else { return };
        let with_spec: Vec<_> =
            script.lineage(in_force).take_while(|set| spec_in(set) == Some(spec)).collect();
        let Some(oldest) = with_spec.last() else { return };

        // A service that was added and has never worked does not spoil the updates of the others.
        let is_added = script.lineage(oldest).nth(1).and_then(spec_in).is_none();
        let blamed = if is_added { &[*oldest][..] } else { &with_spec[..] };
        let numbers: Vec<_> = blamed.iter().map(|set| set.number).collect();

        // Otherwise a change by hand has failed, or a spec that has worked before `disco down`.
        let is_of_apply = !is_applied_again(oldest)
            && matches!(self.services[name].origin, Some(UpdateOrigin::Apply { number, .. }) if Some(number) == oldest.number);
        // The version has declared a spec that was there already, like an image that an undo has left.
        let service = &self.services[name];
        // After `disco down`, only the undone version remembers that the spec was an update.
        let was_undone = !is_added
            && script.sets.iter().any(|set| set.failure.is_some() && spec_in(set) == Some(spec));
        let is_adopted = (service.last_completed.is_some() || was_undone)
            && oldest.effect.as_ref().is_some_and(|effect| !effect.changed.contains_key(name))
            && self.service_fingerprint(project, service.spec(), &SecretChanges::default()) == spec;

        let failure = match &oldest.failure {
            Some(known) => known.clone(),
            None if is_of_apply || is_adopted => {
                format!("service {}: it was never ready", project.short_name(name))
            }
            None => return,
        };
        let Some(script) = self.script_mut(project) else { return };
        for set in script.sets.iter_mut().filter(|set| numbers.contains(&set.number)) {
            set.failure.get_or_insert_with(|| failure.clone());
        }
    }

    fn has_only_failed(&self, service: &ServiceRecord) -> bool {
        let is_failing = match service.roll {
            Rollout::Done => false,
            Rollout::Stopped(_) => true,
            Rollout::InProgress => {
                let is_stuck = self.condition(service).cause().is_some_and(|cause| {
                    cause.reason.is_obstacle() || cause.reason == Reason::NotListening
                });
                let mut tasks = self.tasks_of(&service.name);
                is_stuck
                    || tasks.any(|task| {
                        task.version == service.version
                            && (task.seen.restarts > 0 || !task.is_up() && task.trouble().is_some())
                    })
            }
        };
        is_failing && service.completed_spec() != Some(service.spec())
            || service.origin == Some(UpdateOrigin::WentBack)
    }

    /// The version to which a rollback without a number leads.
    pub(in crate::logic::state) fn way_back<'a>(
        &self,
        script: &'a ScriptRecord,
    ) -> Option<&'a ModuleSet> {
        let current = script.current()?;
        // The current version has not taken effect, or the rollback only accepts an undo.
        let stays = script.previous_of(current) == script.number_in_force;
        if stays || current.number.is_none() || !self.allows(kinds::NAMED_CHANGES) {
            return script.before();
        }
        last_working(script, current)
    }

    /// `ScriptRecord::return_scope` for a person's rollback to the version with this number.
    pub(crate) fn rollback_scope(
        &self,
        project: &ProjectName,
        target: Option<u32>,
    ) -> Option<PriorServices> {
        if !self.allows(kinds::NAMED_CHANGES) {
            return None;
        }
        let script = self.script_of(project)?;
        if script.failed.is_some() {
            let accepts = script.current()?.number == target;
            return if accepts { script.return_scope.clone() } else { None };
        }
        let mut names = BTreeSet::new();
        for set in reverted(script, target)? {
            let only = set.scope().only;
            if only.is_empty() {
                return None;
            }
            names.extend(only.iter().map(|name| project.full_name(name)));
            names.extend(set.effect.as_ref()?.changed.keys().cloned());
        }
        // A rollback to the version in force reverts no apply, but all changes by hand.
        (!names.is_empty())
            .then(|| names.into_iter().map(|name| (name, PriorService::default())).collect())
    }

    /// Returns the services that an automatic rollback changes (`ScriptRecord::return_scope`):
    /// those of the applies that updated the service `failing`. An empty `failing` means that a
    /// commit has failed as a whole.
    pub(in crate::logic::state) fn undo_scope(
        &self,
        project: &ProjectName,
        target: Option<u32>,
        failing: &str,
    ) -> Option<PriorServices> {
        if !self.allows(kinds::NAMED_CHANGES) {
            return None;
        }
        let mut scope = PriorServices::new();
        for set in reverted(self.script_of(project)?, target)? {
            let changed = &set.effect.as_ref()?.changed;
            // The oldest apply has begun the update. A later one may be about other services.
            if set.previous != target && !failing.is_empty() && !changed.contains_key(failing) {
                continue;
            }
            for (name, prior) in changed {
                let is_removed = scope.get(name).unwrap_or(prior).is_removed;
                scope.insert(name.clone(), PriorService { is_removed, ..*prior });
            }
        }
        Some(scope)
    }

    /// Limits the declaration and the secrets of a stored version to the services that a rollback
    /// covers. `disco plan` makes the same call.
    pub(crate) fn narrow_return(
        &self,
        project: &ProjectName,
        scope: Option<&PriorServices>,
        declaration: &mut Declaration,
        secrets: &mut SecretChanges,
    ) {
        // The services that the version has left as they were come back with it.
        declaration.untouched = None;
        let Some(scope) = scope else { return };
        declaration.services.retain(|name, _| scope.contains_key(name));
        let mut others = Vec::new();
        for (name, service) in
            self.services.iter().filter(|(name, _)| self.is_declared_by(project, name))
        {
            match scope.get(name) {
                Some(prior) => declaration
                    .services
                    .extend(prior_spec(service, prior).map(|spec| (name.clone(), spec.clone()))),
                None => others.push(service),
            }
        }
        let needed: BTreeSet<&str> =
            declaration.services.values().flat_map(ServiceSpec::secrets).collect();
        for secret in others.iter().flat_map(|service| service.spec().secrets()) {
            if !needed.contains(secret) {
                secrets.set.remove(secret);
            }
        }
        for service in others {
            declaration.services.insert(service.name.clone(), service.spec().clone());
            declaration.untouched.get_or_insert_default().insert(service.name.clone());
        }
    }

    /// Rolls a service back to this spec, and restores the settings that a user had made by hand.
    pub(super) fn return_service(&mut self, name: &str, spec: ServiceSpec, prior: PriorService) {
        // A person who stops a service and gives it a new image may have migrated its database.
        let stays_stopped = prior.was_stopped
            && self.services.get(name).is_none_or(|service| {
                service.spec().image_fingerprint() != spec.image_fingerprint()
            });
        self.return_to_spec(name.to_owned(), spec);
        if let Some(replicas) = prior.replicas_by_hand {
            self.service_scale(name, replicas);
        }
        if stays_stopped && let Some(service) = self.services.get_mut(name) {
            service.halt = Some(ManualStop::Stopped);
            self.event("service.updated", name, "stopped, as before the update");
        }
    }
}

/// The newest version before `from` that differs from it, and has not failed.
pub(in crate::logic::state) fn last_working<'a>(
    script: &'a ScriptRecord,
    from: &'a ModuleSet,
) -> Option<&'a ModuleSet> {
    // A version that has only started services may lack the others, so the one before stands for it.
    let mut versions = script.lineage(from).filter(|set| {
        !set.effect.as_ref().is_some_and(|effect| effect.only_starts)
            || set.previous.and_then(|number| script.with_number(number)).is_none()
    });
    let present = versions.next()?;
    versions.find(|older| older.failure.is_none() && differs(older, present))
}

fn differs(old: &ModuleSet, new: &ModuleSet) -> bool {
    let Some((before, after)) = old.effect.as_ref().zip(new.effect.as_ref()) else {
        return has_other_content(old, new);
    };
    // Hooks show only in the modules. A version that names services may have modules that were
    // edited for other ones.
    let has_other_modules = || {
        let mut modules = new.files.iter().filter(|(name, _)| !name.starts_with('.'));
        new.scope().only.is_empty() && modules.any(|(name, text)| old.files.get(name) != Some(text))
    };
    before.services != after.services || before.rest != after.rest || has_other_modules()
}

/// See `VersionEffect::is_applied_again`.
pub(in crate::logic::state) fn is_applied_again(set: &ModuleSet) -> bool {
    set.effect.as_ref().is_some_and(|effect| effect.is_applied_again)
}

/// The versions that have taken effect since `target`, newest first. `None`: not all are known.
fn reverted(script: &ScriptRecord, target: Option<u32>) -> Option<Vec<&ModuleSet>> {
    let mut versions = Vec::new();
    let mut set = script.in_force()?;
    while set.number != target {
        versions.push(set);
        set = script.with_number(set.previous?)?;
    }
    Some(versions)
}

/// Returns the service's spec from before an apply, unless a rollback to it is forbidden
/// (`forget_earlier_versions`).
fn prior_spec<'a>(service: &'a ServiceRecord, prior: &PriorService) -> Option<&'a ServiceSpec> {
    let version = prior.version?;
    if version != service.version && Some(version) > service.last_completed {
        return None;
    }
    service.specs.get(&version).map(Box::as_ref)
}
