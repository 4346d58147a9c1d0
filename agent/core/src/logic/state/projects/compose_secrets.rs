//! Manages the secrets that come from Docker Compose files.
//!
//! A *stack* is the group of services from one Compose file. Each deploy of a project stores a
//! *version* (a `ModuleSet`), which carries the encrypted ("sealed") secrets of its stacks.
//!
//! The secrets of a removed stack are kept as long as one of its volumes has data, because a
//! database can only be opened with the password that it was created with.

use super::secrets::{SecretOrigin, SecretRecord};
use crate::logic::{
    levels,
    state::{
        State,
        services::{declarations::InitializingDependents, migrations::SecretMigration},
    },
};
use disco_model::{
    base::{codec::fingerprint, per_node},
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet},
        secret::SecretName,
        secret_text::SEPARATOR,
        version::{SealedSecrets, StackSecret},
    },
    services::container::TextOrSecret,
};
use minicbor::bytes::ByteVec;
use std::collections::{BTreeMap, BTreeSet};

/// What a version does to the secrets of its project.
#[derive(Default)]
pub struct SecretChanges {
    /// The secrets that get another value or another owner.
    pub set: SealedSecrets,
    /// Those that a rollback leaves as they are, because no stack has set them.
    pub not_rolled_back: Vec<String>,
    /// The stacks that have secrets in the version.
    stacks: BTreeSet<String>,
}

/// Returns all secrets that `version` carries, by name.
///
/// A partial deploy, like `disco up web`, skips the project's other services. Its version has also
/// saved their secrets, in `untouched`. If a name occurs in both places, the version's own secret
/// wins.
fn secrets_of_version(
    version: &ModuleSet,
) -> impl Iterator<Item = (&String, &StackSecret<ByteVec>)> {
    let own_secrets = version.secrets.as_ref();
    let is_own = move |name: &String| own_secrets.is_some_and(|secrets| secrets.contains_key(name));
    let of_skipped_services = version.untouched.iter().flat_map(|skipped| &skipped.secrets);
    let inherited = of_skipped_services.filter(move |(name, _)| !is_own(name));
    version.secrets.iter().flatten().chain(inherited)
}

