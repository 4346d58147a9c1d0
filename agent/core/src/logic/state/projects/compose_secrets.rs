//! The secrets that come with a version, from its Compose files. They take effect with its
//! declaration, and belong to their stack.
//!
//! A stack that is gone keeps its secrets as long as one of its volumes has data: a database opens
//! only with the password that made it.

use super::secrets::{SecretOrigin, SecretRecord};
use crate::logic::{
    kinds,
    state::{State, services::declarations::FirstStarts},
};
use disco_model::projects::{
    project::ProjectName,
    script::ModuleSet,
    secret::SecretName,
    version::{SealedSecrets, StackSecret},
};
use std::collections::{BTreeMap, BTreeSet};

/// What a version does to the secrets of its project.
#[derive(Default)]
pub struct SecretChanges {
    /// The secrets that get another value or another owner.
    pub set: SealedSecrets,
    /// Those that a rollback leaves as they are, because no stack has set them.
    pub kept: Vec<String>,
    /// The stacks that have secrets in the version.
    stacks: BTreeSet<String>,
}

impl State {
    /// Returns how a version changes the project's secrets. `is_return` is true for a rollback.
    pub(crate) fn secret_changes(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        is_return: bool,
    ) -> SecretChanges {
        let mut changes = SecretChanges::default();
        let of_untouched = set.untouched.iter().flat_map(|untouched| &untouched.secrets);
        let of_untouched = of_untouched
            .filter(|(name, _)| set.secrets.as_ref().is_none_or(|own| !own.contains_key(*name)));
        for (name, secret) in set.secrets.iter().flatten().chain(of_untouched) {
            changes.stacks.insert(secret.stack.clone());
            match self.secret(project, name) {
                // The version of an earlier release does not say where an override belongs.
                Some(known)
                    if is_return
                        && secret.composition.is_none()
                        && self.composed_fingerprint(project, known.composition.as_deref()).1 =>
                {
                    changes.kept.push(name.clone())
                }
                Some(known) if is_return && known.stack().is_none() => {
                    changes.kept.extend((known.sealed != **secret.value).then(|| name.clone()))
                }
                Some(known)
                    if known.sealed == **secret.value
                        && known.stack() == Some(&secret.stack)
                        && known.composition.as_deref() == secret.composition.as_ref() => {}
                _ => drop(changes.set.insert(name.clone(), secret.clone())),
            }
        }
        changes
    }

    pub(super) fn check_secrets_fit(
        &self,
        project: &ProjectName,
        changes: &SecretChanges,
    ) -> Result<(), String> {
        if changes.set.is_empty() {
            return Ok(());
        }
        let others = self
            .secrets
            .iter()
            .flatten()
            .filter(|(key, _)| key.project != *project || !changes.set.contains_key(&key.name));
        let sizes = others
            .map(|(_, record)| record.sealed.len())
            .chain(changes.set.values().map(|secret| secret.value.len()));
        self.check_secret_bytes(sizes.sum())
    }

    /// Stores a version's secrets, and replaces the tasks that use changed values. Call it after
    /// the declaration's services are set, so that a service which changes anyway is not replaced
    /// twice.
    pub(super) fn set_stack_secrets(&mut self, project: &ProjectName, changes: SecretChanges) {
        let mut changed = BTreeSet::new();
        for (name, secret) in changes.set {
            if self.changes_secret(project, &name, &secret) {
                changed.insert(name.clone());
            }
            let StackSecret { stack, value, composition } = secret;
            let record = SecretRecord {
                sealed: value.into(),
                changed_ms: self.stamp_ms,
                set_by: Some(SecretOrigin::Stack(stack)),
                composition: composition.map(Box::new),
                ..SecretRecord::default()
            };
            self.store_secret(SecretName::new(project.clone(), &name), record);
        }
        self.replace_users_of_secrets(project, &changed, FirstStarts::Restart);

        // Record each stack's volumes, so that its secrets are kept as long as its data.
        let mut volumes = self
            .script_mut(project)
            .and_then(|script| script.stack_volumes.take())
            .unwrap_or_default();
        for stack in changes.stacks {
            // The services of `shop-api` count for `shop` too, which only keeps its secrets longer.
            let prefix = project.full_name(&format!("{stack}-"));
            let services = self
                .services
                .range(prefix.clone()..)
                .take_while(|(name, _)| name.starts_with(&prefix));
            let known = volumes.entry(stack).or_default();
            known.retain(|volume| self.has_data(volume));
            known
                .extend(services.flat_map(|(_, service)| service.spec().data()).map(str::to_owned));
        }
        if let Some(script) = self.script_mut(project) {
            script.stack_volumes = Some(volumes).filter(|all| !all.is_empty());
        }
    }

    /// Removes the secrets that their stack no longer sets, once no service can start with them.
    pub(in crate::logic::state) fn drop_left_secrets(&mut self) {
        self.drop_secrets_without_data();
        let has_stacks = |project: &&ProjectName| {
            self.script_of(project).is_some_and(|script| script.stack_volumes.is_some())
        };
        for project in self.projects().filter(has_stacks).cloned().collect::<Vec<_>>() {
            let left = self.left_secrets(&project);
            if left.is_empty() {
                continue;
            }
            let Some(secrets) = &mut self.secrets else { return };
            secrets.retain(|key, _| key.project != project || !left.contains(&key.name));
            self.secrets.take_if(|secrets| secrets.is_empty());
            let stacks: BTreeSet<String> = self
                .secrets_of(&project)
                .filter_map(|(_, record)| record.stack().cloned())
                .collect();
            let Some(script) = self.script_mut(&project) else { continue };
            script
                .stack_volumes
                .iter_mut()
                .for_each(|all| all.retain(|stack, _| stacks.contains(stack)));
            script.stack_volumes.take_if(|all| all.is_empty());
        }
    }

    fn left_secrets(&self, project: &ProjectName) -> BTreeSet<String> {
        let Some(script) = self.script_of(project) else { return BTreeSet::new() };
        let Some(wanted) = script.in_force().and_then(|set| set.secrets.as_ref()) else {
            return BTreeSet::new();
        };

        let own = self.secrets_of(project).filter(|(name, _)| !wanted.contains_key(*name));
        let mut left: BTreeMap<&str, &SecretRecord> =
            own.filter(|(_, record)| record.stack().is_some()).collect();
        // A version that names services has only their secrets.
        let is_partial = |set: &ModuleSet| set.effect.is_some() && !set.scope().only.is_empty();
        if left.is_empty() || script.in_force().is_some_and(is_partial) {
            return BTreeSet::new();
        }

        let present: BTreeSet<&String> = wanted.values().map(|secret| &secret.stack).collect();
        left.retain(|_, record| {
            // A project that was removed and made again has forgotten the volumes of its stacks.
            let has_data = self.volumes_keeping(project, record).next().is_some()
                || (self.allows(kinds::KEPT_SECRETS)
                    && !self.data_keeping(project, record).is_empty());
            record.stack().is_some_and(|stack| present.contains(stack)) || !has_data
        });

        // A service that goes back to its earlier version needs the secrets of that version.
        let specs = self
            .services
            .values()
            .filter(|service| project.owns(&service.name))
            .flat_map(|service| service.specs.values());
        let bucket = script
            .backups
            .iter()
            .flat_map(|backups| &backups.bucket)
            .map(|bucket| bucket.key.as_str());
        for name in
            specs.flat_map(|spec| spec.secrets().chain(spec.secrets_for_visitors())).chain(bucket)
        {
            left.remove(name);
        }
        left.into_keys().map(str::to_owned).collect()
    }

    /// Returns the volumes whose data keeps this secret from being deleted once the deployed
    /// version no longer sets it.
    pub(crate) fn volumes_keeping<'a>(
        &'a self,
        project: &ProjectName,
        secret: &SecretRecord,
    ) -> impl Iterator<Item = &'a String> {
        let volumes = secret
            .stack()
            .and_then(|stack| self.script_of(project)?.stack_volumes.as_ref()?.get(stack));
        volumes.into_iter().flatten().filter(|volume| self.has_data(volume))
    }

    /// Whether the volume exists, or can still be taken back.
    fn has_data(&self, volume: &str) -> bool {
        self.volume(volume).is_some()
            || self.trashed_volumes().any(|old| old.name == volume && !old.is_over)
    }
}