/// Returns the secret of `version` with which `template` gives `text`, the plain text that a
/// deployed spec has in its place. The template is that secret, possibly behind a public prefix.
fn secret_for_text<'a>(
    template: &str,
    text: &str,
    version: &'a ModuleSet,
) -> Option<(&'a String, &'a StackSecret<ByteVec>)> {
    let (prefix, name) = template.strip_suffix(SEPARATOR)?.split_once(SEPARATOR)?;
    let (name, secret) = version.secrets.as_ref()?.get_key_value(name)?;
    let is_same = secret.plain_text? == fingerprint(text.strip_prefix(prefix)?.as_bytes());
    is_same.then_some((name, secret))
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns whether `convert_plain_text` would change a spec.
    pub(crate) fn has_plain_text(&self, version: &ModuleSet, declaration: &Declaration) -> bool {
        declaration.services.iter().any(|(name, declared)| {
            let Some(service) = self.services.get(name) else { return false };
            let mut pairs = service.spec().task_texts().into_iter().zip(declared.task_texts());
            pairs.any(|(text, template)| secret_for_text(template, text, version).is_some())
        })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Replaces plain text in the stored specs with the secrets that `declaration` has in its
    /// place, if they have the same value. Releases before feature level 14 stored variables in
    /// hooks and health checks that way. The deploy then finds nothing changed, and restarts no
    /// service.
    pub(crate) fn convert_plain_text(
        &mut self,
        project: &ProjectName,
        version: &ModuleSet,
        declaration: &Declaration,
    ) {
        let mut needed = Vec::new();
        for (name, declared) in &declaration.services {
            let Some(service) = self.services.get_mut(name) else { continue };
            for spec in service.specs.values_mut() {
                for (text, template) in spec.task_texts_mut().into_iter().zip(declared.task_texts())
                {
                    if let Some(secret) = secret_for_text(template, text, version) {
                        text.clone_from(template);
                        needed.push(secret);
                    }
                }
            }
        }
        // Store these secrets ahead of the others, so that they do not count as changed.
        for (name, secret) in needed {
            if self.secret(project, name).is_none() {
                self.store_compose_secret(project, name, secret.clone());
            }
        }

        // The fingerprints have done their job, and could help to guess a value.
        let versions = self.script_mut(project).into_iter().flat_map(|script| &mut script.versions);
        for secrets in versions.filter_map(|stored| stored.secrets.as_mut()) {
            secrets.values_mut().for_each(|secret| secret.plain_text = None);
        }
    }

    /// Returns how deploying `version` changes the project's secrets. A rollback (`is_rollback`)
    /// does not replace values that a user has set by hand, and lists those as `not_rolled_back`.
    pub(crate) fn secret_changes(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        is_rollback: bool,
    ) -> SecretChanges {
        let mut changes = SecretChanges::default();
        for (name, secret) in secrets_of_version(version) {
            changes.stacks.insert(secret.stack.clone());
            let Some(stored) = self.secret(project, name) else {
                changes.set.insert(name.clone(), secret.clone());
                continue;
            };
            // Both values are encrypted, and equal values encrypt to the same bytes.
            let has_same_value = stored.sealed == **secret.value;
            // Suppose that the value contains `${PASSWORD}`, and a user has set a new password by
            // hand. Inserting that password needs the variable's position (`composition`), which
            // old releases did not store. Skip such a secret, or the old password would return.
            if is_rollback && self.would_lose_override(project, stored, secret) {
                changes.not_rolled_back.push(name.clone());
                continue;
            }
            // Nor roll back a value that did not come from a Compose file, such as one set by hand.
            if is_rollback && stored.stack().is_none() {
                if !has_same_value {
                    changes.not_rolled_back.push(name.clone());
                }
                continue;
            }
            let is_unchanged = has_same_value
                && stored.stack() == Some(&secret.stack)
                && stored.composition.as_deref() == secret.composition.as_ref();
            if !is_unchanged {
                changes.set.insert(name.clone(), secret.clone());
            }
        }
        changes
    }

    /// Whether `secret` contains a Compose variable for which a user has set another value.
    fn has_overridden_variable(&self, project: &ProjectName, secret: &SecretRecord) -> bool {
        let (_, is_overridden) = self.effective_fingerprint(project, secret.composition.as_deref());
        is_overridden
    }

    /// Checks that the cluster's secrets stay within their size limit after these `changes`.
    pub(super) fn check_secrets_fit(
        &self,
        project: &ProjectName,
        changes: &SecretChanges,
    ) -> Result<(), String> {
        if changes.set.is_empty() {
            return Ok(());
        }
        let other_secrets = self
            .secrets
            .iter()
            .flatten()
            .filter(|(key, _)| key.project != *project || !changes.set.contains_key(&key.name));
        let sizes = other_secrets
            .map(|(_, record)| record.sealed.len())
            .chain(changes.set.values().map(|secret| secret.value.len()));
        self.check_total_secret_bytes(sizes.sum())
    }

    /// Checks that no `external` secret of a new `version` has a `name` that is unset, while it
    /// replaces a secret that is set. Its services would stop and wait, or get a generated password
    /// that their data does not know.
    pub(super) fn check_secret_names(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        version: &ModuleSet,
    ) -> Result<(), String> {
        if !self.allows(levels::SECRET_NAMES) || version.was_deployed.is_some() {
            return Ok(());
        }
        for (name, key) in &version.scope().secret_keys {
            if self.secret(project, name).is_none()
                && let Some(old) = self.replaced_secret(project, declaration, name, key)
            {
                return Err(format!(
                    "{}; it replaces the secret `{old}`, so give it the same value if data depends \
                     on that",
                    SecretName::new(project.clone(), name).missing()
                ));
            }
        }
        Ok(())
    }

    /// Returns the secret with a value that the external secret `name` replaces. That is the secret
    /// under its `key`, or the one that a service has in the same file.
    fn replaced_secret<'a>(
        &'a self,
        project: &ProjectName,
        declaration: &Declaration,
        name: &str,
        key: &'a str,
    ) -> Option<&'a str> {
        let is_set = |secret: &str| self.secret(project, secret).is_some();
        // A value would be generated even if no service is deployed, as after `disco down`.
        if declaration.generates(name) {
            return is_set(key).then_some(key);
        }
        let uses_key =
            self.services_of(project).any(|service| service.spec().secrets().any(|it| it == key));
        for (service, spec) in &declaration.services {
            let deployed = self.services.get(service).and_then(|it| it.spec().container.as_ref());
            for (path, content) in spec.container.iter().flat_map(|container| &container.files) {
                if !matches!(content, TextOrSecret::Secret(secret) if secret == name) {
                    continue;
                }
                match deployed.and_then(|container| container.files.get(path)) {
                    Some(TextOrSecret::Secret(old)) if is_set(old) => return Some(old),
                    _ if uses_key && is_set(key) => return Some(key),
                    _ => {}
                }
            }
        }
        None
    }

    /// Whether replacing the `stored` secret by `incoming` would undo a `disco secret set`.
    ///
    /// Suppose that `stored` is `postgres://app:${PASSWORD}@db`, and the user has set `PASSWORD`.
    /// To insert that password, Disco needs the variable's position in the value, its
    /// `composition`. A secret that an old Disco release has stored has no `composition`, so it
    /// would bring back the old password.
    fn would_lose_override(
        &self,
        project: &ProjectName,
        stored: &SecretRecord,
        incoming: &StackSecret<ByteVec>,
    ) -> bool {
        incoming.composition.is_none() && self.has_overridden_variable(project, stored)
    }

    /// Stores a version's secrets, and replaces the tasks that use changed values. Call it after
    /// the version's service specs have been stored, so that a service which changes anyway is not
    /// replaced twice.
    pub(super) fn set_compose_secrets(&mut self, project: &ProjectName, changes: SecretChanges) {
        let mut changed = BTreeSet::new();
        for (name, secret) in changes.set {
            if self.changes_secret(project, &name, &secret) {
                changed.insert(name.clone());
            }
            self.store_compose_secret(project, &name, secret);
        }
        let migration = if self.is_rollback_in_force(project) {
            SecretMigration::Skip
        } else {
            SecretMigration::Run
        };
        // This also restarts the services that are configured to restart with an affected one.
        self.replace_tasks_using_secrets(
            project,
            &changed,
            InitializingDependents::Restart,
            migration,
        );

        for name in Vec::from_iter(
            self.services_of(project)
                .filter(|it| it.device_versions.is_some())
                .map(|it| it.name.clone()),
        ) {
            self.drop_unused_values(&name);
        }

        // Remember each stack's volumes, so that its secrets are kept as long as they have data.
        self.record_stack_volumes(project, changes.stacks);
    }

    fn store_compose_secret(
        &mut self,
        project: &ProjectName,
        name: &str,
        secret: StackSecret<ByteVec>,
    ) {
        let record = SecretRecord {
            sealed: secret.value.into(),
            changed_ms: self.stamp_ms,
            set_by: Some(SecretOrigin::Stack(secret.stack)),
            // This says where Compose variables like `${PASSWORD}` occur in the value.
            composition: secret.composition.map(Box::new),
            former: self.values_before_deploy(project, name),
            ..SecretRecord::default()
        };
        self.store_secret(SecretName::new(project.clone(), name), record);
    }

    /// Records which volumes the services of each of these Compose `stacks` use, so that a
    /// stack's secrets can be kept as long as its data. Earlier volumes stay listed while they
    /// have data.
    fn record_stack_volumes(&mut self, project: &ProjectName, stacks: BTreeSet<String>) {
        let mut volumes = self
            .script_mut(project)
            .and_then(|script| script.stack_volumes.take())
            .unwrap_or_default();
        for stack in stacks {
            // A service's name starts with that of its stack. So the services of a stack `shop-api`
            // also match the stack `shop`. That is harmless: it only keeps the secrets of `shop`
            // longer.
            let prefix = project.full_name(&format!("{stack}-"));
            let services = self
                .services
                .range(prefix.clone()..)
                .take_while(|(name, _)| name.starts_with(&prefix));
            let stack_data = volumes.entry(stack).or_default();
            stack_data.retain(|volume| self.has_data(volume));
            stack_data.extend(
                services
                    .flat_map(|(_, service)| service.spec().stateful_mounts())
                    .map(str::to_owned),
            );
        }
        if let Some(script) = self.script_mut(project) {
            script.stack_volumes = Some(volumes).filter(|by_stack| !by_stack.is_empty());
        }
    }

    /// Deletes the secrets that no Compose file sets any more, once no service and no data needs
    /// them.
    pub(in crate::logic::state) fn delete_obsolete_secrets(&mut self) {
        self.drop_secrets_without_data();
        let has_stacks = |project: &&ProjectName| {
            self.script_of(project).is_some_and(|script| script.stack_volumes.is_some())
        };
        for project in self.projects().filter(has_stacks).cloned().collect::<Vec<_>>() {
            let obsolete = self.obsolete_stack_secrets(&project);
            if obsolete.is_empty() {
                continue;
            }
            let Some(secrets) = &mut self.secrets else { return };
            secrets.retain(|key, _| key.project != project || !obsolete.contains(&key.name));
            self.secrets.take_if(|secrets| secrets.is_empty());
            self.forget_stacks_without_secrets(&project);
        }
    }

    /// Forgets the volumes of the project's stacks that have no secrets left. The volumes were
    /// recorded only to decide how long those secrets are kept.
    fn forget_stacks_without_secrets(&mut self, project: &ProjectName) {
        let with_secrets: BTreeSet<String> =
            self.secrets_of(project).filter_map(|(_, record)| record.stack().cloned()).collect();
        let Some(script) = self.script_mut(project) else { return };
        if let Some(by_stack) = &mut script.stack_volumes {
            by_stack.retain(|stack, _| with_secrets.contains(stack));
        }
        script.stack_volumes.take_if(|by_stack| by_stack.is_empty());
    }

    /// Returns the project's secrets that can be deleted. These came from a Compose file, but are
    /// not part of the deployed version any more, and nothing else needs them.
    fn obsolete_stack_secrets(&self, project: &ProjectName) -> BTreeSet<String> {
        let Some(script) = self.script_of(project) else { return BTreeSet::new() };
        let Some(deployed) = script.deployed() else { return BTreeSet::new() };
        let Some(deployed_secrets) = &deployed.secrets else { return BTreeSet::new() };
        let mut obsolete: BTreeMap<&str, &SecretRecord> = self
            .secrets_of(project)
            .filter(|(name, record)| {
                !deployed_secrets.contains_key(*name) && record.stack().is_some()
            })
            .collect();
        if obsolete.is_empty() {
            return BTreeSet::new();
        }
        // A deploy like `disco up web` carries only the secrets of `web`, so a secret that it lacks
        // may still be needed. The test of `effect` excludes versions from old Disco releases,
        // which lack that field and always count as complete.
        let is_partial = deployed.effect.is_some() && !deployed.scope().only.is_empty();
        if is_partial {
            return BTreeSet::new();
        }

        // If a whole stack is gone, keep its secrets while its volumes have data.
        let deployed_stacks: BTreeSet<&String> =
            deployed_secrets.values().map(|secret| &secret.stack).collect();
        obsolete.retain(|_, record| {
            let is_stack_deployed =
                record.stack().is_some_and(|stack| deployed_stacks.contains(stack));
            is_stack_deployed || !self.is_secret_needed_by_data(project, record)
        });

        // Keep the secrets of every stored service spec, because a rollback may need them. This
        // includes those that only the ingress uses, such as a site's password for visitors.
        for spec in self.services_of(project).flat_map(|service| service.specs.values()) {
            for name in spec.secrets().chain(spec.secrets_for_visitors()) {
                obsolete.remove(name);
            }
        }
        // Keep the access key of the bucket for backups.
        if let Some(bucket) = script.backups.as_ref().and_then(|backups| backups.bucket.as_ref()) {
            obsolete.remove(bucket.key.as_str());
        }
        obsolete.into_keys().map(str::to_owned).collect()
    }

    /// Whether a volume still has data that may need this secret, for example as a database
    /// password.
    fn is_secret_needed_by_data(&self, project: &ProjectName, secret: &SecretRecord) -> bool {
        if self.stack_volumes_needing_secret(project, secret).next().is_some() {
            return true;
        }
        // A project that was removed and created again has forgotten the volumes of its stacks, but
        // the secret has its own list. That list counts once the whole cluster is upgraded to know
        // it.
        self.allows(levels::KEPT_SECRETS)
            && !self.volumes_needing_retained_secret(project, secret).is_empty()
    }

    /// Returns the volumes whose data keeps this secret from being deleted once the deployed
    /// version no longer sets it.
    pub(crate) fn stack_volumes_needing_secret<'a>(
        &'a self,
        project: &ProjectName,
        secret: &SecretRecord,
    ) -> impl Iterator<Item = &'a String> {
        let volumes = secret
            .stack()
            .and_then(|stack| self.script_of(project)?.stack_volumes.as_ref()?.get(stack));
        volumes.into_iter().flatten().filter(|volume| self.has_data(volume))
    }

    /// Whether the volume exists, or can still be restored from the trash.
    fn has_data(&self, volume: &str) -> bool {
        self.volumes_for(volume).next().is_some()
            || self
                .trashed_volumes()
                .any(|old| per_node::covers(volume, &old.name) && !old.is_expired)
    }
}
